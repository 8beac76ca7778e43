//! The disk of a store that is a directory: how much history it holds, and when deleting more of
//! that can help.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tallymesh_actors::ShardRouter;
use tallymesh_lake::orphans::{CLEARING_MS_MAX, Clearing, Orphans};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::time::{Grain, MINUTE_MS};
use tallymesh_replica::ShardStatus;
use tallymesh_storage::disk::Space;
use tallymesh_storage::shard::ShardState;
use tokio::sync::Mutex as AsyncMutex;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::DiskBudget;
use crate::lake::led;

/// Maximum wait for a measurement. Meanwhile no data begins to move out of memory.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
struct Measurement {
    space: Space,
    /// Whether it is the disk of this node.
    is_own: bool,
}

/// What is known of the disk. It may be on a file server, and asking may then block for hours.
#[derive(Default)]
pub(super) struct StoreDisk {
    last: Mutex<Option<Measurement>>,
    /// Held by the thread that measures, so that at most one hangs.
    measuring: Arc<AsyncMutex<()>>,
}

impl StoreDisk {
    async fn update(&self, measure: impl FnOnce() -> Option<Measurement> + Send + 'static) -> bool {
        let Ok(measuring) = self.measuring.clone().try_lock_owned() else { return false };
        let task = spawn_blocking(move || {
            let _measuring = measuring;
            measure()
        });
        let Ok(Ok(measured)) = timeout(MEASURE_TIMEOUT, task).await else {
            tracing::warn!("the disk of lake.url does not answer, so its limit is not enforced");
            return false;
        };
        *self.last.lock() = measured;
        true
    }
}

/// A time in which the disk is nearly full.
pub(super) struct Shortage {
    /// The times before which minutes, hours and raw events had been deleted at the last check.
    evicted_ms: [Option<i64>; 3],
    clearing: Clearing,
    /// Whether the last check gave up waiting for sweeps.
    is_overdue: bool,
}

impl DiskBudget {
    /// Whether the disk of the store was nearly full at the last check.
    pub fn is_store_short(&self) -> bool {
        self.shortage.lock().is_some()
    }

    /// Records the orphans that were found by a listing that began at `listed_ms`.
    pub fn note_orphans(&self, shard: ShardId, listed_ms: i64, orphans: &Orphans) {
        if let Some(shortage) = self.shortage.lock().as_mut() {
            shortage.clearing.note(shard, listed_ms, orphans);
        }
    }

    /// Records that an orphan of the shard could not be deleted.
    pub fn note_stuck_orphans(&self, shard: ShardId) {
        if let Some(shortage) = self.shortage.lock().as_mut() {
            shortage.clearing.note_stuck(shard);
        }
    }

    pub fn sweep_warning(&self) -> Option<String> {
        let is_overdue = self.shortage.lock().as_ref().is_some_and(|shortage| shortage.is_overdue);
        is_overdue.then(|| {
            format!(
                "the disk of lake.url is nearly full, and unused files there have not been deleted \
                 within {} minutes; check that this node can list and delete files there, or make \
                 room",
                CLEARING_MS_MAX / MINUTE_MS
            )
        })
    }

    /// Checks the disk of the store. Returns `None` while it is nearly full and waits for the
    /// deletion of orphans from before it was, or from the last time that any node had history
    /// deleted. Otherwise returns the bytes of deleted history that sweeps have failed to free.
    pub(super) fn unfreed_bytes(&self, router: &ShardRouter, now_ms: i64) -> Option<u64> {
        if !self.store_space().is_some_and(|space| self.is_short(space)) {
            *self.shortage.lock() = None;
            return Some(0);
        }
        let (agreed, led, shards) = (router.agreed(), led(router), router.status());
        let (windows, raw_ms) = (agreed.state().evicted, agreed.state().evicted_raw_ms);
        let evicted_ms = [windows.of(Grain::Minute), windows.of(Grain::Hour), raw_ms];
        let running = shards.iter().filter(|shard| is_running(shard));
        let stored: Vec<_> =
            running.map(|shard| (ShardId(shard.shard), stored_of(shard))).collect();
        let mut shortage = self.shortage.lock();
        let new = || Shortage { evicted_ms, clearing: Clearing::new(now_ms), is_overdue: false };
        let shortage = shortage.get_or_insert_with(new);
        if std::mem::replace(&mut shortage.evicted_ms, evicted_ms) != evicted_ms {
            shortage.clearing.begin_again(now_ms);
        }
        let unfreed = shortage.clearing.check(&led, usize::from(router.shards()), &stored, now_ms);
        // The warning stays during the wait after the next step.
        if unfreed.is_some() {
            shortage.is_overdue = shortage.clearing.is_overdue(&led);
        }
        unfreed
    }

