//! Has the cache of a bucket (`lake.warm`) give way to everything else on the disk.

use tallymesh_actors::ShardRouter;
use tallymesh_lake::tiering::WRITERS_MAX;
use tallymesh_replica::local::SAVE_FREE_BYTES_MIN;
use tallymesh_storage::space::SpaceThresholds;

use super::store::Store;
use super::{History, MOVE_BYTES_MAX, TICK};

/// The space that the cache leaves free on a disk of this size. Snapshots and moves fit into it
/// without making the disk nearly full. The margin is for SQL, and for what arrives between checks.
pub(super) fn free_bytes_min(thresholds: SpaceThresholds, total_bytes: u64) -> u64 {
    let work = SAVE_FREE_BYTES_MIN + WRITERS_MAX as u64 * MOVE_BYTES_MAX;
    let margin = thresholds.read_only_below(total_bytes);
    thresholds.nearly_full_below(total_bytes).saturating_add(work).saturating_add(margin)
}

impl History {
    /// Runs apart from the disk budget, which may wait for other nodes.
    pub(super) async fn keep_trimming_cache(&self, router: &ShardRouter) {
        loop {
            self.trim_cache(router).await;
            tokio::time::sleep(TICK).await;
        }
    }

    pub(super) async fn trim_cache(&self, router: &ShardRouter) {
        if self.store.as_ref().is_some_and(Store::is_bucket) {
            let local = router.local().clone();
            let _ = tokio::task::spawn_blocking(move || local.shrink_cache(0)).await;
        }
    }
}
