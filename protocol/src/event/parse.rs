//! Parses JSON text into an [`Event`]. Everything about an event is checked here, once.
//!
//! There are two parsers with the same result. `scan` makes a single pass over the text and handles
//! nearly all events. What it does not accept goes to `fallback`, which uses serde_json, and either
//! accepts it after all (escaped keys) or explains the error. Both only locate the fields; `fields`
//! then builds the event according to `rules`.

mod fallback;
mod fields;
mod guess;
mod number;
mod plain_run;
mod property;
mod repair;
mod sanitize;
mod scan;
mod timestamp;
mod token;

mod field;
#[cfg(test)]
mod tests;

use std::borrow::Cow;

pub(crate) use fallback::check_grammar;
use fields::Fields;
pub use guess::{GUESS_BYTES, guess};
pub use number::from_text as quoted_number;
pub(crate) use property::write_properties;
pub use property::{
    Member, PropertyNames, PropertyReader, PropertySigner, Type, each_member, field_of_alias,
    is_field, likely_time, members,
};
pub use repair::{Repaired, readable, repair};
pub(crate) use sanitize::mask;
pub use sanitize::{Sanitized, sanitize};
use scan::Scanner;

use crate::cardinality::OTHER;
use crate::definition::FieldRef;
use crate::event::{Event, Rejection};
use crate::limits::{DIMENSION_BYTES_MAX, JSON_DEPTH_MAX};
use field::Field;
pub(crate) use field::KeyOrder;

/// Parses one event: a JSON object, with nothing around it but white space.
///
/// If a member occurs twice, the last one counts. Numbers are rounded to the nearest double.
///
/// # Errors
/// `not_an_object`, `bad_json`, `too_deep`, or what is wrong with a field; see
/// [`crate::event::RejectCode`].
#[inline]
pub fn parse_event(raw: &str) -> Result<Event<'_>, Rejection> {
    parse_event_within(raw, JSON_DEPTH_MAX)
}

/// Like [`parse_event`], but allows at most `levels` of nesting, including the event's own object.
/// `levels` is capped at [`JSON_DEPTH_MAX`].
///
/// # Errors
/// As [`parse_event`].
pub fn parse_event_within(raw: &str, levels: usize) -> Result<Event<'_>, Rejection> {
    parse_event_like(raw, levels, &mut KeyOrder::default())
}

/// Like [`parse_event_within`], but optimised for a series of events, which usually have their keys
/// in the same order.
#[inline]
pub(crate) fn parse_event_like<'a>(
    raw: &'a str,
    levels: usize,
    order: &mut KeyOrder,
) -> Result<Event<'a>, Rejection> {
    let mut fields = Fields::default();
    if let Some(end) = fast_fields(raw, levels, &mut fields, order)
        && is_space(&raw.as_bytes()[end..])
    {
        return fields.event(raw, raw.trim_ascii());
    }
    fallback::fields(raw, levels.min(JSON_DEPTH_MAX))?.event(raw, raw.trim_ascii())
}

/// Parses the event at the start of `text`, if the fast parser accepts it. Returns the result and
/// the number of bytes consumed.
pub(crate) fn parse_leading_event<'a>(
    text: &'a str,
    levels: usize,
    order: &mut KeyOrder,
) -> Option<(Result<Event<'a>, Rejection>, usize)> {
    let mut fields = Fields::default();
    let end = fast_fields(text, levels, &mut fields, order)?;
    Some((fields.event(text, &text[..end]), end))
}

/// Locates the fields and the end of the event.
fn fast_fields(
    text: &str,
    levels: usize,
    fields: &mut Fields,
    order: &mut KeyOrder,
) -> Option<usize> {
    let inner = levels.min(JSON_DEPTH_MAX).checked_sub(1)?;
    let mut scanner = Scanner::new(text, 0)?;
    scanner.take_solid(b'{')?;
    if scanner.take_solid(b'}').is_some() {
        return Some(scanner.at);
    }
    for place in 0.. {
        match order.at(place, &mut scanner) {
            Some(field) => {
                let value = scanner.value(inner)?;
                fields.note(field, value);
            }
            None => odd_member(&mut scanner, inner, fields)?,
        }
        if !scanner.next_member()? {
            return Some(scanner.at);
        }
    }
    None
}

