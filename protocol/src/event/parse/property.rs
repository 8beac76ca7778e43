//! Reads the properties of an event that metric definitions need, all in a single pass over its
//! text.

mod each;
mod flat;

use std::borrow::Cow;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::field::{Field, is_time_name};
use super::scan::Scanner;
use super::token::{Kind, Token, text_of};
use super::{number, timestamp};
use crate::event::Event;
use crate::event::visitor::Visitor;
use crate::limits::JSON_DEPTH_MAX;
pub use each::each_member;
pub use flat::{PropertyNames, PropertySigner};

/// Finds the members with these names in the valid object at `object` of `text`. If a name occurs
/// twice, the last member wins.
pub(super) fn find<N: AsRef<str>>(text: &str, object: Token, names: &[N], found: &mut [Token]) {
    visit(text, object.start(), |key, value| {
        if let Some(i) = names.iter().position(|n| n.as_ref() == key) {
            found[i] = value;
        }
    });
}

/// Returns a token for the event's top-level object, which spans all of `text`.
pub(super) fn whole(text: &str) -> Token {
    Token::new(Kind::Object, text.find('{').unwrap_or_default(), text.len())
}

/// Returns the name of the top-level member whose value is the token `value`.
pub(super) fn name_of(text: &str, value: Token) -> String {
    let mut name = String::new();
    visit(text, whole(text).start(), |key, other| {
        if other == value {
            key.clone_into(&mut name);
        }
    });
    name
}

/// Passes the members of the object at `at` to `member`.
fn visit(text: &str, at: usize, mut member: impl FnMut(&str, Token)) {
    let Some(mut scanner) = Scanner::new(text, at) else { return };
    // The text is valid JSON, so the scan ends at the end of the object.
    let _ = scanner.members(JSON_DEPTH_MAX, |key, value| {
        match key.kind() {
            Kind::Text => member(key.of(text), value),
            _ => member(&text_of(key, text)?, value),
        }
        Some(())
    });
}

#[derive(Clone, Copy, Debug, Default)]
struct Found {
    token: Token,
    /// Whether the property is a top-level field of the event, and not a member of its
    /// `properties`.
    is_extra: bool,
}

/// Reads properties by name. One reader can be used for many events without allocating for each.
#[derive(Debug, Default)]
pub struct PropertyReader {
    tokens: Vec<Token>,
    found: Vec<Found>,
}

impl PropertyReader {
    /// Looks up the names in the event's `properties`, and otherwise among its unknown top-level
    /// fields. The other methods then take the index of a name and **the same event**.
    pub fn read<N: AsRef<str>>(&mut self, names: &[N], event: &Event<'_>) {
        self.tokens.clear();
        self.tokens.resize(names.len(), Token::default());
        if let Some(properties) = event.properties {
            find(properties, Token::default(), names, &mut self.tokens);
        }
        self.found.clear();
        self.found.extend(self.tokens.iter().map(|&token| Found { token, is_extra: false }));
        if event.has_extra_fields && self.found.iter().any(|f| f.token.kind() == Kind::Absent) {
            let found = &mut self.found;
            visit(event.raw, 0, |key, value| {
                if Field::of(key.as_bytes()).is_none()
                    && let Some(i) = names.iter().position(|n| n.as_ref() == key)
                    && (found[i].is_extra || found[i].token.kind() == Kind::Absent)
                {
                    found[i] = Found { token: value, is_extra: true };
                }
            });
        }
    }

    /// Returns a property as text: strings unchanged, numbers and booleans as their JSON text.
    /// `None` for null, arrays, objects and missing properties.
    pub fn text<'e>(&self, index: usize, event: &Event<'e>) -> Option<Cow<'e, str>> {
        let (token, text) = self.get(index, event)?;
        scalar_text(token, text)
    }

    /// Returns a property as a number, which may have been sent in quotes. `None` for anything
    /// else.
    pub fn number(&self, index: usize, event: &Event<'_>) -> Option<f64> {
        let (token, text) = self.get(index, event)?;
        match token.kind() {
            Kind::Integer | Kind::Decimal => Some(number::parse(token.of(text))),
            _ => number::from_text(&text_of(token, text)?),
        }
    }

    fn get<'e>(&self, index: usize, event: &Event<'e>) -> Option<(Token, &'e str)> {
        let found = self.found.get(index)?;
        let text = if found.is_extra { event.raw } else { event.properties? };
        Some((found.token, text))
    }
}

