//! Compares a metric with one of its [earlier definitions](tallymesh_cluster::meta::metrics::earlier),
//! whose windows stay under the same name until a replay replaces them.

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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn with(events: &[&str], dimensions: &[&str]) -> MetricDefinition {
        let definition = json!({"name": "m", "event": events, "dimensions": dimensions});
        serde_json::from_value(definition).expect("a definition")
    }

    #[test]
    fn only_the_dimensions_that_are_read_matter() {
        let (earlier, present) = (with(&["e"], &["a"]), with(&["e"], &["a", "b"]));
        assert_eq!([1, 2].map(|read| counts_others(&earlier, &present, read)), [false, true]);
    }

    #[test]
    fn a_wider_definition_has_counted_other_events() {
        let (narrow, wide) = (with(&["e"], &["country"]), with(&["e", "f"], &["country_code"]));
        assert!(counts_others(&wide, &narrow, 1) && !counts_others(&narrow, &wide, 1));
    }
}
