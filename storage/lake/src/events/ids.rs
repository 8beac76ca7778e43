//! Collects and writes a column of ids. As long as all of them are UUIDs, they stay in their 16
//! bytes, and are only spelled when they are written.

use hashbrown::HashMap;
use parquet::errors::ParquetError;
use tallymesh_protocol::event::raw::RawText;

use crate::pages::{Dictionary, Group, Optional, Style, TextList};

/// Stands for a missing text.
pub(super) const NONE: u32 = u32::MAX;
/// Length of a UUID as text, in bytes.
const UUID_BYTES: usize = 36;
/// Share of distinct ids above which a dictionary does not pay off.
const DIFFER_MAX: f64 = 0.8;

/// Spells a UUID in the usual way.
fn spelled(uuid: &[u8; 16]) -> [u8; UUID_BYTES] {
    const ONES: u64 = 0x0101_0101_0101_0101;
    let mut digits = [0; 32];
    for (digits, four) in digits.as_chunks_mut::<8>().0.iter_mut().zip(uuid.as_chunks::<4>().0) {
        // Gives each half of a byte a byte of its own, and converts all eight at once.
        let word = u64::from(u32::from_be_bytes(*four));
        let word = (word | word << 16) & 0x0000_ffff_0000_ffff;
        let word = (word | word << 8) & 0x00ff_00ff_00ff_00ff;
        let word = (word | word << 4) & (0x0f * ONES);
        let letters = ((word + 6 * ONES) >> 4) & ONES;
        *digits = (word + 0x30 * ONES + 0x27 * letters).to_be_bytes();
    }
    let mut text = [b'-'; UUID_BYTES];
    text[..8].copy_from_slice(&digits[..8]);
    text[9..13].copy_from_slice(&digits[8..12]);
    text[14..18].copy_from_slice(&digits[12..16]);
    text[19..23].copy_from_slice(&digits[16..20]);
    text[24..].copy_from_slice(&digits[20..]);
    text
}

/// Passes a text to `keep`, which returns its code. `None` if the text is damaged.
#[inline]
pub(super) fn with_text(text: RawText<'_>, keep: impl FnOnce(&[u8]) -> u32) -> Option<u32> {
    match text {
        RawText::None => Some(NONE),
        RawText::Uuid(uuid) => Some(keep(&spelled(uuid))),
        RawText::Text(text) => {
            (text.is_ascii() || str::from_utf8(text).is_ok()).then(|| keep(text))
        }
    }
}

/// The codes of these rows as a column.
pub(super) fn codes(field: &[u32], order: &[u32]) -> Optional<u32> {
    if field.iter().all(|code| *code == NONE) {
        let mut nulls = Optional::default();
        nulls.pad(order.len());
        return nulls;
    }
    Optional::among(order.iter().map(|row| field[*row as usize]).collect(), |code| code != NONE)
}

/// What the codes of a column stand for.
enum Values {
    Uuids(Vec<[u8; 16]>),
    Listed(TextList),
    Distinct(Dictionary),
}

/// The ids of all rows, in order of arrival.
pub(super) struct Ids {
    codes: Vec<u32>,
    values: Values,
    /// Whether ids come again. Equal ones then get the same code.
    repeat: bool,
}

impl Ids {
    /// Reserves room for `rows`.
    pub fn new(rows: usize, repeat: bool) -> Self {
        Self { codes: Vec::with_capacity(rows), values: Values::Uuids(Vec::new()), repeat }
    }

    /// Appends the id of a row, and returns its length in bytes. `None` if it is damaged.
    #[inline]
    pub fn push(&mut self, id: RawText<'_>) -> Option<usize> {
        let (code, bytes) = match (id, &mut self.values) {
            (RawText::None, _) => (NONE, 0),
            (RawText::Uuid(uuid), Values::Uuids(uuids)) => {
                if uuids.is_empty() {
                    uuids.reserve(self.codes.capacity());
                }
                uuids.push(*uuid);
                (uuids.len() as u32 - 1, UUID_BYTES)
            }
            (RawText::Uuid(_), _) => (with_text(id, |text| self.code_of(text))?, UUID_BYTES),
            (RawText::Text(sent), _) => (with_text(id, |text| self.code_of(text))?, sent.len()),
        };
        self.codes.push(code);
        Some(bytes)
    }

    fn code_of(&mut self, text: &[u8]) -> u32 {
        match &mut self.values {
            Values::Listed(texts) => texts.push(text),
            Values::Distinct(texts) => texts.code_of(text),
            Values::Uuids(uuids) => {
                let (uuids, mut codes) = (std::mem::take(uuids), std::mem::take(&mut self.codes));
                self.values = match self.repeat {
                    true => Values::Distinct(Dictionary::default()),
                    false => Values::Listed(TextList::default()),
                };
                for code in codes.iter_mut().filter(|code| **code != NONE) {
                    *code = self.code_of(&spelled(&uuids[*code as usize]));
                }
                self.codes = codes;
                self.code_of(text)
            }
        }
    }

    /// Writes the rows at these positions, with a dictionary if that pays off and is allowed.
    pub fn put(
        &self,
        group: &mut Group<'_>,
        order: &[u32],
        allows_dictionary: bool,
        style: Style,
    ) -> Result<(), ParquetError> {
        let mut codes = codes(&self.codes, order);
        let mut distinct;
        let texts = match &self.values {
            Values::Listed(texts) => texts,
            Values::Distinct(texts) => texts.texts(),
            Values::Uuids(all) => {
                let uuids: Vec<_> = codes.values.iter().map(|code| all[*code as usize]).collect();
                if !self.repeat {
                    return group.spelled_ids(&uuids, spelled, codes.levels());
                }
                let mut known = HashMap::with_capacity(uuids.len() / 2);
                distinct = TextList::with_capacity(uuids.len(), uuids.len() * UUID_BYTES);
                for (code, uuid) in codes.values.iter_mut().zip(&uuids) {
                    *code = *known.entry(*uuid).or_insert_with(|| distinct.push(&spelled(uuid)));
                }
                &distinct
            }
        };
        let pays_off = || {
            let mut seen = vec![false; texts.len()];
            let is_new = |code: &&u32| !std::mem::replace(&mut seen[**code as usize], true);
            codes.values.iter().filter(is_new).count() as f64
                <= codes.values.len() as f64 * DIFFER_MAX
        };
        if self.repeat && allows_dictionary && pays_off() {
            return group.coded(texts, &codes.values, codes.levels(), style);
        }
        let texts: Vec<&[u8]> = codes.values.iter().map(|code| texts.get(*code)).collect();
        group.distinct_texts(&texts, codes.levels(), style)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uuids_are_spelled_as_they_were_sent() {
        for first in 0..=u8::MAX {
            let uuid = std::array::from_fn(|at| first.wrapping_add((at as u8).wrapping_mul(37)));
            let sent = RawText::Uuid(&uuid).text().flatten().expect("a text");
            assert_eq!(spelled(&uuid), sent.as_bytes());
        }
    }
}
