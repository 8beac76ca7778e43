//! Reads events in the format CloudEvents 1.0, as JSON. They are recognised by their member
//! `specversion`, not by a content type.
//!
//! - `type` becomes the event name, and `time` the event time.
//! - `id` is only unique within `source`, so both together become the event id.
//! - `data` contains the properties. A member of it that is named like one of our fields counts as
//!   that field.
//!
//! The sender did not write `data` for us. So a `value` in it that is not a number stays a
//! property, a `weight` is not taken as the event's weight, and a `timestamp` is only used if the
//! event has no time.

use std::borrow::Cow;

use super::{Reader, checked_name, time};
use crate::event::parse::field::Field;
use crate::event::parse::fields::Fields;
use crate::event::parse::property::{find, whole};
use crate::event::parse::token::{Kind, Token};
use crate::event::{Event, RejectCode, Rejection};

/// Positions of the CloudEvents attributes that correspond to differently named fields of our
/// events.
pub(crate) struct Envelope {
    kind: Token,
    id: Token,
    time: Token,
    data: Token,
}

impl Envelope {
    pub fn of(fields: &Fields, text: &str) -> Option<Self> {
        if !fields.has_extra_fields() {
            return None;
        }
        let mut found = [Token::default(); 5];
        find(text, whole(text), &["specversion", "type", "id", "time", "data"], &mut found);
        let [version, kind, id, time, data] = found;
        (!version.is_nothing()).then_some(Self { kind, id, time, data })
    }
}

pub(crate) fn event<'a>(
    envelope: &Envelope,
    fields: &Fields,
    text: &'a str,
    raw: &'a str,
) -> Result<Event<'a>, Rejection> {
    let properties = (envelope.data.kind() == Kind::Object).then(|| envelope.data.of(text));
    let inner = crate::event::parse::checked_fields(properties.unwrap_or("{}"))?;
    let (outer, data) =
        (Reader { fields, text }, Reader { fields: &inner, text: properties.unwrap_or("{}") });
    let Some(name) = outer.string(envelope.kind, "type")? else {
        return Err(Rejection::new(
            RejectCode::MissingField,
            Some("type"),
            "a CloudEvent has a `type`: it is the event's name",
        ));
    };
    let source = outer.dimension(Field::Source, Token::default());
    let (id, own_id) = (
        outer.event_id(envelope.id, "id")?,
        outer.event_id(fields.get(Field::EventId), Field::EventId.name())?,
    );
    let identity = |field: Field| -> Result<_, Rejection> {
        Ok(data.identity(field)?.or(outer.identity(field)?))
    };
    let dimension = |field: Field, alias: Field| {
        data.dimension(field, inner.get(alias))
            .or_else(|| outer.dimension(field, fields.get(alias)))
    };
    let name = checked_name(name, "type")?;
    let timestamp_ms = match time(envelope.time, text, "time")?.or(outer.timestamp()?) {
        None => data.timestamp()?,
        known => known,
    };
    Ok(Event {
        event_id: id
            .map(|id| Cow::Owned(format!("{}\n{id}", source.as_deref().unwrap_or_default())))
            .or(own_id),
        name,
        timestamp_ms,
        session_id: identity(Field::SessionId)?,
        user_id: identity(Field::UserId)?,
        anonymous_id: identity(Field::AnonymousId)?,
        source: data.dimension(Field::Source, Token::default()).or(source),
        device_type: dimension(Field::DeviceType, Field::Device),
        country_code: dimension(Field::CountryCode, Field::Country),
        value: data.value().unwrap_or_default().or(outer.value()?),
        // The `weight` in `data` is not used, because it usually is the weight of a product.
        weight: outer.weight()?,
        schema_version: dimension(Field::SchemaVersion, Field::SchemaVersion),
        properties,
        raw,
        has_extra_fields: true,
    })
}
