//! A profile holds what is known about a user apart from their events: properties, each with the
//! time at which it was set. A change to a profile has the same format as a profile. For every
//! property the latest value counts, so changes may arrive late or twice.
//!
//! Layout, little-endian: the time of the newest value `i64`, then the properties, sorted by name.
//! Each has the length of its name `u8`, the name, the kind of its value `u8`, how many
//! milliseconds older it is than the newest value, the length of the value, and the value. The last
//! two numbers have seven bits per byte, lowest first.

mod changes;
mod client;
#[cfg(test)]
mod tests;

use std::sync::Arc;

pub use changes::{ChangesBuilder, ProfileChanges, is_changes, lets_pages_give_way};
pub use client::{ClientChange, items};

use crate::limits::{PROFILE_BYTES_MAX, PROFILE_PROPERTIES_MAX};
use crate::time::DAY_MS;
use crate::varint;

/// Placeholder timestamp that is replaced by the time of the log entry containing the change, so
/// that clock skew cannot affect which value is newer.
pub const WHEN_APPLIED: i64 = i64::MAX;
/// How long an emptied profile is kept, so that late changes do not restore a user who was deleted.
/// Clients retry for a week.
pub const MARK_MS: i64 = 30 * DAY_MS;

/// Name of a pseudo-property that deletes all earlier values.
const FORGOTTEN: &str = "";

const REMOVED: u8 = 0;
const TEXT: u8 = 1;
const JSON: u8 = 2;
const OF_PAGE: u8 = 0x80;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    /// The property was removed.
    Removed,
    Text(&'a str),
    /// Any value that is not a text, as JSON.
    Json(&'a str),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Property<'a> {
    pub name: &'a str,
    pub value: Value<'a>,
    /// When it was set, UTC milliseconds.
    pub said_ms: i64,
    /// Whether the value was set from a web page. Anybody can do that, so such a value never
    /// overrides one from a server.
    pub is_of_page: bool,
}

/// A profile in encoded form. It is cheap to clone.
#[derive(Clone, PartialEq, Eq)]
pub struct Profile(Arc<[u8]>);

/// Shows no values, because the output may be logged.
impl std::fmt::Debug for Profile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.properties().map(|property| property.name)).finish()
    }
}

/// Why a change was rejected: the profile would exceed a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProfileFull {
    #[error("a profile has at most {PROFILE_PROPERTIES_MAX} properties: take some away with null")]
    Properties,
    #[error("a profile takes at most {PROFILE_BYTES_MAX} bytes: take some of it away with null")]
    Bytes,
}

