//! Notifies caches when late events have changed windows that were already closed. Replicas on this
//! node report such changes at once. The leaders of other shards are polled for as long as a cache
//! keeps asking.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::query::request::TimeRange;
use tallymesh_replica::local::replicas::Slot;
use tallymesh_replica::raft::ReplicaRuntime;
use tallymesh_storage::shard::changes::Changes;
use tallymesh_storage::shard::{LateChanges, LateWindows, MetricMark};
use tokio::task::JoinHandle;

use crate::router::ShardRouter;

/// Minimum interval between two polls of the leaders.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for a leader's answer. After that it is asked again in the next poll.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// An index beyond every log entry. A shard that is asked for changes after it only reports its
/// current index.
const NO_ENTRY: u64 = u64::MAX;

/// Late changes of the shards without a replica on this node.
#[derive(Default)]
pub(in crate::router) struct RemoteLateChanges {
    shards: Mutex<BTreeMap<ShardId, TrackedShard>>,
    /// Start time and task of the last poll.
    last: Mutex<Option<(Duration, JoinHandle<()>)>>,
}

struct TrackedShard {
    /// Index up to which changes are included.
    until: u64,
    late: Arc<LateChanges>,
}

impl Drop for RemoteLateChanges {
    fn drop(&mut self) {
        if let Some((_, look)) = self.last.get_mut() {
            look.abort();
        }
    }
}

impl RemoteLateChanges {
    fn of(&self, shard: ShardId) -> Option<Arc<LateChanges>> {
        self.shards.lock().get(&shard).map(|tracked| tracked.late.clone())
    }

    fn until(&self, shard: ShardId) -> u64 {
        self.shards.lock().get(&shard).map_or(NO_ENTRY, |tracked| tracked.until)
    }

    /// Adds the changes that a shard's leader reported.
    fn take(&self, shard: ShardId, since: u64, changes: &Changes) {
        let mut shards = self.shards.lock();
        let tracked = shards
            .entry(shard)
            .or_insert_with(|| TrackedShard { until: 0, late: LateChanges::begin().into() });
        // Earlier changes are unknown, so the counters are reset.
        if changes.everything || since == NO_ENTRY {
            tracked.late.replaced();
        }
        let marks: BTreeMap<u32, [MetricMark; 2]> = changes
            .metrics
            .iter()
            .map(|m| (m.metric, MetricMark::of_change(m.kind, &m.tenant, &m.name)))
            .collect();
        let late = changes
            .hours
            .iter()
            .filter(|hour| hour.late_keys.as_ref().is_none_or(|keys| !keys.is_empty()));
        tracked
            .late
            .changed(late.filter_map(|hour| Some((*marks.get(&hour.metric)?, hour.hour_ms))));
        tracked.until = changes.until;
    }
}

impl ShardRouter {
    /// Returns a number that changes whenever late events (those whose window had closed) arrive
    /// for these metrics on the days of these ranges. For shards without a replica here, it changes
    /// a few seconds later.
    pub fn late_changes(&self, ranges: &[TimeRange], metrics: &[MetricMark]) -> u64 {
        let count = |late: &LateChanges| {
            ranges.iter().map(|range| late.count(*range, metrics)).fold(0, u64::wrapping_add)
        };
        let mut elsewhere = Vec::new();
        let mut sum = 0u64;
        for slot in self.local().slots() {
            let changes = match &slot {
                Slot::Running(replica) => count(replica.shard.late_changes()),
                Slot::Stopped(_) => 0,
                Slot::Elsewhere { shard } => {
                    elsewhere.push(*shard);
                    self.inner.remote_late_changes.of(*shard).map_or(0, |late| count(&late))
                }
            };
            sum = sum.wrapping_add(changes);
        }
        if !elsewhere.is_empty() {
            self.poll_leaders(elsewhere);
        }
        sum
    }

    /// Polls the leaders of these shards, unless they were polled a moment ago.
    fn poll_leaders(&self, shards: Vec<ShardId>) {
        let now = self.inner.options.clock.monotonic();
        let mut last = self.inner.remote_late_changes.last.lock();
        if last.as_ref().is_some_and(|(began, look)| {
            !look.is_finished() || now.saturating_sub(*began) < POLL_INTERVAL
        }) {
            return;
        }
        let router = Arc::downgrade(&self.inner);
        let look = async move {
            let Some(router) = router.upgrade().map(|inner| Self { inner }) else { return };
            join_all(shards.into_iter().map(|shard| router.track(shard))).await;
        };
        *last = Some((now, ReplicaRuntime::spawn_task(look)));
    }

    async fn track(&self, shard: ShardId) {
        let elsewhere = &self.inner.remote_late_changes;
        let since = elsewhere.until(shard);
        match self.changes_since(shard, since, POLL_TIMEOUT).await {
            Ok(changes) => elsewhere.take(shard, since, &changes),
            Err(problem) => {
                tracing::debug!(
                    %shard,
                    detail = problem.detail,
                    "could not get the changes of a shard on another node"
                )
            }
        }
    }

    /// Closed windows that late events have changed, as far as the replicas on this node know.
    pub fn late_windows(&self) -> LateWindows {
        let mut windows = LateWindows::default();
        let now_ms = self.inner.options.clock.wall_ms();
        self.local()
            .running()
            .iter()
            .for_each(|shard| shard.late_changes().add_open(now_ms, &mut windows));
        windows
    }
}
