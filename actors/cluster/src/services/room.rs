//! The sizes of shards and the capacities of nodes, as heartbeats report them. Pure.
//!
//! A node whose history exceeds its share of the disk has the oldest history deleted on all nodes.
//! So a careless move costs data. See `ops/adr/2027-01-03-room-for-shards.md`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tallymesh_replica::ShardStatus;

/// The factor by which a node may exceed its shares while it has shards that will leave it again.
pub const TEMPORARY_LOAD_MAX: f64 = 1.5;

/// Disk space that shards take, or may take.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Size {
    pub history_bytes: u64,
    pub journeys_bytes: u64,
    /// These two and everything else, except the log.
    pub total_bytes: u64,
}

impl Size {
    pub fn plus(self, other: Self) -> Self {
        Self {
            history_bytes: self.history_bytes.saturating_add(other.history_bytes),
            journeys_bytes: self.journeys_bytes.saturating_add(other.journeys_bytes),
            total_bytes: self.total_bytes.saturating_add(other.total_bytes),
        }
    }

    /// The part of a node's shares that this takes. Above 1, the node would delete data.
    pub fn load(self, max: Self) -> f64 {
        ratio(self.history_bytes, max.history_bytes)
            .max(ratio(self.journeys_bytes, max.journeys_bytes))
    }

    /// Whether this stays within `load_max`. Shares can be exceeded, but free space cannot.
    pub fn fits(self, max: Self, load_max: f64) -> bool {
        self.load(max) <= load_max && ratio(self.total_bytes, max.total_bytes) <= load_max.min(1.0)
    }
}

impl From<&ShardStatus> for Size {
    fn from(shard: &ShardStatus) -> Self {
        let (history, journeys_bytes) = (&shard.history, shard.journeys.bytes);
        let history_bytes =
            history.raw_bytes + history.raw_here.bytes + shard.window_bytes + history.here.bytes;
        let other_bytes = shard.dedup_disk_bytes + shard.profile_bytes;
        Self {
            history_bytes,
            journeys_bytes,
            total_bytes: history_bytes + journeys_bytes + other_bytes,
        }
    }
}

/// What a node reports about its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capacity {
    /// What all its replicas may take together.
    pub max: Size,
    /// Whether its log waits for room, or it has just refused a snapshot for lack of room.
    pub is_full: bool,
}

/// Sizes of shards and capacities of nodes. Older builds report neither: their shards count as
/// empty, and their disks as unlimited.
#[derive(Clone, Debug, Default)]
pub struct Room {
    pub shards: BTreeMap<u16, Size>,
    pub nodes: BTreeMap<u64, Capacity>,
}

impl Room {
    pub fn is_full(&self, member: u64) -> bool {
        self.nodes.get(&member).is_some_and(|capacity| capacity.is_full)
    }
}

pub(crate) fn ratio(bytes: u64, bytes_max: u64) -> f64 {
    bytes as f64 / bytes_max.max(1) as f64
}
