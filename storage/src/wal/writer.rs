//! Writes all queued requests, syncs once, and then calls their callbacks. The writer is
//! synchronous and has no thread of its own, so that a simulation can run it step by step.

mod put_back;
pub(super) mod runner;

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::format::{self, Kind, NO_INDEX, Place, RecordHead, record_bytes};
use super::obstacles::Waiter;
use super::on_disk::GroupOnDisk;
use super::segment::{self, Draft, OpenSegment, checkpoint};
use super::shared::request::{Op, Request};
use super::shared::{Placed, Shared, Work, Written};
use super::stats::Spans;
use super::{LogEntry, MARK_AFTER_IDLE, SEGMENT_AGE_MAX, WalOptions};
use crate::clock::Clock;
use crate::disk::{DIRECT_ALIGN, Disk, unless_missing};
use crate::{StorageError, fail_point};

/// Minimum free disk space for writing a sync mark or closing an old segment, in bytes. No caller
/// waits for these, so they can be put off.
const MARK_FREE_BYTES_MIN: u64 = 1 << 20;

/// A batch counts as small if at least this many such batches fit into the zeroes written ahead.
const AHEAD_BATCHES_MIN: usize = 8;
/// After a large batch, zeroes are written ahead again once this many small ones have followed.
const SMALL_BATCHES_MIN: usize = 8;
/// Minimum free disk space for writing zeroes ahead, in bytes. Writing ahead is only an
/// optimisation.
const AHEAD_FREE_BYTES_MIN: u64 = 64 << 20;

/// A segment that is complete.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClosedSegment {
    pub number: u64,
    pub bytes: u64,
    /// Whether the checkpoint at its beginning is damaged, or was written while a group was
    /// stopped. The segment before it is then still needed for the state of the groups.
    pub is_bare: bool,
}

/// The writer of a log. There is exactly one, and its owner has to run it.
pub struct WalWriter {
    pub(super) shared: Arc<Shared>,
    pub(super) waiter: Waiter,
    disk: Arc<dyn Disk>,
    clock: Arc<dyn Clock>,
    dir: PathBuf,
    options: WalOptions,
    groups: BTreeMap<u16, GroupOnDisk>,
    /// Completed segments, oldest first.
    closed: VecDeque<ClosedSegment>,
    number: u64,
    open: OpenSegment,
    /// When it was last looked for, by the monotonic clock. `None` until the segments are guarded.
    checked_at: Option<Duration>,
    /// When the open segment was created, by the monotonic clock.
    opened_at: Duration,
    /// End of the open segment, including the buffer that is not written yet.
    end: u32,
    synced: u32,
    /// End of the preallocated zeroes in the open segment.
    ahead: u32,
    /// Offset of the first record after the checkpoint of the open segment.
    start: u32,
    /// The records that are not written yet, after `padding` bytes; see [`Self::align_buffer`].
    buffer: Vec<u8>,
    padding: usize,
    /// Number of small batches since the last large one.
    small_batches: usize,
    /// Whether the last record is a checkpoint.
    is_marked: bool,
    /// Whether a segment may have become unnecessary.
    may_remove: bool,
    /// Set after a failed write or sync. Nothing more may be written then, because a later record
    /// would declare the failed part as synced.
    has_failed: bool,
}

/// The state that recovery passes to the writer.
pub(super) struct WriterParts {
    pub shared: Arc<Shared>,
    pub disk: Arc<dyn Disk>,
    pub clock: Arc<dyn Clock>,
    pub dir: PathBuf,
    pub options: WalOptions,
    pub groups: BTreeMap<u16, GroupOnDisk>,
    pub closed: VecDeque<ClosedSegment>,
    pub number: u64,
}

