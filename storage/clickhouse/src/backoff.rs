//! How long the export pauses before it repeats what has failed.

use std::time::Duration;

/// A pause that doubles with each failure, up to a maximum.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    pub(crate) first_ms: i64,
    pub(crate) max_ms: i64,
}

impl Backoff {
    /// For writes of rollups.
    pub(crate) const ROLLUPS: Self = Self { first_ms: 250, max_ms: 60_000 };
    /// For inserts of raw events.
    pub const EVENTS: Self = Self { first_ms: 1_000, max_ms: 60_000 };
    /// For deletions. Each attempt may read the whole table.
    pub const DELETIONS: Self = Self { first_ms: 2_000, max_ms: 300_000 };
    /// For comparisons of raw events. Each attempt may read many history files.
    pub const REPAIR: Self = Self { first_ms: 30_000, max_ms: 3_600_000 };
    /// For checks of the tables in a cluster.
    pub const SCHEMA: Self = Self { first_ms: 30_000, max_ms: 300_000 };
    /// For history files. A bucket may be back in seconds, while an archived file takes hours and a
    /// lost one never comes back.
    pub(crate) const UNREADABLE: Self = Self { first_ms: 2_000, max_ms: 300_000 };

    /// The pause after so many failures in a row. Without a failure, it is the first pause.
    pub fn pause(self, failures: u32) -> Duration {
        Duration::from_millis(self.pause_ms(failures).unsigned_abs())
    }

    pub(crate) fn pause_ms(self, failures: u32) -> i64 {
        (self.first_ms << failures.saturating_sub(1).min(16)).min(self.max_ms)
    }
}
