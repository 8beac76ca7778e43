//! What the scans of one query tell each other, its `EXPLAIN` and the engine.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// What a query reads from all its tables.
#[derive(Debug, Default)]
pub struct Scans {
    bytes: AtomicU64,
    /// For each scan, its table and the number of files that the table has.
    pub found: Mutex<Vec<(String, usize)>>,
    /// Why the metric engine did not answer in place of a scan, by table.
    pub declined: Mutex<Vec<(String, String)>>,
    /// Whether another node did not deliver its fragment.
    pub has_failed_fragment: AtomicBool,
}

impl Scans {
    /// Notes that more bytes will be read. Returns how many there are in all.
    pub fn add(&self, bytes: u64) -> u64 {
        self.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes
    }

    /// Forgets how much was to be read, before the query runs again.
    pub fn restart(&self) {
        self.bytes.store(0, Ordering::Relaxed);
    }
}
