//! Tracks the events that shards have deleted until ClickHouse has deleted them too. It does no I/O.
//!
//! An insert by an earlier leader, or one that timed out, may arrive after the deletion. So deleted
//! events are looked for again at growing intervals.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::replay::deleted::Numbers;
use tallymesh_protocol::time::{HOUR_MS, MINUTE_MS};

/// Minimum intervals between the checks after a deletion. Each may be longer by half, so that
/// deletions share their checks.
const RECHECK_AFTER_MS: [i64; 5] = [MINUTE_MS, 10 * MINUTE_MS, HOUR_MS, 8 * HOUR_MS, 36 * HOUR_MS];
/// Maximum number of ranges that are deleted in one go, which takes a few statements. A failure
/// repeats no more than that.
const BATCH_RANGES_MAX: usize = 100_000;
/// Maximum number of pending ranges that stay in memory, about 3 MB. The rest waits on disk.
const PENDING_RANGES_MAX: usize = 2 * BATCH_RANGES_MAX;

/// Events of several shards.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventSet {
    /// The epoch that the numbers belong to. A later one may give them to other events.
    pub epoch: u32,
    pub by_shard: BTreeMap<ShardId, Numbers>,
}

impl EventSet {
    fn empty(epoch: u32) -> Self {
        Self { epoch, by_shard: BTreeMap::new() }
    }

    pub fn is_empty(&self) -> bool {
        self.by_shard.values().all(Numbers::is_empty)
    }

    pub fn count(&self) -> u64 {
        self.by_shard.values().map(Numbers::count).sum()
    }

    fn ranges(&self) -> usize {
        self.by_shard.values().map(|numbers| numbers.stretches().len()).sum()
    }

    fn add(&mut self, other: &Self) {
        for (shard, numbers) in &other.by_shard {
            self.by_shard.entry(*shard).or_default().join(numbers);
        }
    }

    fn remove(&mut self, other: &Self) {
        for (shard, numbers) in &other.by_shard {
            self.by_shard.entry(*shard).and_modify(|left| *left = left.without(numbers));
        }
    }
}

/// A scheduled check that deleted events are still gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Recheck {
    due_ms: i64,
    /// Number of earlier checks of these events.
    stage: usize,
}

/// The deletions that one node knows of. It keeps those of shards that it no longer leads, because
/// a shard may have forgotten them by the time the next leader looks. Times are monotonic.
#[derive(Default)]
pub struct DeletionLog {
    /// What each shard listed as deleted the last time.
    seen: BTreeMap<ShardId, Arc<Numbers>>,
    pending: Arc<EventSet>,
    rechecks: BTreeMap<Recheck, EventSet>,
}

impl DeletionLog {
    /// Forgets everything from earlier epochs.
    pub fn enter_epoch(&mut self, epoch: u32) {
        if epoch > self.pending.epoch {
            *self = Self { pending: EventSet::empty(epoch).into(), ..Self::default() };
        }
    }

    /// Notes a shard's list of deleted events. Only those that are new in it become pending.
    pub fn observe(&mut self, shard: ShardId, deleted: &Arc<Numbers>) {
        let before = self.seen.insert(shard, deleted.clone()).unwrap_or_default();
        if before != *deleted {
            let pending = Arc::make_mut(&mut self.pending).by_shard.entry(shard).or_default();
            pending.join(&deleted.without(&before));
        }
    }

    /// Whether a shard's list has been noted before.
    pub fn has_observed(&self, shard: ShardId) -> bool {
        self.seen.contains_key(&shard)
    }

    /// The events that ClickHouse has yet to delete.
    pub fn pending(&self) -> &Arc<EventSet> {
        &self.pending
    }

    /// A batch to move out of memory, if too many events are pending.
    pub fn surplus(&self) -> Option<EventSet> {
        (self.pending.ranges() > PENDING_RANGES_MAX).then(|| self.next_batch())
    }

    /// Drops pending events that are safe on disk.
    pub fn spilled(&mut self, events: &EventSet) {
        if events.epoch == self.pending.epoch {
            Arc::make_mut(&mut self.pending).remove(events);
        }
    }

