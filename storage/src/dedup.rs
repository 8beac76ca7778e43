//! Deduplication: remembers which events were already counted, by their 128-bit hash, exactly and
//! for a fixed time (the horizon).
//!
//! An event is a duplicate if the same hash arrived less than the horizon before, not counting
//! outages ([`DedupClock`]). Times are kept in seconds and rounded so that a hash is remembered for
//! at least the horizon. A duplicate does not extend that time. The answers depend only on the
//! order of inserts and their log times, never on what happens to be in memory, so all replicas
//! agree.
//!
//! Recent hashes are in one in-memory table with a memory budget. A snapshot writes the new ones to
//! disk as a "run", which is an immutable, sorted file. When the budget is nearly used up, the
//! oldest saved hashes gradually leave memory. From then on their runs are searched on disk, and a
//! filter in memory avoids most of these reads.

mod clock;
mod forgotten;
mod recent;
mod run;
mod save;
#[cfg(test)]
mod tests;
mod unsaved;

pub use clock::{DedupClock, Horizon, IdExpiry, OUTAGE_SECONDS_MIN};
use forgotten::{FORGOTTEN_MAX, Forgotten};
use recent::{Entry, Place, Recent};
use run::{ColdRun, Run};
pub(crate) use save::merge_from;
pub use save::{DedupManifest, DedupSave, RUN_ENTRIES_MAX, RunRef, SavedDedup};
use save::{KnownRun, cold_memory_bytes, hot_entries_max, load_cold, table_slots};
use unsaved::Unsaved;

use crate::StorageError;
use crate::files::ImmutableFiles;

/// Maximum number of hashes per call of [`Dedup::insert`]. Their memory accesses overlap, which
/// hides most of the cache misses.
pub const INSERT_CHUNK: usize = 16;

#[derive(Clone, Debug)]
pub struct Dedup {
    recent: Recent,
    unsaved: Unsaved,
    /// Saved runs, oldest first. Cold runs (on disk only) come before those that are still in
    /// memory.
    runs: Vec<KnownRun>,
    forgotten: Forgotten,
    clock: DedupClock,
    memory_bytes_max: usize,
}

/// Result of [`Dedup::look_up_cold`]: one bit for each hash that was found on disk.
#[derive(Clone, Debug, Default)]
pub struct SeenCold {
    /// One word for each chunk of hashes. Empty if there are no cold runs.
    chunks: Vec<u32>,
}

