//! Holds the events of one person in order of time. Each is packed into one `u64`, and is unpacked
//! into a `Row` only when it is read.

use super::{KIND_BITS, KINDS_MAX, Key};
use crate::Row;

/// Events of one person, in order.
pub(crate) trait Events {
    fn count(&self) -> usize;
    fn row(&self, at: usize) -> Row;
}

impl Events for [Row] {
    fn count(&self) -> usize {
        self.len()
    }

    #[inline(always)]
    fn row(&self, at: usize) -> Row {
        self[at]
    }
}

/// The events of one person before they are unpacked into [`Row`]s. Reading only some of the events
/// is cheaper than unpacking all of them.
#[derive(Clone, Copy, Debug)]
pub struct Packed<'p> {
    pub(super) person: u64,
    pub(super) keys: &'p [Key],
    /// The time that the times in keys are relative to, in UTC milliseconds.
    pub(super) from_ms: i64,
    /// What each kind matches, and its group.
    pub(super) kinds: &'p [(u32, u32)],
}

impl Packed<'_> {
    #[inline(always)]
    fn unpacked(&self, key: Key) -> Row {
        let (fits, context) = self.kinds[key as usize & KINDS_MAX];
        let time_ms = self.from_ms + (key >> KIND_BITS) as i64;
        Row { person: self.person, time_ms, fits, context }
    }

    /// Replaces the contents of `rows` with these events. Returns a bit for each part of the query
    /// that any of them matches.
    pub(super) fn unpack(&self, rows: &mut Vec<Row>) -> u32 {
        let mut fits = 0;
        rows.clear();
        rows.extend(self.keys.iter().map(|key| {
            let row = self.unpacked(*key);
            fits |= row.fits;
            row
        }));
        fits
    }
}

impl Events for Packed<'_> {
    fn count(&self) -> usize {
        self.keys.len()
    }

    #[inline(always)]
    fn row(&self, at: usize) -> Row {
        self.unpacked(self.keys[at])
    }
}

/// Up to this many keys are sorted by insertion.
const INSERTED_MAX: usize = 128;

/// Sorts keys that are nearly in order already. Keys only have to move where runs overlap in time.
#[inline(always)]
pub(super) fn sort(keys: &mut [Key]) {
    if keys.len() > INSERTED_MAX {
        return keys.sort();
    }
    let mut greatest = 0;
    for at in 0..keys.len() {
        let key = keys[at];
        if key >= greatest {
            greatest = key;
            continue;
        }
        let mut to = at;
        while to > 0 && keys[to - 1] > key {
            keys[to] = keys[to - 1];
            to -= 1;
        }
        keys[to] = key;
    }
}
