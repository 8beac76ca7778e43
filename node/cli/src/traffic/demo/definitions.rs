//! The metrics that the demo defines, and its alert rules.

use serde_json::{Value, json};
use tallymesh_protocol::definition::MetricDefinition;

/// Name of the rule that notices when sign-ups are not completed.
pub const ALERT: &str = "signups_not_completed";

/// Returns the rule named `ALERT`, in the format of `PUT /v1/alerts/{name}`. An hour has enough
/// sign-ups for a reliable result, even at night.
pub fn alert() -> Value {
    json!({
        "query": {"metric": "signup_completed", "per": "signup_started", "over": "1h"},
        "when": "< 30%",
        "for": "5m",
        "min_events": 20,
        "severity": "error",
        "description": "People begin to sign up, but do not complete it.",
    })
}

/// Name of the rule that notices errors on pages, which occur for a few minutes now and then.
pub const ERRORS: &str = "errors";

pub fn errors() -> Value {
    json!({
        "query": {"metric": "error_occurred", "per": "page_view", "over": "10m"},
        "when": "> 5%",
        "clear": "3%",
        "min_events": 100,
        "description": "Pages fail more often than usual.",
    })
}

pub fn definitions() -> Vec<MetricDefinition> {
    let metric =
        |name: &str, event: &[&str], dimensions: &[&str], value: &str, description: &str| {
            MetricDefinition {
                name: name.to_owned(),
                event: event.iter().map(|&e| e.to_owned()).collect(),
                dimensions: dimensions.iter().map(|&d| d.to_owned()).collect(),
                value: value.to_owned(),
                filter: Vec::new(),
                description: description.to_owned(),
            }
        };
    vec![
        metric(
            "feature_usage",
            &["feature_used"],
            &["feature"],
            "value",
            "Features used, by feature",
        ),
        metric(
            "page_traffic",
            &["page_view"],
            &["page", "referrer"],
            "value",
            "The same page views, counted by page and referrer when they arrive, so that queries \
             by these are fast",
        ),
        metric(
            "page_load",
            &["page_view"],
            &["page", "device_type"],
            "properties.load_ms",
            "Page load time in milliseconds",
        ),
        metric(
            "revenue",
            &["purchase"],
            &["country_code", "plan"],
            "value",
            "Purchases in euros, by country and plan",
        ),
        metric(
            "errors",
            &["error_occurred"],
            &["kind", "page"],
            "value",
            "Errors, by kind and page",
        ),
    ]
}

#[cfg(test)]
mod tests {
    use tallymesh_protocol::definition::DefinitionSet;

    #[test]
    fn the_definitions_of_the_demo_are_valid() {
        let set = DefinitionSet::compile(1, super::definitions()).expect("valid definitions");
        assert_eq!(set.of_event("page_view").count(), 2);
    }
}
