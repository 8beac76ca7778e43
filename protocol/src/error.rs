//! The errors that clients see: a small, closed set (RFC 9457, `application/problem+json`).

use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::limits::{ARCHIVED_RETRY_AFTER_MS, RETRY_AFTER_MS};

/// The words by which an archived file is recognised. Only the text of its error comes through from
/// older nodes and from the SQL engine.
const WAS_ARCHIVED: &str = " was archived: bring it back with ";

/// A machine-readable error code. Codes are a stable part of the API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ErrorCode {
    EmptyBody,
    BadJson,
    BadEncoding,
    BadRequest,
    UriTooLong,
    HeadTooLarge,
    AllRejected,
    TooManyEvents,
    BodyTooLarge,
    UnsupportedMediaType,
    UnsupportedEncoding,
    RequestTimeout,
    Unauthorized,
    Forbidden,
    NotFound,
    MethodNotAllowed,
    UnknownMetric,
    UnknownDimension,
    BadParameter,
    BadRange,
    BadTimeZone,
    TooManyPoints,
    TooManyCells,
    GrainUnavailable,
    Overloaded,
    RateLimited,
    QueryTimeout,
    QueryCancelled,
    Conflict,
    ShardUnavailable,
    WriteNotVisible,
    PartlyDurable,
    ShuttingDown,
    DiskFull,
    StorageFailed,
    Internal,
}

impl ErrorCode {
    /// All error codes, ordered by HTTP status.
    pub const ALL: [Self; 36] = [
        Self::EmptyBody,
        Self::BadJson,
        Self::BadEncoding,
        Self::BadRequest,
        Self::Unauthorized,
        Self::Forbidden,
        Self::NotFound,
        Self::UnknownMetric,
        Self::MethodNotAllowed,
        Self::RequestTimeout,
        Self::QueryCancelled,
        Self::Conflict,
        Self::TooManyEvents,
        Self::BodyTooLarge,
        Self::UriTooLong,
        Self::UnsupportedMediaType,
        Self::UnsupportedEncoding,
        Self::AllRejected,
        Self::UnknownDimension,
        Self::BadParameter,
        Self::BadRange,
        Self::BadTimeZone,
        Self::TooManyPoints,
        Self::TooManyCells,
        Self::GrainUnavailable,
        Self::Overloaded,
        Self::RateLimited,
        Self::HeadTooLarge,
        Self::Internal,
        Self::ShardUnavailable,
        Self::WriteNotVisible,
        Self::PartlyDurable,
        Self::ShuttingDown,
        Self::StorageFailed,
        Self::QueryTimeout,
        Self::DiskFull,
    ];

