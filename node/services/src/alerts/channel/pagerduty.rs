//! Formats alert messages for PagerDuty. The incident's id is the deduplication key, so duplicates
//! do not open another incident.

use serde_json::{Value, json};
use tallymesh_protocol::alert::Message;
use tallymesh_protocol::time::rfc3339;

use super::{About, cut};

const SUMMARY_CHARS_MAX: usize = 1_024;

pub fn address() -> String {
    "https://events.pagerduty.com/v2/enqueue".to_owned()
}

pub fn body(key: &str, message: &Message, about: About<'_>) -> Value {
    let page = about.page(message);
    let links =
        [("The alert in Tallymesh", page.as_str()), ("What to do", message.runbook.as_str())];
    let links: Vec<Value> = links
        .iter()
        .filter(|(_, url)| !url.is_empty())
        .map(|(text, url)| json!({"href": url, "text": text}))
        .collect();
    json!({
        "routing_key": key,
        "event_action": if message.is_over() { "resolve" } else { "trigger" },
        "dedup_key": message.incident.id,
        "payload": {
            "summary": cut(&message.title(), SUMMARY_CHARS_MAX),
            "source": format!("tallymesh/{}", message.tenant),
            "severity": message.severity.as_str(),
            "timestamp": rfc3339(message.incident.from_ms),
            "component": message.rule,
            "custom_details": {
                "when": message.when,
                "groups": message.says,
                "more_groups": message.incident.more,
                "description": message.description
            },
        },
        "links": links,
    })
}
