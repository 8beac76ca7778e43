//! Saving the deduplication state: writes the unsaved entries as a run, merges small runs, and
//! moves old runs out of memory. This happens outside the lock of the shard.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::clock::DedupClock;
use super::forgotten::{Forgotten, ForgottenRef};
use super::recent::Entry;
use super::run::{ColdRun, Run, build_filter, encode_filter, encode_run, filter_keys, seconds_of};
use super::unsaved::UnsavedView;
use crate::StorageError;
use crate::files::{FileRef, ImmutableFiles};

/// Maximum number of entries in a run. It bounds how much a save may rewrite.
pub const RUN_ENTRIES_MAX: u64 = 1 << 20;
/// Number of neighbouring runs of similar size that are merged into one.
const MERGE_FAN_IN: usize = 8;
/// Size of the smallest tier of runs, in entries. Every tier is [`MERGE_FAN_IN`] times as large as
/// the one below.
const TIER_ENTRIES: u64 = 1_024;
/// A cold run with this many entries is not merged any further.
const COLD_FULL_ENTRIES: u64 = RUN_ENTRIES_MAX / 4 * 3;
/// Share of the memory budget for the table and the filters of cold runs, in eighths. The rest is
/// for unsaved entries.
const TABLE_EIGHTHS: usize = 7;
/// Eviction of old runs from memory starts when this share of the slots is used, in sixteenths, and
/// continues down to `EVICT_TO_SIXTEENTHS`. The size of the table does not change.
const EVICT_ABOVE_SIXTEENTHS: usize = 11;
const EVICT_TO_SIXTEENTHS: usize = 8;

/// A reference to a run in the manifest of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunRef {
    pub file: FileRef,
    /// The filter file. It is written when the run leaves memory.
    pub filter: Option<FileRef>,
    pub entries: u64,
    pub oldest_second: u32,
    pub newest_second: u32,
}

/// What a snapshot records about the deduplication state of one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DedupManifest {
    #[serde(flatten)]
    pub clock: DedupClock,
    /// Oldest first.
    pub runs: Vec<RunRef>,
    /// Ids whose events will be counted again the next time they arrive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forgotten: Option<ForgottenRef>,
}

impl DedupManifest {
    pub fn files(&self) -> impl Iterator<Item = &FileRef> {
        let forgotten = self.forgotten.iter().map(|forgotten| &forgotten.file);
        self.runs.iter().flat_map(|r| std::iter::once(&r.file).chain(&r.filter)).chain(forgotten)
    }
}

/// A saved run, in memory or cold.
#[derive(Clone, Debug)]
pub struct KnownRun {
    pub stored: RunRef,
    /// Set once the run is on disk only.
    pub cold: Option<Arc<ColdRun>>,
}

/// Everything that a save needs, captured under the lock.
#[derive(Clone, Debug)]
pub struct DedupSave {
    pub(super) unsaved: UnsavedView,
    pub(super) runs: Vec<KnownRun>,
    pub(super) forgotten: Forgotten,
    pub(super) clock: DedupClock,
    pub(super) entries_in_memory: usize,
    pub(super) memory_bytes_max: usize,
}

impl DedupSave {
    pub fn clock(&self) -> &DedupClock {
        &self.clock
    }
}

/// A finished save, to be passed to [`super::Dedup::mark_saved`].
#[derive(Clone, Debug)]
pub struct SavedDedup {
    pub manifest: DedupManifest,
    pub(super) runs: Vec<KnownRun>,
    pub(super) through: u64,
    /// Entries that arrived before this second may now leave memory.
    pub(super) evict_before: Option<u32>,
}

/// A run that the next manifest will list: either an existing run, or a new one merged from parts.
enum Next {
    Keep(KnownRun),
    Make { parts: Vec<Part>, cold: bool },
}

enum Part {
    Stored(RunRef),
    Fresh(Vec<Entry>),
}

