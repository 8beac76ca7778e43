//! Options that a node is started with.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tallymesh_peer::TlsFiles;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::shard_settings::ShardSettings;
use tallymesh_replica::LocalOptions;
use tallymesh_replica::raft::{Blocking, CatchUpLimits};
use tallymesh_storage::StorageError;
use tallymesh_storage::clock::Clock;
use tallymesh_storage::disk::Disk;
use tallymesh_storage::space::SpaceThresholds;

use crate::meta::settings::IntakeSettings;

/// Member number of the only node in a cluster of one.
pub const ONLY_NODE: u64 = 1;

/// Options of every node, whether it has peers or not.
#[derive(Clone)]
pub struct NodeOptions {
    pub disk: Arc<dyn Disk>,
    pub clock: Arc<dyn Clock>,
    pub data_dir: PathBuf,
    /// Name of the node.
    pub name: String,
    pub shards: u16,
    /// Settings for a new cluster. An existing cluster uses those that it has agreed on.
    pub settings: ShardSettings,
    pub intake: IntakeSettings,
    /// Size of one log file, in bytes.
    pub log_segment_bytes: u64,
    /// Size of the shared log, in bytes, at which the shards that keep it from being truncated
    /// write snapshots.
    pub log_bytes_max: u64,
    pub catch_up: CatchUpLimits,
    /// Memory for deduplication entries of all shards, in bytes.
    pub dedup_memory_bytes: u64,
    /// Maximum size of the batches queued for one shard's log, in bytes. Further batches are
    /// refused.
    pub shard_queue_bytes_max: usize,
    /// How often idle shards advance their time.
    pub tick_interval: Duration,
    /// Memory limit for the event rows that funnel and session queries use, over all shards, in
    /// bytes.
    pub journey_bytes_max: u64,
    /// A node without peers refuses to start if its clock is further ahead of its newest log time
    /// than this, in milliseconds. `None` means no limit.
    pub downtime_ms_max: Option<u64>,
}

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error("{0}")]
    Invalid(String),
    #[error("starting shard {shard}: {detail}")]
    Shard { shard: ShardId, detail: String },
    #[error("starting the metadata group: {0}")]
    Metadata(String),
}

impl NodeOptions {
    /// Extracts the options of local shards. `log_cache_bytes_max` limits the recent log kept in
    /// memory.
    pub fn local(&self, blocking: Blocking, log_cache_bytes_max: usize) -> LocalOptions {
        LocalOptions {
            disk: self.disk.clone(),
            clock: self.clock.clone(),
            blocking,
            data_dir: self.data_dir.clone(),
            shards: self.shards,
            log_segment_bytes: self.log_segment_bytes,
            log_cache_bytes_max,
            log_bytes_max: self.log_bytes_max,
            catch_up: self.catch_up,
            dedup_memory_bytes: self.dedup_memory_bytes,
            shard_queue_bytes_max: self.shard_queue_bytes_max,
            tick_interval: self.tick_interval,
            journey_bytes_max: self.journey_bytes_max,
        }
    }
}

/// Options of a node with peers.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    pub name: String,
    pub cluster_name: String,
    /// Address to listen on for peers. Gossip uses the UDP port with the same number. A host name
    /// is resolved at start, which waits until that succeeds.
    pub listen: String,
    /// Address that other nodes dial. It is resolved in the same way as `listen`.
    pub advertise: String,
    /// Peer addresses of all initial members, or of any members of an existing cluster.
    pub join: Vec<String>,
    /// Number of initial members, if one name in `join` stands for several.
    pub expect: Option<u16>,
    /// HTTP address of this node, for display.
    pub http: String,
    pub cookie: String,
    /// Mutual TLS between nodes. `None` only if all nodes run on one host.
    pub tls: Option<TlsFiles>,
    /// Number of replicas of every shard. `None` means three if there are at least three initial
    /// members, otherwise one.
    pub replication: Option<u8>,
    pub version: String,
    /// Replicas of a member that has been away for this long are moved to other nodes.
    pub lost_after: Duration,
    /// How long the data of a removed replica is kept after its group has confirmed the removal.
    pub replica_gc_delay: Duration,
    /// Rate limit for bulk transfers to all peers together, in bytes per second.
    pub bulk_bytes_per_second: u64,
    pub disk: DiskShares,
}

/// How much of a node's disk its shards may take. Shares are fractions of the disk's size.
#[derive(Clone, Copy, Debug)]
pub struct DiskShares {
    /// `None` if history beyond its share moves to a store instead of being deleted.
    pub history: Option<f64>,
    pub journeys: f64,
    pub thresholds: SpaceThresholds,
}

impl Default for DiskShares {
    fn default() -> Self {
        Self { history: None, journeys: 1.0, thresholds: SpaceThresholds::default() }
    }
}
