//! Remembers the numbers of deleted events, for as long as files or copies outside this system may
//! still have these events.
//!
//! The numbers are listed by the day of their deletion, and each day is released by itself. With a
//! single list, a shard that forgets somebody every day would never release any.

use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tallymesh_protocol::replay::deleted::Numbers;
use tallymesh_protocol::time::{DAY_MS, Grain};

/// Minimum time for which the numbers of deleted events are remembered, in milliseconds. An
/// exporter to another system may be offline for a weekend and has to delete them there too.
const KNOWN_MS: i64 = 3 * DAY_MS;

/// The events that were deleted on one day (UTC).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DeletedOnDay {
    /// Time of the last deletion, UTC milliseconds.
    pub last_ms: i64,
    #[serde(rename = "steps", serialize_with = "write_steps", deserialize_with = "read_steps")]
    pub numbers: Arc<Numbers>,
}

/// Writes gaps and lengths in turn. A manifest has to fit into one message, and ranges would take
/// four times the room.
fn write_steps<S: Serializer>(numbers: &Arc<Numbers>, out: S) -> Result<S::Ok, S::Error> {
    out.collect_seq(numbers.steps().flat_map(<[u64; 2]>::from))
}

fn read_steps<'de, D: Deserializer<'de>>(from: D) -> Result<Arc<Numbers>, D::Error> {
    let words = Vec::<u64>::deserialize(from)?;
    let (pairs, []) = words.as_chunks::<2>() else {
        return Err(serde::de::Error::custom("a gap has no length"));
    };
    let steps = Vec::from_iter(pairs.iter().map(|&[gap, length]| (gap, length)));
    Ok(Arc::new(Numbers::from_steps(&steps)))
}

#[derive(Default)]
pub(super) struct TakenLists {
    /// The numbers that are not in `days` yet. Before log format 25, that is all of them.
    pub latest: Arc<Numbers>,
    /// Time of the last deletion in `latest`, UTC milliseconds.
    pub latest_ms: i64,
    /// Oldest first.
    pub days: Vec<DeletedOnDay>,
}

impl TakenLists {
    /// The numbers in all lists.
    pub fn all(&self) -> Arc<Numbers> {
        let mut all = self.latest.clone();
        self.days.iter().for_each(|day| Arc::make_mut(&mut all).join(&day.numbers));
        all
    }

    pub fn add(&mut self, log_time_ms: i64, numbers: &Numbers) {
        Arc::make_mut(&mut self.latest).join(numbers);
        self.latest_ms = log_time_ms;
    }

    /// Moves the latest numbers to their day, so that further deletions do not prolong their stay.
    pub fn close_latest(&mut self) {
        if self.latest.is_empty() {
            return;
        }
        let (numbers, last_ms) =
            (std::mem::take(&mut self.latest), std::mem::take(&mut self.latest_ms));
        let is_that_day =
            |day: &&mut DeletedOnDay| Grain::Day.floor(day.last_ms) == Grain::Day.floor(last_ms);
        match self.days.last_mut().filter(is_that_day) {
            Some(day) => {
                Arc::make_mut(&mut day.numbers).join(&numbers);
                day.last_ms = last_ms;
            }
            None => self.days.push(DeletedOnDay { last_ms, numbers }),
        }
    }

    /// Drops the lists that are old enough, if no file has events below `clean_below` that were
    /// deleted. Returns whether it dropped any.
    pub fn release(&mut self, log_time_ms: i64, clean_below: u64) -> bool {
        let is_over = |numbers: &Numbers, last_ms: i64| {
            numbers.end() <= clean_below && log_time_ms >= last_ms.saturating_add(KNOWN_MS)
        };
        let days_before = self.days.len();
        self.days.retain(|day| !is_over(&day.numbers, day.last_ms));
        let is_latest_over = !self.latest.is_empty() && is_over(&self.latest, self.latest_ms);
        if is_latest_over {
            (self.latest, self.latest_ms) = Default::default();
        }
        is_latest_over || self.days.len() < days_before
    }
}
