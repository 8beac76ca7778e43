//! The windows on disk. New blocks are written together into immutable files, open rows into a file
//! of their own, and a manifest says where everything is.
//!
//! A `blocks` file is a 16-byte header (magic `TMWB`, version `u32`, zeroes) and blocks at
//! 16-aligned offsets. An `open` file is such a header (magic `TMWO`) and the rkyv archive of the
//! open hours. Both rely on the length and CRC that [`ImmutableFiles`] checks.

mod checksum;
mod history;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use rkyv::util::AlignedVec;
use serde::{Deserialize, Serialize};
use tallymesh_protocol::time::{Grain, HOUR_MS};
use tallymesh_protocol::weight::WEIGHT_MAX;

use self::history::{HistoryManifest, load_history};
use super::block::sources::{Checksum, Sources};
use super::block::{BLOCK_ALIGN, Block, BlockError};
use super::history::{Content, History, SavedList};
use super::partition::{Partition, Saved, Stored, pick_tier};
use super::{ActiveHour, OpenRow, WindowSettings, WindowStore};
use crate::StorageError;
use crate::files::{FileRef, ImmutableFiles};

/// Version of the manifest and of both kinds of file.
const VERSION: u32 = 2;
const BLOCKS_MAGIC: [u8; 4] = *b"TMWB";
const OPEN_MAGIC: [u8; 4] = *b"TMWO";
const HEADER_BYTES: usize = 16;
/// Target size of a `blocks` file, in bytes. The last block may exceed it.
const FILE_BYTES_MAX: usize = 16 << 20;
/// Minimum number of similar files that are rewritten into one.
const JOIN_FILES_MIN: usize = 8;
/// Maximum number of bytes that one save rewrites just to reduce the number of files.
const JOIN_BYTES_MAX: usize = 16 << 20;

/// A block in its file: index into the manifest's files, offset, length in bytes, and whether it is
/// rolled up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockEntry(pub u32, pub u64, pub u64, pub bool);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionEntry {
    pub grain: Grain,
    pub start_ms: i64,
    pub last_write_ms: i64,
    /// The order matters, because later merges depend on it.
    pub blocks: Vec<BlockEntry>,
}

/// Everything that [`WindowStore::load`] needs apart from the files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WindowsManifest {
    pub version: u32,
    #[serde(rename = "stamp_ms")]
    pub log_time_ms: i64,
    /// Lower bound of the watermark, after changes of the lateness setting.
    #[serde(default = "no_watermark")]
    pub watermark_min_ms: i64,
    pub files: Vec<FileRef>,
    pub partitions: Vec<PartitionEntry>,
    pub open: Option<FileRef>,
    /// The history files.
    #[serde(default, skip_serializing_if = "HistoryManifest::is_none")]
    pub history: HistoryManifest,
    /// Grain and start of the partitions that could be compacted, but are not queued for it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_queued: Vec<(Grain, i64)>,
    /// Likewise, those that are queued although they have nothing to merge.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub also_queued: Vec<(Grain, i64)>,
}

fn no_watermark() -> i64 {
    i64::MIN
}

impl WindowsManifest {
    /// All files that the manifest refers to; those in lists only once the lists have been read.
    pub fn files(&self) -> impl Iterator<Item = &FileRef> {
        self.files
            .iter()
            .chain(&self.open)
            .chain(self.history.lists.iter().map(|list| &list.file))
            .chain(self.history.contents())
    }
}

/// Result of a save.
pub struct SavedWindows {
    pub manifest: WindowsManifest,
    places: Vec<Place>,
    /// Content of history files that was written, by file name.
    left: BTreeMap<String, Content>,
    lists: Arc<Vec<Arc<SavedList>>>,
    /// Names of the files that the saved state needs, and that only its lists name.
    pub listed: Vec<String>,
}

/// The old copies of blocks that are now read from files.
#[derive(Default)]
pub struct Replaced {
    _blocks: Vec<Arc<Block>>,
}

impl Replaced {
    #[must_use]
    pub fn and(mut self, other: Self) -> Self {
        self._blocks.extend(other._blocks);
        self
    }
}

