//! Collects the columns of one shard's batch while the events of a request are encoded.

use std::cell::RefCell;
use std::sync::{Mutex, PoisonError};

use hashbrown::HashTable;
use rkyv::util::AlignedVec;

use crate::event::batch::ShardBatch;
use crate::event::prefetch::{self, LINE_BYTES};
use crate::event::raw::RawColumns;
use crate::event::visitor::Visitor;
use crate::event::{Event, person};
use crate::hash::IdentityKeys;
use crate::weight::{WEIGHT_ONE, Weight};

/// Encoded sizes in bytes: an event row (this constant), then a derived row and a dictionary entry
/// without its key (the next two).
const EVENT_BYTES: usize = 4 + 8 + 16 + 8 + 8 + 8;
const DERIVED_BYTES: usize = 4 + 4 + 8;
const ENTRY_BYTES: usize = 16 + 4;

/// Initial capacity in rows. A request with a few hundred events has about this many per shard.
const ROWS_FIRST: usize = 16;
/// Length of a typical key, in bytes.
const KEY_BYTES_FIRST: usize = 48;

pub(super) struct ShardColumns {
    batch: ShardBatch,
    /// The raw events, if they are stored.
    raw: RawColumns,
    /// The section about people, if journey rows are stored.
    people: Vec<u8>,
    /// Maps a key's hash to its index in the dictionary. As in the shard, the 128-bit hash
    /// identifies the key.
    dictionary: HashTable<u32>,
    /// Encoded size of the columns.
    bytes: usize,
    /// The largest size so far, which approximates the allocated memory.
    grown: usize,
}

/// Empty columns. They are boxed because they are passed around.
type Spare = Box<ShardColumns>;

thread_local! {
    /// Empty columns that this thread can reuse. Consecutive requests need about as many columns,
    /// of about the same size.
    static SPARE: RefCell<Vec<Spare>> = const { RefCell::new(Vec::new()) };
}

/// Spare columns shared by all threads, used once a thread has reached its own limit. Large bodies
/// arrive in parallel, each needs columns for every shard until its end, and allocating memory
/// costs more than writing to it.
static SHARED: Mutex<Shared> = Mutex::new(Shared { spare: Vec::new(), bytes: 0 });

struct Shared {
    spare: Vec<Spare>,
    bytes: usize,
}

/// Maximum number of spare columns per thread.
const SPARE_MAX: usize = 32;
/// Columns larger than this are freed instead of reused, in bytes.
const SPARE_BYTES_MAX: usize = 512 << 10;
/// Maximum size of the shared spare columns, in bytes. Sixteen bodies of 10 000 events need this
/// much.
const SHARED_BYTES_MAX: usize = 32 << 20;

