//! `GET /v1/cluster`: nodes, shards and what they store, as this node sees them.

mod shards;

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::extract::State;
use serde::Serialize;
use tallymesh_cluster::ClusterView;
use tallymesh_cluster::meta::{MemberState, MetaState};
use tallymesh_protocol::hot::Width;
use tallymesh_protocol::time::rfc3339;
use tallymesh_replica::local::HistoryStatus;
use utoipa::ToSchema;

use self::shards::{ClusterShard, of_shard, of_single_node};
use crate::admin::backups::{self, Backup};
use crate::admin::health;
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
    /// What needs attention according to this node: the `warnings` of its `/health`.
    warnings: Vec<String>,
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
    /// Size of the store's files that this node has cached (`lake.warm`).
    cached_bytes: u64,
}

impl ClusterStore {
    fn of(app: &App) -> Option<Self> {
        let HistoryStatus { place, stored_ms, failure, shelf_bytes, .. } =
            app.router.local().history_status().filter(|status| !status.place.is_empty())?;
        Some(Self {
            place,
            last_stored: stored_ms.map(rfc3339),
            failure,
            cached_bytes: shelf_bytes,
        })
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
        Some(cluster) => {
            let view = cluster.cluster_view().await;
            of_cluster(&app, view, &cluster.state())
        }
        None => single_node(&app),
    })
}

fn this_is_ready(app: &App) -> bool {
    app.router.is_ready() && !app.life.is_draining()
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
        warnings: health::warnings(app),
    }
}

fn of_cluster(app: &App, view: ClusterView, state: &MetaState) -> Cluster {
    let names: BTreeMap<u64, String> =
        view.nodes.iter().map(|node| (node.member, node.name.clone())).collect();
    let name = |member: &u64| names.get(member).cloned().unwrap_or_else(|| state.label_of(*member));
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
        warnings: health::warnings(app),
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
