//! The reference parser for request bodies. It uses serde_json, keeps everything in memory, and
//! ignores speed.

use std::collections::BTreeMap;

use serde_json::value::RawValue;
use serde_json::{Map, Value};
use tallymesh_protocol::cardinality::OTHER;
use tallymesh_protocol::error::ErrorCode;
use tallymesh_protocol::event::body::{BodyFormat, BodyLimits};
use tallymesh_protocol::event::{Event, RejectCode as Code};
use tallymesh_protocol::limits::{
    DIMENSION_BYTES_MAX, EVENT_ID_BYTES_MAX, EVENT_NAME_BYTES_MAX, IDENTITY_BYTES_MAX,
    JSON_DEPTH_MAX, REJECTED_BYTES_KEPT,
};

use super::odd::number_in_text;
use super::{odd, times};

/// The fields of an event, as owned values.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Facts {
    pub event_id: Option<String>,
    pub name: String,
    pub timestamp_ms: Option<i64>,
    pub session_id: Option<String>,
    pub user_id: Option<String>,
    pub anonymous_id: Option<String>,
    pub source: Option<String>,
    pub device_type: Option<String>,
    pub country_code: Option<String>,
    /// The bit pattern of the `f64` value.
    pub value: Option<u64>,
    /// The weight, in millionths.
    pub weight: u64,
    pub schema_version: Option<String>,
    pub properties: Option<String>,
    pub raw: String,
    pub has_extra_fields: bool,
}

impl Facts {
    pub fn of(event: &Event<'_>) -> Self {
        let owned = |text: &Option<std::borrow::Cow<'_, str>>| text.as_deref().map(str::to_owned);
        Self {
            event_id: owned(&event.event_id),
            name: event.name.clone().into_owned(),
            timestamp_ms: event.timestamp_ms,
            session_id: owned(&event.session_id),
            user_id: owned(&event.user_id),
            anonymous_id: owned(&event.anonymous_id),
            source: owned(&event.source),
            device_type: owned(&event.device_type),
            country_code: owned(&event.country_code),
            value: event.value.map(f64::to_bits),
            weight: event.weight.millionths(),
            schema_version: owned(&event.schema_version),
            properties: event.properties.map(str::to_owned),
            raw: event.raw.to_owned(),
            has_extra_fields: event.has_extra_fields,
        }
    }
}

#[derive(Debug)]
pub(super) enum Expected {
    Items(Vec<Result<Facts, (Code, Vec<u8>)>>),
    /// The whole body is refused, with one of these codes.
    Refused(Vec<ErrorCode>),
}

pub(super) fn expect(format: BodyFormat, limits: BodyLimits, body: &[u8]) -> Expected {
    let body = body.strip_prefix(b"\xEF\xBB\xBF").unwrap_or(body);
    let items = match format {
        BodyFormat::NdJson => lines(body),
        BodyFormat::Text if is_lines(body, limits.event_bytes_max) => lines(body),
        BodyFormat::Json | BodyFormat::Text => match array(body) {
            Ok(items) => items,
            // The item limit may be exceeded before the error is reached.
            Err(code) => return Expected::Refused(vec![code, ErrorCode::TooManyEvents]),
        },
    };
    if items.is_empty() && format == BodyFormat::NdJson {
        return Expected::Refused(vec![ErrorCode::EmptyBody]);
    }
    if items.len() > limits.events_max as usize {
        return Expected::Refused(vec![ErrorCode::TooManyEvents]);
    }
    Expected::Items(items.into_iter().map(|item| one(item, limits)).collect())
}

fn lines(body: &[u8]) -> Vec<&[u8]> {
    let lines = body.split(|&b| b == b'\n').map(|line| {
        let start = line.iter().position(|b| !b" \t\r".contains(b)).unwrap_or(line.len());
        let line = &line[start..];
        line.strip_suffix(b"\r").unwrap_or(line)
    });
    lines.filter(|line| !line.is_empty()).collect()
}

fn array(body: &[u8]) -> Result<Vec<&[u8]>, ErrorCode> {
    if body.iter().all(|b| b" \t\r\n".contains(b)) {
        return Err(ErrorCode::EmptyBody);
    }
    whole_list(body).or_else(|| odd::list_with_bad_items(body, is_json)).ok_or(ErrorCode::BadJson)
}

