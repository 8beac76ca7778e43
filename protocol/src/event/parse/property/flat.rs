//! Reads a few properties from each of many events. Most objects are flat and have no escapes, so
//! searching for a name is much faster than scanning all members.

use std::ops::Range;

use memchr::memchr2;
use memchr::memmem::Finder;

use super::{Found, PropertyReader, find};
use crate::event::Event;
use crate::event::parse::scan::Scanner;
use crate::event::parse::token::{Kind, Token};
use crate::limits::JSON_DEPTH_MAX;

/// Maximum number of names to search for. With more, one pass over all members is faster.
const LOOKED_FOR_MAX: usize = 4;
/// Room that is reserved for the object of a signature, in bytes.
const OBJECT_BYTES_EXPECTED: usize = 128;

/// Names of properties, prepared for searching.
#[derive(Debug, Default)]
pub struct PropertyNames {
    all: Vec<String>,
    /// A searcher for each name in quotes. Empty if the names cannot be found by a text search.
    quoted: Vec<Finder<'static>>,
}

impl PropertyNames {
    pub fn new(all: Vec<String>) -> Self {
        // A name with one of these characters could be confused with the text between two strings.
        let is_plain = |name: &String| !name.contains(['"', ',', ':']);
        let quoted = |name: &String| Finder::new(&format!("\"{name}\"")).into_owned();
        let can_be_found = all.len() <= LOOKED_FOR_MAX && all.iter().all(is_plain);
        Self {
            quoted: if can_be_found { all.iter().map(quoted).collect() } else { Vec::new() },
            all,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub fn all(&self) -> &[String] {
        &self.all
    }

    /// Returns a JSON object that has this signature (see [`PropertySigner`]), or `None` if it is
    /// not one of these names.
    pub fn object_of(&self, mut signature: &[u8]) -> Option<String> {
        let mut object = Vec::with_capacity(OBJECT_BYTES_EXPECTED);
        object.push(b'{');
        for name in &self.all {
            let (head, rest) = signature.split_first_chunk()?;
            let head = u64::from_le_bytes(*head);
            let text;
            (text, signature) = rest.split_at_checked(usize::try_from(head >> 8).ok()?)?;
            let is = |kind: Kind| head as u8 == kind as u8;
            if is(Kind::Absent) {
                continue;
            }
            object.extend((object.len() > 1).then_some(b','));
            serde_json::to_writer(&mut object, name).ok()?;
            let quote: &[u8] = if is(Kind::Text) || is(Kind::Escaped) { b"\"" } else { b"" };
            [b":", quote, text, quote].iter().for_each(|piece| object.extend_from_slice(piece));
        }
        object.push(b'}');
        String::from_utf8(object).ok().filter(|_| signature.is_empty())
    }
}

impl PropertyReader {
    /// Finds the same properties as [`Self::read`].
    pub fn look_for(&mut self, names: &PropertyNames, event: &Event<'_>) {
        let flat = event
            .properties
            .filter(|text| !names.quoted.is_empty() && !event.has_extra_fields && is_flat(text));
        let Some(text) = flat else { return self.read(&names.all, event) };
        self.found.clear();
        self.found.extend(
            names.quoted.iter().map(|name| Found { token: member(text, name), is_extra: false }),
        );
    }
}

/// Makes signatures of some properties, for the events of one batch. If two events have the same
/// signature, [`PropertyReader::text`] and [`PropertyReader::number`] return the same for both.
pub struct PropertySigner<'a> {
    names: &'a PropertyNames,
    /// The properties of all events, one object after the other.
    texts: &'a str,
    are_flat: bool,
    /// For each name, where the last search found it. The search that shows that an event does not
    /// have a name twice also finds it in the next event.
    found: [usize; LOOKED_FOR_MAX],
    tokens: Vec<Token>,
}

impl<'a> PropertySigner<'a> {
    pub fn new(names: &'a PropertyNames, texts: &'a str) -> Self {
        // A nested object never follows a closing brace. The loop has no exit, so that it is
        // vectorised.
        let pairs = texts.as_bytes().iter().zip(texts.as_bytes().get(1..).unwrap_or_default());
        let odd = pairs.fold(0, |odd, (before, byte)| {
            odd | u8::from(*byte == b'\\') | (u8::from(*byte == b'{') & u8::from(*before != b'}'))
        });
        Self { names, texts, are_flat: odd == 0, found: [0; LOOKED_FOR_MAX], tokens: Vec::new() }
    }

