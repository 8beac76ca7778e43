//! A `Token` is what the scanner reports of a JSON value: its type, and its position in the text.

use std::borrow::Cow;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Kind {
    #[default]
    Absent = 0,
    Null = 1,
    /// A string without escapes. The token's position excludes the quotes.
    Text = 2,
    // This variant and the following ones have a bit of `NO_TEXT` set; the preceding ones do not.
    True = 4,
    False = 5,
    /// A number without fraction and exponent.
    Integer = 6,
    Decimal = 7,
    /// A string with escapes. The token's position excludes the quotes.
    Escaped = 8,
    Array = 9,
    Object = 10,
}

const KIND: u64 = 15;
/// Bits that are only set for kinds other than `Absent`, `Null` and `Text`.
const NO_TEXT: u64 = 12;
/// Bits that are only set for kinds other than `Absent` and `Null`.
const SOMETHING: u64 = 14;

/// Maximum length of a text that can be scanned, in bytes, because a [`Token`] has 30 bits for a
/// position.
pub(super) const TEXT_BYTES_MAX: usize = (1 << 30) - 1;

/// Texts shorter than this count as short, in bytes. A power of two.
pub(super) const SHORT_BYTES: usize = 128;

/// The type of a value (4 bits), its position in the scanned text (30 bits) and its length (30
/// bits).
///
/// All three share one word, so that a token stays in a register. A struct with three fields would
/// be copied through memory, with loads of a different size than the stores. Each such copy has to
/// wait for the store buffer, which doubled the time of a scan.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Token(u64);

impl Token {
    /// Creates a token. Requires `start <= end <= TEXT_BYTES_MAX`.
    #[inline]
    pub fn new(kind: Kind, start: usize, end: usize) -> Self {
        debug_assert!(start <= end && end <= TEXT_BYTES_MAX);
        Self(kind as u64 | (start as u64) << 4 | ((end - start) as u64) << 34)
    }

    #[inline]
    pub fn kind(self) -> Kind {
        match self.0 & KIND {
            1 => Kind::Null,
            2 => Kind::Text,
            4 => Kind::True,
            5 => Kind::False,
            6 => Kind::Integer,
            7 => Kind::Decimal,
            8 => Kind::Escaped,
            9 => Kind::Array,
            10 => Kind::Object,
            _ => Kind::Absent,
        }
    }

    /// Whether the value is null or absent.
    #[inline]
    pub fn is_nothing(self) -> bool {
        self.0 & SOMETHING == 0
    }

    /// Whether all tokens are null or absent. Like the next function, it combines the tokens with a
    /// bitwise OR and checks them at once.
    #[inline]
    pub fn are_nothing(tokens: impl Iterator<Item = Self>) -> bool {
        tokens.fold(0, |bits, token| bits | token.0) & SOMETHING == 0
    }

    /// Whether all tokens are null, absent, or strings without escapes that are shorter than
    /// [`SHORT_BYTES`].
    #[inline]
    pub fn are_short_texts(tokens: impl Iterator<Item = Self>) -> bool {
        let bits = tokens.fold(0, |bits, token| bits | token.0);
        bits & NO_TEXT == 0 && bits >> 34 < SHORT_BYTES as u64
    }

    #[inline]
    pub fn start(self) -> usize {
        (self.0 >> 4) as usize & TEXT_BYTES_MAX
    }

    #[inline]
    fn end(self) -> usize {
        self.start() + self.len()
    }

    #[inline]
    pub fn len(self) -> usize {
        (self.0 >> 34) as usize
    }

    #[inline]
    pub fn of(self, text: &str) -> &str {
        &text[self.start()..self.end()]
    }

    /// The text, with quotes if it is a string.
    pub fn quoted(self, text: &str) -> &str {
        &text[self.start() - 1..self.end() + 1]
    }
}

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} at {}..{}", self.kind(), self.start(), self.end())
    }
}

/// The text of a valid string token.
#[inline]
pub(super) fn text_of(token: Token, text: &str) -> Option<Cow<'_, str>> {
    match token.kind() {
        Kind::Text => Some(Cow::Borrowed(token.of(text))),
        Kind::Escaped => serde_json::from_str(token.quoted(text)).ok().map(Cow::Owned),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kind_and_position_survive_packing() {
        let kinds = [
            Kind::Absent,
            Kind::Null,
            Kind::Text,
            Kind::True,
            Kind::False,
            Kind::Integer,
            Kind::Decimal,
            Kind::Escaped,
            Kind::Array,
            Kind::Object,
        ];
        for kind in kinds {
            for (start, end) in [
                (0, 0),
                (1, 7),
                (9, 136),
                (9, 137),
                (TEXT_BYTES_MAX - 1, TEXT_BYTES_MAX),
                (TEXT_BYTES_MAX, TEXT_BYTES_MAX),
                (0, TEXT_BYTES_MAX),
            ] {
                let token = Token::new(kind, start, end);
                assert_eq!(
                    (token.kind(), token.start(), token.end(), token.len()),
                    (kind, start, end, end - start)
                );
                let (is_nothing, is_short) =
                    (matches!(kind, Kind::Absent | Kind::Null), end - start < SHORT_BYTES);
                assert_eq!(token.is_nothing(), is_nothing);
                let others = [Token::default(), Token::new(Kind::Null, 5, 9)];
                let all = || others.into_iter().chain([token]);
                assert_eq!(Token::are_nothing(all()), is_nothing);
                assert_eq!(
                    Token::are_short_texts(all()),
                    is_short && (is_nothing || kind == Kind::Text)
                );
            }
        }
        assert_eq!(Token::default().kind(), Kind::Absent);
    }
}
