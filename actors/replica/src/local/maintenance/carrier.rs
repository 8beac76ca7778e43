//! Moves entries that no snapshot can replace to the end of the log, so that they do not keep the
//! files of all other shards. A group has such entries if it has lost its majority, has stopped, or
//! has moved away. See `ops/adr/2027-01-02-carrying-entries-forward.md`.

use std::collections::BTreeMap;
use std::time::Duration;

use tallymesh_storage::wal::{CARRY_BYTES_MAX, GroupStats, Wal};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use crate::local::health::SAVE_FREE_BYTES_MIN;
use crate::raft::Blocking;

/// Pause before a group whose entries could not be carried is tried again.
const RETRY_AFTER: Duration = Duration::from_secs(30);
/// What each group of the node adds to the checkpoints of a new log file, generously, in bytes.
const CHECKPOINT_BYTES: u64 = 512;

pub struct Carrier {
    wal: Wal,
    blocking: Blocking,
    log_bytes_max: u64,
    /// At most one task. It returns the groups that failed.
    running: JoinSet<Vec<u16>>,
    failed_at: BTreeMap<u16, Duration>,
}

impl Carrier {
    pub fn new(wal: Wal, blocking: Blocking, log_bytes_max: u64) -> Self {
        Self { wal, blocking, log_bytes_max, running: JoinSet::new(), failed_at: BTreeMap::new() }
    }

    /// Starts to carry what is due. `applied` has the last applied entry of each running shard.
    pub fn check(
        &mut self,
        now: Duration,
        groups: &[GroupStats],
        applied: &BTreeMap<u16, u64>,
        free_bytes: u64,
    ) {
        if !self.running.is_empty() {
            if let Some(Ok(failed)) = self.running.try_join_next() {
                self.failed_at.extend(failed.into_iter().map(|group| (group, now)));
            }
            // Even if the task has ended, `groups` may not show its work yet.
            return;
        }
        self.failed_at.retain(|_, at| now.saturating_sub(*at) < RETRY_AFTER);
        let mut groups = due(groups, applied, self.log_bytes_max, free_bytes);
        groups.retain(|group| !self.failed_at.contains_key(group));
        if !groups.is_empty() {
            self.running.spawn(carry(self.wal.clone(), self.blocking, groups));
        }
    }
}

/// The groups whose entries should be carried now.
fn due(
    groups: &[GroupStats],
    applied: &BTreeMap<u16, u64>,
    log_bytes_max: u64,
    free_bytes: u64,
) -> Vec<u16> {
    let can_move = |g: &GroupStats| g.damage.is_none() && g.live_bytes <= CARRY_BYTES_MAX;
    // Groups that are set aside only move to free the disk, which is in vain unless all of them do.
    let frees_disk = groups.iter().filter(|g| g.is_set_aside).all(can_move);
    let stuck = groups.iter().filter(|g| {
        // A replica that has applied nothing reports index 0.
        let applied = applied.get(&g.group).copied().filter(|index| *index > 0);
        g.oldest_unsaved > applied && can_move(g) && (frees_disk || !g.is_set_aside)
    });
    let checkpoints = groups.len() as u64 * CHECKPOINT_BYTES;
    let bytes: u64 = stuck.clone().map(|g| g.live_bytes + checkpoints).sum();
    if free_bytes < SAVE_FREE_BYTES_MIN + bytes {
        return Vec::new();
    }
    // Copies alone must not reach this size, or groups would chase each other for ever.
    let span_bytes_max = log_bytes_max.max(bytes + bytes / 4);
    stuck.filter(|g| g.span_bytes > span_bytes_max).map(|g| g.group).collect()
}

