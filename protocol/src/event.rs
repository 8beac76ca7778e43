//! Defines `Event`, an event that has been parsed and checked but still borrows its texts from the
//! request body, and `Rejection`, which says why an event was not accepted.
//!
//! [`parse`] creates an `Event` from bytes, and [`encode`](crate::encode) turns events into the
//! batches for the shards ([`batch`]).

pub mod batch;
pub mod body;
pub mod parse;
pub mod person;
pub(crate) mod prefetch;
pub mod raw;
pub mod visitor;

use std::borrow::Cow;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::weight::Weight;

/// Why an event was rejected. Codes are a stable part of the API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RejectCode {
    NotAnObject,
    BadJson,
    MissingField,
    WrongType,
    BadName,
    BadValue,
    BadTimestamp,
    Future,
    Expired,
    TooLarge,
    TooDeep,
    UnknownSchema,
    NotAllowed,
    SchemaMismatch,
}

impl RejectCode {
    pub const ALL: [RejectCode; 14] = [
        Self::NotAnObject,
        Self::BadJson,
        Self::MissingField,
        Self::WrongType,
        Self::BadName,
        Self::BadValue,
        Self::BadTimestamp,
        Self::Future,
        Self::Expired,
        Self::TooLarge,
        Self::TooDeep,
        Self::UnknownSchema,
        Self::NotAllowed,
        Self::SchemaMismatch,
    ];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::NotAnObject => "not_an_object",
            Self::BadJson => "bad_json",
            Self::MissingField => "missing_field",
            Self::WrongType => "wrong_type",
            Self::BadName => "bad_name",
            Self::BadValue => "bad_value",
            Self::BadTimestamp => "bad_timestamp",
            Self::Future => "future",
            Self::Expired => "expired",
            Self::TooLarge => "too_large",
            Self::TooDeep => "too_deep",
            Self::UnknownSchema => "unknown_schema",
            Self::NotAllowed => "not_allowed",
            Self::SchemaMismatch => "schema_mismatch",
        }
    }
}

/// Why an event was rejected. The reason is returned to the sender and stored with the event as a
/// dead letter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Rejection {
    /// A machine-readable reason code.
    pub code: RejectCode,
    /// The field with the error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub field: Option<String>,
    /// What is wrong with the event, and what to do about it.
    pub detail: String,
}

impl Rejection {
    pub fn new(code: RejectCode, field: Option<&str>, detail: impl Into<String>) -> Self {
        Self { code, field: field.map(str::to_owned), detail: detail.into() }
    }
}

/// A valid event. Texts are unescaped. Null and absent fields are both `None`, and so are empty
/// ids.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Event<'a> {
    pub event_id: Option<Cow<'a, str>>,
    pub name: Cow<'a, str>,
    /// Event time in UTC milliseconds. `None` if the time of arrival should be used.
    pub timestamp_ms: Option<i64>,
    pub session_id: Option<Cow<'a, str>>,
    pub user_id: Option<Cow<'a, str>>,
    /// Identifies a device or browser while the user is not known.
    pub anonymous_id: Option<Cow<'a, str>>,
    pub source: Option<Cow<'a, str>>,
    pub device_type: Option<Cow<'a, str>>,
    pub country_code: Option<Cow<'a, str>>,
    /// A finite number.
    pub value: Option<f64>,
    pub weight: Weight,
    pub schema_version: Option<Cow<'a, str>>,
    /// The `properties` object as it was received (valid JSON, `{` to `}`), if there is one.
    pub properties: Option<&'a str>,
    /// The complete event as it was received (valid JSON). Unknown top-level fields are looked up
    /// here.
    pub raw: &'a str,
    /// Whether `raw` has top-level fields that are not in the schema. They count as properties.
    pub has_extra_fields: bool,
}

impl<'a> Event<'a> {
    /// The three default dimensions, in key order.
    pub fn default_dimensions(&self) -> [Option<&str>; 3] {
        [self.source.as_deref(), self.device_type.as_deref(), self.country_code.as_deref()]
    }
}
