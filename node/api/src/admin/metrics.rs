//! `/metrics`: returns the node's own metrics in the format of Prometheus. Requests with `?name=`
//! belong to an older API, and are passed on to `read/legacy.rs`.

mod shards;

use axum::extract::State;
use axum::http::Uri;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use tallymesh_cluster::Cluster;
use tallymesh_protocol::cardinality::OTHER;
use tallymesh_protocol::key::MetricKind;
use tallymesh_replica::local::HistoryStatus;
use tallymesh_storage::buffers;
use tallymesh_storage::shard::MetricInfo;
use tallymesh_storage::wal::WalStats;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use self::shards::expose_shards;
use crate::caller::{Caller, Scope};
use crate::live::LiveHub;
use crate::metrics::{Exposition, Kind, ProcessUse};
use crate::openapi::{NumberParameters, NumberRow, QueryProblems};
use crate::read::legacy;
use crate::request::query_pairs;
use crate::{App, AppState, HttpProblem};

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(metrics))
}

/// Get metric values or node metrics
///
/// With `name`, returns a flat list of values, for dashboards built against the legacy API. Without
/// `name`, returns this node's own metrics in the Prometheus exposition format.
#[utoipa::path(
    get, path = "/metrics", operation_id = "get_numbers", tag = "legacy", params(NumberParameters),
    responses(
        (status = 200, description = "With `name`: a single value, or one per group. Without \
            `name`: the node's own metrics.",
            content((Vec<NumberRow> = "application/json"), (String = "text/plain"))),
        QueryProblems,
    ),
)]
async fn metrics(
    State(app): State<AppState>,
    caller: Caller,
    uri: Uri,
) -> Result<Response, HttpProblem> {
    let pairs = query_pairs(&uri)?;
    if pairs.iter().any(|(name, _)| name == "name") {
        return Ok(legacy::numbers(&app, &caller, pairs).await?);
    }
    caller.runs_the_cluster(Scope::Query)?;
    let mut out = Exposition::default();
    app.metrics.expose(app.monotonic(), &mut out);
    expose_node(&app, &mut out);
    expose_clients(&app, &mut out).await;
    expose_live(&app.live, &mut out);
    if let Some(history) =
        app.router.local().history_status().filter(|history| !history.place.is_empty())
    {
        expose_history(&history, &mut out);
    }
    if let Some(export) = &app.clickhouse {
        export.expose(&mut out);
    }
    super::health::expose(&app, &mut out);
    super::audit::expose(&app, &mut out);
    super::backups::expose(&app, &mut out);
    super::deletions::expose(&app, &mut out);
    expose_log(&app.router.local().log_stats(), &mut out);
    let help = "Duration of the current write to the write-ahead log. Grows if the disk hangs.";
    out.single(
        "tallymesh_log_write_pending_seconds",
        Kind::Gauge,
        help,
        app.router.local().log_at_work_for().as_secs_f64(),
    );
    expose_shards(&app.router.status(), &mut out);
    expose_metrics(&app.router.local().metrics_by_keys(), &mut out);
    Ok(([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], out.finish()).into_response())
}

