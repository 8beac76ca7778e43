//! The write-ahead log of a node. It stores the logs of all Raft groups on the node: one for each
//! shard, and one for the cluster's metadata. Below, a "group" is one of these logs, and an entry
//! is "live" until it is purged or truncated.
//!
//! All groups append to one sequence of segment files. One thread writes everything that is queued,
//! makes it durable for all groups with a single `fdatasync`, and then notifies the callers in
//! order. Appended entries can be read from memory at once; `done` reports when they are durable.
//!
//! **Every segment starts with a checkpoint**, which repeats the small state (vote, purge mark,
//! last index) of every group. A segment is therefore only needed while it, or one before it, has a
//! live entry, and an idle group does not retain old segments. Entries that cannot be purged can be
//! moved to a new segment ([`Wal::carry_forward`]).
//!
//! **There may be zeroes after the last record.** Small batches overwrite them, so that a sync need
//! not record a new file length. When a segment is closed, it is truncated after its last record.
//! If the process ended before that, this happens at the next startup; zeroes at the end of the
//! last segment are neither a torn write nor damage.
//!
//! **Torn write or damage?** Every record stores the offset up to which its segment had been synced
//! when the record was written. A bad record is a torn write, which was never acknowledged, if it
//! is in the last segment and no later record shows that its offset had been synced; the log is
//! truncated there. Otherwise it is damage. After a second without work, and at a clean close, a
//! checkpoint is written that marks the last batch as synced too. Until then a flipped bit in the
//! last batch cannot be distinguished from a torn write, which only matters if the machine also
//! loses power, or the bit flips at rest, within that second.
//!
//! **Damage stops only the groups that it affects.** The records of a group are numbered, and
//! checkpoints repeat the numbers, so it is known which groups lost records in a damaged area.
//! Those groups return [`StorageError::Damaged`] from then on, and so does any group that cannot be
//! proved complete. A group that has no live entries at a later checkpoint is restored from that
//! checkpoint. A group continues at the next start if its damaged or missing file was put back.
//! Without its newest segment, the log does not open at all. [`LogRemains`] reads what is left.
//!
//! **If the writer panics**, another one replaces it and reads the files as after a crash
//! ([`Wal::read_again`]). All pending requests get an error.
//!
//! **If the disk is full, or a file cannot be opened now**, the writer's thread keeps trying
//! ([`Wal::obstacle`]). Requests stay pending meanwhile.
//!
//! **If another program deletes segments**, they are written again ([`Wal::guard_with`]). If that
//! is not possible for the open one, it is a failed write.
//!
//! **Any other failed write is final, and so is every failed sync.** Every pending and later
//! request fails, and nothing is retried, because data that is readable after a failed sync may not
//! be on the disk. For the same reason the last segment is rewritten at the next startup, unless a
//! checkpoint covers it.

mod format;
mod guarded;
mod obstacles;
mod on_disk;
mod recover;
mod segment;
mod shared;
mod stats;
#[cfg(test)]
mod tests;
mod writer;

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::clock::Clock;
use crate::disk::Disk;
use crate::guards::Guards;
use crate::{Obstacle, StorageError};
use guarded::GuardedSegments;
use shared::Shared;
use shared::request::Op;

pub use recover::remains::LogRemains;
pub use recover::{Recovered, TornTail};
pub use stats::{GroupStats, Pin, WalStats};
pub use writer::WalWriter;
pub use writer::runner::WalThread;

/// Maximum size of a record (an entry with its header), in bytes.
pub const RECORD_BYTES_MAX: usize = 64 << 20;
/// Maximum size of a vote, a purge mark or a meta value, in bytes. It is small because every
/// segment repeats these for every group.
pub const SMALL_BYTES_MAX: usize = 4 << 10;
/// Maximum size of the entries that [`Wal::carry_forward`] moves, in bytes. They are in memory
/// twice, and all groups wait while they are written.
pub const CARRY_BYTES_MAX: u64 = 64 << 20;
/// Upper limit of [`WalOptions::segment_bytes`]. Offsets have 32 bits.
pub const SEGMENT_BYTES_MAX: u64 = 1 << 30;
/// Age at which a segment is closed although it is not full. On a quiet node it would otherwise
/// keep deleted and expired events for years.
const SEGMENT_AGE_MAX: Duration = Duration::from_hours(12);
/// Idle time after which the last batch is marked as synced.
pub const MARK_AFTER_IDLE: Duration = Duration::from_secs(1);

