//! Extracts the caller in HTTP handlers.

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use tallymesh_protocol::error::{ErrorCode, Problem};

use super::Caller;
use crate::request::problem::HttpProblem;

/// An extractor for the handlers that the router calls.
impl<S: Sync> FromRequestParts<S> for Caller {
    type Rejection = HttpProblem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, HttpProblem> {
        // A missing caller is an error; it never defaults to a caller without restrictions.
        let caller = parts.extensions.get::<Self>().cloned();
        caller.ok_or_else(|| {
            Problem::new(
                ErrorCode::Internal,
                "the request was not authenticated before it reached its handler",
            )
            .into()
        })
    }
}
