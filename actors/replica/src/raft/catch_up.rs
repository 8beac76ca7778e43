//! Purges the log after a snapshot, except for what followers need to catch up.
//!
//! A follower that needs a purged entry has to fetch a snapshot. If the log were purged again in
//! the meantime, it would need the next snapshot, and a slow one would never be done. See
//! `ops/adr/2027-01-01-catching-up.md`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tallymesh_peer::names::NodeName;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::log::end::LogEnd;
use super::peers::{PurgePoint, SentSnapshots};
use super::state_machine::Snapshots;
use super::{Raft, ReplicaRuntime};

/// Number of entries that every replica keeps after a snapshot, in case it becomes the leader of a
/// follower that is slightly behind. An idle one gives them up when they hold back the shared log.
const KEPT_ENTRIES: u64 = 4;
/// Maximum number of entries that a shard keeps for followers. Each takes about 100 bytes of
/// memory.
const CATCH_UP_ENTRIES_MAX: u64 = 200_000;
/// How long entries are kept for a follower that makes no progress: long enough for a reboot.
const STALL_MAX: Duration = Duration::from_secs(5 * 60);
/// Time between two checks while there are entries left to purge.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Limits for the log that a node keeps for followers. The default keeps none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CatchUpLimits {
    /// Disk space for all shards together, in bytes.
    pub bytes_max: u64,
    /// With less free disk space than this, in bytes, nothing is kept.
    pub free_bytes_min: u64,
}

impl CatchUpLimits {
    /// Why a shard may not keep this many entries, while all shards keep this many bytes.
    fn exceeded(self, entries: u64, bytes: u64, free_bytes: Option<u64>) -> Option<&'static str> {
        if free_bytes.is_some_and(|free| free < self.free_bytes_min) {
            Some("the disk is nearly full")
        } else if bytes > self.bytes_max {
            Some("they exceed log.catch_up")
        } else {
            (entries > CATCH_UP_ENTRIES_MAX).then_some("they are too many")
        }
    }
}

/// What a leader knows about a follower.
#[derive(Clone, Copy, Debug)]
struct Follower {
    member: u64,
    /// The last entry that it has, or will have with its snapshot. `None` until it has answered
    /// this leader.
    has: Option<u64>,
    is_fetching: bool,
}

/// The followers that lack entries of the newest snapshot: the last entry that each has, and until
/// when it is waited for. Pure.
#[derive(Default)]
struct Lagging(BTreeMap<u64, (Option<u64>, Instant)>);

impl Lagging {
    /// Returns the followers that are worth waiting for, each with the index up to which the log
    /// may be purged. It is purged up to `purged`, and without them would be up to `target`.
    fn update(
        &mut self,
        followers: &[Follower],
        purged: u64,
        target: u64,
        now: Instant,
    ) -> BTreeMap<u64, u64> {
        let (before, mut awaited) = (std::mem::take(&mut self.0), BTreeMap::new());
        for &Follower { member, has, is_fetching } in followers {
            let until = match before.get(&member) {
                _ if has >= Some(target) => continue,
                Some(&(had, until)) if had == has && !is_fetching => until,
                _ => now + STALL_MAX,
            };
            self.0.insert(member, (has, until));
            let upto = has.unwrap_or(purged);
            if (purged..target).contains(&upto) && now < until {
                awaited.insert(member, upto);
            }
        }
        awaited
    }

    /// Stops waiting for a follower until it makes progress.
    fn give_up(&mut self, member: u64, now: Instant) {
        self.0.entry(member).and_modify(|(_, until)| *until = now);
    }
}

/// Purges the log of one replica. openraft must be configured not to.
pub(super) struct Purger {
    pub raft: Raft,
    pub log: LogEnd,
    pub snapshots: Arc<Snapshots>,
    pub sent: SentSnapshots,
    pub point: PurgePoint,
    pub limits: CatchUpLimits,
}

/// A running [`Purger`]. Dropping it ends the task.
pub(super) struct Purging(pub(super) JoinHandle<()>);

impl Drop for Purging {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Purging {
    /// Whether the task has ended. While the replica runs, only a panic ends it.
    pub fn has_ended(&self) -> bool {
        self.0.is_finished()
    }

    /// Ends the task, and purges what it has kept: a closed replica has no followers.
    pub async fn finish(self, raft: &Raft, snapshots: &Snapshots) {
        drop(self);
        let snapshot = raft.metrics().borrow().snapshot;
        if let Some(target) = purge_target(snapshot.map(|id| id.index), snapshots)
            && raft.trigger().purge_log(target).await.is_ok()
        {
            // Requests are handled in order, whereas a shutdown would overtake the purge.
            let _ = raft.with_raft_state(|_| ()).await;
        }
    }
}

/// The last entry that is not needed after this snapshot.
fn purge_target(snapshot: Option<u64>, snapshots: &Snapshots) -> Option<u64> {
    snapshot?.checked_sub(KEPT_ENTRIES).max(snapshots.released_index().min(snapshot))
}

impl Purger {
    pub fn spawn(self) -> Purging {
        Purging(ReplicaRuntime::spawn_task(self.run()))
    }

