//! Decides which shards write a snapshot, so that the log can be truncated.

use std::collections::BTreeMap;
use std::time::Duration;

use tallymesh_protocol::hash::ShardId;

/// Number of snapshots written at the same time. More would compete with the log for the disk.
const SNAPSHOTS_AT_ONCE: usize = 2;
/// While the log grows from 1.25 to 1.5 times its limit, that number rises to this one. More
/// snapshots only slow appends down, whereas a full log stops them.
const SNAPSHOTS_AT_ONCE_MAX: usize = 6;
/// A requested snapshot that has not been written after this time is requested again.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);
/// A shard writes a snapshot when it holds more than the log's limit divided by this number. So
/// idle shards do not force a busy shard to write more often, and it still restarts quickly.
const ONE_SHARD_SHARE: u64 = 4;

/// When the unsaved log entries of all shards exceed this many eighths of the log's size limit, the
/// shards with the largest share write snapshots. That way shards take turns, and the amount of
/// unsaved data stays about the same. If all wrote at once, memory use would swing up and down.
const ALL_SHARDS_EIGHTHS: u64 = 3;

/// Maximum time until new events are in a snapshot, however few they are. Events that are only in
/// the log have to be replayed at the next start. Removed values of profiles stay in files as long.
const UNSAVED_AGE_MAX: Duration = Duration::from_secs(5 * 60);

/// Shortest and longest time between two checks of the log.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(25);
const CHECK_INTERVAL_MAX: Duration = Duration::from_millis(200);
/// The log is checked more often if it grows by more than this between two checks, in bytes.
const CHECK_GROWTH_BYTES_MAX: u64 = 8 << 20;

/// Decides how often the log is checked. A check starts only a few snapshots, so at a fixed pace
/// they would fall behind a fast log: their events would pile up in memory, and in the end appends
/// would be refused.
pub struct CheckPace {
    interval: Duration,
    written_bytes: u64,
}

impl Default for CheckPace {
    fn default() -> Self {
        Self { interval: CHECK_INTERVAL_MAX, written_bytes: 0 }
    }
}

impl CheckPace {
    /// Time until the next check.
    pub fn interval(&self) -> Duration {
        self.interval
    }

    /// Records a check. `written_bytes` is all that was written to the log so far. `is_urgent`
    /// is [`SnapshotScheduler::is_urgent`]: a full log does not grow, but needs checks the most.
    pub fn note(&mut self, written_bytes: u64, is_urgent: bool) {
        let is_fast = written_bytes.saturating_sub(self.written_bytes) > CHECK_GROWTH_BYTES_MAX;
        let interval = if is_fast { self.interval / 2 } else { self.interval * 2 };
        let longest = if is_urgent { CHECK_INTERVAL_MIN } else { CHECK_INTERVAL_MAX };
        self.interval = interval.clamp(CHECK_INTERVAL_MIN, longest);
        self.written_bytes = written_bytes;
    }
}

/// How much of the log a shard still needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogUsage {
    pub shard: ShardId,
    /// Size of the log after the shard's last snapshot, in bytes.
    pub live_bytes: u64,
    /// Whether there are entries that the last snapshot does not include.
    pub is_behind: bool,
    /// Whether a snapshot is due after [`UNSAVED_AGE_MAX`]: the last one lacks events or removals
    /// from profiles, or the shard keeps an old log file, which may have deleted events of any shard.
    pub is_due_soon: bool,
    /// Whether a snapshot is due however short the log is: the last one was postponed, or refers
    /// to files that are no longer needed.
    pub is_due: bool,
    /// Whether the shard should only write a snapshot if the log is over its limit.
    pub is_deferred: bool,
    pub snapshot_index: u64,
    /// Whether the shard keeps the oldest log file from being deleted.
    pub pins_oldest: bool,
}

pub struct SnapshotScheduler {
    log_bytes_max: u64,
    /// Whether the disk may lack room for many snapshots at once, which would then all fail.
    pub is_disk_tight: bool,
    /// Requested snapshots: the time of the request, and the index of the last snapshot at that
    /// time.
    requested: BTreeMap<ShardId, (Duration, u64)>,
    /// Shards with changes that are in no snapshot: since when, and the index of the last snapshot
    /// at that time.
    unsaved: BTreeMap<ShardId, (Duration, u64)>,
}

impl SnapshotScheduler {
    pub fn new(log_bytes_max: u64) -> Self {
        Self {
            log_bytes_max,
            is_disk_tight: false,
            requested: BTreeMap::new(),
            unsaved: BTreeMap::new(),
        }
    }

    /// Whether the log is over its limit and snapshots are under way, so that the next ones should
    /// begin as soon as these end.
    pub fn is_urgent(&self, held_bytes: u64) -> bool {
        held_bytes > self.log_bytes_max && !self.requested.is_empty()
    }

    fn at_once(&self, held_bytes: u64) -> usize {
        let sixteenths = held_bytes / (self.log_bytes_max / 16).max(1);
        let more = if self.is_disk_tight { 0 } else { sixteenths.saturating_sub(20) as usize };
        SNAPSHOTS_AT_ONCE.saturating_add(more).min(SNAPSHOTS_AT_ONCE_MAX)
    }

