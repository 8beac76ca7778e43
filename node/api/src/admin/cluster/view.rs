//! `GET /v1/cluster`: nodes, shards and what they store, as this node sees them.

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::extract::State;
use serde::Serialize;
use tallymesh_cluster::ClusterView;
use tallymesh_cluster::meta::MemberState;
use tallymesh_protocol::hot::Width;
use tallymesh_protocol::time::rfc3339;
use tallymesh_replica::ShardStatus;
use tallymesh_replica::local::HistoryStatus;
use tallymesh_storage::windows::HistoryStats;
use utoipa::ToSchema;

use crate::admin::backups::{self, Backup};
use crate::clickhouse::Progress;
use crate::lake::tables::TableStatus;
use crate::openapi::PageProblems;
use crate::{App, AppState};

#[derive(Serialize, ToSchema)]
pub struct Cluster {
    name: String,
    /// Unique id of the cluster.
    id: String,
    /// Number of replicas per shard.
    replication: u8,
    /// Number of arbitrary nodes that can fail without stopping writes or losing acknowledged data.
    may_lose: usize,
    /// Name of the node that leads the metadata group and therefore decides shard placement. Null
    /// if there is no leader, or in a single-node deployment.
    #[schema(required)]
    metadata_leader: Option<String>,
    nodes: Vec<ClusterNode>,
    shards: Vec<ClusterShard>,
    /// The store for history files, as this node sees it. Null if there is none.
    #[schema(required)]
    history_store: Option<ClusterStore>,
    /// Open tables that this node keeps up to date for external tools: the tables in `lake.tables`,
    /// and any that were read in the last hour.
    tables: Vec<ClusterTable>,
    /// This node's export to ClickHouse, which covers the shards that it leads. Null if there is
    /// none.
    #[schema(required)]
    clickhouse: Option<ClusterClickHouse>,
    /// The newest complete backup. Null if there is none.
    #[schema(required)]
    last_backup: Option<Backup>,
    /// Event names with too much traffic for one shard, and the number of shards that each is
    /// spread across.
    hot_events: Vec<ClusterHotEvent>,
    /// The most recent takeovers of a node's shards by other nodes, newest first, at most 20. Empty
    /// in a single-node deployment.
    takeovers: Vec<ClusterTakeover>,
}

/// An event name that is spread across several shards. Otherwise, all of its events that have no
/// device or country would go to the same shard.
#[derive(Serialize, ToSchema)]
struct ClusterHotEvent {
    event: String,
    /// Number of shards across which events with the same source, device and country are spread.
    shards: u16,
    /// Event time from which this setting applies. Null if it applies to all events.
    #[schema(required, format = DateTime)]
    from: Option<String>,
}

fn hot_events(app: &App) -> Vec<ClusterHotEvent> {
    let hot = app.router.hot_events();
    let newest = |(event, widths): (&String, &Vec<Width>)| {
        let Width { shards, from_ms } = *widths.last()?;
        Some(ClusterHotEvent {
            event: event.clone(),
            shards,
            from: (from_ms > i64::MIN).then(|| rfc3339(from_ms)),
        })
    };
    hot.widths.iter().filter_map(newest).collect()
}

#[derive(Serialize, ToSchema)]
struct ClusterStore {
    place: String,
    /// When this node last wrote a file to the store. Null if it has not written one since it
    /// started.
    #[schema(required, format = DateTime)]
    last_stored: Option<String>,
    /// Why files currently cannot be stored. Null if the store is working.
    #[schema(required)]
    failure: Option<String>,
}

impl ClusterStore {
    fn of(app: &App) -> Option<Self> {
        let HistoryStatus { place, stored_ms, failure, .. } =
            app.router.local().history_status().filter(|status| !status.place.is_empty())?;
        Some(Self { place, last_stored: stored_ms.map(rfc3339), failure })
    }
}

#[derive(Serialize, ToSchema)]
struct ClusterTable {
    /// Tenant and table name, such as `default.rollups_1h`.
    name: String,
    files: u64,
    rows: u64,
    /// The table includes everything counted up to this time. Null if it has not been written yet.
    #[schema(required, format = DateTime)]
    checked: Option<String>,
    /// Why the table currently cannot be updated. Null if updates are working.
    #[schema(required)]
    failure: Option<String>,
}