/// Writes all of an event's properties, as metrics see them, into one JSON object, and returns
/// whether there are any. Data about the visitor comes first, then unknown top-level fields, and
/// `properties` last, because JSON readers use the last of several equal names.
pub(crate) fn write_properties(
    event: &Event<'_>,
    visitor: Option<&Visitor>,
    out: &mut Vec<u8>,
) -> bool {
    let own = event.properties.unwrap_or_default();
    if !event.has_extra_fields && visitor.is_none() {
        out.extend_from_slice(own.as_bytes());
        return !own.is_empty();
    }
    let (begin, text) = (out.len(), event.raw);
    out.push(b'{');
    for (name, known) in visitor.into_iter().flat_map(|visitor| visitor.properties(event)) {
        if out.len() > begin + 1 {
            out.push(b',');
        }
        ["\"", name, "\":", &Value::from(known).to_string()]
            .iter()
            .for_each(|part| out.extend_from_slice(part.as_bytes()));
    }
    if let Some(mut scanner) =
        Scanner::new(text, whole(text).start()).filter(|_| event.has_extra_fields)
    {
        // The text was validated when the event was parsed.
        let _ = scanner.members(JSON_DEPTH_MAX, |key, value| {
            let is_known = match key.kind() {
                Kind::Text => Field::of(key.of(text).as_bytes()).is_some(),
                _ => Field::of(text_of(key, text)?.as_bytes()).is_some(),
            };
            // In a CloudEvent, the properties object is one of the fields.
            if !is_known && !std::ptr::eq(value.of(text), own) {
                if out.len() > begin + 1 {
                    out.push(b',');
                }
                let written = if matches!(value.kind(), Kind::Text | Kind::Escaped) {
                    value.quoted(text)
                } else {
                    value.of(text)
                };
                [key.quoted(text), ":", written]
                    .iter()
                    .for_each(|part| out.extend_from_slice(part.as_bytes()));
            }
            Some(())
        });
    }
    let inner = own
        .strip_prefix('{')
        .and_then(|own| own.strip_suffix('}'))
        .unwrap_or_default()
        .trim_ascii();
    if !inner.is_empty() && out.len() > begin + 1 {
        out.push(b',');
    }
    out.extend_from_slice(inner.as_bytes());
    out.push(b'}');
    let has_any = out.len() > begin + 2;
    if !has_any {
        out.truncate(begin);
    } else if let Some(visitor) = visitor.filter(|_| text.contains("null")) {
        fill_nulls(event, visitor, begin, out);
    }
    has_any
}

/// Repeats data about the visitor at the end of the object that begins at `begin`, where the event
/// has null for it. Metrics have counted the event by that data.
fn fill_nulls(event: &Event<'_>, visitor: &Visitor, begin: usize, out: &mut Vec<u8>) {
    // Short names such as `os` are part of many words.
    let is_quoted = |(at, name): (usize, &str)| {
        event.raw[..at].ends_with('"') && event.raw[at + name.len()..].starts_with('"')
    };
    let is_named = |name: &str| event.raw.match_indices(name).any(is_quoted);
    for (name, known) in visitor.properties(event).filter(|(name, _)| is_named(name)) {
        let mut is_null = false;
        each_member(std::str::from_utf8(&out[begin..]).unwrap_or_default(), |key, value, _| {
            is_null = if key == name { value == Member::Null } else { is_null };
        });
        if is_null {
            out.pop();
            out.extend_from_slice(format!(",\"{name}\":{}}}", Value::from(known)).as_bytes());
        }
    }
}

