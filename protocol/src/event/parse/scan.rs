//! Validates JSON text in one pass and locates its values, without building them.
//!
//! It accepts a subset of what serde_json accepts (same grammar, escapes, surrogates and number
//! range), and returns `None` for everything else. [`super::fallback`] then finds the reason. There
//! is no recursion: nesting is stored as bits, so [`JSON_DEPTH_MAX`] limits it.

use super::number;
use super::plain_run::plain_run;
use super::token::{Kind, TEXT_BYTES_MAX, Token};
use crate::limits::JSON_DEPTH_MAX;

const _: () = assert!(JSON_DEPTH_MAX <= 64, "nesting is kept in the bits of a u64");

pub(super) struct Scanner<'a> {
    text: &'a str,
    bytes: &'a [u8],
    pub at: usize,
}

/// A number without an exponent is always finite if it has at most this many digits.
const FINITE_DIGITS: usize = 300;

impl<'a> Scanner<'a> {
    /// Creates a scanner. `None` if the text is too long for a [`Token`].
    pub fn new(text: &'a str, at: usize) -> Option<Self> {
        (text.len() <= TEXT_BYTES_MAX).then_some(Self { text, bytes: text.as_bytes(), at })
    }

    #[inline]
    pub fn text(&self) -> &'a str {
        self.text
    }

    #[inline]
    pub fn peek(&self) -> Option<u8> {
        self.bytes.get(self.at).copied()
    }

    #[inline]
    pub fn take(&mut self, byte: u8) -> Option<()> {
        (self.peek()? == byte).then(|| self.at += 1)
    }

    /// Moves to the next byte that is not white space, and returns it. Most clients write no white
    /// space, so the next byte is checked first.
    #[inline(always)]
    pub fn peek_solid(&mut self) -> Option<u8> {
        let byte = self.peek()?;
        if byte > b' ' {
            return Some(byte);
        }
        self.skip_space();
        self.peek()
    }

    /// Consumes the next byte that is not white space, if it equals `byte`.
    #[inline]
    pub fn take_solid(&mut self, byte: u8) -> Option<()> {
        (self.peek_solid()? == byte).then(|| self.at += 1)
    }

    /// Skips white space, and returns whether there was any.
    pub fn skip_space(&mut self) -> bool {
        let start = self.at;
        while let Some(b' ' | b'\n' | b'\t' | b'\r') = self.peek() {
            self.at += 1;
        }
        self.at > start
    }

    /// The bytes from `at` on.
    #[inline]
    pub fn rest(&self, at: usize) -> &'a [u8] {
        self.bytes.get(at..).unwrap_or_default()
    }

    /// Returns the eight bytes at `at` as a little-endian integer.
    #[inline]
    pub fn word(&self, at: usize) -> Option<u64> {
        self.chunk(at).map(u64::from_le_bytes)
    }

    /// Returns the sixteen bytes at `at` as a little-endian integer.
    #[inline]
    pub fn double_word(&self, at: usize) -> Option<u128> {
        self.chunk(at).map(u128::from_le_bytes)
    }

    #[inline(always)]
    fn chunk<const N: usize>(&self, at: usize) -> Option<[u8; N]> {
        // Positions never exceed the maximum text length, so the mask changes nothing. It lets the
        // compiler see that `at + N` cannot overflow, which leaves a single bounds check.
        let at = at & TEXT_BYTES_MAX;
        self.bytes.get(at..at + N)?.first_chunk().copied()
    }

    /// Scans a string. The scanner must be at its opening quote.
    #[inline(always)]
    fn string(&mut self) -> Option<Token> {
        self.at += 1;
        let start = self.at;
        self.at += plain_run(self.bytes, start);
        if self.peek()? == b'"' {
            self.at += 1;
            return Some(Token::new(Kind::Text, start, self.at - 1));
        }
        self.rest_of_string(start)
    }

    #[cold]
    fn rest_of_string(&mut self, start: usize) -> Option<Token> {
        loop {
            match self.peek()? {
                b'"' => {
                    self.at += 1;
                    return Some(Token::new(Kind::Escaped, start, self.at - 1));
                }
                b'\\' => self.escape()?,
                _ => return None,
            }
            self.at += plain_run(self.bytes, self.at);
        }
    }

    fn escape(&mut self) -> Option<()> {
        let escaped = *self.bytes.get(self.at + 1)?;
        self.at += 2;
        match escaped {
            b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't' => Some(()),
            b'u' => match self.hex4()? {
                0xD800..=0xDBFF => {
                    self.take(b'\\')?;
                    self.take(b'u')?;
                    matches!(self.hex4()?, 0xDC00..=0xDFFF).then_some(())
                }
                0xDC00..=0xDFFF => None,
                _ => Some(()),
            },
            _ => None,
        }
    }

    fn hex4(&mut self) -> Option<u16> {
        let digits = self.bytes.get(self.at..self.at + 4)?;
        self.at += 4;
        digits.iter().try_fold(0u16, |n, &d| Some(n << 4 | (d as char).to_digit(16)? as u16))
    }

    /// Scans at least one digit.
    #[inline]
    fn digits(&mut self) -> Option<()> {
        let start = self.at;
        while let Some(word) = self.word(self.at) {
            let digits = number::leading_digits(word);
            self.at += digits;
            if digits < 8 {
                return (self.at > start).then_some(());
            }
        }
        while self.peek().is_some_and(|b| b.is_ascii_digit()) {
            self.at += 1;
        }
        (self.at > start).then_some(())
    }

    fn number(&mut self) -> Option<Token> {
        let start = self.at;
        let mut kind = Kind::Integer;
        if self.peek() == Some(b'-') {
            self.at += 1;
        }
        if self.peek()? == b'0' {
            self.at += 1;
        } else {
            self.digits()?;
        }
        if self.peek() == Some(b'.') {
            kind = Kind::Decimal;
            self.at += 1;
            self.digits()?;
        }
        let mut in_doubt = self.at - start > FINITE_DIGITS;
        if let Some(b'e' | b'E') = self.peek() {
            kind = Kind::Decimal;
            in_doubt = true;
            self.at += 1;
            if let Some(b'+' | b'-') = self.peek() {
                self.at += 1;
            }
            self.digits()?;
        }
        let token = Token::new(kind, start, self.at);
        if in_doubt && !number::parse(token.of(self.text)).is_finite() {
            return None;
        }
        Some(token)
    }

    fn literal(&mut self, literal: &[u8], kind: Kind) -> Option<Token> {
        let end = self.at + literal.len();
        if self.bytes.get(self.at..end)? != literal {
            return None;
        }
        let token = Token::new(kind, self.at, end);
        self.at = end;
        Some(token)
    }

    /// Scans any value, after optional white space. Containers in it may be nested `levels` deep.
    #[inline(always)]
    pub fn value(&mut self, levels: usize) -> Option<Token> {
        match self.peek_solid()? {
            b'"' => self.string(),
            open @ (b'{' | b'[') => {
                let start = self.at;
                self.container(levels)?;
                Some(Token::new(
                    if open == b'{' { Kind::Object } else { Kind::Array },
                    start,
                    self.at,
                ))
            }
            _ => self.scalar(),
        }
    }

    #[inline]
    fn scalar(&mut self) -> Option<Token> {
        match self.peek()? {
            b'-' | b'0'..=b'9' => self.number(),
            b'n' => self.literal(b"null", Kind::Null),
            b't' => self.literal(b"true", Kind::True),
            b'f' => self.literal(b"false", Kind::False),
            _ => None,
        }
    }

    /// Scans from an opening bracket to its closing one.
    fn container(&mut self, levels: usize) -> Option<()> {
        let mut stack = 0u64;
        let mut depth = 0;
        'open: loop {
            if depth >= levels {
                return None;
            }
            let mut in_object = self.peek()? == b'{';
            depth += 1;
            stack = stack << 1 | u64::from(in_object);
            self.at += 1;
            let mut closes = self.peek_solid()? == if in_object { b'}' } else { b']' };
            loop {
                if !closes {
                    if in_object {
                        self.key()?;
                    }
                    match self.peek_solid()? {
                        b'"' => self.string()?,
                        b'{' | b'[' => continue 'open,
                        _ => self.scalar()?,
                    };
                }
                // The scanner is after a value, or at the bracket of an empty container.
                loop {
                    match self.peek_solid()? {
                        b',' if !closes => {
                            self.at += 1;
                            break;
                        }
                        close @ (b'}' | b']') if (close == b'}') == in_object => {
                            self.at += 1;
                            depth -= 1;
                            if depth == 0 {
                                return Some(());
                            }
                            stack >>= 1;
                            in_object = stack & 1 == 1;
                            closes = false;
                        }
                        _ => return None,
                    }
                }
            }
        }
    }

    /// Scans a key and its colon.
    #[inline(always)]
    pub fn key(&mut self) -> Option<Token> {
        if self.peek_solid()? != b'"' {
            return None;
        }
        let key = self.string()?;
        self.take_solid(b':')?;
        Some(key)
    }

    /// Passes the members of the object at `at` to `visit`, and advances past the object. `levels`
    /// is the maximum nesting depth, including the object itself. `visit` can reject a member.
    #[inline]
    pub fn members(
        &mut self,
        levels: usize,
        mut visit: impl FnMut(Token, Token) -> Option<()>,
    ) -> Option<()> {
        let inner = levels.checked_sub(1)?;
        self.take_solid(b'{')?;
        if self.take_solid(b'}').is_some() {
            return Some(());
        }
        loop {
            let key = self.key()?;
            let value = self.value(inner)?;
            visit(key, value)?;
            if !self.next_member()? {
                return Some(());
            }
        }
    }

    /// Advances past the comma or closing brace after a member's value, and returns whether another
    /// member follows.
    #[inline]
    pub fn next_member(&mut self) -> Option<bool> {
        let byte = self.peek_solid()?;
        self.at += 1;
        match byte {
            b',' => Some(true),
            b'}' => Some(false),
            _ => None,
        }
    }
}