    /// Returns the code as it appears in a problem's `code` field and after the `#` of its `type`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::EmptyBody => "empty_body",
            Self::BadJson => "bad_json",
            Self::BadEncoding => "bad_encoding",
            Self::BadRequest => "bad_request",
            Self::Unauthorized => "unauthorized",
            Self::Forbidden => "forbidden",
            Self::NotFound => "not_found",
            Self::UnknownMetric => "unknown_metric",
            Self::MethodNotAllowed => "method_not_allowed",
            Self::RequestTimeout => "request_timeout",
            Self::QueryCancelled => "query_cancelled",
            Self::Conflict => "conflict",
            Self::TooManyEvents => "too_many_events",
            Self::BodyTooLarge => "body_too_large",
            Self::UriTooLong => "uri_too_long",
            Self::UnsupportedMediaType => "unsupported_media_type",
            Self::UnsupportedEncoding => "unsupported_encoding",
            Self::AllRejected => "all_rejected",
            Self::UnknownDimension => "unknown_dimension",
            Self::BadParameter => "bad_parameter",
            Self::BadRange => "bad_range",
            Self::BadTimeZone => "bad_time_zone",
            Self::TooManyPoints => "too_many_points",
            Self::TooManyCells => "too_many_cells",
            Self::GrainUnavailable => "grain_unavailable",
            Self::Overloaded => "overloaded",
            Self::RateLimited => "rate_limited",
            Self::HeadTooLarge => "head_too_large",
            Self::Internal => "internal",
            Self::ShardUnavailable => "shard_unavailable",
            Self::WriteNotVisible => "write_not_visible",
            Self::PartlyDurable => "partly_durable",
            Self::ShuttingDown => "shutting_down",
            Self::StorageFailed => "storage_failed",
            Self::QueryTimeout => "query_timeout",
            Self::DiskFull => "disk_full",
        }
    }

    /// HTTP status.
    pub const fn status(self) -> u16 {
        match self {
            Self::EmptyBody | Self::BadJson | Self::BadEncoding | Self::BadRequest => 400,
            Self::Unauthorized => 401,
            Self::Forbidden => 403,
            Self::NotFound | Self::UnknownMetric => 404,
            Self::MethodNotAllowed => 405,
            Self::RequestTimeout => 408,
            // Not a status that clients retry automatically: the query was cancelled on purpose.
            Self::QueryCancelled => 409,
            Self::Conflict => 412,
            Self::TooManyEvents | Self::BodyTooLarge => 413,
            Self::UriTooLong => 414,
            Self::UnsupportedMediaType | Self::UnsupportedEncoding => 415,
            Self::AllRejected
            | Self::UnknownDimension
            | Self::BadParameter
            | Self::BadRange
            | Self::BadTimeZone
            | Self::TooManyPoints
            | Self::TooManyCells
            | Self::GrainUnavailable => 422,
            Self::Overloaded | Self::RateLimited => 429,
            Self::HeadTooLarge => 431,
            Self::Internal => 500,
            Self::ShardUnavailable
            | Self::WriteNotVisible
            | Self::PartlyDurable
            | Self::ShuttingDown
            | Self::StorageFailed => 503,
            Self::QueryTimeout => 504,
            Self::DiskFull => 507,
        }
    }

    /// Whether the same request may succeed later without a change.
    pub const fn is_retryable(self) -> bool {
        matches!(self.status(), 408 | 429 | 503 | 504 | 507)
    }

    /// Returns a one-line, human-readable title, which is the same for every problem with this
    /// code.
    pub const fn title(self) -> &'static str {
        match self {
            Self::EmptyBody => "the request has no body",
            Self::BadJson => "the body is not JSON",
            Self::BadEncoding => "the body cannot be decoded",
            Self::BadRequest => "the request cannot be understood",
            Self::UriTooLong => "the address of the request is too long",
            Self::HeadTooLarge => "the head of the request is too large",
            Self::AllRejected => "every event was rejected",
            Self::TooManyEvents => "too many events in one request",
            Self::BodyTooLarge => "the body is too large",
            Self::UnsupportedMediaType => "unsupported content type",
            Self::UnsupportedEncoding => "unsupported content encoding",
            Self::RequestTimeout => "the request did not arrive in time",
            Self::Unauthorized => "this needs a key",
            Self::Forbidden => "permission denied",
            Self::NotFound => "not found",
            Self::MethodNotAllowed => "method not allowed here",
            Self::UnknownMetric => "unknown metric",
            Self::UnknownDimension => "unknown dimension",
            Self::BadParameter => "a parameter is not valid",
            Self::BadRange => "the time range is not valid",
            Self::BadTimeZone => "unknown time zone",
            Self::TooManyPoints => "the step is too fine for the range",
            Self::TooManyCells => "the answer would be too large",
            Self::GrainUnavailable => "this resolution is no longer stored",
            Self::Overloaded => "the node is busy",
            Self::RateLimited => "this client exceeds its limit",
            Self::QueryTimeout => "the query took too long",
            Self::QueryCancelled => "the query was cancelled",
            Self::Conflict => "another request changed it first",
            Self::ShardUnavailable => "a shard cannot be reached",
            Self::WriteNotVisible => "the token's write is not visible yet",
            Self::PartlyDurable => "only part of the batch was made durable",
            Self::ShuttingDown => "the node is shutting down",
            Self::DiskFull => "the disk is nearly full",
            Self::StorageFailed => "a shard stopped after a storage error",
            Self::Internal => "internal error",
        }
    }
}

/// A position in a text. The first character is at line 1, column 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Position {
    #[schema(minimum = 1)]
    pub line: u32,
    #[schema(minimum = 1)]
    pub column: u32,
}

/// An error (RFC 9457).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, thiserror::Error, ToSchema)]
#[error("{title}: {detail}")]
pub struct Problem {
    /// Link to the explanation of `code`, relative to this node.
    // `about:blank` would not help anybody.
    #[serde(rename = "type")]
    #[schema(example = "/docs#bad_parameter")]
    pub kind: String,
    /// A short summary, the same for every error with this code.
    pub title: String,
    /// The HTTP status.
    #[schema(minimum = 400, maximum = 599)]
    pub status: u16,
    /// What is wrong with this request, and what to do about it.
    pub detail: String,
    /// A machine-readable error code.
    pub code: ErrorCode,
    /// Id of the request, as in the `X-Request-Id` header. Absent if the error is one of several
    /// results.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub request_id: Option<String>,
    /// The parameter or field with the error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub field: Option<String>,
    /// The limit that was exceeded, in the unit given in `detail`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub limit: Option<u64>,
    /// Position of the error in the input, such as a formula or a statement.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub position: Option<Position>,
    /// The most similar known name, if something was misspelled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub did_you_mean: Option<String>,
    /// A `step` that would work instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, example = "1h")]
    pub suggested_step: Option<String>,
    /// How long to wait before retrying, in milliseconds. The `Retry-After` header gives the same
    /// delay in whole seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub retry_after_ms: Option<u64>,
    /// Length of the part of `detail` that every caller may read, in bytes. What follows are names
    /// that were not part of the request ([`Self::naming`]), and restricted callers must not see
    /// them.
    #[serde(skip)]
    pub names_from: Option<NonZeroU32>,
}

impl Problem {
    pub fn new(code: ErrorCode, detail: impl Into<String>) -> Self {
        Self {
            kind: format!("/docs#{}", code.as_str()),
            title: code.title().to_owned(),
            status: code.status(),
            detail: detail.into(),
            code,
            request_id: None,
            field: None,
            limit: None,
            position: None,
            did_you_mean: None,
            suggested_step: None,
            retry_after_ms: None,
            names_from: None,
        }
    }

