//! Backup support: the information that a backup needs about a snapshot, and the rewriting of its
//! manifest when it is restored into another cluster.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use tallymesh_protocol::history::HistoryFile;

use super::manifest::Manifest;
use crate::StorageError;
use crate::files::{FileRef, ShardFiles};

/// The name that error messages use, because this manifest has no path.
const NAME: &str = "a snapshot in a backup";

/// The content of the files that [`SnapshotContents::lists`] names. It is checked when it is read.
pub type Lists = BTreeMap<FileRef, Bytes>;

fn read_list(lists: &Lists, file: &FileRef) -> Result<Bytes, StorageError> {
    let bytes = lists.get(file).filter(|bytes| crc32fast::hash(bytes) == file.crc32);
    bytes.cloned().ok_or_else(|| {
        StorageError::damaged(&file.name, 0, "it is missing, or its checksum does not match")
    })
}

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
    /// The files that are needed to read a manifest.
    ///
    /// # Errors
    /// Damage, or a version that this build does not know.
    pub fn lists(manifest: &[u8]) -> Result<Vec<FileRef>, StorageError> {
        Manifest::decode(Path::new(NAME), manifest).map(|(manifest, _)| manifest.lists())
    }

    /// Reads a manifest.
    ///
    /// # Errors
    /// Damage, or a version that this build does not know.
    pub fn of(manifest: &[u8], lists: &Lists) -> Result<Self, StorageError> {
        let (mut manifest, _) = Manifest::decode(Path::new(NAME), manifest)?;
        manifest.windows.history.read_lists(&|list| read_list(lists, list))?;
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
#[derive(Clone)]
pub struct Destination<'a> {
    /// The new directory of the shard.
    pub files: &'a ShardFiles,
    /// The metadata of the new log.
    pub log_meta: &'a [u8],
    /// Files that were in the object store and are now stored locally with the shard, by name. The
    /// others are in the object store of the new cluster.
    pub beside: &'a BTreeMap<String, FileRef>,
    pub dedup_horizon_ms: u64,
}

/// Rewrites the manifest of a snapshot for its new cluster, and writes new lists for it.
///
/// # Errors
/// As [`SnapshotContents::of`], and I/O errors.
pub fn rewrite_manifest(
    manifest: &[u8],
    lists: &Lists,
    to: &Destination<'_>,
) -> Result<Vec<u8>, StorageError> {
    let (mut manifest, _) = Manifest::decode(Path::new(NAME), manifest)?;
    manifest.settings.dedup_horizon_ms = to.dedup_horizon_ms;
    if let Some(journeys) = &mut manifest.journeys {
        journeys.release();
    }
    let read = |list: &FileRef| read_list(lists, list);
    manifest.windows.history.change_entries(&read, &mut to.files.clone(), |kept| {
        if kept.here.is_none() {
            // The storage class belongs to the old store.
            kept.class = None;
            kept.here = to.beside.get(&kept.file.name).cloned();
        }
    })?;
    manifest.encode(to.log_meta)
}
