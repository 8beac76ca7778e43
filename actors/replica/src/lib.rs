//! The shard replicas of one node.
//!
//! ```text
//! LocalShards    all replicas and the log that they share: appends, queries, opening and closing
//!   Shard        the actor of one replica: turns queued batches into log entries (group commit)
//!     Replicator its replicated log, on openraft
//! ```
//!
//! This crate knows no other node. A replica gets a channel to the rest of its Raft group, and
//! callers pass in whatever else a shard has to know about the cluster ([`ClusterContext`]).

pub mod append;
pub mod backoff;
pub mod local;
pub mod log_space;
pub mod raft;
pub mod replicator;
pub mod shard;
pub mod status;

use std::time::Duration;

pub use append::{AppendError, AppendOutcome, SentPart};
pub use local::log_writer::LogWriter;
pub use local::{ClusterContext, LocalOptions, LocalShards, ReplicaContext};
pub use log_space::{LogSpaceLimiter, LogSpacePermit};
pub use status::{ReplicaReport, ShardStatus};

/// A disk that takes longer than this for one write of the log is considered hanging. Its node
/// gives up leadership, and writes that wait for the disk fail over within their own deadline.
/// Elections wait for all disks that are quicker.
pub const DISK_TIME_MAX: Duration = Duration::from_secs(3);