impl Profile {
    /// Encodes properties, which must be sorted by name and unique.
    pub fn of(properties: &[Property<'_>]) -> Self {
        let newest_ms = properties.iter().map(|property| property.said_ms).max().unwrap_or(0);
        let mut out = newest_ms.to_le_bytes().to_vec();
        for Property { name, value, said_ms, is_of_page } in properties {
            out.push(name.len() as u8);
            out.extend_from_slice(name.as_bytes());
            let (kind, value) = match value {
                Value::Removed => (REMOVED, ""),
                Value::Text(text) => (TEXT, *text),
                Value::Json(json) => (JSON, *json),
            };
            out.push(if *is_of_page { kind | OF_PAGE } else { kind });
            varint::put(&mut out, newest_ms.abs_diff(*said_ms));
            varint::put(&mut out, value.len() as u64);
            out.extend_from_slice(value.as_bytes());
        }
        Self(out.into())
    }

    /// Returns a change that removes all properties set before the change is applied.
    pub fn forgetting() -> Self {
        Self::forgetting_until(WHEN_APPLIED)
    }

    /// Returns a change that removes all properties set until a time, in UTC milliseconds.
    pub fn forgetting_until(said_ms: i64) -> Self {
        Self::of(&[Property { name: FORGOTTEN, value: Value::Removed, said_ms, is_of_page: false }])
    }

    /// Validates an encoded profile. Returns `None` if the bytes are invalid, as hostile input may
    /// be.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        is_profile(bytes).then(|| Self(bytes.into()))
    }

    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// The properties by name, including removed ones.
    pub fn properties(&self) -> impl Iterator<Item = Property<'_>> {
        properties(&self.0)
    }

    pub fn values(&self) -> impl Iterator<Item = Property<'_>> {
        self.properties().filter(|property| property.value != Value::Removed)
    }

    pub fn get(&self, name: &str) -> Option<Value<'_>> {
        self.values().find(|property| property.name == name).map(|property| property.value)
    }

    /// When a property was last set, UTC milliseconds.
    pub fn newest_ms(&self) -> i64 {
        newest_ms(&self.0)
    }

    /// Whether the profile is a tombstone: empty, and only kept to reject late changes.
    pub fn is_mark(&self) -> bool {
        self.values().next().is_none()
    }

    /// Applies a change to a profile. Returns `None` if the change has no effect. `now_ms` is the
    /// log time; later timestamps in the change are clamped to it. With `pages_give_way`, what web
    /// pages have said is dropped where it would take the room of what a server says.
    ///
    /// # Errors
    /// [`ProfileFull`]. No part of the change is applied then.
    pub fn merge(
        known: Option<&Self>,
        change: &[u8],
        now_ms: i64,
        pages_give_way: bool,
    ) -> Result<Option<Self>, ProfileFull> {
        let mut all: Vec<Property<'_>> = known.into_iter().flat_map(Self::properties).collect();
        for sent in properties(change) {
            let new = Property { said_ms: sent.said_ms.min(now_ms), ..sent };
            if new.name == FORGOTTEN {
                all.retain(|old| old.said_ms > new.said_ms);
                if all.first().is_none_or(|first| first.name != FORGOTTEN) {
                    all.insert(0, new);
                }
                continue;
            }
            let was_forgotten = all
                .first()
                .is_some_and(|first| first.name == FORGOTTEN && new.said_ms < first.said_ms);
            match all.binary_search_by(|old| old.name.cmp(new.name)) {
                _ if was_forgotten => {}
                Ok(at) if all[at].rank() > new.rank() => {}
                Ok(at) => all[at] = new,
                // Ignore the removal of a property that never existed, so that a table with many
                // empty cells does not fill profiles with removed properties.
                Err(_) if new.value == Value::Removed && sent.said_ms == WHEN_APPLIED => {}
                Err(at) => all.insert(at, new),
            }
        }
        let fitted = |all: &[Property<'_>]| Self::within_limits(all, now_ms, pages_give_way);
        let mut merged = fitted(&all);
        if merged.is_err() && pages_give_way && properties(change).all(|sent| !sent.is_of_page) {
            fitted(&Vec::from_iter(all.iter().copied().filter(|kept| !kept.is_of_page)))?;
            // A page may have left many more removals than values.
            all.retain(|kept| !kept.is_of_page || kept.value != Value::Removed);
            merged = fitted(&all);
            while merged.is_err()
                && let Some(oldest) = (0..all.len())
                    .filter(|at| all[*at].is_of_page)
                    .min_by_key(|at| all[*at].said_ms)
            {
                all.remove(oldest);
                merged = fitted(&all);
            }
        }
        let merged = merged?;
        let is_empty = merged.properties().next().is_none();
        Ok((!is_empty && known != Some(&merged)).then_some(merged))
    }

    /// Encodes properties, without the removals that are too old or too many.
    fn within_limits(
        all: &[Property<'_>],
        now_ms: i64,
        pages_give_way: bool,
    ) -> Result<Self, ProfileFull> {
        let values = all.iter().filter(|property| property.value != Value::Removed).count();
        if values > PROFILE_PROPERTIES_MAX {
            return Err(ProfileFull::Properties);
        }
        let of_servers = all.iter().filter(|property| !property.is_of_page).count();
        let may_be_late = |property: &Property<'_>| {
            let rivals =
                if pages_give_way && !property.is_of_page { of_servers } else { all.len() };
            now_ms.saturating_sub(property.said_ms) < MARK_MS
                && (rivals <= PROFILE_PROPERTIES_MAX || property.name == FORGOTTEN)
        };
        let kept = all.iter().copied().filter(|property| {
            values == 0 || property.value != Value::Removed || may_be_late(property)
        });
        let profile = Self::of(&Vec::from_iter(kept));
        if profile.0.len() > PROFILE_BYTES_MAX { Err(ProfileFull::Bytes) } else { Ok(profile) }
    }

    /// Whether the visible properties are the same as before.
    pub fn is_told_as(&self, before: Option<&Self>) -> bool {
        self.values()
            .map(Property::told)
            .eq(before.into_iter().flat_map(Self::values).map(Property::told))
    }
}

