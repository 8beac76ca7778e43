//! Answers requests of other nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tallymesh_peer::{Handler, Refusal, RefusalCode, Request, RpcKind};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::log_format::FORMAT_JOURNEYS;
use tallymesh_protocol::profile::ChangesBuilder;
use tallymesh_protocol::query::answer::Tiers;
use tallymesh_replica::AppendError;
use tallymesh_replica::local::log_waits;
use tallymesh_replica::raft::RaftReplica;
use tallymesh_replica::raft::peers::no_replica;
use tallymesh_replica::replicator::ReplicatorError;
use tallymesh_replica::status::ShardAnswer;
use tallymesh_storage::journeys::RawRows;
use tallymesh_storage::shard::ShardState;
use tokio::time::Instant;

use crate::Cluster;
use crate::bootstrap::driver::JoinGate;
use crate::bootstrap::{NodeDescriptor, ROUND_TIMEOUT};
use crate::detector::transfer::{TRANSFER_TIMEOUT, VOTERS_WITHOUT_RELEASE_MAX};
use crate::messages::{self, Ask, GroupLeadership, Heartbeat, Proposed};
use crate::meta::group::META;
use crate::meta::{MetaCommand, REPLACED};
use crate::replicas::context::NO_SUCH_FILE;
use crate::services::dead_letters::LetterPage;

/// A joining node gets an answer within this time, even if this node does not know the decision
/// yet. The joining node would ignore a later answer.
const ADMIT_TIMEOUT: Duration = Duration::from_secs(1);

const _: () = assert!(ADMIT_TIMEOUT.as_millis() < ROUND_TIMEOUT.as_millis());

impl Handler for Cluster {
    fn handle(&self, request: Request) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        let cluster = self.clone();
        async move { cluster.answer_peer(request).await }.boxed()
    }
}

/// Admits nodes by decision of the metadata group.
struct MetadataGate(Cluster);

impl JoinGate for MetadataGate {
    fn admit(&self, joining: NodeDescriptor) -> BoxFuture<'static, Result<(), String>> {
        let cluster = self.0.clone();
        async move {
            let state = cluster.state();
            // On slow disks, the decision comes after the request that asked for it has timed out.
            if state.present().any(|(_, member)| NodeDescriptor::from(member) == joining) {
                return Ok(());
            }
            // A member is dead if it is neither connected nor alive in gossip.
            let (alive, connected) = (cluster.alive(), cluster.connected());
            let is_dead = |number: &u64| !alive.contains(number) && !connected.contains(number);
            let dead = state
                .present()
                .filter(|(number, _)| is_dead(number))
                .map(|(_, member)| member.node)
                .collect();
            // Taking over a name removes its holder for good, whose disk may merely be unmounted.
            // A node that is refused asks again, so an election only delays it.
            let replaced = state
                .present()
                .find(|(_, member)| member.name == joining.name && member.node != joining.node)
                .map(|(number, _)| number)
                .filter(is_dead);
            if let Some(old) = replaced {
                let view = cluster.cluster_view().await;
                cluster.check_dispensable(&view, old).map_err(|why| {
                    format!("it has a new data directory and would replace a member, but {why}")
                })?;
            }
            cluster.propose(MetaCommand::Admit { joining, dead }, ADMIT_TIMEOUT).await
        }
        .boxed()
    }
}

fn failed(detail: impl std::fmt::Display) -> Refusal {
    Refusal::new(RefusalCode::Failed, detail.to_string())
}

