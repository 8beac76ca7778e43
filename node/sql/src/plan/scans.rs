//! Records what the scans of one query read, for its limits and its `EXPLAIN`. Also notes whether a
//! fragment failed, so that the engine can run the query again.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// What a query reads from all its tables.
#[derive(Debug, Default)]
pub struct Scans {
    bytes: AtomicU64,
    /// For each scan, its table and the number of files that the table has.
    pub found: Mutex<Vec<(String, usize)>>,
    /// The reasons why the metric engine could not replace a scan, by table.
    pub declined: Mutex<Vec<(String, String)>>,
    /// Whether another node did not deliver its fragment.
    pub has_failed_fragment: AtomicBool,
}

impl Scans {
    /// Records that `bytes` more bytes will be read. Returns the new total.
    pub fn add(&self, bytes: u64) -> u64 {
        self.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes
    }

    /// Resets the number of bytes to read, before the query runs again.
    pub fn restart(&self) {
        self.bytes.store(0, Ordering::Relaxed);
    }
}