impl WalWriter {
    /// Creates the writer and a new segment.
    pub(super) fn new(parts: WriterParts) -> Result<Self, StorageError> {
        let WriterParts { shared, disk, clock, dir, options, groups, closed, number } = parts;
        let mut waiter = Waiter::new(shared.obstacle.clone());
        let draft = Draft::new(number, &checkpoint::encode(groups.iter()));
        let open = segment::create(disk.as_ref(), &dir, draft, &mut waiter)?;
        let end = open.len;
        let mut writer = Self {
            opened_at: clock.monotonic(),
            shared,
            waiter,
            disk,
            clock,
            dir,
            options,
            groups,
            closed,
            number,
            open,
            checked_at: None,
            end,
            synced: end,
            ahead: end,
            start: end,
            buffer: Vec::new(),
            padding: 0,
            small_batches: SMALL_BATCHES_MIN,
            is_marked: true,
            may_remove: true,
            has_failed: false,
        };
        writer.remove_dead()?;
        writer.report_segments(0);
        Ok(writer)
    }

    /// Makes one batch of queued requests durable and notifies the callers. Returns the number of
    /// requests.
    pub fn step(&mut self) -> usize {
        let batch = self.shared.take(self.options.batch_bytes_max);
        let count = batch.len();
        if count == 0 {
            return 0;
        }
        let now = self.clock.monotonic();
        self.shared.begin_work(now);
        self.check_segments(now);
        let rolled = if self.is_too_old(now) { self.roll() } else { Ok(()) };
        match rolled.and_then(|()| self.write(&batch)) {
            Ok(written) => {
                self.shared.publish(written);
                for request in batch {
                    request.answer.tell(Ok(()));
                }
                self.release_synced();
                if let Err(error) = self.remove_dead() {
                    self.fail(&error, Vec::new());
                }
            }
            Err(error) => self.fail(&error, batch),
        }
        self.shared.end_work();
        count
    }

    /// Marks everything written so far as synced, unless it is already marked. This is skipped if
    /// the disk is nearly full: a mark can wait, whereas one that does not fit would hold up the
    /// log.
    pub fn mark(&mut self) {
        if !self.is_marked && self.is_disk_nearly_full() {
            return;
        }
        self.shared.begin_work(self.clock.monotonic());
        if let Err(error) = self.write_mark() {
            self.fail(&error, Vec::new());
        }
        self.shared.end_work();
    }

    /// Does what is left for a pause. A node whose replicas have moved away gets no more requests.
    pub(super) fn rest(&mut self) {
        self.mark();
        let now = self.clock.monotonic();
        self.shared.begin_work(now);
        self.check_segments(now);
        if !self.has_failed
            && self.is_too_old(now)
            && let Err(error) = self.roll().and_then(|()| self.remove_dead())
        {
            self.fail(&error, Vec::new());
        }
        self.shared.end_work();
    }

    /// Writes a final checkpoint that marks the log as synced. Nothing may be written after it.
    pub fn close(&mut self) {
        if self.has_failed {
            return;
        }
        self.check_open_segment();
        if self.ahead > self.end
            && let Err(error) = self.cut_ahead()
        {
            return self.fail(&error, Vec::new());
        }
        self.ahead = u32::MAX;
        self.mark();
    }

    pub(super) fn wait(&self) -> Work {
        self.shared.wait(MARK_AFTER_IDLE)
    }

    pub(super) fn gather(&self, longest: Duration) {
        self.shared.gather(longest);
    }

    fn fail(&mut self, error: &StorageError, batch: Vec<Request>) {
        let reason = error.to_string();
        self.has_failed = true;
        tracing::error!(error = reason, "the log stops: nothing more is accepted until a restart");
        let waiting = self.shared.poison(&reason);
        for request in batch.into_iter().chain(waiting) {
            request.answer.tell(Err(StorageError::Poisoned(reason.clone())));
        }
    }

    fn write(&mut self, batch: &[Request]) -> Result<Written, StorageError> {
        let mut written = Written { requests: batch.len() as u64, ..Written::default() };
        for request in batch {
            written.queue_bytes += request.bytes;
            self.encode(request, &mut written)?;
        }
        self.flush()?;
        fail_point!(AckBeforeFsync => return Ok(written));
        if self.synced < self.end {
            self.sync()?;
        }
        if self.buffer.capacity() > 2 * self.options.batch_bytes_max {
            self.buffer = Vec::new();
        }
        Ok(written)
    }