    /// Measures the disk of the store. Returns `false` if it hangs; the last figures then stay.
    pub(super) async fn measure_store(&self) -> bool {
        let Some(dir) = self.store_dir.clone() else { return true };
        let (disk, data_dir) = (self.disk.clone(), self.data_dir.clone());
        let measure = move || {
            let device = |dir: &Path| std::fs::metadata(dir).ok().map(|about| about.dev());
            let space = disk.space(&dir).ok()?;
            // With quotas, folders of one device have different sizes.
            let is_own = device(&dir) == device(&data_dir)
                && disk.space(&data_dir).is_ok_and(|own| own.total_bytes == space.total_bytes);
            Some(Measurement { space, is_own })
        };
        self.store_disk.update(measure).await
    }

    pub(super) fn store_space(&self) -> Option<Space> {
        self.store_disk.last.lock().map(|last| last.space)
    }

    /// Whether the store is on the disk of this node.
    pub(super) fn holds_store(&self) -> bool {
        self.store_disk.last.lock().is_some_and(|last| last.is_own)
    }
}

/// Returns a test of whether a shard has deleted all that the cluster has agreed to delete by now.
pub fn has_evicted(router: &ShardRouter) -> impl FnOnce(&ShardState) -> bool + Send + use<> {
    let agreed = router.agreed();
    let (windows, raw_ms) = (agreed.state().evicted, agreed.state().evicted_raw_ms);
    move |state: &ShardState| {
        state.evicting(&windows).is_none()
            && raw_ms.is_none_or(|before_ms| state.evicting_raw(before_ms).is_none())
    }
}

/// The status of the shards once [`has_evicted`] holds for all replicas on this node. Those that
/// lag because their shard has long been down are left out: waiting for them would let the disk
/// fill up, and counting them would delete too much from the others. Replicas that have stopped
/// delete nothing either, and count as if they were on another node.
pub(super) fn status_after_eviction(router: &ShardRouter) -> Option<Vec<ShardStatus>> {
    let lagging: Vec<ShardId> = router
        .status()
        .into_iter()
        .filter(is_running)
        .map(|status| ShardId(status.shard))
        .filter(|shard| router.local().glance(*shard, has_evicted(router)) == Some(false))
        .collect();
    // Read again, because a replica may have caught up just now.
    let mut shards = router.status();
    shards.retain(|status| !lagging.contains(&ShardId(status.shard)));
    for status in shards.iter_mut().filter(|status| !is_running(status)) {
        *status = ShardStatus { shard: status.shard, ..ShardStatus::default() };
    }
    lagging.iter().all(|shard| router.has_long_been_down(*shard)).then_some(shards)
}

fn is_running(shard: &ShardStatus) -> bool {
    shard.is_open && shard.stopped.is_none()
}

fn stored_of(shard: &ShardStatus) -> u64 {
    shard.history.stored.bytes + shard.history.raw_stored.bytes
}

/// Bytes that all shards have in the store. Shards differ greatly in size, and too high a guess
/// deletes history for good. So each shard that this node lacks counts like the smallest that it
/// has, or like their average if the disk `is_full`, and never for more than is in use there.
pub(super) fn stored_bytes(shards: &[ShardStatus], space: Space, is_full: bool) -> u64 {
    let sizes: Vec<u64> = shards.iter().filter(|shard| is_running(shard)).map(stored_of).collect();
    let Some(smallest) = sizes.iter().copied().min() else { return 0 };
    let known: u64 = sizes.iter().sum();
    let each = if is_full { known / sizes.len() as u64 } else { smallest };
    let guessed = each.saturating_mul((shards.len() - sizes.len()) as u64);
    let used = space.total_bytes.saturating_sub(space.free_bytes);
    known + guessed.min(used.saturating_sub(known))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_disk_that_hangs_is_asked_only_once() {
        let (disk, (resume, hang)) = (StoreDisk::default(), std::sync::mpsc::channel());
        let hung = disk.update(move || hang.recv().ok());
        assert!(!futures::future::join(hung, tokio::time::advance(2 * MEASURE_TIMEOUT)).await.0);
        assert!(!disk.update(|| None).await);
        drop(resume);
        drop(disk.measuring.lock().await);
        assert!(disk.update(|| None).await);
    }

    #[test]
    fn one_large_shard_does_not_stand_for_all() {
        let stored = |sizes: [Option<u64>; 4], free_bytes, is_full| {
            let mut shards = sizes.map(|bytes| {
                let mut shard = ShardStatus { is_open: bytes.is_some(), ..ShardStatus::default() };
                shard.history.raw_stored.bytes = bytes.unwrap_or(0);
                shard
            });
            shards[0].leads = true;
            stored_bytes(&shards, Space { free_bytes, total_bytes: 1_000 }, is_full)
        };
        assert_eq!(stored([200, 10, 10, 20].map(Some), 0, false), 240);
        assert_eq!(stored([Some(200), Some(10), None, None], 0, false), 230);
        assert_eq!(stored([Some(200), Some(10), None, None], 0, true), 420);
        assert_eq!(stored([Some(200), None, None, None], 750, false), 250);
        assert_eq!(stored([None; 4], 0, true), 0);
    }
}
