//! How far back the late events of the last minutes are dated, as during an import. If the next
//! entries of the log are lost, that is the best guess at the dates of their events.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::time::MINUTE_MS;

/// A late event is remembered for between one and two such periods of log time, in milliseconds.
/// That covers the pauses of an import.
const PERIOD_MS: i64 = 5 * MINUTE_MS;

/// The oldest event time by the number of its period, UTC milliseconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RecentLate(BTreeMap<i64, i64>);

/// The number of the oldest period that is remembered at a log time.
fn first_period(log_time_ms: i64) -> i64 {
    log_time_ms / PERIOD_MS - 1
}

impl RecentLate {
    pub fn note(&mut self, log_time_ms: i64, event_time_ms: i64) {
        self.0.retain(|period, _| *period >= first_period(log_time_ms));
        let oldest_ms = self.0.entry(log_time_ms / PERIOD_MS).or_insert(event_time_ms);
        *oldest_ms = event_time_ms.min(*oldest_ms);
    }

    /// What is still remembered at a log time.
    pub fn at(&self, log_time_ms: i64) -> Self {
        Self(self.0.clone().split_off(&first_period(log_time_ms)))
    }

    pub fn oldest_ms(&self) -> Option<i64> {
        self.0.values().copied().min()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_event_is_remembered_for_at_least_one_period_and_at_most_two() {
        let mut recent = RecentLate::default();
        for (log_time_ms, event_time_ms) in [(0, 8), (PERIOD_MS - 1, 7), (1, 9), (PERIOD_MS, 20)] {
            recent.note(log_time_ms, event_time_ms);
        }
        let oldest = [2 * PERIOD_MS - 1, 2 * PERIOD_MS, 3 * PERIOD_MS]
            .map(|log_time_ms| recent.at(log_time_ms).oldest_ms());
        assert_eq!(oldest, [Some(7), Some(20), None]);
        recent.note(3 * PERIOD_MS, 30);
        assert_eq!(recent.0.len(), 1);
    }
}
