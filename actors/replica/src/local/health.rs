//! Health of this node's disk and log.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tallymesh_protocol::hash::named_shards;
use tallymesh_protocol::limits::SHARDS_MAX;
use tallymesh_storage::wal::{Wal, WalStats};
use tallymesh_storage::{Obstacle, StorageError};

use super::LocalShards;
use crate::DISK_TIME_MAX;
use crate::shard::Shard;

/// An older sync says nothing about the disk. On a quiet node, one that stalled would otherwise
/// delay elections minutes later. This is longer than candidates wait on the slowest disks.
const SYNC_AGE_MAX: Duration = Duration::from_secs(40);

/// With less free disk space than this, the age of unsaved events does not trigger a snapshot: the
/// snapshot might take the space that the log needs, and the events are safe in the log.
pub const SAVE_FREE_BYTES_MIN: u64 = 64 << 20;

/// What clients and operators are told while there is a [`Wal::obstacle`].
pub fn log_waits(obstacle: Obstacle) -> String {
    let until = if obstacle == Obstacle::DiskFull { "there is room" } else { "that changes" };
    format!("{obstacle}: writes continue by themselves once {until}")
}

/// Returns how long the current write to the log has taken, if that is long enough for the disk to
/// count as hung. A write that waits at an obstacle counts, too.
pub fn disk_hangs_for(log: &Wal, now: Duration) -> Option<Duration> {
    Some(log.at_work_for(now)).filter(|time| *time >= DISK_TIME_MAX)
}

impl LocalShards {
    /// How long the disk has been busy with its current write of the log.
    pub fn log_at_work_for(&self) -> Duration {
        self.inner.log.at_work_for(self.inner.options.clock.monotonic())
    }

    /// How long a write of the log takes at present, going by the latest sync and the current write.
    pub fn sync_time(&self) -> Duration {
        let now = self.inner.options.clock.monotonic();
        length_if_recent(self.inner.log.last_sync(), now).max(self.log_at_work_for())
    }

    /// Whether the disk hangs, so that this node should lead no shard.
    pub fn disk_hangs(&self) -> bool {
        disk_hangs_for(&self.inner.log, self.inner.options.clock.monotonic()).is_some()
    }

    /// Checks that this node can write to its log.
    ///
    /// # Errors
    /// Fails with a message for operators if it cannot.
    pub fn log_works(&self) -> Result<(), String> {
        if self.inner.log.has_lost_writer() {
            return Err(StorageError::WriterLost.to_string());
        }
        if let Some(reason) = self.log_stats().poisoned {
            return Err(format!("the log stopped, and needs a restart of the node: {reason}"));
        }
        if let Some(obstacle) = self.inner.log.obstacle() {
            return Err(log_waits(obstacle));
        }
        match disk_hangs_for(&self.inner.log, self.inner.options.clock.monotonic()) {
            Some(time) => Err(format!(
                "the disk hangs: it has been at one write of the log for {} s",
                time.as_secs()
            )),
            None => Ok(()),
        }
    }

    /// Whether the disk has space for a snapshot and for `bytes` more. If not, windows must not be
    /// moved to files: a log entry that does not fit holds up all shards until there is room.
    pub fn has_room_for(&self, bytes: u64) -> bool {
        // The free space does not show a quota.
        if self.inner.log.obstacle().is_some() {
            return false;
        }
        let options = &self.inner.options;
        options
            .disk
            .space(&options.data_dir)
            .map_or(true, |space| space.free_bytes >= SAVE_FREE_BYTES_MIN.saturating_add(bytes))
    }

    /// Names the shards whose snapshots cannot be written, as text for operators. Their events are
    /// only in the log, which accepts more until it is full.
    pub fn postponed_snapshots(&self) -> Option<String> {
        let postponed =
            |shard: &Arc<Shard>| Some((shard.parts.id.0, shard.parts.snapshots.obstacle()?));
        let (shards, why): (Vec<_>, Vec<_>) = self.running().iter().filter_map(postponed).unzip();
        let ((obstacle, why), shards) = (why.into_iter().next()?, named_shards(&shards));
        let what = match obstacle {
            Obstacle::DiskFull => format!(
                "the disk has no room for snapshots of {shards}: make room, and they are written"
            ),
            other => format!("{other}: snapshots of {shards} are written once that changes"),
        };
        Some(format!(
            "{what}. Until then events are in the log alone, and are refused once that is full \
             ({why})"
        ))
    }

