//! Opens and closes replicas on this node. A replica is kept open if it is placed here, or if it
//! still belongs to its group regardless of the placement. It is closed only after its group has
//! removed it, and its data is deleted later ([`super::replica_gc`]).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use tallymesh_peer::names;
use tallymesh_protocol::hash::ShardId;
use tallymesh_replica::raft::Peer;
use tallymesh_supervision::Context;

use super::replica_gc::{OrphanedReplicas, ReplicaGc, is_removed};
use crate::Cluster;
use crate::meta::MetaState;

/// How often replicas are checked, in addition to every change of the metadata.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum time between two restarts of one replica.
const REOPEN_PAUSE: Duration = Duration::from_secs(30);
/// The first replica of a new shard initialises the group. Each other replica waits this long for
/// every replica ahead of it in the placement.
const INITIALIZE_STAGGER: Duration = Duration::from_millis(1_000);

pub async fn run(cluster: Cluster, mut context: Context) {
    let Some(mut changes) = cluster.meta().map(|meta| meta.watch()) else { return };
    let began = cluster.now();
    let (mut reopened, mut gc, mut orphaned) =
        (BTreeMap::new(), ReplicaGc::default(), OrphanedReplicas::default());
    loop {
        let state = changes.borrow_and_update().clone();
        state.members.iter().for_each(|(number, member)| names::register(*number, &member.name));
        {
            let _changing = cluster.local().lock_replicas().await;
            close_failed(&cluster, &mut reopened).await;
            discard_given_up(&cluster).await;
            open_missing(&cluster, &state).await;
            open_orphaned(&cluster, &state, &mut orphaned).await;
            initialize_groups(&cluster, &state, cluster.now().saturating_sub(began)).await;
            close_removed(&cluster, &state).await;
            delete_removed(&cluster, &state, &mut gc).await;
        }
        if context.wait(tokio::time::timeout(CHECK_INTERVAL, changes.changed())).await.is_none() {
            return;
        }
    }
}

/// Empties the damaged replicas that a recovery on another node has left behind. Their groups would
/// wait for them instead of growing, and they may have entries that no longer exist. Closed
/// ones may have been damaged before a restart, and would be deleted like those that were moved.
async fn discard_given_up(cluster: &Cluster) {
    for shard in (0..cluster.local().count()).map(ShardId) {
        if let Some(heard) = cluster.inner.leaders.of(shard.0, cluster.now())
            && cluster.local().was_given_up(shard, heard.lead.term)
            && !heard.lead.voters.contains(&cluster.me())
            && cluster.state().removal_notice(heard.leader).is_none()
            && cluster.removed().is_none()
            && let Err(error) = cluster.local().discard_replica(shard).await
        {
            tracing::warn!(%shard, error, "could not move a damaged replica aside");
        }
    }
}

/// Opens all replicas that are placed here. They open side by side, because each waits for syncs.
pub async fn open_missing(cluster: &Cluster, state: &MetaState) {
    let mine = state.shards_of(cluster.inner.me).map(ShardId);
    let missing: Vec<ShardId> = mine.filter(|shard| cluster.replica(*shard).is_none()).collect();
    join_all(missing.into_iter().map(|shard| cluster.open_replica(shard))).await;
}

/// Opens replicas that are placed elsewhere, but that their groups still need.
async fn open_orphaned(cluster: &Cluster, state: &MetaState, orphaned: &mut OrphanedReplicas) {
    let (me, now) = (cluster.inner.me, cluster.now());
    for shard in (0..state.placement.len() as u16).map(ShardId) {
        // `remains` returns `None` if the replica is open.
        let Some(remains) = cluster.local().remains(shard) else { continue };
        let heard = cluster.inner.leaders.of(shard.0, now);
        if orphaned.must_open(
            shard,
            &remains,
            heard.as_ref().map(|heard| (heard.leader, &heard.lead)),
            me,
            now,
        ) {
            tracing::info!(
                %shard, "opening a replica that is placed elsewhere: its group may still need it"
            );
            cluster.open_replica(shard).await;
        }
    }
}

