//! `/v1/audit-log`: who changed what. Not to be confused with [`super::audit`], which compares
//! data.

use std::fmt::Write;

use axum::extract::State;
use axum::http::Uri;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use serde_json::value::RawValue;
use tallymesh_protocol::error::{ErrorCode, Problem};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::openapi::{AuditLogParameters, StoredProblems};
use crate::request::{check_names, json, once, query_pairs};
use crate::{AppState, HttpProblem};

pub(crate) const PARAMETERS: [&str; 1] = ["format"];

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(get_log))
}

/// An entry of the audit log.
#[derive(Serialize, ToSchema)]
struct Entry {
    /// Sequence number of the entry, starting at 1.
    number: u64,
    /// The change, with its time, the author's key, tenant and address, the action, the changed
    /// object, and its values before and after:
    /// `{"time", "key", "tenant", "address", "action", "object", "before", "after"}`.
    #[schema(value_type = Object)]
    entry: Box<RawValue>,
    /// SHA-256 of the previous `hash` (as text) and the text of `entry`.
    hash: String,
}

/// An older entry of the audit log, whose neighbours may have been deleted.
#[derive(Serialize, ToSchema)]
struct SparedEntry {
    /// Sequence number of the entry, starting at 1.
    number: u64,
    /// The change, as in `data`.
    #[schema(value_type = Object)]
    entry: Box<RawValue>,
    /// Hash of the entry that preceded it.
    before: String,
    /// SHA-256 of `before` (as text) and the text of `entry`.
    hash: String,
}

/// The newest entries of the audit log.
#[derive(Serialize, ToSchema)]
struct AuditLog {
    /// The newest entries, oldest first, with no gaps.
    data: Vec<Entry>,
    /// Older entries, oldest first, up to 512 KiB. Each tenant has a share for its changes of
    /// documents and one for all others, and the largest share loses its oldest entry first.
    spared: Vec<SparedEntry>,
    /// Total number of entries ever written.
    total: u64,
    /// Hash of the entry that precedes the first one in `data`.
    before: String,
    /// Whether the hash chain is intact, meaning that no entry was modified or removed.
    whole: bool,
}

/// Get the audit log
///
/// Returns changes to keys, tenants, metrics, settings and shard placement, and who made them. Use
/// `format=ndjson` to export the entries of `data`, one per line.
#[utoipa::path(
    get,
    path = "/v1/audit-log",
    operation_id = "get_audit_log",
    tag = "operations",
    params(AuditLogParameters),
    responses(
        (
            status = 200,
            description = "The newest 2,000 changes, up to 1 MiB.",
            content((AuditLog = "application/json"), (String = "application/x-ndjson"))
        ),
        StoredProblems
    ))]
async fn get_log(State(app): State<AppState>, uri: Uri) -> Result<Response, HttpProblem> {
    let pairs = query_pairs(&uri)?;
    check_names(&pairs, PARAMETERS)?;
    let is_lines = match once(&pairs, "format")? {
        None | Some("json") => false,
        Some("ndjson") => true,
        Some(_) => {
            return Err(Problem::new(ErrorCode::BadParameter, "`format` is json or ndjson")
                .field("format")
                .into());
        }
    };
    let agreed = app.router.agreed();
    let log = &agreed.state().audit;
    let first = log.total - log.entries.len() as u64 + 1;
    if is_lines {
        let mut lines = String::new();
        for (number, entry) in (first..).zip(&log.entries) {
            // Writing to memory cannot fail.
            let _ = writeln!(
                lines,
                "{{\"number\":{number},\"entry\":{},\"hash\":\"{}\"}}",
                entry.text, entry.hash
            );
        }
        return Ok(([(CONTENT_TYPE, "application/x-ndjson")], lines).into_response());
    }
    let entry = |(number, entry): (u64, &tallymesh_cluster::meta::audit::AuditEntry)| {
        let text = RawValue::from_string(entry.text.to_string()).ok()?;
        Some(Entry { number, entry: text, hash: entry.hash.to_string() })
    };
    let data = (first..).zip(&log.entries).filter_map(entry).collect();
    let spared = log.spared.iter().filter_map(|spared| {
        let Entry { number, entry, hash } = entry((spared.number, &spared.entry))?;
        Some(SparedEntry { number, entry, before: spared.before.to_string(), hash })
    });
    Ok(json(&AuditLog {
        data,
        spared: spared.collect(),
        total: log.total,
        before: log.before.to_string(),
        whole: log.is_whole(),
    }))
}
