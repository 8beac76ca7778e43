//! Helpers for all handlers: query strings, and answers in JSON.

use axum::extract::Query;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, Uri};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use tallymesh_protocol::error::{ErrorCode, Problem, nearest};

use super::HttpProblem;

/// Decodes the query string. The parameter `key` is left out, because it only authenticates the
/// request.
///
/// # Errors
/// 400 if it cannot be decoded.
pub fn query_pairs(uri: &Uri) -> Result<Vec<(String, String)>, Problem> {
    let Query(mut pairs) = Query::<Vec<(String, String)>>::try_from_uri(uri).map_err(|e| {
        Problem::new(
            ErrorCode::BadRequest,
            format!("the query string is not valid: {}", e.body_text()),
        )
    })?;
    pairs.retain(|(name, _)| name != "key");
    Ok(pairs)
}

/// Refuses unknown parameters.
///
/// # Errors
/// 422 with the most similar known name.
pub fn check_names<const N: usize>(
    pairs: &[(String, String)],
    known: [&str; N],
) -> Result<(), Problem> {
    match pairs.iter().find(|(name, _)| !known.contains(&name.as_str())) {
        None => Ok(()),
        Some((name, _)) => {
            let detail =
                format!("there is no parameter `{name}` here; there are {}", known.join(", "));
            Err(Problem::new(ErrorCode::BadParameter, detail)
                .field(name.as_str())
                .did_you_mean(nearest(name, known)))
        }
    }
}

/// The value of a parameter that may occur only once.
///
/// # Errors
/// 422 if it occurs twice.
pub fn once<'a>(pairs: &'a [(String, String)], name: &str) -> Result<Option<&'a str>, Problem> {
    let mut values = pairs.iter().filter(|(n, _)| n == name).map(|(_, value)| value.as_str());
    let value = values.next();
    match values.next() {
        None => Ok(value),
        Some(_) => {
            Err(Problem::new(ErrorCode::BadParameter, format!("`{name}` occurs twice")).field(name))
        }
    }
}

/// Reads `dry_run`, for a request that has no other parameter.
///
/// # Errors
/// 422 for another parameter, or for a value such as `1`, which must not be taken for false.
pub fn is_dry_run(uri: &Uri) -> Result<bool, Problem> {
    let pairs = query_pairs(uri)?;
    check_names(&pairs, ["dry_run"])?;
    once(&pairs, "dry_run")?.map_or(Ok(false), str::parse).map_err(|_| {
        Problem::new(ErrorCode::BadParameter, "`dry_run` is `true` or `false`").field("dry_run")
    })
}

pub fn json(value: &impl Serialize) -> Response {
    match serde_json::to_vec(value) {
        Ok(body) => {
            ([(CONTENT_TYPE, HeaderValue::from_static("application/json"))], body).into_response()
        }
        Err(e) => {
            HttpProblem::from(Problem::new(ErrorCode::Internal, e.to_string())).into_response()
        }
    }
}
