//! History files: windows that were moved out of memory. Decides which windows move next, knows
//! which files exist and where, and lets queries read them.
//!
//! ```text
//! blocks -- Leave --> file beside the snapshot -- Store --> file in the object store
//!                       ^ Merge: combines several files
//! ```
//!
//! Only whole blocks that are completely rolled up are moved, so a query reads a file only for
//! slices of its own grain. Late events for such times create new blocks beside the file; a window
//! is the sum of all its parts. Files are moved by log entries, so at each log index a window is in
//! exactly one place on every replica.

mod early;
mod key_use;
mod keys;
mod leaving;
mod list;
mod lost;
mod own_retention;
mod parts;
mod remaining;
mod small_raw;
mod superseded;
mod view;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use tallymesh_protocol::history::{HistoryFile, LeavingBlocks, Move};
use tallymesh_protocol::time::{DAY_MS, Grain, month_of};

pub use early::{EARLY_BYTES_MIN, Early};
pub use key_use::KeyUse;
pub use keys::{FileKeys, order_of};
pub use leaving::{Leaving, LeavingFile, LeavingFiles, LeavingRow, PlainRow, PlainValues};
pub(super) use list::SavedList;
pub use lost::LostWindows;
pub use own_retention::OwnGone;
pub use remaining::Remaining;
pub use superseded::{NotCounted, Superseded};
pub use view::{FileWindow, OpenHistory, OpenPart, Opener};

use self::list::FileList;
use super::block::Block;
use super::partition::{Partition, pick_tier};
use super::{HistoryStats, WindowStore, partition_span_ms, partition_start_ms};
use crate::checksum;
use crate::files::OnDemandFile;

/// Minimum number of files of one month for a merge.
const MERGE_FILES_MIN: usize = 8;
/// Maximum size of a file that is merged from small ones, in bytes. Files are read as a whole.
const MERGED_BYTES_MAX: usize = 8 << 20;
/// Maximum number of times that merges of small files rewrite a window.
const MERGES_MAX: u8 = 4;

/// Where the content of a file is.
#[derive(Clone)]
pub(super) enum Content {
    /// In memory, and not in a snapshot yet.
    New(Bytes),
    /// In a file of this replica's snapshots.
    Saved(Arc<OnDemandFile>),
    /// In the object store, with its storage class.
    Stored(Option<String>),
}

/// A current history file.
#[derive(Clone)]
pub struct KeptFile {
    pub file: HistoryFile,
    pub(super) content: Content,
    /// Windows in the file that were replaced and do not count. The file will be rewritten without
    /// them.
    pub(super) superseded: Vec<Arc<Superseded>>,
}

impl KeptFile {
    fn new(file: &HistoryFile, content: Bytes) -> Arc<Self> {
        Arc::new(Self {
            file: file.clone(),
            content: Content::New(content),
            superseded: Vec::new(),
        })
    }

    /// The content, if this replica has it and can read it. It is not validated. This may open a
    /// file, so do not call it under the shard's lock; and the file stays mapped while the bytes
    /// live, so do not keep those of all files.
    pub fn content(&self) -> Option<Bytes> {
        match &self.content {
            Content::New(bytes) => Some(bytes.clone()),
            Content::Saved(saved) => saved.read(),
            Content::Stored(_) => None,
        }
    }

    /// Like [`Self::content`], but `None` only if this replica certainly has no copy.
    ///
    /// # Errors
    /// It has one that cannot be read. The message is for operators.
    pub fn content_unless_lost(&self) -> Result<Option<Bytes>, String> {
        match &self.content {
            Content::Saved(saved) => saved.read_unless_lost(),
            Content::New(_) | Content::Stored(_) => Ok(self.content()),
        }
    }

    /// Whether [`Self::content`] may have failed although nothing is wrong with this replica.
    pub fn is_excused(&self) -> bool {
        matches!(&self.content, Content::Saved(saved) if saved.is_excused())
    }

    /// Name of the snapshot file with the content, if there is one.
    pub fn saved_as(&self) -> Option<&str> {
        match &self.content {
            Content::Saved(saved) => Some(&saved.file().name),
            Content::New(_) | Content::Stored(_) => None,
        }
    }

    /// Whether the file is in the object store that all nodes share, so that replicas keep no copy.
    pub fn is_stored(&self) -> bool {
        matches!(self.content, Content::Stored(_))
    }

    /// The storage class of the file, if it was given one.
    pub fn class(&self) -> Option<&str> {
        match &self.content {
            Content::Stored(class) => class.as_deref(),
            _ => None,
        }
    }
}

