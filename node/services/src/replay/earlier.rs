//! Earlier definitions of a metric, as far as the audit log remembers them. Their windows stay under
//! the same name until a replay replaces them.

use jiff::Timestamp;
use serde::Deserialize;
use serde_json::Value;
use tallymesh_cluster::meta::audit::AuditLog;
use tallymesh_protocol::definition::{FieldRef, MetricDefinition};

/// Whether an earlier definition may have missed events that the present one counts.
pub fn counts_fewer(earlier: &MetricDefinition, present: &MetricDefinition) -> bool {
    !earlier.filter.is_empty() || present.event.iter().any(|name| !earlier.event.contains(name))
}

/// Whether an earlier definition may have counted events that the present one does not.
pub fn may_count_more(earlier: &MetricDefinition, present: &MetricDefinition) -> bool {
    present.filter.iter().any(|filter| !earlier.filter.contains(filter))
        || earlier.event.iter().any(|name| !present.event.contains(name))
}

/// Whether the windows of an earlier definition may hold other events than the present one counts,
/// or differ in its first `dimensions`.
pub fn counts_others(
    earlier: &MetricDefinition,
    present: &MetricDefinition,
    dimensions: usize,
) -> bool {
    let first = |of: &MetricDefinition| {
        Vec::from_iter(of.dimensions.iter().take(dimensions).map(|name| FieldRef::parse(name)))
    };
    first(earlier) != first(present) || may_count_more(earlier, present)
}

/// Returns when a metric last got a definition that does not differ after one that did, in UTC
/// milliseconds. Being removed counts as differing, because deletions then leave its windows alone.
/// `None` if that never happened, or the audit log does not reach back that far.
pub fn changed_ms(
    log: &AuditLog,
    tenant: &str,
    metric: &str,
    differs: &dyn Fn(&MetricDefinition) -> bool,
) -> Option<i64> {
    last_change_ms(log, tenant, metric, differs, true)
}

/// Like [`changed_ms`], but being removed does not count as differing.
pub fn replaced_ms(
    log: &AuditLog,
    tenant: &str,
    metric: &str,
    differs: &dyn Fn(&MetricDefinition) -> bool,
) -> Option<i64> {
    last_change_ms(log, tenant, metric, differs, false)
}

fn last_change_ms(
    log: &AuditLog,
    tenant: &str,
    metric: &str,
    differs: &dyn Fn(&MetricDefinition) -> bool,
    with_removals: bool,
) -> Option<i64> {
    let (mut has_differed, mut changed_ms) = (false, None);
    // Parsing is the expensive part.
    let signs = ["definitions.change".to_owned(), Value::from(metric).to_string()];
    for entry in log.entries.iter().filter(|entry| signs.iter().all(|s| entry.text.contains(s))) {
        let entry: Value = serde_json::from_str(&entry.text).unwrap_or_default();
        if entry["action"] != "definitions.change" || entry["object"] != tenant {
            continue;
        }
        let differs_in = |side: &str| {
            let definition =
                entry[side].as_array()?.iter().find(|definition| definition["name"] == metric)?;
            Some(MetricDefinition::deserialize(definition).ok().is_none_or(|it| differs(&it)))
        };
        has_differed |= differs_in("before") == Some(true);
        match differs_in("after") {
            Some(true) => has_differed = true,
            Some(false) if has_differed => {
                changed_ms = entry["time"]
                    .as_str()
                    .and_then(|time| time.parse::<Timestamp>().ok())
                    .map(Timestamp::as_millisecond);
                has_differed = false;
            }
            None if with_removals && entry["after"].is_array() => {
                has_differed |= differs_in("before").is_some()
            }
            Some(false) | None => {}
        }
    }
    changed_ms
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn with(events: &[&str], dimensions: &[&str]) -> Value {
        json!([{"name": "m", "event": events, "dimensions": dimensions}])
    }

    /// When the metric `m` of a tenant stopped counting other things than it does in the end. The
    /// definitions follow each other at the seconds 0, 1 and so on.
    fn others_until_ms(all: &[Value], tenant: &str, dimensions: usize) -> Option<i64> {
        let entry = |(second, pair): (usize, &[Value])| {
            let text = json!({
                "time": format!("1970-01-01T00:00:0{}Z", second + 1),
                "action": "definitions.change",
                "object": "default",
                "before": pair[0],
                "after": pair[1]
            });
            json!({"text": text.to_string(), "hash": "0".repeat(64)})
        };
        let entries: Vec<Value> = all.windows(2).enumerate().map(entry).collect();
        let log = json!({"entries": entries, "total": entries.len(), "before": "0".repeat(64)});
        let present = MetricDefinition::deserialize(&all[all.len() - 1][0]).expect("a definition");
        let differs = |earlier: &MetricDefinition| counts_others(earlier, &present, dimensions);
        changed_ms(&serde_json::from_value(log).expect("a log"), tenant, "m", &differs)
    }

    #[test]
    fn remembers_since_when_a_metric_has_a_dimension() {
        let widened = [&["a"][..], &["a", "b"], &["a", "b", "c"]].map(|by| with(&["e"], by));
        assert_eq!(
            [1, 2, 3].map(|dimensions| others_until_ms(&widened, "default", dimensions)),
            [None, Some(1_000), Some(2_000)]
        );
        assert_eq!(others_until_ms(&widened, "shop", 2), None);
    }

    #[test]
    fn windows_outlast_the_removal_of_their_metric() {
        let (first, wider) = (with(&["e"], &["country"]), with(&["e", "f"], &["country_code"]));
        assert_eq!(others_until_ms(&[json!([]), first.clone(), wider.clone()], "default", 1), None);
        assert_eq!(others_until_ms(&[wider, first.clone()], "default", 1), Some(1_000));
        assert_eq!(others_until_ms(&[first.clone(), json!([]), first], "default", 1), Some(2_000));
    }
}
