//! Looks up the profiles of users while their events are encoded. This is only needed if a metric
//! uses properties of profiles.

use std::sync::Arc;

use hashbrown::HashMap;

use crate::definition::PREFIX;
use crate::event::Event;
use crate::event::parse::write_properties;
use crate::profile::{Profile, Value};

/// Looks a profile up without waiting. The outer `None` means that it has to be fetched.
pub type AtHand = Arc<dyn Fn(u64) -> Option<Option<Profile>> + Send + Sync>;

/// Result of fetching a profile.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Known {
    Profile(Profile),
    /// The user has no profile.
    Nothing,
    /// There was no answer in time.
    Unreached,
}

impl From<Option<Profile>> for Known {
    fn from(found: Option<Profile>) -> Self {
        found.map_or(Self::Nothing, Self::Profile)
    }
}

pub(super) struct People {
    at_hand: AtHand,
    /// Profiles as they were when the request first needed them, so that all its events use the
    /// same ones.
    known: HashMap<u64, Known>,
}

impl People {
    pub fn new(at_hand: AtHand) -> Self {
        Self { at_hand, known: HashMap::new() }
    }

    /// Whether the result of looking up the profile is available without fetching it.
    pub fn has(&mut self, person: u64) -> bool {
        if self.known.contains_key(&person) {
            return true;
        }
        let found = (self.at_hand)(person);
        let has = found.is_some();
        self.known.extend(found.map(|found| (person, found.into())));
        has
    }

    pub fn learn(&mut self, person: u64, known: Known) {
        self.known.insert(person, known);
    }

    pub fn get(&self, person: u64) -> &Known {
        self.known.get(&person).unwrap_or(&Known::Unreached)
    }
}

/// The value of a dimension from a profile. `name` is the full name, as in the event itself.
pub(super) fn text<'p>(profile: &'p Profile, name: &str) -> Option<&'p str> {
    profile.get(name.strip_prefix(PREFIX)?).and_then(Value::text)
}

/// Returns the event's properties as JSON, with the profile properties in `names` added. The result
/// is stored, so that the raw event shows how it was counted. Empty if the profile adds nothing.
pub(super) fn joined<'n>(
    event: &Event<'_>,
    names: impl Iterator<Item = &'n String>,
    profile: &Profile,
) -> String {
    let value = |name: &'n String| Some((name, profile.get(name.strip_prefix(PREFIX)?)?));
    let mut added = names.filter_map(value).peekable();
    if added.peek().is_none() {
        return String::new();
    }
    let mut out = Vec::new();
    if write_properties(event, None, &mut out) {
        while out.pop_if(|byte| *byte != b'}').is_some() {}
        out.pop();
        if !out.trim_ascii_end().ends_with(b"{") {
            out.push(b',');
        }
    } else {
        out.push(b'{');
    }
    for (at, (name, value)) in added.enumerate() {
        let comma = if at > 0 { "," } else { "" };
        out.extend_from_slice(
            format!("{comma}{}:{}", serde_json::Value::from(name.as_str()), value.json())
                .as_bytes(),
        );
    }
    out.push(b'}');
    String::from_utf8(out).unwrap_or_default()
}
