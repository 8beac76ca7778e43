//! Helps to check that the cluster recovers: within a time limit after the last fault, everything
//! that was sent must be acked, and all members must have applied the same log.

use std::sync::Arc;
use std::time::Duration;

use tallymesh_protocol::hash::ShardId;
use tallymesh_replica::replicator::Replicator;

use super::world::World;

/// Time limit for recovery after the last fault. A silently lost append alone delays a follower by
/// 15 s.
pub const HEALED_WITHIN: Duration = Duration::from_secs(60);

/// Whether all members of all shards have applied the same log, and no membership change is in
/// progress.
pub fn is_level(world: &Arc<World>, members: &[u64]) -> bool {
    (0..world.plan.shards).map(ShardId).all(|shard| {
        let of = |id: &u64| {
            let running = world.node(*id)?.running()?;
            let status = running.replicas.get(&shard)?.raft.status();
            (status.stopped.is_none()
                && status.applied_index == status.last_log_index
                && status.leader.is_some())
            .then_some((status.applied_index, status.leader, status.term))
        };
        let all: Option<Vec<_>> = members.iter().map(of).collect();
        all.is_some_and(|all| all.windows(2).all(|pair| pair[0] == pair[1]))
    })
}

/// Whether every shard has a leader that has committed an entry of its own.
pub fn has_leaders(world: &Arc<World>) -> bool {
    let running: Vec<_> = world.all_nodes().iter().filter_map(|node| node.running()).collect();
    (0..world.plan.shards).map(ShardId).all(|shard| {
        let mut groups =
            running.iter().filter_map(|it| Some(it.replicas.get(&shard)?.raft.group()));
        groups.any(|group| group.leads && group.is_membership_committed)
    })
}

/// Describes the state of the replicas for a failure message.
pub fn describe(world: &Arc<World>) -> String {
    let mut out = Vec::new();
    for node in world.all_nodes() {
        let Some(running) = node.running() else {
            out.push(format!("n{} is down", node.id));
            continue;
        };
        for (shard, replica) in running.replicas.iter() {
            let metrics = replica.raft.raft().metrics();
            let metrics = metrics.borrow().clone();
            out.push(format!(
                "n{} s{shard} {metrics} {:?}",
                node.id,
                replica.raft.status().stopped
            ));
        }
    }
    out.join("\n    ")
}
