//! A bounded hash table that also keeps its items in the order of their last change by a log entry.
//! When it is full, it drops the least recently changed items.

use std::hash::{BuildHasher, Hash};
use std::iter::successors;

use hashbrown::{DefaultHashBuilder, HashTable};

/// Position of an item. It stays valid until the item is dropped.
pub(super) type Slot = u32;

/// Sentinel for "no item".
pub(super) const NO_SLOT: Slot = Slot::MAX;

pub(super) struct Item<K, V> {
    pub key: K,
    /// Log entry that changed the item last.
    pub index: u64,
    pub value: V,
    /// The neighbouring items in the list that is ordered by last change.
    older: Slot,
    newer: Slot,
}

pub(super) struct LruTable<K, V> {
    items: Vec<Item<K, V>>,
    free: Vec<Slot>,
    /// Hash index into the items. The keys are stored in the items.
    slots: HashTable<Slot>,
    hasher: DefaultHashBuilder,
    oldest: Slot,
    newest: Slot,
    /// Index of the newest log entry whose changes were dropped.
    forgotten: u64,
    items_max: usize,
}

impl<K: Copy + Eq + Hash, V> LruTable<K, V> {
    pub fn new(items_max: usize, forgotten: u64) -> Self {
        let (slots, hasher) = (HashTable::new(), DefaultHashBuilder::default());
        Self {
            items: Vec::new(),
            free: Vec::new(),
            slots,
            hasher,
            oldest: NO_SLOT,
            newest: NO_SLOT,
            forgotten,
            items_max,
        }
    }

    pub fn len(&self) -> usize {
        self.slots.len()
    }

    /// Number of items that memory is allocated for.
    #[cfg(test)]
    pub fn room(&self) -> usize {
        self.items.len()
    }

    pub fn forgotten(&self) -> u64 {
        self.forgotten
    }

    #[inline]
    pub fn item(&self, slot: Slot) -> Option<&Item<K, V>> {
        self.items.get(slot as usize)
    }

    pub fn value_mut(&mut self, key: &K) -> Option<&mut V> {
        let slot = *self
            .slots
            .find(self.hasher.hash_one(key), |&slot| self.items[slot as usize].key == *key)?;
        Some(&mut self.items[slot as usize].value)
    }

    /// Removes an item because its change is now recorded elsewhere.
    pub fn remove(&mut self, key: &K) {
        let items = &self.items;
        if let Ok(entry) = self
            .slots
            .find_entry(self.hasher.hash_one(key), |&slot| items[slot as usize].key == *key)
        {
            let (slot, _) = entry.remove();
            self.leave_order(slot);
            self.free.push(slot);
        }
    }

    /// Records that entry `index` changed the item.
    #[inline]
    pub fn touch(&mut self, slot: Slot, index: u64) -> &mut V {
        if self.items[slot as usize].index != index {
            self.leave_order(slot);
            self.enter_order(slot);
            self.items[slot as usize].index = index;
        }
        &mut self.items[slot as usize].value
    }

    /// Finds or creates the item of a key, and records that entry `index` changed it.
    pub fn touch_key(&mut self, key: K, index: u64, new: impl FnOnce() -> V) -> Slot {
        let hash = self.hasher.hash_one(key);
        if let Some(&slot) = self.slots.find(hash, |&slot| self.items[slot as usize].key == key) {
            self.touch(slot, index);
            return slot;
        }
        let item = Item { key, index, value: new(), older: NO_SLOT, newer: NO_SLOT };
        let slot = match self.free.pop() {
            Some(slot) => {
                self.items[slot as usize] = item;
                slot
            }
            None => {
                self.items.push(item);
                self.items.len() as Slot - 1
            }
        };
        let (items, hasher) = (&self.items, &self.hasher);
        self.slots.insert_unique(hash, slot, |&slot| hasher.hash_one(items[slot as usize].key));
        self.enter_order(slot);
        slot
    }

    /// Links an item into the list as the most recently changed one.
    fn enter_order(&mut self, slot: Slot) {
        let older = std::mem::replace(&mut self.newest, slot);
        match self.items.get_mut(older as usize) {
            Some(item) => item.newer = slot,
            None => self.oldest = slot,
        }
        let item = &mut self.items[slot as usize];
        (item.older, item.newer) = (older, NO_SLOT);
    }

    fn leave_order(&mut self, slot: Slot) {
        let item = &self.items[slot as usize];
        let (older, newer) = (item.older, item.newer);
        match self.items.get_mut(older as usize) {
            Some(item) => item.newer = newer,
            None => self.oldest = newer,
        }
        match self.items.get_mut(newer as usize) {
            Some(item) => item.older = older,
            None => self.newest = older,
        }
    }

    /// Drops items until the table is within its limit. The changes of one entry are dropped
    /// together or not at all, so a reader that has seen everything up to an entry can continue
    /// from there.
    pub fn evict(&mut self, mut forget: impl FnMut(&K, Slot)) {
        while let Some(&Item { key, index, .. }) = self.item(self.oldest) {
            // `forgotten == 0` is a special case: a log may begin with entry 0, and nobody requests
            // changes before that entry.
            if self.len() <= self.items_max && (index > self.forgotten || self.forgotten == 0) {
                break;
            }
            let slot = self.oldest;
            if let Ok(entry) =
                self.slots.find_entry(self.hasher.hash_one(key), |&known| known == slot)
            {
                entry.remove();
            }
            self.leave_order(slot);
            self.free.push(slot);
            self.forgotten = index;
            forget(&key, slot);
        }
        if self.slots.is_empty() && self.items.len() > self.items_max {
            // A single entry exceeded the limit and everything was dropped, so the memory is freed
            // too.
            *self = Self::new(self.items_max, self.forgotten);
        }
    }

    /// Items that were changed after entry `index`, least recently changed first.
    pub fn after(&self, index: u64) -> impl Iterator<Item = &Item<K, V>> {
        let newest_first = successors(self.item(self.newest), |item| self.item(item.older));
        let first = newest_first.take_while(|item| item.index > index).last();
        successors(first, |item| self.item(item.newer))
    }
}
