//! Continuously compares the replicas of this node with those of other members. A replica that
//! differs from the majority is replaced by a snapshot of a correct one. Until then it gives up
//! leadership and does not campaign. Its log and its vote are kept.
//!
//! A replica that has stopped because of damaged files is rebuilt in the same way, and so is one
//! that runs with damaged files (`super::damage`), if another one is intact.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use tallymesh_peer::names::node_names;
use tallymesh_peer::{Refusal, RefusalCode};
use tallymesh_protocol::hash::ShardId;
use tallymesh_replica::local::save_now;
use tallymesh_replica::raft::peers::SnapshotFetch;
use tallymesh_replica::raft::{Blocking, Group, RaftReplica};
use tallymesh_supervision::Context;
use tokio::task::JoinSet;

use super::attempts::Attempts;
use super::compare::{
    COMPARE_INTERVAL, Condition, Difference, Evidence, ReplicaChecksums, Verdict, compare,
};
use crate::Cluster;
use crate::messages::Ask;

/// How long another replica may take to write a snapshot.
pub(super) const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of snapshots that one repair fetches. If the log here has been truncated beyond
/// one of them, the next is quick, because only its new files are missing.
const FETCHES_MAX: usize = 3;

/// What asking other members for snapshots has shown.
#[derive(Default)]
struct Sources {
    /// Members that were waited for in vain in this round. They are asked last for other shards.
    hanging: BTreeSet<u64>,
    /// Shards for which the log has said that nobody gives one.
    lacking: BTreeSet<ShardId>,
}

/// Keeps comparing replicas, also during a repair, because the result decides which replica may
/// lead.
pub async fn run_comparison(cluster: Cluster, mut context: Context) {
    let mut checksums = JoinSet::new();
    while context.pause(COMPARE_INTERVAL).await
        && context.wait(cluster.compare_replicas(&mut checksums)).await.is_some()
    {}
}

/// Repairs wrong replicas one after the other. Fetching a snapshot may take long.
pub async fn run_repair(cluster: Cluster, mut context: Context) {
    let (mut attempts, mut sources) = (Attempts::default(), Sources::default());
    let mut searches = Attempts::default();
    while context.pause(COMPARE_INTERVAL).await {
        (0..cluster.local().count()).for_each(|shard| cluster.review_damage(ShardId(shard)));
        context.wait(note_raw_damage(&cluster, &mut searches)).await;
        for (shard, difference) in cluster.unequal() {
            if !difference.right.is_empty() && difference.odd.contains(&cluster.inner.me) {
                repair_replica(&cluster, shard, &difference, &mut attempts, &mut context).await;
            }
        }
        sources.hanging.clear();
        sources.lacking.retain(|shard| cluster.local().needs_rebuild(*shard));
        for shard in (0..cluster.local().count()).map(ShardId) {
            if cluster.local().needs_rebuild(shard) && attempts.may_begin(shard, cluster.now()) {
                rebuild_stopped(&cluster, shard, &mut attempts, &mut sources, &mut context).await;
            }
        }
        // In this task, so that it never comes between the fetch and the commit of a repair.
        context.wait(cluster.remove_abandoned_transfers()).await;
    }
}

/// Has replicas rebuilt that failed to read raw events, if another one can read all of its own.
async fn note_raw_damage(cluster: &Cluster, searches: &mut Attempts) {
    for (shard, replica) in cluster.replicas() {
        let failed = replica.shared().try_read().map(|read| read.state.raw_failed_below());
        if failed == Some(None) {
            // The file may have expired, or another replica may have moved its events to Parquet.
            cluster.forget_damage(shard, &[Evidence::DamagedRaw]);
        }
        cluster.drop_damaged_sources(shard);
        let Some(below) = failed.flatten().filter(|_| searches.may_begin(shard, cluster.now()))
        else {
            continue;
        };
        let intact = cluster.undamaged(shard, cluster.intact_replicas(shard, below).await);
        searches.ended(shard, cluster.now());
        if intact.is_empty() {
            tracing::error!(
                %shard,
                "raw events are damaged on this node, and no other replica that answers is \
                 intact: see `tallymesh lake repair`"
            );
        }
        cluster.rebuild_from(shard, intact, Evidence::DamagedRaw);
    }
}

