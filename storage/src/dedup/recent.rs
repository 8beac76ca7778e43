//! The hashes that are kept in memory: an open-addressing hash table in 64 parts. The parts grow
//! one at a time, so no insert has to wait for a resize of the whole table.
//!
//! The slot of a hash is the hash scaled to the size of its part. Slots are therefore nearly in
//! hash order, and both growing a part and loading a sorted run write memory sequentially.

/// One remembered event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C, packed(4))]
pub struct Entry {
    pub hash: u128,
    /// Time of arrival in seconds since 1970. 0 marks an empty slot.
    pub second: u32,
}

impl Entry {
    /// Sort key of a run: by hash, then by arrival.
    pub fn key(&self) -> (u128, u32) {
        (self.hash, self.second)
    }
}

/// An entry as bytes; all zeroes is an empty slot.
type Slot = [u8; size_of::<Entry>()];

fn second_of(slot: &Slot) -> u32 {
    slot.last_chunk().map_or(0, |bytes| u32::from_ne_bytes(*bytes))
}

fn entry_of(slot: &Slot) -> Entry {
    Entry {
        hash: slot.first_chunk().map_or(0, |bytes| u128::from_ne_bytes(*bytes)),
        second: second_of(slot),
    }
}

fn slot_of(entry: Entry) -> Slot {
    let mut slot = Slot::default();
    slot[..size_of::<u128>()].copy_from_slice(&{ entry.hash }.to_ne_bytes());
    slot[size_of::<u128>()..].copy_from_slice(&{ entry.second }.to_ne_bytes());
    slot
}

const PART_BITS: u32 = 6;
const PARTS: usize = 1 << PART_BITS;
/// Number of slots of an empty part.
const PART_SLOTS_MIN: usize = 16;
/// Number of slots in a cache line, rounded up.
const SLOTS_A_LINE: usize = 4;
/// The load factor that triggers a rebuild of a part, and the load factor after the rebuild, both
/// in sixteenths.
const LOAD_SIXTEENTHS_MAX: usize = 12;
const LOAD_SIXTEENTHS_REBUILT: usize = 7;
/// Load factor after a rebuild of a part that already has its maximum size, in sixteenths. It is
/// higher, so that the part grows as little as possible.
const LOAD_SIXTEENTHS_REBUILT_FULL: usize = 10;

#[derive(Clone, Debug)]
struct Part {
    slots: Vec<Slot>,
    used: usize,
}

/// The slot of a hash, or the slot where it would be inserted.
#[derive(Clone, Copy, Debug)]
pub enum Place {
    Found { part: usize, slot: usize, second: u32 },
    Vacant { part: usize, slot: usize },
}

#[derive(Clone, Debug)]
pub struct Recent {
    parts: Vec<Part>,
    /// Target size of a part. A part exceeds it only if its live entries would not fit otherwise.
    part_slots_max: usize,
}

fn part_of(hash: u128) -> usize {
    (hash >> (128 - PART_BITS)) as usize
}

fn home_slot(hash: u128, slots: usize) -> usize {
    let within = (hash >> (64 - PART_BITS)) as u64;
    ((u128::from(within) * slots as u128) >> 64) as usize
}

impl Part {
    fn with_slots(slots: usize) -> Self {
        // The zeroes are written here, and the compiler must not leave that to the allocator: slots
        // are read before they are filled, so a fresh page would fault twice.
        let mut empty = std::hint::black_box(Vec::with_capacity(slots));
        empty.resize(slots, Slot::default());
        Self { slots: empty, used: 0 }
    }

    /// Finds the slot of `hash`, or the empty slot where it belongs. The search ends because a part
    /// is never full.
    #[inline]
    fn find(&self, hash: u128) -> (usize, u32) {
        let mut slot = home_slot(hash, self.slots.len());
        loop {
            let entry = entry_of(&self.slots[slot]);
            if entry.second == 0 || entry.hash == hash {
                return (slot, entry.second);
            }
            slot += 1;
            if slot == self.slots.len() {
                slot = 0;
            }
        }
    }

    fn has_room(&self) -> bool {
        (self.used + 1) * 16 <= self.slots.len() * LOAD_SIXTEENTHS_MAX
    }

    /// Rebuilds the part with the entries that arrived at or after `floor`, and room for more.
    fn rebuild(&mut self, floor: u32, slots_max: usize) {
        let keep = |slot: &&Slot| second_of(slot) >= floor.max(1);
        let kept = self.slots.iter().filter(keep).count();
        let roomy = (kept * 16 / LOAD_SIXTEENTHS_REBUILT).min(slots_max);
        let mut next = Self::with_slots(
            roomy.max(kept * 16 / LOAD_SIXTEENTHS_REBUILT_FULL).max(PART_SLOTS_MIN),
        );
        for kept in self.slots.iter().filter(keep) {
            let (slot, _) = next.find(entry_of(kept).hash);
            next.slots[slot] = *kept;
        }
        next.used = kept;
        *self = next;
    }
}

impl Recent {
    /// Creates a table with room for `entries`. It grows freely up to `slots_max`, and beyond
    /// that only if the entries that are still needed would not fit.
    pub fn with_capacity(entries: usize, slots_max: usize) -> Self {
        let slots = (entries / PARTS * 16 / 10).max(PART_SLOTS_MIN);
        Self {
            parts: (0..PARTS).map(|_| Part::with_slots(slots)).collect(),
            part_slots_max: slots_max / PARTS,
        }
    }

    /// Sets the target size. It takes effect when a part grows or is rebuilt.
    pub fn set_slots_max(&mut self, slots_max: usize) {
        self.part_slots_max = slots_max / PARTS;
    }

    /// Reads the first cache line that a lookup of `hash` needs, and the next one, where most
    /// lookups of new hashes end. Calling this for several hashes first lets the processor load
    /// them in parallel.
    #[inline]
    pub fn touch(&self, hash: u128) -> u32 {
        let slots = &self.parts[part_of(hash)].slots;
        let home = home_slot(hash, slots.len());
        second_of(&slots[home]) ^ second_of(&slots[(home + SLOTS_A_LINE).min(slots.len() - 1)])
    }

    #[inline]
    pub fn find(&self, hash: u128) -> Place {
        let part = part_of(hash);
        match self.parts[part].find(hash) {
            (slot, 0) => Place::Vacant { part, slot },
            (slot, second) => Place::Found { part, slot, second },
        }
    }

    /// Stores an entry in the slot that [`Self::find`] returned. Entries older than `floor` are
    /// dropped if the part has to grow.
    #[inline]
    pub fn put(&mut self, place: Place, entry: Entry, floor: u32) {
        match place {
            Place::Found { part, slot, .. } => self.parts[part].slots[slot] = slot_of(entry),
            Place::Vacant { part, mut slot } => {
                let part = &mut self.parts[part];
                if !part.has_room() {
                    part.rebuild(floor, self.part_slots_max);
                    slot = part.find(entry.hash).0;
                }
                part.slots[slot] = slot_of(entry);
                part.used += 1;
            }
        }
    }

    /// Forgets the entries that arrived before `floor`. The memory is kept, because the next
    /// entries will need it.
    pub fn evict(&mut self, floor: u32) {
        self.parts.iter_mut().for_each(|p| p.rebuild(floor, self.part_slots_max));
    }

    pub fn len(&self) -> usize {
        self.parts.iter().map(|p| p.used).sum()
    }

    pub fn memory_bytes(&self) -> usize {
        self.parts.iter().map(|p| p.slots.capacity() * size_of::<Slot>()).sum()
    }
}
