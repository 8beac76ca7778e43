//! Records where each field of an event is in its JSON text, and builds the `Event` from that. A
//! fast path handles nearly all events; the others go through `rules`.

pub(super) mod rules;

use std::borrow::Cow;

use super::field::{FIELDS, Field, is_below_delete, is_time_name};
use super::token::{Kind, Token};
use super::{number, timestamp};
use crate::event::{Event, Rejection};
use crate::weight::Weight;

/// Positions of the known fields in the text of an event.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Fields {
    tokens: [Token; FIELDS],
    has_extra_fields: bool,
}

impl Fields {
    /// Records a field. A later member of the same name replaces an earlier one.
    #[inline]
    pub fn note(&mut self, field: Field, value: Token) {
        self.tokens[field as usize] = value;
    }

    /// Records a member that [`Field::of`] does not know.
    pub fn note_unknown(&mut self, key: &[u8], value: Token) {
        self.has_extra_fields = true;
        if is_time_name(key) && !value.is_nothing() {
            self.tokens[Field::Time as usize] = value;
        }
    }

    #[inline]
    pub fn get(&self, field: Field) -> Token {
        self.tokens[field as usize]
    }

    pub fn has_extra_fields(&self) -> bool {
        self.has_extra_fields
    }

    /// Builds the event. The tokens refer to `text`, and `raw` is the part of `text` that holds the
    /// event.
    #[inline]
    pub fn event<'a>(&self, text: &'a str, raw: &'a str) -> Result<Event<'a>, Rejection> {
        // Check everything first, then build the event in one step. Returning a separate result for
        // each field would take as long as locating the fields.
        let Some((name, timestamp_ms, value)) = self.usual(text) else {
            return rules::event(self, text, raw);
        };
        Ok(Event {
            event_id: self.usual_id(Field::EventId, text).map(Cow::Borrowed),
            name: Cow::Borrowed(name),
            timestamp_ms,
            session_id: self.usual_id(Field::SessionId, text).map(Cow::Borrowed),
            user_id: self.usual_id(Field::UserId, text).map(Cow::Borrowed),
            anonymous_id: self.usual_id(Field::AnonymousId, text).map(Cow::Borrowed),
            source: self.usual_text(Field::Source, text).map(Cow::Borrowed),
            device_type: self.usual_text(Field::DeviceType, text).map(Cow::Borrowed),
            country_code: self.usual_text(Field::CountryCode, text).map(Cow::Borrowed),
            value,
            weight: Weight::default(),
            schema_version: self.usual_text(Field::SchemaVersion, text).map(Cow::Borrowed),
            properties: self.usual_text(Field::Properties, text),
            raw,
            has_extra_fields: self.has_extra_fields,
        })
    }

    /// Returns the name, time and value if the event is typical: it is valid, has no aliases,
    /// weight or escapes, and is not close to any limit.
    #[inline]
    fn usual<'a>(&self, text: &'a str) -> Option<(&'a str, Option<i64>, Option<f64>)> {
        const TEXTS: [Field; 9] = [
            Field::EventId,
            Field::Event,
            Field::SessionId,
            Field::UserId,
            Field::AnonymousId,
            Field::Source,
            Field::DeviceType,
            Field::CountryCode,
            Field::SchemaVersion,
        ];
        const UNUSUAL: [Field; 5] =
            [Field::EventName, Field::Device, Field::Country, Field::Metadata, Field::Weight];
        let [name, timestamp, value, properties] =
            [Field::Event, Field::Timestamp, Field::Value, Field::Properties].map(|f| self.get(f));
        let is_usual = Token::are_short_texts(TEXTS.iter().map(|&f| self.get(f)))
            && Token::are_nothing(UNUSUAL.iter().map(|&f| self.get(f)))
            && name.kind() == Kind::Text
            && name.len() > 0
            && (properties.is_nothing() || properties.kind() == Kind::Object);
        if !is_usual {
            return None;
        }
        let name = name.of(text);
        // If no byte is below space either, the name has no control characters.
        if !is_below_delete(name.as_bytes()) {
            return None;
        }
        let timestamp_ms = match timestamp.kind() {
            Kind::Absent | Kind::Null if self.get(Field::Time).is_nothing() => None,
            Kind::Integer | Kind::Decimal => Some(timestamp::from_number(timestamp.of(text))?),
            Kind::Text => Some(timestamp::from_rfc3339(timestamp.of(text))?),
            _ => return None,
        };
        match value.kind() {
            Kind::Absent | Kind::Null => Some((name, timestamp_ms, None)),
            Kind::Integer | Kind::Decimal => {
                Some((name, timestamp_ms, Some(number::parse(value.of(text)))))
            }
            _ => None,
        }
    }

    /// Reads an id on the fast path. Returns `None` for an empty id.
    #[inline(always)]
    fn usual_id<'a>(&self, field: Field, text: &'a str) -> Option<&'a str> {
        self.usual_text(field, text).filter(|id| !id.is_empty())
    }

    #[inline(always)]
    fn usual_text<'a>(&self, field: Field, text: &'a str) -> Option<&'a str> {
        let token = self.get(field);
        if token.is_nothing() { None } else { Some(token.of(text)) }
    }
}
