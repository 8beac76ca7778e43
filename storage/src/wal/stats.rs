//! Statistics of the log.

use std::time::Duration;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WalStats {
    pub segments: u64,
    pub disk_bytes: u64,
    /// See [`super::Wal::held_bytes`].
    pub held_bytes: u64,
    /// Size of the requests that wait or are being written.
    pub queued_bytes: u64,
    /// Size of the recent entries in memory.
    pub cached_bytes: u64,
    pub batches: u64,
    /// Number of requests in all batches.
    pub requests: u64,
    pub last_batch_requests: u64,
    pub last_batch_bytes: u64,
    pub largest_batch_bytes: u64,
    pub written_bytes: u64,
    /// The part of that which was [carried forward](super::Wal::carry_forward).
    pub carried_bytes: u64,
    pub syncs: u64,
    pub sync_time: Duration,
    pub slowest_sync: Duration,
    pub segments_removed: u64,
    pub groups: Vec<GroupStats>,
    /// Damage that has stopped a group, known or not. No segment from there on is removed.
    pub damage: Option<String>,
    /// Why the log accepts no more requests.
    pub poisoned: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupStats {
    pub group: u16,
    /// First and last live index.
    pub entries: Option<(u64, u64)>,
    /// Size of the live entries that are not [marked as saved](super::Wal::mark_saved), in bytes.
    pub live_bytes: u64,
    /// Index of the first of these, once it is written.
    pub oldest_unsaved: Option<u64>,
    /// Size of the segments from the one with that entry on, in bytes.
    pub span_bytes: u64,
    /// Disk space, beyond [`WalStats::held_bytes`], that the saved ones keep from being freed. All
    /// groups share the same segments, so the figure for the node is the largest of these.
    pub catch_up_bytes: u64,
    /// See [`super::Wal::set_aside`].
    pub is_set_aside: bool,
    /// Why the group was stopped at recovery.
    pub damage: Option<String>,
}

/// A group that keeps the oldest segment from being removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pin {
    pub group: u16,
    /// The group frees space only if it purges beyond this index.
    pub oldest_index: u64,
    /// See [`GroupStats::live_bytes`].
    pub live_bytes: u64,
}

/// The number of each segment, newest first, with the size of the log from there on.
#[derive(Default)]
pub(super) struct Spans(Vec<(u64, u64)>);

impl Spans {
    /// Takes the number and the size of each segment, newest first.
    pub fn new(segments: impl Iterator<Item = (u64, u64)>) -> Self {
        let mut total = 0;
        let span = |(number, bytes): (u64, u64)| {
            total += bytes;
            (number, total)
        };
        Self(segments.map(span).collect())
    }

    /// Size of this segment and all later ones.
    pub fn bytes_from(&self, segment: u64) -> u64 {
        let count = self.0.partition_point(|(number, _)| *number >= segment);
        self.0[..count].last().map_or(0, |(_, bytes)| *bytes)
    }
}
