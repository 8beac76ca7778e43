//! Encodes a run for sending it to another node, and decodes it.
//!
//! Layout, little-endian:
//!
//! - Nine `u64`: the numbers of people, rows and links; the times of the first and last event; how
//!   many bits a row uses for its kind and for its time; whether the run has ids of devices or
//!   sessions that may belong to a user; and zero.
//! - For each part, its numbers of people, rows and links, with seven bits per byte (LEB128).
//! - The people, the rows and the links.

use super::{KeptLink, PADDING, PARTS, PERSON_BYTES, Run, TIME_BITS};
use crate::varint;

const WORDS: usize = 9;
const LINK_BYTES: usize = 24;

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
        let mut before = [0; 3];
        for part in 0..PARTS {
            let end = self.ends.get(part).copied().unwrap_or(before);
            (0..3).for_each(|of| varint::put(out, u64::from(end[of] - before[of])));
            before = end;
        }
        out.extend_from_slice(&self.people[..people as usize * PERSON_BYTES]);
        out.extend_from_slice(&self.rows[..rows as usize * self.row_bytes()]);
        for link in &self.links {
            let times = u64::from(link.last) << 32 | u64::from(link.first);
            [link.id, link.user, times]
                .iter()
                .for_each(|word| out.extend_from_slice(&word.to_le_bytes()));
        }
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
        if time_bits > u64::from(TIME_BITS)
            || kind_bits.saturating_add(time_bits) >= u64::from(u64::BITS)
            || base > last
            || last >> TIME_BITS != 0
        {
            return None;
        }
        let mut run = Self {
            base,
            last,
            kind_bits: kind_bits as u32,
            time_bits: time_bits as u32,
            has_unnamed: has_unnamed == 1,
            ..Self::default()
        };
        let mut end = [0u32; 3];
        for _ in 0..PARTS {
            for of in &mut end {
                *of = of.checked_add(u32::try_from(varint::take(bytes)?).ok()?)?;
            }
            run.ends.push(end);
        }
        if end.map(u64::from) != [people, rows, links] {
            return None;
        }
        run.people = take(bytes, end[0] as usize * PERSON_BYTES)?.to_vec();
        run.rows = take(bytes, end[1] as usize * run.row_bytes())?.to_vec();
        let of_link = |bytes: &[u8; LINK_BYTES]| {
            let word = |at: usize| {
                bytes[8 * at..8 * at + 8]
                    .iter()
                    .rev()
                    .fold(0, |word, byte| word << 8 | u64::from(*byte))
            };
            KeptLink {
                id: word(0),
                user: word(1),
                first: word(2) as u32,
                last: (word(2) >> 32) as u32,
            }
        };
        run.links = take(bytes, end[2] as usize * LINK_BYTES)?
            .as_chunks::<LINK_BYTES>()
            .0
            .iter()
            .map(of_link)
            .collect();
        run.people.extend_from_slice(&[0; PADDING]);
        run.rows.extend_from_slice(&[0; PADDING]);
        Some(run)
    }
}

fn take<'b>(bytes: &mut &'b [u8], length: usize) -> Option<&'b [u8]> {
    let (taken, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some(taken)
}
