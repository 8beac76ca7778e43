//! Status of shards, for operators and other nodes.

use serde::{Deserialize, Serialize};
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::query::answer::PartialAnswer;
use tallymesh_storage::dedup::IdExpiry;
use tallymesh_storage::raw::RawStats;
use tallymesh_storage::shard::ShardStats;
use tallymesh_storage::windows::{HistoryStats, WindowStats};

use crate::raft::StopReason;
use crate::shard::Shard;

/// The answer of one shard to a query.
pub type ShardAnswer = Result<PartialAnswer, Problem>;

/// One shard, as shown by `/v1/cluster`, `/health` and `/metrics`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ShardStatus {
    pub shard: u16,
    /// Whether a replica is open on this node. If not, the figures below are empty. Nodes only send
    /// each other the status of open replicas.
    #[serde(skip)]
    pub is_open: bool,
    pub leader: Option<u64>,
    /// Whether the replica on this node is the leader.
    #[serde(default)]
    pub leads: bool,
    pub term: u64,
    pub last_log_index: u64,
    pub committed_index: u64,
    pub applied_index: u64,
    pub snapshot_index: u64,
    /// Why the replica stopped, if it did.
    pub stopped: Option<String>,
    /// Events counted since the shard was created.
    pub events: u64,
    pub duplicates: u64,
    /// Events that were counted although their timestamp is older than the deduplication horizon.
    pub older_than_horizon: u64,
    pub queued_bytes: u64,
    pub open_rows: u64,
    pub blocks: u64,
    pub windows: u64,
    pub window_bytes: u64,
    /// Memory for the totals that are kept beside windows, in bytes.
    pub totals_bytes: u64,
    pub keys: u64,
    pub keys_memory_bytes: u64,
    /// Rows that exceeded a cardinality budget.
    pub other_rows: u64,
    pub dedup_entries: u64,
    pub dedup_memory_bytes: u64,
    /// The part of that memory that grows with the number of ids. Only for this node's `/metrics`.
    #[serde(skip)]
    pub dedup_filter_bytes: u64,
    pub dedup_disk_bytes: u64,
    /// `None` from older builds.
    #[serde(default)]
    pub id_expiry: Option<IdExpiry>,
    pub snapshot_bytes: u64,
    /// Wall time of the last snapshot, UTC milliseconds.
    pub last_snapshot_ms: Option<i64>,
    /// Number of events that are only in the log and not in a snapshot yet.
    #[serde(default)]
    pub unsaved_events: u64,
    pub watermark_ms: i64,
    #[serde(default)]
    pub history: ShardHistory,
    /// Number of user profiles, and the memory that they take.
    #[serde(default)]
    pub profiles: u64,
    #[serde(default)]
    pub profile_bytes: u64,
    #[serde(default)]
    pub journeys: ShardJourneys,
}

/// Statistics on a shard's journey rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardJourneys {
    /// Rows of the shard's people, and the size of their files in bytes.
    pub rows: u64,
    pub bytes: u64,
    /// Event time of the oldest row in a file, UTC milliseconds.
    pub oldest_ms: Option<i64>,
    /// Rows that have not reached the shards of their people yet.
    pub waiting: u64,
    /// Raw events whose rows are still to be made.
    pub unfilled: u64,
}

/// State of one replica, for comparison with the others.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ReplicaReport {
    pub status: ShardStatus,
    /// Checksum of the state at `status.applied_index`. `None` if the replica is not open.
    pub checksum: Option<u64>,
}

