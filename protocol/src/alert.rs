//! Alert rules: what is observed, when it is an incident, and who is notified. A rule lists the
//! time ranges to read ([`Terms::looks`]), evaluates the results at the end of each minute
//! ([`Terms::judge`]), and turns them into incidents and messages ([`Watch`], [`Standing`]). This
//! module does no I/O: the node reads the data, stores the state and sends the messages.
//!
//! The types, in the order in which they are used:
//!
//! - `Rule` is a rule as somebody wrote it, and `Terms` is its parsed form.
//! - `Look` is a time range to read, and `Seen` is what was read for it.
//! - `Finding` says whether the condition holds for one group in one minute.
//! - `GroupState` tracks for how long it has held.
//! - `Standing` is the stored state of the rule, with its incidents.
//! - `Message` is a notification about them.

mod cause;
mod condition;
mod fleet;
mod group_state;
mod message;
mod rule;
mod silence;
mod span;
mod standing;
pub mod templates;
#[cfg(test)]
mod tests;
mod watch;
mod watched;

use std::collections::BTreeMap;

use crate::error::{ErrorCode, Problem};
use crate::query::request::MetricQuery;
pub use cause::{Cause, Outlier, SearchSpan, Shares, Side, Suspect};
pub use condition::incomplete::IncompleteLook;
pub use condition::unusual::unusual_from;
pub use condition::{Condition, Finding, Look, Part, Seen, Verdict};
pub use fleet::{Fact, FleetTerms};
pub use group_state::{GroupState, Transition};
pub use message::Message;
pub use rule::{Rule, Severity, Unknown};
pub use silence::{Silence, Weekly};
pub use span::Span;
pub use standing::{Affected, Incident, Kind, Standing, Told, Unjudged};
pub use watch::{Batch, Series, Watch};
pub use watched::funnel::{Followed, QUARTER_MS};
pub use watched::{Watched, one_or_several};

/// Values of the dimensions that a rule is grouped by. Empty for a rule without groups.
pub type Group = BTreeMap<String, Option<String>>;

/// Maximum number of characters of a value that [`named`] shows.
const NAMED_CHARS_MAX: usize = 200;

/// A group as readable text: `country_code = DE, source = ios`.
pub fn named(group: &Group) -> String {
    let one = |(name, value): (&String, &Option<String>)| {
        // Whoever sends events chooses the values, and must not be able to forge a line.
        let value = value.as_deref().unwrap_or("(none)").replace(char::is_control, " ");
        match value.char_indices().nth(NAMED_CHARS_MAX) {
            Some((end, _)) => format!("{name} = {}…", &value[..end]),
            None => format!("{name} = {value}"),
        }
    };
    group.iter().map(one).collect::<Vec<_>>().join(", ")
}

/// A parsed rule: what has to be read, and how it is judged.
#[derive(Clone, Debug, PartialEq)]
pub struct Terms {
    /// The query. For a formula, it includes all operands.
    pub query: MetricQuery,
    /// The query for the denominator of a share.
    pub per: Option<MetricQuery>,
    /// The PromQL expression, if the rule has one instead of queries.
    pub expression: Option<String>,
    /// The funnel, if the rule has one instead of queries.
    pub followed: Option<Followed>,
    /// The name of the value in messages, if it is not the name of the metric.
    called: Option<String>,
    /// Whether messages show the value as a percentage.
    is_percentage: bool,
    pub group_by: Vec<String>,
    condition: Condition,
    clear: Option<f64>,
    over_ms: i64,
    min_events: f64,
    /// Whether the value is a total, and therefore subject to random variation.
    is_total: bool,
    /// Whether the rule's value is a count of events or users.
    is_count: bool,
    /// Number of consecutive minutes for which the condition must hold to begin an incident, or not
    /// hold to end one; at least one.
    lasts_minutes: u32,
    keep_minutes: u32,
}

fn bad(field: &str, detail: impl Into<String>) -> Problem {
    Problem::new(ErrorCode::BadParameter, detail).field(field)
}