impl SeenCold {
    /// The bits for the hashes of one [`INSERT_CHUNK`].
    #[inline]
    pub fn chunk(&self, index: usize) -> u32 {
        self.chunks.get(index).copied().unwrap_or(0)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DedupStats {
    /// Remembered hashes in memory and on disk. A hash that is in both is counted once, except that
    /// hashes of the one second at the boundary may be counted twice.
    pub entries: u64,
    /// Memory of the table, the unsaved entries, the filters and the first hashes of disk blocks.
    pub memory_bytes: u64,
    /// Memory of the filters. Included in `memory_bytes`.
    pub filter_bytes: u64,
    pub disk_bytes: u64,
    pub runs: u64,
    /// Runs that are on disk only.
    pub cold_runs: u64,
    /// Entries that exist only in the log until the next snapshot.
    pub unsaved_entries: u64,
}

impl Dedup {
    /// Creates an empty store. `memory_bytes_max` limits the memory for saved entries. Unsaved
    /// entries need additional memory, which is bounded by the length of the log.
    pub fn new(memory_bytes_max: usize) -> Self {
        let recent = Recent::with_capacity(0, table_slots(memory_bytes_max, 0));
        Self {
            recent,
            unsaved: Unsaved::default(),
            runs: Vec::new(),
            forgotten: Forgotten::default(),
            clock: DedupClock::new(),
            memory_bytes_max,
        }
    }

    /// Sets the arrival time of the following inserts, and forgets what has expired by then.
    pub fn advance(&mut self, log_time_ms: i64, horizon: Horizon) {
        self.clock.advance(log_time_ms, horizon);
        self.forgotten.advance(self.clock.floor_second);
    }

    pub fn clock(&self) -> &DedupClock {
        &self.clock
    }

    /// Looks the hashes up in the cold runs on disk. This happens before an entry of the log
    /// changes anything, so that a disk error leaves the state unchanged.
    ///
    /// # Errors
    /// I/O errors.
    pub fn look_up_cold(
        &self,
        hashes: impl ExactSizeIterator<Item = u128>,
    ) -> Result<SeenCold, StorageError> {
        let is_live = |run: &&KnownRun| run.stored.newest_second >= self.clock.floor_second;
        // Cold runs come first in `runs`.
        let cold: Vec<&ColdRun> = self
            .runs
            .iter()
            .take_while(|r| r.cold.is_some())
            .filter(is_live)
            .filter_map(|r| r.cold.as_deref())
            .collect();
        if cold.is_empty() {
            return Ok(SeenCold::default());
        }
        let mut seen = SeenCold { chunks: vec![0; hashes.len().div_ceil(INSERT_CHUNK)] };
        for (i, hash) in hashes.enumerate() {
            for run in &cold {
                if run.find(hash)?.is_some_and(|second| second >= self.clock.floor_second) {
                    seen.chunks[i / INSERT_CHUNK] |= 1 << (i % INSERT_CHUNK);
                    break;
                }
            }
        }
        Ok(seen)
    }

    /// Remembers up to [`INSERT_CHUNK`] hashes, in order. Bit `i` of the result is set if
    /// `hashes[i]` is new. `cold` has the bits of the hashes that [`Self::look_up_cold`] found on
    /// disk.
    #[inline]
    pub fn insert(&mut self, hashes: &[u128], cold: u32) -> u32 {
        debug_assert!(hashes.len() <= INSERT_CHUNK);
        // Touch all slots first: the reads are independent, so the cache misses of the chunk
        // overlap.
        let touched = hashes.iter().fold(0, |seen, &h| seen ^ self.recent.touch(h));
        std::hint::black_box(touched);
        let mut new = 0;
        for (i, &hash) in hashes.iter().enumerate() {
            let place = self.recent.find(hash);
            let seen = match place {
                Place::Found { second, .. } => second >= self.clock.floor_second,
                Place::Vacant { .. } => false,
            };
            let is_forgotten = !self.forgotten.is_empty() && self.forgotten.take(hash);
            if (seen || cold & (1 << i) != 0) && !is_forgotten {
                continue;
            }
            self.recent.put(
                place,
                Entry { hash, second: self.clock.now_second },
                self.clock.floor_second,
            );
            self.unsaved.push(hash, self.clock.now_second);
            new |= 1 << i;
        }
        new
    }

    /// Returns those of `hashes` that belong to events that were already counted.
    ///
    /// # Errors
    /// I/O errors.
    pub fn known(&self, hashes: &[u128]) -> Result<Vec<u128>, StorageError> {
        let cold = self.look_up_cold(hashes.iter().copied())?;
        let is_known = |at: usize| {
            let is_recent = matches!(
                self.recent.find(hashes[at]),
                Place::Found { second, .. } if second >= self.clock.floor_second
            );
            is_recent || cold.chunk(at / INSERT_CHUNK) & (1 << (at % INSERT_CHUNK)) != 0
        };
        Ok((0..hashes.len()).filter(|at| is_known(*at)).map(|at| hashes[at]).collect())
    }

    /// Forgets these ids, so that the next event with one of them is counted again.
    pub fn forget(&mut self, ids: &[u64]) {
        self.forgotten.add(ids, self.clock.now_second);
    }

    /// Returns how many more ids can be forgotten before the limit is reached.
    pub fn forgets_more(&self) -> usize {
        FORGOTTEN_MAX.saturating_sub(self.forgotten.len())
    }

    /// Captures the data that a snapshot has to write. This is cheap, because the data is shared.
    pub fn save_plan(&self) -> DedupSave {
        DedupSave {
            unsaved: self.unsaved.view(),
            runs: self.runs.clone(),
            forgotten: self.forgotten.clone(),
            clock: self.clock.clone(),
            entries_in_memory: self.recent.len(),
            memory_bytes_max: self.memory_bytes_max,
        }
    }

    /// Records that a save is durable. Saves must be recorded in the order in which they were
    /// planned.
    pub fn mark_saved(&mut self, saved: &SavedDedup) {
        self.unsaved.mark_saved(saved.through);
        self.runs.clone_from(&saved.runs);
        self.recent
            .set_slots_max(table_slots(self.memory_bytes_max, cold_memory_bytes(&self.runs)));
        if let Some(before) = saved.evict_before {
            let before = self.unsaved.oldest_second().map_or(before, |s| s.min(before));
            self.recent.evict(before.max(self.clock.floor_second));
        }
    }

    /// Loads the state that a snapshot's manifest names. The newest runs go into memory as far as
    /// the budget allows; older ones are searched on disk.
    ///
    /// # Errors
    /// I/O errors, or damage.
    pub fn load(
        manifest: &DedupManifest,
        memory_bytes_max: usize,
        files: &dyn ImmutableFiles,
    ) -> Result<Self, StorageError> {
        let mut room = hot_entries_max(table_slots(memory_bytes_max, 0));
        let mut cold_count = manifest.runs.len();
        while cold_count > 0 && manifest.runs[cold_count - 1].entries <= room {
            cold_count -= 1;
            room -= manifest.runs[cold_count].entries;
        }
        let (cold, hot) = manifest.runs.split_at(cold_count);
        let mut runs = Vec::with_capacity(manifest.runs.len());
        for stored in cold {
            runs.push(KnownRun { stored: stored.clone(), cold: Some(load_cold(stored, files)?) });
        }
        let slots = table_slots(memory_bytes_max, cold_memory_bytes(&runs));
        let mut recent = Recent::with_capacity(hot.iter().map(|r| r.entries as usize).sum(), slots);
        for stored in hot {
            let run = Run::open(&stored.file, files.read(&stored.file)?)?;
            for entry in run.iter().filter(|e| e.second >= manifest.clock.floor_second.max(1)) {
                recent.put(recent.find(entry.hash), entry, 0);
            }
            runs.push(KnownRun { stored: RunRef { filter: None, ..stored.clone() }, cold: None });
        }
        Ok(Self {
            recent,
            unsaved: Unsaved::default(),
            runs,
            forgotten: Forgotten::load(manifest.forgotten.as_ref(), files)?,
            clock: manifest.clock.clone(),
            memory_bytes_max,
        })
    }

    pub fn stats(&self) -> DedupStats {
        let cold = self.runs.iter().filter(|r| r.cold.is_some());
        let of_cold = |bytes: fn(&ColdRun) -> usize| {
            cold.clone().filter_map(|r| r.cold.as_deref()).map(bytes).sum::<usize>() as u64
        };
        DedupStats {
            entries: self.recent.len() as u64 + cold.clone().map(|r| r.stored.entries).sum::<u64>(),
            memory_bytes: (self.recent.memory_bytes() + self.unsaved.memory_bytes()) as u64
                + of_cold(ColdRun::memory_bytes),
            filter_bytes: of_cold(ColdRun::filter_bytes),
            disk_bytes: self
                .runs
                .iter()
                .map(|r| r.stored.file.bytes + r.stored.filter.as_ref().map_or(0, |f| f.bytes))
                .sum(),
            runs: self.runs.len() as u64,
            cold_runs: cold.count() as u64,
            unsaved_entries: self.unsaved.len(),
        }
    }
}
