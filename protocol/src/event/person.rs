//! Says who caused an event, for journeys: a user, and a visitor (the device, or else the session).
//!
//! The columns of a batch have most of the hashes already. Its section about people therefore has
//! one byte for each event that says which of them apply. If an event has both a user and a device,
//! the device's hash follows that byte (`u64`, little-endian).

use tallymesh_journeys::{nameless_at, person_of};

use super::Event;
use super::batch::ArchivedShardBatch;
use crate::hash::IdentityKeys;

/// Texts that programs print in place of a missing id. Treating them as ids would merge unrelated
/// people into one.
pub const PLACEHOLDERS: [&str; 6] = ["null", "undefined", "None", "nil", "NaN", "[object Object]"];

/// Set if the column `users` has a user.
const HAS_USER: u8 = 1;
/// Where the visitor is found; these are the other bits.
const NO_VISITOR: u8 = 0;
const IN_USERS: u8 = 2;
const IN_SESSIONS: u8 = 4;
const FOLLOWS: u8 = 6;

/// Returns the id, or `None` if it is a placeholder.
#[inline]
pub fn real(id: Option<&str>) -> Option<&str> {
    id.filter(|id| !PLACEHOLDERS.contains(id))
}

/// The hash by which an event is sampled with the others of its person; 0 for nobody. `user` and
/// `session` are the hashes of the event's ids, which may be placeholders.
pub(crate) fn sampled_as(event: &Event<'_>, keys: &IdentityKeys, user: u64, session: u64) -> u64 {
    match (real(event.user_id.as_deref()), real(event.anonymous_id.as_deref())) {
        (Some(_), _) => user,
        (None, Some(_)) if event.user_id.is_none() => user,
        (None, Some(device)) => keys.anonymous(device),
        (None, None) => real(event.session_id.as_deref()).map_or(0, |_| session),
    }
}

/// Who caused an event, as numbers of people ([`person_of`]); 0 for nobody.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Actor {
    pub user: u64,
    pub visitor: u64,
}

impl Actor {
    /// Hashes the ids of an event.
    pub fn of(event: &Event<'_>, keys: &IdentityKeys) -> Self {
        let user = real(event.user_id.as_deref()).map(|id| keys.user(id));
        let visitor = real(event.anonymous_id.as_deref())
            .map(|id| keys.anonymous(id))
            .or_else(|| real(event.session_id.as_deref()).map(|id| keys.session(id)));
        Self { user: user.map_or(0, person_of), visitor: visitor.map_or(0, person_of) }
    }

    /// The person whose row the event is, and whether a link may resolve that person to a user.
    #[inline]
    pub fn person(self, time_ms: i64) -> (u64, bool) {
        match self {
            Self { user: 0, visitor: 0 } => (nameless_at(time_ms), false),
            Self { user: 0, visitor } => (visitor, true),
            Self { user, .. } => (user, false),
        }
    }

    /// Whether the event shows that the visitor is the user.
    pub fn is_link(self) -> bool {
        self.user != 0 && self.visitor != 0
    }
}

/// Appends an event to the section about people.
#[inline]
pub(crate) fn put(out: &mut Vec<u8>, event: &Event<'_>, keys: &IdentityKeys) {
    let user = if real(event.user_id.as_deref()).is_some() { HAS_USER } else { 0 };
    match real(event.anonymous_id.as_deref()) {
        Some(_) if event.user_id.is_none() => out.push(IN_USERS),
        Some(device) => {
            out.push(user | FOLLOWS);
            out.extend_from_slice(&keys.anonymous(device).to_le_bytes());
        }
        None if real(event.session_id.as_deref()).is_some() => out.push(user | IN_SESSIONS),
        None => out.push(user | NO_VISITOR),
    }
}

/// The actor of each event in a batch. A section that is cut off yields events without people.
pub fn actors<'a>(
    batch: &'a ArchivedShardBatch,
    mut section: &'a [u8],
) -> impl Iterator<Item = Actor> + 'a {
    batch.users.iter().zip(batch.sessions.iter()).map(move |(user, session)| {
        let flags = section.split_off_first().copied().unwrap_or(NO_VISITOR);
        let visitor = match flags & !HAS_USER {
            IN_USERS => user.to_native(),
            IN_SESSIONS => session.to_native(),
            FOLLOWS => section
                .split_off(..8)
                .and_then(<[u8]>::first_chunk)
                .map_or(0, |hash| u64::from_le_bytes(*hash)),
            _ => 0,
        };
        let user = if flags & HAS_USER == 0 { 0 } else { user.to_native() };
        Actor { user: person_of(user), visitor: person_of(visitor) }
    })
}