    /// Appends the signature of the object at `range`, which is empty if the event has none. Events
    /// must be signed in the order of their texts. `None` if the range is invalid.
    #[inline]
    pub fn sign(&mut self, range: Range<usize>, out: &mut Vec<u8>) -> Option<()> {
        let text = self.texts.get(range.clone())?;
        if self.names.quoted.is_empty() || !(self.are_flat || is_flat(text)) {
            self.sign_any(text, out);
            return Some(());
        }
        for (name, found) in self.names.quoted.iter().zip(&mut self.found) {
            // Positions are counted from the beginning of the object, and its brace is passed over.
            let (mut last, mut at) = (Token::default(), 1);
            while at < text.len() {
                let from = range.start + at;
                if *found < from {
                    let rest = &self.texts.as_bytes()[from..];
                    *found = from + name.find(rest).unwrap_or(rest.len());
                }
                at = *found - range.start + name.needle().len();
                if at >= text.len() {
                    break;
                }
                let mut scanner = Scanner::new(text, at)?;
                if scanner.take_solid(b':').is_some() {
                    last = scanner.value(JSON_DEPTH_MAX).unwrap_or_default();
                    at = scanner.at;
                }
            }
            sign(last, text, out);
        }
        Some(())
    }

    fn sign_any(&mut self, text: &str, out: &mut Vec<u8>) {
        self.tokens.clear();
        self.tokens.resize(self.names.all.len(), Token::default());
        find(text, Token::default(), &self.names.all, &mut self.tokens);
        self.tokens.iter().for_each(|token| sign(*token, text, out));
    }
}

/// Appends the kind of a value, its length and its text.
#[inline(always)]
fn sign(token: Token, text: &str, out: &mut Vec<u8>) {
    // Arrays and objects are neither texts nor numbers, whatever is in them.
    let token =
        if matches!(token.kind(), Kind::Array | Kind::Object) { Token::default() } else { token };
    out.extend_from_slice(&((token.len() as u64) << 8 | token.kind() as u64).to_le_bytes());
    out.extend_from_slice(token.of(text).as_bytes());
}

/// Whether the text is an object without nested objects or escapes. Then a string followed by a
/// colon is the name of a member.
#[inline]
fn is_flat(text: &str) -> bool {
    text.as_bytes()
        .split_first()
        .is_some_and(|(first, rest)| *first == b'{' && memchr2(b'{', b'\\', rest).is_none())
}

/// Returns the value of the last member with this name.
fn member(text: &str, name: &Finder<'_>) -> Token {
    let (mut last, mut at) = (Token::default(), 0);
    while let Some(found) = text.as_bytes().get(at..).and_then(|rest| name.find(rest)) {
        at += found + name.needle().len();
        let Some(mut scanner) = Scanner::new(text, at) else { break };
        if scanner.take_solid(b':').is_some() {
            // The text was validated when the event was parsed.
            last = scanner.value(JSON_DEPTH_MAX).unwrap_or_default();
            at = scanner.at;
        }
    }
    last
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_object_of_a_signature_has_that_signature() {
        let names = PropertyNames::new(["page", "n", "a\"b\\", "é"].map(str::to_owned).into());
        let signature = |object: &str| {
            let mut signed = Vec::new();
            PropertySigner::new(&names, object).sign(0..object.len(), &mut signed).expect("signs");
            signed
        };
        for object in [
            "",
            r#"{"other":1}"#,
            r#"{"n":-1.5e3,"page":"/a","page":"/b"}"#,
            r#"{"page":"","n":null,"é":true}"#,
            r#"{"p\u0061ge":"say \"\u00e9\"\n","a\"b\\":false,"n":12}"#,
            r#"{"page":{"n":1},"n":[2]}"#,
        ] {
            let signed = signature(object);
            let rebuilt = names.object_of(&signed).expect("a signature");
            assert!(serde_json::from_str::<serde_json::Value>(&rebuilt).is_ok(), "{rebuilt}");
            assert_eq!(signature(&rebuilt), signed, "{object} became {rebuilt}");
            assert_eq!(names.object_of(&signed[..signed.len() - 1]), None);
        }
    }

    #[test]
    fn a_signature_is_that_of_the_members_whatever_the_other_events_are() {
        let flat = [
            r#"{"page":"/a","n":1}"#,
            "",
            r#"{"n":"page","list":["page","n"]}"#,
            r#"{"page":"/a", "page" : "/b"}"#,
            "{}",
            r#"{"x":"}{","}{":2,"n":"1"}"#,
            r#"{"n":1.0,"page":null}"#,
            r#"{"page":true}"#,
        ];
        let names = PropertyNames::new(["page", "n", "}{", "none"].map(str::to_owned).into());
        for odd in ["", r#"{"in":{"page":"/inner"}}"#, r#"{"p\u0061ge":"/a"}"#] {
            let objects = [&flat[..], &[odd], &flat[..]].concat();
            let texts = objects.concat();
            // Events of other names are passed over.
            for step in 1..4 {
                let (mut signer, mut end) = (PropertySigner::new(&names, &texts), 0);
                assert_eq!(signer.are_flat, odd.is_empty());
                for (at, object) in objects.iter().enumerate() {
                    end += object.len();
                    if at % step == 0 {
                        let (mut signed, mut right) = (Vec::new(), Vec::new());
                        signer.sign(end - object.len()..end, &mut signed).expect("in range");
                        signer.sign_any(object, &mut right);
                        assert_eq!(signed, right, "{object}");
                    }
                }
            }
        }
    }
}