/// The items of a body that is valid JSON as a whole.
fn whole_list(body: &[u8]) -> Option<Vec<&[u8]>> {
    let text = std::str::from_utf8(body).ok()?;
    let plain = plain(text);
    let items: Vec<&RawValue> = if text.trim_start_matches([' ', '\t', '\r', '\n']).starts_with('[')
    {
        serde_json::from_str(&plain).ok()?
    } else {
        vec![serde_json::from_str(&plain).ok()?]
    };
    let place = |item: &RawValue| item.get().as_ptr() as usize - plain.as_ptr() as usize;
    Some(items.into_iter().map(|item| &body[place(item)..place(item) + item.get().len()]).collect())
}

/// Replaces invalid numbers by valid ones of the same length, so that the positions of items stay
/// the same.
fn plain(text: &str) -> String {
    odd::replaced(text, |length| format!("0.{}", "0".repeat(length - 2)))
}

fn is_json(item: &[u8]) -> bool {
    std::str::from_utf8(item)
        .is_ok_and(|text| serde_json::from_str::<&RawValue>(&plain(text)).is_ok())
}

/// Whether the text has one event per line. The first line decides: it has to be a complete object.
fn is_lines(body: &[u8], event_bytes_max: usize) -> bool {
    let start = body.iter().position(|b| !b" \t\r\n".contains(b)).unwrap_or(body.len());
    let Some(end) =
        body[start..].iter().position(|&b| b == b'\n').filter(|&end| end <= event_bytes_max)
    else {
        return false;
    };
    let line = &body[start..start + end];
    let (mut depth, mut in_string, mut at) = (0, false, 0);
    while at < line.len() && line[0] == b'{' {
        match line[at] {
            b'\\' if in_string => at += 1,
            b'"' => in_string = !in_string,
            b'{' | b'[' if !in_string => depth += 1,
            b'}' | b']' if !in_string => depth -= 1,
            _ => {}
        }
        at += 1;
        if depth == 0 {
            return line[at..].trim_ascii().is_empty();
        }
    }
    false
}

fn one(item: &[u8], limits: BodyLimits) -> Result<Facts, (Code, Vec<u8>)> {
    if item.len() > limits.event_bytes_max {
        return Err((
            Code::TooLarge,
            item[..limits.event_bytes_max.min(REJECTED_BYTES_KEPT)].to_vec(),
        ));
    }
    let text = std::str::from_utf8(item).map_err(|_| (Code::BadJson, item.to_vec()))?;
    let depth = limits.depth.min(JSON_DEPTH_MAX);
    // If these values are all that is wrong, the event is accepted without them.
    let (mut text, mut outcome) = match event(text, depth) {
        Err(Code::BadJson) => {
            let replaced = odd::replaced(text, |_| "null".to_owned());
            let outcome = event(&replaced, depth);
            (replaced, outcome)
        }
        outcome => (text.to_owned(), outcome),
    };
    for field in ["value", "properties"] {
        if outcome == Err(Code::WrongType) {
            text = odd::without_misfit(&text, field);
            outcome = match event(&text, depth) {
                Err(Code::BadJson) => Err(Code::WrongType),
                outcome => outcome,
            };
        }
    }
    outcome.map_err(|code| (code, item.to_vec()))
}

pub(super) fn members(text: &str) -> Result<BTreeMap<String, &RawValue>, Code> {
    serde_json::from_str(text).map_err(|_| Code::BadJson)
}

fn event(raw: &str, depth: usize) -> Result<Facts, Code> {
    if nesting(raw) > depth {
        return Err(Code::TooDeep);
    }
    let value: Value = serde_json::from_str(raw).map_err(|_| Code::BadJson)?;
    let object = value.as_object().ok_or(Code::NotAnObject)?;
    let read = Object { object, received: members(raw)?, text: raw };
    if read.get("event").is_none()
        && read.get("event_name").is_none()
        && read.get("specversion").is_some()
    {
        return cloud_event(&read, raw);
    }
    let metadata = read.map("_metadata")?;
    let event_id = read.id("event_id", EVENT_ID_BYTES_MAX)?;
    let name = match (text(read.get("event"))?, text(read.get("event_name"))?) {
        (None, None) => return Err(Code::MissingField),
        (Some(name), Some(alias)) if name != alias => return Err(Code::BadName),
        (Some(name), _) | (None, Some(name)) => checked_name(name)?,
    };
    let of_metadata = |key: &str| metadata.as_ref().and_then(|metadata| metadata.scalar(key));
    Ok(Facts {
        event_id,
        name,
        timestamp_ms: read.timestamp()?,
        session_id: read.id("session_id", IDENTITY_BYTES_MAX)?,
        user_id: read.id("user_id", IDENTITY_BYTES_MAX)?,
        anonymous_id: read.id("anonymous_id", IDENTITY_BYTES_MAX)?,
        source: read.scalar("source").or_else(|| of_metadata("source")),
        device_type: read.scalar("device_type").or_else(|| read.scalar("device")),
        country_code: read.scalar("country_code").or_else(|| read.scalar("country")),
        value: read.number("value")?,
        weight: read.weight()?,
        schema_version: read.scalar("schema_version").or_else(|| of_metadata("schema_version")),
        properties: read.map("properties")?.map(|_| read.received["properties"].get().to_owned()),
        raw: raw.trim_matches([' ', '\t', '\r', '\n']).to_owned(),
        has_extra_fields: object.keys().any(|key| !KNOWN.contains(&key.as_str())),
    })
}