/// Position of a saved block.
struct Place {
    id: u64,
    saved: Saved,
    /// The block, read through a new mapping of its file.
    block: Option<Arc<Block>>,
}

impl SavedWindows {
    /// All files that the manifest itself refers to, old and new.
    pub fn files(&self) -> impl Iterator<Item = &FileRef> {
        self.manifest.files()
    }
}

#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub(super) struct OpenHour {
    pub(super) hour_ms: i64,
    pub(super) last_write_ms: i64,
    pub(super) rows: Vec<OpenRow>,
    /// Weights in millionths. Empty if all are 1.
    pub(super) weights: Vec<u64>,
}

impl OpenHour {
    fn of(hour: &ActiveHour) -> Self {
        let ActiveHour { hour_ms, last_write_ms, rows, weights, .. } = hour;
        Self {
            hour_ms: *hour_ms,
            last_write_ms: *last_write_ms,
            rows: rows.clone(),
            weights: weights.clone(),
        }
    }
}

/// A consistent copy of the state, to be written without holding a lock.
pub struct WindowsSave {
    log_time_ms: i64,
    watermark_min_ms: i64,
    pub(super) partitions: Vec<(Grain, i64, i64, Vec<Stored>)>,
    pub(super) open: Vec<OpenHour>,
    not_queued: Vec<(Grain, i64)>,
    also_queued: Vec<(Grain, i64)>,
    history: History,
    /// Whether history files may be listed outside the manifest.
    pub(crate) with_lists: bool,
}

impl WindowStore {
    /// Captures the state for a save. Blocks are shared, open rows copied.
    pub fn save_plan(&self) -> WindowsSave {
        let partitions = Grain::ALL.into_iter().flat_map(|grain| {
            self.levels[grain as usize]
                .iter()
                .map(move |(&start_ms, p)| (grain, start_ms, p.last_write_ms, p.blocks.clone()))
        });
        let active_hours = self.active_hour_of.values().map(|&t| &self.active_hours[t]);
        let (partitions, open) = (partitions.collect(), active_hours.map(OpenHour::of).collect());
        let (not_queued, also_queued) = (self.not_queued(), self.also_queued());
        WindowsSave { partitions, open, not_queued, also_queued, ..self.files_alone() }
    }

    /// The saved blocks that the windows are read from, or were made of.
    pub fn sources(&self) -> Sources {
        let stored = self.levels.iter().flat_map(BTreeMap::values).flat_map(|p| &p.blocks);
        Sources::union(stored.map(|stored| &stored.block.sources))
    }

    /// Captures only the history files, without the windows in memory, so almost nothing is copied.
    pub(crate) fn files_alone(&self) -> WindowsSave {
        WindowsSave {
            log_time_ms: self.log_time_ms,
            watermark_min_ms: self.watermark_min_ms,
            partitions: Vec::new(),
            open: Vec::new(),
            not_queued: Vec::new(),
            also_queued: Vec::new(),
            history: self.history.clone(),
            with_lists: false,
        }
    }

    /// Records a durable save. The blocks are read from the files from now on. If the disk maps
    /// files, their pages are loaded only when needed and the system can reclaim them. Blocks that
    /// no longer exist are ignored.
    ///
    /// Drop the returned blocks without holding a lock, because freeing that much memory takes
    /// time.
    pub fn mark_saved(&mut self, saved: &SavedWindows) -> Replaced {
        let mut replaced = Vec::new();
        let places: BTreeMap<u64, &Place> =
            saved.places.iter().map(|place| (place.id, place)).collect();
        for stored in
            self.levels.iter_mut().flat_map(BTreeMap::values_mut).flat_map(|p| &mut p.blocks)
        {
            if let Some(place) = places.get(&stored.id) {
                stored.saved = Some(place.saved.clone());
                if let Some(block) = &place.block {
                    replaced.push(std::mem::replace(&mut stored.block, block.clone()));
                }
            }
        }
        self.history.mark_saved(&saved.left, &saved.lists);
        Replaced { _blocks: replaced }
    }

