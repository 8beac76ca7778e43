//! `NodeServices` holds the parts of a node that belong to no shard: the supervision tree, running
//! queries, audits, dead letters, cached profiles and the tenants' usage. Both local code and
//! requests from other nodes use them.

pub mod audits;
pub mod dead_letters;
pub mod profiles;
pub mod queries;
pub mod room;
pub mod store_access;
pub mod usage;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tallymesh_replica::LocalShards;
use tallymesh_replica::local::SHARDS;
use tallymesh_storage::clock::Clock;
use tallymesh_storage::dead_letters::DeadLetters;
use tallymesh_supervision::{ActorState, ActorStatus, QueueDepth, Supervisor, Unit};
use tokio::sync::{mpsc, oneshot};

use crate::meta::group::MetaGroup;
use audits::AuditQueue;
use profiles::ProfileCache;
use queries::Queries;
use usage::Usage;

/// Maximum number of queued requests about tables; further senders wait for space in the queue.
const TABLE_REQUESTS_MAX: usize = 64;

/// A request from another node about SQL tables. The code that builds the tables defines the format
/// of its text.
pub struct TableRequest {
    pub asked: String,
    /// Receives the answer, or the reason why there is none.
    pub reply: oneshot::Sender<Result<Bytes, String>>,
}

/// What a node is configured to export to ClickHouse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exports {
    pub rollups: bool,
    pub events: bool,
    /// `None` from older builds.
    #[serde(default)]
    pub minutes: Option<bool>,
    /// A hash of the database's name. `None` if the node exports nothing, and from older builds.
    #[serde(default)]
    pub database: Option<u64>,
}

/// The services of one node.
pub struct NodeServices {
    pub supervisor: Supervisor,
    pub queries: Queries,
    pub audits: AuditQueue,
    pub profiles: ProfileCache,
    pub usage: Usage,
    /// The mailbox of the actor that answers requests about tables, while it runs.
    tables: Mutex<Option<mpsc::Sender<TableRequest>>>,
    /// `None` while the node starts.
    letter_store: Mutex<Option<DeadLetters>>,
    /// True while the disk is nearly full.
    read_only: AtomicBool,
    exports: Mutex<Option<Exports>>,
    shard_bytes_max: Mutex<Option<u64>>,
}

impl NodeServices {
    /// Creates the services of a node with this supervision tree.
    pub fn new(supervisor: Supervisor, clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self {
            queries: Queries::start_under(&supervisor, clock),
            supervisor,
            audits: AuditQueue::default(),
            profiles: ProfileCache::default(),
            usage: Usage::default(),
            tables: Mutex::default(),
            letter_store: Mutex::default(),
            read_only: AtomicBool::new(false),
            exports: Mutex::default(),
            shard_bytes_max: Mutex::default(),
        })
    }

    /// Sets whether this node refuses events because its disk is nearly full. Other nodes can query
    /// this flag.
    pub fn say_read_only(&self, read_only: bool) {
        self.read_only.store(read_only, Ordering::Relaxed);
    }

    pub fn is_read_only(&self) -> bool {
        self.read_only.load(Ordering::Relaxed)
    }

    /// Sets what this node exports. Other nodes learn of it from heartbeats.
    pub fn say_exports(&self, exports: Exports) {
        *self.exports.lock() = Some(exports);
    }

    /// `None` while the node starts.
    pub fn exports(&self) -> Option<Exports> {
        *self.exports.lock()
    }

    /// Sets how many bytes of windows, and of raw events, each replica may keep out of files while
    /// this node's disk is short. Only leaders move history; they learn of it from heartbeats.
    pub fn say_shard_bytes_max(&self, bytes: Option<u64>) {
        *self.shard_bytes_max.lock() = bytes;
    }

    pub(crate) fn shard_bytes_max(&self) -> Option<u64> {
        *self.shard_bytes_max.lock()
    }

    /// Opens the mailbox for requests about tables. Once the receiver is dropped, such requests are
    /// refused again.
    pub fn table_requests(&self) -> mpsc::Receiver<TableRequest> {
        let (mailbox, requests) = mpsc::channel(TABLE_REQUESTS_MAX);
        *self.tables.lock() = Some(mailbox);
        requests
    }

    /// Passes a request about tables to the actor that handles them, and returns its answer.
    ///
    /// # Errors
    /// Fails if the actor is not running or the request fails.
    pub async fn tables(&self, asked: String) -> Result<Bytes, String> {
        const NOBODY: &str = "this node is starting or shutting down";
        let mailbox = self.tables.lock().clone().ok_or(NOBODY)?;
        let (reply, answer) = oneshot::channel();
        mailbox.send(TableRequest { asked, reply }).await.map_err(|_| NOBODY)?;
        answer.await.map_err(|_| NOBODY)?
    }

    /// All actors of this node, including shards and the supervisor of queries.
    pub fn actors(&self, local: &LocalShards) -> Vec<ActorStatus> {
        let queries = ActorStatus {
            name: "queries".to_owned(),
            parent: self.supervisor.name().to_owned(),
            state: ActorState::Running,
            restarts: 0,
            failure: None,
            consecutive_failures: 0,
            waiting: Some(QueueDepth { count: self.queries.count() as u64, unit: Unit::Queries }),
        };
        self.supervisor.list().into_iter().chain([queries]).chain(local.actors()).collect()
    }

    /// Returns this node's internal problems, for operators. Problems with its log, its shards and
    /// its readiness are reported separately.
    pub fn troubles(&self, local: &LocalShards, meta: Option<&MetaGroup>) -> Vec<String> {
        if local.log_works().is_err() {
            // A broken log stops everything else and is reported separately.
            return Vec::new();
        }
        let undecided = meta.and_then(MetaGroup::stopped);
        let undecided = undecided.map(|why| {
            format!("settings, metrics and placements cannot be changed on this node: {why}")
        });
        let is_told =
            |actor: &ActorStatus| actor.parent == SHARDS && actor.state == ActorState::Failed;
        let actors = self.actors(local).into_iter().filter(|actor| !is_told(actor));
        undecided
            .into_iter()
            .chain(local.postponed_snapshots())
            .chain(actors.filter_map(|actor| actor.trouble()))
            .collect()
    }
}
