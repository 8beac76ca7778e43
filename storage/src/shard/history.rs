//! Moves windows out of memory into history files. They are pinned under the shard's lock, written
//! without it, and dropped from memory by a log entry ([`tallymesh_protocol::history`]). Keys that
//! nothing in memory uses any more are then removed, and their ids are reused. So a cardinality
//! budget limits the keys in memory, not all keys that were ever seen.

pub mod lost;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use tallymesh_protocol::completeness::WholeSince;
use tallymesh_protocol::history::{HistoryEntry, HistoryFile, Move};
use tallymesh_protocol::query::events::ShardEventsQuery;
use tallymesh_protocol::replay::deleted::Numbers;
use tallymesh_protocol::time::{DAY_MS, Grain};

use super::ShardState;
use super::keys::names::DimensionNames;
use super::keys::{KeyId, KeyList};
use crate::raw::{LeavingRaw, NeededRaw, PinnedRaw, RawFiles, RawSince};
use crate::windows::{Departed, Early, KeptFile, KeyUse, Leaving, LeavingFiles, OwnGone, Sources};

/// Maximum number of used keys recorded during a search for unused ones. If more are used, the
/// search is abandoned, because it would find little.
const USED_KEYS_MAX: usize = 65_536;
/// Maximum number of keys that one log entry removes, which makes it about 8 MB.
const REMOVED_KEYS_MAX: usize = 1_000_000;
/// When keys use up a budget, windows older than this are moved to history even if there is memory
/// for them.
const KEYS_STAY_MS: i64 = DAY_MS;

/// Windows that can be moved, with all the metadata that their files need.
pub struct LeavingShard {
    pub windows: Leaving,
    pub applied_index: u64,
    pub(super) number: u64,
    pub(super) keys: Arc<KeyList>,
    pub dimensions: DimensionNames,
    /// Metrics whose windows were deleted early because of their own retention.
    pub own_gone: Arc<OwnGone>,
}

impl LeavingShard {
    /// The windows in the order in which files store them. `None` if a key is unknown, which should
    /// not happen.
    pub fn files(&self) -> Option<LeavingFiles<'_>> {
        let dimensions_of = |tenant: &str, metric: &str| self.dimensions.get(tenant, metric);
        self.windows.files(|key| self.keys.get(key), dimensions_of)
    }

    /// The log entry that replaces these windows by history files.
    pub fn entry(self, files: Vec<HistoryFile>) -> HistoryEntry {
        HistoryEntry { number: self.number, what: self.windows.into_move(files) }
    }
}

/// The next step in moving windows whose partition is not closed.
pub enum EarlyStep {
    Leave(LeavingShard),
    RollUp(HistoryEntry),
}

/// The keys of a shard and everything that refers to them, as of one log index.
///
/// Removing keys takes two log entries, because events arrive during a search. The first has the
/// shard record the keys that it uses. The second has the result of a search after that.
pub struct KeysInUse {
    number: u64,
    known: Vec<KeyId>,
    used: KeyUse,
    is_recording: bool,
}

impl KeysInUse {
    /// The log entry that starts the recording anew. `None` if all keys are in use, and no recording
    /// is left to be ended.
    pub fn first_entry(self) -> Option<HistoryEntry> {
        (self.is_recording || !self.unused().is_empty()).then(|| self.entry(Vec::new()))
    }

    /// The log entry that removes the unused keys, and ends the recording, which slows ingest.
    /// `None` if the shard has abandoned it.
    pub fn second_entry(self) -> Option<HistoryEntry> {
        let mut keys = self.is_recording.then(|| self.unused())?;
        if keys.is_empty() {
            // An empty list would start a recording. No key has this id.
            keys = vec![KeyId::MAX];
        }
        Some(self.entry(keys))
    }

    fn unused(&self) -> Vec<KeyId> {
        let Ok(used) = self.used.keys() else { return Vec::new() };
        self.known
            .iter()
            .copied()
            .filter(|&key| used.get(key as usize) != Some(&true))
            .take(REMOVED_KEYS_MAX)
            .collect()
    }

