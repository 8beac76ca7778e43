//! Backup support: the information that a backup needs about a snapshot, and the rewriting of its
//! manifest when it is restored into another cluster.

use std::collections::BTreeMap;
use std::path::Path;

use tallymesh_protocol::history::HistoryFile;

use super::manifest::Manifest;
use crate::StorageError;
use crate::files::FileRef;

/// The name that error messages use, because this manifest has no path.
const NAME: &str = "a snapshot in a backup";

/// Everything that belongs to a snapshot apart from its manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotContents {
    pub applied_index: u64,
    /// Newest log time of the snapshot, UTC milliseconds.
    pub log_time_ms: i64,
    pub events: u64,
    /// Files that are stored locally with the shard.
    pub files: Vec<FileRef>,
    /// Files in the object store of the cluster.
    pub stored: Vec<HistoryFile>,
}

impl SnapshotContents {
    /// Reads a manifest.
    ///
    /// # Errors
    /// Damage, or a version that this build does not know.
    pub fn of(manifest: &[u8]) -> Result<Self, StorageError> {
        let (manifest, _) = Manifest::decode(Path::new(NAME), manifest)?;
        let mut files: Vec<FileRef> = manifest.files().cloned().collect();
        files.sort();
        files.dedup();
        let stored = manifest
            .windows
            .history
            .files
            .iter()
            .filter(|kept| kept.here.is_none())
            .map(|kept| kept.file.clone());
        Ok(Self {
            applied_index: manifest.applied_index,
            log_time_ms: manifest.log_time_ms,
            events: manifest.counters.events,
            stored: stored.collect(),
            files,
        })
    }
}

/// The settings that change when a snapshot is restored into a new cluster.
#[derive(Clone, Debug)]
pub struct Destination<'a> {
    /// The metadata of the new log.
    pub log_meta: &'a [u8],
    /// Files that were in the object store and are now stored locally with the shard, by name. The
    /// others are in the object store of the new cluster.
    pub beside: &'a BTreeMap<String, FileRef>,
    pub dedup_horizon_ms: u64,
}

/// Rewrites the manifest of a snapshot for its new cluster.
///
/// # Errors
/// As [`SnapshotContents::of`].
pub fn rewrite_manifest(manifest: &[u8], to: &Destination<'_>) -> Result<Vec<u8>, StorageError> {
    let (mut manifest, _) = Manifest::decode(Path::new(NAME), manifest)?;
    manifest.settings.dedup_horizon_ms = to.dedup_horizon_ms;
    if let Some(journeys) = &mut manifest.journeys {
        journeys.release();
    }
    for kept in manifest.windows.history.files.iter_mut().filter(|kept| kept.here.is_none()) {
        // The storage class belongs to the old store.
        kept.class = None;
        kept.here = to.beside.get(&kept.file.name).cloned();
    }
    manifest.encode(to.log_meta)
}