const _: () = assert!(SEGMENT_BYTES_MAX as usize + RECORD_BYTES_MAX < u32::MAX as usize);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalOptions {
    /// A segment is closed when the next record would make it longer than this, in bytes.
    pub segment_bytes: u64,
    /// Maximum size of a batch, in bytes. A batch is written with one sync, and always has at least
    /// one request.
    pub batch_bytes_max: usize,
    /// Maximum total size of the queued requests, in bytes; further requests are refused. This is
    /// only a backstop, because callers hold permits for the data they append.
    pub queue_bytes_max: usize,
    /// Memory for recent entries, in bytes. If it is less than one batch, entries are evidently not
    /// read back, so they do not stay in the page cache either.
    pub cache_bytes_max: usize,
    /// Number of zero bytes to write ahead when a batch is at most an eighth of this size; 0
    /// disables this. A sync takes half the time if the file does not grow, and the sync is most of
    /// the cost of a small batch.
    pub ahead_bytes: usize,
}

impl Default for WalOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 16 << 20,
            batch_bytes_max: 8 << 20,
            queue_bytes_max: 256 << 20,
            cache_bytes_max: 64 << 20,
            ahead_bytes: 512 << 10,
        }
    }
}

/// An entry of a group's log. The body is 16-aligned when it is read back. The meta holds a few
/// bytes of the caller's own data, such as the log id and kind.
#[derive(Clone, PartialEq, Eq)]
pub struct LogEntry {
    pub index: u64,
    pub meta: Bytes,
    pub body: Bytes,
}

impl std::fmt::Debug for LogEntry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "LogEntry({}: {} + {} bytes)", self.index, self.meta.len(), self.body.len())
    }
}

/// The state of a group, including requests that are not durable yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupState {
    /// First and last index of the existing entries.
    pub entries: Option<(u64, u64)>,
    /// The index up to which entries were purged, with the meta that was passed to that purge.
    pub purged: Option<(u64, Bytes)>,
    pub vote: Option<Bytes>,
    pub meta: Option<Bytes>,
}

/// A callback that is called exactly once and must not block. `Ok` is delivered on the writer's
/// thread, after the sync that made this request and all earlier ones of its group durable. A
/// refusal is delivered before the call that made the request returns.
pub type Done = Box<dyn FnOnce(Result<(), StorageError>) + Send>;

/// Result of [`Wal::open`]: the handle, the writer that the caller has to run
/// ([`WalThread::spawn`], or [`WalWriter::step`] in simulations), and a report of what was found.
pub struct Opened {
    pub wal: Wal,
    pub writer: WalWriter,
    pub recovered: Recovered,
}

/// Handle of the log. It is cheap to clone, and all clones are the same log. Requests of one group
/// take effect in the order of the calls.
#[derive(Clone)]
pub struct Wal {
    shared: Arc<Shared>,
}

impl Wal {
    /// Opens the log in `dir` and recovers its content. `dir` is created if it is missing. The
    /// caller must hold the lock of the data directory.
    ///
    /// # Errors
    /// I/O errors, or a format version that this build does not know. `Damaged` if the newest
    /// segment is missing. Other damage is reported in [`Recovered`], and requests to the affected
    /// groups fail.
    pub fn open(
        disk: Arc<dyn Disk>,
        clock: Arc<dyn Clock>,
        dir: &Path,
        options: WalOptions,
    ) -> Result<Opened, StorageError> {
        if options.segment_bytes > SEGMENT_BYTES_MAX {
            return Err(StorageError::Invalid(format!(
                "segment_bytes is {}, at most {SEGMENT_BYTES_MAX}",
                options.segment_bytes
            )));
        }
        recover::open(disk, clock, dir, options)
    }

    /// Has the segments guarded from the next request on, or after a second without one.
    pub fn guard_with(&self, guards: &Arc<Guards>) {
        let (disk, dir, _) = self.shared.place();
        if let Some(guarded) = guards.of_dir(&dir) {
            self.shared.guarded.get_or_init(|| GuardedSegments::new(disk, dir, guarded));
        }
    }

