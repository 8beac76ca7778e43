//! Backup support: the information that a backup needs about a snapshot, and the rewriting of its
//! manifest when it is restored into another cluster.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::retention::{OwnRetention, Times};
use tallymesh_protocol::shard_settings::ShardSettings;

use super::manifest::Manifest;
use crate::StorageError;
use crate::files::{FileRef, ShardFiles};
pub use crate::journeys::RowsGap;
use crate::raw::RawFileRef;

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
    pub extent: Extent,
    pub lost_rows: Vec<RowsGap>,
}

/// Roughly how much data a snapshot has, and how far back that reaches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// Size of the windows and raw events that are stored locally with the shard.
    pub history_bytes: u64,
    pub journeys_bytes: u64,
    /// Arrival of the oldest raw event, UTC milliseconds.
    pub oldest_arrival_ms: Option<i64>,
    /// The earliest event time, UTC milliseconds. It may be rounded down by up to a month.
    pub oldest_event_ms: Option<i64>,
}

impl Extent {
    fn of(manifest: &Manifest) -> Self {
        let Manifest { windows, raw, journeys, .. } = manifest;
        let rows = journeys.iter().flat_map(|rows| rows.files());
        let partitions = windows.partitions.iter().map(|partition| partition.start_ms);
        let moved = windows.history.files.iter().map(|kept| kept.file.from_ms);
        // The manifest does not have the times of open windows, but most are recent.
        let open = windows.open.is_some().then_some(manifest.log_time_ms);
        Self {
            history_bytes: windows.files().chain(raw.files()).map(|file| file.bytes).sum(),
            journeys_bytes: rows.map(|file| file.bytes).sum(),
            oldest_arrival_ms: raw.oldest_arrival_ms(),
            oldest_event_ms: partitions.chain(moved).chain(open).chain(raw.oldest_event_ms()).min(),
        }
    }
}

impl SnapshotContents {
    /// The files that are needed to read a manifest.
    ///
    /// # Errors
    /// Damage, or a version that this build does not know.
    pub fn lists(manifest: &[u8]) -> Result<Vec<FileRef>, StorageError> {
        Manifest::decode(Path::new(NAME), manifest).map(|(manifest, _)| manifest.lists())
    }

    /// The files of raw events that a manifest has beside its shard, in order.
    ///
    /// # Errors
    /// Damage, or a version that this build does not know.
    pub fn raw_files(manifest: &[u8]) -> Result<Vec<RawFileRef>, StorageError> {
        Manifest::decode(Path::new(NAME), manifest).map(|(manifest, _)| manifest.raw.into_entries())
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
            extent: Extent::of(&manifest),
            lost_rows: manifest.journeys.iter().flat_map(|rows| rows.gaps()).collect(),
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
    /// Settings with a longer retention, and the exceptions to it.
    pub retention: Option<(&'a ShardSettings, &'a OwnRetention)>,
}

/// Changes the retention as of the snapshot's time. What had expired by then stays marked as gone.
fn lengthen_retention(manifest: &mut Manifest, wanted: &ShardSettings, own: &OwnRetention) {
    let before = &manifest.settings;
    let mut after = Times::of(wanted).put_into(before.clone());
    // A shard may lag behind the cluster's settings. Only an entry can switch raw events or journey
    // rows on or off.
    if before.keeps_raw() != after.keeps_raw() {
        after.retention_raw_ms = before.retention_raw_ms;
    }
    if let Some((rows, wanted)) = after.journeys.as_mut().zip(wanted.journeys) {
        rows.kept_ms = wanted.kept_ms;
    }
    manifest.whole_since =
        manifest.earliest.whole_since(manifest.whole_since, [before, &after], manifest.log_time_ms);
    manifest.settings = after;
    manifest.raw.keep_own(own, manifest.log_time_ms);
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
    if let Some((wanted, own)) = to.retention {
        lengthen_retention(&mut manifest, wanted, own);
    }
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
