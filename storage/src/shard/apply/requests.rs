//! Remembers the outcomes of recent requests. A node that lost an answer repeats its request with
//! the same number and gets the outcome of the first attempt, instead of seeing all its events as
//! duplicates. This corresponds to the client sessions of Raft (section 6.3 of its dissertation)
//! and is part of the replicated state.

use std::collections::VecDeque;

use hashbrown::HashMap;
use serde::{Deserialize, Serialize};
use tallymesh_protocol::event::batch::ArchivedShardBatch;
use tallymesh_protocol::hash::text_hash;

use super::AppendOutcome;
use crate::checksum;

/// How long an outcome is remembered, in milliseconds of log time. Nodes retry only within the
/// deadline of one request, which is much shorter.
pub const OUTCOME_LIFE_MS: i64 = 60_000;
/// Maximum number of remembered outcomes. Beyond it the oldest are dropped early.
pub const OUTCOMES_MAX: usize = 16_384;

/// Identifies a request's part for this shard. Request numbers are random, so the key includes a
/// hash of the content, to distinguish two requests that happen to have the same number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequestKey {
    number: u64,
    about: u64,
}

impl RequestKey {
    /// Returns the key of a part that is not a batch of events, or `None` if the request has no
    /// number.
    pub fn of_bytes(number: u64, part: &[u8]) -> Option<Self> {
        (number != 0).then(|| Self { number, about: text_hash(part) })
    }

    /// Returns the key of a batch, or `None` if the request has no number, which means that it will
    /// not be retried.
    pub fn new(number: u64, batch: &ArchivedShardBatch) -> Option<Self> {
        let (first, last) =
            (batch.ids.first()?.to_native() as u64, batch.ids.last()?.to_native() as u64);
        (number != 0)
            .then(|| Self { number, about: first.rotate_left(1) ^ last ^ batch.ids.len() as u64 })
    }
}

/// What is remembered of an outcome. The field names are part of the snapshot format.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Counts {
    counted: u32,
    duplicates: u32,
}

#[derive(Clone, Debug, Default)]
pub struct RecentRequests {
    by_request: HashMap<RequestKey, Counts>,
    /// Keys with the log time of their entries (UTC milliseconds), oldest first.
    order: VecDeque<(i64, RequestKey)>,
}

/// The outcomes as a snapshot stores them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SavedRequests(Vec<(i64, RequestKey, Counts)>);

impl SavedRequests {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Checksum of all outcomes, in order.
    pub fn checksum(&self) -> u64 {
        let words = |(at, key, counts): &(i64, RequestKey, Counts)| {
            [
                *at as u64,
                key.number,
                key.about,
                u64::from(counts.counted) << 32 | u64::from(counts.duplicates),
            ]
        };
        checksum::of(self.0.iter().flat_map(words))
    }
}

impl RecentRequests {
    /// Drops the outcomes that are too old at this log time.
    pub fn advance(&mut self, log_time_ms: i64) {
        while self
            .order
            .front()
            .is_some_and(|(at, _)| log_time_ms.saturating_sub(*at) >= OUTCOME_LIFE_MS)
        {
            self.forget_oldest();
        }
    }

    /// The outcome of the request's first attempt, without its log index.
    pub fn find(&self, key: RequestKey) -> Option<AppendOutcome> {
        let Counts { counted, duplicates } = *self.by_request.get(&key)?;
        Some(AppendOutcome { counted, duplicates, index: 0 })
    }

    pub fn remember(&mut self, log_time_ms: i64, key: RequestKey, outcome: AppendOutcome) {
        let AppendOutcome { counted, duplicates, .. } = outcome;
        self.insert(log_time_ms, key, Counts { counted, duplicates });
    }

    fn insert(&mut self, log_time_ms: i64, key: RequestKey, counts: Counts) {
        if self.order.len() == OUTCOMES_MAX {
            self.forget_oldest();
        }
        if self.by_request.insert(key, counts).is_none() {
            self.order.push_back((log_time_ms, key));
        }
    }

    fn forget_oldest(&mut self) {
        if let Some((_, key)) = self.order.pop_front() {
            self.by_request.remove(&key);
        }
    }

    pub fn save(&self) -> SavedRequests {
        let saved = |(at, key): &(i64, RequestKey)| Some((*at, *key, *self.by_request.get(key)?));
        SavedRequests(self.order.iter().filter_map(saved).collect())
    }

    pub fn load(saved: &SavedRequests) -> Self {
        let mut requests = Self::default();
        for (at, key, counts) in &saved.0 {
            requests.insert(*at, *key, *counts);
        }
        requests
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u64) -> RequestKey {
        RequestKey { number, about: 7 }
    }

    fn outcome(counted: u32) -> AppendOutcome {
        AppendOutcome { counted, duplicates: 1, index: 0 }
    }

    #[test]
    fn outcomes_expire_and_survive_a_snapshot() {
        let mut requests = RecentRequests::default();
        requests.remember(1_000, key(1), outcome(1));
        requests.remember(31_000, key(2), outcome(2));
        requests.advance(1_000 + OUTCOME_LIFE_MS - 1);
        assert_eq!(
            (requests.find(key(1)), requests.find(key(2)), requests.find(key(3))),
            (Some(outcome(1)), Some(outcome(2)), None)
        );
        assert_eq!(
            requests.find(RequestKey { number: 1, about: 8 }),
            None,
            "another request that drew the same number"
        );
        let loaded = RecentRequests::load(&requests.save());
        assert_eq!(
            (loaded.save().checksum(), loaded.find(key(2))),
            (requests.save().checksum(), Some(outcome(2)))
        );
        requests.advance(1_000 + OUTCOME_LIFE_MS);
        assert_eq!((requests.find(key(1)), requests.find(key(2))), (None, Some(outcome(2))));
        assert_ne!(loaded.save().checksum(), requests.save().checksum());
        requests.advance(i64::MAX);
        assert_eq!((requests.save().checksum(), requests.save().is_empty()), (0, true));
    }

    #[test]
    fn the_number_of_outcomes_is_limited() {
        let mut requests = RecentRequests::default();
        for number in 1..=OUTCOMES_MAX as u64 + 5 {
            requests.remember(1, key(number), outcome(1));
        }
        assert_eq!((requests.order.len(), requests.by_request.len()), (OUTCOMES_MAX, OUTCOMES_MAX));
        assert_eq!((requests.find(key(5)), requests.find(key(6))), (None, Some(outcome(1))));
    }
}