impl Cluster {
    async fn answer_peer(self, request: Request) -> Result<Bytes, Refusal> {
        let is_newcomer = matches!(request.kind, RpcKind::Bootstrap | RpcKind::Join);
        if !is_newcomer && self.was_removed(request.from) {
            let detail = self
                .state()
                .removal_notice(request.from.member())
                .unwrap_or_else(|| REPLACED.to_owned());
            return Err(Refusal::new(RefusalCode::Removed, detail));
        }
        match request.kind {
            // A replica that waits for the log takes no messages, and openraft would queue tens
            // of thousands of them.
            RpcKind::Vote | RpcKind::AppendEntries | RpcKind::InstallSnapshot
                if let Some(obstacle) = self.local().log().obstacle() =>
            {
                Err(Refusal::new(RefusalCode::Overloaded, log_waits(obstacle)))
            }
            RpcKind::Vote
            | RpcKind::Standing
            | RpcKind::AppendEntries
            | RpcKind::InstallSnapshot => {
                let server =
                    self.server_of(request.shard).ok_or_else(|| no_replica(request.shard))?;
                server.handle(request, &self.inner.files).await
            }
            RpcKind::Bootstrap | RpcKind::Join => {
                let gate =
                    self.meta().map(|_| Arc::new(MetadataGate(self.clone())) as Arc<dyn JoinGate>);
                self.inner.bootstrap.handle(request, gate).await
            }
            RpcKind::Ingest => {
                let parts = messages::decode_parts(&request.body)?;
                let mut outcomes = self.local().append(&self, parts, left(request.deadline)).await;
                if self.is_leaving() {
                    // This node is shutting down. Other nodes take over its shards, so the sender
                    // should retry there.
                    for outcome in &mut outcomes {
                        if let Err(AppendError::Stopped { shard, .. }) = outcome {
                            *outcome = Err(AppendError::NotLeader { shard: *shard, leader: None });
                        }
                    }
                }
                messages::encode_outcomes(&outcomes)
            }
            RpcKind::Query | RpcKind::FollowerQuery => {
                let (shards, query) = messages::decode_query(&request.body)?;
                let query = tallymesh_protocol::query::wire::decode_query(&query)
                    .map_err(|e| Refusal::new(RefusalCode::Invalid, e.to_string()))?;
                let as_follower = request.kind == RpcKind::FollowerQuery;
                let mut answers = self
                    .local()
                    .query(
                        &self,
                        &shards,
                        query.into(),
                        left(request.deadline),
                        as_follower,
                        Arc::default(),
                    )
                    .await
                    .answers;
                // The asking node may run an older build, which cannot read answers with tiers.
                if self.meta().is_none_or(|meta| !meta.state().all_read(FORMAT_JOURNEYS)) {
                    for answer in answers.iter_mut().flat_map(|(_, answer)| answer) {
                        answer.tiers = Tiers::default();
                    }
                }
                let encode = |answers: &[(ShardId, ShardAnswer)]| {
                    tallymesh_protocol::query::wire::encode_answers(answers)
                };
                encode(&answers)
                    .or_else(|error| {
                        // An answer that does not fit into one message would also be too large for
                        // the client.
                        let detail = format!(
                            "the answer is too large to be sent between nodes ({error}): ask for \
                             a shorter range, a coarser step or fewer groups"
                        );
                        let problem = Problem::new(ErrorCode::TooManyCells, detail);
                        encode(
                            &answers
                                .iter()
                                .map(|(shard, _)| (*shard, Err(problem.clone())))
                                .collect::<Vec<_>>(),
                        )
                    })
                    .map_err(failed)
            }
            RpcKind::ReadIndex if request.shard == META => {
                let meta =
                    self.meta().ok_or_else(|| failed("this node belongs to no cluster yet"))?;
                messages::to_bytes(meta.applied_index())
            }
            RpcKind::ReadIndex => {
                let replica = self
                    .replica(request.shard)
                    .ok_or_else(|| failed("there is no such replica here"))?;
                match tokio::time::timeout_at(request.deadline, replica.read_index()).await {
                    Ok(Ok(index)) => messages::to_bytes(index),
                    Ok(Err(error)) => Err(failed(error)),
                    Err(_) => Err(failed("timed out")),
                }
            }
            RpcKind::Metadata => {
                self.answer(
                    messages::from_bytes(&request.body)?,
                    request.from.member(),
                    request.deadline,
                )
                .await
            }
        }
    }