pub(super) fn scalar_text(token: Token, text: &str) -> Option<Cow<'_, str>> {
    match token.kind() {
        Kind::True | Kind::False | Kind::Integer | Kind::Decimal => {
            Some(Cow::Borrowed(token.of(text)))
        }
        _ => text_of(token, text),
    }
}

/// The `value` field as JSON text.
pub(super) fn value_text<'e>(event: &Event<'e>) -> Option<Cow<'e, str>> {
    // A stored event does not keep the original text of its value.
    if event.raw.is_empty() {
        return event.value.map(|value| Cow::Owned(value.to_string()));
    }
    let mut last = Token::default();
    visit(event.raw, 0, |key, value| {
        if Field::of(key.as_bytes()) == Some(Field::Value) {
            last = value;
        }
    });
    scalar_text(last, event.raw)
}

/// A value of an event, for checking it against a schema.
#[derive(Clone, Debug, PartialEq)]
pub enum Member<'a> {
    Null,
    Boolean(bool),
    /// JSON text, and whether it is an integer.
    Number(&'a str, bool),
    Text(Cow<'a, str>),
    /// The JSON text of the array. `Object` holds JSON text too.
    Array(&'a str),
    Object(&'a str),
}

impl<'a> Member<'a> {
    fn of(token: Token, text: &'a str) -> Self {
        match token.kind() {
            Kind::Absent | Kind::Null => Self::Null,
            Kind::True => Self::Boolean(true),
            Kind::False => Self::Boolean(false),
            Kind::Integer => Self::Number(token.of(text), true),
            Kind::Decimal => {
                Self::Number(token.of(text), number::parse(token.of(text)).fract() == 0.0)
            }
            Kind::Text | Kind::Escaped => Self::Text(text_of(token, text).unwrap_or_default()),
            Kind::Array => Self::Array(token.of(text)),
            Kind::Object => Self::Object(token.of(text)),
        }
    }

    /// Creates a member from a parsed value, with `json` as its text.
    pub fn of_value(value: &'a Value, json: &'a str) -> Self {
        match value {
            Value::Null => Self::Null,
            Value::Bool(is_true) => Self::Boolean(*is_true),
            Value::Number(number) => {
                Self::Number(json, number.as_f64().is_some_and(|number| number.fract() == 0.0))
            }
            Value::String(text) => Self::Text(Cow::Borrowed(text)),
            Value::Array(_) => Self::Array(json),
            Value::Object(_) => Self::Object(json),
        }
    }

    pub fn kind(&self) -> Type {
        match self {
            Self::Null => Type::Null,
            Self::Boolean(_) => Type::Boolean,
            Self::Number(_, true) => Type::Integer,
            Self::Number(_, false) => Type::Number,
            Self::Text(_) => Type::String,
            Self::Array(_) => Type::Array,
            Self::Object(_) => Type::Object,
        }
    }

    pub fn number(&self) -> Option<f64> {
        if let Self::Number(text, _) = self { Some(number::parse(text)) } else { None }
    }

    pub fn is(&self, other: &Value) -> bool {
        match (self, other) {
            (Self::Text(text), Value::String(other)) => text == other,
            (Self::Boolean(is_true), Value::Bool(other)) => is_true == other,
            (Self::Number(..), Value::Number(other)) => self.number() == other.as_f64(),
            (Self::Array(json) | Self::Object(json), _) => {
                serde_json::from_str::<Value>(json).is_ok_and(|value| value == *other)
            }
            _ => false,
        }
    }

    pub fn json(&self) -> Cow<'a, str> {
        match self {
            Self::Null => Cow::Borrowed("null"),
            Self::Boolean(is_true) => Cow::Borrowed(if *is_true { "true" } else { "false" }),
            Self::Number(json, _) | Self::Array(json) | Self::Object(json) => Cow::Borrowed(*json),
            Self::Text(text) => Cow::Owned(Value::from(&**text).to_string()),
        }
    }

    /// Returns the first `chars` characters of the value's JSON text.
    pub fn shown(&self, chars: usize) -> String {
        self.json().chars().take(chars).collect()
    }
}

/// Names of the attributes in the envelope of a CloudEvent.
const ENVELOPE: [&str; 8] =
    ["specversion", "type", "id", "time", "data", "datacontenttype", "dataschema", "subject"];

/// Passes all fields and properties of an event to `member`, including unknown top-level fields.
/// The second argument says whether it is a field of the schema.
pub fn members(event: &Event<'_>, mut member: impl FnMut(&str, bool, Member<'_>)) {
    visit(event.raw, 0, |name, value| match Field::of(name.as_bytes()) {
        Some(Field::Properties | Field::Metadata) => {}
        field => member(
            name,
            field.is_some() || is_time_name(name.as_bytes()) || ENVELOPE.contains(&name),
            Member::of(value, event.raw),
        ),
    });
    if let Some(properties) = event.properties {
        visit(properties, 0, |name, value| member(name, false, Member::of(value, properties)));
    }
}

/// Whether the schema has a top-level field with this name.
pub fn is_field(name: &str) -> bool {
    Field::of(name.as_bytes()).is_some() || is_time_name(name.as_bytes())
}

/// The field that a top-level member stands for, if its name is an alias.
pub fn field_of_alias(name: &str) -> Option<&'static str> {
    let field = match Field::of(name.as_bytes()) {
        Some(Field::EventName) => Field::Event,
        Some(Field::Device) => Field::DeviceType,
        Some(Field::Country) => Field::CountryCode,
        Some(Field::Time) | None if is_time_name(name.as_bytes()) => Field::Timestamp,
        _ => return None,
    };
    Some(field.name())
}

