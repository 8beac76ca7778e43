//! Batches for shards, and the outcome of appending them.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tallymesh_protocol::error::ErrorCode;
use tallymesh_protocol::hash::ShardId;
pub use tallymesh_storage::shard::AppendOutcome;
use tallymesh_storage::shard::PartError;

/// Maximum wait for space in a full queue or log. After that the client has to retry.
pub const OVERLOAD_WAIT_MAX: Duration = Duration::from_millis(500);

/// A batch for a shard. `request` is the same for all attempts of one request, or 0 if there is
/// only one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SentPart {
    pub shard: ShardId,
    pub request: u64,
    pub batch: Bytes,
}

/// Why an append failed. The batch may not be durable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AppendError {
    /// The shard's queue is full.
    #[error("the queue of shard {shard} is full: {limit_bytes} bytes are waiting")]
    Overloaded { shard: ShardId, limit_bytes: usize },
    /// Snapshots lag behind, so the log cannot be truncated.
    #[error("the log holds {limit_bytes} bytes that no snapshot covers yet")]
    LogFull { limit_bytes: u64 },
    #[error("shard {shard} did not answer within {waited_ms} ms")]
    Timeout { shard: ShardId, waited_ms: u64 },
    #[error("shard {shard} stopped: {detail}")]
    Stopped { shard: ShardId, detail: String },
    /// Another node leads the shard, or there is no leader at the moment.
    #[error("shard {shard} has no leader here")]
    NotLeader { shard: ShardId, leader: Option<u64> },
    #[error("shard {shard} cannot be reached: {detail}")]
    Unreachable { shard: ShardId, detail: String },
    /// The metric definitions changed after the batch was encoded.
    #[error(
        "the metric definitions changed while the batch was sent to shard {shard}: send it again"
    )]
    Stale { shard: ShardId },
    /// The batch is malformed. That is a bug in the sender, and a retry cannot help.
    #[error("shard {shard} cannot read the batch: {detail}")]
    Refused { shard: ShardId, detail: String },
}

impl AppendError {
    /// The error for a part that the shard's state refused.
    pub fn of_part(shard: ShardId, error: &PartError) -> Self {
        match error {
            PartError::StaleDefinitions { .. } => Self::Stale { shard },
            PartError::Malformed(_) | PartError::Time { .. } | PartError::TooManyKeys => {
                Self::Refused { shard, detail: error.to_string() }
            }
        }
    }

    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Overloaded { .. } | Self::LogFull { .. } => ErrorCode::Overloaded,
            Self::Timeout { .. }
            | Self::NotLeader { .. }
            | Self::Unreachable { .. }
            | Self::Stale { .. } => ErrorCode::ShardUnavailable,
            Self::Stopped { .. } => ErrorCode::StorageFailed,
            Self::Refused { .. } => ErrorCode::Internal,
        }
    }

    /// Whether the same batch may succeed a moment later, perhaps on another node. Sending it again
    /// is harmless, because its events are counted once.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NotLeader { .. } | Self::Unreachable { .. } => true,
            Self::Overloaded { .. }
            | Self::LogFull { .. }
            | Self::Timeout { .. }
            | Self::Stopped { .. }
            | Self::Stale { .. }
            | Self::Refused { .. } => false,
        }
    }

    pub fn is_overload(&self) -> bool {
        matches!(self, Self::Overloaded { .. } | Self::LogFull { .. })
    }
}
