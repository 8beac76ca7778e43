//! `/live`, `/ready` and `/health`: whether the process responds, whether it can accept requests,
//! and which problems operators should know about.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use serde::Serialize;
use tallymesh_cluster::meta::losses::Loss;
use tallymesh_protocol::cardinality::OTHER;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::hash::named_shards;
use tallymesh_protocol::time::{DAY_MS, rfc3339};
use tallymesh_replica::ShardStatus;
use tallymesh_storage::shard::MetricInfo;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::caller::{Caller, Scope};
use crate::clickhouse::fleet;
use crate::metrics::{Exposition, Kind};
use crate::openapi::{PageProblems, ReadyParameters, ReadyProblems};
use crate::replay::{forgotten, unreadable_files};
use crate::request::{once, query_pairs};
use crate::{App, AppState, HttpProblem};

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(health)).routes(routes!(ready)).routes(routes!(live))
}

/// Overall state of a node. `ok`: the node is healthy. `degraded`: the node mostly works, but
/// something needs attention. `failing`: the node cannot accept any writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = HealthStatus)]
enum Status {
    Ok,
    /// Something needs attention, but most of it works.
    Degraded,
    /// Nothing can be written.
    Failing,
}

/// State of a node.
#[derive(Serialize, ToSchema)]
struct Health {
    /// The overall state.
    status: Status,
    /// Why the status is not `ok`. This field, `warnings` and `unreached` are present only for keys
    /// that can view the cluster.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    reasons: Vec<String>,
    /// Issues that need attention even though the node is working: metrics over their cardinality
    /// budget, clock skew, a failing ClickHouse export or history store, a failed backup, a
    /// deletion blocked on a file, a recent loss of events, or a proxy that hides visitors'
    /// addresses. Warnings do not affect the status, because any client can push a metric over its
    /// budget.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    warnings: Vec<String>,
    /// Names of the nodes that this node cannot reach. Shards led by other nodes keep running
    /// without them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    unreached: Vec<String>,
    /// Number of acknowledged events that are in the log but not yet in a snapshot. They are
    /// durable and counted, but must be replayed on the next start. Usually no more than a few
    /// minutes' worth. Null for keys that cannot view the cluster.
    #[schema(required)]
    buffered_events: Option<u64>,
    /// When a shard last wrote a snapshot. Null if no snapshot has been written since the process
    /// started.
    #[schema(required, format = DateTime)]
    last_flush: Option<String>,
    /// Name of the node.
    node: String,
    /// Version of the software.
    version: &'static str,
    /// Number of shards.
    shards: ShardCounts,
}

/// Number of shards, by state.
#[derive(Serialize, ToSchema)]
struct ShardCounts {
    /// Total number of shards.
    total: usize,
    /// Number of shards that have a leader and accept writes.
    leading: usize,
    /// Number of shards that stopped on this node because of an error.
    stopped: usize,
}

/// Get the health of the node
///
/// Does not require a key. Without a key, the response omits messages and the event count.
#[utoipa::path(
    get, path = "/health", operation_id = "get_health", tag = "operations",
    responses(
        (status = 200, description = "The node is `ok` or `degraded`.", body = Health),
        (status = 503, description = "The node is `failing`.", body = Health),
        PageProblems
    ),
)]
async fn health(State(app): State<AppState>, caller: Caller) -> (StatusCode, Json<Health>) {
    let mut health = Health::of(&app);
    if caller.runs_the_cluster(Scope::Query).is_err() {
        // Only operators may see these fields, because they contain names of nodes, metrics and
        // files.
        (health.reasons, health.warnings, health.unreached) = Default::default();
        health.buffered_events = None;
    }
    let code = if health.status == Status::Failing {
        StatusCode::SERVICE_UNAVAILABLE
    } else {
        StatusCode::OK
    };
    (code, Json(health))
}

/// Why replicas stopped. Each reason is listed once, because a failing disk stops them all.
fn stopped(shards: &[ShardStatus]) -> Vec<String> {
    let mut by_reason: BTreeMap<&str, Vec<u16>> = BTreeMap::new();
    for shard in shards {
        if let Some(why) = &shard.stopped {
            by_reason.entry(why).or_default().push(shard.shard);
        }
    }
    by_reason
        .into_iter()
        .map(|(why, shards)| format!("{} stopped: {why}", named_shards(&shards)))
        .collect()
}

