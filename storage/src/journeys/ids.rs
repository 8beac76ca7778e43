//! Chooses the id that says which person an event belongs to: that of the user, the device or the
//! session. Placeholders that programs send in place of a missing id are ignored.

use tallymesh_journeys::person_of;
use tallymesh_protocol::event::Event;
use tallymesh_protocol::event::person::{PLACEHOLDERS, real};
use tallymesh_protocol::hash::IdentityKeys;
use tallymesh_protocol::query::journeys::Kind;

/// The hashes of all placeholders, for events whose ids are only available as hashes.
pub(super) struct Placeholders([[u64; PLACEHOLDERS.len()]; 3]);

impl Placeholders {
    pub fn new(keys: &IdentityKeys) -> Self {
        let hashes = |kind| PLACEHOLDERS.map(|id| hash(keys, kind, id));
        Self([Kind::User, Kind::Anonymous, Kind::Session].map(hashes))
    }

    /// The hash of an id, unless there is none or it is a placeholder.
    pub fn real(&self, kind: Kind, hash: u64) -> Option<u64> {
        (hash != 0 && !self.0[kind as usize].contains(&hash)).then_some(hash)
    }
}

fn hash(keys: &IdentityKeys, kind: Kind, id: &str) -> u64 {
    match kind {
        Kind::User => keys.user(id),
        Kind::Anonymous => keys.anonymous(id),
        Kind::Session => keys.session(id),
    }
}

/// An id from an event, with the number that identifies the person.
#[derive(Clone, Copy)]
pub(super) struct Id<'e> {
    pub kind: Kind,
    pub text: &'e str,
    pub person: u64,
}

impl<'e> Id<'e> {
    pub fn of(event: &'e Event<'_>, kind: Kind, keys: &IdentityKeys) -> Option<Self> {
        let text = real(match kind {
            Kind::User => event.user_id.as_deref(),
            Kind::Anonymous => event.anonymous_id.as_deref(),
            Kind::Session => event.session_id.as_deref(),
        })?;
        Some(Self { kind, text, person: person_of(hash(keys, kind, text)) })
    }

    /// Returns the id of a visitor who is not logged in: the device id or the session id.
    pub fn of_visitor(event: &'e Event<'_>, keys: &IdentityKeys) -> Option<Self> {
        Self::of(event, Kind::Anonymous, keys).or_else(|| Self::of(event, Kind::Session, keys))
    }
}