    fn entry(&self, keys: Vec<KeyId>) -> HistoryEntry {
        HistoryEntry { number: self.number, what: Move::Forget { keys } }
    }
}

impl ShardState {
    /// Selects the windows to move to history so that the remaining ones take at most `bytes_max`
    /// bytes; see [`crate::windows::WindowStore::leaving`].
    pub fn leaving(&self, bytes_max: u64) -> Option<LeavingShard> {
        self.leaving_before(bytes_max, None)
    }

    /// What to do if [`Self::leaving`] finds nothing; see
    /// [`crate::windows::WindowStore::leaving_early`].
    pub fn leaving_early(&self, bytes_max: u64, bytes_min: u64) -> Option<EarlyStep> {
        Some(match self.windows.leaving_early(bytes_max, bytes_min)? {
            Early::Leave(windows) => EarlyStep::Leave(self.with_keys(windows)),
            Early::RollUp(what) => EarlyStep::RollUp(HistoryEntry { number: self.moves(), what }),
        })
    }

    /// If the keys use up most of a cardinality budget, selects windows to move to history so that
    /// their keys can be removed.
    pub fn leaving_for_keys(&self) -> Option<LeavingShard> {
        let old_ms = self.log_time_ms.saturating_sub(KEYS_STAY_MS);
        self.is_short_of_keys().then(|| {
            // A handful of keys is not worth a file every hour.
            let before_ms = if self.has_many_keys() { old_ms } else { Grain::Day.floor(old_ms) };
            self.leaving_before(u64::MAX, Some(before_ms))
        })?
    }

    fn leaving_before(&self, bytes_max: u64, before_ms: Option<i64>) -> Option<LeavingShard> {
        self.windows.leaving(bytes_max, before_ms).map(|windows| self.with_keys(windows))
    }

    fn with_keys(&self, windows: Leaving) -> LeavingShard {
        LeavingShard {
            windows,
            applied_index: self.applied_index,
            number: self.windows.moves(),
            keys: Arc::new(self.keys.copy()),
            dimensions: DimensionNames::of_default_tenant(&self.settings.definitions),
            own_gone: self.own_expired().into(),
        }
    }

    /// Whether keys use up most of a budget, so that some should be removed. A small budget may
    /// have been chosen to fit exactly, so it has to be full and to have overflowed.
    pub fn is_short_of_keys(&self) -> bool {
        // The metric of the names beyond their budget has no keys to give back.
        self.has_many_keys() || self.metrics_over_budget().iter().any(|metric| metric.keys > 0)
    }

    fn has_many_keys(&self) -> bool {
        self.settings.cardinality.as_ref().is_some_and(|budget| self.keys.is_nearly_full(budget))
    }

    /// The saved blocks that the windows are read from, to be verified without the shard's lock.
    pub fn window_sources(&self) -> Sources {
        self.windows.sources()
    }

    /// Returns the keys and their uses.
    pub fn keys_in_use(&self) -> KeysInUse {
        KeysInUse {
            number: self.windows.moves(),
            known: self.keys.own().collect(),
            used: self.windows.key_use(),
            is_recording: self.used_keys.is_some(),
        }
    }

    /// Whether keys can be removed. During a replay, the second entry only ends the recording.
    pub fn can_remove_keys(&self) -> bool {
        !self.replays.is_running()
    }

    /// Returns history files that should be merged, and the sequence number for the history entry
    /// that merges them.
    pub fn mergeable(&self, can_read: impl Fn(&str) -> bool) -> Option<(u64, Vec<Arc<KeptFile>>)> {
        Some((self.windows.moves(), self.windows.mergeable(can_read)?))
    }

    /// Like [`Self::mergeable`], for large files with parts of the same hour or day. If the result
    /// is too large for an entry, [`Move::KeepApart`] has to be applied instead.
    pub fn mergeable_parts(
        &self,
        can_read: impl Fn(&str) -> bool,
    ) -> Option<(u64, Vec<Arc<KeptFile>>)> {
        Some((self.windows.moves(), self.windows.mergeable_parts(can_read)?))
    }