    /// Loads a saved state. The blocks are slices of the files' bytes; each of them is validated.
    ///
    /// # Errors
    /// I/O errors; damage and unknown versions, naming file and offset.
    pub fn load(
        manifest: &WindowsManifest,
        settings: WindowSettings,
        files: &dyn ImmutableFiles,
    ) -> Result<Self, StorageError> {
        if manifest.version != VERSION {
            return Err(StorageError::Version {
                path: "windows manifest".into(),
                found: manifest.version,
                known: VERSION,
            });
        }
        let mut store = Self::new(settings);
        (store.log_time_ms, store.watermark_min_ms) =
            (manifest.log_time_ms, manifest.watermark_min_ms);
        store.history = load_history(&manifest.history, files)?;
        let contents = |f: &FileRef| Ok((Arc::new(f.clone()), read(files, f, BLOCKS_MAGIC)?));
        let contents: Vec<(Arc<FileRef>, Bytes)> =
            manifest.files.iter().map(contents).collect::<Result<_, StorageError>>()?;
        for entry in &manifest.partitions {
            let mut partition = Partition {
                blocks: Vec::with_capacity(entry.blocks.len()),
                last_write_ms: entry.last_write_ms,
            };
            for &BlockEntry(file, offset, len, rolled_up) in &entry.blocks {
                let (file, bytes) = contents.get(file as usize).ok_or_else(|| {
                    StorageError::Invalid(format!(
                        "windows manifest: a block of {} lies in no file",
                        entry.start_ms
                    ))
                })?;
                let block = open_block(file, bytes, offset, len)?;
                if (block.grain, block.partition_ms) != (entry.grain, entry.start_ms) {
                    return Err(StorageError::damaged(
                        &file.name,
                        offset,
                        "the block belongs to another partition",
                    ));
                }
                let checksum = Checksum::of(file, offset, &block, block.bytes());
                let mut stored = store.store(block, rolled_up);
                stored.saved = Some(Saved { file: file.clone(), offset, len, checksum });
                partition.blocks.push(stored);
            }
            if partition.blocks.is_empty()
                || store.levels[entry.grain as usize].insert(entry.start_ms, partition).is_some()
            {
                return Err(StorageError::Invalid(format!(
                    "windows manifest: partition {} is empty or there twice",
                    entry.start_ms
                )));
            }
        }
        // Validation has loaded all pages. Switching to new mappings frees them again.
        let places = store
            .levels
            .iter()
            .flat_map(BTreeMap::values)
            .flat_map(|p| &p.blocks)
            .filter_map(|s| s.saved.as_ref());
        let mut maps = Maps::of(places, |file, parts| files.map(file, parts))?;
        for stored in
            store.levels.iter_mut().flat_map(BTreeMap::values_mut).flat_map(|p| &mut p.blocks)
        {
            if let Some(block) =
                stored.saved.as_ref().and_then(|place| maps.next(&stored.block, place))
            {
                stored.block = Arc::new(block?);
            }
        }
        if let Some(file) = &manifest.open {
            store.load_open(file, &read(files, file, OPEN_MAGIC)?)?;
        }
        store.reschedule();
        let mergeable = store.compaction_queue.iter().filter(|&&one| store.can_compact(one));
        store.compaction_queue = mergeable.chain(&manifest.also_queued).copied().collect();
        for partition in &manifest.not_queued {
            store.compaction_queue.remove(partition);
        }
        Ok(store)
    }

