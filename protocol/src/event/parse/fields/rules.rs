//! The rules for every field, and the error messages if an event violates one.

pub(crate) mod cloud;

use std::borrow::Cow;

use super::Fields;
use crate::event::parse::field::Field;
use crate::event::parse::property::{find, name_of, scalar_text};
use crate::event::parse::token::{Kind, Token, text_of};
use crate::event::parse::{bounded, number, timestamp};
use crate::event::{Event, RejectCode, Rejection};
use crate::limits::{EVENT_ID_BYTES_MAX, EVENT_NAME_BYTES_MAX, IDENTITY_BYTES_MAX};
use crate::weight::Weight;

/// Builds an event by applying every rule.
#[inline(never)]
pub(crate) fn event<'a>(
    fields: &Fields,
    text: &'a str,
    raw: &'a str,
) -> Result<Event<'a>, Rejection> {
    let read = Reader { fields, text };
    if read.is_nameless()
        && let Some(envelope) = cloud::Envelope::of(fields, text)
    {
        return cloud::event(&envelope, fields, text, raw);
    }
    let metadata = match fields.get(Field::Metadata).kind() {
        Kind::Absent => [Token::default(); 2],
        _ => read.metadata()?,
    };
    Ok(Event {
        event_id: read.event_id(fields.get(Field::EventId), Field::EventId.name())?,
        name: read.name()?,
        timestamp_ms: read.timestamp()?,
        session_id: read.identity(Field::SessionId)?,
        user_id: read.identity(Field::UserId)?,
        anonymous_id: read.identity(Field::AnonymousId)?,
        source: read.dimension(Field::Source, metadata[0]),
        device_type: read.dimension(Field::DeviceType, fields.get(Field::Device)),
        country_code: read.dimension(Field::CountryCode, fields.get(Field::Country)),
        value: read.value()?,
        weight: read.weight()?,
        schema_version: read.dimension(Field::SchemaVersion, metadata[1]),
        properties: read.properties()?,
        raw,
        has_extra_fields: fields.has_extra_fields(),
    })
}

/// Name of a JSON type in error messages.
fn kind_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Absent => "nothing",
        Kind::Null => "null",
        Kind::True | Kind::False => "a boolean",
        Kind::Integer => "a whole number",
        Kind::Decimal => "a number with a fraction or an exponent",
        Kind::Text | Kind::Escaped => "a string",
        Kind::Array => "an array",
        Kind::Object => "an object",
    }
}

#[cold]
fn wrong_type(name: &str, wanted: &str, token: Token) -> Rejection {
    Rejection::new(
        RejectCode::WrongType,
        Some(name),
        format!("`{name}` must be {wanted}, not {}", kind_name(token.kind())),
    )
}

#[cold]
pub(crate) fn too_long(code: RejectCode, name: &str, bytes: usize, limit: usize) -> Rejection {
    Rejection::new(code, Some(name), format!("`{name}` is {bytes} bytes long, at most {limit}"))
}

/// Checks an event name.
pub(crate) fn checked_name<'a>(name: Cow<'a, str>, field: &str) -> Result<Cow<'a, str>, Rejection> {
    if name.is_empty() {
        return Err(Rejection::new(
            RejectCode::BadName,
            Some(field),
            format!("`{field}` is empty"),
        ));
    }
    if name.len() > EVENT_NAME_BYTES_MAX {
        return Err(too_long(RejectCode::BadName, field, name.len(), EVENT_NAME_BYTES_MAX));
    }
    if name.chars().any(char::is_control) {
        return Err(Rejection::new(
            RejectCode::BadName,
            Some(field),
            format!("`{field}` has control characters"),
        ));
    }
    Ok(name)
}

/// Reads fields according to their rules.
pub(crate) struct Reader<'f, 'a> {
    pub fields: &'f Fields,
    pub text: &'a str,
}