    /// Says what keeps the log full, as text for operators.
    pub fn full_log_warning(&self) -> Option<String> {
        let is_full = self.inner.log_space.is_full();
        let pins = is_full.then(|| self.inner.log.pinned_by()).filter(|pins| !pins.is_empty())?;
        let groups = pins.iter().map(|pin| pin.group);
        let shards: Vec<u16> = groups.filter(|group| usize::from(*group) < SHARDS_MAX).collect();
        let whose =
            if shards.is_empty() { "the metadata".to_owned() } else { named_shards(&shards) };
        Some(format!(
            "the log is full, so the shards that this node leads refuse events. It waits for a \
             snapshot of {whose}; if that lasts, check the disk and that a majority of replicas \
             runs, or raise log.max"
        ))
    }

    /// Says what makes the log grow beyond its limit, as text for operators.
    pub fn growing_log_warning(&self) -> Option<String> {
        growing_log(&self.log_stats(), self.inner.options.log_bytes_max)
    }

    /// Whether the next snapshots will free disk space, because the current ones still refer to
    /// files of windows that were deleted.
    pub fn makes_room(&self) -> bool {
        self.running().iter().any(|shard| shard.parts.stop.get().is_none() && shard.makes_room())
    }
}

fn length_if_recent(sync: Range<Duration>, now: Duration) -> Duration {
    let is_recent = now.saturating_sub(sync.end) <= SYNC_AGE_MAX;
    if is_recent { sync.end.saturating_sub(sync.start) } else { Duration::ZERO }
}

fn growing_log(stats: &WalStats, log_bytes_max: u64) -> Option<String> {
    // Entries that can be carried forward have moved long before this.
    let bytes_max = log_bytes_max.saturating_mul(2);
    let pins = stats.groups.iter().filter(|g| g.is_set_aside && g.span_bytes > bytes_max);
    let shards: Vec<u16> = pins.map(|g| g.group).collect();
    let why = match &stats.damage {
        Some(damage) if stats.disk_bytes > bytes_max => format!(
            "its files are kept for repair ({damage}). A single node needs `tallymesh salvage`, \
             and a node of a fleet an empty directory"
        ),
        _ if shards.is_empty() => return None,
        _ => format!(
            "its files are kept for {} (stopped or moved away). Repair what has stopped",
            named_shards(&shards)
        ),
    };
    Some(format!(
        "the log has grown to {} MiB and may fill the disk, because {why}. Delete nothing, and \
         read ops/damaged-files.md first",
        stats.disk_bytes >> 20
    ))
}

#[cfg(test)]
mod tests {
    use tallymesh_storage::wal::GroupStats;

    use super::*;

    #[test]
    fn a_sync_that_stalled_is_forgotten_but_not_during_an_election() {
        let seconds = Duration::from_secs;
        let at = |now| length_if_recent(seconds(100)..seconds(103), seconds(now));
        assert_eq!([at(103), at(139), at(163)], [seconds(3), seconds(3), Duration::ZERO]);
    }

    #[test]
    fn a_long_log_is_only_blamed_on_damage_or_on_stopped_shards_with_old_entries() {
        let group = |group, is_set_aside, span_bytes| GroupStats {
            group,
            entries: Some((1, 1)),
            live_bytes: 1,
            oldest_unsaved: Some(1),
            span_bytes,
            catch_up_bytes: 0,
            is_set_aside,
            damage: None,
        };
        let groups = vec![group(0, false, 300), group(1, true, 200), group(2, true, 201)];
        let mut stats = WalStats { disk_bytes: 300, groups, ..WalStats::default() };
        assert!(growing_log(&stats, 100).expect("warns").contains("kept for shard 2 "));
        assert_eq!(growing_log(&stats, 101), None);
        stats.damage = Some("7.wal".to_owned());
        assert!(growing_log(&stats, 101).expect("warns").contains("7.wal"));
        assert_eq!(growing_log(&stats, 150), None);
    }
}
