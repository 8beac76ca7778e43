//! A typed parameter of a named query. Requests set it in the URL.

use jiff::civil::Date;
use serde::Serialize;
use serde_json::Value;
use tallymesh_protocol::query::request::{Zone, moment};
use tallymesh_protocol::sql::TimeType;
use tallymesh_protocol::time::rfc3339;
use utoipa::ToSchema;

use crate::config::units::Period;

const NAME_BYTES_MAX: usize = 60;
/// Maximum length of the value of a text parameter, in bytes.
const VALUE_BYTES_MAX: usize = 4 << 10;

/// Type of a parameter. `timestamp`: RFC 3339, epoch milliseconds or a date. `interval`: a duration
/// such as `90m`, `24h` or `7d`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = ParameterKind)]
pub enum Kind {
    Text,
    Integer,
    Number,
    Boolean,
    /// RFC 3339, epoch milliseconds, or a date.
    Timestamp,
    Date,
    /// A duration: `90m`, `24h`, `7d`.
    Interval,
}

/// A parameter of a named query.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
#[schema(as = NamedParameter)]
pub struct Parameter {
    /// Name of the parameter, used as `$name` in the query and as a parameter in URLs.
    #[schema(example = "days")]
    pub name: String,
    /// Type of its values.
    #[serde(rename = "type")]
    pub kind: Kind,
    /// Value to use if the request omits the parameter. A parameter without a default is required.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Value, required = false)]
    pub default: Option<Value>,
    /// What the parameter means.
    pub about: String,
}

impl Kind {
    const ALL: [(&'static str, Self); 7] = [
        ("text", Self::Text),
        ("integer", Self::Integer),
        ("number", Self::Number),
        ("boolean", Self::Boolean),
        ("timestamp", Self::Timestamp),
        ("date", Self::Date),
        ("interval", Self::Interval),
    ];

    pub fn as_str(self) -> &'static str {
        Self::ALL.iter().find(|(_, kind)| *kind == self).map_or("text", |(name, _)| name)
    }

    /// The type that a value has in SQL, if it is passed as a text.
    pub fn cast(self) -> Option<TimeType> {
        match self {
            Self::Timestamp => Some(TimeType::Timestamp),
            Self::Date => Some(TimeType::Date),
            Self::Interval => Some(TimeType::Interval),
            Self::Text | Self::Integer | Self::Number | Self::Boolean => None,
        }
    }

    /// # Errors
    /// A message that says which values are valid.
    pub fn value(self, text: &str) -> Result<Value, String> {
        let no = |what: &str| {
            let shown: String = text.chars().take(100).collect();
            format!("`{shown}` is not a valid {}: write {what}", self.as_str())
        };
        match self {
            Self::Text if text.len() > VALUE_BYTES_MAX => {
                Err(format!("it has {} bytes, and may have {VALUE_BYTES_MAX}", text.len()))
            }
            Self::Text => Ok(text.into()),
            Self::Integer => text.parse::<i64>().map(Value::from).map_err(|_| no("a whole number")),
            Self::Number => {
                let number = text.parse::<f64>().ok().filter(|number| number.is_finite());
                number.map(Value::from).ok_or_else(|| no("a number such as 1.5"))
            }
            Self::Boolean => text.parse::<bool>().map(Value::from).map_err(|_| no("true or false")),
            Self::Timestamp => moment("", text, &Zone::utc())
                .map(|ms| rfc3339(ms).into())
                .map_err(|problem| problem.detail),
            Self::Date => text
                .parse::<Date>()
                .map(|date| date.to_string().into())
                .map_err(|_| no("2026-01-31")),
            Self::Interval => {
                let period: Period = text.parse().map_err(|_| no("90m, 24h or 7d"))?;
                Ok(format!("{} seconds", period.duration().as_secs_f64()).into())
            }
        }
    }
}

/// Splits a declaration at the first ` --` outside of a quoted default.
fn split_comment(declared: &str) -> (&str, &str) {
    let (head, _) = declared.split_once(" --").unwrap_or((declared, ""));
    // A default without quotes may contain an apostrophe.
    let is_quoted = head.split_once('=').is_some_and(|(_, it)| it.trim().starts_with('\''));
    let mut is_inside = false;
    for (at, letter) in declared.char_indices() {
        is_inside ^= is_quoted && letter == '\'';
        if !is_inside && let Some(about) = declared[at..].strip_prefix(" --") {
            return (&declared[..at], about);
        }
    }
    (declared, "")
}