/// Tries the other replicas of a shard in turn, the leader first, until one has rebuilt this one.
async fn rebuild_stopped(
    cluster: &Cluster,
    shard: ShardId,
    attempts: &mut Attempts,
    known: &mut Sources,
    context: &mut Context,
) {
    let (state, connected) = (cluster.state(), cluster.connected());
    let leader = cluster.inner.leaders.of(shard.0, cluster.now()).map(|heard| heard.leader);
    // All members are asked, because the placement says only where replicas should be.
    let is_source = |member: u64| member != cluster.me() && connected.contains(&member);
    let mut sources = Vec::from_iter(state.present().filter(|(member, _)| is_source(*member)));
    sources.sort_by_key(|(member, _)| {
        let is_damaged = cluster.condition_of(shard, *member) != Condition::Intact;
        (known.hanging.contains(member), is_damaged, Some(*member) != leader)
    });
    let mut has_tried = false;
    for (number, member) in sources {
        let asked = cluster.ask(number, Ask::Snapshot { shard: shard.0 }, SNAPSHOT_TIMEOUT);
        let began = cluster.now();
        let Some(Ok(manifest)) = context.wait(asked).await else {
            if cluster.now() >= began + SNAPSHOT_TIMEOUT / 2 {
                known.hanging.insert(number);
            }
            continue;
        };
        has_tried = true;
        let rebuilt = async {
            let rebuild = cluster.local().begin_rebuild(shard, manifest).await?;
            let fetched = context.wait(cluster.inner.files.fetch_for(&rebuild, member.node)).await;
            let fetched = fetched.ok_or("the node is shutting down")?;
            if let Err(why) = &fetched {
                cluster.report_to_sender(shard, number, why).await;
            }
            let fetched = fetched.map_err(|e| e.to_string());
            cluster.local().finish_rebuild(rebuild, fetched, cluster.context()).await
        };
        let from = &member.name;
        let Err(error) = rebuilt.await else {
            log_damage_repaired(shard, from);
            break;
        };
        tracing::error!(%shard, from, error, "could not rebuild a damaged replica; retrying");
    }
    // Waiting for another replica to come back costs nothing, so it causes no backoff.
    if has_tried {
        attempts.ended(shard, cluster.now());
    } else if known.lacking.insert(shard) {
        tracing::warn!(%shard, "no other replica can rebuild this damaged one yet; still asking");
    }
}

/// Logs the same line for both kinds of rebuild. The same damage can lead to either, depending on
/// whether the verification of the files or the stop of the replica is noticed first.
fn log_damage_repaired(shard: ShardId, from: &str) {
    tracing::warn!(%shard, from, "rebuilt a damaged replica: check this node's disk");
}

/// Whether the group keeps its majority while the replica of `me` is closed. A group of two never
/// does, so its writes have to wait for that moment.
fn can_be_spared(me: u64, group: &Group, connected: &BTreeSet<u64>) -> bool {
    let others = connected.iter().copied().filter(|member| *member != me).collect();
    let is_whole_pair = group.voters.len() == 2 && group.voters.is_subset(connected);
    !group.leads && (is_whole_pair || group.has_majority(&others))
}

async fn repair_replica(
    cluster: &Cluster,
    shard: ShardId,
    difference: &Difference,
    attempts: &mut Attempts,
    context: &mut Context,
) {
    let Some(group) = cluster.replica(shard).map(|replica| replica.group()) else { return };
    let connected = cluster.connected();
    let right = &difference.right & &connected;
    let intact = cluster.undamaged(shard, right.clone());
    let right = Vec::from_iter(if intact.is_empty() { right } else { intact });
    if group.leads {
        let targets = right.into_iter().filter(|member| group.voters.contains(member));
        if let Some(target) = targets.max_by_key(|member| group.matched.get(member).copied()) {
            cluster.transfer(shard, target).await;
        }
        return;
    }
    let from =
        group.leader.filter(|leader| right.contains(leader)).or_else(|| right.first().copied());
    // One replica at a time, so that the others keep the shard available.
    let next = difference.odd.intersection(&connected).next();
    let is_next = next == Some(&cluster.inner.me) && attempts.may_begin(shard, cluster.now());
    let Some(from) = from.filter(|_| is_next) else { return };
    tracing::warn!(
        %shard,
        from = node_names([from]),
        "this node's replica of a shard is wrong: rebuilding it from another one"
    );
    let _deferred = cluster.local().shard(shard).map(|running| running.parts.snapshots.defer());
    // Fetch while the replica is still open: the group may need its vote.
    let Some(fetched) = context.wait(cluster.fetch_snapshot(shard, from)).await else { return };
    let repaired = match fetched {
        Ok(manifest) => {
            let _changing = cluster.local().lock_replicas().await;
            // The group may have changed during the transfer.
            match cluster.replica(shard).map(|replica| replica.group()) {
                Some(group) if !can_be_spared(cluster.inner.me, &group, &cluster.connected()) => {
                    Err("its group needs its vote at the moment".to_owned())
                }
                _ => cluster.replace_state(shard, manifest).await,
            }
        }
        Err(error) => Err(error),
    };
    match repaired {
        Ok(()) => {
            cluster.forget_damage(shard, &[Evidence::DamagedFiles, Evidence::DamagedRaw]);
            if matches!(difference.evidence, Evidence::Checksum { .. }) {
                tracing::info!(%shard, "rebuilt this node's replica of a shard");
            } else {
                log_damage_repaired(shard, &cluster.name_of(from));
            }
        }
        Err(error) => {
            tracing::error!(
                %shard, error, "could not rebuild this node's wrong replica of a shard; retrying"
            )
        }
    }
    attempts.ended(shard, cluster.now());
}