/// The history files of a shard. Part of the replicated state.
#[derive(Clone, Default)]
pub(super) struct History {
    /// Number of history changes (moves) applied so far.
    pub number: u64,
    /// Files of windows, in order of their creation.
    pub files: FileList,
    /// Files of raw events. They are managed in the same way, but queries for windows ignore them.
    pub raw: FileList,
    /// Rebuilt files of windows that do not count yet ([`Move::Stage`]). They stay beside the
    /// snapshots until they do.
    pub staged: Vec<Arc<KeptFile>>,
    /// Windows that were deleted before the end of their retention because the disk was full.
    pub evicted: u64,
    /// Windows that were deleted because of a metric's own, shorter retention.
    pub own_gone: Arc<OwnGone>,
    pub lost: LostWindows,
    /// Windows that have expired since the state was loaded. Not part of the state.
    pub expired: u64,
    /// For each grain, the start of the partition up to which the search for expired files has run.
    /// Not part of the state.
    pub expired_to_ms: [Option<i64>; 3],
    /// The lists of the last snapshot, for the next one to reuse. Not part of the state.
    pub saved_lists: Arc<Vec<Arc<SavedList>>>,
}

impl History {
    /// The files that count, of windows and of raw events.
    pub fn current(&self) -> impl Iterator<Item = &Arc<KeptFile>> {
        self.files.iter().chain(&self.raw)
    }

    /// The current files and the staged ones.
    pub fn all(&self) -> impl Iterator<Item = &Arc<KeptFile>> {
        self.current().chain(&self.staged)
    }

    /// Statistics of local files and of those in the object store, and the number of windows
    /// deleted for lack of space.
    pub fn stats(&self) -> (HistoryStats, HistoryStats, u64) {
        let (here, stored) = self.files.stats();
        (here, stored, self.evicted)
    }
}

/// A range of days whose windows of a grain are in history files.
pub struct Departed {
    /// The days, UTC milliseconds.
    pub times: Range<i64>,
    pub files: Vec<Arc<KeptFile>>,
    /// Number of events in all windows of the grain on these days, including windows that stayed in
    /// memory or arrived since. A copy with the same number is complete, because windows only ever
    /// gain events, unless a file has superseded windows ([`KeptFile::is_whole`]).
    pub events: u64,
}

/// Returns a fingerprint of the first blocks of a partition, which changes if they are replaced.
/// Late blocks are appended after them and do not affect it. A merge does, because it changes how
/// events are distributed over blocks.
fn fingerprint<'a>(blocks: impl Iterator<Item = &'a Arc<Block>>) -> u64 {
    checksum::of(blocks.flat_map(|block| {
        [
            block.events,
            block.windows() as u64,
            block.bytes().len() as u64,
            block.first_ms as u64,
            block.last_ms as u64,
        ]
    }))
}

impl Partition {
    fn fingerprint(&self, blocks: usize) -> u64 {
        fingerprint(self.blocks.iter().take(blocks).map(|stored| &stored.block))
    }
}

impl WindowStore {
    /// Returns the number of history changes (moves) applied so far. An entry that was prepared
    /// when this number was different is outdated.
    pub fn moves(&self) -> u64 {
        self.history.number
    }

    pub fn count_move(&mut self) {
        self.history.number += 1;
    }

    /// Windows that were deleted before the end of their retention because the disk was full.
    pub fn evicted(&self) -> u64 {
        self.history.evicted
    }

    /// The current history files of windows.
    pub fn history_files(&self) -> &[Arc<KeptFile>] {
        &self.history.files
    }

    /// The current history files of raw events.
    pub fn raw_files(&self) -> &[Arc<KeptFile>] {
        &self.history.raw
    }

    /// Statistics of the files of raw events: local ones, and those in the object store.
    pub fn raw_file_stats(&self) -> (HistoryStats, HistoryStats) {
        self.history.raw.stats()
    }

    /// Drops files whose events all arrived before `before_ms`. Returns how many of them were
    /// local, and the number of events in all of them.
    pub fn expire_raw(&mut self, before_ms: i64) -> (u64, u64) {
        let gone = self.history.raw.extract_if(.., |kept| kept.file.arrived_ms < Some(before_ms));
        gone.fold((0, 0), |(local, events), kept| {
            (local + u64::from(!kept.is_stored()), events + kept.file.events)
        })
    }

    /// Forgets a file of raw events. Returns `false` if there is none of this name.
    pub fn lose_raw(&mut self, name: &str) -> bool {
        self.history.raw.extract_if(.., |kept| kept.file.name == name).count() > 0
    }