    async fn answer(&self, ask: Ask, from: u64, deadline: Instant) -> Result<Bytes, Refusal> {
        let (local, services) = (self.local(), &self.inner.services);
        match ask {
            Ask::Heartbeat => messages::to_bytes(Heartbeat {
                removal_notice: self.state().removal_notice(from),
                ..self.heartbeat()
            }),
            Ask::Propose(command) => {
                let Some(meta) = self.meta() else {
                    return Err(failed("this node belongs to no cluster yet"));
                };
                messages::to_bytes(match meta.propose(*command, left(deadline)).await {
                    Ok(Ok(())) => Proposed::Done,
                    Ok(Err(reason)) => Proposed::Refused(reason),
                    Err(ReplicatorError::NotLeader { leader }) => Proposed::NotLeader(leader),
                    Err(error) => Proposed::Failed(error.to_string()),
                })
            }
            Ask::LeaderLost { shard } => {
                let is_lost = self.has_lost_leader(ShardId(shard)).await;
                if is_lost && let Some(server) = self.server_of(ShardId(shard)) {
                    server.voter().give_up_leader();
                }
                messages::to_bytes(is_lost)
            }
            Ask::TimeoutNow { shard } => {
                let shard = ShardId(shard);
                let raft =
                    self.raft_of(shard).ok_or_else(|| failed("there is no such replica here"))?;
                // After the deadline, the leader has gone on writing.
                if self.replica(shard).is_some_and(|replica| !replica.may_campaign())
                    || self.has_diverged(shard, self.me())
                    || self.is_leaving()
                    || Instant::now() >= deadline
                {
                    return Err(failed("this replica cannot lead now"));
                }
                if RaftReplica::group_of(&raft).voters.len() > VOTERS_WITHOUT_RELEASE_MAX {
                    // Only one attempt: voters that have released their lease would agree that the
                    // leader is lost, and another campaign would disturb the election under way.
                    self.note_transfer(shard, TRANSFER_TIMEOUT);
                }
                raft.trigger()
                    .elect(false)
                    .await
                    .map_err(|_| failed("this replica has stopped"))?;
                messages::to_bytes(())
            }
            Ask::ReleaseLease { shard, term, target } => {
                let shard = ShardId(shard);
                let raft =
                    self.raft_of(shard).ok_or_else(|| failed("there is no such replica here"))?;
                let group = RaftReplica::group_of(&raft);
                // Only the leader may request this, and only before the deadline: a late release
                // would depose its successor.
                let may_ask = group.leader == Some(from)
                    && !group.leads
                    && group.term == term
                    && group.voters.contains(&target);
                if !may_ask || target == self.me() || Instant::now() >= deadline {
                    return messages::to_bytes(false);
                }
                self.note_transfer(shard, TRANSFER_TIMEOUT);
                messages::to_bytes(RaftReplica::release_lease_in(&raft, term, target).await)
            }
            // Two nodes that recovered at once would each continue the same groups.
            Ask::LastLogs if self.inner.recovering.available_permits() == 0 => {
                Err(failed("a recovery is running there; run one at a time"))
            }
            Ask::LastLogs => {
                let logs = self.last_logs().map_err(|why| Refusal::new(RefusalCode::Failed, why));
                messages::to_bytes(logs?)
            }
            Ask::Status => messages::to_bytes(self.report().await),
            Ask::Checksums => messages::to_bytes(self.checksums()),
            Ask::Snapshot { shard } => {
                self.snapshot_for_others(ShardId(shard), left(deadline)).await
            }
            Ask::RawDamage { shard } => {
                let damage = self.raw_damage_here(ShardId(shard)).await;
                messages::to_bytes(damage.map_err(failed)?)
            }
            Ask::VerifyFiles { shard } => {
                self.suspect_damage(ShardId(shard));
                messages::to_bytes(())
            }
            Ask::EventNames { tenant, shards } => {
                messages::to_bytes(local.event_names(&tenant, &shards).await)
            }
            Ask::MetricUses { tenant, shards } => messages::to_bytes(
                local.metric_uses(&tenant, &shards, self.state().hot.clone()).await,
            ),
            Ask::Queries { tenant } => messages::to_bytes(services.queries.list(&tenant)),
            Ask::CancelQuery { tenant, number } => {
                messages::to_bytes(services.queries.cancel(&tenant, number))
            }
            Ask::Actors => messages::to_bytes(services.actors(local)),
            Ask::Audits => messages::to_bytes(services.audits.state()),
            Ask::Audit(order) => messages::to_bytes(services.audits.begin(order)),
            Ask::CancelAudit { run } => messages::to_bytes(services.audits.cancel(run)),
            Ask::DeadLetters { tenant, asked } => services
                .dead_letters(tenant, asked)
                .await
                .and_then(LetterPage::encode)
                .map_err(failed),
            Ask::AwaitSettings => {
                self.await_settings_here().await;
                messages::to_bytes(())
            }
            Ask::Events { shard, asked } => {
                messages::to_bytes(local.events(self, ShardId(shard), *asked, deadline).await)
            }
            Ask::Journeys { shard, asked } => {
                Ok(local.rows_for_others(self, ShardId(shard), *asked, deadline).await.into())
            }
            Ask::StoredRows { shard, asked } => {
                let rows = local.stored_rows_for_others(self, ShardId(shard), *asked, deadline);
                Ok(rows.await.into())
            }
            Ask::RawRows { shard, asked } => {
                let rows = local.raw_rows(self, ShardId(shard), *asked, deadline).await;
                Ok(RawRows::encode(rows).into())
            }
            Ask::HistoryFile { name } => {
                let copy = local.file_here(&name).map_err(failed)?;
                copy.ok_or_else(|| Refusal::new(RefusalCode::NoCopy, NO_SUCH_FILE))
            }
            Ask::Tables { asked } => services.tables(asked).await.map_err(failed),
            Ask::Profiles { shard, tenant, people } => {
                let mut answer = ChangesBuilder::new(tenant.as_str(), 0);
                let found =
                    local.profiles(self, ShardId(shard), tenant, people.clone(), deadline).await;
                let found = found.map_err(|problem| failed(problem.detail))?;
                for (person, profile) in people.into_iter().zip(found) {
                    profile.into_iter().for_each(|profile| answer.push(person, &profile));
                }
                Ok(answer.finish().into())
            }
            Ask::ForgetProfiles { tenant, people } => {
                services.profiles.forget(&tenant, &people);
                messages::to_bytes(())
            }
            Ask::StoredSizes { shard } => {
                let sizes = local.look(self, ShardId(shard), deadline, ShardState::stored_sizes);
                messages::to_bytes(sizes.await.map_err(|problem| failed(problem.detail))?)
            }
            Ask::DeletedFrom { shard, kept, own } => {
                let look = move |state: &ShardState| state.deleted_from(kept, &own);
                let deleted = local.look(self, ShardId(shard), deadline, look);
                messages::to_bytes(deleted.await.map_err(|problem| failed(problem.detail))?)
            }
            Ask::Changes { shard, since } => {
                let changes = local.changes(self, ShardId(shard), since, deadline).await;
                messages::to_bytes(changes.map_err(|problem| failed(problem.detail))?)
            }
        }
    }