    /// The problem for data that cannot be read now, with a pause that suits the cause.
    pub fn unreadable(detail: impl Into<String>) -> Self {
        let problem = Self::new(ErrorCode::ShardUnavailable, detail);
        let pause_ms = if problem.is_archived() { ARCHIVED_RETRY_AFTER_MS } else { RETRY_AFTER_MS };
        problem.retry_after_ms(pause_ms)
    }

    /// Whether the cause is an archived file, so that no retry helps until somebody restores it.
    pub fn is_archived(&self) -> bool {
        self.code == ErrorCode::ShardUnavailable && self.detail.contains(WAS_ARCHIVED)
    }

    /// The text for people. It leaves out the title where that would blame a healthy shard.
    pub fn message(&self) -> String {
        if self.is_archived() { self.detail.clone() } else { self.to_string() }
    }

    /// Appends text to the detail that names things the request did not mention, such as other
    /// metrics or properties.
    #[must_use]
    pub fn naming(mut self, more: &str) -> Self {
        self.names_from =
            self.names_from.or(u32::try_from(self.detail.len()).ok().and_then(NonZeroU32::new));
        self.detail.push_str(more);
        self
    }

    /// Removes the text added by `naming`, for callers that may only see part of the data.
    #[must_use]
    pub fn for_part(mut self) -> Self {
        if self.names_from.is_some() || self.code == ErrorCode::UnknownMetric {
            self.did_you_mean = None;
        }
        if let Some(from) = self.names_from.take() {
            self.detail.truncate(self.detail.floor_char_boundary(from.get() as usize));
        }
        self
    }

    #[must_use]
    pub fn field(mut self, field: impl Into<String>) -> Self {
        self.field = Some(field.into());
        self
    }

    #[must_use]
    pub fn limit(mut self, limit: u64) -> Self {
        self.limit = Some(limit);
        self
    }

    #[must_use]
    pub fn at(mut self, position: Option<Position>) -> Self {
        self.position = position;
        self
    }

    #[must_use]
    pub fn did_you_mean(mut self, guess: Option<String>) -> Self {
        self.did_you_mean = guess;
        self
    }

    #[must_use]
    pub fn retry_after_ms(mut self, ms: u64) -> Self {
        self.retry_after_ms = Some(ms);
        self
    }
}

/// Returns the candidate that is most similar to `asked`, if `asked` could be a typo for it. Never
/// returns `asked` itself.
pub fn nearest<'a>(asked: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<String> {
    candidates
        .into_iter()
        .map(|c| (strsim::damerau_levenshtein(asked, c), c))
        .filter(|(distance, c)| (1..=1 + c.chars().count() / 4).contains(distance))
        .min()
        .map(|(_, c)| c.to_owned())
}

#[cfg(test)]
mod tests {
    use utoipa::PartialSchema;

    use super::*;

    #[test]
    fn a_suggestion_is_similar_and_not_the_same_word() {
        assert_eq!(nearest("page_veiw", ["signup", "page_view"]).as_deref(), Some("page_view"));
        assert_eq!(nearest("after", ["after", "signup"]), None);
        assert_eq!(nearest("after", ["after", "afters"]).as_deref(), Some("afters"));
    }

    #[test]
    fn restricted_callers_get_no_suggestions_of_other_names() {
        let problem = Problem::new(ErrorCode::UnknownDimension, "no event says `é`")
            .naming("; some say plan")
            .naming(", team");
        let told = problem.did_you_mean(Some("plan".to_owned()));
        assert_eq!(told.detail, "no event says `é`; some say plan, team");
        let part = told.for_part();
        assert_eq!((part.detail.as_str(), &part.did_you_mean), ("no event says `é`", &None));
        let slip = Problem::new(ErrorCode::BadParameter, "`agg=cuont`")
            .did_you_mean(Some("count".to_owned()));
        assert_eq!(slip.clone().for_part(), slip, "words of the interface are nobody's secret");
        let metric =
            Problem::new(ErrorCode::UnknownMetric, "`a`").did_you_mean(Some("ab".to_owned()));
        assert_eq!(metric.for_part().did_you_mean, None);
    }

    #[test]
    fn every_error_code_is_listed_under_its_wire_name() {
        let schema = serde_json::to_value(ErrorCode::schema()).expect("JSON");
        let mut derived: Vec<&str> = schema["enum"]
            .as_array()
            .expect("an enumeration")
            .iter()
            .filter_map(|v| v.as_str())
            .collect();
        let mut listed = ErrorCode::ALL.map(ErrorCode::as_str);
        derived.sort_unstable();
        listed.sort_unstable();
        assert_eq!(derived, listed);
        assert!(
            ErrorCode::ALL.iter().all(|c| serde_json::to_value(c).expect("JSON") == c.as_str())
        );
        assert!(ErrorCode::ALL.is_sorted_by_key(|c| c.status()));
    }
}
