//! Event schemas: a versioned subset of JSON Schema for the events of one name, with a mode that
//! says what happens to an event that does not match. Events are never changed because of a schema.
//!
//! [`register`] decides which versions may follow each other, [`check`] compares events with
//! schemas, [`suggest`] derives a schema from existing events, and [`findings`] counts the
//! differences.

pub mod check;
pub mod findings;
pub mod register;
pub mod suggest;

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Number, Value};

use crate::event::parse::Type;

/// A version such as `1.2.0`. A new major version may break compatibility, a new minor version only
/// adds to the schema. 0.0.0 stands for no version yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    pub major: u32,
    pub minor: u32,
    pub patch: u32,
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a version; write for example 1.2.0")]
pub struct BadVersion(String);

/// Also accepts other notations: `v1.2`, `1-0-2`, `2`.
impl FromStr for Version {
    type Err = BadVersion;

    fn from_str(text: &str) -> Result<Self, BadVersion> {
        let bad = || BadVersion(text.chars().take(40).collect());
        let mut numbers = [0; 3];
        for (at, part) in text.trim().trim_start_matches('v').split(['.', '-']).enumerate() {
            *numbers.get_mut(at).ok_or_else(bad)? = part.parse().map_err(|_| bad())?;
        }
        let [major, minor, patch] = numbers;
        Ok(Self { major, minor, patch })
    }
}

impl Serialize for Version {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Version {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// What happens to an event that differs from the schema.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// The event is counted, and its differences are recorded.
    #[default]
    Observe,
    /// Like `Observe`, and the response also warns the sender.
    Warn,
    /// The event is rejected and stored as a dead letter.
    Enforce,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Schema {
    /// The event name that the schema applies to.
    pub event: String,
    #[serde(default)]
    pub version: Version,
    #[serde(default)]
    pub mode: Mode,
    /// Who is responsible for the events.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub owner: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// Rules by property name. Built-in event fields, such as `value`, are listed under their own
    /// names.
    #[serde(default)]
    pub properties: BTreeMap<String, Rule>,
    /// Properties that have to be there. Null counts as missing.
    #[serde(default)]
    pub required: Vec<String>,
    /// Whether events may have properties that the schema does not list.
    #[serde(default = "yes", alias = "additionalProperties")]
    pub additional: bool,
}

fn yes() -> bool {
    true
}

/// Which values are allowed. An empty rule allows everything, and every rule allows null.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default, rename_all = "camelCase")]
pub struct Rule {
    #[serde(rename = "type", with = "one_or_many", skip_serializing_if = "Vec::is_empty")]
    pub types: Vec<Type>,
    #[serde(rename = "enum", skip_serializing_if = "Vec::is_empty")]
    pub choices: Vec<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub minimum: Option<Number>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub maximum: Option<Number>,
    /// Maximum length of a text, in characters.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_length: Option<u32>,
    /// A regular expression that has to match somewhere in the text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pattern: Option<String>,
    /// The rule for each item of a list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub items: Option<Box<Rule>>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub description: String,
}

/// Accepts a single type instead of a list: `"number"` means `["number"]`.
mod one_or_many {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use crate::event::parse::Type;

    #[derive(Deserialize)]
    #[serde(untagged)]
    enum OneOrMany {
        One(Type),
        Many(Vec<Type>),
    }

    pub fn serialize<S: Serializer>(types: &[Type], serializer: S) -> Result<S::Ok, S::Error> {
        match types {
            [one] => one.serialize(serializer),
            many => many.serialize(serializer),
        }
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Type>, D::Error> {
        let types = OneOrMany::deserialize(deserializer).map_err(|_| {
            serde::de::Error::custom(
                "`type` is one of string, number, integer, boolean, array, object, null, or a \
                 list of them",
            )
        })?;
        Ok(match types {
            OneOrMany::One(one) => vec![one],
            OneOrMany::Many(many) => many,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_parsed_in_all_common_forms() {
        let version = |major, minor, patch| Version { major, minor, patch };
        for (text, read) in [
            ("1.2.3", version(1, 2, 3)),
            ("v2", version(2, 0, 0)),
            (" 1-0-2 ", version(1, 0, 2)),
            ("0.1", version(0, 1, 0)),
        ] {
            assert_eq!(text.parse(), Ok(read), "{text}");
        }
        for text in ["", "1.2.3.4", "one", "1.x", "2026-11-28T", "-1"] {
            assert!(text.parse::<Version>().is_err(), "{text}");
        }
        assert!(version(1, 10, 0) > version(1, 9, 9));
    }

    #[test]
    fn a_schema_is_parsed_from_json_schema_and_written_back() {
        let json = r#"{"event":"purchase","version":"1.2.0","mode":"warn","properties":{"amount":{"type":"number","minimum":0},
            "currency":{"type":"string","enum":["EUR","USD"]},"plan":{"type":["string","null"],"maxLength":20}},"required":["amount"],"additionalProperties":false}"#;
        let schema: Schema = serde_json::from_str(json).expect("reads");
        assert_eq!(
            (schema.mode, schema.additional, &schema.properties["plan"].types[..]),
            (Mode::Warn, false, &[Type::String, Type::Null][..])
        );
        let written = serde_json::to_string(&schema).expect("JSON");
        assert_eq!(serde_json::from_str::<Schema>(&written).expect("own JSON"), schema);
        for (wrong, told) in [
            (r#"{"event":"a","properties":{"b":{"type":"text"}}}"#, "one of string"),
            (r#"{"event":"a","properties":{"b":{"$ref":"x"}}}"#, "$ref"),
            (r#"{"event":"a","version":"new"}"#, "1.2.0"),
        ] {
            let error = serde_json::from_str::<Schema>(wrong).expect_err(wrong).to_string();
            assert!(error.contains(told), "{error}");
        }
    }
}