    /// Like [`Self::mergeable`], for files of raw events.
    pub fn mergeable_raw(
        &self,
        now_ms: i64,
        can_merge: impl Fn(&str) -> bool,
    ) -> Option<(u64, Vec<Arc<KeptFile>>)> {
        let moved_ms = self.raw.stats().oldest_ms.unwrap_or(now_ms);
        let files = self.windows.mergeable_raw(self.settings.retention_raw_ms, moved_ms, can_merge);
        Some((self.windows.moves(), files?))
    }

    /// Start of the oldest window of a grain in memory and local files, UTC milliseconds.
    /// `with_stored` includes the object store.
    pub fn oldest_window_ms(&self, grain: Grain, with_stored: bool) -> Option<i64> {
        self.windows.oldest_window_ms(grain, with_stored)
    }

    /// Returns the next log entry that deletes windows before the times in `since` for lack of
    /// space ([`Move::EvictWindows`]).
    pub fn evicting(&self, since: &WholeSince) -> Option<HistoryEntry> {
        let grain =
            Grain::ALL.into_iter().find(|grain| since.of(*grain) > self.whole_since.of(*grain))?;
        Some(HistoryEntry {
            number: self.windows.moves(),
            what: Move::EvictWindows { grain, before_ms: since.of(grain)? },
        })
    }

    /// A counter that increases whenever data is deleted for lack of space, or stays on disk long
    /// after it expired. The next snapshot frees that space.
    pub fn makes_room(&self) -> u64 {
        self.windows.evicted() + self.raw.went.evicted + self.raw.went.overdue
    }

    /// Returns a counter that increases whenever history files replace others. The next snapshot
    /// deletes the old ones. Files can be replaced continuously, so do not wait for the counter to
    /// stop increasing.
    pub fn replaced(&self) -> u64 {
        self.raw.went.replaced
    }

    /// A counter that increases whenever files of raw events expire. The next snapshot deletes
    /// them.
    pub fn raw_expired(&self) -> u64 {
        self.raw.went.expired
    }

    /// Returns the sequence number of the next history entry.
    pub fn moves(&self) -> u64 {
        self.windows.moves()
    }

    /// The days whose windows of a grain are in history files, in order.
    pub fn departed(&self, grain: Grain) -> Vec<Departed> {
        self.windows.departed(grain)
    }

    /// The raw events to move to history so that their files take at most `bytes_max`.
    pub fn leaving_raw(&self, bytes_max: u64) -> Option<LeavingRaw> {
        self.raw.leaving(bytes_max, self.applied_index, self.windows.moves())
    }

    /// The entry that deletes raw events that arrived before `before_ms`, for lack of space. `None`
    /// if there are none.
    pub fn evicting_raw(&self, before_ms: i64) -> Option<HistoryEntry> {
        let arrived_ms = self.oldest_raw_ms(true)?;
        (arrived_ms < before_ms && self.raw.gone_ms() < Some(before_ms)).then(|| HistoryEntry {
            number: self.windows.moves(),
            what: Move::EvictRaw { before_ms },
        })
    }

    /// Returns the log entry that abandons an unreadable file of raw events, or `None` if there is
    /// no such file. Among the snapshot files, only the oldest can be abandoned.
    ///
    /// # Errors
    /// Returns the raw events that have to be moved to history files first.
    pub fn losing_raw(&self, name: &str) -> Option<Result<HistoryEntry, Box<LeavingRaw>>> {
        let number = self.windows.moves();
        let entry = |below, arrived_ms| HistoryEntry {
            number,
            what: Move::LoseRaw { name: name.to_owned(), below, arrived_ms },
        };
        if let Some(kept) = self.windows.raw_files().iter().find(|kept| kept.file.name == name) {
            return Some(Ok(entry(None, kept.file.arrived_ms.unwrap_or(self.log_time_ms))));
        }
        let (is_oldest, file) = self.raw.file_named(name)?;
        if is_oldest {
            Some(Ok(entry(Some(file.end), file.arrived_ms)))
        } else {
            self.leaving_raw(0).map(|first| Err(Box::new(first.of_oldest_file())))
        }
    }

    /// The file of raw events with this name that a snapshot has written.
    pub fn raw_file(&self, name: &str) -> Option<NeededRaw> {
        self.raw.needed_of(name)
    }