impl Shared {
    fn with<T>(of: impl FnOnce(&mut Self) -> T) -> T {
        of(&mut SHARED.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn take(&mut self) -> Option<Spare> {
        let spare = self.spare.pop()?;
        self.bytes -= spare.grown;
        Some(spare)
    }

    /// Stores spare columns for reuse, or hands them back if there is no room.
    fn give(&mut self, spare: Spare) -> Option<Spare> {
        if self.bytes + spare.grown > SHARED_BYTES_MAX {
            return Some(spare);
        }
        self.bytes += spare.grown;
        self.spare.push(spare);
        None
    }
}

impl Default for ShardColumns {
    fn default() -> Self {
        let batch = ShardBatch {
            key_hashes: Vec::with_capacity(ROWS_FIRST),
            key_ends: Vec::with_capacity(ROWS_FIRST),
            key_bytes: Vec::with_capacity(ROWS_FIRST * KEY_BYTES_FIRST),
            keys: Vec::with_capacity(ROWS_FIRST),
            times: Vec::with_capacity(ROWS_FIRST),
            ids: Vec::with_capacity(ROWS_FIRST),
            users: Vec::with_capacity(ROWS_FIRST),
            sessions: Vec::with_capacity(ROWS_FIRST),
            values: Vec::with_capacity(ROWS_FIRST),
            ..ShardBatch::default()
        };
        Self {
            batch,
            raw: RawColumns::default(),
            people: Vec::new(),
            dictionary: HashTable::with_capacity(ROWS_FIRST),
            bytes: 0,
            grown: 0,
        }
    }
}

impl ShardColumns {
    /// Returns empty columns, reused or new.
    pub fn take() -> Box<Self> {
        SPARE.with_borrow_mut(Vec::pop).or_else(|| Shared::with(Shared::take)).unwrap_or_default()
    }

    fn give_back(mut self: Box<Self>) {
        self.grown = self.grown.max(std::mem::take(&mut self.bytes));
        if self.grown > SPARE_BYTES_MAX {
            return;
        }
        let ShardBatch {
            definitions_version: _,
            routing_version: _,
            key_hashes,
            key_ends,
            key_bytes,
            keys,
            times,
            ids,
            users,
            sessions,
            values,
            weights,
            derived_events,
            derived_keys,
            derived_values,
        } = &mut self.batch;
        key_hashes.clear();
        key_ends.clear();
        key_bytes.clear();
        keys.clear();
        times.clear();
        ids.clear();
        users.clear();
        sessions.clear();
        values.clear();
        weights.clear();
        derived_events.clear();
        derived_keys.clear();
        derived_values.clear();
        self.raw.clear();
        self.people.clear();
        self.dictionary.clear();
        let left = SPARE.with_borrow_mut(|spare| {
            if spare.len() < SPARE_MAX {
                spare.push(self);
                return None;
            }
            Some(self)
        });
        // Columns that do not fit are freed outside the lock.
        drop(left.and_then(|left| Shared::with(|shared| shared.give(left))));
    }

    /// Starts the row of an event by writing its key. The caller fills in the other columns.
    #[inline]
    pub fn event(&mut self, key_hash: u128, key: &[u8]) -> &mut ShardBatch {
        let key = self.key(key_hash, key);
        self.batch.keys.push(key);
        self.bytes += EVENT_BYTES;
        self.prefetch();
        &mut self.batch
    }

    /// Asks for the memory of the next few rows and keys.
    #[inline(always)]
    fn prefetch(&self) {
        let batch = &self.batch;
        prefetch::past_end(&batch.keys, LINE_BYTES / 2);
        prefetch::past_end(&batch.times, LINE_BYTES / 2);
        prefetch::past_end(&batch.ids, LINE_BYTES);
        prefetch::past_end(&batch.users, LINE_BYTES / 2);
        prefetch::past_end(&batch.sessions, LINE_BYTES / 2);
        prefetch::past_end(&batch.values, LINE_BYTES / 2);
        prefetch::past_end(&batch.key_hashes, LINE_BYTES / 2);
        prefetch::past_end(&batch.key_bytes, LINE_BYTES);
    }

    /// Sets the weight of the last event. Most batches have no weights and therefore no such
    /// column.
    #[inline]
    pub fn weigh(&mut self, weight: Weight) {
        if weight != Weight::default() || !self.batch.weights.is_empty() {
            self.add_weight(weight);
        }
    }

    #[cold]
    fn add_weight(&mut self, weight: Weight) {
        let weights = &mut self.batch.weights;
        let before = weights.len();
        weights.resize(self.batch.keys.len() - 1, WEIGHT_ONE);
        weights.push(weight.millionths());
        self.bytes += size_of::<u64>() * (weights.len() - before);
    }

    /// Stores the last event's raw content, with its properties only if there is room. Returns its
    /// size.
    pub fn keep(&mut self, event: &Event<'_>, visitor: Option<&Visitor>, has_room: bool) -> usize {
        let before = self.raw.bytes();
        self.raw.push_of(event, visitor, has_room);
        let added = self.raw.bytes() - before;
        self.bytes += added;
        added
    }

    /// Like [`Self::keep`], but stores neither ids nor properties.
    pub fn keep_blank(&mut self) {
        let before = self.raw.bytes();
        self.raw.push_blank();
        self.bytes += self.raw.bytes() - before;
    }

    /// Records who caused the last event.
    #[inline]
    pub fn follow(&mut self, event: &Event<'_>, identities: &IdentityKeys) {
        let before = self.people.len();
        person::put(&mut self.people, event, identities);
        self.bytes += self.people.len() - before;
    }

    /// Adds a row of a defined metric to the last event.
    pub fn derived(&mut self, key_hash: u128, key: &[u8], value: f64) {
        let key = self.key(key_hash, key);
        self.batch.derived_events.push(self.batch.keys.len() as u32 - 1);
        self.batch.derived_keys.push(key);
        self.batch.derived_values.push(value);
        self.bytes += DERIVED_BYTES;
    }

    /// Whether a key is in the dictionary.
    pub fn knows(&self, key_hash: u128) -> bool {
        self.dictionary
            .find(key_hash as u64, |&i| self.batch.key_hashes[i as usize] == key_hash)
            .is_some()
    }

    #[inline]
    fn key(&mut self, key_hash: u128, key: &[u8]) -> u32 {
        let hashes = &mut self.batch.key_hashes;
        // Uses the lower half of the hash. The upper half selected the shard and is therefore
        // similar for all keys here.
        if let Some(&index) =
            self.dictionary.find(key_hash as u64, |&i| hashes[i as usize] == key_hash)
        {
            return index;
        }
        let index = hashes.len() as u32;
        hashes.push(key_hash);
        self.dictionary.insert_unique(key_hash as u64, index, |&i| hashes[i as usize] as u64);
        self.batch.key_bytes.extend_from_slice(key);
        self.batch.key_ends.push(self.batch.key_bytes.len() as u32);
        self.bytes += ENTRY_BYTES + key.len();
        index
    }

    /// Size of the columns in bytes.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Encodes the batch. `None` if there is no event.
    pub fn encode(mut self: Box<Self>, definitions_version: u64) -> Option<AlignedVec<16>> {
        if self.batch.is_empty() {
            return None;
        }
        self.batch.definitions_version = definitions_version;
        let encoded = self.batch.encode_all(&self.raw, &self.people);
        self.give_back();
        Some(encoded)
    }
}