impl<'a> Property<'a> {
    /// Returns the rank of the value. Of two values for a property, the one with the higher rank
    /// wins.
    fn rank(&self) -> (bool, i64) {
        (!self.is_of_page, self.said_ms)
    }

    fn told(self) -> (&'a str, Value<'a>) {
        (self.name, self.value)
    }
}

impl<'a> Value<'a> {
    /// The value as JSON.
    pub fn json(self) -> std::borrow::Cow<'a, str> {
        match self {
            Self::Removed => "null".into(),
            Self::Text(text) => serde_json::Value::from(text).to_string().into(),
            Self::Json(json) => json.into(),
        }
    }

    /// Returns the value as a dimension, formatted like an event property. `None` for lists and
    /// objects.
    pub fn text(self) -> Option<&'a str> {
        match self {
            Self::Text(text) => Some(text),
            Self::Json(json) if !json.starts_with(['[', '{']) => Some(json),
            Self::Json(_) | Self::Removed => None,
        }
    }
}

fn newest_ms(bytes: &[u8]) -> i64 {
    bytes.first_chunk().map_or(0, |newest| i64::from_le_bytes(*newest))
}

/// Iterates over the encoded properties. Ends early if the bytes are damaged.
fn properties(bytes: &[u8]) -> impl Iterator<Item = Property<'_>> {
    let (newest_ms, mut rest) =
        (newest_ms(bytes), bytes.get(size_of::<i64>()..).unwrap_or_default());
    std::iter::from_fn(move || take_property(&mut rest, newest_ms))
}

fn is_profile(bytes: &[u8]) -> bool {
    let Some((newest, mut rest)) = bytes.split_first_chunk() else { return false };
    let (newest_ms, mut last): (_, Option<&str>) = (i64::from_le_bytes(*newest), None);
    while !rest.is_empty() {
        match take_property(&mut rest, newest_ms) {
            Some(property) if last.is_none_or(|last| last < property.name) => {
                last = Some(property.name)
            }
            _ => return false,
        }
    }
    bytes.len() <= PROFILE_BYTES_MAX
}

fn take_property<'a>(rest: &mut &'a [u8], newest_ms: i64) -> Option<Property<'a>> {
    let (length, tail) = rest.split_first()?;
    let (name, tail) = tail.split_at_checked(usize::from(*length))?;
    let (kind, mut tail) = tail.split_first()?;
    let (age_ms, length) = (varint::take(&mut tail)?, varint::take(&mut tail)?);
    let (value, tail) = tail.split_at_checked(usize::try_from(length).ok()?)?;
    let (name, value) = (std::str::from_utf8(name).ok()?, std::str::from_utf8(value).ok()?);
    let value = match kind & !OF_PAGE {
        REMOVED => Value::Removed,
        TEXT => Value::Text(value),
        JSON => Value::Json(value),
        _ => return None,
    };
    *rest = tail;
    Some(Property {
        name,
        value,
        said_ms: newest_ms.saturating_sub_unsigned(age_ms),
        is_of_page: kind & OF_PAGE != 0,
    })
}