    fn heartbeat(&self) -> Heartbeat {
        let (connected, disk_hangs) = (self.connected(), self.local().disk_hangs());
        let measured = self.inner.measured.read().clone();
        let lead = |(shard, replica): (ShardId, Arc<RaftReplica>)| {
            let group = replica.group();
            let list = |members: BTreeSet<u64>| members.into_iter().collect();
            group.leads.then(|| GroupLeadership {
                has_majority: group.has_majority(&connected),
                shard: shard.0,
                term: group.term,
                voters: list(group.voters),
                learners: list(group.learners),
                membership_committed: group.is_membership_committed && group.joint.is_none(),
                joint: group.joint,
                events: replica.shared().try_read().map(|applied| applied.state.counters().events),
                size: measured.shards.get(&shard.0).copied(),
            })
        };
        let state = self.state();
        Heartbeat {
            leads: if disk_hangs {
                Vec::new()
            } else {
                self.replicas().into_iter().filter_map(lead).collect()
            },
            wall_ms: self.inner.clock.wall_ms(),
            leads_metadata: !disk_hangs && self.meta().is_some_and(|meta| meta.leads()),
            // A node whose clock is off must not become a leader either.
            leaving: self.is_leaving() || self.clock_offset().is_far_off() || disk_hangs,
            disk_hangs,
            sync_ms: self.local().sync_time().as_millis() as u64,
            removal_notice: None,
            definitions_version: state.definitions_version(),
            settings_version: state.settings_version,
            metadata_index: self
                .meta()
                .filter(|meta| meta.stop_reason().is_none() && self.local().log_works().is_ok())
                .map(|meta| meta.applied_index()),
            taken: self.inner.services.usage.mine(),
            exports: self.inner.services.exports(),
            store: self.store_report(),
            capacity: measured.nodes.get(&self.me()).copied(),
            shard_bytes_max: self.inner.services.shard_bytes_max(),
        }
    }
}

fn left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}
