//! Alert rules and firing alerts in the format of Prometheus, for Grafana and similar tools.

use serde_json::{Value, json};
use tallymesh_protocol::alert::{Group, Rule};
use tallymesh_protocol::time::rfc3339;

use super::responses::{Alert, ShownGroup, State, all};
use crate::App;
use crate::caller::Caller;

fn labels(name: &str, rule: &Rule, group: &Group) -> Value {
    let mut labels = json!({"alertname": name, "severity": rule.severity.as_str()});
    for (dimension, value) in group {
        labels[dimension] = json!(value.as_deref().unwrap_or_default());
    }
    labels
}

/// Returns the query of a rule: a PromQL expression unchanged, and anything else as human-readable
/// text.
fn query(rule: &Rule) -> String {
    let asked = [&rule.query.promql, &rule.query.formula, &rule.query.funnel, &rule.query.metric]
        .into_iter()
        .find(|text| !text.is_empty());
    let per = rule.query.per.iter().map(|per| format!(" / {per}"));
    let text: String = asked.cloned().into_iter().chain(per).collect();
    format!("{text} {}{}", rule.when, rule.fleet).trim().to_owned()
}

fn annotations(rule: &Rule) -> Value {
    json!({"description": rule.description, "runbook_url": rule.runbook})
}

fn firing(alert: &Alert) -> Vec<Value> {
    let one = |group: &ShownGroup| {
        json!({
            "labels": labels(&alert.name, &alert.rule, &group.group),
            "annotations": annotations(&alert.rule),
            "state": "firing",
            "activeAt": group.from, "value": group.value.unwrap_or_default().to_string(),
        })
    };
    alert
        .incident
        .iter()
        .flat_map(|incident| &incident.groups)
        .filter(|group| group.to.is_none())
        .map(one)
        .collect()
}

/// Returns the response to `/prometheus/api/v1/rules`.
pub fn rules(app: &App, caller: &Caller) -> Value {
    let now = rfc3339(app.now_ms());
    let one = |alert: &Alert| {
        let state = match alert.state {
            State::Firing | State::Silenced => "firing",
            State::Pending => "pending",
            State::Ok | State::Unknown => "inactive",
        };
        json!({
            "name": alert.name,
            "type": "alerting",
            "state": state,
            "health": if alert.state == State::Unknown { "err" } else { "ok" },
            "query": query(&alert.rule),
            "duration": alert.rule.lasts.ms() / 1_000,
            "keepFiringFor": alert.rule.keep.ms() / 1_000,
            "labels": {"severity": alert.rule.severity.as_str()},
            "annotations": annotations(&alert.rule),
            "alerts": firing(alert),
            "lastError": alert.troubles.join("; "), "evaluationTime": 0, "lastEvaluation": now,
        })
    };
    let rules: Vec<Value> = all(app, caller).iter().map(one).collect();
    if rules.is_empty() {
        return json!({"groups": []});
    }
    json!({
        "groups": [{
            "name": "tallymesh",
            "file": "tallymesh",
            "interval": 60,
            "limit": 0,
            "evaluationTime": 0,
            "lastEvaluation": now,
            "rules": rules
        }]
    })
}

/// Returns the response to `/prometheus/api/v1/alerts`.
pub fn alerts(app: &App, caller: &Caller) -> Value {
    json!({"alerts": all(app, caller).iter().flat_map(firing).collect::<Vec<_>>()})
}