    async fn run(self) {
        let mut lagging = Lagging::default();
        loop {
            let purged = self.raft.metrics().borrow().purged.map(|id| id.index);
            let target = purge_target(self.snapshots.current_index(), &self.snapshots);
            let Some(target) = target.filter(|target| purged < Some(*target)) else {
                self.snapshots.purge_due().await;
                continue;
            };
            self.log.mark_saved(target);
            let upto = self.purgeable(&mut lagging, purged.unwrap_or(0), target);
            // This is repeated until it has worked: openraft hears of a snapshot a little later.
            let heard = self.raft.metrics().borrow().snapshot.map_or(0, |id| id.index);
            if self.raft.trigger().purge_log(upto).await.is_err() {
                return;
            }
            // Appends must not fail for a purge that was ignored. It may never be repeated.
            self.point.advance(upto.min(heard));
            let _ = tokio::time::timeout(CHECK_INTERVAL, self.snapshots.purge_due()).await;
        }
    }

    /// The last entry that may be purged now.
    fn purgeable(&self, lagging: &mut Lagging, purged: u64, target: u64) -> u64 {
        let now = Instant::now();
        let mut awaited = lagging.update(&self.followers(), purged, target, now);
        let slowest = awaited.iter().map(|(member, upto)| (*upto, *member)).min();
        let Some((oldest, slowest)) = slowest else { return target };
        if self.limits.bytes_max == 0 {
            return target;
        }
        let (bytes, free_bytes) = (self.log.catch_up_bytes(), self.snapshots.files().free_bytes());
        let Some(why) = self.limits.exceeded(target - purged, bytes, free_bytes) else {
            return oldest;
        };
        tracing::info!(
            shard = %self.log.shard(),
            follower = %NodeName(slowest),
            "a follower will need a snapshot: the entries that it lacks are purged because {why}"
        );
        // One at a time, so that a dead follower does not take the log from its replacement.
        lagging.give_up(slowest, now);
        awaited.remove(&slowest);
        awaited.into_values().min().unwrap_or(target)
    }

    /// Empty unless this replica leads.
    fn followers(&self) -> Vec<Follower> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let others = metrics.replication.iter().flatten().filter(|(id, _)| **id != metrics.id);
        others
            .map(|(&member, matched)| {
                let sent = self.sent.to(member);
                Follower {
                    member,
                    has: matched.map(|id| id.index).max(sent.map(|sent| sent.index)),
                    is_fetching: sent.is_some_and(|sent| !sent.is_installed),
                }
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_kept_for_followers_that_can_use_them_until_these_stall() {
        let follower = |member, has| Follower { member, has, is_fetching: false };
        let (current, too_late, stalled, unknown, fetching, slow) = (1, 2, 3, 4, 5, 6);
        let (mut lagging, began) = (Lagging::default(), Instant::now());
        let mut awaited = |slow_has, after| {
            let followers = [
                follower(current, Some(90)),
                follower(too_late, Some(9)),
                follower(stalled, Some(10)),
                follower(unknown, None),
                Follower { is_fetching: true, ..follower(fetching, Some(50)) },
                follower(slow, Some(slow_has)),
            ];
            Vec::from_iter(lagging.update(&followers, 10, 90, began + after))
        };
        let all = [(stalled, 10), (unknown, 10), (fetching, 50), (slow, 20)];
        assert_eq!(awaited(20, Duration::ZERO), all);
        assert_eq!(awaited(20, STALL_MAX / 2), all);
        assert_eq!(awaited(21, STALL_MAX), [(fetching, 50), (slow, 21)]);
        assert_eq!(awaited(21, STALL_MAX * 2), [(fetching, 50)]);
    }

    #[test]
    fn each_limit_holds_by_itself() {
        let limits = CatchUpLimits { bytes_max: 100, free_bytes_min: 10 };
        assert_eq!(limits.exceeded(CATCH_UP_ENTRIES_MAX, 100, Some(10)), None);
        assert_eq!(limits.exceeded(CATCH_UP_ENTRIES_MAX + 1, 0, None), Some("they are too many"));
        assert_eq!(limits.exceeded(1, 101, None), Some("they exceed log.catch_up"));
        assert_eq!(limits.exceeded(1, 0, Some(9)), Some("the disk is nearly full"));
    }

    #[test]
    fn follower_that_was_given_up_is_not_waited_for_until_it_answers() {
        let (mut lagging, now) = (Lagging::default(), Instant::now());
        let follower = |has| [Follower { member: 1, has, is_fetching: false }];
        assert_eq!(lagging.update(&follower(None), 10, 20, now).len(), 1);
        lagging.give_up(1, now);
        assert!(lagging.update(&follower(None), 20, 30, now).is_empty());
        assert_eq!(lagging.update(&follower(Some(25)), 20, 30, now).len(), 1);
    }
}
