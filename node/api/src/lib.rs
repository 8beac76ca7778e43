//! The protocols that clients use: HTTP (this module has its router), Kafka ([`kafka`]) and
//! PostgreSQL ([`postgres`]). Handlers parse a request, call a service of
//! `tallymesh_node_services`, and write the response.

mod access;
mod admin;
mod alerts;
mod documents;
pub mod kafka;
mod openapi;
mod pages;
mod port;
pub mod postgres;
mod read;
mod request;
mod server;
mod write;

use axum::Router;
use axum::extract::Request;
use axum::http::Uri;
use axum::response::Response;
use tallymesh_config::{self as config, limits};
use tallymesh_protocol::error::{ErrorCode, Problem, nearest};
// Handlers use the services under these names.
use tallymesh_node_services::ingest::{self, schemas, visitors};
use tallymesh_node_services::node::{ids, life, metrics};
use tallymesh_node_services::query::{self, live, named, promql, sql};
use tallymesh_node_services::request::{body, caller, problem};
use tallymesh_node_services::{audit, backup, clickhouse, lake, panel_metrics, replay};
use tower::ServiceExt;
use tower_http::catch_panic::CatchPanicLayer;
use utoipa_axum::router::OpenApiRouter;

use body::{discard, json_body, small_body};
use caller::Scope;
use problem::HttpProblem;

pub use pages::openapi::document;
pub use port::Port;
pub use read::live::keep_live;
pub use server::context::RequestId;
pub use server::serve_http;
pub use server::tls::{ClientTls, Wire};
pub use server::waiting::{COME_BACK_TIME, refuse_while_waiting};
pub use tallymesh_node_services::{App, AppState};

/// Builds all routes with their descriptions. Every module registers its own routes in `router()`.
/// Web pages from `origins` may send events and read data, except that the origin `*` only allows
/// sending.
fn routes_with(origins: &[String]) -> OpenApiRouter<AppState> {
    OpenApiRouter::default()
        .merge(write::ingest::router(origins))
        .merge(write::profiles::router(origins))
        .merge(write::dead_letters::router())
        .merge(admin::definitions::router())
        .merge(admin::catalogue::router())
        .merge(admin::replays::router())
        .merge(admin::deletions::router())
        .merge(admin::schemas::router())
        .merge(documents::router())
        .merge(alerts::router())
        .merge(read::tail::router())
        .merge(read::for_pages(
            read::live::router().merge(read::query::router()).merge(read::named::router()),
            origins,
        ))
        .merge(read::events::router())
        .merge(read::journeys::router())
        .merge(read::queries::router())
        .merge(read::prometheus::router())
        .merge(read::legacy::router())
        .merge(read::sql::router())
        .merge(read::iceberg::router())
        .merge(admin::audit::router())
        .merge(admin::backups::router())
        .merge(admin::health::router())
        .merge(admin::metrics::router())
        .merge(admin::cluster::router())
        .merge(admin::settings::router())
        .merge(admin::keys::router())
        .merge(admin::tenants::router())
        .merge(admin::audit_log::router())
        .merge(pages::openapi::router())
        .merge(pages::docs::router())
        .merge(pages::dashboard::router(origins))
}

pub fn router(app: AppState) -> Router {
    let (routes, _) = routes_with(&app.config.http.cors_origins).split_for_parts();
    routes
        .fallback(unknown_path)
        .method_not_allowed_fallback(problem::method_not_allowed)
        .layer(CatchPanicLayer::custom(server::context::Panicked(app.metrics.clone())))
        .layer(axum::middleware::from_fn_with_state(app.clone(), server::context::middleware))
        .with_state(app)
}

/// Answers a request. Requests with events bypass the router, whose layers are boxed and cloned for
/// every request. That would cost more than processing a single event.
pub async fn answer(app: &AppState, router: &Router, request: Request) -> Response {
    if write::ingest::bypasses_router(&request) {
        let id = server::context::RequestId::of(&request, &app.ids);
        // The future is boxed, so that it is moved only once and idle connections do not reserve
        // memory for it.
        let run = |request, caller| {
            Box::pin(server::context::catch_panic(
                &app.metrics,
                write::ingest::answer_directly(app, id.clone(), caller, request),
            ))
        };
        let route = (write::ingest::PATH, access::Access::Tenant(Scope::Ingest));
        return server::context::with_context(app, id.clone(), route, request, run).await;
    }
    let Ok(response) = router.clone().oneshot(request).await;
    response
}

/// Paths that are suggested if an unknown one was probably misspelled.
const KNOWN_PATHS: [&str; 48] = [
    "/v1/events",
    "/v1/funnel",
    "/v1/funnel/explain",
    "/v1/sessions",
    "/v1/retention",
    "/v1/paths",
    "/v1/profiles",
    "/v1/query",
    "/v1/queries",
    "/v1/sql",
    "/v1/sql/schema",
    "/v1/metrics",
    "/v1/named",
    "/v1/named/active_users",
    "/v1/named/signup_funnel",
    "/v1/named/top_features",
    "/v1/named/error_rate",
    "/v1/dead-letters",
    "/v1/dead-letters/retry",
    "/v1/replays",
    "/v1/schemas",
    "/v1/dashboards",
    "/v1/annotations",
    "/v1/alerts",
    "/v1/incidents",
    "/v1/channels",
    "/v1/tail",
    "/v1/live",
    "/v1/ws",
    "/v1/cluster",
    "/v1/cluster/actors",
    "/v1/audit",
    "/v1/audit-log",
    "/v1/keys",
    "/v1/tenants",
    "/v1/whoami",
    "/health",
    "/ready",
    "/live",
    "/metrics",
    "/api/metrics/daily",
    "/iceberg/v1/config",
    "/prometheus/",
    "/prometheus/api/v1/query",
    "/prometheus/api/v1/query_range",
    "/docs",
    "/openapi.json",
    "/sdk/tallymesh.js",
];

async fn unknown_path(uri: Uri) -> HttpProblem {
    let shown: String = uri.path().chars().take(200).collect();
    Problem::new(ErrorCode::NotFound, format!("there is nothing at `{shown}`"))
        .did_you_mean(nearest(&shown, KNOWN_PATHS))
        .into()
}
