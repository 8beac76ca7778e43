//! Evaluates alert rules against the metrics, by default every minute (`alerts.every`), and
//! notifies channels. The meaning of a rule is defined in `protocol/src/alert`, without I/O. Here,
//! metrics are read ([`read`]), each rule is evaluated by one node ([`judge`]), and the leader of
//! the metadata group sends the messages ([`outbox`]).
//!
//! Rules, silences and channels are documents in the metadata. The state of each rule and the
//! unsent messages are stored beside them (`actors/cluster/src/meta/alerts.rs`), so that any node
//! can take over.

pub mod cause;
pub mod channel;
pub mod delivery;
mod fleet;
mod history;
pub mod judge;
pub mod outbox;
pub mod read;
pub mod trial;
mod unusual;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;

use tallymesh_cluster::services::queries::QueryKind;
use tallymesh_promql::expression::metrics_in;
use tallymesh_protocol::alert::{Rule, Terms};

pub use crate::documents::alerts::{RULES, SILENCES, channels, rule, silences, standing};

/// Describes a rule's query for the list of running queries.
fn describe_query(terms: &Terms) -> (QueryKind, Arc<dyn Display + Send + Sync>) {
    match (&terms.expression, &terms.followed) {
        (Some(expression), _) => (QueryKind::PromQl, Arc::new(expression.clone())),
        (None, Some(followed)) => (QueryKind::Metric, Arc::new(followed.called())),
        (None, None) => (QueryKind::Metric, Arc::new(terms.query.clone())),
    }
}

/// Names of the metrics that a rule uses, without duplicates. For a ratio, the numerator comes
/// first.
pub fn metrics(rule: &Rule) -> Vec<String> {
    let mut names =
        if rule.query.promql.is_empty() { rule.metrics() } else { metrics_in(&rule.query.promql) };
    let mut known = BTreeSet::new();
    names.retain(|name| known.insert(name.clone()));
    names
}

#[cfg(test)]
mod tests;