impl ClusterTable {
    fn all(app: &App) -> Vec<Self> {
        let of = |TableStatus { name, files, rows, checked_ms, failure }| {
            let (name, checked) = (name.to_string(), checked_ms.map(rfc3339));
            Self { name, files, rows, checked, failure }
        };
        app.tables.status().into_iter().map(of).collect()
    }
}

#[derive(Serialize, ToSchema)]
struct ClusterClickHouse {
    database: String,
    /// Number of changed hourly rollups waiting to be written, one per metric and hour. This is
    /// rarely 0, because the current hour keeps changing.
    waiting: usize,
    /// How long the oldest pending rollup has been waiting, in milliseconds. Excludes the current
    /// hour.
    lag_ms: u64,
    /// When data was last written. Null if nothing has been written since the node started.
    #[schema(required, format = DateTime)]
    last_written: Option<String>,
    /// Time up to which ClickHouse is known to match the counted data. Null if this node leads no
    /// shards.
    #[schema(required, format = DateTime)]
    last_compared: Option<String>,
    /// The current problem, and whether it will be resolved automatically. Null if there is none.
    #[schema(required)]
    trouble: Option<String>,
}

impl ClusterClickHouse {
    fn of(app: &App) -> Option<Self> {
        let Progress { database, waiting, lag, written_ms, compared_ms, trouble } =
            app.clickhouse.as_ref()?.progress_now();
        let (last_written, last_compared) = (written_ms.map(rfc3339), compared_ms.map(rfc3339));
        Some(Self {
            database,
            waiting,
            lag_ms: lag.as_millis() as u64,
            last_written,
            last_compared,
            trouble,
        })
    }
}

/// A takeover of one node's shards by other nodes.
#[derive(Serialize, ToSchema)]
struct ClusterTakeover {
    /// When the last of the affected shards got a new leader.
    #[schema(format = DateTime)]
    at: String,
    /// Name of the previous leader.
    from: String,
    /// Whether the previous leader failed. If false, it transferred its shards or lost an election.
    lost: bool,
    to: Vec<ClusterNewLeader>,
    /// Longest time that any affected shard was without a leader, in milliseconds, measured from
    /// the old leader's last heartbeat to the new leader's election.
    gap_ms: u64,
}

#[derive(Serialize, ToSchema)]
struct ClusterNewLeader {
    node: String,
    shards: Vec<u16>,
}

#[derive(Serialize, ToSchema)]
struct ClusterNode {
    name: String,
    id: String,
    /// Address of the node's HTTP server. Null if the node has never been reached.
    #[schema(required)]
    http: Option<String>,
    /// Address that other nodes connect to. Empty in a single-node deployment.
    peer: String,
    #[schema(required)]
    version: Option<String>,
    /// Whether this is the responding node.
    me: bool,
    /// Whether the responding node can reach it.
    alive: bool,
    /// How long `alive` has had this value, in milliseconds, as far as the responding node knows.
    #[schema(required)]
    since_ms: Option<u64>,
    /// Whether the node can accept writes.
    ready: bool,
    /// Why the node cannot accept writes. Null if it is ready or the reason is unknown.
    #[schema(required)]
    unready: Option<String>,
    /// Human-readable descriptions of other problems on the node, such as actors that keep failing.
    troubles: Vec<String>,
    /// Whether it is being drained or is shutting down.
    draining: bool,
    /// Whether it refuses writes because its disk is nearly full.
    read_only: bool,
    /// Number of replicas assigned to the node.
    replicas: usize,
    led_shards: usize,
    /// Whether the node votes in the metadata group. A drained node loses its vote if there are
    /// enough other nodes.
    votes: bool,
    /// Settings in the node's configuration that differ from the cluster's settings. The cluster's
    /// settings take precedence. Null if unknown.
    #[schema(required)]
    config_drift: Option<Vec<String>>,
}

