//! Encodes ids compactly, because they make up most of an event's stored data. Most ids are UUIDs.

use std::borrow::Cow;

/// Values for the first byte of an encoded text, which says how the text is stored.
const NONE: u8 = 0;
const UUID: u8 = 1;
/// Added to the length of a short text.
const SHORT: u8 = 2;
const LONG: u8 = u8::MAX;

/// A text as it is stored among the fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RawText<'a> {
    #[default]
    None,
    Uuid(&'a [u8; 16]),
    Text(&'a [u8]),
}

impl<'a> RawText<'a> {
    /// Appends a text. [`crate::limits`] makes sure that its length fits into 16 bits.
    #[inline]
    pub(super) fn put(out: &mut Vec<u8>, text: Option<&str>) {
        let Some(text) = text.map(str::as_bytes) else { return out.push(NONE) };
        if let Some(halves) = uuid_of(text) {
            out.reserve(17);
            out.push(UUID);
            return halves.iter().for_each(|half| out.extend_from_slice(&half.to_be_bytes()));
        }
        if text.len() < usize::from(LONG - SHORT) {
            out.push(text.len() as u8 + SHORT);
        } else {
            out.push(LONG);
            out.extend_from_slice(&(text.len() as u16).to_le_bytes());
        }
        out.extend_from_slice(text);
    }

    #[inline]
    pub(super) fn take(rest: &mut &'a [u8]) -> Option<Self> {
        let (first, behind) = rest.split_first()?;
        *rest = behind;
        let length = match *first {
            NONE => return Some(Self::None),
            UUID => {
                let (uuid, behind) = rest.split_first_chunk::<16>()?;
                *rest = behind;
                return Some(Self::Uuid(uuid));
            }
            LONG => {
                let (length, behind) = rest.split_first_chunk::<2>()?;
                *rest = behind;
                usize::from(u16::from_le_bytes(*length))
            }
            short => usize::from(short - SHORT),
        };
        let (text, behind) = rest.split_at_checked(length)?;
        *rest = behind;
        Some(Self::Text(text))
    }

    /// Passes over a text.
    #[inline(always)]
    pub(super) fn skip(rest: &mut &'a [u8]) -> Option<()> {
        // Whether an event has a user cannot be predicted, so absent and short texts share an arm.
        let bytes = match *rest.first()? {
            UUID => 17,
            LONG => 3 + usize::from(u16::from_le_bytes(*rest.get(1..)?.first_chunk()?)),
            first => usize::from(first.max(SHORT) - SHORT) + 1,
        };
        *rest = rest.get(bytes..)?;
        Some(())
    }

    /// The original text. The outer `None` means that it is damaged.
    pub fn text(&self) -> Option<Option<Cow<'a, str>>> {
        match self {
            Self::None => Some(None),
            Self::Uuid(uuid) => Some(Some(Cow::Owned(spelled(uuid)))),
            Self::Text(text) => {
                std::str::from_utf8(text).ok().map(|text| Some(Cow::Borrowed(text)))
            }
        }
    }
}

/// Appends a number with seven bits per byte, lowest first.
pub(super) fn put_length(out: &mut Vec<u8>, mut length: usize) {
    while length >= 0x80 {
        out.push(length as u8 | 0x80);
        length >>= 7;
    }
    out.push(length as u8);
}

#[inline]
pub(super) fn take_length(rest: &mut &[u8]) -> Option<usize> {
    let mut length = 0;
    for shift in (0..32).step_by(7) {
        let (byte, behind) = rest.split_first()?;
        *rest = behind;
        length |= usize::from(byte & 0x7f) << shift;
        if *byte < 0x80 {
            return Some(length);
        }
    }
    None
}