    /// Applies a change to the history. Returns `false` and changes nothing if the change does not
    /// fit the current state.
    pub fn apply_move(&mut self, what: &Move, contents: &Bytes) -> bool {
        match what {
            Move::Leave { grain, blocks, files } => {
                self.leave(*grain, blocks) && self.add_files(files, contents)
            }
            Move::RollUp { grain, start_ms } => self.roll_up_early(*grain, *start_ms),
            Move::Merge { names, file } if file.is_raw() => self.merge_raw(names, file, contents),
            Move::Merge { names, file } => {
                let is_merged = |kept: &Arc<KeptFile>| names.contains(&kept.file.name);
                if self.history.files.iter().filter(|kept| is_merged(kept)).count() != names.len() {
                    return false;
                }
                self.history.files.retain(|kept| !is_merged(kept));
                self.add_files(std::slice::from_ref(file), contents)
            }
            Move::ReplaceLost { names, staged, file } => {
                self.replace_lost(names, staged, file.as_slice(), contents)
            }
            Move::Stage { file } => {
                self.history.staged.push(KeptFile::new(file, contents.clone()));
                true
            }
            Move::DropStaged => !std::mem::take(&mut self.history.staged).is_empty(),
            Move::PutBack { file } => self.put_back(file, contents),
            Move::KeepApart { names } => self.keep_apart(names),
            Move::Store { name, class } => {
                let mut all = self.history.files.iter_mut().chain(&mut self.history.raw);
                let Some(kept) = all.find(|kept| kept.file.name == *name) else { return false };
                Arc::make_mut(kept).content = Content::Stored(class.clone());
                true
            }
            Move::EvictWindows { grain, before_ms } => {
                self.history.evicted += self.drop_before(*grain, *before_ms);
                true
            }
            Move::Rewrite { name, file } => {
                let is_it = |kept: &Arc<KeptFile>| kept.file.name == *name;
                let found = self.history.files.extract_if(.., |kept| is_it(kept)).next();
                let Some(before) =
                    found.or_else(|| self.history.raw.extract_if(.., |kept| is_it(kept)).next())
                else {
                    return false;
                };
                if before.is_whole() {
                    self.history.expired += before
                        .file
                        .windows
                        .saturating_sub(file.as_ref().map_or(0, |file| file.windows));
                }
                self.add_files(file.as_slice(), contents)
            }
            Move::Forget { .. }
            | Move::LeaveRaw { .. }
            | Move::EvictRaw { .. }
            | Move::Expire { .. }
            | Move::KeepRaw { .. }
            | Move::LoseRaw { .. } => false,
        }
    }

    pub(crate) fn add_files(&mut self, files: &[HistoryFile], contents: &Bytes) -> bool {
        self.history.expired_to_ms = Default::default();
        let mut rest = contents.clone();
        for file in files {
            // The lengths were checked when the entry was parsed.
            let kept = KeptFile::new(file, rest.split_to(rest.len().min(file.bytes as usize)));
            if file.is_raw() { self.history.raw.push(kept) } else { self.history.files.push(kept) }
        }
        true
    }

    /// Drops blocks that a new file contains, if they are still the same as when it was written.
    fn leave(&mut self, grain: Grain, leaving: &[LeavingBlocks]) -> bool {
        let level = &mut self.levels[grain as usize];
        let is_same = |LeavingBlocks { start_ms, blocks, digest, is_early, .. }: &LeavingBlocks| {
            let blocks = *blocks as usize;
            level.get(start_ms).is_some_and(|p| {
                (*is_early || p.is_rolled_up())
                    && (1..=p.rolled_up_first().len()).contains(&blocks)
                    && p.fingerprint(blocks) == *digest
            })
        };
        if leaving.is_empty()
            || !leaving.is_sorted_by(|one, next| one.start_ms < next.start_ms)
            || !leaving.iter().all(is_same)
        {
            return false;
        }
        for LeavingBlocks { start_ms, blocks, is_early, keys_below, .. } in leaving {
            let Some(partition) = level.get_mut(start_ms) else { continue };
            let blocks = partition.blocks.drain(..*blocks as usize).collect();
            if let Some(below) = *keys_below {
                let mut rest = Partition { blocks, ..Partition::default() };
                rest.take_out(&mut self.next_block_id, &|key, _| key < below, &mut |_| ());
                partition.blocks.splice(..0, rest.blocks);
            }
            // What remains may be worth merging. Entries that older builds apply, too, have to do
            // what they do there.
            if *is_early || keys_below.is_some() {
                self.compaction_queue.insert((grain, *start_ms));
            }
            if partition.blocks.is_empty() {
                level.remove(start_ms);
                self.compaction_queue.remove(&(grain, *start_ms));
            }
        }
        true
    }