    fn load_open(&mut self, file: &FileRef, bytes: &Bytes) -> Result<(), StorageError> {
        let damaged = |detail: &str| StorageError::damaged(&file.name, HEADER_BYTES as u64, detail);
        let hours = rkyv::from_bytes::<Vec<OpenHour>, rkyv::rancor::Error>(&bytes[HEADER_BYTES..])
            .map_err(|_| damaged("the archive of open rows is malformed"))?;
        for OpenHour { hour_ms, last_write_ms, rows, weights } in hours {
            let in_range = hour_ms.unsigned_abs() <= 2 * super::TIME_MS_MAX as u64
                && hour_ms == Grain::Hour.floor(hour_ms);
            if !in_range
                || rows.is_empty()
                || rows.iter().any(|r| i64::from(r.offset_ms) >= HOUR_MS)
            {
                return Err(damaged("open rows lie outside their hour"));
            }
            let is_weight = |weight: &u64| (1..=WEIGHT_MAX).contains(weight);
            if !(weights.is_empty() || weights.len() == rows.len())
                || !weights.iter().all(is_weight)
            {
                return Err(damaged("weights are not those of the open rows"));
            }
            if self.active_hour_of.insert(hour_ms, self.active_hours.len()).is_some() {
                return Err(damaged("an open hour is there twice"));
            }
            self.open_rows += rows.len();
            self.some_full |= rows.len() >= super::SEAL_ROWS;
            self.active_hours.push(ActiveHour::new(hour_ms, last_write_ms, rows, weights));
        }
        Ok(())
    }
}

fn header(magic: [u8; 4], capacity: usize) -> AlignedVec<BLOCK_ALIGN> {
    let mut out = AlignedVec::with_capacity(HEADER_BYTES + capacity);
    out.extend_from_slice(&magic);
    out.extend_from_slice(&VERSION.to_le_bytes());
    out.extend_from_slice(&[0; HEADER_BYTES - 8]);
    out
}

fn read(files: &dyn ImmutableFiles, file: &FileRef, magic: [u8; 4]) -> Result<Bytes, StorageError> {
    let bytes = files.read(file)?;
    let header = bytes
        .get(..HEADER_BYTES)
        .ok_or_else(|| StorageError::damaged(&file.name, 0, "the header is truncated"))?;
    if header[..4] != magic {
        return Err(StorageError::damaged(&file.name, 0, "the file is of another kind"));
    }
    let version = u32::from_le_bytes([header[4], header[5], header[6], header[7]]);
    if version != VERSION {
        return Err(StorageError::Version {
            path: file.name.clone().into(),
            found: version,
            known: VERSION,
        });
    }
    Ok(bytes)
}

fn open_block(file: &FileRef, bytes: &Bytes, offset: u64, len: u64) -> Result<Block, StorageError> {
    let end = offset.checked_add(len).filter(|&end| end <= bytes.len() as u64);
    let end = end.ok_or_else(|| {
        StorageError::damaged(&file.name, offset, "the block reaches beyond the file")
    })?;
    Block::open(bytes.slice(offset as usize..end as usize)).map_err(|error| match error {
        BlockError::Version(found) => StorageError::Version {
            path: file.name.clone().into(),
            found,
            known: super::block::BLOCK_VERSION,
        },
        BlockError::Damaged(detail) => StorageError::damaged(&file.name, offset, detail),
    })
}

impl WindowsSave {
    /// Writes everything that is not on disk yet. Files with less than half of their content in use
    /// are rewritten, and so are many small files, to free space and limit the number of files.
    ///
    /// # Errors
    /// I/O errors, or damage in a saved block that was copied, merged or verified since.
    pub fn write(self, files: &mut dyn ImmutableFiles) -> Result<SavedWindows, StorageError> {
        let rewritten = self.files_to_rewrite();
        let mut places: Vec<Place> = Vec::new();
        let mut batch: Vec<&Stored> = Vec::new();
        let mut batch_bytes = 0;
        // Map the files again. Once read, the pages of a mapping stay in the memory of the process,
        // and merging reads every block. A new mapping starts with no pages loaded.
        let kept = self
            .partitions
            .iter()
            .flat_map(|(.., blocks)| blocks)
            .filter_map(|stored| stored.saved.as_ref());
        let kept = kept
            .filter(|place| files.is_mapped(&place.file) && !rewritten.contains(&place.file.name));
        let mut maps = Maps::of(kept, |file, parts| Ok(map_again(files, file, parts)))?;
        for stored in self.partitions.iter().flat_map(|(.., blocks)| blocks) {
            match &stored.saved {
                Some(place) if !rewritten.contains(&place.file.name) => {
                    // An idle Raft group with damage ends through this failure.
                    stored.block.sources.check_known_damage()?;
                    let block = maps.next(&stored.block, place).transpose()?.map(Arc::new);
                    places.push(Place { id: stored.id, saved: place.clone(), block });
                }
                _ => {
                    batch_bytes += stored.block.bytes().len();
                    batch.push(stored);
                    if batch_bytes >= FILE_BYTES_MAX {
                        write_blocks(files, &std::mem::take(&mut batch), batch_bytes, &mut places)?;
                        batch_bytes = 0;
                    }
                }
            }
        }
        if !batch.is_empty() {
            write_blocks(files, &batch, batch_bytes, &mut places)?;
        }
        let open = if self.open.is_empty() {
            None
        } else {
            Some(files.write_cold("open", &mut std::iter::once(&encode_open(&self.open)[..]))?)
        };
        let left = self.history.write(files)?;
        let (refs, lists) = self.history.write_lists(self.with_lists, &left, files)?;
        let listed = if lists.is_empty() { Vec::new() } else { self.history.names_here(&left) };
        let manifest = self.manifest(&places, open, self.history.manifest(&left, refs));
        Ok(SavedWindows { manifest, places, left, lists: lists.into(), listed })
    }

