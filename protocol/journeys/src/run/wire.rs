//! Encodes a run for sending it to another node, and decodes it.
//!
//! Layout, little-endian:
//!
//! - Nine `u64`: the numbers of people, rows and links; the times of the first and last event; how
//!   many bits a row uses for its kind and for its time; whether the run has ids of devices or
//!   sessions that may belong to a user; and zero.
//! - For each part, its numbers of people, rows and links, with seven bits per byte (LEB128).
//! - The people, the rows and the links.

use super::build::padded;
use super::{KeptLink, LINK_BYTES, PARTS, PERSON_BYTES, Run, TIME_BITS};
use crate::varint;

const WORDS: usize = 9;

impl Run {
    pub fn write(&self, out: &mut Vec<u8>) {
        let [people, rows, links] = self.ends.last().copied().unwrap_or_default();
        let words = [people, rows, links].map(u64::from).into_iter();
        let rest = [
            self.base,
            self.last,
            self.kind_bits.into(),
            self.time_bits.into(),
            self.has_unnamed.into(),
            0,
        ];
        words.chain(rest).for_each(|word| out.extend_from_slice(&word.to_le_bytes()));
        (0..PARTS).for_each(|part| self.write_sizes(part, out));
        out.extend_from_slice(&self.people[..people as usize * PERSON_BYTES]);
        out.extend_from_slice(&self.rows[..rows as usize * self.row_bytes()]);
        for link in self.kept_links().iter().map(KeptLink::decode) {
            // This format has no counts.
            out.extend(KeptLink { events: 0, ..link }.encode());
        }
    }

    /// Writes the numbers of people, rows and links in a part.
    pub(super) fn write_sizes(&self, part: usize, out: &mut Vec<u8>) {
        let (begin, end) = self.bounds(part);
        (0..3).for_each(|of| varint::put(out, u64::from(end[of] - begin[of])));
    }

    /// Reads what [`Self::write_sizes`] wrote for consecutive parts, and returns the sums.
    pub(super) fn read_sizes(&mut self, parts: usize, bytes: &mut &[u8]) -> Option<[u32; 3]> {
        let mut end = [0u32; 3];
        for _ in 0..parts {
            for of in &mut end {
                *of = of.checked_add(u32::try_from(varint::take(bytes)?).ok()?)?;
            }
            self.ends.push(end);
        }
        Some(end)
    }

    /// An empty run with the given layout of rows. `None` if no run can have it.
    pub(super) fn with_layout(
        [base, last, kind_bits, time_bits, has_unnamed]: [u64; 5],
    ) -> Option<Self> {
        let is_possible = time_bits <= u64::from(TIME_BITS)
            && kind_bits.saturating_add(time_bits) < u64::from(u64::BITS)
            && base <= last
            && last >> TIME_BITS == 0;
        is_possible.then(|| Self {
            base,
            last,
            kind_bits: kind_bits as u32,
            time_bits: time_bits as u32,
            has_unnamed: has_unnamed == 1,
            ..Self::default()
        })
    }

    /// Reads a run from the beginning of `bytes`. `None` if it is invalid.
    pub fn read(bytes: &mut &[u8]) -> Option<Self> {
        let words: Vec<u64> = take(bytes, 8 * WORDS)?
            .as_chunks::<8>()
            .0
            .iter()
            .map(|word| u64::from_le_bytes(*word))
            .collect();
        let [people, rows, links, base, last, kind_bits, time_bits, has_unnamed, 0] = words[..]
        else {
            return None;
        };
        let mut run = Self::with_layout([base, last, kind_bits, time_bits, has_unnamed])?;
        let end = run.read_sizes(PARTS, bytes)?;
        if end.map(u64::from) != [people, rows, links] {
            return None;
        }
        run.people = padded(take(bytes, end[0] as usize * PERSON_BYTES)?.to_vec());
        run.rows = padded(take(bytes, end[1] as usize * run.row_bytes())?.to_vec());
        run.links = take(bytes, end[2] as usize * LINK_BYTES)?.to_vec().into();
        run.close();
        Some(run)
    }
}

fn take<'b>(bytes: &mut &'b [u8], length: usize) -> Option<&'b [u8]> {
    let (taken, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some(taken)
}