    fn encode(&mut self, request: &Request, written: &mut Written) -> Result<(), StorageError> {
        let (group, mut sequence) = (request.group, request.sequence);
        match &request.op {
            Op::Append(entries) => {
                for entry in entries {
                    let place = self.record(
                        Kind::Append,
                        group,
                        sequence,
                        entry.index,
                        &entry.meta,
                        &entry.body,
                        written,
                    )?;
                    self.group(group, sequence).append(entry.index, place.segment);
                    written.placed.push(Placed { group, sequence, entry: entry.clone(), place });
                    sequence = sequence.wrapping_add(1);
                }
            }
            Op::Truncate { from } => {
                fail_point!(TruncationNotDurable => return Ok(()));
                self.record(Kind::Truncate, group, sequence, *from, &[], &[], written)?;
                self.group(group, sequence).truncate(*from);
                self.may_remove = true;
            }
            Op::Purge { upto, meta } => {
                self.record(Kind::Purge, group, sequence, *upto, meta, &[], written)?;
                self.group(group, sequence).purge(*upto, meta.clone());
                self.may_remove = true;
            }
            Op::Forget => {
                self.record(Kind::Purge, group, sequence, NO_INDEX, &[], &[], written)?;
                self.group(group, sequence).forget();
                self.may_remove = true;
            }
            Op::Carry { from, entries, .. } => self.carry(request, *from, entries, written)?,
            Op::Vote(vote) => {
                self.record(Kind::Vote, group, sequence, 0, vote, &[], written)?;
                self.group(group, sequence).vote = Some(vote.clone());
            }
            Op::Meta(meta) => {
                self.record(Kind::Meta, group, sequence, 0, meta, &[], written)?;
                self.group(group, sequence).meta = Some(meta.clone());
            }
            Op::Nothing => {}
        }
        Ok(())
    }

    /// Writes a segment with a truncation and the entries that it removes. In the open segment, a
    /// power cut could keep the truncation and lose the entries.
    fn carry(
        &mut self,
        request: &Request,
        from: u64,
        entries: &[LogEntry],
        written: &mut Written,
    ) -> Result<(), StorageError> {
        let (group, mut sequence) = (request.group, request.sequence);
        let head = |kind, index, sequence| RecordHead { kind, group, index, synced: 0, sequence };
        let mut draft = self.draft();
        draft.add(&head(Kind::Truncate, from, sequence), &[], &[]);
        self.group(group, sequence).truncate(from);
        for entry in entries {
            sequence = sequence.wrapping_add(1);
            let place =
                draft.add(&head(Kind::Append, entry.index, sequence), &entry.meta, &entry.body);
            self.group(group, sequence).append(entry.index, place.segment);
            written.placed.push(Placed { group, sequence, entry: entry.clone(), place });
        }
        self.roll_to(draft)?;
        written.bytes += u64::from(self.end);
        written.carried_bytes += u64::from(self.end);
        // In the last segment, damage to the entries could pass for a torn write.
        self.roll()
    }

    fn group(&mut self, group: u16, sequence: u32) -> &mut GroupOnDisk {
        let group = self.groups.entry(group).or_default();
        group.sequence = sequence;
        group
    }