/// Finds a member that looks like a time in an event that has no timestamp, as a hint for the
/// sender. Returns its name, as `properties.<name>` if it is a property, and its text. This guess
/// is never used for counting.
pub fn likely_time<'e>(event: &Event<'e>) -> Option<(String, &'e str)> {
    let of = |text: &'e str, prefix: &str| {
        let mut found = None;
        visit(text, 0, |name, value| {
            let sent = value.of(text);
            let may_be = match value.kind() {
                Kind::Text => {
                    timestamp::begins_with_a_day(sent)
                        || (is_called_time(name)
                            && sent.len() >= 8
                            && sent.contains(|c: char| c.is_ascii_digit()))
                }
                Kind::Integer | Kind::Decimal => is_called_time(name) && number::parse(sent) >= 1e8,
                _ => false,
            };
            if found.is_none() && may_be {
                found = Some((format!("{prefix}{name}"), sent));
            }
        });
        found
    };
    of(event.raw, "").or_else(|| of(event.properties?, "properties."))
}

/// Whether one of the words in a name suggests a time: `created_at`, `eventDate` and `ts`, but not
/// `format` or `candidate`.
fn is_called_time(name: &str) -> bool {
    const WORDS: [&str; 9] =
        ["time", "timestamp", "datetime", "date", "at", "ts", "created", "epoch", "when"];
    let mut words = String::with_capacity(name.len() + 4);
    let mut after_small = false;
    for letter in name.chars() {
        if after_small && letter.is_ascii_uppercase() {
            words.push(' ');
        }
        after_small = letter.is_ascii_lowercase();
        words.push(if letter.is_ascii_alphanumeric() { letter.to_ascii_lowercase() } else { ' ' });
    }
    words.split(' ').any(|word| WORDS.contains(&word))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Type {
    String,
    Number,
    Integer,
    Boolean,
    Array,
    Object,
    Null,
}

impl Type {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::String => "string",
            Self::Number => "number",
            Self::Integer => "integer",
            Self::Boolean => "boolean",
            Self::Array => "array",
            Self::Object => "object",
            Self::Null => "null",
        }
    }
}
