//! Readers for one part of a run, person by person.

use super::{PERSON_BYTES, REST_BITS, Run, load, mask};

/// Sentinel after the last person.
pub(crate) const NOBODY: u64 = u64::MAX >> 1;

/// Number of keys that are copied at once. Few people have more keys in one run.
const KEYS_AT_ONCE: usize = 8;

/// A position in a part of a run.
#[derive(Debug)]
pub(crate) struct Cursor<'r> {
    run: &'r Run,
    row_bytes: usize,
    /// The high bits that all people of the part share.
    part: u64,
    /// Index of the next person.
    next: usize,
    row: usize,
    end: usize,
    /// The person that the next rows belong to. The lowest bit is set if this is an id that a link
    /// may resolve to a user.
    who: u64,
}

/// One part of a run, decoded, with only the rows that match the query. Several decoded parts are
/// merged by person.
#[derive(Debug, Default)]
pub(crate) struct DecodedPart {
    /// People as in [`Cursor`], then [`NOBODY`].
    people: Vec<u64>,
    keys: Vec<u64>,
    /// End of each person's keys, from index 1 on.
    ends: Vec<u32>,
    next: usize,
    /// The next entry of `people`.
    who: u64,
}

/// Decodes as many rows as `keys` has room for, keeps the keys of those that match, and records
/// where each person's keys end. The loop has no branch that depends on a row, because it would be
/// mispredicted. The function is not inlined, so that its variables fit into registers.
#[inline(never)]
fn decode(
    run: &Run,
    mut bytes: &[u8],
    keys: &mut [u64],
    ends: &mut [u32],
    key: impl Fn(u64, u32) -> (u64, bool),
) {
    let (kind_bits, kind_mask, time_mask) =
        (run.kind_bits, mask(run.kind_bits), mask(run.time_bits));
    let (base, first_bit, row_bytes) =
        (run.base, kind_bits + run.time_bits, run.row_bytes().min(8));
    let (mut person, mut kept) = (0, 0);
    for _ in 0..keys.len() {
        let Some(word) = bytes.first_chunk().copied().map(u64::from_le_bytes) else { return };
        bytes = &bytes[row_bytes..];
        person += (word >> first_bit & 1) as usize;
        let (key, is_wanted) =
            key(base + (word >> kind_bits & time_mask), (word & kind_mask) as u32);
        keys[kept] = key;
        kept += usize::from(is_wanted);
        // The number of people comes from a peer, and may be wrong.
        let Some(end) = ends.get_mut(person) else { return };
        *end = kept as u32;
    }
}

impl DecodedPart {
    /// Decodes a part. `key` maps the time since the year 1 and the kind of a row to its key, and
    /// says whether the row matches.
    pub fn read(&mut self, run: &Run, part: usize, key: impl Fn(u64, u32) -> (u64, bool)) {
        let Self { people, keys, ends, next, who } = self;
        let ([first_person, first_row, _], [end_person, end_row, _]) = run.bounds(part);
        let (row_bytes, in_common) = (run.row_bytes(), (part as u64) << (REST_BITS + 1));
        people.clear();
        people.extend((first_person..end_person).map(|at| {
            in_common | (load(&run.people, at as usize * PERSON_BYTES) & mask(REST_BITS + 1))
        }));
        people.push(NOBODY << 1);
        let rows = end_row.saturating_sub(first_row) as usize;
        if keys.len() < rows + KEYS_AT_ONCE {
            keys.resize(rows + KEYS_AT_ONCE, 0);
        }
        ends.clear();
        ends.resize(people.len() + 1, 0);
        let bytes = run.rows.get(first_row as usize * row_bytes..).unwrap_or_default();
        decode(run, bytes, &mut keys[..rows], ends, key);
        (*next, *who) = (0, people.first().copied().unwrap_or(NOBODY << 1));
    }

    /// The next person; [`NOBODY`] at the end.
    #[inline(always)]
    pub fn person(&self) -> u64 {
        self.who >> 1
    }

    /// Whether the next person is an id that a link may resolve to a user.
    pub fn is_unnamed(&self) -> bool {
        self.who & 1 == 1
    }

    /// Advances to the next person.
    #[inline(always)]
    pub fn skip(&mut self) {
        self.next += 1;
        self.who = self.people.get(self.next).copied().unwrap_or(NOBODY << 1);
    }

    /// Appends the keys of the next person to `keys`. Advances.
    #[inline(always)]
    pub fn take(&mut self, keys: &mut Vec<u64>) {
        self.skip();
        let (begin, end) = (self.ends[self.next - 1] as usize, self.ends[self.next] as usize);
        let (own, count) = (self.keys.get(begin..).unwrap_or_default(), end.saturating_sub(begin));
        match own.first_chunk::<KEYS_AT_ONCE>() {
            // Copying a fixed number of keys, even too many, is faster than branching on the count,
            // which is often mispredicted.
            Some(some) if count <= KEYS_AT_ONCE => {
                let before = keys.len();
                keys.extend_from_slice(some);
                keys.truncate(before + count);
            }
            _ => keys.extend_from_slice(&own[..count]),
        }
    }
}

impl<'r> Cursor<'r> {
    pub fn new(run: &'r Run, part: usize) -> Self {
        let ([next, row, _], [_, end, _]) = run.bounds(part);
        let (next, row, end) = (next as usize, row as usize, end as usize);
        let mut cursor = Self {
            run,
            row_bytes: run.row_bytes(),
            part: (part as u64) << REST_BITS,
            next,
            row,
            end,
            who: 0,
        };
        cursor.turn();
        cursor
    }

    /// The person of the next rows; [`NOBODY`] at the end.
    #[inline(always)]
    pub const fn person(&self) -> u64 {
        self.who >> 1
    }

    /// Whether the person is an id that a link may resolve to a user.
    #[inline(always)]
    pub const fn is_unnamed(&self) -> bool {
        self.who & 1 == 1
    }

    #[inline(always)]
    fn turn(&mut self) {
        if self.row >= self.end {
            self.who = NOBODY << 1;
            return;
        }
        self.who = self.part << 1
            | (load(&self.run.people, self.next * PERSON_BYTES) & mask(REST_BITS + 1));
        self.next += 1;
    }

    /// Advances to the next person.
    pub fn skip(&mut self) {
        let first_bit = self.run.kind_bits + self.run.time_bits;
        self.row += 1;
        while self.row < self.end
            && load(&self.run.rows, self.row * self.row_bytes) >> first_bit & 1 == 0
        {
            self.row += 1;
        }
        self.turn();
    }

    /// Calls `see` with the time (since the year 1) and kind of each row of the current person,
    /// then advances to the next person.
    #[inline(always)]
    pub fn take(&mut self, mut see: impl FnMut(u64, u32)) {
        let Run { rows, base, kind_bits, time_bits, .. } = self.run;
        let (kind_mask, time_mask, first_bit) =
            (mask(*kind_bits), mask(*time_bits), kind_bits + time_bits);
        let mut word = load(rows, self.row * self.row_bytes);
        loop {
            see(base + (word >> kind_bits & time_mask), (word & kind_mask) as u32);
            self.row += 1;
            if self.row >= self.end {
                break;
            }
            word = load(rows, self.row * self.row_bytes);
            if word >> first_bit & 1 == 1 {
                break;
            }
        }
        self.turn();
    }
}