#[derive(Serialize, ToSchema)]
struct ClusterShard {
    shard: u16,
    /// Name of the node that leads the shard. Null if there is none.
    #[schema(required)]
    leader: Option<String>,
    replicas: Vec<ClusterReplica>,
    /// Names of the nodes that should hold a replica. The first is the preferred leader.
    desired_replicas: Vec<String>,
    /// Nodes that are receiving a replica.
    joining: Vec<Joining>,
    /// Names of the nodes whose replica is being removed.
    leaving: Vec<String>,
    /// Number of arbitrary nodes that can fail without stopping writes to this shard or losing its
    /// acknowledged data.
    may_lose: usize,
    /// Names of the nodes whose replicas diverge from the majority and are being replaced. If there
    /// is no majority, lists all nodes whose replicas differ. Empty if all replicas match.
    unequal: Vec<String>,
    /// Raft term. This field and the shard's other statistics are null if the responding node has
    /// no status from any replica.
    #[schema(required)]
    term: Option<u64>,
    /// Index of the last entry in the leader's log.
    #[schema(required)]
    last_log: Option<u64>,
    /// Index of the last committed entry.
    #[schema(required)]
    commit: Option<u64>,
    /// Index of the last applied entry.
    #[schema(required)]
    applied: Option<u64>,
    /// Number of entries that the slowest replica has not applied yet.
    #[schema(required)]
    lag: Option<u64>,
    /// Index of the last entry in the leader's newest snapshot.
    #[schema(required)]
    snapshot: Option<u64>,
    /// When the leader's newest snapshot was written. Null if there is none.
    #[schema(required, format = DateTime)]
    last_snapshot: Option<String>,
    /// Why the shard stopped. Null if it is running.
    #[schema(required)]
    stopped: Option<String>,
    /// Number of events that the shard has counted.
    #[schema(required)]
    events: Option<u64>,
    /// Event time up to which all windows are closed. Null before the first event.
    #[schema(required, format = DateTime)]
    watermark: Option<String>,
    /// How much data is in each storage tier.
    #[schema(required)]
    tiers: Option<ClusterTiers>,
    /// The most recent leader change, after a failure or a leadership transfer. Null if the
    /// responding node has not seen one since it started.
    #[schema(required)]
    last_failover: Option<ClusterFailover>,
}

/// A shard's data by storage tier. The tiers do not overlap.
#[derive(Serialize, ToSchema)]
struct ClusterTiers {
    /// In memory, or in memory-mapped files.
    hot: ClusterTier,
    /// In Parquet files on the disks of all nodes with a replica.
    warm: ClusterTier,
    /// In Parquet files in the store at `lake.url`.
    cold: ClusterTier,
}

/// Number and size (in bytes) of the aggregated windows in one tier.
#[derive(Serialize, ToSchema)]
struct ClusterTier {
    bytes: u64,
    windows: u64,
    /// Start of the oldest window. Null if there is none.
    #[schema(required, format = DateTime)]
    from: Option<String>,
    raw: ClusterRawTier,
}

/// Number and size (in bytes) of the raw events in one tier.
#[derive(Serialize, ToSchema)]
struct ClusterRawTier {
    bytes: u64,
    events: u64,
    /// Event time of the oldest event, or its arrival time for events in memory. Null if there are
    /// no events.
    #[schema(required, format = DateTime)]
    from: Option<String>,
}

impl From<&ShardStatus> for ClusterTiers {
    fn from(status: &ShardStatus) -> Self {
        let raw = |bytes: u64, events: u64, oldest_ms: Option<i64>| ClusterRawTier {
            bytes,
            events,
            from: oldest_ms.map(rfc3339),
        };
        let files = |stats: &HistoryStats, events: &HistoryStats| {
            let (from, raw) =
                (stats.oldest_ms.map(rfc3339), raw(events.bytes, events.events, events.oldest_ms));
            ClusterTier { bytes: stats.bytes, windows: stats.windows, from, raw }
        };
        let history = &status.history;
        let hot = ClusterTier {
            bytes: status.window_bytes,
            windows: status.windows,
            from: history.oldest_ms.map(rfc3339),
            raw: raw(history.raw_bytes, history.raw_held, history.raw_oldest_ms),
        };
        Self {
            hot,
            warm: files(&history.here, &history.raw_here),
            cold: files(&history.stored, &history.raw_stored),
        }
    }
}

#[derive(Serialize, ToSchema)]
struct ClusterFailover {
    #[schema(format = DateTime)]
    at: String,
    from: String,
    to: String,
    /// How long the shard had no known leader, in milliseconds.
    gap_ms: u64,
}

