//! Queries that no metric can answer, for example by a property that is not a dimension. They are
//! answered from raw events, as long as these are stored.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::definition::DefinitionSet;
use crate::filter::Filter;
use crate::limits::{FILTERS_MAX, GROUP_BY_MAX};

/// How raw events are aggregated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdHocQuery {
    /// Names of events; `None` for all.
    pub names: Option<BTreeSet<String>>,
    /// All filters must match, including those of a defined metric.
    pub filters: Vec<Filter>,
    /// Fields and properties that determine the groups.
    pub fields: Vec<String>,
    /// Field with the value of an event.
    pub value: String,
    /// The field that `users` counts, if it is not the user.
    pub users_of: Option<String>,
    /// Whether to partition the groups by user, for exact distinct counts
    /// ([`super::prepared::PARTS`]). The last element of each group key is then the partition.
    #[serde(default)]
    pub is_exact: bool,
    /// Events that arrived after this time are ignored. In UTC milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub as_of_ms: Option<i64>,
}

impl AdHocQuery {
    /// Whether these fields could have come from a valid query.
    pub(crate) fn is_possible(&self, groups: usize) -> bool {
        groups == self.fields.len() + usize::from(self.is_exact)
            && groups <= GROUP_BY_MAX
            && self.filters.len() <= 2 * FILTERS_MAX
    }
}

/// The event names that a metric counts (`None` for all), and its filters.
pub fn events_behind(
    metric: &str,
    definitions: &DefinitionSet,
) -> (Option<BTreeSet<String>>, Vec<Filter>) {
    match definitions.get(metric) {
        _ if metric == "*" => (None, Vec::new()),
        Some(defined) => {
            let mut filters =
                Vec::from_iter(defined.filters.iter().map(|(_, filter)| filter.clone()));
            for filter in filters.iter_mut().filter(|filter| filter.is_on_event_id()) {
                // The metric has counted by the property alone.
                filter.dimension.insert_str(0, "properties.");
            }
            (Some(defined.definition.event.iter().cloned().collect()), filters)
        }
        None => (Some(BTreeSet::from([metric.to_owned()])), Vec::new()),
    }
}