fn cloud_event(outer: &Object<'_>, raw: &str) -> Result<Facts, Code> {
    let data = match outer.get("data") {
        Some(Value::Object(object)) => {
            let text = outer.received["data"].get();
            Object { object, received: members(text)?, text }
        }
        _ => Object { object: &Map::new(), received: BTreeMap::new(), text: "{}" },
    };
    let name = text(outer.get("type"))?.ok_or(Code::MissingField)?;
    let source = outer.scalar("source");
    let (id, own_id) =
        (outer.id("id", EVENT_ID_BYTES_MAX)?, outer.id("event_id", EVENT_ID_BYTES_MAX)?);
    let either = |names: [&str; 2]| {
        [&data, outer].iter().find_map(|of| of.scalar(names[0]).or_else(|| of.scalar(names[1])))
    };
    // The fields are checked in this order.
    let name = checked_name(name)?;
    let timestamp_ms = match outer.time("time")?.or(outer.timestamp()?) {
        Some(time) => Some(time),
        None => data.timestamp()?,
    };
    let identity = |key: &str| {
        let inner = data.id(key, IDENTITY_BYTES_MAX)?;
        let other = outer.id(key, IDENTITY_BYTES_MAX)?;
        Ok(inner.or(other))
    };
    Ok(Facts {
        event_id: id
            .map(|id| format!("{}\n{id}", source.as_deref().unwrap_or_default()))
            .or(own_id),
        name,
        timestamp_ms,
        session_id: identity("session_id")?,
        user_id: identity("user_id")?,
        anonymous_id: identity("anonymous_id")?,
        source: data.scalar("source").or(source),
        device_type: either(["device_type", "device"]),
        country_code: either(["country_code", "country"]),
        value: data.number("value").ok().flatten().or(outer.number("value")?),
        weight: outer.weight()?,
        schema_version: either(["schema_version", "schema_version"]),
        properties: outer
            .get("data")
            .filter(|data| data.is_object())
            .map(|_| outer.received["data"].get().to_owned()),
        raw: raw.trim_matches([' ', '\t', '\r', '\n']).to_owned(),
        has_extra_fields: true,
    })
}

fn checked_name(name: String) -> Result<String, Code> {
    if name.is_empty() || name.len() > EVENT_NAME_BYTES_MAX || name.chars().any(char::is_control) {
        Err(Code::BadName)
    } else {
        Ok(name)
    }
}

fn time_of(sent: &RawValue) -> Result<Option<i64>, Code> {
    let time = match serde_json::from_str(sent.get()) {
        Ok(Value::String(text)) => times::of_any_text(&text),
        Ok(Value::Number(_)) => times::of_number(sent.get()),
        _ => return Err(Code::WrongType),
    };
    time.map(Some).ok_or(Code::BadTimestamp)
}

/// An object with the text of its members.
struct Object<'v> {
    object: &'v Map<String, Value>,
    received: BTreeMap<String, &'v RawValue>,
    text: &'v str,
}

