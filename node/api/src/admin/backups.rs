//! `/v1/backups`: starts and cancels a backup on this node, and shows its progress and the
//! cluster's latest backups.

use std::sync::atomic::Ordering;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::time::rfc3339;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::backup::record::Made;
use crate::backup::{Order, Outcome, Running};
use crate::metrics::{Exposition, Kind};
use crate::openapi::{PageProblems, ReplaceProblems};
use crate::{App, AppState, HttpProblem, json_body};

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(get_backups, begin_backup, cancel_backup))
}

/// Backup status.
#[derive(Serialize, ToSchema)]
struct Backups {
    /// The node that answers. Behind a load balancer, it may not be the one that makes a backup.
    node: String,
    /// The backup in progress on this node. Null if there is none.
    #[schema(required)]
    running: Option<RunningBackup>,
    /// The result of the last backup requested from this node. Null if there was none.
    #[schema(required)]
    outcome: Option<BackupOutcome>,
    /// The newest complete backup of the cluster, from any node. Null if there is none.
    #[schema(required)]
    last: Option<Backup>,
    /// The most recent failure since the last complete backup, if any.
    #[schema(required)]
    failure: Option<BackupFailure>,
}

/// Progress of a backup.
#[derive(Serialize, ToSchema)]
struct RunningBackup {
    /// Identifies the backup until the node restarts.
    number: u64,
    /// Whether this is a dry run, which computes the size without copying anything.
    dry_run: bool,
    /// When it began.
    #[schema(format = DateTime)]
    began: String,
    /// Size of the whole backup, in bytes. Null until every shard has saved its state.
    #[schema(required)]
    total_bytes: Option<u64>,
    /// Number of bytes processed so far.
    done_bytes: u64,
    /// Number of bytes copied so far because no earlier backup contains them.
    new_bytes: u64,
}

/// The result of a backup.
#[derive(Serialize, ToSchema)]
struct BackupOutcome {
    /// Identifies the backup until the node restarts.
    number: u64,
    /// Whether this was a dry run, which computes the size without copying anything.
    dry_run: bool,
    /// The backup. Null if it failed. A dry run has no backup id.
    #[schema(required)]
    backup: Option<Backup>,
    /// Number of old backups that were deleted.
    removed: usize,
    /// Why it failed. Null if it succeeded.
    #[schema(required)]
    failure: Option<String>,
    /// A problem that occurred after the backup completed. Null if there was none.
    #[schema(required)]
    warning: Option<String>,
}

/// A complete backup.
#[derive(Serialize, ToSchema)]
pub struct Backup {
    /// Id of the backup, for `tallymesh restore`.
    id: String,
    /// When the backup started. It contains every write acknowledged before this time.
    #[schema(format = DateTime)]
    made: String,
    /// How long it took, in milliseconds.
    took_ms: u64,
    /// The directory or bucket where it is stored.
    place: String,
    /// Name of the node that made it.
    node: String,
    /// Number of events ever counted as of this backup, including events that were later deleted.
    events: u64,
    /// Size of the whole backup, in bytes.
    bytes: u64,
    /// Number of bytes newly copied for this backup.
    new_bytes: u64,
    /// Whether it is encrypted with the key in `backup.key_file`.
    encrypted: bool,
    /// Number of history files that it lacks, because they were lost or archived.
    missing_files: u64,
    /// Whether it lacks damaged journey rows, which have been neither repaired nor given up.
    lacks_journey_rows: bool,
}

/// A failed backup.
#[derive(Serialize, ToSchema)]
struct BackupFailure {
    /// When it failed.
    #[schema(format = DateTime)]
    at: String,
    /// Why it failed.
    why: String,
}

/// Where to store the backup.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct BackupRequest {
    /// A directory on the node's machine, or `s3://bucket/prefix`. The default is `backup.url`.
    #[schema(example = "s3://backups/tallymesh")]
    url: Option<String>,
    /// Number of this cluster's backups to keep at the destination. Older backups are deleted. By
    /// default, all are kept.
    #[serde(default)]
    keep: u32,
    /// Only compute the size, without copying anything.
    #[serde(default)]
    dry_run: bool,
    /// Go on without history files that are lost or archived. Later backups to the same destination
    /// go on without the same files.
    #[serde(default)]
    allow_missing: bool,
}

impl From<&Made> for Backup {
    fn from(made: &Made) -> Self {
        let Made {
            id,
            made_ms,
            took_ms,
            place,
            node,
            events,
            bytes,
            new_bytes,
            is_encrypted: encrypted,
            missing_files,
            lacks_rows: lacks_journey_rows,
            warning: _,
            is_elsewhere: _,
        } = made.clone();
        Self {
            id,
            made: rfc3339(made_ms),
            took_ms,
            place,
            node,
            events,
            bytes,
            new_bytes,
            encrypted,
            missing_files,
            lacks_journey_rows,
        }
    }
}

