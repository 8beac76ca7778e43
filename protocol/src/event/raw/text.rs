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
        if let Some([first, second]) = uuid_of(text) {
            out.push(UUID);
            out.extend_from_slice(&first);
            return out.extend_from_slice(&second);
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
///
/// All of this stays in registers. Digits that are gathered in memory and loaded as one vector
/// make the processor wait for all earlier stores, including those to the columns.
#[inline(always)]
fn uuid_of(text: &[u8]) -> Option<[[u8; 8]; 2]> {
    let text: &[u8; 36] = text.try_into().ok()?;
    if (text[8] ^ b'-') | (text[13] ^ b'-') | (text[18] ^ b'-') | (text[23] ^ b'-') != 0 {
        return None;
    }
    let four = |at: usize| {
        u64::from(u32::from_le_bytes([text[at], text[at + 1], text[at + 2], text[at + 3]]))
    };
    let first = unhex(four(0) | four(4) << 32)? | unhex(four(9) | four(14) << 32)? << 32;
    let second = unhex(four(19) | four(24) << 32)? | unhex(four(28) | four(32) << 32)? << 32;
    Some([first.to_le_bytes(), second.to_le_bytes()])
}

/// Turns eight hexadecimal digits in lower case into four bytes, both little-endian.
#[inline(always)]
fn unhex(digits: u64) -> Option<u64> {
    const EACH: u64 = u64::from_le_bytes([1; 8]);
    // Letters have bit 6 set, and their low bits are 9 less than their value.
    let values = ((digits & (15 * EACH)) + 9 * (digits >> 6 & EACH)) & (15 * EACH);
    // Anything but a digit differs from its value spelled again.
    let letters = (values + 6 * EACH) >> 4 & EACH;
    let again = values + u64::from(b'0') * EACH + u64::from(b'a' - b'9' - 1) * letters;
    let bytes = (values << 4 | values >> 8) & 0x00ff_00ff_00ff_00ff;
    let pairs = (bytes | bytes >> 8) & 0x0000_ffff_0000_ffff;
    (again == digits).then_some((pairs | pairs >> 16) & 0xffff_ffff)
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
    fn only_a_uuid_in_its_usual_spelling_is_parsed() {
        for (byte, place) in (0..=u8::MAX).flat_map(|byte| (0..36).map(move |at| (byte, at))) {
            let mut text = *b"6f9a51c2-0d3e-4b7a-9c11-0123456789ab";
            let is_usual = match std::mem::replace(&mut text[place], byte) {
                b'-' => byte == b'-',
                _ => matches!(byte, b'0'..=b'9' | b'a'..=b'f'),
            };
            let uuid = uuid_of(&text).and_then(|halves| halves.concat().try_into().ok());
            let again = uuid.map(|uuid| spelled(&uuid).into_bytes());
            assert_eq!(again, is_usual.then(|| text.to_vec()), "{byte:#x} at {place}");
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