fn expose_node(app: &App, out: &mut Exposition) {
    use Kind::{Counter, Gauge};
    out.family("tallymesh_build_info", Gauge, "The running version, as a label.");
    out.sample("tallymesh_build_info", &[("version", env!("CARGO_PKG_VERSION"))], 1.0);
    let lost = app.router.without_leader().len() as f64;
    out.single(
        "tallymesh_shards_without_leader",
        Gauge,
        "Shards without a reachable leader. Writes to them fail.",
        lost,
    );
    let replicas = f64::from(app.router.agreed().state().copies());
    out.single(
        "tallymesh_replicas_wanted",
        Gauge,
        "Replicas that each shard should have.",
        replicas,
    );
    let faults = app.router.troubles().len() as f64;
    out.single(
        "tallymesh_faults",
        Gauge,
        "Problems on this node: actors or a metadata group that stopped or keep failing, or no \
         room for snapshots. Stopped shards are in tallymesh_shard_up instead. 0 while \
         the log is broken or hangs: see tallymesh_ready.",
        faults,
    );
    if let Some(cluster) = app.router.cluster() {
        expose_members(cluster, out);
        let unequal =
            cluster.unequal().values().map(|difference| difference.odd.len()).sum::<usize>() as f64;
        out.single(
            "tallymesh_replicas_unequal",
            Gauge,
            "Replicas that differ from the majority (all, if there is none), of shards with a \
             replica on this node.",
            unequal,
        );
        let dropped = cluster.gossip_dropped() as f64;
        out.single(
            "tallymesh_gossip_dropped_total",
            Counter,
            "Gossip datagrams dropped because their authentication or decoding failed.",
            dropped,
        );
        let removed = cluster.local().removed();
        for (name, help, value) in [
            (
                "tallymesh_replica_gc_total",
                "Abandoned replicas that were removed from this node.",
                removed.replicas,
            ),
            (
                "tallymesh_replica_gc_bytes_total",
                "Size of the removed files of abandoned replicas.",
                removed.bytes,
            ),
            (
                "tallymesh_replica_gc_failures_total",
                "Failed attempts to remove abandoned replicas. They are repeated.",
                removed.failures,
            ),
        ] {
            out.single(name, Counter, help, value as f64);
        }
    }
    out.family(
        "tallymesh_hot_event_shards",
        Gauge,
        "Number of shards that count the events of one name, for frequent names that are spread \
         over several shards.",
    );
    let (hot, now_ms) = (app.router.hot_events(), app.now_ms());
    for event in hot.widths.keys() {
        out.sample(
            "tallymesh_hot_event_shards",
            &[("event", event)],
            f64::from(hot.at(event, now_ms)),
        );
    }
    let admission = app.ingest.admission();
    out.single(
        "tallymesh_admission_held_bytes",
        Gauge,
        "Memory reserved by write requests in progress.",
        admission.held_bytes as f64,
    );
    out.single(
        "tallymesh_admission_limit_bytes",
        Gauge,
        "Limit for the memory that write requests in progress may reserve.",
        admission.limit_bytes as f64,
    );
    out.single(
        "tallymesh_admission_waiting",
        Gauge,
        "Write requests waiting because the size limit is reached.",
        admission.waiting as f64,
    );
    out.single(
        "tallymesh_ingest_memory_waits_total",
        Counter,
        "Times that a write request waited for memory (ingest.inflight_bytes_max).",
        admission.waited as f64,
    );
    out.single(
        "tallymesh_admission_refused_total",
        Counter,
        "Write requests refused for lack of memory, or because too many waited for it.",
        admission.refused as f64,
    );
    let letters = app.dead_letters.stats();
    out.single(
        "tallymesh_dead_letters",
        Gauge,
        "Rejected events that are stored. `tallymesh dead-letters ls` shows them.",
        letters.count as f64,
    );
    out.single(
        "tallymesh_dead_letter_bytes",
        Gauge,
        "Size of the stored rejected events.",
        letters.bytes as f64,
    );
    out.single(
        "tallymesh_dead_letters_dropped_total",
        Counter,
        "Stored rejected events that were dropped to make room for newer ones.",
        letters.dropped as f64,
    );
    out.single(
        "tallymesh_dead_letter_failures_total",
        Counter,
        "Failed writes of the dead-letter store.",
        letters.failures as f64,
    );
    let space = app.space.space();
    out.single(
        "tallymesh_disk_free_bytes",
        Gauge,
        "Free space on the disk with the data directory.",
        space.free_bytes as f64,
    );
    out.single(
        "tallymesh_disk_total_bytes",
        Gauge,
        "Size of the disk with the data directory.",
        space.total_bytes as f64,
    );
    out.single(
        "tallymesh_disk_read_only",
        Gauge,
        "1 while writes are refused because the disk is nearly full.",
        f64::from(u8::from(app.space.is_read_only())),
    );
    out.single(
        "tallymesh_ready",
        Gauge,
        "1 if this node is ready for traffic. In a fleet, some shards may still lack a leader.",
        f64::from(u8::from(
            app.router.is_ready() && !app.life.is_draining() && !app.space.is_read_only(),
        )),
    );
    let process = ProcessUse::read();
    out.single(
        "process_cpu_seconds_total",
        Counter,
        "User and system CPU time.",
        process.cpu_seconds,
    );
    out.single(
        "process_resident_memory_bytes",
        Gauge,
        "Resident memory.",
        process.resident_bytes as f64,
    );
    out.single(
        "tallymesh_resident_file_bytes",
        Gauge,
        "The part of resident memory that is mapped files, including the program.",
        process.resident_file_bytes as f64,
    );
    let buffers = buffers::POOL.stats();
    out.single(
        "tallymesh_buffers_used_bytes",
        Gauge,
        "Memory of buffers of medium size that are in use: batches, blocks, rows and tables.",
        buffers.used_bytes as f64,
    );
    out.single(
        "tallymesh_buffers_spare_bytes",
        Gauge,
        "Memory of freed buffers that are kept for reuse.",
        buffers.spare_bytes as f64,
    );
    out.single("process_open_fds", Gauge, "Open files.", process.open_files as f64);
    out.single("process_threads", Gauge, "Threads.", process.threads as f64);
}