impl Health {
    fn of(app: &App) -> Self {
        let shards = app.router.status();
        let lost = app.router.without_leader();
        let leading = shards.len().saturating_sub(lost.len());
        let can_write = app.router.can_write();
        let mut reasons: Vec<String> = can_write.clone().err().into_iter().collect();
        // If the log has failed, that is reported already, and all shards stopped because of it.
        if app.router.local().log_works().is_ok() {
            reasons.extend(stopped(&shards));
        }
        let orphans: Vec<u16> = lost
            .into_iter()
            .filter(|shard| {
                shards.get(usize::from(*shard)).is_none_or(|status| status.stopped.is_none())
            })
            .collect();
        if !orphans.is_empty() {
            reasons.push(format!(
                "{} without a leader: writes to them are refused",
                named_shards(&orphans)
            ));
        }
        reasons.extend(unequal(app));
        reasons.extend(app.router.troubles());
        if app.space.is_read_only() {
            reasons.push(format!(
                "the disk is nearly full ({} bytes free): writes are refused",
                app.space.space().free_bytes
            ));
        }
        if app.life.is_draining() {
            reasons.push("the node is shutting down".to_owned());
        }
        let audit = super::audit::trouble(app).filter(|(_, concerns_answers)| *concerns_answers);
        reasons.extend(audit.map(|(told, _)| told));
        let status = match (reasons.is_empty(), leading > 0 && can_write.is_ok()) {
            (true, _) => Status::Ok,
            (false, false) => Status::Failing,
            (false, true) => Status::Degraded,
        };
        Self {
            status,
            reasons,
            warnings: warnings(app),
            unreached: app.router.cluster().map(|cluster| cluster.unreached()).unwrap_or_default(),
            buffered_events: Some(shards.iter().map(|s| s.unsaved_events).sum()),
            last_flush: shards.iter().filter_map(|s| s.last_snapshot_ms).max().map(rfc3339),
            node: app.config.node.name.clone(),
            version: env!("CARGO_PKG_VERSION"),
            shards: ShardCounts {
                total: shards.len(),
                leading,
                stopped: shards.iter().filter(|s| s.stopped.is_some()).count(),
            },
        }
    }
}

/// The `warnings` of `/health`.
pub(super) fn warnings(app: &App) -> Vec<String> {
    let agreed = app.router.agreed();
    let audit = super::audit::trouble(app).filter(|(_, concerns_answers)| !concerns_answers);
    recent_losses(app)
        .into_iter()
        .chain(app.router.local().guards().into_iter().flat_map(|guards| guards.warnings()))
        .chain(clock_is_off(app))
        .chain(app.router.local().log_time_warning(&*app.router.clock()))
        .chain(app.router.local().full_log_warning())
        .chain(app.router.local().growing_log_warning())
        .chain(app.clickhouse.iter().flat_map(|export| export.warnings()))
        .chain(fleet::warnings(&app.router))
        .chain(audit.map(|(told, _)| told))
        .chain(of_history(app))
        .chain(app.tables.warnings())
        .chain(retention_of_unknown_tenant(app))
        .chain(retention_without_effect(app))
        .chain(app.router.journey_warnings())
        .chain(app.router.cluster().and_then(|cluster| cluster.damage_warning()))
        .chain(app.router.cluster().and_then(|cluster| cluster.other_cluster_warning()))
        .chain(app.router.metadata_warning())
        .chain(app.router.cluster().into_iter().flat_map(|cluster| cluster.room_warnings()))
        .chain(app.visitors.iter().flat_map(|visitors| visitors.warnings(app.now_ms())))
        .chain(app.backups.warning())
        .chain(app.backups.record().last.and_then(|last| last.warning))
        .chain(unreadable_files::warnings(agreed.state()))
        .chain(forgotten::warnings(agreed.state()))
        .chain(over_budget(app))
        .collect()
}

/// How long after a recovery its loss is a warning. A loss whose events are gone for good is never
/// dismissed, and a warning that never ends would hide new ones from monitors.
const LOSS_WARNING_MS: i64 = 30 * DAY_MS;

fn recent_losses(app: &App) -> Vec<String> {
    let agreed = app.router.agreed();
    let recent =
        agreed.losses().values().filter(|loss| app.now_ms() - loss.at_ms < LOSS_WARNING_MS);
    let warning = |loss: &Loss| {
        let shards: Vec<u16> = loss.shards.keys().copied().collect();
        format!(
            "{} may have lost events from before the recovery at {}: tallymesh cluster losses",
            named_shards(&shards),
            rfc3339(loss.at_ms)
        )
    };
    recent.map(warning).collect()
}

/// Lets a monitor notice the warnings that have no metric of their own.
pub(super) fn expose(app: &App, out: &mut Exposition) {
    let (help, warnings) = ("Number of warnings in `/health`.", warnings(app).len());
    out.single("tallymesh_health_warnings", Kind::Gauge, help, warnings as f64);
}