/// Statistics on a shard's history: the windows and raw events that it keeps in files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardHistory {
    /// History in files beside the shard, on every node with a replica.
    pub here: HistoryStats,
    /// History in the history store.
    pub stored: HistoryStats,
    /// Windows that were deleted before they expired, for lack of disk space.
    #[serde(rename = "given_up")]
    pub evicted: u64,
    /// Windows that expired since this node opened the shard.
    #[serde(default)]
    pub expired: u64,
    /// Start of the oldest window in memory, UTC milliseconds.
    pub oldest_ms: Option<i64>,
    /// Size of the windows in memory that cannot move to files yet, in bytes.
    #[serde(default)]
    pub staying_bytes: u64,
    /// Total number of raw events ever stored. The next two fields give the number and size in
    /// bytes of those not in Parquet files yet.
    #[serde(default)]
    pub raw_events: u64,
    #[serde(default)]
    pub raw_held: u64,
    #[serde(default)]
    pub raw_bytes: u64,
    /// Arrival time of the oldest raw event that is not in a Parquet file yet, in UTC milliseconds.
    #[serde(default)]
    pub raw_oldest_ms: Option<i64>,
    #[serde(default)]
    pub raw_here: HistoryStats,
    #[serde(default)]
    pub raw_stored: HistoryStats,
    /// Raw events that expired, and that were deleted for lack of disk space, since this node
    /// opened the shard.
    #[serde(default)]
    pub raw_expired: u64,
    #[serde(default)]
    pub raw_evicted: u64,
}

impl ShardHistory {
    /// Number of files that still hold deleted or replaced rows.
    pub fn files_to_rewrite(&self) -> u64 {
        let all = [self.here, self.stored, self.raw_here, self.raw_stored];
        all.iter().map(|stats| stats.files_to_rewrite).sum()
    }
}

impl From<&ShardStats> for ShardHistory {
    fn from(stats: &ShardStats) -> Self {
        let WindowStats { here, stored, evicted, expired, oldest_ms, .. } = stats.windows;
        let (raw_here, raw_stored) = stats.raw_files;
        let RawStats {
            events: raw_events,
            held: raw_held,
            bytes: raw_bytes,
            oldest_ms: raw_oldest_ms,
            expired: raw_expired,
            evicted: raw_evicted,
        } = stats.raw;
        Self {
            here,
            stored,
            evicted,
            expired,
            oldest_ms,
            staying_bytes: stats.windows.staying_bytes,
            raw_events,
            raw_held,
            raw_bytes,
            raw_oldest_ms,
            raw_here,
            raw_stored,
            raw_expired,
            raw_evicted,
        }
    }
}

impl From<&StopReason> for ShardStatus {
    /// The status of a replica that is not open.
    fn from(stop: &StopReason) -> Self {
        Self { shard: stop.shard().0, stopped: stop.get(), ..Self::default() }
    }
}

impl From<&Shard> for ShardStatus {
    fn from(shard: &Shard) -> Self {
        let replica = shard.parts.replica.status();
        let state = shard.stats();
        let snapshot = shard.parts.snapshots.gauges();
        Self {
            shard: shard.parts.id.0,
            is_open: true,
            leader: replica.leader,
            leads: replica.is_leader,
            term: replica.term,
            last_log_index: replica.last_log_index,
            committed_index: replica.committed_index,
            applied_index: replica.applied_index,
            snapshot_index: replica.snapshot_index,
            stopped: replica.stopped,
            events: state.counters.events,
            duplicates: state.counters.duplicates,
            older_than_horizon: state.counters.older_than_horizon,
            queued_bytes: shard.queued_bytes() as u64,
            open_rows: state.windows.open_rows,
            blocks: state.windows.blocks,
            windows: state.windows.windows.iter().sum(),
            window_bytes: state.windows.bytes,
            totals_bytes: state.windows.totals_bytes,
            keys: state.keys,
            keys_memory_bytes: state.keys_memory_bytes,
            other_rows: state.other_rows,
            dedup_entries: state.dedup.entries,
            dedup_memory_bytes: state.dedup.memory_bytes,
            dedup_filter_bytes: state.dedup.filter_bytes,
            dedup_disk_bytes: state.dedup.disk_bytes,
            id_expiry: Some(state.id_expiry.clone()),
            snapshot_bytes: snapshot.written_bytes,
            last_snapshot_ms: snapshot.finished_wall_ms,
            unsaved_events: state.counters.events.saturating_sub(snapshot.events),
            watermark_ms: state.watermark_ms,
            history: ShardHistory::from(&state),
            profiles: state.profiles.profiles,
            profile_bytes: state.profiles.bytes,
            journeys: state.journeys.map_or_else(ShardJourneys::default, |rows| ShardJourneys {
                rows: rows.rows,
                bytes: rows.bytes,
                oldest_ms: rows.oldest_ms,
                waiting: rows.waiting_rows,
                unfilled: rows.unfilled,
            }),
        }
    }
}