impl Part {
    fn entries(&self) -> u64 {
        match self {
            Self::Stored(run) => run.entries,
            Self::Fresh(entries) => entries.len() as u64,
        }
    }
}

/// Number of slots of the in-memory table. It shrinks to make room for filters, down to an eighth
/// of the budget. By default that is about what the unsaved entries need in it anyway.
pub fn table_slots(memory_bytes_max: usize, filter_bytes: usize) -> usize {
    let eighth = memory_bytes_max / 8;
    (TABLE_EIGHTHS * eighth).saturating_sub(filter_bytes).max(eighth) / size_of::<Entry>()
}

/// Number of entries that may stay in a table of this size after an eviction.
pub fn hot_entries_max(slots: usize) -> u64 {
    (slots * EVICT_TO_SIXTEENTHS / 16) as u64
}

/// Memory that cold runs need for their filters and the first hashes of their blocks.
pub fn cold_memory_bytes(runs: &[KnownRun]) -> usize {
    runs.iter().filter_map(|run| run.cold.as_deref()).map(ColdRun::memory_bytes).sum()
}

impl DedupSave {
    /// Writes the new entries as a run and merges runs where there are too many.
    ///
    /// # Errors
    /// I/O errors, or damage in a run that is merged.
    pub fn write(self, files: &mut dyn ImmutableFiles) -> Result<SavedDedup, StorageError> {
        let floor = self.clock.floor_second;
        let slots = table_slots(self.memory_bytes_max, cold_memory_bytes(&self.runs));
        let mut fresh = sort_uniform(self.unsaved.entries_since(floor));
        keep_newest(&mut fresh);

        let known = self.runs.len();
        let kept: Vec<KnownRun> =
            self.runs.into_iter().filter(|r| r.stored.newest_second >= floor).collect();
        let some_expired = kept.len() < known;
        let (cold, hot): (Vec<_>, Vec<_>) = kept.into_iter().partition(|r| r.cold.is_some());
        let mut hot: Vec<Part> = hot.into_iter().map(|r| Part::Stored(r.stored)).collect();
        if !fresh.is_empty() {
            hot.push(Part::Fresh(fresh));
        }
        let keep_hot = hot_entries_max(slots);
        let is_full = self.entries_in_memory > slots * EVICT_ABOVE_SIXTEENTHS / 16;
        let leaving = if is_full { leaving(&hot, keep_hot) } else { 0 };
        let staying = hot.split_off(leaving);

        let mut next = plan_cold(cold, hot);
        next.extend(plan_hot(staying, RUN_ENTRIES_MAX.min(keep_hot / 4)));
        let runs = next.into_iter().map(|n| n.make(floor, files)).collect::<Result<Vec<_>, _>>()?;
        let runs: Vec<KnownRun> = runs.into_iter().flatten().collect();
        // Entries from the same second may be in both cold and in-memory runs. Those entries stay
        // in memory.
        let first_hot =
            runs.iter().filter(|r| r.cold.is_none()).map(|r| r.stored.oldest_second).min();
        let evict_before = match leaving {
            0 => some_expired.then_some(floor),
            _ => Some(first_hot.unwrap_or(self.clock.now_second).min(self.clock.now_second)),
        };
        let manifest = DedupManifest {
            clock: self.clock.clone(),
            runs: runs.iter().map(|r| r.stored.clone()).collect(),
            forgotten: self.forgotten.write(files)?,
        };
        Ok(SavedDedup { manifest, runs, through: self.unsaved.through, evict_before })
    }
}

/// Returns how many of the oldest parts must be evicted from memory so that at most `keep` entries
/// remain.
fn leaving(hot: &[Part], keep: u64) -> usize {
    let mut entries: u64 = hot.iter().map(Part::entries).sum();
    let mut leaving = 0;
    while entries > keep {
        entries -= hot[leaving].entries();
        leaving += 1;
    }
    leaving
}

