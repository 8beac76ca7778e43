//! Health of this node's disk and log.

use std::sync::Arc;
use std::time::Duration;

use tallymesh_protocol::hash::named_shards;
use tallymesh_protocol::limits::SHARDS_MAX;
use tallymesh_storage::wal::Wal;
use tallymesh_storage::{Obstacle, StorageError};

use super::LocalShards;
use crate::shard::Shard;

/// A disk that takes longer than this for one write of the log is considered hanging. Its node
/// gives up leadership, and writes that wait for the disk fail over within their own deadline.
const DISK_TIME_MAX: Duration = Duration::from_secs(3);

/// With less free disk space than this, the age of unsaved events does not trigger a snapshot: the
/// snapshot might take the space that the log needs, and the events are safe in the log.
pub(super) const SAVE_FREE_BYTES_MIN: u64 = 64 << 20;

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
             snapshot of {whose}; if that lasts, check the disk and that a majority of replicas runs"
        ))
    }

    /// Whether the next snapshots will free disk space, because the current ones still refer to
    /// files of windows that were deleted.
    pub fn makes_room(&self) -> bool {
        self.running().iter().any(|shard| shard.parts.stop.get().is_none() && shard.makes_room())
    }
}
