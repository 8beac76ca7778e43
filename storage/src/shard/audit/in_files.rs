//! Reads the content of a snapshot's files from disk, independently of the state that wrote or
//! loaded them.

use std::ops::Range;
use std::sync::Arc;

use super::ShardCopy;
use super::recount::Recount;
use crate::StorageError;
use crate::dedup::Dedup;
use crate::shard::changes::{ChangeFeed, ChangesSave};
use crate::shard::keys::KeyTable;
use crate::shard::snapshot::manifest::Manifest;
use crate::shard::{Counters, initial_settings, window_settings};
use crate::windows::{WindowStore, WindowsSave};

pub(super) struct InFiles {
    pub counters: Counters,
    pub windows: WindowsSave,
    pub changes: ChangesSave,
    /// The metric of each key id at the time of the snapshot. Ids may have been reused since.
    pub metric_of: Arc<Vec<u32>>,
}

impl InFiles {
    /// Loads the files that the comparison needs, and prepares to count the later log entries for a
    /// period.
    ///
    /// # Errors
    /// I/O errors and damage.
    pub fn read(
        copy: &ShardCopy<'_>,
        manifest: Option<&Manifest>,
        period: &Range<i64>,
    ) -> Result<(Self, Recount), StorageError> {
        let memory_bytes_max = copy.options.dedup_memory_bytes_max;
        let Some(manifest) = manifest else {
            let settings = initial_settings();
            let nothing = Self {
                counters: Counters::default(),
                windows: WindowStore::new(window_settings(&settings)).save_plan(),
                changes: ChangeFeed::default().save_plan(),
                metric_of: Arc::default(),
            };
            return Ok((
                nothing,
                Recount::new(Dedup::new(memory_bytes_max), i64::MIN, &settings, period),
            ));
        };
        let read = Self {
            counters: manifest.counters,
            windows: WindowStore::load(
                &manifest.windows,
                window_settings(&manifest.settings),
                copy.files,
            )?
            .save_plan(),
            changes: ChangeFeed::load(&manifest.changes, copy.files)?.save_plan(),
            metric_of: KeyTable::load(&manifest.keys, copy.files)?.metric_of().clone(),
        };
        let dedup = Dedup::load(&manifest.dedup, memory_bytes_max, copy.files)?;
        Ok((read, Recount::new(dedup, manifest.log_time_ms, &manifest.settings, period)))
    }
}