    /// Makes events from disk pending again, unless their epoch is over.
    pub fn load(&mut self, events: &EventSet) {
        self.enter_epoch(events.epoch);
        if events.epoch == self.pending.epoch {
            Arc::make_mut(&mut self.pending).add(events);
        }
    }

    /// The pending events to delete next.
    pub fn next_batch(&self) -> EventSet {
        let (mut batch, mut room) = (EventSet::empty(self.pending.epoch), BATCH_RANGES_MAX);
        for (shard, numbers) in &self.pending.by_shard {
            let steps = Vec::from_iter(numbers.steps().take(room));
            if !steps.is_empty() {
                room -= steps.len();
                batch.by_shard.insert(*shard, Numbers::from_steps(&steps));
            }
        }
        batch
    }

    /// Records that ClickHouse has deleted these events.
    pub fn deleted(&mut self, events: &EventSet, now_ms: i64) {
        if events.epoch == self.pending.epoch {
            Arc::make_mut(&mut self.pending).remove(events);
            self.schedule(events, 0, now_ms);
        }
    }

    /// The next events to look for, if it is time.
    pub fn due_recheck(&self, now_ms: i64) -> Option<(Recheck, EventSet)> {
        let (recheck, events) = self.rechecks.first_key_value()?;
        (recheck.due_ms <= now_ms).then(|| (*recheck, events.clone()))
    }

    /// Records whether a check has found any of its events.
    pub fn rechecked(&mut self, recheck: Recheck, are_back: bool, now_ms: i64) {
        let Some(events) = self.rechecks.remove(&recheck) else { return };
        if are_back {
            Arc::make_mut(&mut self.pending).add(&events);
        } else {
            self.schedule(&events, recheck.stage + 1, now_ms);
        }
    }

    fn schedule(&mut self, events: &EventSet, stage: usize, now_ms: i64) {
        let Some(after_ms) = RECHECK_AFTER_MS.get(stage) else { return };
        let due_ms = now_ms + after_ms + (-now_ms).rem_euclid(after_ms / 2);
        let shared = self.rechecks.entry(Recheck { due_ms, stage });
        shared.or_insert_with(|| EventSet::empty(events.epoch)).add(events);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(3);

    /// Lets the shard list these events as deleted, and returns what is pending then.
    fn observe(log: &mut DeletionLog, numbers: impl IntoIterator<Item = u64>) -> EventSet {
        log.observe(SHARD, &Arc::new(Numbers::of(Vec::from_iter(numbers))));
        log.next_batch()
    }

    #[test]
    fn each_event_is_pending_until_it_is_deleted_whatever_the_shard_lists() {
        let mut log = DeletionLog::default();
        let under_way = observe(&mut log, [1, 2]);
        observe(&mut log, [1, 2, 3]);
        log.deleted(&under_way, 0);
        observe(&mut log, [1, 2, 3, 9]);
        assert_eq!(observe(&mut log, []).by_shard[&SHARD], Numbers::of(vec![3, 9]));
    }

    #[test]
    fn a_new_epoch_is_not_confused_with_the_one_before() {
        let mut log = DeletionLog::default();
        let under_way = observe(&mut log, [1, 2]);
        log.enter_epoch(1);
        observe(&mut log, [2]);
        log.deleted(&under_way, 0);
        log.load(&under_way);
        assert_eq!(log.pending().count(), 1);
        log.spilled(&under_way);
        assert_eq!((log.pending().count(), log.due_recheck(i64::MAX)), (1, None));
    }

    #[test]
    fn frequent_deletions_share_their_checks_and_do_not_put_them_off() {
        let (mut log, mut checks_of_first) = (DeletionLog::default(), Vec::new());
        for minute in 0..4 * 24 * 60 {
            let (now_ms, pending) = (minute as i64 * MINUTE_MS, observe(&mut log, [minute]));
            log.deleted(&pending, now_ms);
            while let Some((recheck, events)) = log.due_recheck(now_ms) {
                checks_of_first.extend(events.by_shard[&SHARD].has(0).then_some(minute));
                log.rechecked(recheck, false, now_ms);
            }
            assert!(log.rechecks.len() <= 3 * RECHECK_AFTER_MS.len());
        }
        assert_eq!(checks_of_first, [1, 15, 90, 12 * 60, 54 * 60]);
    }
}
