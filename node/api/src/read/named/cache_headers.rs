//! Headers that tell browsers and CDNs how long they may cache an answer.

use std::hash::{DefaultHasher, Hasher};
use std::time::Duration;

use axum::http::header::{CACHE_CONTROL, ETAG, IF_NONE_MATCH, VARY};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::query::answer::Receipt;

/// Maximum age of an answer whose time range has not ended.
const RUNNING_AGE_MAX: Duration = Duration::from_secs(10);

pub struct CacheHeaders {
    /// The entity tag. It is a hash of the numbers, so it is the same on every node.
    tag: HeaderValue,
    control: String,
}

impl CacheHeaders {
    /// Creates the headers. `numbers` is the content that distinguishes one answer from another. It
    /// excludes the times in the receipt, which change with every request. `ttl` is the maximum age
    /// that the client accepts.
    ///
    /// # Errors
    /// Fails if the numbers cannot be serialised, which would be a bug.
    pub fn new(
        numbers: &impl Serialize,
        receipt: &Receipt,
        ttl: Option<Duration>,
    ) -> Result<Self, Problem> {
        let bug = |e: String| Problem::new(ErrorCode::Internal, e);
        let mut hasher = DefaultHasher::new();
        hasher.write(&serde_json::to_vec(numbers).map_err(|e| bug(e.to_string()))?);
        let tag = HeaderValue::from_str(&format!("W/\"{:016x}\"", hasher.finish()))
            .map_err(|e| bug(e.to_string()))?;
        Ok(Self { tag, control: control(ttl, receipt) })
    }

    pub fn is_known(&self, headers: &HeaderMap) -> bool {
        let names_it =
            |known: &str| known.split(',').any(|one| one.trim().as_bytes() == self.tag.as_bytes());
        headers.get_all(IF_NONE_MATCH).iter().filter_map(|known| known.to_str().ok()).any(names_it)
    }

    pub fn not_modified(self) -> Response {
        (StatusCode::NOT_MODIFIED, self.headers()).into_response()
    }

    pub fn with(self, answer: Response) -> Response {
        (self.headers(), answer).into_response()
    }

    fn headers(self) -> [(HeaderName, HeaderValue); 3] {
        let control =
            HeaderValue::from_str(&self.control).unwrap_or(HeaderValue::from_static("no-cache"));
        // The same URL has different answers for different keys.
        [
            (CACHE_CONTROL, control),
            (VARY, HeaderValue::from_static("authorization, x-api-key")),
            (ETAG, self.tag),
        ]
    }
}

/// The remaining time for which the answer may be cached. Without a `ttl`, clients have to
/// revalidate it each time.
fn control(ttl: Option<Duration>, receipt: &Receipt) -> String {
    // An archived file may be restored at any moment.
    let ttl = ttl.filter(|_| receipt.archived.is_empty());
    let Some(ttl) = ttl else { return "no-cache".to_owned() };
    let left = ttl.saturating_sub(Duration::from_millis(receipt.cache_age_ms.unwrap_or(0)));
    let is_over = receipt.watermark.as_ref().is_some_and(|watermark| receipt.to <= *watermark);
    format!("max-age={}", if is_over { left } else { left.min(RUNNING_AGE_MAX) }.as_secs())
}