    /// Files that should be merged. Only those that `can_read` accepts are considered.
    pub fn mergeable(&self, can_read: impl Fn(&str) -> bool) -> Option<Vec<Arc<KeptFile>>> {
        let mut months: BTreeMap<_, Vec<&Arc<KeptFile>>> = BTreeMap::new();
        for kept in self
            .history
            .files
            .iter()
            .filter(|kept| kept.file.merges < MERGES_MAX && kept.is_whole())
            .filter(|kept| can_read(&kept.file.name))
        {
            months
                .entry((kept.file.tenant.as_str(), kept.file.grain, month_of(kept.file.from_ms)))
                .or_default()
                .push(kept);
        }
        months.into_values().find_map(|files| {
            let sizes =
                files.iter().enumerate().map(|(at, kept)| (kept.file.bytes as usize, at)).collect();
            let picked = pick_tier(sizes, MERGE_FILES_MIN, MERGED_BYTES_MAX / 2, MERGED_BYTES_MAX)?;
            Some(picked.into_iter().map(|at| files[at].clone()).collect())
        })
    }

    /// The days whose windows of a grain are in history files, in order. Files with common days are
    /// combined.
    pub fn departed(&self, grain: Grain) -> Vec<Departed> {
        let mut files: Vec<&Arc<KeptFile>> =
            self.history.files.iter().filter(|kept| kept.file.grain == grain).collect();
        files.sort_unstable_by_key(|kept| kept.file.from_ms);
        let mut departed: Vec<Departed> = Vec::new();
        for kept in files {
            let times =
                Grain::Day.floor(kept.file.from_ms)..Grain::Day.floor(kept.file.to_ms - 1) + DAY_MS;
            match departed.last_mut().filter(|last| times.start < last.times.end) {
                Some(last) => {
                    last.times.end = last.times.end.max(times.end);
                    last.events += kept.file.events;
                    last.files.push(kept.clone());
                }
                None => departed.push(Departed {
                    times,
                    files: vec![kept.clone()],
                    events: kept.file.events,
                }),
            }
        }
        for Departed { times, events, .. } in &mut departed {
            *events += self.events_within(grain, times);
        }
        departed
    }

    /// Number of events in the blocks and open rows that a query at this grain reads, within whole
    /// days.
    fn events_within(&self, grain: Grain, days: &Range<i64>) -> u64 {
        let blocks =
            self.levels.iter().flat_map(BTreeMap::values).flat_map(|partition| &partition.blocks);
        let stored = blocks.filter(|stored| stored.is_read_at(grain)).map(|stored| {
            let block = &stored.block;
            if days.contains(&block.first_ms) && days.contains(&block.last_ms) {
                return block.events;
            }
            if block.last_ms < days.start || block.first_ms >= days.end {
                return 0;
            }
            // A number that is too low only makes the caller read the windows, which then fails.
            let Ok(columns) = block.counts() else { return 0 };
            let within =
                (0..columns.starts.len()).filter(|at| days.contains(&columns.start_ms(*at)));
            within
                .flat_map(|at| columns.windows_of(at))
                .map(|window| columns.counts.get(window))
                .sum()
        });
        let open = self.active_hours.iter().filter(|hour| days.contains(&hour.hour_ms));
        stored.sum::<u64>() + open.map(|hour| hour.rows.len() as u64).sum::<u64>()
    }

    /// Drops files that are completely expired, with the same delay as partitions. Returns the
    /// number of windows dropped.
    pub(super) fn expire_history(&mut self, grain: Grain, before_ms: i64) -> u64 {
        let border_ms = partition_start_ms(grain, before_ms);
        // This runs after every entry, but there is only work to do when a partition boundary is
        // crossed, which is rare.
        let looked_ms = self.history.expired_to_ms[grain as usize].replace(border_ms);
        if looked_ms == Some(border_ms) {
            return 0;
        }
        let is_over = |file: &HistoryFile| {
            file.grain == grain
                && partition_start_ms(grain, file.to_ms.saturating_sub(1)) <= before_ms
        };
        let windows = self
            .history
            .files
            .iter()
            .filter(|kept| is_over(&kept.file))
            .map(|kept| kept.file.windows)
            .sum();
        if windows > 0 {
            self.history.files.retain(|kept| !is_over(&kept.file));
        }
        windows
    }
}

const _: () = assert!(
    partition_span_ms(Grain::Minute) <= DAY_MS,
    "blocks of minutes and hours lie within a day"
);
