//! Receipts for journey queries, which state what an answer covers.

use serde::{Deserialize, Serialize};
use tallymesh_journeys::{People, Row, Stop, Tally};
use utoipa::ToSchema;

use super::gather::{FoundRows, Gathering};
use super::stored::Combined;
use crate::error::Problem;
use crate::hash::ShardId;
use crate::query::answer::{ShardsAnswered, incomplete};
use crate::query::request::{Partial, TimeRange};
use crate::time::rfc3339;

/// What the result of a journey query covers, and how accurate it is.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct JourneyReceipt {
    /// Whether every shard responded and all events in the range are still stored. If some of them
    /// are anonymous, it must also have been possible to look up the logins outside the range.
    pub complete: bool,
    /// Start of the time range in which people entered. Their later events also count, as long as
    /// they fall within the time allowed.
    #[schema(format = DateTime)]
    pub from: String,
    /// End of the time range, exclusive.
    #[schema(format = DateTime)]
    pub to: String,
    pub shards: ShardsAnswered,
    /// Events from before this time may be missing, because journey rows are retained only for
    /// `retention.journeys`, and raw events for `retention.raw`. Null if none are missing.
    #[schema(required, format = DateTime)]
    pub kept_since: Option<String>,
    /// Number of events that were evaluated.
    pub events: u64,
    /// Number of events that cannot be attributed to a person because they have no `user_id`,
    /// `anonymous_id` or `session_id`.
    pub nameless_events: u64,
    /// Number of devices and sessions that were later linked to a user. Their earlier events are
    /// attributed to that user.
    pub linked: u64,
    /// Number of people with so many events that only some were evaluated. These are usually
    /// scripts or shared ids.
    pub flagged_people: u64,
    /// Lowest sample rate (`sampling`) among the events involved. 1 means that all events were
    /// kept.
    pub sampled: f64,
    /// The sampling factor n, if one in n people was evaluated and the counts were multiplied by n
    /// (`sample`). Absent otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub one_person_of: Option<u64>,
    /// Amount of data that was read, in bytes.
    pub scanned_bytes: u64,
    /// Where the events were read from: `rows` for the journey rows that shards store, `raw` for
    /// their raw events, `files` for raw events in history files.
    pub sources: Vec<String>,
    /// Age of the cached result, in milliseconds. Null if it was computed for this request.
    #[schema(required)]
    pub cache_age_ms: Option<u64>,
    /// Duration of the query, in milliseconds.
    pub took_ms: u64,
}

/// A tally that visits every person but counts nothing.
struct Look;

impl Tally for Look {
    fn add(&mut self, _: &[Row]) {}

    fn merge(&mut self, _: Self) {}
}

impl JourneyReceipt {
    /// States the share that sampling has kept. If that is unknown, events may be missing.
    #[must_use]
    pub fn with_sampled(self, share: Option<f64>) -> Self {
        Self { sampled: share.unwrap_or(1.0), complete: self.complete && share.is_some(), ..self }
    }

    /// Reads all people to complete the receipt, for answers that do not count people themselves.
    /// Returns `None` if the query was cancelled.
    pub fn seen(self, people: &People, should_stop: Stop<'_>) -> Option<Self> {
        people.count(|| Look, should_stop)?;
        Some(self.of(people))
    }

    /// Adds the details that are only known once people have been counted.
    pub(super) fn of(self, people: &People) -> Self {
        let nameless_events = self.nameless_events + people.nameless();
        let one_person_of = Some(people.so_many()).filter(|so_many| *so_many > 1);
        Self {
            events: people.rows(),
            nameless_events,
            linked: people.linked(),
            flagged_people: people.cut(),
            one_person_of,
            ..self
        }
    }
}

/// The combined answers of the shards.
#[derive(Debug)]
pub struct GatheredRows {
    pub all: Gathering,
    pub shards: ShardsAnswered,
    has_read_rows: bool,
    has_read_raw: bool,
}

impl GatheredRows {
    /// Combines the answers of the shards. `shards` is the total number of shards.
    ///
    /// # Errors
    /// A problem with the query itself; 503 or 504 if shards are missing and the query does not
    /// allow that.
    pub fn new(
        shards: u32,
        answers: Vec<(ShardId, Result<FoundRows, Problem>)>,
        partial: Partial,
    ) -> Result<Self, Problem> {
        let (mut all, mut answered, mut failed) = (Gathering::default(), 0, Vec::new());
        for (shard, answer) in answers {
            match answer {
                Ok(found) => {
                    answered += 1;
                    all.add(found);
                }
                Err(problem) if !problem.code.is_retryable() => return Err(problem),
                Err(problem) => failed.push((shard, problem)),
            }
        }
        if answered < shards && (partial == Partial::Fail || answered == 0) {
            return Err(incomplete(shards, answered, &failed));
        }
        let shards = ShardsAnswered { asked: shards, answered };
        Ok(Self { all, shards, has_read_rows: false, has_read_raw: true })
    }

    /// Like [`Self::new`], for answers from stored rows.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn of_stored(combined: Combined, partial: Partial) -> Result<Self, Problem> {
        let all = Self::new(combined.answers.len() as u32, combined.answers, partial)?;
        Ok(Self { has_read_rows: true, has_read_raw: false, ..all })
    }

    /// Adds rows from raw events for the time before `border_ms`, for which no rows are stored.
    /// Imported events may be that old.
    pub fn add_older(&mut self, older: Self, border_ms: i64) {
        let mut found = older.all.found;
        found.kept.iter_mut().for_each(|source| source.scope.to_ms = border_ms - 1);
        found.kept_since_ms = found.kept_since_ms.map(|since_ms| since_ms.min(border_ms));
        self.shards.answered = self.shards.answered.min(older.shards.answered);
        self.has_read_raw = true;
        self.all.add(found);
    }

    /// Whether all shards answered, and have all events from a time on.
    pub fn is_complete(&self, from_ms: i64) -> bool {
        let found = &self.all.found;
        let is_kept = found.kept_since_ms.is_none_or(|since_ms| since_ms <= from_ms);
        self.shards.answered == self.shards.asked && is_kept && !found.is_cut
    }

    /// Whether stored rows were read, raw events, or both, in the words of a receipt.
    pub fn sources(&self) -> Vec<&'static str> {
        let read = [self.has_read_rows.then_some("rows"), self.has_read_raw.then_some("raw")];
        read.into_iter().flatten().collect()
    }

    /// Returns the receipt, with the fields that are known before people are counted.
    pub fn receipt(&self, range: TimeRange) -> JourneyReceipt {
        let found = &self.all.found;
        let sources = self.sources().into_iter().chain(found.has_read_files.then_some("files"));
        JourneyReceipt {
            complete: self.is_complete(range.from_ms),
            from: rfc3339(range.from_ms),
            to: rfc3339(range.to_ms),
            shards: self.shards,
            kept_since: found.kept_since_ms.map(rfc3339),
            events: 0,
            nameless_events: found.nameless,
            linked: 0,
            flagged_people: 0,
            sampled: 1.0,
            one_person_of: None,
            scanned_bytes: found.scanned_bytes,
            sources: sources.map(str::to_owned).collect(),
            cache_age_ms: None,
            took_ms: 0,
        }
    }
}
