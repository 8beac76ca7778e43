//! Reads the content of a snapshot's files from disk, independently of the state that wrote or
//! loaded them.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use super::recount::Recount;
use super::{ShardCopy, Unknown};
use crate::StorageError;
use crate::dedup::Dedup;
use crate::files::ImmutableFiles;
use crate::shard::changes::{ChangeFeed, ChangesSave};
use crate::shard::keys::KeyTable;
use crate::shard::snapshot::manifest::Manifest;
use crate::shard::{Counters, initial_settings, window_settings};
use crate::windows::{WindowStore, WindowsSave};

pub(super) struct InFiles {
    /// First log entry that the snapshot does not include. `None` before the first snapshot.
    pub next_index: Option<u64>,
    pub counters: Counters,
    pub windows: WindowsSave,
    pub changes: ChangesSave,
    /// The metric of each key id at the time of the snapshot. Ids may have been reused since.
    pub metric_of: Arc<Vec<u32>>,
    /// Damaged history files. The state can be loaded without them.
    pub damaged: Vec<StorageError>,
    /// Number of files including the manifest, without history files.
    pub files: u64,
    pub bytes: u64,
}

impl InFiles {
    /// Checks all files that a manifest names, and prepares to count the later log entries for a
    /// period.
    ///
    /// # Errors
    /// I/O errors and damage; [`Unknown::Cancelled`].
    pub fn read(
        copy: &ShardCopy<'_>,
        manifest: Option<&[u8]>,
        period: &Range<i64>,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<(Self, Recount), Unknown> {
        let memory_bytes_max = copy.options.dedup_memory_bytes_max;
        let Some(bytes) = manifest else {
            let settings = initial_settings();
            let nothing = Self {
                next_index: None,
                counters: Counters::default(),
                windows: WindowStore::new(window_settings(&settings)).save_plan(),
                changes: ChangeFeed::default().save_plan(),
                metric_of: Arc::default(),
                damaged: Vec::new(),
                files: 0,
                bytes: 0,
            };
            return Ok((
                nothing,
                Recount::new(Dedup::new(memory_bytes_max), i64::MIN, &settings, period),
            ));
        };
        let (manifest, _) = Manifest::read(copy.files, bytes)?;
        let (mut files, mut all_bytes, mut damaged) = (1, bytes.len() as u64, Vec::new());
        let left = manifest
            .windows
            .history
            .files
            .iter()
            .filter_map(|kept| kept.here.as_ref())
            .chain(manifest.raw.files());
        let left: BTreeSet<&str> = left.map(|file| file.name.as_str()).collect();
        for file in manifest.files() {
            if should_stop() {
                return Err(Unknown::Cancelled);
            }
            match (copy.files.read(file), left.contains(file.name.as_str())) {
                (Ok(_), true) => {}
                (Err(error), true) => damaged.push(error),
                (Ok(content), false) => {
                    (files, all_bytes) = (files + 1, all_bytes + content.len() as u64)
                }
                (Err(error), false) => return Err(error.into()),
            }
        }
        let read = Self {
            next_index: Some(manifest.applied_index + 1),
            counters: manifest.counters,
            windows: WindowStore::load(
                &manifest.windows,
                window_settings(&manifest.settings),
                copy.files,
            )?
            .save_plan(),
            changes: ChangeFeed::load(&manifest.changes, copy.files)?.save_plan(),
            metric_of: KeyTable::load(&manifest.keys, copy.files)?.metric_of().clone(),
            damaged,
            files,
            bytes: all_bytes,
        };
        let dedup = Dedup::load(&manifest.dedup, memory_bytes_max, copy.files)?;
        Ok((read, Recount::new(dedup, manifest.log_time_ms, &manifest.settings, period)))
    }
}
