//! Formats alert messages for webhooks like Prometheus' Alertmanager (version 4), whose format many
//! tools accept. Only the fields under the key `tallymesh` are our own.

use std::collections::BTreeMap;

use hmac::{Hmac, KeyInit, Mac};
use serde_json::{Value, json};
use sha2::Sha256;
use tallymesh_protocol::alert::{Affected, Message};
use tallymesh_protocol::hash::key_hash;
use tallymesh_protocol::time::{SECOND_MS, rfc3339};

use super::{About, Request};

/// Go's zero time, as Alertmanager writes it for alerts that have not ended.
const NEVER: &str = "0001-01-01T00:00:00Z";

pub fn request(url: &str, secret: &str, message: &Message, about: About<'_>) -> Request {
    let body = body(message, about).to_string().into_bytes();
    let mut headers = vec![("idempotency-key", message.id(about.channel))];
    headers
        .extend((!secret.is_empty()).then(|| {
            ("x-tallymesh-signature", signature(secret, about.now_ms / SECOND_MS, &body))
        }));
    Request { url: url.to_owned(), headers, body }
}

/// `t=1767225600,v1=…`: HMAC-SHA256 of the time in seconds, a dot and the body.
fn signature(secret: &str, seconds: i64, body: &[u8]) -> String {
    // HMAC accepts keys of any length.
    let Ok(mut mac) = Hmac::<Sha256>::new_from_slice(secret.as_bytes()) else {
        return String::new();
    };
    mac.update(format!("{seconds}.").as_bytes());
    mac.update(body);
    let digits: String =
        mac.finalize().into_bytes().iter().map(|byte| format!("{byte:02x}")).collect();
    format!("t={seconds},v1={digits}")
}

fn body(message: &Message, about: About<'_>) -> Value {
    let common = BTreeMap::from([
        ("alertname", message.rule.as_str()),
        ("severity", message.severity.as_str()),
        ("tenant", message.tenant.as_str()),
    ]);
    let texts = [
        ("summary", message.title()),
        ("description", message.description.clone()),
        ("runbook_url", message.runbook.clone()),
    ];
    let annotations: BTreeMap<&str, String> =
        texts.into_iter().filter(|(_, text)| !text.is_empty()).collect();
    let page = about.page(message);
    let alert = |(at, affected): (usize, &Affected)| {
        // A dimension that has the name of a common label is renamed, as Prometheus does it.
        let label = |name: &String| match common.contains_key(name.as_str()) {
            true => format!("exported_{name}"),
            false => name.clone(),
        };
        let mut labels: BTreeMap<String, &str> = affected
            .group
            .iter()
            .map(|(name, value)| (label(name), value.as_deref().unwrap_or_default()))
            .collect();
        labels.extend(common.iter().map(|(name, value)| ((*name).to_owned(), *value)));
        let mut annotations = annotations.clone();
        annotations.extend(
            message.says.get(at).map(|says| ("summary", format!("{}: {says}", message.rule))),
        );
        let ends = if message.is_over() { message.incident.to_ms } else { affected.to_ms };
        json!({
            "status": if ends.is_some() { "resolved" } else { "firing" },
            "fingerprint": format!("{:016x}", key_hash(format!("{labels:?}").as_bytes()) as u64),
            "labels": labels,
            "annotations": annotations,
            "startsAt": rfc3339(affected.from_ms),
            "endsAt": ends.map_or_else(|| NEVER.to_owned(), rfc3339),
            "generatorURL": page,
        })
    };
    json!({
        "version": "4",
        "groupKey": format!("{{}}:{{alertname={:?}}}", message.rule),
        "truncatedAlerts": message.incident.more,
        "status": if message.is_over() { "resolved" } else { "firing" },
        "receiver": about.channel,
        "groupLabels": {"alertname": message.rule},
        "commonLabels": common,
        "commonAnnotations": annotations,
        "externalURL": about.pages,
        "alerts": message.incident.groups.iter().enumerate().map(alert).collect::<Vec<_>>(),
        "tallymesh": {
            "id": message.id(about.channel),
            "incident": message.incident.id,
            "kind": message.kind,
            "when": message.when,
            "says": message.says,
            "repeated": about.is_in_doubt,
        },
    })
}