#[derive(Serialize, ToSchema)]
#[schema(as = JoiningReplica)]
struct Joining {
    node: String,
    /// Number of snapshot bytes transferred so far. Only the receiving node reports this; null on
    /// other nodes.
    #[schema(required)]
    done_bytes: Option<u64>,
    /// Size of the snapshot, in bytes.
    #[schema(required)]
    total_bytes: Option<u64>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Role {
    Leader,
    Follower,
    /// It does not vote yet.
    Learner,
}

#[derive(Serialize, ToSchema)]
struct ClusterReplica {
    node: String,
    role: Role,
    /// Index of the last applied entry. Null if the node cannot be reached.
    #[schema(required)]
    applied: Option<u64>,
    /// Number of entries that the replica has not applied yet.
    #[schema(required)]
    lag: Option<u64>,
    /// Checksum of the state at `applied`. It is the same for all replicas that have applied the
    /// same entries.
    #[schema(required)]
    checksum: Option<String>,
    #[schema(required)]
    stopped: Option<String>,
}

/// Get nodes and shards
#[utoipa::path(
    get,
    path = "/v1/cluster",
    tag = "operations",
    responses(
        (status = 200, description = "The cluster, as this node sees it.", body = Cluster),
        PageProblems
    )
)]
pub async fn get_cluster(State(app): State<AppState>) -> Json<Cluster> {
    Json(match app.router.cluster() {
        Some(cluster) => of_cluster(&app, cluster.cluster_view().await),
        None => single_node(&app),
    })
}

fn this_is_ready(app: &App) -> bool {
    app.router.is_ready() && !app.life.is_draining()
}

/// Builds a shard's statistics from the status of its leader, or of the most advanced replica.
/// Without a status, they are all null.
fn figures(shard: u16, leader: Option<String>, status: Option<&ShardStatus>) -> ClusterShard {
    ClusterShard {
        shard,
        leader,
        replicas: Vec::new(),
        desired_replicas: Vec::new(),
        joining: Vec::new(),
        leaving: Vec::new(),
        may_lose: 0,
        unequal: Vec::new(),
        term: status.map(|s| s.term),
        last_log: status.map(|s| s.last_log_index),
        commit: status.map(|s| s.committed_index),
        applied: status.map(|s| s.applied_index),
        lag: status.map(|s| s.committed_index.saturating_sub(s.applied_index)),
        snapshot: status.map(|s| s.snapshot_index),
        last_snapshot: status.and_then(|s| s.last_snapshot_ms).map(rfc3339),
        stopped: status.and_then(|s| s.stopped.clone()),
        events: status.map(|s| s.events),
        watermark: status
            .filter(|s| s.watermark_ms > i64::MIN && s.events > 0)
            .map(|s| rfc3339(s.watermark_ms)),
        tiers: status.map(ClusterTiers::from),
        last_failover: None,
    }
}

fn single_node(app: &App) -> Cluster {
    let name = &app.config.node.name;
    let shards: Vec<ClusterShard> =
        app.router.status().iter().map(|status| of_single_node(name, status)).collect();
    let node = ClusterNode {
        name: name.clone(),
        id: app.router.cluster_id().to_owned(),
        http: Some(app.config.http.shown()),
        peer: String::new(),
        version: Some(env!("CARGO_PKG_VERSION").to_owned()),
        me: true,
        alive: true,
        since_ms: None,
        ready: this_is_ready(app),
        unready: app.router.readiness().err(),
        troubles: app.router.troubles(),
        draining: app.life.is_draining(),
        read_only: app.space.is_read_only(),
        replicas: shards.len(),
        led_shards: shards.iter().filter(|shard| shard.leader.is_some()).count(),
        votes: true,
        config_drift: Some(app.router.config_drift()),
    };
    Cluster {
        name: app.config.cluster.name.clone(),
        id: app.router.cluster_id().to_owned(),
        replication: 1,
        may_lose: 0,
        metadata_leader: None,
        nodes: vec![node],
        shards,
        history_store: ClusterStore::of(app),
        tables: ClusterTable::all(app),
        clickhouse: ClusterClickHouse::of(app),
        last_backup: backups::last(app),
        hot_events: hot_events(app),
        takeovers: Vec::new(),
    }
}

fn of_single_node(name: &str, status: &ShardStatus) -> ClusterShard {
    let leader = status.leader.filter(|_| status.stopped.is_none()).map(|_| name.to_owned());
    // A replica that could not be opened has a failure reason, but no statistics.
    let open = status.is_open.then_some(status);
    let replica = ClusterReplica {
        node: name.to_owned(),
        role: if leader.is_some() { Role::Leader } else { Role::Follower },
        applied: open.map(|status| status.applied_index),
        lag: open.map(|_| 0),
        checksum: None,
        stopped: status.stopped.clone(),
    };
    let stopped = status.stopped.clone();
    ClusterShard {
        replicas: vec![replica],
        desired_replicas: vec![name.to_owned()],
        stopped,
        ..figures(status.shard, leader, open)
    }
}