    /// Pins the files of raw events that snapshots have written.
    pub fn saved_raw(&self) -> RawFiles {
        self.raw.files()
    }

    /// The number after the last event of those files for which a read has failed, if any has.
    pub fn raw_failed_below(&self) -> Option<u64> {
        self.raw.failed_below()
    }

    /// Arrival of the oldest raw event on this machine, UTC milliseconds. `with_stored` includes
    /// the object store.
    pub fn oldest_raw_ms(&self, with_stored: bool) -> Option<i64> {
        let files = self.windows.raw_files().iter().filter(|kept| with_stored || !kept.is_stored());
        files.filter_map(|kept| kept.file.arrived_ms).chain(self.raw.stats().oldest_ms).min()
    }

    /// Event time of the oldest raw event that a tenant may have, UTC milliseconds.
    pub fn oldest_raw_event_ms(&self, tenant: &str) -> Option<i64> {
        let left = self
            .windows
            .raw_files()
            .iter()
            .filter(|kept| kept.file.tenant == tenant)
            .map(|kept| kept.file.from_ms);
        left.chain(self.raw.oldest_event_ms()).min()
    }

    /// Pins everything that may have events that match the query.
    pub fn pin_raw(&self, asked: &ShardEventsQuery) -> PinnedRaw {
        self.raw.pin(asked, self.windows.raw_files(), self.unstored_before_ms())
    }

    /// Like [`PinnedRaw::kept_since_ms`], without pinning anything.
    pub fn raw_whole_since_ms(&self, asked: &ShardEventsQuery) -> Option<i64> {
        self.raw.whole_since_ms(asked).max(self.unstored_before_ms())
    }

    /// Arrival of the first raw event that was ever stored, UTC milliseconds.
    pub fn first_arrival_ms(&self) -> Option<i64> {
        self.raw.began_ms()
    }

    /// The present, if this shard stores no raw events.
    fn unstored_before_ms(&self) -> Option<i64> {
        (!self.settings.keeps_raw()).then(|| self.log_time_ms.saturating_add(1))
    }

    /// Returns the raw events from event number `number` onwards.
    pub fn raw_since(&self, number: u64) -> RawSince {
        self.raw.since(number, self.windows.raw_files())
    }

    /// All history files that this state refers to, of windows and of raw events.
    pub fn kept_files(&self) -> impl Iterator<Item = &Arc<KeptFile>> {
        self.windows.history_files().iter().chain(self.windows.raw_files())
    }

    /// Name and size in bytes of each file that has moved to the store.
    pub fn stored_sizes(&self) -> Vec<(String, u64)> {
        let stored = self.kept_files().filter(|kept| kept.is_stored());
        stored.map(|kept| (kept.file.name.clone(), kept.file.bytes)).collect()
    }

    /// The tenants that have ever had events here. Metrics stay known when their keys are removed.
    pub fn known_tenants(&self) -> BTreeSet<&str> {
        self.keys.metrics().iter().map(|metric| metric.tenant.as_str()).collect()
    }

    /// The current history files of windows.
    pub fn history_files(&self) -> &[Arc<KeptFile>] {
        self.windows.history_files()
    }