/// Carries one group after the other, and returns those that failed.
async fn carry(wal: Wal, blocking: Blocking, groups: Vec<u16>) -> Vec<u16> {
    let mut failed = Vec::new();
    for group in groups {
        let (wal, (sender, written)) = (wal.clone(), oneshot::channel());
        let done = Box::new(move |outcome| drop(sender.send(outcome)));
        let read = blocking.run(move || wal.carry_forward(group, done)).await;
        if let Err(error) = written.await.map_or(read, |done| done.map_err(|e| e.to_string())) {
            tracing::warn!(group, error, "old log files stay: their entries could not be copied");
            failed.push(group);
        }
    }
    failed
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use bytes::Bytes;
    use tallymesh_storage::clock::SystemClock;
    use tallymesh_storage::disk::SimDisk;
    use tallymesh_storage::wal::{LogEntry, WalOptions};

    use super::*;

    const MIB: u64 = 1 << 20;
    const MAX: u64 = 128 * MIB;

    fn group(group: u16, live_mib: u64, span_mib: u64) -> GroupStats {
        GroupStats {
            group,
            entries: Some((5, 9)),
            live_bytes: live_mib * MIB,
            oldest_unsaved: Some(5),
            span_bytes: span_mib * MIB,
            catch_up_bytes: 0,
            is_set_aside: false,
            damage: None,
        }
    }

    #[test]
    fn only_old_entries_that_no_snapshot_would_replace_are_carried() {
        let groups = [
            group(0, 1, 129),
            group(1, 1, 129),
            GroupStats { oldest_unsaved: Some(0), ..group(2, 1, 129) },
            group(3, 1, 129),
            group(4, 1, 128),
            group(5, 65, 999),
            GroupStats { damage: Some(String::new()), ..group(6, 1, 129) },
        ];
        let applied = BTreeMap::from([(0, 5), (1, 4), (2, 0)]);
        assert_eq!(due(&groups, &applied, MAX, u64::MAX), [1, 2, 3]);
        assert!(due(&groups, &applied, MAX, SAVE_FREE_BYTES_MIN + MIB).is_empty(), "no room");
    }

    #[test]
    fn a_stopped_shard_is_not_carried_while_another_keeps_the_files_anyway() {
        let beside = |live_mib| {
            let stopped = |stats| GroupStats { is_set_aside: true, ..stats };
            let groups =
                [group(0, 1, 129), stopped(group(1, 1, 129)), stopped(group(2, live_mib, 129))];
            due(&groups, &BTreeMap::new(), MAX, u64::MAX)
        };
        assert_eq!((beside(64), beside(65)), (vec![0, 1, 2], vec![0]));
    }

    #[tokio::test]
    async fn a_group_that_failed_is_tried_again_after_a_pause() {
        let (disk, clock) = (Arc::new(SimDisk::new()), Arc::new(SystemClock::new()));
        let options = WalOptions { cache_bytes_max: 0, ..WalOptions::default() };
        let mut log = Wal::open(disk.clone(), clock, Path::new("/log"), options).expect("opens");
        let entry = LogEntry { index: 5, meta: Bytes::new(), body: Bytes::from(vec![1_u8; 4_000]) };
        log.wal.append(1, vec![entry], Box::new(drop));
        log.writer.step();
        disk.flip_bit(Path::new("/log/000000000001.wal"), 2_000, 0).expect("damages the entry");

        let mut carrier = Carrier::new(log.wal.clone(), Blocking::Inline, MAX);
        let mut is_carrying = |now: Duration| {
            carrier.check(now, &[group(1, 1, 129)], &BTreeMap::new(), u64::MAX);
            !carrier.running.is_empty()
        };
        for now in [Duration::ZERO, RETRY_AFTER] {
            assert!(is_carrying(now));
            while is_carrying(now) {
                tokio::task::yield_now().await;
            }
            assert!(!is_carrying(now + RETRY_AFTER - Duration::from_millis(1)));
        }
    }

    #[test]
    fn copies_alone_do_not_cause_more_copies() {
        let after = |written_mib: u64| {
            let groups = [3, 2, 1].map(|n| group(n, 50, u64::from(n) * 50 + written_mib));
            due(&groups, &BTreeMap::new(), MAX, u64::MAX)
        };
        assert!(after(37).is_empty());
        assert_eq!(after(38), [3]);
    }
}
