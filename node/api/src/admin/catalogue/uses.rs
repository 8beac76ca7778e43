//! Finds the dashboards and alerts that use a metric, and the last change of its definition in the
//! audit log.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use serde_json::Value;
use tallymesh_cluster::meta::audit::AuditLog;
use tallymesh_cluster::meta::documents::Documents;
use utoipa::ToSchema;

/// The document kinds that use metrics, each with its singular name.
const USERS: [(&str, &str); 2] = [("dashboards", "dashboard"), ("alerts", "alert")];
/// Fields that contain names of metrics, alone or in an expression.
const ASKING: [&str; 5] = ["metric", "per", "formula", "promql", "expr"];

/// A dashboard or alert that uses a metric.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = MetricUsedBy)]
pub struct Use {
    /// `dashboard` or `alert`.
    kind: &'static str,
    /// Name of the dashboard or alert.
    name: String,
    /// Its title.
    title: String,
}

/// Returns the dashboards and alerts that use each of `names`. Unused names are omitted.
pub fn uses_of(documents: &Documents, tenant: &str, names: &[&str]) -> BTreeMap<String, Vec<Use>> {
    let mut out: BTreeMap<String, Vec<Use>> = BTreeMap::new();
    for (kind, called) in USERS {
        for (name, document) in documents.of(tenant, kind) {
            let body: Value = serde_json::from_str(&document.newest.body).unwrap_or_default();
            let mut asked = BTreeSet::new();
            texts(&body, false, &mut asked);
            let title = body["title"].as_str().filter(|title| !title.is_empty()).unwrap_or(name);
            for metric in
                names.iter().filter(|metric| asked.iter().any(|text| contains_metric(text, metric)))
            {
                let one = Use { kind: called, name: name.to_owned(), title: title.to_owned() };
                out.entry((*metric).to_owned()).or_default().push(one);
            }
        }
    }
    out
}

/// Collects the strings in all `ASKING` fields of a document.
fn texts<'a>(value: &'a Value, is_asking: bool, out: &mut BTreeSet<&'a str>) {
    match value {
        Value::String(text) if is_asking => _ = out.insert(text),
        Value::Array(values) => values.iter().for_each(|value| texts(value, is_asking, out)),
        Value::Object(fields) => fields
            .iter()
            .for_each(|(name, value)| texts(value, ASKING.contains(&name.as_str()), out)),
        _ => {}
    }
}

/// Whether the text contains the metric as a complete word.
fn contains_metric(text: &str, metric: &str) -> bool {
    let is_part = |c: char| c.is_alphanumeric() || matches!(c, '_' | ':' | '.' | '-');
    !metric.is_empty()
        && text.match_indices(metric).any(|(at, found)| {
            !text[..at].ends_with(is_part) && !text[at + found.len()..].starts_with(is_part)
        })
}

/// When the definition of each metric last changed, and by which key. Changes that are no longer in
/// the log, or were too long for it, are missing.
pub fn definition_changes(
    log: &AuditLog,
    tenant: &str,
) -> BTreeMap<String, (String, Option<String>)> {
    let mut out = BTreeMap::new();
    for entry in log.entries.iter().rev().filter(|entry| entry.text.contains("definitions.change"))
    {
        let entry: Value = serde_json::from_str(&entry.text).unwrap_or_default();
        if entry["action"] != "definitions.change" || entry["object"] != tenant {
            continue;
        }
        let (Some(before), Some(after)) = (entry["before"].as_array(), entry["after"].as_array())
        else {
            break;
        };
        let changed = before
            .iter()
            .filter(|one| !after.contains(one))
            .chain(after.iter().filter(|one| !before.contains(one)));
        for name in changed.filter_map(|definition| definition["name"].as_str()) {
            let at = entry["time"].as_str().unwrap_or_default().to_owned();
            out.entry(name.to_owned())
                .or_insert_with(|| (at, entry["key"].as_str().map(str::to_owned)));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metric_is_used_where_it_is_asked_for_and_not_where_it_is_spoken_of() {
        let board = serde_json::json!({
            "title": "page_view and more",
            "panels": [
                {
                    "id": "purchase",
                    "text": "signup",
                    "query": {"metric": "page_view", "group_by": ["source"]},
                    "of": {"metric": "*"}
                },
                {"promql": "sum(rate(error_occurred[5m])) / sum(rate(page view[5m]))"},
                {"formula": "100 * a-b / signup_started"},
            ],
        });
        let mut asked = BTreeSet::new();
        texts(&board, false, &mut asked);
        let is_used = |metric: &str| asked.iter().any(|text| contains_metric(text, metric));
        for used in ["page_view", "*", "error_occurred", "page view", "a-b", "signup_started"] {
            assert!(is_used(used), "{used}");
        }
        for not in ["purchase", "signup", "source", "a", "error", "view_"] {
            assert!(!is_used(not), "{not}");
        }
    }

    #[test]
    fn the_newest_change_of_a_definition_counts() {
        let definition =
            |name: &str, event: &str| serde_json::json!({"name": name, "event": [event]});
        let entry = |time: &str, before: Value, after: Value| {
            let text = serde_json::json!({
                "time": time,
                "key": "k",
                "action": "definitions.change",
                "object": "default",
                "before": before,
                "after": after
            });
            text.to_string()
        };
        let changes = |texts: &[String]| {
            let entries: Vec<Value> = texts
                .iter()
                .map(|text| serde_json::json!({"text": text, "hash": "0".repeat(64)}))
                .collect();
            let log = serde_json::json!({
                "entries": entries, "total": texts.len(), "before": "0".repeat(64)
            });
            definition_changes(&serde_json::from_value(log).expect("a log"), "default")
        };
        let (a, b, other) = (definition("a", "x"), definition("b", "x"), definition("b", "y"));
        let log = [
            entry("1", Value::from("9000 bytes"), Value::from("9000 bytes")),
            entry("2", serde_json::json!([]), serde_json::json!([a, b])),
            entry("3", serde_json::json!([a, b]), serde_json::json!([a, other])),
        ];
        let by = Some("k".to_owned());
        let expected = BTreeMap::from([
            ("a".to_owned(), ("2".to_owned(), by.clone())),
            ("b".to_owned(), ("3".to_owned(), by)),
        ]);
        assert_eq!(changes(&log), expected);
        assert!(changes(&log[..1]).is_empty());
    }
}