impl Cluster {
    /// Shards whose copies are known to differ, among those with a copy on this node.
    pub fn unequal(&self) -> BTreeMap<ShardId, Difference> {
        self.inner.unequal.read().clone()
    }

    /// Stops waiting for replicas that can read their raw events, but have other damage.
    fn drop_damaged_sources(&self, shard: ShardId) {
        let known = self.inner.unequal.read().get(&shard).cloned();
        if let Some(Difference { evidence: evidence @ Evidence::DamagedRaw, right, .. }) = known {
            self.rebuild_from(shard, self.undamaged(shard, right), evidence);
        }
    }

    fn forget_damage(&self, shard: ShardId, kinds: &[Evidence]) {
        self.inner
            .unequal
            .write()
            .retain(|of, known| *of != shard || !kinds.contains(&known.evidence));
    }

    /// Whether a member's replica differs from the majority.
    pub(crate) fn has_diverged(&self, shard: ShardId, member: u64) -> bool {
        self.inner
            .unequal
            .read()
            .get(&shard)
            .is_some_and(|its| !its.right.is_empty() && its.odd.contains(&member))
    }

    /// Whether the local replica must not lead even if no other can. One that only has damaged files
    /// counts correctly.
    pub(crate) fn is_unfit_to_lead(&self, shard: ShardId) -> bool {
        self.has_diverged(shard, self.inner.me)
            && self
                .inner
                .unequal
                .read()
                .get(&shard)
                .is_some_and(|its| matches!(its.evidence, Evidence::Checksum { .. }))
    }

    /// Returns the checksums of the local replicas. Busy replicas are left out until the next
    /// comparison.
    pub(crate) fn checksums(&self) -> Vec<ReplicaChecksums> {
        let checksums = |(shard, replica): (ShardId, Arc<RaftReplica>)| {
            let shared = replica.shared();
            let read = shared.try_read()?;
            let (marks, applied_index) = (read.state.marks(), Some(read.state.applied_index()));
            let lacks_raw = read.state.raw_failed_below().is_some();
            drop(read);
            Some(ReplicaChecksums {
                shard: shard.0,
                files: self.condition_to_tell(shard, lacks_raw),
                marks,
                applied_index,
                whole: replica.snapshots().daily_checksum().last(),
            })
        };
        let stopped = (0..self.local().count()).filter_map(|at| self.tell_of_stop(ShardId(at)));
        // Of two entries for a shard, the first is compared, and the last gives its condition.
        self.replicas().into_iter().filter_map(checksums).chain(stopped).collect()
    }

    async fn compare_replicas(&self, checksums: &mut JoinSet<()>) {
        let replicas = self.replicas();
        let snapshots: Vec<_> = replicas.iter().map(|(_, replica)| replica.snapshots()).collect();
        while checksums.try_join_next().is_some() {}
        let (loans, now) = (self.inner.loans.clone(), self.now());
        checksums.spawn_blocking(move || loans.expire(now));
        // This may take a long time, and nothing waits for the result.
        checksums.spawn(async move {
            for of_shard in snapshots {
                of_shard.daily_checksum().enable();
                if of_shard.daily_checksum().compute(Blocking::Threads).await {
                    of_shard.files().suspect_damage();
                }
            }
        });
        let damaged: Vec<ShardId> = self
            .local()
            .members()
            .iter()
            .filter(|(_, member)| member.gave_damaged.take())
            .map(|(shard, _)| *shard)
            .collect();
        damaged.into_iter().for_each(|shard| self.suspect_damage(shard));
        for (shard, verdict, members) in self.verdicts().await {
            self.note_verdict(shard, verdict, &members);
        }
        self.inner.unequal.write().retain(|shard, _| self.local().member(*shard).is_some());
    }