    /// Applies a history entry. Returns `false` if it is outdated by a change of the state.
    pub(super) fn move_history(
        &mut self,
        HistoryEntry { number, what }: &HistoryEntry,
        contents: &Bytes,
    ) -> bool {
        if *number != self.windows.moves() {
            return false;
        }
        let has_moved = match what {
            Move::Forget { keys } => self.forget(keys),
            Move::Expire { grain, before_ms, metrics } => {
                self.expire_own(*grain, *before_ms, metrics);
                true
            }
            Move::KeepRaw { own } => {
                self.raw.keep_own(own);
                self.expire_journeys(true);
                true
            }
            Move::LeaveRaw { below, files } => {
                self.raw.leave(*below) && self.windows.add_files(files, contents)
            }
            Move::EvictRaw { before_ms } => {
                let has_any = self.raw.evict(*before_ms);
                if has_any {
                    let (files, events) = self.windows.expire_raw(*before_ms);
                    self.raw.went.evicted += files;
                    self.raw.count_gone(events);
                }
                has_any
            }
            Move::LoseRaw { name, below, arrived_ms } => {
                let is_lost = match below {
                    Some(below) => self.raw.leave(*below),
                    None => self.windows.lose_raw(name),
                };
                if is_lost {
                    // Record the gap, so that these days are not recomputed from incomplete events.
                    self.raw.lose(*arrived_ms);
                }
                is_lost
            }
            Move::Rewrite { name, file } => {
                // If no event of a file was taken back, those that it loses have expired.
                let is_it = |kept: &&Arc<KeptFile>| kept.file.name == *name && kept.is_whole();
                if let Some(before) = self.windows.raw_files().iter().find(is_it) {
                    let left = file.as_ref().map_or(0, |file| file.events);
                    self.raw.count_expired(before.file.events.saturating_sub(left));
                }
                self.windows.apply_move(what, contents)
            }
            _ => self.windows.apply_move(what, contents),
        };
        if let (true, Move::EvictWindows { grain, before_ms }) = (has_moved, what) {
            self.whole_since = self.whole_since.after_eviction(*grain, *before_ms);
        }
        if has_moved {
            // Data that the new file no longer contains is still on the disks of all replicas until
            // their next snapshot.
            self.raw.went.replaced += u64::from(matches!(
                what,
                Move::LeaveRaw { .. }
                    | Move::Rewrite { .. }
                    | Move::LoseRaw { .. }
                    | Move::ReplaceLost { .. }
                    | Move::DropStaged
                    | Move::PutBack { .. }
            ));
            self.windows.count_move();
            self.forget_taken();
        }
        has_moved
    }

    /// Forgets the numbers of deleted raw events that are no longer needed.
    pub(super) fn forget_taken(&mut self) {
        let is_clean = self.windows.raw_files().iter().all(|kept| kept.is_whole());
        self.raw.forget_taken(self.log_time_ms, is_clean);
    }

    /// Numbers of deleted raw events that may still be in files, or in copies outside this system.
    pub fn taken(&self) -> &Arc<Numbers> {
        self.raw.taken()
    }

    /// Raw events that arrived before this time may be counted in windows although they were
    /// deleted, UTC milliseconds. `None` if there are no such events.
    pub fn forgot_ms(&self) -> Option<i64> {
        self.raw.forgot_ms()
    }

    fn forget(&mut self, keys: &[KeyId]) -> bool {
        let used = self.used_keys.take();
        if keys.is_empty() {
            self.used_keys = Some(BTreeSet::new());
            return true;
        }
        // Remove no keys if too many were in use to record them, or if a replay is running, because
        // the recomputed windows may use keys that nothing else uses.
        let Some(used) = used.filter(|_| !self.replays.is_running()) else { return false };
        let own: BTreeSet<KeyId> = self.keys.own().collect();
        let gone: BTreeSet<KeyId> =
            keys.iter().copied().filter(|key| own.contains(key) && !used.contains(key)).collect();
        self.changes.forget_keys(&gone, self.keys.metric_of());
        self.keys.forget(&gone);
        // Their dimension values stay on disk until the next snapshot.
        self.raw.went.replaced += u64::from(!gone.is_empty());
        true
    }

    /// Records that these keys received events. This only happens during a search for unused keys.
    #[inline]
    pub(super) fn note_use(&mut self, keys: &[KeyId]) {
        if let Some(used) = &mut self.used_keys {
            used.extend(keys);
            if used.len() > USED_KEYS_MAX {
                self.used_keys = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::ShardOptions;

    #[test]
    fn one_entry_removes_a_limited_number_of_keys() {
        let empty = ShardState::new(ShardOptions { dedup_memory_bytes_max: 1 << 20 });
        let known = (0..=REMOVED_KEYS_MAX as KeyId).collect();
        let search = KeysInUse { known, is_recording: true, ..empty.keys_in_use() };
        let entry = search.second_entry().expect("an entry");
        let Move::Forget { keys } = entry.what else { panic!("it removes no keys") };
        assert_eq!(keys.len(), REMOVED_KEYS_MAX);
    }
}