    fn manifest(
        &self,
        places: &[Place],
        open: Option<FileRef>,
        history: HistoryManifest,
    ) -> WindowsManifest {
        let by_id: BTreeMap<u64, &Saved> =
            places.iter().map(|place| (place.id, &place.saved)).collect();
        let mut files: Vec<FileRef> = Vec::new();
        let mut index_of: BTreeMap<&str, u32> = BTreeMap::new();
        let mut partitions = Vec::with_capacity(self.partitions.len());
        for (grain, start_ms, last_write_ms, blocks) in &self.partitions {
            let blocks = blocks.iter().map(|stored| {
                let place = by_id[&stored.id];
                let file = *index_of.entry(&place.file.name).or_insert_with(|| {
                    files.push((*place.file).clone());
                    files.len() as u32 - 1
                });
                BlockEntry(file, place.offset, place.len, stored.rolled_up)
            });
            let blocks = blocks.collect();
            partitions.push(PartitionEntry {
                grain: *grain,
                start_ms: *start_ms,
                last_write_ms: *last_write_ms,
                blocks,
            });
        }
        let (log_time_ms, watermark_min_ms) = (self.log_time_ms, self.watermark_min_ms);
        WindowsManifest {
            version: VERSION,
            log_time_ms,
            watermark_min_ms,
            files,
            partitions,
            open,
            history,
            not_queued: self.not_queued.clone(),
            also_queued: self.also_queued.clone(),
        }
    }

    /// Names of files whose current blocks move into a new file.
    fn files_to_rewrite(&self) -> Vec<String> {
        let mut live: BTreeMap<&FileRef, usize> = BTreeMap::new();
        for place in
            self.partitions.iter().flat_map(|(.., blocks)| blocks).filter_map(|s| s.saved.as_ref())
        {
            *live.entry(&place.file).or_default() += place.len as usize;
        }
        let (wasteful, kept): (Vec<_>, Vec<_>) =
            live.into_iter().partition(|(file, live)| 2 * *live as u64 <= file.bytes);
        let sizes = kept.iter().enumerate().map(|(at, (_, live))| (*live, at)).collect();
        let joined = pick_tier(sizes, JOIN_FILES_MIN, JOIN_BYTES_MAX / 4, JOIN_BYTES_MAX)
            .unwrap_or_default();
        let names =
            wasteful.iter().map(|(file, _)| *file).chain(joined.into_iter().map(|at| kept[at].0));
        names.map(|file| file.name.clone()).collect()
    }
}

/// Maps parts of a file again. If that fails, the existing mapping stays in use.
fn map_again(files: &dyn ImmutableFiles, file: &FileRef, parts: &[(u64, u64)]) -> Vec<Bytes> {
    let mapped = files.map(file, parts);
    mapped.unwrap_or_else(|error| {
        tracing::warn!(
            file = file.name, %error, "a file of windows could not be memory-mapped again"
        );
        Vec::new()
    })
}

/// Offsets and lengths, in bytes.
type Parts = Vec<(u64, u64)>;

