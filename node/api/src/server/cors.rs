//! CORS (cross-origin requests) for web pages that have an API key. Such a page may use its key
//! from any origin, unless the key is restricted to certain origins. Cookies are never read, so a
//! page cannot act with the rights of its visitor.
//!
//! Routes that receive events or profiles have their own rules (`write/ingest.rs`):
//! `http.cors_origins` lists the origins whose pages may send, and by default (`*`) all may. Where
//! no key is required, only origins that it lists by name may read (`read.rs`).

use axum::extract::Request;
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, ORIGIN, VARY,
};
use axum::http::{HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};

const METHODS: HeaderValue = HeaderValue::from_static("GET, POST, PUT, DELETE");
const EXPOSED: HeaderValue =
    HeaderValue::from_static("x-request-id,retry-after,etag,tallymesh-receipt,tallymesh-cursor");
/// The `Vary` header, as the CORS layer of the routes for events sets it.
pub const VARIES: HeaderValue = HeaderValue::from_static("origin, access-control-request-headers");
/// Seconds for which browsers cache a preflight response.
const MAX_AGE: HeaderValue = HeaderValue::from_static("3600");

/// Answers a preflight request. Browsers send those without the key, so the key is only checked
/// with the request itself.
pub fn preflight(request: &Request, route: Option<&str>) -> Option<Response> {
    let headers = request.headers();
    let origin = headers.get(ORIGIN)?;
    let asks =
        request.method() == Method::OPTIONS && headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD);
    // These routes accept events from web pages and have their own CORS rules.
    if !asks || route.is_none_or(|route| ["/v1/events", "/events", "/v1/profiles"].contains(&route))
    {
        return None;
    }
    let mut response = StatusCode::NO_CONTENT.into_response();
    let out = response.headers_mut();
    out.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
    out.insert(ACCESS_CONTROL_ALLOW_METHODS, METHODS);
    if let Some(wanted) = headers.get(ACCESS_CONTROL_REQUEST_HEADERS) {
        out.insert(ACCESS_CONTROL_ALLOW_HEADERS, wanted.clone());
    }
    out.insert(ACCESS_CONTROL_MAX_AGE, MAX_AGE);
    out.insert(VARY, VARIES);
    Some(response)
}

/// Allows the requesting page to read the response, unless the route has set its own CORS headers.
pub fn allow_reading(response: &mut Response, origin: HeaderValue) {
    let headers = response.headers_mut();
    if headers.contains_key(ACCESS_CONTROL_ALLOW_ORIGIN) {
        return;
    }
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, EXPOSED);
    headers.append(VARY, HeaderValue::from_static("origin"));
}
