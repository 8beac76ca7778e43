//! Health of this node's disk and log.

use std::sync::Arc;
use std::time::Duration;

use tallymesh_protocol::hash::named_shards;
use tallymesh_storage::StorageError;
use tallymesh_storage::wal::Wal;

use super::LocalShards;
use crate::shard::Shard;

/// A disk that takes longer than this for one write of the log is considered hanging. Its node
/// gives up leadership, and writes that wait for the disk fail over within their own deadline.
const DISK_TIME_MAX: Duration = Duration::from_secs(3);

/// With less free disk space than this, the age of unsaved events does not trigger a snapshot: the
/// snapshot might take the space that the log needs, and the events are safe in the log.
pub(super) const SAVE_FREE_BYTES_MIN: u64 = 64 << 20;

/// What clients and operators are told while [`Wal::waits_for_room`].
pub const LOG_WAITS_FOR_ROOM: &str = "the node's disk is full, or its quota is used up: writes \
                                      continue by themselves once there is room";

/// Returns how long the current write to the log has taken, if that is long enough for the disk to
/// count as hung. A write that waits for room counts, too.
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
        if self.inner.log.waits_for_room() {
            return Err(LOG_WAITS_FOR_ROOM.to_owned());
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
        if self.inner.log.waits_for_room() {
            return false;
        }
        let options = &self.inner.options;
        options
            .disk
            .space(&options.data_dir)
            .map_or(true, |space| space.free_bytes >= SAVE_FREE_BYTES_MIN.saturating_add(bytes))
    }

    /// Names the shards whose snapshots do not fit on the disk, as text for operators. Their events
    /// are only in the log, which accepts more until it is full.
    pub fn without_room(&self) -> Option<String> {
        let lacking =
            |shard: &Arc<Shard>| Some((shard.parts.id.0, shard.parts.snapshots.lacks_room()?));
        let (shards, why): (Vec<u16>, Vec<String>) =
            self.running().iter().filter_map(lacking).unzip();
        let why = why.into_iter().next()?;
        Some(format!(
            "the disk has no room for snapshots of {}: make room, and they are written. Until \
             then events are in the log alone, and are refused once that is full ({why})",
            named_shards(&shards)
        ))
    }

    /// Whether the next snapshots will free disk space, because the current ones still refer to
    /// files of windows that were deleted.
    pub fn makes_room(&self) -> bool {
        self.running().iter().any(|shard| shard.parts.stop.get().is_none() && shard.makes_room())
    }
}
