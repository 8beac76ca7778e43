//! Reads a few properties from each of many events. Most objects are flat and have no escapes, so
//! searching for a name is much faster than scanning all members.

use memchr::memchr2;
use memchr::memmem::Finder;

use super::{Found, PropertyReader};
use crate::event::Event;
use crate::event::parse::scan::Scanner;
use crate::event::parse::token::Token;
use crate::limits::JSON_DEPTH_MAX;

/// Maximum number of names to search for. With more, one pass over all members is faster.
const LOOKED_FOR_MAX: usize = 4;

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

/// Whether the text is an object without nested objects or escapes. Then a string followed by a
/// colon is the name of a member.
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
