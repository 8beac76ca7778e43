//! Queries about sequences of events per user: funnels and why somebody dropped out, sessions,
//! retention, and paths.
//!
//! ```text
//! FunnelQuery -> ShardRowsQuery -> FoundRows of each shard -> Gathering -> People -> FunnelAnswer
//! ```
//!
//! Each shard returns rows that say who did what and when, in a few bytes per event. Usually these
//! are the rows that it stores for its share of the people ([`StoredRows`]). If a query needs
//! properties, or times for which no rows are stored, each shard makes rows of its raw events. The
//! node that answers the query evaluates them with [`tallymesh_journeys`], which knows only rows
//! and not events.

mod duration;
mod explain;
mod funnel;
mod gather;
mod kinds;
mod paths;
mod receipt;
mod retention;
mod runs;
mod sessions;
mod steps;
mod stored;
#[cfg(test)]
mod tests;
mod wire;

pub use explain::{
    EXPLAINED_MAX, ExplainQuery, Explained, Explanation, PersonState, Who, found_of, hashes_of,
    ids_of,
};
pub use funnel::{FUNNEL_PARAMETERS, FunnelAnswer, FunnelQuery, PreparedFunnel};
pub use gather::{
    FoundRows, Gathering, Kind, KnownRuns, Named, Others, Pattern, ShardRowsQuery, WantedLinks,
};
pub use kinds::{KindSaid, Meant};
pub use paths::{PATH_PARAMETERS, PathLink, PathNode, PathsAnswer, PathsQuery};
pub use receipt::{GatheredRows, JourneyReceipt};
pub use retention::{RETENTION_PARAMETERS, RetentionAnswer, RetentionQuery};
pub use runs::TheirRuns;
pub use sessions::{SESSION_PARAMETERS, SessionsAnswer, SessionsQuery};
pub use steps::Step;
pub use stored::{Combined, RowsState, RowsTable, StoredAnswers, StoredRows, StoredRuns};
pub use wire::{ROW_BYTES, decode_rows, encode_rows};

use crate::error::{ErrorCode, Problem, nearest};

fn bad(field: &str, detail: impl Into<String>) -> Problem {
    Problem::new(ErrorCode::BadParameter, detail).field(field)
}

/// Removes and returns a parameter that metric queries do not have. An empty value counts as
/// missing.
fn take(pairs: &mut Vec<(String, String)>, name: &str) -> Result<Option<String>, Problem> {
    let mut texts: Vec<String> = pairs
        .extract_if(.., |(said, _)| said == name)
        .map(|(_, text)| text)
        .filter(|text| !text.trim().is_empty())
        .collect();
    let text = texts.pop();
    if texts.is_empty() { Ok(text) } else { Err(bad(name, format!("`{name}` occurs twice"))) }
}

fn choice<T: Copy>(
    name: &str,
    text: Option<String>,
    choices: &[(&str, T)],
) -> Result<Option<T>, Problem> {
    let Some(text) = text else { return Ok(None) };
    match choices.iter().find(|(choice, _)| *choice == text) {
        Some((_, value)) => Ok(Some(*value)),
        None => {
            let names: Vec<&str> = choices.iter().map(|(choice, _)| *choice).collect();
            Err(bad(name, format!("`{name}={text}` must be one of {}", names.join(", ")))
                .did_you_mean(nearest(&text, names)))
        }
    }
}
