//! Answers requests from the other members of a Raft group.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tallymesh_peer::{NodeId, Refusal, RefusalCode, Request, RpcKind};
use tallymesh_protocol::hash::ShardId;
use tallymesh_storage::fail_point;

use super::Voter;
use super::message::{self, MessageError};
use crate::raft::{LogId, ReplicaRuntime};

/// Time limit for holding back the answer to entries that are committed already.
const APPLY_WAIT_MAX: Duration = Duration::from_secs(5);

/// Fetches the files of a snapshot from the node that announced it.
pub trait SnapshotFetch: Send + Sync + 'static {
    /// Fetches all files that the manifest names into the shard's directory. They are durable when
    /// this succeeds.
    ///
    /// # Errors
    /// Fails if the files cannot be fetched. The leader tries again later.
    fn fetch(
        &self,
        from: NodeId,
        shard: ShardId,
        manifest: Bytes,
    ) -> BoxFuture<'static, Result<(), NotFetched>>;
}

/// Why the files of a snapshot could not be fetched.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotFetched {
    #[error("{0}")]
    Failed(String),
    /// A complete file has the wrong checksum, so it is damaged on the sender's disk.
    #[error("{0}")]
    Damaged(String),
}

impl From<String> for NotFetched {
    fn from(why: String) -> Self {
        Self::Failed(why)
    }
}

impl From<&str> for NotFetched {
    fn from(why: &str) -> Self {
        Self::Failed(why.to_owned())
    }
}

impl From<NotFetched> for Refusal {
    fn from(why: NotFetched) -> Self {
        let code = match why {
            NotFetched::Failed(_) => RefusalCode::Failed,
            NotFetched::Damaged(_) => RefusalCode::Damaged,
        };
        Self::new(code, format!("fetching the files of a snapshot: {why}"))
    }
}

/// A fetcher for snapshots that have no files besides the manifest.
#[derive(Clone, Copy, Debug)]
pub struct NoFetch;

impl SnapshotFetch for NoFetch {
    fn fetch(
        &self,
        _from: NodeId,
        _shard: ShardId,
        _manifest: Bytes,
    ) -> BoxFuture<'static, Result<(), NotFetched>> {
        Box::pin(async { Ok(()) })
    }
}

/// Answers requests to the replica on this node. Clones refer to the same replica.
#[derive(Clone)]
pub struct ReplicaServer {
    voter: Voter,
    /// Held from the first fetched file until the snapshot is installed, even if the caller has
    /// gone. Fetching another snapshot in the meantime would delete files of this one.
    installing: Arc<tokio::sync::Mutex<()>>,
}

/// Returns the refusal to send if this node has no replica of the shard.
pub fn no_replica(shard: ShardId) -> Refusal {
    Refusal::new(RefusalCode::Unknown, format!("there is no replica of shard {shard} here"))
}

impl ReplicaServer {
    pub fn new(voter: Voter) -> Self {
        Self { voter, installing: Arc::default() }
    }

    /// Keeps snapshots from being received until the guard is dropped. `None` if one is being
    /// fetched or installed.
    pub fn pause_installs(&self) -> Option<tokio::sync::OwnedMutexGuard<()>> {
        self.installing.clone().try_lock_owned().ok()
    }

    /// Returns the part of the replica that handles elections.
    pub fn voter(&self) -> &Voter {
        &self.voter
    }

    /// Slows the leader down to the pace at which this replica applies entries. Otherwise all that
    /// it has missed would pile up in memory, and it would seem to have caught up too early.
    async fn wait_until_applied(&self, entry: Option<LogId>) {
        let wait = self.voter.raft().wait(Some(APPLY_WAIT_MAX));
        let _ = wait.metrics(|m| m.last_applied >= entry, "catching up").await;
    }

    /// Answers a request of kind `Vote`, `Standing`, `AppendEntries` or `InstallSnapshot`. `fetch`
    /// gets the files of a snapshot. An accepted request is completed even if the caller has gone.
    ///
    /// # Errors
    /// The replica has stopped, or the request cannot be read.
    pub async fn handle(
        &self,
        request: Request,
        fetch: &dyn SnapshotFetch,
    ) -> Result<Bytes, Refusal> {
        let voter = &self.voter;
        let replica = voter.raft().clone();
        match request.kind {
            RpcKind::AppendEntries => {
                let mut rpc = message::decode_append(&request.body).map_err(invalid)?;
                fail_point!(NoTermCheck => {
                    let newest = replica.metrics().borrow().vote;
                    rpc.vote = if newest > rpc.vote { newest } else { rpc.vote };
                });
                let (matched, committed) = (rpc.last_log_id(), rpc.leader_commit);
                let is_catching_up = !rpc.entries.is_empty() && matched < committed;
                let before = rpc.prev_log_id;
                let answer = replica.append_entries(rpc).await.map_err(stopped)?;
                if answer.is_ok() {
                    voter.on_appended(matched, committed);
                    if is_catching_up {
                        self.wait_until_applied(before).await;
                    }
                }
                message::encode_append_answer(&answer).map_err(invalid)
            }
            RpcKind::Standing => message::encode_voter_status(&voter.status()).map_err(invalid),
            RpcKind::Vote if !voter.has_restored_log() => Err(Refusal::new(
                RefusalCode::Unknown,
                "this replica was removed before, and does not vote until its log is restored",
            )),
            RpcKind::Vote => {
                let rpc = message::decode_vote(&request.body).map_err(invalid)?;
                let answer = match voter.refusal_for(&rpc).await {
                    Some(refusal) => refusal,
                    None => replica.vote(voter.past_lease(rpc).await).await.map_err(stopped)?,
                };
                message::encode_vote_answer(&answer).map_err(invalid)
            }
            RpcKind::InstallSnapshot => {
                let (vote, snapshot) = message::decode_snapshot(&request.body).map_err(invalid)?;
                let manifest = snapshot.snapshot.manifest.clone();
                // A repeated request waits here, and then finds the snapshot installed.
                let turn = self.installing.clone().lock_owned().await;
                fetch.fetch(request.from, request.shard, manifest).await?;
                voter.truncate_for_snapshot(vote, snapshot.meta.last_log_id).await;
                // The task does not outlive the Raft group.
                let installed = ReplicaRuntime::spawn_task(async move {
                    let _turn = turn;
                    replica.install_full_snapshot(vote, snapshot).await
                });
                let installed = installed.await.map_err(|e| {
                    Refusal::new(RefusalCode::Failed, format!("installing a snapshot: {e}"))
                })?;
                message::encode_snapshot_answer(&installed.map_err(stopped)?).map_err(invalid)
            }
            other => Err(Refusal::new(
                RefusalCode::Unknown,
                format!("{other:?} is not a request for a replica"),
            )),
        }
    }
}

fn invalid(error: MessageError) -> Refusal {
    Refusal::new(RefusalCode::Invalid, error.to_string())
}

fn stopped(error: impl ToString) -> Refusal {
    Refusal::new(RefusalCode::Stopped, error.to_string())
}
