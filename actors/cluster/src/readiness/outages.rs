//! Tracks which shards are down, and since when, so that work on the others does not wait for them.

use std::time::Duration;

use tallymesh_protocol::hash::ShardId;
use tallymesh_replica::raft::has_quorum;

use crate::{Cluster, Route};

/// How long a node that is stopping waits for the majority of a shard to come back.
const GIVEN_UP_AFTER: Duration = Duration::from_secs(1);
/// An ordinary failover is over sooner than this.
const LONG_OUTAGE: Duration = Duration::from_secs(10);

impl Cluster {
    /// Whether this node has no connection to a leader of the shard, or that leader has none to a
    /// majority. Unlike with [`Self::reaches_leader`], a slow leader is good enough.
    pub fn is_down(&self, shard: ShardId) -> bool {
        match self.route(shard) {
            Route::Here => self
                .replica(shard)
                .is_none_or(|replica| !replica.group().has_majority(&self.connected())),
            Route::There(leader) => {
                let heard = self.inner.leaders.of(shard.0, self.now());
                !self.connected().contains(&leader)
                    || heard.is_some_and(|heard| heard.leader == leader && !heard.lead.has_majority)
            }
            Route::Nowhere => true,
        }
    }

    /// Whether the shard is down now, and has been for at least `time`. Cheap if it has not.
    pub fn has_been_down_for(&self, shard: ShardId, time: Duration) -> bool {
        let since = self.inner.down_since.read().get(&shard).copied();
        since.is_some_and(|since| self.now().saturating_sub(since) >= time) && self.is_down(shard)
    }

    /// Whether the shard has had no leader with a majority for longer than a failover takes.
    pub fn has_long_been_down(&self, shard: ShardId) -> bool {
        self.has_been_down_for(shard, LONG_OUTAGE)
    }

    /// Whether this node is stopping, and too few nodes are left for the shard to take a write. A
    /// shard that only lacks a leader is still worth waiting for.
    pub fn is_given_up(&self, shard: ShardId) -> bool {
        if !self.is_leaving() || !self.has_been_down_for(shard, GIVEN_UP_AFTER) {
            return false;
        }
        let connected = self.connected();
        if let Some(replica) = self.replica(shard) {
            return !replica.group().has_majority(&connected);
        }
        let state = self.state();
        let placed = state.placement.get(usize::from(shard.0));
        placed.is_none_or(|of| !has_quorum(&of.replicas.iter().copied().collect(), &connected))
    }

    pub(crate) fn note_outages(&self) {
        let (before, now) = (self.inner.down_since.read().clone(), self.now());
        let down = (0..self.local().count()).map(ShardId).filter(|shard| self.is_down(*shard));
        let since = down.map(|shard| (shard, before.get(&shard).copied().unwrap_or(now))).collect();
        *self.inner.down_since.write() = since;
    }
}
