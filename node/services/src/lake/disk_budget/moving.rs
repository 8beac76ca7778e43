//! Moves history to files sooner than `lake.hot` and `lake.raw` say. Files are smaller than what has
//! yet to move to them, and can go to a store.

use std::sync::atomic::Ordering;

use tallymesh_replica::ShardStatus;

use super::{DiskBudget, bytes_here};

/// However short the disk is, a shard keeps this many bytes of windows, and of raw events, out of
/// the store. Moving less would only make many tiny files.
pub(super) const SHARD_BYTES_MIN: u64 = 256 << 10;
/// If no more than 1/N of a node's history is outside files, where N is this value, moving it would
/// gain little room, and slow down queries.
const MOVABLE_SHARE_MIN: u64 = 4;
/// Number of checks for which deletion waits for history to move. Events need a snapshot first,
/// which may take five minutes.
const MOVE_CHECKS_MAX: u64 = 8;

impl DiskBudget {
    /// Has history move to files sooner if that may end the excess. Returns whether deletion should
    /// wait for that.
    pub(super) fn makes_room_by_moving(&self, shards: &[ShardStatus]) -> bool {
        let mut moved = shards.to_vec();
        for shard in &mut moved {
            shard.window_bytes = shard.window_bytes.min(SHARD_BYTES_MIN);
            shard.history.raw_bytes = shard.history.raw_bytes.min(SHARD_BYTES_MIN);
        }
        let all = bytes_here(shards);
        let is_much = all - bytes_here(&moved) > all / MOVABLE_SHARE_MIN;
        if !is_much || self.is_nearly_full() || self.over(&moved, 0).is_some() {
            return false;
        }
        // Each shard keeps that much of windows, and of raw events.
        self.keep_at_most(all / MOVABLE_SHARE_MIN / (2 * shards.len() as u64));
        self.move_checks.fetch_add(1, Ordering::Relaxed) < MOVE_CHECKS_MAX
    }

    /// Halves what shards may keep out of files, so that more of it goes to the store.
    pub(super) fn move_sooner(&self, shards: &[ShardStatus]) {
        let largest = shards.iter().map(|shard| shard.window_bytes.max(shard.history.raw_bytes));
        self.keep_at_most(largest.max().unwrap_or(0) / 2);
    }

    /// Lowers what a shard may keep out of files.
    fn keep_at_most(&self, bytes: u64) {
        let bytes = bytes.max(SHARD_BYTES_MIN);
        if bytes < self.shard_bytes_max.fetch_min(bytes, Ordering::Relaxed) {
            tracing::warn!(
                shard_bytes_max = bytes,
                "disk limit reached (lake.disk_max): moving history to files sooner than \
                 lake.hot and lake.raw say"
            );
        }
    }

    /// Undoes a step of [`Self::move_sooner`] if the disk has room for that. The shortage may have
    /// been a backlog while the store was away, or somebody else's files.
    pub(super) fn move_later(&self, shards: &[ShardStatus]) {
        let bytes = self.shard_bytes_max();
        if bytes >= self.configured_bytes_max {
            return;
        }
        // Each shard may come to keep that much of windows, and of raw events.
        let doubled = bytes.saturating_mul(2);
        if self.over(shards, doubled.saturating_mul(2 * shards.len() as u64)).is_none() {
            self.shard_bytes_max.store(doubled, Ordering::Relaxed);
        }
    }
}