fn expose_history(history: &HistoryStatus, out: &mut Exposition) {
    use Kind::{Counter, Gauge};
    out.single(
        "tallymesh_history_up",
        Gauge,
        "0 if the history store cannot be read or written, if it refuses some files, if nodes see \
         different stores, or if the store lacks the files that were moved there. Reads by queries \
         do not affect it.",
        f64::from(u8::from(history.failure.is_none())),
    );
    out.single(
        "tallymesh_history_files_stored_total",
        Counter,
        "Files that this node wrote to the history store, again for each new storage class.",
        history.stored as f64,
    );
    out.single(
        "tallymesh_history_files_deleted_total",
        Counter,
        "Attempts to delete an unused file from the store of history.",
        history.deleted as f64,
    );
    let stored_s = history.stored_ms.map_or(0.0, |ms| ms as f64 / 1e3);
    out.single(
        "tallymesh_history_last_write_timestamp_seconds",
        Gauge,
        "Unix time of this node's last upload to the history store. 0 if none since it started.",
        stored_s,
    );
    out.single(
        "tallymesh_history_shelf_bytes",
        Gauge,
        "Size of files of the history store that are also cached on this machine.",
        history.shelf_bytes as f64,
    );
}

/// Whether this node can reach the others, and how its clock compares to theirs.
fn expose_members(cluster: &Cluster, out: &mut Exposition) {
    use Kind::Gauge;
    out.family(
        "tallymesh_member_reachable",
        Gauge,
        "1 while this node is connected to the member.",
    );
    let unreached = cluster.unreached();
    for name in cluster.member_names() {
        out.sample(
            "tallymesh_member_reachable",
            &[("member", &name)],
            f64::from(u8::from(!unreached.contains(&name))),
        );
    }
    let ahead = -(cluster.clock_offset().ms() as f64) / 1e3;
    out.single(
        "tallymesh_clock_offset_seconds",
        Gauge,
        "How far the clock of this machine is ahead of the median of all nodes.",
        ahead,
    );
    if let Some(ends) = cluster.peers().certificate_ends() {
        let help = "Unix time at which the certificate for connections between nodes expires, or \
                    its issuer's.";
        out.single("tallymesh_peer_certificate_end_timestamp_seconds", Gauge, help, ends as f64);
    }
}

async fn expose_clients(app: &App, out: &mut Exposition) {
    use Kind::{Counter, Gauge};
    let (entries, bytes) = app.queries.cache().size().await;
    let stats = &app.queries.cache().stats;
    out.single(
        "tallymesh_query_cache_entries",
        Gauge,
        "Cached results of queries with cache=on.",
        entries as f64,
    );
    out.single(
        "tallymesh_query_cache_bytes",
        Gauge,
        "Approximate memory of the cached results.",
        bytes as f64,
    );
    out.single(
        "tallymesh_query_cache_hits_total",
        Counter,
        "Queries answered from the cache.",
        stats.hits.get() as f64,
    );
    out.single(
        "tallymesh_query_cache_misses_total",
        Counter,
        "Queries with cache=on that were evaluated.",
        stats.misses.get() as f64,
    );
    out.single(
        "tallymesh_query_cache_invalidated_total",
        Counter,
        "Cached results dropped because late events changed them.",
        stats.invalidated.get() as f64,
    );
    out.single(
        "tallymesh_journey_rows_bytes",
        Gauge,
        "Memory of events ordered by person, from which funnels, sessions, retention and paths \
         are computed. `query.people_memory` limits it.",
        app.router.local().row_cache().bytes() as f64,
    );
    out.single(
        "tallymesh_client_addresses_tracked",
        Gauge,
        "Client addresses with connections or recent requests. Limits apply to each.",
        app.clients.tracked() as f64,
    );
    let refused = &app.clients.refused;
    out.family(
        "tallymesh_client_refusals_total",
        Counter,
        "Requests and connections refused by the limits of a client or tenant, or because of an \
         invalid key, by kind.",
    );
    for (kind, count) in [
        ("connection", &refused.connections),
        ("query", &refused.queries),
        ("ingest", &refused.ingest),
        ("wrong_key", &refused.keys),
        ("tenant_events", &app.quotas.refused_requests),
        ("tenant_queries", &app.quotas.refused_queries),
    ] {
        out.sample("tallymesh_client_refusals_total", &[("kind", kind)], count.get() as f64);
    }
}

fn expose_live(live: &LiveHub, out: &mut Exposition) {
    use Kind::{Counter, Gauge};
    out.single(
        "tallymesh_live_subscribers",
        Gauge,
        "Connections that subscribe to live queries.",
        live.watchers() as f64,
    );
    out.single("tallymesh_live_queries", Gauge, "Distinct live queries.", live.topics() as f64);
    out.single(
        "tallymesh_live_bytes",
        Gauge,
        "Memory of the results of live queries.",
        live.bytes() as f64,
    );
    let figures = &live.figures;
    out.single(
        "tallymesh_live_evaluations_total",
        Counter,
        "Evaluations of live queries.",
        figures.evaluations.get() as f64,
    );
    out.single(
        "tallymesh_live_snapshots_total",
        Counter,
        "Complete results sent for live queries.",
        figures.snapshots.get() as f64,
    );
    out.single(
        "tallymesh_live_deltas_total",
        Counter,
        "Changes sent for live queries.",
        figures.deltas.get() as f64,
    );
    out.single(
        "tallymesh_live_conflated_total",
        Counter,
        "Messages that combined several changes, because their client was slow.",
        figures.conflated.get() as f64,
    );
}

