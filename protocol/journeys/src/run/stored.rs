//! Encodes a run for a file, from which it is read in place.
//!
//! Layout, with all numbers in LEB128:
//!
//! - The times of the first and last event; how many bits a row uses for its kind and for its time;
//!   whether the run has ids that may belong to a user; its first part; and its number of parts.
//! - For each of these parts, its numbers of people, rows and links.
//! - The people and the rows, each followed by eight zero bytes, and the links.

use bytes::Bytes;

use super::{LINK_BYTES, PADDING, PARTS, PERSON_BYTES, Run};
use crate::varint;

impl Run {
    pub fn to_stored(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.bytes());
        let head = [
            self.base,
            self.last,
            self.kind_bits.into(),
            self.time_bits.into(),
            self.has_unnamed.into(),
            self.first_part as u64,
            self.ends.len() as u64,
        ];
        head.into_iter().for_each(|number| varint::put(&mut out, number));
        self.parts().for_each(|part| self.write_sizes(part, &mut out));
        [&self.people, &self.rows, &self.links]
            .into_iter()
            .for_each(|bytes| out.extend_from_slice(bytes));
        out
    }

    /// Opens a run without copying its rows. `None` if the bytes are invalid.
    pub fn from_stored(bytes: &Bytes) -> Option<Self> {
        let (mut rest, mut head) = (&bytes[..], [0; 7]);
        for number in &mut head {
            *number = varint::take(&mut rest)?;
        }
        let [layout @ .., first_part, parts] = head;
        if first_part.checked_add(parts)? > PARTS as u64 {
            return None;
        }
        let mut run = Self { first_part: first_part as usize, ..Self::with_layout(layout)? };
        let [people, rows, links] = run.read_sizes(parts as usize, &mut rest)?;
        let mut take = |length: usize| rest.split_off(..length).map(|own| bytes.slice_ref(own));
        run.people = take(people as usize * PERSON_BYTES + PADDING)?;
        run.rows = take(rows as usize * run.row_bytes() + PADDING)?;
        run.links = take(links as usize * LINK_BYTES)?;
        rest.is_empty().then_some(run)
    }
}