impl Parameter {
    /// Parses a declaration such as `days: integer = 30 -- how far back`.
    ///
    /// # Errors
    /// A message that explains how to declare a parameter.
    pub fn read(declared: &str) -> Result<Self, String> {
        let (said, about) = split_comment(declared);
        let (said, default) = said
            .split_once('=')
            .map_or((said, None), |(said, default)| (said, Some(default.trim())));
        let how = "write `-- parameter name: type = default`, and ` -- what it is` behind it";
        let (name, kind) = said
            .split_once(':')
            .map(|(name, kind)| (name.trim(), kind.trim()))
            .ok_or_else(|| format!("`{declared}`: {how}"))?;
        let is_name = |name: &str| {
            name.len() <= NAME_BYTES_MAX
                && name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
                && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
        };
        if !is_name(name) {
            return Err(format!(
                "`{name}` is not a valid name of a parameter: use letters, digits and `_`; {how}"
            ));
        }
        let kind = Kind::ALL
            .iter()
            .find(|(known, _)| *known == kind)
            .map(|(_, kind)| *kind)
            .ok_or_else(|| {
                let all: Vec<&str> = Kind::ALL.iter().map(|(name, _)| *name).collect();
                format!("the parameter `{name}` has no type `{kind}`; there are {}", all.join(", "))
            })?;
        let bare = |text: &str| {
            text.strip_prefix('\'')
                .and_then(|rest| rest.strip_suffix('\''))
                .map(|text| text.replace("''", "'"))
        };
        let default = match default {
            None => None,
            Some(text) if text.eq_ignore_ascii_case("null") => Some(Value::Null),
            Some(text) if text.starts_with('"') => {
                return Err(format!("the default of `{name}`: quote it as in SQL, with '…'"));
            }
            Some(text) => {
                let text = bare(text).unwrap_or_else(|| text.to_owned());
                Some(kind.value(&text).map_err(|why| format!("the default of `{name}`: {why}"))?)
            }
        };
        Ok(Self { name: name.to_owned(), kind, default, about: about.trim().to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn values_of_another_type_are_refused() {
        for (kind, text, value) in [
            (Kind::Text, "7", json!("7")),
            (Kind::Integer, "-7", json!(-7)),
            (Kind::Number, "1.5", json!(1.5)),
            (Kind::Boolean, "true", json!(true)),
            (Kind::Timestamp, "2026-01-31", json!("2026-01-31T00:00:00Z")),
            (Kind::Date, "2026-01-31", json!("2026-01-31")),
            (Kind::Interval, "1h30m", json!("5400 seconds")),
            (Kind::Interval, "1500ms", json!("1.5 seconds")),
        ] {
            assert_eq!(kind.value(text), Ok(value), "{text}");
        }
        for (kind, text) in [
            (Kind::Integer, "7.5"),
            (Kind::Integer, "1; drop table events"),
            (Kind::Number, "inf"),
            (Kind::Boolean, "yes"),
            (Kind::Timestamp, "soon"),
            (Kind::Date, "2026-02-30"),
            (Kind::Interval, "long"),
        ] {
            assert!(kind.value(text).is_err(), "{text}");
        }
        assert!(Kind::Text.value(&"x".repeat(VALUE_BYTES_MAX + 1)).is_err());
    }

    #[test]
    fn a_default_may_be_quoted() {
        let read = |text: &str| Parameter::read(text).expect(text).default;
        assert_eq!(read("a: text = 'it''s null'"), Some(json!("it's null")));
        assert_eq!(read("a: text = 'a -- b' -- what it's for"), Some(json!("a -- b")));
        assert_eq!(read("a: text = NULL"), Some(json!(null)));
        assert!(Parameter::read("a: text = \"web\"").is_err());
        assert_eq!(read("a: text = it's -- a = 'b'"), Some(json!("it's")));
        assert_eq!(
            (read("a: text = ''"), read("a: text = null"), read("a: text")),
            (Some(json!("")), Some(json!(null)), None)
        );
    }
}
