//! Proposals to the metadata group, whichever node leads it.

use std::time::Duration;

use tallymesh_replica::replicator::ReplicatorError;
use tokio::time::Instant;

use crate::messages::{self, Ask, Proposed};
use crate::meta::MetaCommand;
use crate::meta::group::MetaGroup;
use crate::{Cluster, REQUEST_TIMEOUT};

/// Delay before a proposal is retried.
const PROPOSE_PAUSE: Duration = Duration::from_millis(50);

impl Cluster {
    /// Waits until this node has applied everything that the group's leader had committed at the
    /// time of the call, so that later reads on this node see it. Returns whether it has.
    async fn hear_from(&self, leader: u64, meta: &MetaGroup, deadline: Instant) -> bool {
        let until = deadline.min(Instant::now() + REQUEST_TIMEOUT);
        let Some(index) = self.metadata_index_at(leader, until).await else { return false };
        let (raft, left) = (meta.raft(), until.saturating_duration_since(Instant::now()));
        let why = "what the leader decided";
        raft.wait(Some(left)).applied_index_at_least(Some(index), why).await.is_ok()
    }

    /// Turns a refusal into success if the audit log shows that the command was committed. An
    /// earlier attempt may have been committed although its answer was lost, which causes the retry
    /// to be refused.
    fn refused(&self, command: &MetaCommand, reason: String) -> Result<(), String> {
        let is_decided =
            matches!(command, MetaCommand::Audited { entry, .. } if self.state().audit.has(entry));
        if is_decided { Ok(()) } else { Err(reason) }
    }

    /// Proposes a command to the metadata group, waiting for an election if necessary. On return,
    /// this node has applied the command, or the entries that caused its refusal, unless that takes
    /// longer than `wait`.
    ///
    /// # Errors
    /// Tells operators why the command was refused, or that its outcome is unknown.
    pub async fn propose(&self, command: MetaCommand, wait: Duration) -> Result<(), String> {
        self.propose_and_hear(command, wait).await.map(drop)
    }

    /// Like [`Self::propose`], and returns whether this node has applied the command.
    ///
    /// # Errors
    /// As [`Self::propose`].
    pub async fn propose_and_hear(
        &self,
        command: MetaCommand,
        wait: Duration,
    ) -> Result<bool, String> {
        let deadline = Instant::now() + wait;
        let stopped = self.meta().and_then(MetaGroup::stopped);
        let mut last = stopped.unwrap_or_else(|| "the metadata group has no leader".to_owned());
        let mut hint = None;
        while Instant::now() < deadline {
            let left = deadline.saturating_duration_since(Instant::now());
            let Some(meta) = self.meta() else {
                return Err("this node belongs to no cluster yet".to_owned());
            };
            match hint.take().or_else(|| self.metadata_leader()) {
                Some(leader) if leader == self.inner.me => {
                    match meta.propose(command.clone(), left).await {
                        Ok(decided) => {
                            return decided
                                .or_else(|reason| self.refused(&command, reason))
                                .map(|()| true);
                        }
                        Err(ReplicatorError::NotLeader { leader }) => {
                            hint = leader.filter(|leader| *leader != self.inner.me)
                        }
                        Err(error) => last = error.to_string(),
                    }
                }
                Some(leader) => match self
                    .ask(leader, Ask::Propose(Box::new(command.clone())), left.min(REQUEST_TIMEOUT))
                    .await
                {
                    Ok(answer) => match messages::from_bytes(&answer).map_err(|e| e.to_string())? {
                        Proposed::Done => return Ok(self.hear_from(leader, meta, deadline).await),
                        Proposed::Refused(reason) => {
                            // The caller will read the state again, and must then see the change
                            // that caused the refusal.
                            let has_heard = self.hear_from(leader, meta, deadline).await;
                            return self.refused(&command, reason).map(|()| has_heard);
                        }
                        Proposed::NotLeader(other) => hint = other.filter(|other| *other != leader),
                        Proposed::Failed(reason) => last = reason,
                    },
                    Err(error) => last = error,
                },
                None => {}
            }
            if hint.is_none() {
                tokio::time::sleep(PROPOSE_PAUSE).await;
            }
        }
        Err(last)
    }
}
