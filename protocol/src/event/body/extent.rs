//! Finds the end of a JSON value byte by byte, across any number of chunks, without validating it.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shape {
    Container,
    Text,
    /// A value without a closing delimiter. It ends where the next token begins.
    Scalar,
}

/// State of the search, carried over from one chunk to the next.
#[derive(Clone, Copy, Debug)]
pub(super) struct Extent {
    shape: Shape,
    depth: usize,
    in_string: bool,
    escaped: bool,
}

impl Extent {
    /// Starts the search for a value with this first byte, which must also be passed to
    /// [`Self::find_end`].
    pub fn new(first: u8) -> Self {
        let shape = match first {
            b'{' | b'[' => Shape::Container,
            b'"' => Shape::Text,
            _ => Shape::Scalar,
        };
        Self { shape, depth: 0, in_string: false, escaped: false }
    }

    /// Whether the end of the body can also be the end of the value.
    pub fn may_end(&self) -> bool {
        self.shape == Shape::Scalar
    }

    /// Returns how many of `bytes` belong to the value, if it ends within them.
    pub fn find_end(&mut self, bytes: &[u8]) -> Option<usize> {
        let mut at = 0;
        while at < bytes.len() {
            if self.escaped {
                self.escaped = false;
                at += 1;
                continue;
            }
            if self.in_string {
                let stop = memchr::memchr2(b'"', b'\\', &bytes[at..])?;
                at += stop + 1;
                if bytes[at - 1] == b'\\' {
                    self.escaped = true;
                    continue;
                }
                self.in_string = false;
                if self.shape == Shape::Text {
                    return Some(at);
                }
                continue;
            }
            match (bytes[at], self.shape) {
                (b',' | b']' | b'}' | b' ' | b'\n' | b'\t' | b'\r', Shape::Scalar) => {
                    return Some(at);
                }
                (b'"', Shape::Container | Shape::Text) => self.in_string = true,
                (b'{' | b'[', Shape::Container) => self.depth += 1,
                (b'}' | b']', Shape::Container) => {
                    self.depth -= 1;
                    if self.depth == 0 {
                        return Some(at + 1);
                    }
                }
                _ => {}
            }
            at += 1;
        }
        None
    }
}

/// Nesting depth up to which an invalid value is analysed.
const LEVELS_MAX: u32 = u64::BITS;

/// Whether an invalid value is certain to end where it seems to: its brackets match, and each of
/// its strings has punctuation on both sides. The error is then inside the value. If a bracket or
/// quotation mark were missing, the value could have swallowed the values after it.
#[cold]
pub(super) fn ends_for_sure(value: &[u8]) -> bool {
    let is_space = |byte: &u8| b" \n\t\r".contains(byte);
    // One bit for each open bracket: whether it belongs to an object.
    let (mut open, mut levels) = (0u64, 0);
    let (mut at, mut before) = (0, b',');
    while let Some(&byte) = value.get(at) {
        match byte {
            b'"' if levels == 0 && at > 0 => return false,
            b'"' => {
                let Some(length) = Extent::new(byte).find_end(&value[at..]) else { return false };
                at += length;
                let behind = value[at..].iter().find(|byte| !is_space(byte));
                if !b"{[,:".contains(&before) || behind.is_some_and(|byte| !b",:]}".contains(byte))
                {
                    return false;
                }
                before = byte;
                continue;
            }
            b'{' | b'[' if levels == LEVELS_MAX => return false,
            b'{' | b'[' => {
                open = open << 1 | u64::from(byte == b'{');
                levels += 1;
            }
            b'}' | b']' if levels == 0 || (open & 1 == 1) != (byte == b'}') => return false,
            b'}' | b']' => {
                open >>= 1;
                levels -= 1;
            }
            _ => {}
        }
        if !is_space(&byte) {
            before = byte;
        }
        at += 1;
    }
    levels == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_value_is_certain_if_it_cannot_contain_bytes_of_the_next_one() {
        for value in [
            r#"{"event":"a","value":nope}"#,
            r#"{"event":"a",}"#,
            r#"{ "a" : [1 2, {"b":"x\"}"} ], "c":0 }"#,
            "{'event':'a'}",
            "{\"event\":\"a\nb\"}",
            "nope",
            r#""\x""#,
        ] {
            assert!(ends_for_sure(value.as_bytes()), "{value}");
        }
        for value in [
            r#"{"event":"a, "value":1},{"event":"b"}"#,
            r#"{"event":a","value":1},{"event":"b"}"#,
            r#"{"event":"a"","value":1},{"event":"b"}"#,
            r#"{"event":"a","x":[1,2},{"event":"b"}]"#,
            r#"{"event":"a","x":1,{"event":"b"}"#,
            r#"{"event":"a},{"event":"b"}"#,
            r#"{"event":"a"#,
            r#"a:"b""#,
        ] {
            assert!(!ends_for_sure(value.as_bytes()), "{value}");
        }
        assert!(!ends_for_sure(&[b"[".repeat(65), b"]".repeat(65)].concat()));
    }
}