    /// Writes the segments again that another program has deleted, except the one that the writer
    /// appends to. What stays missing is in [`Guards::warnings`]. This call blocks.
    pub fn put_back_deleted(&self) {
        self.shared.guarded.get().inspect(|guarded| guarded.put_back_closed());
    }

    /// Whether any of the `names` in a directory is that of a segment.
    pub fn has_segments(names: &[String]) -> bool {
        !segment::numbers(names).is_empty()
    }

    /// Reports that the writer panicked. Pending requests fail, and new ones are refused until
    /// [`Wal::read_again`]. Has no effect on a log that had failed before.
    pub fn lose_writer(&self) {
        self.shared.lose();
    }

    /// Recovers from a panic of the writer: reads the files again, as after a crash, and returns a
    /// new writer. A request that failed with the old writer may nevertheless be in the files, so
    /// its sender must check the log before continuing. Until this returns, every request fails
    /// with [`StorageError::WriterLost`].
    ///
    /// # Errors
    /// As [`Wal::open`]. Also fails if the log failed for a reason other than a panic; the process
    /// must then be restarted before the log is read again.
    pub fn read_again(&self, clock: Arc<dyn Clock>) -> Result<WalWriter, StorageError> {
        recover::open_again(&self.shared, clock)
    }

    /// Whether the writer panicked and has not been replaced yet.
    pub fn has_lost_writer(&self) -> bool {
        self.shared.is_lost()
    }

    /// What the writer waits for, such as a full disk. Requests are still queued, but none
    /// completes, so callers should hold back theirs. It is cheap enough for every request.
    pub fn obstacle(&self) -> Option<Obstacle> {
        self.shared.obstacle.get()
    }

    /// From now on an obstacle stops the log, like any other failed write. This is for shutdown,
    /// which would otherwise wait for pending requests until somebody removes it.
    pub fn stop_waiting(&self) {
        self.shared.stop_waiting();
    }

    /// Appends entries. They must continue the log of the group without a gap; the very first may
    /// have any index. They can be read when this returns.
    ///
    /// Besides I/O errors `done` gets: `Damaged` if the group was stopped at recovery,
    /// `Overloaded`, `Poisoned` after any earlier failure, `Invalid` for a gap or an oversized
    /// entry. The same holds for the other requests below.
    pub fn append(&self, group: u16, entries: Vec<LogEntry>, done: Done) {
        self.shared.submit(group, Op::Append(entries), done);
    }

    /// Removes the entries from `from_index` on.
    pub fn truncate(&self, group: u16, from_index: u64, done: Done) {
        self.shared.submit(group, Op::Truncate { from: from_index }, done);
    }

    /// Removes the entries up to `upto_index`, which may be beyond the last one; the log then
    /// continues after it. The caller must have a durable snapshot that covers the removed entries.
    pub fn purge(&self, group: u16, upto_index: u64, meta: Bytes, done: Done) {
        self.shared.submit(group, Op::Purge { upto: upto_index, meta }, done);
    }

    /// Removes all entries and the record of the last purge, so that the log can begin again at any
    /// index. The vote and the metadata are kept.
    pub fn forget(&self, group: u16, done: Done) {
        self.shared.submit(group, Op::Forget, done);
    }

    /// Writes the entries that are not [marked as saved](Wal::mark_saved) again, into a new
    /// segment, so that they no longer keep older ones. The content of the group stays the same,
    /// also if the power fails meanwhile. This call blocks while it reads them.
    ///
    /// It has no effect if entries of the group are added or removed at the same time. Besides the
    /// errors of [`Wal::read`] and [`Wal::append`], `done` gets `Invalid` for more than
    /// [`CARRY_BYTES_MAX`].
    pub fn carry_forward(&self, group: u16, done: Done) {
        match self.shared.read_to_carry(group) {
            Ok(op) => self.shared.submit(group, op, done),
            Err(error) => done(Err(error)),
        }
    }

    pub fn vote(&self, group: u16, vote: Bytes, done: Done) {
        self.shared.submit(group, Op::Vote(vote), done);
    }

