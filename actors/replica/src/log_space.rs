//! Limits the size of the log that all shards of a node share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tallymesh_storage::wal::Wal;

use crate::AppendError;

/// Decides whether the log can take another batch. Batches that are queued but not yet written
/// count as well. So the log stays below twice its configured limit, however many batches arrive at
/// once.
#[derive(Clone)]
pub struct LogSpaceLimiter {
    wal: Wal,
    full_bytes: u64,
    on_the_way: Arc<AtomicU64>,
}

/// Reserves space for bytes that are about to be written to the log. Dropping the permit releases
/// it.
pub struct LogSpacePermit {
    bytes: u64,
    on_the_way: Arc<AtomicU64>,
}

impl LogSpaceLimiter {
    pub fn new(wal: Wal, log_bytes_max: u64) -> Self {
        // The log counts as full at 1.75 times the limit. The rest, up to twice the limit, is for
        // record headers, ticks and the one batch that is admitted just before the log is full.
        Self {
            wal,
            full_bytes: log_bytes_max.saturating_add(log_bytes_max / 4 * 3),
            on_the_way: Arc::default(),
        }
    }

    pub fn is_full(&self) -> bool {
        self.wal.held_bytes().saturating_add(self.on_the_way.load(Ordering::Relaxed))
            >= self.full_bytes
    }

    /// Reserves space for a batch.
    ///
    /// # Errors
    /// [`AppendError::LogFull`] until snapshots have caught up and the log can be truncated.
    pub fn admit(&self, bytes: usize) -> Result<LogSpacePermit, AppendError> {
        let permit = LogSpacePermit { bytes: bytes as u64, on_the_way: self.on_the_way.clone() };
        let before = self.on_the_way.fetch_add(permit.bytes, Ordering::Relaxed);
        // If the log is full, dropping the permit releases the bytes again.
        if self.wal.held_bytes().saturating_add(before) >= self.full_bytes {
            return Err(AppendError::LogFull { limit_bytes: self.full_bytes });
        }
        Ok(permit)
    }
}

impl Drop for LogSpacePermit {
    fn drop(&mut self) {
        self.on_the_way.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tallymesh_storage::clock::SystemClock;
    use tallymesh_storage::disk::SimDisk;
    use tallymesh_storage::wal::WalOptions;

    use super::*;

    #[test]
    fn bytes_in_flight_count_until_they_are_written() {
        let disk = Arc::new(SimDisk::new());
        let opened =
            Wal::open(disk, Arc::new(SystemClock::new()), Path::new("/log"), WalOptions::default())
                .expect("log");
        let limiter = LogSpaceLimiter::new(opened.wal.clone(), 1 << 20);
        let limit_bytes = limiter.full_bytes;
        let there = opened.wal.held_bytes() as usize;
        let first = limiter.admit(limit_bytes as usize - there - 1).expect("room");
        let over = limiter.admit(500).expect("one reaches over the limit");
        assert!(limiter.is_full());
        assert_eq!(limiter.admit(1).map(drop), Err(AppendError::LogFull { limit_bytes }));
        drop(over);
        assert!(!limiter.is_full());
        drop(first);
        drop(limiter.admit(1).expect("room"));
        assert_eq!(limiter.on_the_way.load(Ordering::Relaxed), 0);
    }
}
