//! Finds out which replicas can read their raw events. Those files are only verified when they are
//! read, and damage to them stops no shard.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use tallymesh_protocol::hash::ShardId;
use tallymesh_storage::raw::RawDamage;
use tallymesh_storage::shard::ShardState;

use crate::Cluster;
use crate::messages::{self, Ask};

/// How long a member may take to read its files of one shard.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(20);

impl Cluster {
    /// The voters of a shard, other than this node.
    pub fn other_replicas(&self, shard: ShardId) -> BTreeSet<u64> {
        let voters = self.replica(shard).into_iter().flat_map(|replica| replica.group().voters);
        voters.filter(|member| *member != self.me()).collect()
    }

    /// Has the other replicas of a shard verify their files of raw events. Returns the answer of
    /// each member, or why there is none.
    pub async fn raw_damage_elsewhere(
        &self,
        shard: ShardId,
    ) -> Vec<(u64, Result<RawDamage, String>)> {
        let ask = |member| async move {
            let said = self.ask(member, Ask::RawDamage { shard: shard.0 }, VERIFY_TIMEOUT).await;
            (member, said.and_then(|said| messages::from_bytes(&said).map_err(|why| why.detail)))
        };
        join_all(self.other_replicas(shard).into_iter().map(ask)).await
    }

    /// Verifies the files of the local replica.
    ///
    /// # Errors
    /// It does not run, or it might read more after a restart.
    pub async fn raw_damage_here(&self, shard: ShardId) -> Result<RawDamage, String> {
        let local = self.local().clone();
        let verify = move || {
            let files = local.glance(shard, ShardState::saved_raw);
            let files = files.ok_or("there is no such replica here")?;
            files.check_none_is_back().map(|()| files.verify())
        };
        tokio::task::spawn_blocking(verify).await.map_err(|panic| panic.to_string())?
    }

    /// The other replicas that have all events below a number, and no damaged file of them.
    pub(super) async fn intact_replicas(&self, shard: ShardId, below: u64) -> BTreeSet<u64> {
        let is_intact = |damage: RawDamage| damage.numbers.is_empty() && damage.next >= below;
        let said = self.raw_damage_elsewhere(shard).await.into_iter();
        said.filter_map(|(member, said)| said.is_ok_and(is_intact).then_some(member)).collect()
    }
}