fn of_cluster(app: &App, view: ClusterView) -> Cluster {
    let names: BTreeMap<u64, String> =
        view.nodes.iter().map(|node| (node.member, node.name.clone())).collect();
    let name =
        |member: &u64| names.get(member).cloned().unwrap_or_else(|| format!("{member:016x}"));
    let node = |node: &tallymesh_cluster::ClusterNode| ClusterNode {
        name: node.name.clone(),
        id: node.id.clone(),
        http: node.http.clone(),
        peer: node.peer.clone(),
        version: node.version.clone(),
        me: node.is_me,
        alive: node.alive,
        since_ms: node.since.map(|since| since.as_millis() as u64),
        ready: if node.is_me { this_is_ready(app) } else { node.alive && node.unready.is_none() },
        unready: node.unready.clone(),
        troubles: node.troubles.clone(),
        draining: node.state == MemberState::Draining || (node.is_me && app.life.is_draining()),
        read_only: node.read_only || (node.is_me && app.space.is_read_only()),
        replicas: node.replicas,
        led_shards: node.led_shards,
        votes: node.votes,
        config_drift: node.config_drift.clone(),
    };
    Cluster {
        name: app.config.cluster.name.clone(),
        id: view.cluster_id.clone(),
        replication: view.replication,
        may_lose: view.may_lose,
        metadata_leader: view.metadata_leader.as_ref().map(name),
        nodes: view.nodes.iter().map(node).collect(),
        shards: view.shards.iter().map(|shard| of_shard(shard, &name)).collect(),
        history_store: ClusterStore::of(app),
        tables: ClusterTable::all(app),
        clickhouse: ClusterClickHouse::of(app),
        last_backup: backups::last(app),
        hot_events: hot_events(app),
        takeovers: view.takeovers.iter().map(|takeover| of_takeover(takeover, &name)).collect(),
    }
}

fn of_takeover(
    takeover: &tallymesh_cluster::Takeover,
    name: &dyn Fn(&u64) -> String,
) -> ClusterTakeover {
    let new_leader = |(member, shards): (&u64, &BTreeSet<u16>)| ClusterNewLeader {
        node: name(member),
        shards: shards.iter().copied().collect(),
    };
    let mut to: Vec<ClusterNewLeader> = takeover.to.iter().map(new_leader).collect();
    to.sort_by(|a, b| a.node.cmp(&b.node));
    ClusterTakeover {
        at: rfc3339(takeover.at_ms),
        from: name(&takeover.from),
        lost: takeover.lost,
        to,
        gap_ms: takeover.gap_ms,
    }
}

