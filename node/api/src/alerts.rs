//! Handlers for alerts: rules, silences, incidents and channels.

mod cause;
mod channels;
pub(super) mod prometheus;
mod responses;
mod rules;
mod silence;
mod trial;

use std::sync::Arc;

use axum::http::Uri;
use tallymesh_protocol::error::{ErrorCode, Problem, nearest};
use utoipa_axum::router::OpenApiRouter;

use super::{App, AppState};
use crate::caller::Caller;
use crate::documents::{self, check_name, find};
use crate::request::{check_names, once, query_pairs};

pub(super) fn router() -> OpenApiRouter<AppState> {
    rules::router()
        .merge(trial::router())
        .merge(silence::router())
        .merge(channels::router())
        .merge(cause::router())
}

fn bad(field: &str, detail: impl Into<String>) -> Problem {
    Problem::new(ErrorCode::BadParameter, detail).field(field)
}

fn no_such(app: &App, caller: &Caller, (kind, what): (&str, &str), name: &str) -> Problem {
    let agreed = app.router.agreed();
    let names = agreed.state().documents.of(caller.tenant.as_str(), kind).map(|(name, _)| name);
    let shown: String = name.chars().take(200).collect();
    Problem::new(ErrorCode::NotFound, format!("there is no {what} `{shown}`"))
        .field("name")
        .did_you_mean(nearest(name, names))
}

/// Parses the parameter `version`, the version that a change is based on. Without it, the change
/// replaces any version.
///
/// # Errors
/// 422 for another parameter, or an invalid number.
fn seen_version(uri: &Uri) -> Result<Option<u64>, Problem> {
    let pairs = query_pairs(uri)?;
    check_names(&pairs, ["version"])?;
    let version = once(&pairs, "version")?.map(str::parse).transpose();
    version.map_err(|_| {
        bad("version", "`version` is a whole number, as in the list; 0 for a new document")
    })
}

/// Saves a document, replacing version `seen` or, if that is not given, the newest version. Without
/// a text, the document is deleted.
///
/// # Errors
/// 412 if somebody else has changed it in the meantime; 422 if there are too many documents.
async fn change(
    app: &App,
    caller: &Caller,
    (kind, name): (&str, &str),
    seen: Option<u64>,
    body: Option<Arc<str>>,
) -> Result<(), Problem> {
    let there = find(app, caller, kind, name).map_or(0, |document| document.newest.version);
    documents::change(app, caller, (kind, name), seen.unwrap_or(there), body).await
}

fn text(value: &impl serde::Serialize) -> Result<Option<Arc<str>>, Problem> {
    serde_json::to_string(value)
        .map(|text| Some(text.into()))
        .map_err(|e| Problem::new(ErrorCode::Internal, e.to_string()))
}
