//! Handlers that answer queries, once or continuously.

pub(super) mod events;
pub(super) mod iceberg;
pub(super) mod journeys;
pub(super) mod legacy;
pub(super) mod live;
pub(super) mod named;
pub(super) mod prometheus;
pub(super) mod queries;
pub(super) mod query;
pub(super) mod sql;
pub(super) mod tail;

use std::time::Duration;

use axum::http::{HeaderName, HeaderValue, Method};
use tower_http::cors::{AllowHeaders, AllowOrigin, CorsLayer};
use utoipa_axum::router::OpenApiRouter;

use super::AppState;
use super::problem::method_not_allowed;

/// The header that has nginx pass on each part of a response at once.
const UNBUFFERED: (HeaderName, &str) = (HeaderName::from_static("x-accel-buffering"), "no");
/// How long browsers may cache the result of a preflight request.
const PREFLIGHT_AGE: Duration = Duration::from_secs(3_600);

/// Allows web pages from the configured origins to read data. The origin `*` lets every page send
/// events, but lets no page read.
pub(super) fn for_pages(
    router: OpenApiRouter<AppState>,
    origins: &[String],
) -> OpenApiRouter<AppState> {
    let named: Vec<HeaderValue> = origins
        .iter()
        .filter(|origin| *origin != "*")
        .filter_map(|o| HeaderValue::from_str(o).ok())
        .collect();
    if named.is_empty() {
        return router;
    }
    let cors = CorsLayer::new()
        .allow_origin(AllowOrigin::list(named))
        .allow_methods([Method::GET, Method::POST])
        .allow_headers(AllowHeaders::mirror_request())
        .expose_headers(
            ["x-request-id", "retry-after", "tallymesh-receipt", "tallymesh-cursor"]
                .map(HeaderName::from_static),
        )
        .max_age(PREFLIGHT_AGE);
    let (routes, description) = router.split_for_parts();
    // The fallback goes inside the CORS layer. Otherwise it would answer preflight requests before
    // the layer sees them.
    OpenApiRouter::with_openapi(description)
        .merge(routes.method_not_allowed_fallback(method_not_allowed).layer(cors).into())
}