fn of_shard(
    shard: &tallymesh_cluster::ClusterShard,
    name: &dyn Fn(&u64) -> String,
) -> ClusterShard {
    let statuses = || {
        shard.replicas.iter().filter_map(|replica| Some((replica.member, replica.status.as_ref()?)))
    };
    let leads = |member: &u64| Some(*member) == shard.leader;
    let first = statuses()
        .find(|(member, _)| leads(member))
        .or_else(|| statuses().max_by_key(|(_, status)| status.applied_index));
    let first = first.map(|(_, status)| status);
    let behind = |status: &ShardStatus| {
        first.map(|first| first.last_log_index.saturating_sub(status.applied_index))
    };
    let replica = |replica: &tallymesh_cluster::ClusterReplica| ClusterReplica {
        node: name(&replica.member),
        role: match (leads(&replica.member), replica.votes) {
            (true, _) => Role::Leader,
            (false, true) => Role::Follower,
            (false, false) => Role::Learner,
        },
        applied: replica.status.as_ref().map(|status| status.applied_index),
        lag: replica.status.as_ref().and_then(behind),
        checksum: replica.checksum.map(|checksum| format!("{checksum:016x}")),
        stopped: replica.status.as_ref().and_then(|status| status.stopped.clone()),
    };
    let joining =
        |(member, arriving): &(u64, Option<tallymesh_cluster::SnapshotProgress>)| Joining {
            node: name(member),
            done_bytes: arriving.map(|arriving| arriving.done_bytes),
            total_bytes: arriving.map(|arriving| arriving.total_bytes),
        };
    ClusterShard {
        replicas: shard.replicas.iter().map(replica).collect(),
        desired_replicas: shard.desired_replicas.iter().map(name).collect(),
        joining: shard.joining.iter().map(joining).collect(),
        leaving: shard.leaving.iter().map(name).collect(),
        may_lose: shard.may_lose,
        unequal: shard.unequal.iter().map(name).collect(),
        lag: statuses().filter_map(|(_, status)| behind(status)).max(),
        last_failover: shard.last_failover.map(|failover| {
            let (at, from, to) =
                (rfc3339(failover.at_ms), name(&failover.from), name(&failover.to));
            ClusterFailover { at, from, to, gap_ms: failover.gap_ms }
        }),
        ..figures(shard.shard, shard.leader.as_ref().map(name), first)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns the JSON of a shard, given the status that each member reports for its replica.
    fn shown(leader: Option<u64>, replicas: Vec<(u64, Option<ShardStatus>)>) -> Value {
        let replica = |(member, status)| tallymesh_cluster::ClusterReplica {
            member,
            votes: true,
            status,
            checksum: None,
        };
        let shard = tallymesh_cluster::ClusterShard {
            shard: 3,
            leader,
            desired_replicas: vec![1, 2],
            replicas: replicas.into_iter().map(replica).collect(),
            joining: Vec::new(),
            leaving: Vec::new(),
            last_failover: None,
            may_lose: 0,
            unequal: BTreeSet::new(),
        };
        serde_json::to_value(of_shard(&shard, &|member: &u64| format!("n{member}"))).expect("JSON")
    }

    const FIGURES: [&str; 7] =
        ["term", "last_log", "commit", "applied", "lag", "snapshot", "events"];

    #[test]
    fn what_was_not_heard_of_a_shard_is_null_and_not_zero() {
        // The leader may be known before the replicas are, but that alone provides no figures.
        for shard in [shown(Some(1), Vec::new()), shown(None, vec![(1, None), (2, None)])] {
            for figure in FIGURES.into_iter().chain(["last_snapshot", "watermark", "stopped"]) {
                assert_eq!(shard.get(figure), Some(&Value::Null), "{figure}: {shard}");
            }
        }
        assert_eq!(shown(Some(1), Vec::new())["leader"], "n1");
        let new = shown(None, vec![(1, Some(ShardStatus::default())), (2, None)]);
        for figure in FIGURES {
            assert_eq!(
                new[figure], 0,
                "{figure} of a replica that is there and has nothing: {new}"
            );
        }
        assert_eq!(new["replicas"][1]["lag"], Value::Null);
    }

    #[test]
    fn figures_are_those_of_the_leader_else_of_whoever_is_furthest() {
        let status = |applied_index, events| ShardStatus {
            term: 4,
            last_log_index: 9,
            applied_index,
            events,
            ..ShardStatus::default()
        };
        let replicas = || vec![(1, Some(status(7, 70))), (2, Some(status(8, 80)))];
        let (led, lost) = (shown(Some(1), replicas()), shown(None, replicas()));
        assert_eq!((&led["events"], &lost["events"]), (&json!(70), &json!(80)));
        assert_eq!(
            (&led["term"], &led["lag"], &led["replicas"][1]["lag"]),
            (&json!(4), &json!(2), &json!(1))
        );
    }

    #[test]
    fn shard_that_could_not_be_opened_says_why_and_no_figures() {
        let status =
            ShardStatus { shard: 2, stopped: Some("damaged".to_owned()), ..ShardStatus::default() };
        let shard = serde_json::to_value(of_single_node("n1", &status)).expect("JSON");
        assert_eq!(
            (&shard["stopped"], &shard["replicas"][0]["stopped"]),
            (&json!("damaged"), &json!("damaged"))
        );
        for figure in FIGURES {
            assert_eq!(shard[figure], Value::Null, "{figure}: {shard}");
        }
        assert_eq!(shard["replicas"][0]["applied"], Value::Null);
        let running = ShardStatus { is_open: true, events: 5, ..status };
        let shard = serde_json::to_value(of_single_node("n1", &running)).expect("JSON");
        assert_eq!(
            (&shard["events"], &shard["stopped"]),
            (&json!(5), &json!("damaged")),
            "it stopped while it ran"
        );
    }
}
