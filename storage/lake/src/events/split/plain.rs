//! The quick way for the properties of most events: JSON without spaces, escapes and nested values,
//! of which everything has a column. It was validated when the event arrived.

use tallymesh_protocol::event::parse::Member;

use super::{Span, Splitter, Values};
use crate::pages::ShortText;

/// Reads the string whose opening quote is at `at`, 16 bytes at a time. Returns the position of its
/// closing quote, and the text if it is short. `None` if it has an escape, or is too close to the
/// end of `json`.
#[inline]
fn string_at(json: &[u8], at: usize) -> Option<(usize, Option<ShortText>)> {
    const ONES: u128 = u128::MAX / 0xff;
    // The lowest bit of the result is in the first such byte.
    let find = |word: u128, byte: u8| {
        let rest = word ^ (ONES * u128::from(byte));
        rest.wrapping_sub(ONES) & !rest & (ONES << 7)
    };
    let (b'"', text) = json.get(at..)?.split_first()? else { return None };
    for (nth, chunk) in text.as_chunks::<16>().0.iter().enumerate() {
        let word = u128::from_le_bytes(*chunk);
        let len = (find(word, b'"') | find(word, b'\\')).trailing_zeros() as usize / 8;
        if let Some(found) = chunk.get(len) {
            let short = (nth == 0).then(|| ShortText::within(word, len));
            return (*found == b'"').then_some((at + 1 + 16 * nth + len, short));
        }
    }
    None
}

/// The number or Boolean at the beginning of `json`, and its length.
fn scalar_of(json: &str) -> Option<(Member<'_>, usize)> {
    match json.as_bytes() {
        [b't', b'r', b'u', b'e', ..] => Some((Member::Boolean(true), 4)),
        [b'f', b'a', b'l', b's', b'e', ..] => Some((Member::Boolean(false), 5)),
        bytes => {
            let len = bytes.iter().position(|byte| !matches!(byte, b'0'..=b'9' | b'-' | b'.'))?;
            // Columns do not ask whether a number is whole.
            (len > 0 && matches!(bytes[len], b',' | b'}'))
                .then(|| (Member::Number(&json[..len], false), len))
        }
    }
}

impl Splitter<'_> {
    /// Moves all properties of an event into their columns. `None` if they are not plain; the
    /// caller then has to take back what is in the touched columns.
    #[inline]
    pub(super) fn take_plain(&mut self, row: u32, object: Span) -> Option<()> {
        let (texts, json) = (self.texts, self.texts.as_bytes());
        let (mut at, last) = (object.at as usize, object.range().next_back()?);
        let mut separator = b'{';
        while at < last && json[at] == std::mem::replace(&mut separator, b',') {
            let begin = at + 1;
            let (name_end, name) = string_at(json, begin)?;
            let place = *match name {
                Some(name) => self.short_places.get(&name)?,
                None => self.places.get(texts.get(begin + 1..name_end)?)?,
            };
            let (cells, value) = (&mut self.cells[place], name_end + 2);
            if json.get(name_end + 1) != Some(&b':') || cells.named == row + 1 {
                return None;
            }
            if let Values::Text(known, codes) = &mut cells.values {
                let (end, short) = string_at(json, value).filter(|(end, _)| *end < last)?;
                codes.push(match short {
                    Some(short) => known.code_of_short(short, &json[value + 1..end]),
                    None => known.code_of(&json[value + 1..end]),
                });
                (at, cells.named) = (end + 1, row + 1);
                cells.rows.push(row);
                self.touched.push(place);
            } else {
                let (scalar, len) = scalar_of(texts.get(value..=last)?)?;
                at = value + len;
                self.take(place, row, scalar).filter(|has_left| *has_left)?;
            }
        }
        (at == last && json[last] == b'}' && !self.touched.is_empty()).then_some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::columns::{Kind, Known};

    /// Other tests compare the files, which are the same if no event takes the quick way.
    #[test]
    fn usual_properties_take_the_quick_way_and_others_do_not() {
        let mut known = Known::default();
        assert!(known.columns.add("page", Kind::Text) && known.columns.add("price", Kind::Number));
        for (json, is_plain) in [
            (r#"{"page":"/home","price":5}"#, true),
            (r#"{"price":1.5,"page":"/a/path/of/more/than/sixteen/bytes"}"#, true),
            (r#"{"page":"\/home"}"#, false),
            (r#"{"page":"/a","page":"/b"}"#, false),
            (r#"{"page":"/a","plan":"pro"}"#, false),
        ] {
            // Other events follow in the buffer.
            let texts = json.repeat(3);
            let object = Span { at: 0, len: json.len() as u32 };
            let taken = Splitter::new(&texts, 1, &known).take_plain(0, object);
            assert_eq!(taken.is_some(), is_plain, "{json}");
        }
    }
}