    /// Stores other small data that the group needs after a restart. It replaces the previous
    /// value.
    pub fn meta(&self, group: u16, meta: Bytes, done: Done) {
        self.shared.submit(group, Op::Meta(meta), done);
    }

    /// Reads the existing entries of a range.
    ///
    /// # Errors
    /// I/O errors, or `Damaged`, also if an entry differs from what was written.
    pub fn read(&self, group: u16, range: Range<u64>) -> Result<Vec<LogEntry>, StorageError> {
        self.read_up_to(group, range, usize::MAX)
    }

    /// Like [`Wal::read`], but returns at most `bytes_max` bytes, and at least one entry.
    ///
    /// # Errors
    /// As [`Wal::read`].
    pub fn read_up_to(
        &self,
        group: u16,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, StorageError> {
        self.shared.read(group, range, bytes_max, false)
    }

    /// Like [`Wal::read_up_to`], but always reads from disk, to check that the entries are intact.
    ///
    /// # Errors
    /// As [`Wal::read`].
    pub fn read_back(
        &self,
        group: u16,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, StorageError> {
        self.shared.read(group, range, bytes_max, true)
    }

    /// Returns the state of a group, including requests that are not durable yet.
    ///
    /// # Errors
    /// `Damaged` if the group was stopped at recovery.
    pub fn state(&self, group: u16) -> Result<GroupState, StorageError> {
        self.shared.group_state(group)
    }

    /// Size of the log from the oldest entry that an active group still needs, in bytes. It is
    /// cheap enough to be checked for every request. What only damaged groups and those [set
    /// aside](Wal::set_aside) need is not included, because the other groups cannot free it.
    pub fn held_bytes(&self) -> u64 {
        self.shared.held_bytes()
    }

    /// How long the writer has been busy with its current batch. This detects a disk that hangs,
    /// which neither fails nor completes. `now` must come from the clock that the log was opened
    /// with.
    pub fn at_work_for(&self, now: Duration) -> Duration {
        self.shared.at_work_for(now)
    }

    /// When the latest sync began and ended, by the clock of the log. Empty before the first.
    pub fn last_sync(&self) -> Range<Duration> {
        self.shared.last_sync()
    }

    /// Marks a group as stopped. It writes no more snapshots, so it must not count towards
    /// [`Wal::held_bytes`], but its entries are kept for repair. None of them counts as saved,
    /// because nobody will purge them.
    pub fn set_aside(&self, group: u16) {
        if self.shared.set_aside(group) {
            self.update_sizes(group);
        }
    }

    /// Reverses [`Wal::set_aside`].
    pub fn take_up(&self, group: u16) {
        self.shared.take_up(group);
    }

    /// Records that a snapshot includes the entries up to `upto`. They can be read until they are
    /// purged, but no longer count towards [`Wal::held_bytes`], because another snapshot would not
    /// free them. This is not written to disk.
    pub fn mark_saved(&self, group: u16, upto: u64) {
        if self.shared.mark_saved(group, upto) {
            self.update_sizes(group);
        }
    }

    /// Queues an empty request: the writer updates the sizes after each, and a full log gets no
    /// others.
    fn update_sizes(&self, group: u16) {
        self.append(group, Vec::new(), Box::new(drop));
    }

    pub fn stats(&self) -> WalStats {
        self.shared.stats()
    }

    /// The active groups whose entries keep the oldest segment from being removed. Empty if they
    /// only need the open one.
    pub fn pinned_by(&self) -> Vec<Pin> {
        self.shared.pinned_by()
    }

    /// Sets a hook that is called after every queued request. It tells a simulated runner when to
    /// call [`WalWriter::step`].
    pub fn on_work(&self, hook: Box<dyn Fn() + Send + Sync>) {
        self.shared.on_work(hook);
    }
}

/// Describes synced data that no longer matches what was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    pub path: PathBuf,
    pub offset: u64,
    pub detail: String,
    /// The groups that were stopped because of it.
    pub groups: Vec<u16>,
    /// Whether unknown groups are stopped too, because all their records may have been in the
    /// damaged area.
    pub stops_unknown_groups: bool,
    segment: u64,
}

impl Damage {
    pub fn error(&self) -> StorageError {
        StorageError::damaged(&self.path, self.offset, self.detail.clone())
    }
}