/// Plans how the parts evicted from memory are merged into cold runs of similar size. Inserts then
/// search only a few runs, and an entry is rewritten only once per tier.
fn plan_cold(mut cold: Vec<KnownRun>, leaving: Vec<Part>) -> Vec<Next> {
    let mut groups: Vec<Vec<Part>> = Vec::new();
    let entries_of = |group: &[Part]| group.iter().map(Part::entries).sum::<u64>();
    for part in leaving {
        match groups.last_mut() {
            Some(group) if entries_of(group) + part.entries() <= RUN_ENTRIES_MAX => {
                group.push(part)
            }
            _ => groups.push(vec![part]),
        }
    }
    if let [group] = groups.as_mut_slice() {
        let sizes: Vec<u64> =
            cold.iter().map(|run| run.stored.entries).chain([entries_of(group)]).collect();
        let older = cold.split_off(merge_cold_from(&sizes).min(cold.len()));
        group.splice(..0, older.into_iter().map(|run| Part::Stored(run.stored)));
    }
    let made = groups.into_iter().map(|parts| Next::Make { parts, cold: true });
    cold.into_iter().map(Next::Keep).chain(made).collect()
}

/// Like [`merge_from`], but also merges fewer runs if they make a full one. Otherwise runs of more
/// than an eighth of the maximum would stay as they are, and every insert has to ask each of them.
pub(super) fn merge_cold_from(sizes: &[u64]) -> usize {
    let mut entries = 0;
    for (from, size) in sizes.iter().enumerate().rev() {
        entries += size;
        if *size >= COLD_FULL_ENTRIES || entries > RUN_ENTRIES_MAX {
            break;
        }
        if entries >= COLD_FULL_ENTRIES {
            return from;
        }
    }
    merge_from(sizes, RUN_ENTRIES_MAX)
}

/// Merges the newest runs of similar size, up to `entries_max` entries in total, so that an entry
/// is rewritten once per tier.
fn plan_hot(mut parts: Vec<Part>, entries_max: u64) -> Vec<Next> {
    let sizes: Vec<u64> = parts.iter().map(Part::entries).collect();
    let from = merge_from(&sizes, entries_max);
    let last = parts.split_off(from);
    let keep = |p: Part| match p {
        Part::Stored(stored) => Next::Keep(KnownRun { stored, cold: None }),
        fresh => Next::Make { parts: vec![fresh], cold: false },
    };
    let mut next: Vec<Next> = parts.into_iter().map(keep).collect();
    if last.len() == 1 {
        next.extend(last.into_iter().map(keep));
    } else if !last.is_empty() {
        next.push(Next::Make { parts: last, cold: false });
    }
    next
}

/// Returns the index of the first run to merge; it is merged with all newer runs.
pub(crate) fn merge_from(sizes: &[u64], entries_max: u64) -> usize {
    let tier = |n: u64| (n / TIER_ENTRIES).checked_ilog(MERGE_FAN_IN as u64).map_or(0, |t| t + 1);
    let mut from = sizes.len().saturating_sub(1);
    loop {
        let merged: u64 = sizes[from..].iter().sum();
        let merged_tier = tier(merged);
        let mut start = from;
        while start > 0 && tier(sizes[start - 1]) <= merged_tier {
            start -= 1;
        }
        let together: u64 = sizes[start..].iter().sum();
        if from - start + 1 < MERGE_FAN_IN || together > entries_max {
            return from;
        }
        from = start;
    }
}