    #[expect(
        clippy::too_many_arguments,
        reason = "the fields of one record, at its only call sites above"
    )]
    fn record(
        &mut self,
        kind: Kind,
        group: u16,
        sequence: u32,
        index: u64,
        meta: &[u8],
        body: &[u8],
        written: &mut Written,
    ) -> Result<Place, StorageError> {
        let len = record_bytes(meta.len(), body.len()) as u32;
        if self.end > self.start
            && u64::from(self.end) + u64::from(len) > self.options.segment_bytes
        {
            self.roll()?;
        }
        if self.buffer.is_empty() {
            self.align_buffer();
        }
        let place = Place { segment: self.number, offset: self.end };
        format::encode(
            &mut self.buffer,
            place,
            &RecordHead { kind, group, index, synced: self.synced, sequence },
            meta,
            body,
        );
        self.end += len;
        self.is_marked = false;
        written.bytes += u64::from(len);
        Ok(place)
    }

    /// Pads the empty buffer so that its pages are those of the file, and the disk can take them
    /// without a copy. If the buffer then moves because it grows, that one batch is copied.
    fn align_buffer(&mut self) {
        self.padding = (self.end as usize).wrapping_sub(self.buffer.as_ptr().addr()) % DIRECT_ALIGN;
        self.buffer.resize(self.padding, 0);
    }

    fn is_disk_nearly_full(&self) -> bool {
        self.disk.space(&self.dir).is_ok_and(|space| space.free_bytes < MARK_FREE_BYTES_MIN)
    }

    /// Whether the open segment should be closed because of its age.
    fn is_too_old(&self, now: Duration) -> bool {
        now.saturating_sub(self.opened_at) >= SEGMENT_AGE_MAX
            && self.end > self.start
            && !self.is_disk_nearly_full()
    }

    fn draft(&self) -> Draft {
        Draft::new(self.number + 1, &checkpoint::encode(self.groups.iter()))
    }

    fn roll(&mut self) -> Result<(), StorageError> {
        self.roll_to(self.draft())
    }

    /// Completes and syncs the segment, and starts the next one.
    fn roll_to(&mut self, next: Draft) -> Result<(), StorageError> {
        let ahead = std::mem::replace(&mut self.ahead, u32::MAX);
        self.flush()?;
        if ahead > self.end {
            self.cut_ahead()?;
        }
        self.sync()?;
        self.release_synced();
        let open = segment::create(self.disk.as_ref(), &self.dir, next, &mut self.waiter)?;
        self.closed.push_back(ClosedSegment {
            number: self.number,
            bytes: u64::from(self.end),
            is_bare: false,
        });
        self.number += 1;
        (self.end, self.synced, self.ahead, self.start) = (open.len, open.len, open.len, open.len);
        (self.open, self.opened_at) = (open, self.clock.monotonic());
        self.shared.guarded.get().inspect(|guarded| guarded.add(self.number));
        self.is_marked = true;
        self.may_remove = true;
        Ok(())
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        if !self.buffer.is_empty() {
            // The buffer has all that is not synced yet, so a repeated attempt relies on nothing
            // that the failed one left in the page cache.
            let (is_read_back, file) = (self.is_read_back(), &mut self.open.file);
            let records = &self.buffer[self.padding..];
            let append = || match is_read_back {
                true => file.append(records),
                false => file.append_cold(records),
            };
            let path = segment::path(&self.dir, self.number);
            self.waiter
                .retry(&path, append)
                .map_err(|e| StorageError::io("append to", &path, e))?;
            self.open.len = self.end;
            let is_small = records.len() <= self.options.ahead_bytes / AHEAD_BATCHES_MIN;
            self.buffer.clear();
            self.padding = 0;
            // Zeroes between large batches would only be written twice.
            self.small_batches = if is_small { self.small_batches.saturating_add(1) } else { 0 };
            if self.small_batches >= SMALL_BATCHES_MIN && self.end > self.ahead {
                self.write_ahead();
            }
        }
        Ok(())
    }

    /// Preallocates zeroes for further batches of this size. This is optional: if it fails, it is
    /// not tried again in this segment.
    fn write_ahead(&mut self) {
        self.ahead = u32::MAX;
        let left = self.options.segment_bytes.saturating_sub(u64::from(self.end));
        let zeroes = self.options.ahead_bytes.min(usize::try_from(left).unwrap_or(usize::MAX));
        let has_room = || {
            self.disk.space(&self.dir).is_ok_and(|space| space.free_bytes >= AHEAD_FREE_BYTES_MIN)
        };
        if zeroes == 0 || !has_room() {
            return;
        }
        match self.open.file.write_ahead(zeroes) {
            Ok(()) => self.ahead = self.end + zeroes as u32,
            Err(error) => {
                tracing::warn!(%error, "the log could not be preallocated: syncs take longer")
            }
        }
    }

    fn cut_ahead(&mut self) -> Result<(), StorageError> {
        self.open
            .file
            .cut_ahead()
            .map_err(|e| StorageError::io("cut", segment::path(&self.dir, self.number), e))
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        let before = self.clock.monotonic();
        let mut synced = self.open.file.sync();
        fail_point!(FailedSyncTriedAgain => synced = synced.or_else(|_| self.open.file.sync()));
        synced.map_err(|e| StorageError::io("sync", segment::path(&self.dir, self.number), e))?;
        if self.open.file.is_deleted() {
            self.put_back_open_segment()?;
        }
        self.shared.record_sync(before..self.clock.monotonic());
        self.synced = self.end;
        Ok(())
    }

    /// Whether other nodes may ask for the entries, so that they should stay in the page cache.
    fn is_read_back(&self) -> bool {
        self.options.cache_bytes_max >= self.options.batch_bytes_max
    }

    /// Lets the system write the next batches into the same pages. Fresh pages cost more than
    /// writing to them, above all in a virtual machine.
    fn release_synced(&mut self) {
        if !self.is_read_back() {
            self.open.file.release_synced();
        }
    }

    fn write_mark(&mut self) -> Result<(), StorageError> {
        if self.is_marked || self.has_failed {
            return Ok(());
        }
        let place = Place { segment: self.number, offset: self.end };
        let groups = checkpoint::encode(self.groups.iter());
        format::encode(&mut self.buffer, place, &segment::checkpoint_head(self.end), &[], &groups);
        self.end += self.buffer.len() as u32;
        self.is_marked = true;
        self.flush()?;
        self.sync()?;
        self.report_segments(0);
        Ok(())
    }

    /// Removes the segments before the first one that is needed, oldest first. Each removal is
    /// durable before the next, so that the sequence never has a hole. If the first needed segment
    /// has no checkpoint, the ones before it are kept, back to the last that has one.
    fn remove_dead(&mut self) -> Result<(), StorageError> {
        let mut removed = 0;
        if std::mem::take(&mut self.may_remove) {
            let needed = self
                .groups
                .values()
                .filter_map(GroupOnDisk::oldest_segment)
                .min()
                .unwrap_or(self.number);
            let mut dead = self.closed.iter().take_while(|segment| segment.number < needed).count();
            while dead > 0 && self.closed.get(dead).is_some_and(|follower| follower.is_bare) {
                dead -= 1;
            }
            for segment in self.closed.drain(..dead) {
                let path = segment::path(&self.dir, segment.number);
                self.shared.guarded.get().inspect(|guarded| guarded.forget(segment.number));
                self.waiter
                    .retry(&path, || unless_missing(self.disk.remove(&path)))
                    .map_err(|e| StorageError::io("remove", &path, e))?;
                self.waiter
                    .retry(&self.dir, || self.disk.sync_dir(&self.dir))
                    .map_err(|e| StorageError::io("sync", &self.dir, e))?;
                removed += 1;
            }
        }
        self.report_segments(removed);
        Ok(())
    }

    fn report_segments(&self, removed: u64) {
        let closed = self.closed.iter().rev().map(|segment| (segment.number, segment.bytes));
        let spans = Spans::new(std::iter::once((self.number, u64::from(self.end))).chain(closed));
        let needed =
            self.groups.iter().filter_map(|(id, group)| Some((*id, group.oldest_segment()?)));
        let segments = (self.closed.len() as u64 + 1, self.number);
        self.shared.record_segments(segments, removed, needed, spans);
    }
}