/// Returns a message about local shards whose replicas differ, if there are any.
fn unequal(app: &App) -> Option<String> {
    let (mut healing, mut unclear) = (Vec::new(), Vec::new());
    for (shard, difference) in app.router.cluster()?.unequal() {
        if difference.right.is_empty() { unclear.push(shard.0) } else { healing.push(shard.0) }
    }
    let told = [
        (healing, "replicas that differ from the majority or are damaged; they are being rebuilt"),
        (unclear, "replicas that differ, and no majority agrees: some of them have wrong counts"),
    ];
    let told: Vec<String> = told
        .into_iter()
        .filter(|(shards, _)| !shards.is_empty())
        .map(|(shards, what)| {
            format!(
                "{} {} {what}",
                named_shards(&shards),
                if shards.len() == 1 { "has" } else { "have" }
            )
        })
        .collect();
    (!told.is_empty()).then(|| told.join("; "))
}

fn clock_is_off(app: &App) -> Option<String> {
    let offset = app.router.cluster()?.clock_offset();
    let (seconds, which) = (
        offset.ms().unsigned_abs() as f64 / 1e3,
        if offset.ms() > 0 { "behind" } else { "ahead of" },
    );
    offset.is_far_off().then(|| {
        format!(
            "this machine's clock is {seconds:.1} s {which} those of the other nodes: this node \
             uses their time, and leads no shards; correct its clock"
        )
    })
}

/// Reports an exception for a tenant that does not exist. If that is a typo, the real one's data
/// expires sooner or later than intended.
fn retention_of_unknown_tenant(app: &App) -> Option<String> {
    let agreed = app.router.agreed();
    let is_known = |name: &str| agreed.state().tenants.keys().any(|it| it.as_str() == name);
    let name = agreed.own_retention()?.tenants.keys().find(|name| !is_known(name))?;
    Some(format!(
        "`retention.tenants` has an exception for `{name}`, but there is no such tenant: create \
         it, or correct the setting"
    ))
}

/// Reports an exception for a metric that leaves events for longer than its author expects.
fn retention_without_effect(app: &App) -> Option<String> {
    let agreed = app.router.agreed();
    let exceptions = &agreed.own_retention()?.metrics;
    if let Some(pattern) = exceptions.keys().find(|name| name.contains('*')) {
        return Some(format!(
            "`retention.metrics` has an exception for `{pattern}`, but takes no patterns: name \
             each metric, or change the general retention"
        ));
    }
    let has_raw = |name: &String| exceptions.get(name).is_some_and(|own| own.raw.is_some());
    let mut defined = agreed.settings().definitions.iter().filter(|metric| has_raw(&metric.name));
    let metric = defined.find(|metric| !metric.event.iter().all(has_raw))?;
    Some(format!(
        "`retention.metrics` sets `raw` for the metric `{}`, but raw events go by their own names: \
         set it for `{}`",
        metric.name,
        metric.event.join("`, `")
    ))
}

/// Messages about history files that cannot be stored, and about data that was deleted too early.
fn of_history(app: &App) -> Vec<String> {
    let status = app.router.local().history_status().unwrap_or_default();
    let stays = status.failure.map(|failure| {
        let shards = app.router.status();
        let bytes: u64 = shards
            .iter()
            .filter(|shard| shard.is_open)
            .map(|shard| shard.history.here.bytes + shard.history.raw_here.bytes)
            .sum();
        let mib = bytes as f64 / f64::from(1 << 20);
        let waiting =
            if bytes > 0 { format!(" ({mib:.1} MiB wait on this disk)") } else { String::new() };
        format!("history cannot be written to {}{waiting}: {failure}", status.place)
    });
    let unconfigured = status.place.is_empty().then(|| store_is_not_configured(app)).flatten();
    let evicted: u64 = app
        .router
        .status()
        .iter()
        .filter(|shard| shard.leads)
        .map(|shard| shard.history.evicted)
        .sum();
    let since = app.router.agreed().state().evicted;
    let gone = (evicted > 0).then(|| {
        let since = [("minutes", since.minute_ms), ("hours", since.hour_ms)];
        let since: Vec<String> = since
            .into_iter()
            .filter_map(|(grain, ms)| Some(format!("{grain} before {}", rfc3339(ms?))))
            .collect();
        format!(
            "the disk limit was reached (lake.disk_max), and {evicted} windows were deleted \
             before their retention ended: {}; use a larger disk or an object store (lake.url)",
            since.join(" and ")
        )
    });
    let of_store = stays.into_iter().chain(unconfigured);
    of_store.chain(status.warnings).chain(gone).chain(raw_events_gone(app)).collect()
}