/// Processes a member whose key is unknown, or is known but not written in the usual way.
fn odd_member(scanner: &mut Scanner<'_>, levels: usize, fields: &mut Fields) -> Option<()> {
    let key = scanner.key()?;
    if key.kind() != token::Kind::Text {
        return None;
    }
    let key = key.of(scanner.text()).as_bytes();
    let value = scanner.value(levels)?;
    match Field::of(key) {
        Some(field) => fields.note(field, value),
        None => fields.note_unknown(key, value),
    }
    Some(())
}

/// Locates the fields of an object nested in an event that has already been validated.
fn checked_fields(object: &str) -> Result<Fields, Rejection> {
    let mut fields = Fields::default();
    match fast_fields(object, JSON_DEPTH_MAX, &mut fields, &mut KeyOrder::default()) {
        Some(_) => Ok(fields),
        None => fallback::fields(object, JSON_DEPTH_MAX),
    }
}

/// Parses a JSON value as an event timestamp, and returns it in UTC milliseconds.
pub(crate) fn time_of(json: &str) -> Option<i64> {
    match serde_json::from_str::<String>(json) {
        Ok(text) => timestamp::from_text(&text),
        Err(_) if json.starts_with(|c: char| c == '-' || c.is_ascii_digit()) => {
            timestamp::from_number(json)
        }
        Err(_) => None,
    }
}

fn is_space(bytes: &[u8]) -> bool {
    bytes.iter().all(|b| matches!(b, b' ' | b'\n' | b'\t' | b'\r'))
}

/// Reads a field as a dimension. Strings are used as they are, numbers and booleans as their JSON
/// text; null, arrays, objects and missing fields are `None`. Texts longer than
/// [`DIMENSION_BYTES_MAX`] become [`OTHER`]. To read several properties of one event in a single
/// pass, use a [`PropertyReader`].
pub fn dimension_text<'e>(event: &'e Event<'_>, field: &FieldRef) -> Option<Cow<'e, str>> {
    let text = match field {
        FieldRef::Property(name) | FieldRef::Profile(name) => {
            let mut reader = PropertyReader::default();
            reader.read(std::slice::from_ref(name), event);
            reader.text(0, event)
        }
        known => field_text(event, known),
    };
    text.map(bounded)
}

/// Reads a field as a number. `None` for anything else.
pub fn number(event: &Event<'_>, field: &FieldRef) -> Option<f64> {
    match field {
        FieldRef::Value => event.value,
        FieldRef::Property(name) => {
            let mut reader = PropertyReader::default();
            reader.read(std::slice::from_ref(name), event);
            reader.number(0, event)
        }
        _ => None,
    }
}

/// The text of a field that is not a property.
pub(crate) fn field_text<'e>(event: &'e Event<'_>, field: &FieldRef) -> Option<Cow<'e, str>> {
    match field {
        FieldRef::Event => Some(Cow::Borrowed(&event.name)),
        FieldRef::Source => event.source.as_deref().map(Cow::Borrowed),
        FieldRef::DeviceType => event.device_type.as_deref().map(Cow::Borrowed),
        FieldRef::CountryCode => event.country_code.as_deref().map(Cow::Borrowed),
        FieldRef::SessionId => event.session_id.as_deref().map(Cow::Borrowed),
        FieldRef::UserId => event.user_id.as_deref().map(Cow::Borrowed),
        FieldRef::AnonymousId => event.anonymous_id.as_deref().map(Cow::Borrowed),
        FieldRef::SchemaVersion => event.schema_version.as_deref().map(Cow::Borrowed),
        FieldRef::Value => property::value_text(event),
        FieldRef::Property(_) | FieldRef::Profile(_) => None,
    }
}

/// Limits the length of a dimension value. A text that is too long counts as `__other__`: a
/// truncated text would be a value that nobody sent, and could collide with a real one.
pub(crate) fn bounded(text: Cow<'_, str>) -> Cow<'_, str> {
    if text.len() > DIMENSION_BYTES_MAX { Cow::Borrowed(OTHER) } else { text }
}