/// Closes replicas that have stopped without a fault on disk, so that they are reopened.
async fn close_failed(cluster: &Cluster, reopened: &mut BTreeMap<ShardId, Duration>) {
    for (shard, replica) in cluster.replicas() {
        let Some(why) = replica.ended_by_itself() else { continue };
        let now = cluster.now();
        if reopened.get(&shard).is_some_and(|last| now < *last + REOPEN_PAUSE) {
            continue;
        }
        reopened.insert(shard, now);
        tracing::warn!(%shard, error = why, "a replica has stopped: reopening it");
        cluster.local().close_replica(shard).await;
    }
}

/// Initialises the Raft groups of a new cluster. Only groups that still have their original
/// placement may be initialised. Any other group already exists on other nodes, so an empty replica
/// waits for its leader.
async fn initialize_groups(cluster: &Cluster, state: &MetaState, waited: Duration) {
    let mut initializing = Vec::new();
    for (shard, placement) in
        state.placement.iter().enumerate().filter(|(_, placement)| placement.generation == 0)
    {
        let Some(rank) = placement.replicas.iter().position(|member| *member == cluster.inner.me)
        else {
            continue;
        };
        let Some(replica) = cluster.replica(ShardId(shard as u16)) else { continue };
        if waited < INITIALIZE_STAGGER * rank as u32 || replica.is_initialized().await {
            continue;
        }
        let peer = |member: &u64| {
            (
                *member,
                Peer {
                    address: state
                        .members
                        .get(member)
                        .map(|m| m.address.clone())
                        .unwrap_or_default(),
                },
            )
        };
        let members: BTreeMap<u64, Peer> = placement.replicas.iter().map(peer).collect();
        initializing.push(async move {
            if let Err(error) = replica.initialize(members).await {
                tracing::error!(shard, %error, "could not initialize the Raft group of a shard");
            }
        });
    }
    join_all(initializing).await;
}

async fn close_removed(cluster: &Cluster, state: &MetaState) {
    for (shard, replica) in cluster.replicas() {
        let placed = state
            .placement
            .get(usize::from(shard.0))
            .is_some_and(|placement| placement.replicas.contains(&cluster.inner.me));
        if placed || state.placement.is_empty() {
            continue;
        }
        let group = replica.group();
        // The shard's leader, in a term at least as new as this replica's, does not count it as a
        // member. Until that is committed, an election may still need this replica.
        let heard = cluster.inner.leaders.of(shard.0, cluster.now());
        let removed = heard.is_some_and(|heard| {
            let is_in_group = heard.lead.voters.contains(&cluster.inner.me)
                || heard.lead.learners.contains(&cluster.inner.me);
            heard.leader != cluster.inner.me
                && heard.lead.term >= group.term
                && heard.lead.membership_committed
                && !is_in_group
        });
        if removed {
            tracing::info!(%shard, "closed a replica that its shard no longer needs");
            cluster.local().close_replica(shard).await;
        }
    }
}

/// Deletes the data of closed replicas, one after the other.
async fn delete_removed(cluster: &Cluster, state: &MetaState, gc: &mut ReplicaGc) {
    let (me, now) = (cluster.inner.me, cluster.now());
    let (mut removed, mut going) = (BTreeSet::new(), Vec::new());
    for (shard, placement) in state.placement.iter().enumerate() {
        let shard = ShardId(shard as u16);
        let Some(remains) =
            cluster.local().remains(shard).filter(|_| !placement.replicas.contains(&me))
        else {
            continue;
        };
        let heard = cluster.inner.leaders.of(shard.0, now);
        if heard.is_some_and(|heard| is_removed(&remains, heard.leader, &heard.lead, me)) {
            removed.insert(shard);
        }
        if remains.is_being_removed() {
            going.push(shard);
        }
    }
    let due = gc.due(&removed, now, cluster.inner.options.replica_gc_delay);
    for shard in going.into_iter().chain(due).collect::<BTreeSet<_>>() {
        match cluster.local().remove_closed_replica(shard).await {
            Ok(()) => gc.mark_deleted(shard),
            Err(error) => {
                tracing::warn!(
                    %shard, error, "could not delete the data of a removed replica; retrying"
                );
            }
        }
    }
}