impl<'a> Reader<'_, 'a> {
    /// Reads a string. Null and absent are `None`.
    pub fn string(&self, token: Token, name: &str) -> Result<Option<Cow<'a, str>>, Rejection> {
        match token.kind() {
            Kind::Absent | Kind::Null => Ok(None),
            _ => match text_of(token, self.text) {
                Some(text) => Ok(Some(text)),
                None => Err(wrong_type(name, "a string", token)),
            },
        }
    }

    fn is_nameless(&self) -> bool {
        self.fields.get(Field::Event).is_nothing() && self.fields.get(Field::EventName).is_nothing()
    }

    /// Reads an id: text, or an integer as text. 17 and 17.0 are the same id, because tables with
    /// missing values turn integers into 17.0. Null, absent and empty are `None`.
    fn id(
        &self,
        token: Token,
        name: &str,
        bytes_max: usize,
    ) -> Result<Option<Cow<'a, str>>, Rejection> {
        let id = match token.kind() {
            Kind::Absent | Kind::Null => return Ok(None),
            Kind::Integer => Cow::Borrowed(token.of(self.text)),
            Kind::Decimal => match token.of(self.text).split_once('.') {
                Some((whole, fraction)) if fraction.bytes().all(|b| b == b'0') => {
                    Cow::Borrowed(whole)
                }
                _ => return Err(wrong_type(name, "a string or a whole number", token)),
            },
            _ => text_of(token, self.text)
                .ok_or_else(|| wrong_type(name, "a string or a whole number", token))?,
        };
        if id.len() > bytes_max {
            return Err(too_long(RejectCode::BadValue, name, id.len(), bytes_max));
        }
        Ok((!id.is_empty()).then_some(id))
    }

    pub fn event_id(&self, token: Token, name: &str) -> Result<Option<Cow<'a, str>>, Rejection> {
        self.id(token, name, EVENT_ID_BYTES_MAX)
    }

    fn name(&self) -> Result<Cow<'a, str>, Rejection> {
        let event = self.string(self.fields.get(Field::Event), Field::Event.name())?;
        let (name, field) =
            match self.string(self.fields.get(Field::EventName), Field::EventName.name())? {
                None => (event, Field::Event.name()),
                Some(alias) => match event {
                    None => (Some(alias), Field::EventName.name()),
                    Some(event) if event == alias => (Some(event), Field::Event.name()),
                    Some(_) => {
                        let detail = "`event` and `event_name` differ: send one of them";
                        return Err(Rejection::new(
                            RejectCode::BadName,
                            Some(Field::EventName.name()),
                            detail,
                        ));
                    }
                },
            };
        match name {
            Some(name) => checked_name(name, field),
            None => Err(Rejection::new(
                RejectCode::MissingField,
                Some(Field::Event.name()),
                "`event` is required",
            )),
        }
    }

    /// Reads the timestamp, or one of its aliases if it is null or absent.
    pub fn timestamp(&self) -> Result<Option<i64>, Rejection> {
        let token = self.fields.get(Field::Timestamp);
        if !token.is_nothing() {
            return time(token, self.text, Field::Timestamp.name());
        }
        match self.fields.get(Field::Time) {
            other if other.is_nothing() => Ok(None),
            other => time(other, self.text, &name_of(self.text, other)),
        }
    }

    pub fn identity(&self, field: Field) -> Result<Option<Cow<'a, str>>, Rejection> {
        self.id(self.fields.get(field), field.name(), IDENTITY_BYTES_MAX)
    }

    /// Reads a dimension, or its alias if it has no value. Numbers and booleans become their JSON
    /// text, arrays and objects null.
    pub fn dimension(&self, field: Field, alias: Token) -> Option<Cow<'a, str>> {
        scalar_text(self.fields.get(field), self.text)
            .or_else(|| scalar_text(alias, self.text))
            .map(bounded)
    }

    pub fn value(&self) -> Result<Option<f64>, Rejection> {
        self.number(Field::Value)
    }

    pub fn weight(&self) -> Result<Weight, Rejection> {
        let Some(number) = self.number(Field::Weight)? else { return Ok(Weight::default()) };
        Weight::of(number).ok_or_else(|| {
            let name = Field::Weight.name();
            let detail = format!(
                "`{name}` is how many events this one stands for: 0.000001 to 1000000, not \
                 {number}"
            );
            Rejection::new(RejectCode::BadValue, Some(name), detail)
        })
    }

    /// Reads a number, which may be in quotes. Null, absent and empty are `None`.
    fn number(&self, field: Field) -> Result<Option<f64>, Rejection> {
        let token = self.fields.get(field);
        match token.kind() {
            Kind::Absent | Kind::Null => Ok(None),
            Kind::Integer | Kind::Decimal => Ok(Some(number::parse(token.of(self.text)))),
            _ => match text_of(token, self.text) {
                Some(text) if text.trim_ascii().is_empty() => Ok(None),
                Some(text) => match number::from_text(&text) {
                    Some(number) => Ok(Some(number)),
                    None => Err(wrong_type(
                        field.name(),
                        "a number (12.5, without unit, comma or spaces)",
                        token,
                    )),
                },
                None => Err(wrong_type(field.name(), "a number", token)),
            },
        }
    }

    fn properties(&self) -> Result<Option<&'a str>, Rejection> {
        let token = self.fields.get(Field::Properties);
        match token.kind() {
            Kind::Absent | Kind::Null => Ok(None),
            Kind::Object => Ok(Some(token.of(self.text))),
            Kind::Array if is_empty_array(token, self.text) => Ok(None),
            _ => Err(wrong_type(Field::Properties.name(), "an object", token)),
        }
    }

    /// Returns the tokens of `source` and `schema_version` in `_metadata`.
    #[cold]
    fn metadata(&self) -> Result<[Token; 2], Rejection> {
        let token = self.fields.get(Field::Metadata);
        match token.kind() {
            Kind::Null => Ok([Token::default(); 2]),
            Kind::Object => {
                let mut found = [Token::default(); 2];
                find(self.text, token, &["source", "schema_version"], &mut found);
                Ok(found)
            }
            Kind::Array if is_empty_array(token, self.text) => Ok([Token::default(); 2]),
            _ => Err(wrong_type(Field::Metadata.name(), "an object", token)),
        }
    }
}

/// Whether the token is an empty array, which is how PHP writes an empty map.
fn is_empty_array(token: Token, text: &str) -> bool {
    token.of(text)[1..].trim_ascii_start().starts_with(']')
}

/// Reads a time from a field with any name. Returns `None` for null.
pub(crate) fn time(token: Token, text: &str, name: &str) -> Result<Option<i64>, Rejection> {
    let sent = match token.kind() {
        Kind::Absent | Kind::Null => return Ok(None),
        Kind::Integer | Kind::Decimal => Cow::Borrowed(token.of(text)),
        _ => text_of(token, text)
            .ok_or_else(|| wrong_type(name, "an RFC 3339 string or a number", token))?,
    };
    let time = if matches!(token.kind(), Kind::Integer | Kind::Decimal) {
        timestamp::from_number(&sent)
    } else {
        timestamp::from_text(&sent)
    };
    match time {
        Some(_) => Ok(time),
        None => {
            let shown: String = sent.chars().take(SHOWN_CHARS_MAX).collect();
            let detail =
                format!("`{name}` is not a valid time (`{shown}`): {}", timestamp::likely(&sent));
            Err(Rejection::new(RejectCode::BadTimestamp, Some(name), detail))
        }
    }
}

/// Number of characters of a rejected value that are shown.
const SHOWN_CHARS_MAX: usize = 40;