fn expose_log(log: &WalStats, out: &mut Exposition) {
    use Kind::{Counter, Gauge};
    out.single(
        "tallymesh_log_disk_bytes",
        Gauge,
        "Disk space that the write-ahead log uses.",
        log.disk_bytes as f64,
    );
    out.single(
        "tallymesh_log_awaiting_snapshot_bytes",
        Gauge,
        "Size of the log that can be deleted once every shard has written a snapshot. Does not \
         include what stopped shards keep.",
        log.held_bytes as f64,
    );
    out.single(
        "tallymesh_log_catch_up_bytes",
        Gauge,
        "Size of the log that is only kept because other nodes lack its entries.",
        log.groups.iter().map(|group| group.catch_up_bytes).max().unwrap_or(0) as f64,
    );
    out.single(
        "tallymesh_log_segments",
        Gauge,
        "Files of the write-ahead log.",
        log.segments as f64,
    );
    out.single(
        "tallymesh_log_queued_bytes",
        Gauge,
        "Size of entries waiting to be written to the log.",
        log.queued_bytes as f64,
    );
    out.single(
        "tallymesh_log_cached_bytes",
        Gauge,
        "Size of recent log entries in memory.",
        log.cached_bytes as f64,
    );
    out.single(
        "tallymesh_log_written_bytes_total",
        Counter,
        "Bytes written to the log.",
        log.written_bytes as f64,
    );
    out.single(
        "tallymesh_log_carried_bytes_total",
        Counter,
        "Bytes copied to the end of the log because a shard cannot apply them, for example without \
         a majority.",
        log.carried_bytes as f64,
    );
    out.single(
        "tallymesh_log_group_commits_total",
        Counter,
        "Writes to the log, each with the records of any number of shards and one sync.",
        log.batches as f64,
    );
    out.single(
        "tallymesh_log_requests_total",
        Counter,
        "Operations that shards submitted to the write-ahead log.",
        log.requests as f64,
    );
    out.single("tallymesh_log_syncs_total", Counter, "Syncs of the log to disk.", log.syncs as f64);
    out.single(
        "tallymesh_log_sync_seconds_total",
        Counter,
        "Time spent in syncs of the log.",
        log.sync_time.as_secs_f64(),
    );
    out.single(
        "tallymesh_log_slowest_sync_seconds",
        Gauge,
        "Duration of the slowest sync of the log since the start.",
        log.slowest_sync.as_secs_f64(),
    );
    out.single(
        "tallymesh_log_up",
        Gauge,
        "0 once the log has failed and the node needs a restart. It stays 1 while the disk hangs: \
         see tallymesh_ready.",
        f64::from(u8::from(log.poisoned.is_none())),
    );
}

/// Maximum number of metrics that get their own series. Only the metrics with the most keys get
/// them, to limit the number of series.
const METRIC_SERIES_MAX: usize = 50;

type MetricSeries = (&'static str, Kind, &'static str, fn(&MetricInfo) -> f64);

const METRIC_SERIES: [MetricSeries; 2] = [
    (
        "tallymesh_metric_keys",
        Kind::Gauge,
        "Keys in this node's replicas, for the 50 largest metrics. A key in several shards counts \
         once for each.",
        |m| m.keys as f64,
    ),
    (
        "tallymesh_metric_over_budget_rows_total",
        Kind::Counter,
        "Rows of the largest metrics beyond their cardinality budget.",
        |m| m.other_rows as f64,
    ),
];

/// Exposes the largest metrics. `metrics` has to be sorted by size.
fn expose_metrics(metrics: &[MetricInfo], out: &mut Exposition) {
    // `__other__` has few keys, but is always listed first, because it shows that event names
    // exceed the budget.
    let (unnamed, named): (Vec<_>, Vec<_>) = metrics.iter().partition(|m| m.metric == OTHER);
    for (name, kind, help, value) in METRIC_SERIES {
        out.family(name, kind, help);
        for metric in unnamed.iter().chain(&named).take(METRIC_SERIES_MAX) {
            let kind = match metric.kind {
                MetricKind::Default => "event",
                MetricKind::Defined => "defined",
            };
            out.sample(
                name,
                &[("metric", &metric.metric), ("kind", kind), ("tenant", &metric.tenant)],
                value(metric),
            );
        }
    }
}
