//! Measures this node's disk and replicas for its heartbeats, and combines that with what the other
//! nodes report.

use std::time::Duration;

use tallymesh_protocol::hash::{ShardId, named_shards};
use tallymesh_storage::Obstacle;
use tallymesh_storage::disk::Space;
use tallymesh_supervision::Context;

use super::plan::{self, NodeAvailability};
use crate::Cluster;
use crate::services::room::{Capacity, Room, Size};

const MEASURE_INTERVAL: Duration = Duration::from_secs(1);

pub async fn run(cluster: Cluster, mut context: Context) {
    loop {
        // The disk may hang.
        let measuring = cluster.clone();
        let measured = tokio::task::spawn_blocking(move || measuring.measure());
        if let Some(Ok(room)) = context.wait(measured).await {
            *cluster.inner.measured.write() = room;
        }
        if !context.pause(MEASURE_INTERVAL).await {
            return;
        }
    }
}

impl Cluster {
    fn measure(&self) -> Room {
        let (local, files, shares) = (self.local(), &self.inner.files, self.inner.options.disk);
        let open = local.status(|_| None).into_iter().filter(|shard| shard.is_open);
        let shards = open.map(|shard| (shard.shard, Size::from(&shard))).collect();
        let mut room = Room { shards, ..Room::default() };
        let options = local.options();
        let Ok(Space { free_bytes, total_bytes }) = options.disk.space(&options.data_dir) else {
            return room;
        };
        let held = room.shards.values().map(|size| size.total_bytes);
        let arrived = files.arriving().into_values().map(|progress| progress.done_bytes);
        // The cache of a bucket gives way to replicas.
        let cached = local.history_status().map(|history| history.shelf_bytes);
        let usable_bytes = held.chain(arrived).chain(cached).fold(free_bytes, u64::saturating_add);
        // With a share of zero, all that may be deleted is deleted wherever shards are.
        let part =
            |share: f64| if share > 0.0 { (total_bytes as f64 * share) as u64 } else { u64::MAX };
        let max = Size {
            history_bytes: shares.history.map_or(u64::MAX, part),
            journeys_bytes: part(shares.journeys),
            total_bytes: usable_bytes
                .saturating_sub(shares.thresholds.nearly_full_below(total_bytes)),
        };
        let is_full =
            local.log().obstacle() == Some(Obstacle::DiskFull) || !files.refused().is_empty();
        room.nodes.insert(self.me(), Capacity { max, is_full });
        room
    }

    /// The bytes of windows, and of raw events, that a shard may keep out of files for the sake of
    /// its replicas on other nodes. `None` if none of their disks is short.
    pub fn shard_bytes_max(&self, shard: ShardId) -> Option<u64> {
        let state = self.state();
        let replicas = &state.placement.get(usize::from(shard.0))?.replicas;
        // What a node said before it died would otherwise hold for as long as it is a member.
        let connected = self.connected();
        let replicas = replicas.iter().filter(|member| connected.contains(member));
        replicas.filter_map(|member| self.inner.leaders.shard_bytes_max_of(*member)).min()
    }

    /// The nodes that are up, and their room. None counts as lost.
    pub(crate) fn availability(&self) -> NodeAvailability {
        let mut room = self.inner.leaders.room();
        let own = self.inner.measured.read().clone();
        room.nodes.extend(own.nodes);
        // The leader's size is preferred, because a follower may lag or still be empty.
        for (shard, size) in own.shards {
            let leads = self.replica(ShardId(shard)).is_some_and(|it| it.leadership().leads);
            if leads || !room.shards.contains_key(&shard) {
                room.shards.insert(shard, size);
            }
        }
        let alive = &self.alive() | &self.connected();
        NodeAvailability { alive, room, ..NodeAvailability::default() }
    }

    /// Whether this node may have replicas that will leave it again.
    pub fn expects_relief(&self) -> bool {
        let (state, me) = (self.state(), self.me());
        let is_placed = |shard: ShardId| state.shards_of(me).any(|placed| placed == shard.0);
        self.replicas().iter().any(|(shard, _)| !is_placed(*shard))
            || plan::is_provisional(&state, &self.availability())
    }

    /// What `/health` says about replicas that do not fit.
    pub fn room_warnings(&self) -> Vec<String> {
        let refused = self.inner.files.refused();
        let here = (!refused.is_empty()).then(|| {
            format!(
                "the disk has no room for a copy of {}; make room, and it is fetched",
                named_shards(&refused)
            )
        });
        let (state, mut nodes) = (self.state(), self.availability());
        nodes.lost =
            state.present().map(|it| it.0).filter(|it| !nodes.alive.contains(it)).collect();
        let blocked = plan::blocked(&state, &nodes).map(|(step, target)| {
            format!(
                "node {} has no room for shard {} ({}); use a larger disk, add a node, or raise \
                 lake.disk_max or lake.journeys_max",
                self.name_of(target),
                step.shard,
                step.reason.as_str()
            )
        });
        let needed = plan::drained_but_needed(&state, &nodes).map(|member| {
            format!(
                "node {} is drained, and the others exceed their shares of the disk without it; \
                 undo the drain or add a node, or remove it to have the oldest history deleted",
                self.name_of(member)
            )
        });
        here.into_iter().chain(blocked).chain(needed).collect()
    }
}
