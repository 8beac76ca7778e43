//! Parquet files of raw events. Fields that every event has, and common properties ([`columns`]),
//! have columns of their own; the other properties are stored as JSON.

mod column_reader;
pub mod columns;
mod gather;
mod ids;
mod merge;
mod read;
mod rewrite;
mod split;
#[cfg(test)]
mod tests;
mod write;

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use parking_lot::Mutex;
use parquet::schema::parser::parse_message_type;
use parquet::schema::types::Type;
use tallymesh_protocol::history::HistoryFile;

use crate::digest;
use crate::windows::open::OpenError;
pub use merge::{MergedEvents, merge_events};
pub use read::ParquetEvents;
pub use rewrite::{first_gone, has_any, write_without};
pub use write::write_events;
pub(crate) use write::{About, write_some};

/// Metadata key for the property columns of a file, in order: `[["page", false]]`. The flag says
/// whether some events have the property in their JSON as well.
const PROPERTIES_KEY: &str = "tallymesh.properties";

/// Limits of the cache of open files: their number, and their size in bytes. Each takes as much
/// memory as its size, unless it is memory-mapped. Opening a file again means checking its digest,
/// which takes longer than most queries of it, so the cache should hold a day of all shards.
const OPEN_FILES_MAX: usize = 256;
const OPEN_BYTES_MAX: usize = 256 << 20;
/// Number of files that stay open whatever their size.
const OPEN_FILES_MIN: usize = 32;

/// The columns of every file. `number` is the order of arrival within the shard. Column ids are
/// permanent, as in files of windows, and property columns follow. New columns must begin with
/// `tm_`, because no property column does.
pub(crate) const MESSAGE: &str = "message events {
    required binary tenant (STRING) = 1;
    required binary event (STRING) = 2;
    required int64 time (TIMESTAMP(MICROS,true)) = 3;
    required int64 received (TIMESTAMP(MICROS,true)) = 4;
    optional binary event_id (STRING) = 5;
    optional binary user_id (STRING) = 6;
    optional binary anonymous_id (STRING) = 7;
    optional binary session_id (STRING) = 8;
    optional binary source (STRING) = 9;
    optional binary device_type (STRING) = 10;
    optional binary country_code (STRING) = 11;
    optional binary schema_version (STRING) = 12;
    optional binary properties (STRING) = 13;
    optional double value = 14;
    optional double weight = 15;
    required boolean properties_omitted = 16;
    required int64 number = 17;
    required int32 shard = 18;
}";

/// The optional text columns, in order.
const TEXTS: [&str; 9] = [
    "event_id",
    "user_id",
    "anonymous_id",
    "session_id",
    "source",
    "device_type",
    "country_code",
    "schema_version",
    "properties",
];

pub(crate) static SCHEMA: LazyLock<Arc<Type>> = LazyLock::new(|| {
    Arc::new(
        parse_message_type(MESSAGE)
            .unwrap_or_else(|error| unreachable!("the schema is a constant: {error}")),
    )
});

/// Files by name, with the time of their last use.
type Held = HashMap<String, (Arc<ParquetEvents>, u64)>;

/// Whether files of these sizes in bytes are too much for the cache.
fn is_over_limits(sizes: impl ExactSizeIterator<Item = usize>) -> bool {
    let files = sizes.len();
    files > OPEN_FILES_MAX || (files > OPEN_FILES_MIN && sizes.sum::<usize>() > OPEN_BYTES_MAX)
}

/// A cache of open files.
#[derive(Default)]
pub struct OpenEvents(Mutex<(u64, Held)>);

impl OpenEvents {
    pub fn get(&self, name: &str) -> Option<Arc<ParquetEvents>> {
        let mut held = self.0.lock();
        held.0 += 1;
        let now = held.0;
        let (file, used) = held.1.get_mut(name)?;
        *used = now;
        Some(file.clone())
    }

    /// Removes a deleted file from the cache.
    pub fn forget(&self, name: &str) {
        self.0.lock().1.remove(name);
    }

    /// Opens a file with the given content.
    ///
    /// # Errors
    /// The content differs from what the log says, or has an unknown format.
    pub fn open(&self, file: &HistoryFile, bytes: Bytes) -> Result<Arc<ParquetEvents>, OpenError> {
        if let Some(open) = self.get(&file.name) {
            return Ok(open);
        }
        if bytes.len() as u64 != file.bytes || digest(&bytes) != file.sha256 {
            return Err(OpenError::Damaged(file.name.clone()));
        }
        let open = ParquetEvents::open(&file.name, bytes).map_err(|error| {
            OpenError::Unreadable { name: file.name.clone(), detail: error.to_string() }
        })?;
        let open = Arc::new(open);
        let mut held = self.0.lock();
        let now = held.0;
        held.1.insert(file.name.clone(), (open.clone(), now));
        while is_over_limits(held.1.values().map(|(file, _)| file.bytes)) {
            let oldest =
                held.1.iter().min_by_key(|(_, (_, used))| *used).map(|(name, _)| name.clone());
            if let Some(name) = oldest {
                held.1.remove(&name);
            }
        }
        Ok(open)
    }
}
