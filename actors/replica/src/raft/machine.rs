//! What openraft needs of a state machine. Shards and the metadata have different ones, but the
//! same code elects their leaders and replicates their logs, so openraft sees one type for both.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use futures::{Stream, TryStreamExt};
use openraft::RaftSnapshotBuilder;
use openraft::storage::{EntryResponder, RaftStateMachine};

use super::{Entry, LogId, Membership, ShardRaft, ShardSnapshot, Snapshot, SnapshotMeta};
use crate::replicator::Committed;

/// The state of a Raft group. An error ends the replica, so the machine records the reason first
/// ([`super::StopReason`]).
#[async_trait]
pub trait Machine: Send + Sync + 'static {
    /// The last applied entry, and the membership at that point.
    fn applied(&self) -> (Option<LogId>, Membership);

    /// Applies the next entry. Readers see its effect when this returns.
    fn apply_one(&self, entry: Entry) -> Result<Committed, String>;

    /// Makes a durable snapshot. If that has to wait, returns the previous one.
    async fn build_snapshot(&self) -> io::Result<Snapshot>;

    /// Replaces the state with a leader's snapshot, durably.
    async fn install_snapshot(&self, meta: &SnapshotMeta, data: ShardSnapshot) -> io::Result<()>;

    /// The newest durable snapshot.
    fn current_snapshot(&self) -> Option<Snapshot>;
}

/// Any [`Machine`], as openraft's state machine.
#[derive(Clone)]
pub struct AnyMachine(Arc<dyn Machine>);

impl AnyMachine {
    pub fn new(machine: impl Machine) -> Self {
        Self(Arc::new(machine))
    }
}

impl RaftStateMachine<ShardRaft> for AnyMachine {
    type SnapshotData = ShardSnapshot;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        Ok(self.0.applied())
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<ShardRaft>>> + Unpin + Send,
    {
        let mut is_first = true;
        while let Some((entry, responder)) = entries.try_next().await? {
            if !std::mem::take(&mut is_first) {
                // After a restart, the whole log is applied at once. This lets other tasks run on
                // the same thread.
                tokio::task::yield_now().await;
            }
            let outcome = self.0.apply_one(entry).map_err(io::Error::other)?;
            if let Some(responder) = responder {
                responder.send(outcome);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        data: ShardSnapshot,
    ) -> io::Result<()> {
        self.0.install_snapshot(meta, data).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.0.current_snapshot())
    }
}

impl RaftSnapshotBuilder<ShardRaft> for AnyMachine {
    type SnapshotData = ShardSnapshot;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        self.0.build_snapshot().await
    }
}