/// Returns a message for a node without a store if its shards have files in one.
fn store_is_not_configured(app: &App) -> Option<String> {
    let shards = app.router.status();
    let histories = shards.iter().map(|shard| &shard.history);
    let files: u64 = histories.map(|history| history.stored.files + history.raw_stored.files).sum();
    (files > 0).then(|| {
        format!(
            "{files} history files are in a store that is not configured on this node, and queries \
             that need them fail; set lake.url to where they are"
        )
    })
}

/// Returns a message if raw events were deleted before their retention ended. The message
/// disappears once they would have expired anyway.
fn raw_events_gone(app: &App) -> Option<String> {
    let agreed = app.router.agreed();
    let before_ms = agreed.state().evicted_raw_ms?;
    let would_be_gone_ms = agreed
        .settings()
        .retention_raw_ms
        .map(|kept_ms| app.router.clock().wall_ms().saturating_sub_unsigned(kept_ms));
    (would_be_gone_ms < Some(before_ms)).then(|| {
        let before = rfc3339(before_ms);
        let evicted: u64 = app.router.status().iter().map(|shard| shard.history.raw_evicted).sum();
        // The count begins anew with each start, and 0 would read as if nothing were lost.
        let count = if evicted > 0 {
            format!(" ({evicted} on this node since it started)")
        } else {
            String::new()
        };
        format!(
            "the disk limit was reached (lake.disk_max), and raw events from before {before} were \
             deleted before their retention ended{count}; use a larger disk or an object store \
             (lake.url)"
        )
    })
}

/// Maximum number of over-budget metrics that are listed by name.
const NAMED_MAX: usize = 10;

fn over_budget(app: &App) -> Vec<String> {
    let metrics = app.router.local().metrics_over_budget();
    let warning = |m: &MetricInfo| {
        let which = if m.metric == OTHER {
            "event names are".to_owned()
        } else {
            format!("keys of metric `{}` are", m.metric)
        };
        format!(
            "{which} over the cardinality budget: {} rows count as `{OTHER}`; /v1/metrics shows \
             which dimensions cause it",
            m.other_rows
        )
    };
    let mut warnings: Vec<String> = metrics.iter().take(NAMED_MAX).map(warning).collect();
    if metrics.len() > NAMED_MAX {
        warnings.push(format!(
            "{} more metrics are over the cardinality budget",
            metrics.len() - NAMED_MAX
        ));
    }
    warnings
}

/// Check readiness
///
/// For load balancers. Returns 200 if this node can accept writes: its log is working and it can
/// reach a majority of the nodes. Individual shards without a majority are reported by `/health`.
#[utoipa::path(
    get, path = "/ready", operation_id = "get_ready", tag = "operations", params(ReadyParameters),
    responses(
        (
            status = 200,
            description = "The node is ready.",
            body = String,
            content_type = "text/plain"
        ),
        ReadyProblems
    ))]
async fn ready(State(app): State<AppState>, uri: Uri) -> Result<&'static str, HttpProblem> {
    // Other parameters are ignored, because load balancers may add their own.
    let with_copies = match once(&query_pairs(&uri)?, "copies")? {
        None => false,
        Some("all") => true,
        Some(_) => {
            return Err(Problem::new(ErrorCode::BadParameter, "`copies` is `all`, or left out")
                .field("copies")
                .into());
        }
    };
    if app.life.is_draining() {
        return Err(Problem::new(
            ErrorCode::ShuttingDown,
            "the node finishes running requests and accepts no new ones",
        )
        .into());
    }
    let unavailable = |why: String| Problem::new(ErrorCode::ShardUnavailable, why);
    app.router.readiness().map_err(unavailable)?;
    if with_copies {
        app.router.replicas_caught_up().await.map_err(unavailable)?;
    }
    app.space.admit()?;
    Ok("ready\n")
}

/// Check liveness
///
/// For supervisors that restart hung processes. Returns 200 as long as the process responds, even
/// if something else is wrong, because a restart would not restore a lost quorum or a failed disk.
#[utoipa::path(
    get,
    path = "/live",
    operation_id = "get_live",
    tag = "operations",
    responses(
        (
            status = 200,
            description = "The process responds.",
            body = String,
            content_type = "text/plain"
        ),
        PageProblems
    )
)]
async fn live() -> &'static str {
    "live\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_reason_is_told_once_with_all_its_shards() {
        let shard = |shard, why: Option<&str>| ShardStatus {
            shard,
            stopped: why.map(str::to_owned),
            ..ShardStatus::default()
        };
        let shards = [
            shard(0, Some("no room")),
            shard(1, Some("no room")),
            shard(2, None),
            shard(3, Some("damaged")),
            shard(4, Some("no room")),
        ];
        assert_eq!(
            stopped(&shards),
            ["shard 3 stopped: damaged", "shards 0-1, 4 stopped: no room"]
        );
        assert_eq!(stopped(&shards[2..3]), Vec::<String>::new());
    }
}
