//! What a shard needs from its replicated log, independent of the library behind it.

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::oneshot;

use tallymesh_peer::names::NodeName;

use crate::append::{AppendError, AppendOutcome};

/// Receives the outcome of a command. Must not block.
pub type Done = Box<dyn FnOnce(Result<Committed, ReplicatorError>) + Send>;

/// One replica of a shard: its log and its state machine, as the actor on this node uses them.
/// Guarantees:
///
/// - Within a term, the log has the order of the calls to [`Replicator::submit`].
/// - A command with an outcome is durable on a majority and applied here. After an error the
///   command may still be in the log, so proposing it again must be harmless (the state
///   deduplicates).
/// - After [`Replicator::read_barrier`], the local state includes every command whose outcome was
///   reported before the call.
/// - [`Replicator::status`] never blocks.
pub trait Replicator: Send + Sync + 'static {
    /// Proposes a command. `done` is called once, on any thread, possibly before this returns.
    fn submit(&self, command: Bytes, done: Done);

    /// Like [`Replicator::submit`], for callers that wait.
    fn propose(&self, command: Bytes) -> BoxFuture<'static, Result<Committed, ReplicatorError>> {
        let (sender, outcome) = oneshot::channel();
        // The caller may have gone.
        self.submit(command, Box::new(move |result| drop(sender.send(result))));
        async move {
            outcome
                .await
                .unwrap_or_else(|_| Err(ReplicatorError::Stopped("its log has ended".to_owned())))
        }
        .boxed()
    }

    /// Waits until the local state includes everything acknowledged so far. Returns a log index
    /// that has been applied.
    fn read_barrier(&self) -> BoxFuture<'static, Result<u64, ReplicatorError>>;

    fn status(&self) -> ReplicaStatus;

    /// Requests a snapshot, after which the log that it covers is deleted. Does not wait for
    /// either, and has no effect while a snapshot is being written.
    fn trigger_snapshot(&self);

    /// Waits until a snapshot covers everything that is applied now. Never completes if the replica
    /// ends first. This does not request the snapshot.
    fn wait_for_snapshot(&self) -> BoxFuture<'static, ()>;

    /// Stops the replica and waits until it uses no file any more. Idempotent.
    fn shutdown(&self) -> BoxFuture<'static, ()>;
}

/// A log entry that was committed and applied. `openraft` requires that it can be serialised.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Committed {
    pub index: u64,
    /// One result for each part (the batch of one request) of the command, in order. Ticks,
    /// settings, metadata and Raft's own entries have no parts.
    pub parts: Vec<Result<AppendOutcome, AppendError>>,
    /// Why a change to the cluster's metadata, or to the history files of a shard, had no effect.
    pub refusal: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplicatorError {
    #[error("{}", led_by(*.leader))]
    NotLeader { leader: Option<u64> },
    #[error("no majority answered")]
    NoQuorum,
    /// The replica stopped for good. Only a restart can help.
    #[error("{0}")]
    Stopped(String),
}

fn led_by(leader: Option<u64>) -> String {
    leader.map_or_else(
        || "no leader is known".to_owned(),
        |leader| format!("it is led by node {}", NodeName(leader)),
    )
}

/// Status of a replica, as it last reported it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaStatus {
    pub leader: Option<u64>,
    pub is_leader: bool,
    pub term: u64,
    pub last_log_index: u64,
    /// Last entry that this replica knows to be committed, even if it has not applied it yet.
    pub committed_index: u64,
    pub applied_index: u64,
    pub snapshot_index: u64,
    pub stopped: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn not_leader_error_names_the_leader() {
        let member = 0x75c8_a866_bc40_4694;
        tallymesh_peer::names::register(member, "n4");
        assert_eq!(
            ReplicatorError::NotLeader { leader: Some(member) }.to_string(),
            "it is led by node n4"
        );
    }
}