impl From<&Running> for RunningBackup {
    fn from(running: &Running) -> Self {
        let read = |bytes: &std::sync::atomic::AtomicU64| bytes.load(Ordering::Relaxed);
        let (total, progress) = (read(&running.progress.total), &running.progress);
        Self {
            number: running.number,
            dry_run: running.dry_run,
            began: rfc3339(running.began_ms),
            total_bytes: (total > 0).then_some(total),
            // Files that are read again count twice, so the count is capped at the total.
            done_bytes: read(&progress.done).min(total),
            new_bytes: read(&progress.new),
        }
    }
}

impl From<&Outcome> for BackupOutcome {
    fn from(outcome: &Outcome) -> Self {
        Self {
            number: outcome.number,
            dry_run: outcome.dry_run,
            backup: outcome.made.as_ref().ok().map(Backup::from),
            removed: outcome.removed,
            failure: outcome.made.as_ref().err().cloned(),
            warning: outcome.warning.clone(),
        }
    }
}

/// The newest complete backup of the cluster.
pub fn last(app: &App) -> Option<Backup> {
    app.backups.record().last.as_ref().map(Backup::from)
}

fn shown(app: &App) -> Json<Backups> {
    let (running, outcome) = app.backups.with_status(|running, outcome| {
        (running.map(RunningBackup::from), outcome.map(BackupOutcome::from))
    });
    // Read second, so that a backup which is no longer running is in it.
    let record = app.backups.record();
    let failure = record
        .failure
        .map(|failure| BackupFailure { at: rfc3339(failure.at_ms), why: failure.why });
    let (node, last) = (app.node_name(), record.last.as_ref().map(Backup::from));
    Json(Backups { node, running, outcome, last, failure })
}

/// Get backup status
///
/// Returns the progress of any backup running on this node, and the cluster's newest complete
/// backup. To list all backups at a destination, use `tallymesh backup list`.
#[utoipa::path(get, path = "/v1/backups", operation_id = "get_backups", tag = "operations",
    responses((status = 200, description = "The current state.", body = Backups), PageProblems))]
async fn get_backups(State(app): State<AppState>) -> Json<Backups> {
    shown(&app)
}

/// Start a backup
///
/// Starts a backup on this node that includes every write acknowledged before the request. Backups
/// are incremental: only data that no earlier backup contains is copied. An incomplete backup
/// cannot be restored.
#[utoipa::path(
    post,
    path = "/v1/backups",
    operation_id = "begin_backup",
    tag = "operations",
    request_body = BackupRequest,
    responses(
        (
            status = 200,
            description = "The backup has started; `running.number` identifies it.",
            body = Backups
        ),
        ReplaceProblems
    ))]
async fn begin_backup(
    State(app): State<AppState>,
    body: Body,
) -> Result<Json<Backups>, HttpProblem> {
    let BackupRequest { url, keep, dry_run, allow_missing } = json_body(body).await?;
    let url = url.unwrap_or_else(|| app.backups.url().to_owned());
    if url.is_empty() {
        return Err(Problem::new(
            ErrorCode::BadParameter,
            "give the destination as `url`, or set `backup.url`",
        )
        .field("url")
        .into());
    }
    app.backups.check_requested(&url, "url").await?;
    app.backups.begin(Order { url, keep: Some(keep), dry_run, allow_missing })?;
    Ok(shown(&app))
}

/// Cancel the running backup
///
/// Cancels the backup only if it is running on this node. The next backup reuses the data already
/// copied.
#[utoipa::path(delete, path = "/v1/backups", operation_id = "cancel_backup", tag = "operations",
    responses(
        (status = 200, description = "The backup will stop shortly.", body = Backups),
        PageProblems
    ))]
async fn cancel_backup(State(app): State<AppState>) -> Json<Backups> {
    app.backups.cancel();
    shown(&app)
}

pub(super) fn expose(app: &App, out: &mut Exposition) {
    let record = app.backups.record();
    let made_s = record.last.as_ref().map_or(0.0, |last| last.made_ms as f64 / 1e3);
    out.single(
        "tallymesh_backup_last_timestamp_seconds",
        Kind::Gauge,
        "Unix time at which the last complete backup started. 0 if there is none.",
        made_s,
    );
    let failed = f64::from(u8::from(record.failure.is_some()));
    out.single(
        "tallymesh_backup_failed",
        Kind::Gauge,
        "1 if the last attempted backup failed.",
        failed,
    );
    out.single(
        "tallymesh_backup_up",
        Kind::Gauge,
        "0 if a backup has failed, is late or lacks data, or this node cannot use `backup.url`.",
        f64::from(u8::from(app.backups.warning().is_none())),
    );
}
