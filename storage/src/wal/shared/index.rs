//! The position of every entry of a group, including requests that are not written yet, and the
//! cache of recent entries.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use crate::StorageError;
use crate::wal::format::Place;
use crate::wal::{Damage, LogEntry};

#[derive(Clone, Debug)]
pub(in crate::wal) struct Slot {
    /// Sequence number of the record within its group. It distinguishes the entry from a truncated
    /// one with the same index.
    pub sequence: u32,
    /// Length of the record.
    pub len: u32,
    /// `None` until the record is written.
    pub place: Option<Place>,
    /// The entry's metadata and body, as long as they are held in memory.
    pub kept: Option<(Bytes, Bytes)>,
}

#[derive(Clone, Debug, Default)]
pub(in crate::wal) struct GroupIndex {
    /// Sequence number of the last record.
    pub sequence: u32,
    pub purged: Option<(u64, Bytes)>,
    pub vote: Option<Bytes>,
    pub meta: Option<Bytes>,
    first: u64,
    slots: VecDeque<Slot>,
    /// Number of slots, from the first on, whose entries are marked as saved.
    saved: usize,
    /// Size of the records of all other entries.
    pub live_bytes: u64,
    /// Why the group was stopped.
    pub damage: Option<Arc<Damage>>,
}

impl GroupIndex {
    pub fn entries(&self) -> Option<(u64, u64)> {
        let count = self.slots.len() as u64;
        (count > 0).then(|| (self.first, self.first + count - 1))
    }

    /// The index that the next entry must have. `None` if any is allowed.
    pub fn next_index(&self) -> Option<u64> {
        let last =
            self.entries().map(|(_, last)| last).or(self.purged.as_ref().map(|(upto, _)| *upto));
        last.map(|last| last.wrapping_add(1))
    }

    pub fn slot(&self, index: u64) -> Option<&Slot> {
        self.slots.get(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }

    pub fn slot_of(&mut self, index: u64, sequence: u32) -> Option<&mut Slot> {
        let at = usize::try_from(index.checked_sub(self.first)?).ok()?;
        self.slots.get_mut(at).filter(|slot| slot.sequence == sequence)
    }

    /// Where the last entry is, if it is written.
    pub fn end(&self) -> Option<Place> {
        self.slots.back()?.place
    }

    /// Index and segment of the oldest entry that is written and not marked as saved.
    pub fn oldest_unsaved(&self) -> Option<(u64, u64)> {
        let place = self.slots.get(self.saved)?.place?;
        Some((self.first + self.saved as u64, place.segment))
    }

    /// Segment of the oldest entry that is marked as saved.
    pub fn oldest_saved_segment(&self) -> Option<u64> {
        Some(self.slots.front().filter(|_| self.saved > 0)?.place?.segment)
    }

    /// Returns whether any of the entries was not marked before.
    pub fn mark_saved(&mut self, upto: u64) -> bool {
        let before = self.saved;
        while let Some(slot) = self.slots.get(self.saved)
            && self.first + self.saved as u64 <= upto
        {
            self.live_bytes -= u64::from(slot.len);
            self.saved += 1;
        }
        self.saved > before
    }

    pub fn unmark_saved(&mut self) {
        let saved = self.slots.iter().take(std::mem::take(&mut self.saved));
        self.live_bytes += saved.map(|slot| u64::from(slot.len)).sum::<u64>();
    }

    /// Adds an entry at the end. The caller has checked [`GroupIndex::next_index`].
    pub fn append(&mut self, index: u64, slot: Slot) {
        if self.slots.is_empty() {
            self.first = index;
        }
        self.live_bytes += u64::from(slot.len);
        self.slots.push_back(slot);
    }

    pub fn truncate(&mut self, from: u64) {
        while self.entries().is_some_and(|(_, last)| last >= from) {
            let gone = self.slots.pop_back().filter(|_| self.slots.len() >= self.saved);
            self.live_bytes -= gone.map_or(0, |slot| u64::from(slot.len));
        }
        self.saved = self.saved.min(self.slots.len());
    }

    pub fn purge(&mut self, upto: u64, meta: Bytes) {
        while !self.slots.is_empty() && self.first <= upto {
            let gone = self.slots.pop_front().filter(|_| self.saved == 0);
            self.saved = self.saved.saturating_sub(1);
            self.live_bytes -= gone.map_or(0, |slot| u64::from(slot.len));
            self.first += 1;
        }
        self.purged = Some((upto, meta));
    }

    pub fn forget(&mut self) {
        self.slots.clear();
        (self.saved, self.live_bytes, self.purged) = (0, 0, None);
    }

    pub fn check(&self) -> Result<(), StorageError> {
        self.damage.as_ref().map_or(Ok(()), |damage| Err(damage.error()))
    }
}

/// Lists the written entries that are in memory, oldest first. A purged entry is counted until it
/// reaches the front, so that the list stays bounded.
#[derive(Debug, Default)]
pub(super) struct Cache {
    order: VecDeque<(u16, u64, u32, usize)>,
    bytes: usize,
}

/// Memory of a cached entry in addition to its bytes.
const ENTRY_OVERHEAD_BYTES: usize = 128;

impl Cache {
    pub fn add(&mut self, group: u16, entry: &LogEntry, sequence: u32) {
        let cost = entry.meta.len() + entry.body.len() + ENTRY_OVERHEAD_BYTES;
        self.order.push_back((group, entry.index, sequence, cost));
        self.bytes += cost;
    }

    pub fn evict(&mut self, bytes_max: usize, groups: &mut BTreeMap<u16, GroupIndex>) {
        while self.bytes > bytes_max {
            let Some((group, index, sequence, cost)) = self.order.pop_front() else { break };
            self.bytes -= cost;
            if let Some(slot) = groups.get_mut(&group).and_then(|g| g.slot_of(index, sequence)) {
                slot.kept = None;
            }
        }
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }
}