/// Parses a UUID into its two halves. `None` unless the text is in canonical form, because it must
/// be possible to restore it exactly.
#[inline]
fn uuid_of(text: &[u8]) -> Option<[u64; 2]> {
    let text: &[u8; 36] = text.try_into().ok()?;
    if (text[8] ^ b'-') | (text[13] ^ b'-') | (text[18] ^ b'-') | (text[23] ^ b'-') != 0 {
        return None;
    }
    let four = |at: usize| {
        u64::from(u32::from_be_bytes([text[at], text[at + 1], text[at + 2], text[at + 3]]))
    };
    let word =
        |first: usize, second: usize| hex_word(four(first) << 32 | four(second)).map(u64::from);
    Some([word(0, 4)? << 32 | word(9, 14)?, word(19, 24)? << 32 | word(28, 32)?])
}

/// Parses eight lower-case hexadecimal digits at once.
#[inline]
fn hex_word(word: u64) -> Option<u32> {
    const ONES: u64 = 0x0101_0101_0101_0101;
    // Letters are from 0x61 on, digits below 0x40.
    let letters = (word >> 6) & ONES;
    let values = (word & (0x0f * ONES)) + 9 * letters;
    let is_over = |least: u64| ((values + (0x80 - least) * ONES) >> 7) & ONES;
    let spelled = values + 0x30 * ONES + 0x27 * letters;
    if spelled != word || is_over(10) != letters || is_over(16) != 0 {
        return None;
    }
    let pairs = (values | values >> 4) & 0x00ff_00ff_00ff_00ff;
    let fours = (pairs | pairs >> 8) & 0x0000_ffff_0000_ffff;
    Some((fours | fours >> 16) as u32)
}

fn spelled(uuid: &[u8; 16]) -> String {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let mut text = String::with_capacity(36);
    for (at, byte) in uuid.iter().enumerate() {
        if matches!(at, 4 | 6 | 8 | 10) {
            text.push('-');
        }
        text.push(char::from(DIGITS[usize::from(byte >> 4)]));
        text.push(char::from(DIGITS[usize::from(byte & 15)]));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_decoded_only_from_hexadecimal_digits() {
        for byte in 0..=u8::MAX {
            for place in 0..8 {
                let mut digits = *b"0123cdef";
                digits[place] = byte;
                let expected = matches!(byte, b'0'..=b'9' | b'a'..=b'f').then(|| {
                    u32::from_str_radix(std::str::from_utf8(&digits).expect("ASCII"), 16)
                        .expect("digits")
                });
                assert_eq!(hex_word(u64::from_be_bytes(digits)), expected, "{byte:#x} at {place}");
            }
        }
    }

    #[test]
    fn texts_are_decoded_as_encoded_and_uuids_take_less_space() {
        let long = "x".repeat(1_024);
        let texts = [
            (None, 1),
            (Some(""), 1),
            (Some("u_1"), 4),
            (Some("6f9a51c2-0d3e-4b7a-9c11-0123456789ab"), 17),
            (Some("6F9A51C2-0D3E-4B7A-9C11-0123456789AB"), 37),
            (Some("6f9a51c2 0d3e-4b7a-9c11-0123456789ab"), 37),
            (Some(&long[..252]), 253),
            (Some(&long[..253]), 256),
            (Some(&long), 1_027),
        ];
        let mut out = Vec::new();
        for (text, bytes) in texts {
            let before = out.len();
            RawText::put(&mut out, text);
            assert_eq!(out.len() - before, bytes, "{text:?}");
        }
        let mut rest = out.as_slice();
        for (text, _) in texts {
            assert_eq!(
                RawText::take(&mut rest).expect("one more").text().expect("text").as_deref(),
                text
            );
        }
        assert_eq!((rest.len(), RawText::take(&mut rest)), (0, None));
    }

    #[test]
    fn lengths_are_decoded_as_encoded() {
        for length in [0, 1, 127, 128, 16_383, 16_384, 1 << 20, u32::MAX as usize] {
            let mut out = Vec::new();
            put_length(&mut out, length);
            assert_eq!(take_length(&mut out.as_slice()), Some(length));
            assert_eq!(take_length(&mut &out[..out.len() - 1]), None);
        }
        assert_eq!(take_length(&mut &[0xff; 9][..]), None);
    }
}