impl Object<'_> {
    /// Null counts as absent.
    fn get(&self, key: &str) -> Option<&Value> {
        self.object.get(key).filter(|value| !value.is_null())
    }

    fn scalar(&self, key: &str) -> Option<String> {
        let text = match self.get(key)? {
            Value::String(text) => text.clone(),
            Value::Number(_) | Value::Bool(_) => self.received[key].get().to_owned(),
            _ => return None,
        };
        Some(if text.len() > DIMENSION_BYTES_MAX { OTHER.to_owned() } else { text })
    }

    fn id(&self, key: &str, bytes_max: usize) -> Result<Option<String>, Code> {
        let id = match self.get(key) {
            Some(Value::Number(_)) => {
                let sent = self.received[key].get();
                let whole = sent.split('.').next().unwrap_or_default();
                if sent.contains(['e', 'E'])
                    || sent[whole.len()..].chars().any(|c| c != '.' && c != '0')
                {
                    return Err(Code::WrongType);
                }
                Some(whole.to_owned())
            }
            value => text(value)?,
        };
        if id.as_ref().is_some_and(|id| id.len() > bytes_max) {
            Err(Code::BadValue)
        } else {
            Ok(id.filter(|id| !id.is_empty()))
        }
    }

    fn time(&self, key: &str) -> Result<Option<i64>, Code> {
        self.get(key).map_or(Ok(None), |_| time_of(self.received[key]))
    }

    fn timestamp(&self) -> Result<Option<i64>, Code> {
        if self.get("timestamp").is_some() {
            return self.time("timestamp");
        }
        let is_time = |key: &str| {
            let plain = key.replace(['_', '-'], "").to_ascii_lowercase();
            let is_name = ["@timestamp", "timestamp", "eventtime", "eventtimestamp", "occurredat"]
                .contains(&plain.as_str());
            key.len() <= 16 && key != "timestamp" && is_name
        };
        // Of several members with the same name, the last one that is not null wins.
        let members =
            serde_json::from_str::<Members<'_>>(self.text).map_or(Vec::new(), |members| members.0);
        members
            .iter()
            .rfind(|(key, value)| is_time(key) && value.get() != "null")
            .map_or(Ok(None), |(_, value)| time_of(value))
    }

    /// Returns the weight, in millionths.
    fn weight(&self) -> Result<u64, Code> {
        match self.number("weight")?.map(f64::from_bits) {
            None => Ok(1_000_000),
            Some(weight) if (0.000_001..=1_000_000.0).contains(&weight) => {
                Ok((weight * 1e6).round() as u64)
            }
            Some(_) => Err(Code::BadValue),
        }
    }

    /// Returns a numeric member as the bit pattern of an `f64`.
    fn number(&self, key: &str) -> Result<Option<u64>, Code> {
        let value = match self.get(key) {
            None => return Ok(None),
            // The standard library rounds to the nearest double.
            Some(Value::Number(_)) => self.received[key].get().parse().ok(),
            Some(Value::String(text)) if text.trim_ascii().is_empty() => return Ok(None),
            Some(Value::String(text)) => number_in_text(text),
            Some(_) => None,
        };
        value.map(|value: f64| Some(value.to_bits())).ok_or(Code::WrongType)
    }

    /// Returns a member that is an object. An empty list counts as absent, because PHP writes empty
    /// objects that way.
    fn map(&self, key: &str) -> Result<Option<Object<'_>>, Code> {
        match self.get(key) {
            None => Ok(None),
            Some(Value::Array(list)) if list.is_empty() => Ok(None),
            Some(Value::Object(object)) => {
                let text = self.received[key].get();
                Ok(Some(Object { object, received: members(text)?, text }))
            }
            Some(_) => Err(Code::WrongType),
        }
    }
}

fn text(value: Option<&Value>) -> Result<Option<String>, Code> {
    match value {
        None => Ok(None),
        Some(Value::String(text)) => Ok(Some(text.clone())),
        Some(_) => Err(Code::WrongType),
    }
}

/// All members in order, including several of the same name.
struct Members<'a>(Vec<(String, &'a RawValue)>);

impl<'de: 'a, 'a> serde::Deserialize<'de> for Members<'a> {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct All;
        impl<'de> serde::de::Visitor<'de> for All {
            type Value = Vec<(String, &'de RawValue)>;
            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("an object")
            }
            fn visit_map<A: serde::de::MapAccess<'de>>(
                self,
                mut map: A,
            ) -> Result<Self::Value, A::Error> {
                let mut members = Vec::new();
                while let Some(member) = map.next_entry()? {
                    members.push(member);
                }
                Ok(members)
            }
        }
        deserializer.deserialize_map(All).map(Members)
    }
}

pub(super) const KNOWN: [&str; 17] = [
    "event_id",
    "event",
    "event_name",
    "timestamp",
    "session_id",
    "user_id",
    "anonymous_id",
    "source",
    "device_type",
    "device",
    "country_code",
    "country",
    "value",
    "weight",
    "schema_version",
    "properties",
    "_metadata",
];

fn nesting(raw: &str) -> usize {
    let (mut depth, mut deepest, mut in_string) = (0usize, 0, false);
    let mut bytes = raw.bytes();
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' if in_string => drop(bytes.next()),
            b'"' => in_string = !in_string,
            b'[' | b'{' if !in_string => depth += 1,
            b']' | b'}' if !in_string => depth = depth.saturating_sub(1),
            _ => {}
        }
        deepest = deepest.max(depth);
    }
    deepest
}