    /// Returns the shards that should write a snapshot now. `held_bytes` is the part of the log
    /// that could be deleted if all shards wrote one.
    pub fn plan(&mut self, now: Duration, held_bytes: u64, usages: &[LogUsage]) -> Vec<ShardId> {
        self.requested.retain(|shard, (since, index)| {
            let usage = usages.iter().find(|h| h.shard == *shard);
            usage.is_some_and(|h| h.snapshot_index == *index)
                && now.saturating_sub(*since) < SNAPSHOT_TIMEOUT
        });
        self.unsaved.retain(|shard, (_, index)| {
            usages.iter().any(|h| h.shard == *shard && h.is_due_soon && h.snapshot_index == *index)
        });
        for usage in usages.iter().filter(|h| h.is_due_soon) {
            self.unsaved.entry(usage.shard).or_insert((now, usage.snapshot_index));
        }
        let is_old = |shard: &ShardId| {
            self.unsaved
                .get(shard)
                .is_some_and(|(since, _)| now.saturating_sub(*since) >= UNSAVED_AGE_MAX)
        };
        let over = held_bytes > self.log_bytes_max;
        let mut wanted: Vec<&LogUsage> = usages
            .iter()
            .filter(|h| h.is_behind && !self.requested.contains_key(&h.shard))
            .filter(|h| over || !h.is_deferred)
            .collect();
        // Excludes shards that are already writing a snapshot.
        let mut unsaved: u64 = wanted.iter().map(|h| h.live_bytes).sum();
        wanted.sort_by_key(|h| (u64::MAX - h.live_bytes, h.shard));
        wanted.retain(|h| {
            let too_much = unsaved > self.log_bytes_max / 8 * ALL_SHARDS_EIGHTHS;
            unsaved -= if too_much { h.live_bytes } else { 0 };
            over || too_much
                || h.is_due
                || is_old(&h.shard)
                || h.live_bytes > self.log_bytes_max / ONE_SHARD_SHARE
        });
        // Log files are deleted oldest first. So shards that need the oldest file go first, and
        // among them those with the most unsaved log data.
        wanted.sort_by_key(|h| (!h.pins_oldest, u64::MAX - h.live_bytes, h.shard));
        wanted.truncate(self.at_once(held_bytes).saturating_sub(self.requested.len()));
        for usage in &wanted {
            self.requested.insert(usage.shard, (now, usage.snapshot_index));
        }
        wanted.into_iter().map(|h| h.shard).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: u64 = 1_000;

    fn usage(shard: u16, live_bytes: u64, pins_oldest: bool) -> LogUsage {
        LogUsage {
            shard: ShardId(shard),
            live_bytes,
            is_behind: live_bytes > 0,
            is_due_soon: false,
            is_due: false,
            is_deferred: false,
            snapshot_index: 0,
            pins_oldest,
        }
    }

    fn at(s: u64) -> Duration {
        Duration::from_secs(s)
    }

    #[test]
    fn nothing_is_written_while_the_log_is_small() {
        assert!(
            SnapshotScheduler::new(MAX)
                .plan(at(0), MAX, &[usage(0, 175, true), usage(1, 200, true)])
                .is_empty()
        );
    }

    #[test]
    fn the_log_is_checked_more_often_only_while_it_grows_fast() {
        let (mut pace, mut written_bytes) = (CheckPace::default(), 0);
        let mut checks_in_ten_seconds = |bytes_per_ms: u64| {
            let (mut time, mut checks) = (Duration::ZERO, 0);
            while time < at(10) {
                time += pace.interval();
                written_bytes += bytes_per_ms * pace.interval().as_millis() as u64;
                pace.note(written_bytes, false);
                checks += 1;
            }
            checks
        };
        assert_eq!(checks_in_ten_seconds(30_000), 50);
        assert!((120..=140).contains(&checks_in_ten_seconds(130_000)));
        assert!((380..=400).contains(&checks_in_ten_seconds(10_000_000)));
        assert!(checks_in_ten_seconds(0) <= 53);
    }

    #[test]
    fn a_full_log_is_checked_often_while_snapshots_can_help() {
        let (mut scheduler, mut pace) = (SnapshotScheduler::new(MAX), CheckPace::default());
        let mut interval = |usages: &[LogUsage]| {
            for _ in 0..5 {
                scheduler.plan(at(0), 2 * MAX, usages);
                pace.note(0, scheduler.is_urgent(2 * MAX));
            }
            pace.interval()
        };
        assert_eq!(interval(&[usage(0, MAX, true)]), CHECK_INTERVAL_MIN);
        assert_eq!(interval(&[]), CHECK_INTERVAL_MAX);
    }

    #[test]
    fn the_fuller_the_log_the_more_snapshots_are_written_at_once() {
        let usages: Vec<_> = (0..16).map(|shard| usage(shard, MAX / 16, true)).collect();
        let started = |held| SnapshotScheduler::new(MAX).plan(at(0), held, &usages).len();
        assert_eq!([MAX * 10 / 8, MAX * 11 / 8, 9 * MAX].map(started), [2, 4, 6]);
        let mut tight = SnapshotScheduler { is_disk_tight: true, ..SnapshotScheduler::new(MAX) };
        assert_eq!(tight.plan(at(0), 9 * MAX, &usages).len(), 2);
    }

    #[test]
    fn a_few_events_are_saved_once_they_are_old() {
        let mut scheduler = SnapshotScheduler::new(MAX);
        let mut few = LogUsage { is_due_soon: true, ..usage(0, 1, false) };
        let age = UNSAVED_AGE_MAX.as_secs();
        assert!(
            scheduler.plan(at(10), 1, &[few]).is_empty()
                && scheduler.plan(at(age + 9), 1, &[few]).is_empty()
        );
        assert_eq!(scheduler.plan(at(age + 10), 1, &[few]), [ShardId(0)]);
        few.snapshot_index = 7;
        assert!(scheduler.plan(at(age + 11), 1, &[few]).is_empty(), "what came meanwhile is young");
        few.is_due_soon = false;
        assert!(
            scheduler.plan(at(3 * age), 1, &[few]).is_empty(),
            "ticks alone are worth no snapshot"
        );
    }

    #[test]
    fn deleted_windows_free_their_disk_space_at_once() {
        let evicted = LogUsage { is_due: true, ..usage(1, 1, false) };
        assert_eq!(
            SnapshotScheduler::new(MAX).plan(at(0), 2, &[usage(0, 1, true), evicted]),
            [ShardId(1)]
        );
    }

    #[test]
    fn a_replica_that_is_being_rebuilt_keeps_its_log_until_that_is_too_large() {
        let rebuilt = [LogUsage { is_due: true, is_deferred: true, ..usage(0, MAX, true) }];
        let mut scheduler = SnapshotScheduler::new(MAX);
        assert!(scheduler.plan(at(0), MAX, &rebuilt).is_empty());
        assert_eq!(scheduler.plan(at(1), MAX + 1, &rebuilt), [ShardId(0)]);
    }

    #[test]
    fn shards_that_need_the_oldest_file_go_first_and_few_at_a_time() {
        let mut scheduler = SnapshotScheduler::new(MAX);
        let mut usages = [
            usage(0, 10, false),
            usage(1, 20, true),
            usage(2, 200, false),
            usage(3, 90, true),
            usage(4, 0, true),
        ];
        assert_eq!(scheduler.plan(at(0), MAX + 1, &usages), [ShardId(3), ShardId(1)]);
        assert!(scheduler.plan(at(1), MAX + 1, &usages).is_empty(), "two are at it");
        usages[3].snapshot_index = 7;
        usages[3].live_bytes = 0;
        usages[3].is_behind = false;
        assert_eq!(
            scheduler.plan(at(2), MAX + 1, &usages),
            [ShardId(2)],
            "shard 4 has nothing to save"
        );
        assert_eq!(
            scheduler.plan(at(40), MAX + 1, &usages),
            [ShardId(1), ShardId(2)],
            "lost requests are repeated"
        );
    }

    #[test]
    fn one_busy_shard_writes_a_snapshot_at_its_share_of_the_log() {
        assert_eq!(
            SnapshotScheduler::new(MAX).plan(
                at(0),
                300,
                &[usage(0, 251, false), usage(1, 5, true)]
            ),
            [ShardId(0)]
        );
    }

    #[test]
    fn equally_busy_shards_take_turns_and_unsaved_data_stays_about_constant() {
        const SHARDS: u16 = 16;
        const STEP_BYTES: u64 = 100;
        let max = 1_000 * u64::from(SHARDS) * STEP_BYTES;
        let mut scheduler = SnapshotScheduler::new(max);
        let mut usages: Vec<LogUsage> = (0..SHARDS)
            .map(|shard| LogUsage { is_behind: true, ..usage(shard, 0, false) })
            .collect();
        let (mut unsaved, mut saves) = (Vec::new(), [0u64; SHARDS as usize]);
        for step in 0..5_000 {
            // All requested snapshots have been written.
            for shard in scheduler.requested.keys().copied().collect::<Vec<_>>() {
                let written = &mut usages[usize::from(shard.0)];
                (written.live_bytes, written.snapshot_index) = (0, written.snapshot_index + 1);
            }
            usages.iter_mut().for_each(|h| h.live_bytes += STEP_BYTES);
            for shard in scheduler.plan(
                at(step),
                usages.iter().map(|h| h.live_bytes).max().unwrap_or(0) * u64::from(SHARDS),
                &usages,
            ) {
                saves[usize::from(shard.0)] += u64::from(step >= 1_000);
            }
            if step >= 1_000 {
                unsaved.push(usages.iter().map(|h| h.live_bytes).sum::<u64>());
            }
        }
        let (least, most) =
            (unsaved.iter().min().expect("steps"), unsaved.iter().max().expect("steps"));
        assert!(*most - *least <= max / 16 && *most <= max / 8 * 4, "{least} to {most} of {max}");
        // In total, the log grew by four times its limit.
        assert!(saves.iter().all(|saves| (5..=6).contains(saves)), "{saves:?}");
    }
}