    /// Compares the replicas of every shard that has one on this node. Also returns the members of
    /// each group.
    pub async fn verdicts(&self) -> Vec<(ShardId, Verdict, BTreeSet<u64>)> {
        let replicas = self.replicas();
        // Removed nodes may still run, with logs that went another way at a recovery.
        let is_other = |member: &u64| {
            *member != self.inner.me && self.state().removal_notice(*member).is_none()
        };
        let others = self.connected().into_iter().filter(is_other);
        let asked = others.map(|member| async move {
            Some((member, self.ask_for::<Vec<ReplicaChecksums>>(member, Ask::Checksums).await?))
        });
        let asked = join_all(asked).await;
        let said: BTreeMap<u64, Vec<ReplicaChecksums>> =
            asked.into_iter().flatten().chain([(self.inner.me, self.checksums())]).collect();
        self.note_conditions(&said);
        let verdict = |(shard, replica): (ShardId, Arc<RaftReplica>)| {
            let its = said.iter().filter_map(|(member, checksums)| {
                Some((*member, checksums.iter().find(|checksums| checksums.shard == shard.0)?))
            });
            let group = replica.group();
            let members = group.voters.union(&group.learners).copied().collect();
            (!group.voters.is_empty())
                .then(|| (shard, compare(&its.collect(), &group.voters), members))
        };
        replicas.into_iter().filter_map(verdict).collect()
    }

    fn note_verdict(&self, shard: ShardId, verdict: Verdict, members: &BTreeSet<u64>) {
        match verdict {
            Verdict::Equal(equal) => {
                let mut unequal = self.inner.unequal.write();
                if unequal.get(&shard).is_some_and(|difference| difference.is_over(&equal, members))
                {
                    unequal.remove(&shard);
                    tracing::info!(%shard, "the replicas of a shard are equal again");
                }
            }
            Verdict::Differ(difference) => {
                let known = self.inner.unequal.write().insert(shard, difference.clone());
                if known.is_none_or(|known| known.odd != difference.odd) {
                    let (nodes, evidence) =
                        (node_names(difference.odd.iter().copied()), difference.evidence);
                    let outcome = if difference.right.is_empty() {
                        "no majority agrees, so nothing is repaired"
                    } else {
                        "a majority agrees, and the others are rebuilt"
                    };
                    tracing::error!(%shard, nodes, ?evidence, outcome, "replicas differ");
                }
            }
        }
    }

    /// Writes a snapshot of the local replica that contains everything applied before this call,
    /// and returns its manifest. Its files are kept while the peer fetches them, which verifies each.
    pub(crate) async fn snapshot_for_others(
        &self,
        shard: ShardId,
        wait: Duration,
    ) -> Result<Bytes, Refusal> {
        let failed = |detail: &str| Refusal::new(RefusalCode::Failed, detail);
        let replica = self
            .replica(shard)
            .filter(|_| !self.is_unfit_to_lead(shard))
            .filter(|_| self.local().why_stopped(shard).is_none())
            .ok_or_else(|| failed("there is no such replica here"))?;
        tokio::time::timeout(wait, save_now(&*replica))
            .await
            .map_err(|_| failed("the snapshot was not written in time"))?
            .map_err(|why| failed(&why))?;
        let (loans, now) = (self.inner.loans.clone(), self.now());
        let lent = tokio::task::spawn_blocking(move || loans.lend(shard, now)).await;
        lent.ok().flatten().ok_or_else(|| failed("there is no snapshot"))
    }

    /// Makes a member write a snapshot, fetches its files and returns the manifest.
    async fn fetch_snapshot(&self, shard: ShardId, from: u64) -> Result<Bytes, String> {
        let node = self
            .state()
            .members
            .get(&from)
            .map(|member| member.node)
            .ok_or("the node is no longer a member")?;
        self.inner.files.verify_local_files(shard);
        let mut why = String::new();
        for _ in 0..FETCHES_MAX {
            let ask = Ask::Snapshot { shard: shard.0 };
            let manifest = self.ask(from, ask, SNAPSHOT_TIMEOUT).await?;
            let fetched = self.inner.files.fetch(node, shard, manifest.clone());
            if let Err(why) = fetched.await {
                self.report_to_sender(shard, from, &why).await;
                return Err(why.to_string());
            }
            match self.local().can_follow(shard, &manifest) {
                Ok(()) => return Ok(manifest),
                Err(error) => why = error,
            }
        }
        Err(why)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_is_closed_only_if_the_others_are_a_majority() {
        let group = |leads, voters: &[u64]| Group {
            leads,
            voters: voters.iter().copied().collect(),
            ..Group::default()
        };
        let is_spared = |group: &Group, connected: &[u64]| {
            can_be_spared(3, group, &connected.iter().copied().collect())
        };
        assert!(is_spared(&group(false, &[1, 2, 3]), &[1, 2, 3]));
        assert!(!is_spared(&group(false, &[1, 2, 3]), &[2, 3]), "one is away");
        assert!(!is_spared(&group(true, &[1, 2, 3]), &[1, 2, 3]), "it leads by now");
        assert!(is_spared(&group(false, &[1, 2]), &[1, 2, 3]), "it has no vote");
        assert!(is_spared(&group(false, &[1, 3]), &[1, 3]), "there is no better moment");
        assert!(!is_spared(&group(false, &[1, 3]), &[2, 3]), "the other one is away");
    }
}