/// New mappings of blocks, in the order in which they were requested for each file.
struct Maps(BTreeMap<String, std::vec::IntoIter<Bytes>>);

impl Maps {
    fn of<'a>(
        places: impl Iterator<Item = &'a Saved>,
        map: impl Fn(&FileRef, &[(u64, u64)]) -> Result<Vec<Bytes>, StorageError>,
    ) -> Result<Self, StorageError> {
        let mut wanted: BTreeMap<&str, (&FileRef, Parts)> = BTreeMap::new();
        for Saved { file, offset, len, .. } in places {
            wanted.entry(&file.name).or_insert((file, Vec::new())).1.push((*offset, *len));
        }
        let maps = wanted
            .into_values()
            .map(|(file, parts)| Ok((file.name.clone(), map(file, &parts)?.into_iter())));
        Ok(Self(maps.collect::<Result<_, StorageError>>()?))
    }

    /// Returns the next requested block, backed by its new mapping, or `None` if its file could not
    /// be mapped.
    fn next(&mut self, block: &Block, place: &Saved) -> Option<Result<Block, StorageError>> {
        let bytes = self.0.get_mut(&place.file.name)?.next()?;
        Some(moved(block, place, bytes))
    }
}

fn write_blocks(
    files: &mut dyn ImmutableFiles,
    batch: &[&Stored],
    bytes: usize,
    places: &mut Vec<Place>,
) -> Result<(), StorageError> {
    let mut out = header(BLOCKS_MAGIC, bytes + BLOCK_ALIGN * batch.len());
    let mut offsets = Vec::with_capacity(batch.len());
    for stored in batch {
        out.resize(out.len().next_multiple_of(BLOCK_ALIGN), 0);
        offsets.push(out.len() as u64);
        stored.block.sources.load()?;
        out.extend_from_slice(stored.block.bytes());
    }
    // After the copy, so that damage cannot come between the check and the use.
    Sources::union(batch.iter().map(|stored| &stored.block.sources)).verify()?;
    // Blocks that move out of older files would otherwise be in memory twice until the commit.
    if batch.iter().any(|stored| stored.saved.is_some()) {
        files.release_mapped();
    }
    let file = Arc::new(files.write("blocks", &out)?);
    let parts: Parts = offsets
        .into_iter()
        .zip(batch)
        .map(|(offset, stored)| (offset, stored.block.bytes().len() as u64))
        .collect();
    let saved = |(&(offset, len), stored): (&(u64, u64), &&Stored)| {
        let bytes = &out.as_slice()[offset as usize..][..len as usize];
        let checksum = Checksum::of(&file, offset, &stored.block, bytes);
        Saved { file: file.clone(), offset, len, checksum }
    };
    let saved: Vec<Saved> = parts.iter().zip(batch).map(saved).collect();
    drop(out);
    for ((stored, saved), bytes) in batch.iter().zip(saved).zip(files.map(&file, &parts)?) {
        let block = Some(Arc::new(moved(&stored.block, &saved, bytes)?));
        places.push(Place { id: stored.id, saved, block });
    }
    Ok(())
}

/// Returns the block backed by `bytes`, which were read from its position in a file.
fn moved(block: &Block, place: &Saved, bytes: Bytes) -> Result<Block, StorageError> {
    block.moved_to(bytes, &place.checksum).map_err(|_| {
        StorageError::damaged(
            &place.file.name,
            place.offset,
            "the block is not where it was written",
        )
    })
}

fn encode_open(open: &Vec<OpenHour>) -> AlignedVec<BLOCK_ALIGN> {
    let rows: usize = open.iter().map(|h| h.rows.len()).sum();
    let out = header(OPEN_MAGIC, 64 * open.len() + size_of::<OpenRow>() * rows);
    match rkyv::api::high::to_bytes_in::<_, rkyv::rancor::Error>(open, out) {
        Ok(bytes) => bytes,
        // Serialising plain columns into memory can fail only if memory runs out, which aborts the
        // process.
        Err(error) => unreachable!("encoding open rows: {error}"),
    }
}