impl Next {
    /// Writes the run if it is a new one. `None` if all its entries have expired.
    fn make(
        self,
        floor: u32,
        files: &mut dyn ImmutableFiles,
    ) -> Result<Option<KnownRun>, StorageError> {
        let (mut parts, is_cold) = match self {
            Self::Keep(run) => return Ok(Some(run)),
            Self::Make { parts, cold } => (parts, cold),
        };
        let mut entries = match parts.as_mut_slice() {
            [Part::Fresh(fresh)] => std::mem::take(fresh),
            parts => Vec::with_capacity(parts.iter().map(|p| p.entries() as usize).sum()),
        };
        for part in &parts {
            match part {
                Part::Fresh(fresh) => entries.extend_from_slice(fresh),
                Part::Stored(run) => entries.extend(
                    Run::open(&run.file, files.read(&run.file)?)?
                        .iter()
                        .filter(|e| e.second >= floor),
                ),
            }
        }
        if parts.len() > 1 {
            // The stable sort detects the sorted runs and merges them.
            entries.sort_by_key(Entry::key);
            keep_newest(&mut entries);
        }
        if entries.is_empty() {
            return Ok(None);
        }
        let (oldest_second, newest_second) = seconds_of(&entries);
        let file = match parts.as_slice() {
            [Part::Stored(run)] => run.file.clone(),
            _ => files.write("dedup", &encode_run(&entries))?,
        };
        let mut stored = RunRef {
            file,
            filter: None,
            entries: entries.len() as u64,
            oldest_second,
            newest_second,
        };
        let mut cold = None;
        if is_cold {
            // The entries are freed first, because building the filter needs even more memory than
            // the entries do.
            let keys = filter_keys(entries.into_iter());
            let filter = build_filter(&keys);
            drop(keys);
            if let Some(filter) = &filter {
                stored.filter = Some(files.write("filter", &encode_filter(filter))?);
            }
            let run = Run::open(&stored.file, files.read(&stored.file)?)?;
            stored.entries = run.len() as u64;
            cold =
                Some(Arc::new(ColdRun::new(&stored.file, &run, files.open(&stored.file)?, filter)));
        }
        Ok(Some(KnownRun { stored, cold }))
    }
}

/// Removes duplicates from sorted entries and keeps the newest of each hash.
fn keep_newest(entries: &mut Vec<Entry>) {
    entries.dedup_by(|later, kept| {
        let same = { later.hash } == { kept.hash };
        if same {
            kept.second = later.second;
        }
        same
    });
}

/// Sorts entries with uniformly distributed hashes in linear time: they are scattered into buckets
/// of one or two by their leading bits, which are then sorted. Other distributions are sorted
/// correctly too, but slower.
fn sort_uniform(entries: Vec<Entry>) -> Vec<Entry> {
    let bits = entries.len().max(2).ilog2();
    let bucket = |e: &Entry| (e.hash >> (128 - bits)) as usize;
    // Counts the entries of each bucket, at an offset of two positions, so that the prefix sums
    // give the buckets' starts.
    let mut starts = vec![0usize; (1 << bits) + 2];
    entries.iter().for_each(|e| starts[bucket(e) + 2] += 1);
    for i in 2..starts.len() {
        starts[i] += starts[i - 1];
    }
    let mut sorted = vec![Entry::default(); entries.len()];
    for entry in &entries {
        let next = &mut starts[bucket(entry) + 1];
        sorted[*next] = *entry;
        *next += 1;
    }
    // Every start has moved to the end of its bucket, which is where the next bucket starts.
    for range in starts[..=1 << bits].windows(2) {
        sorted[range[0]..range[1]].sort_unstable_by_key(Entry::key);
    }
    sorted
}

/// Loads a run and its filter. A missing filter is built again.
pub(super) fn load_cold(
    stored: &RunRef,
    files: &dyn ImmutableFiles,
) -> Result<Arc<ColdRun>, StorageError> {
    let bytes: Bytes = files.read(&stored.file)?;
    let run = Run::open(&stored.file, bytes)?;
    let filter = match &stored.filter {
        Some(file) => Some(super::run::decode_filter(file, &files.read(file)?)?),
        None => build_filter(&filter_keys(run.iter())),
    };
    Ok(Arc::new(ColdRun::new(&stored.file, &run, files.open(&stored.file)?, filter)))
}
