//! The state that the handles and the writer share: the queue of requests, and the groups as they
//! will be after these requests. Both are under one lock, so that requests are queued in the order
//! in which they take effect.

pub(super) mod index;
pub(super) mod request;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::ErrorKind;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::format::{NO_GROUP, Place};
use super::guarded::GuardedSegments;
use super::obstacles::CurrentObstacle;
use super::stats::{GroupStats, Pin, Spans, WalStats};
use super::{CARRY_BYTES_MAX, Done, GroupState, LogEntry, WalOptions, segment};
use crate::StorageError;
use crate::disk::Disk;
use index::{Cache, GroupIndex, Slot};
use request::{Answer, Op, Request, check, take_effect};

/// Maximum number of attempts for a read whose segment is removed concurrently. Each retry means
/// that the start of the log has advanced.
const READ_ATTEMPTS_MAX: usize = 8;

/// Batch size, in bytes, at which a sync is worthwhile and the writer stops waiting for more
/// requests.
const GATHER_BYTES_MAX: usize = 256 << 10;

/// An entry that was written.
pub(super) struct Placed {
    pub group: u16,
    pub sequence: u32,
    pub entry: LogEntry,
    pub place: Place,
}

/// Result of one step of the writer.
#[derive(Default)]
pub(super) struct Written {
    pub placed: Vec<Placed>,
    pub bytes: u64,
    pub carried_bytes: u64,
    pub queue_bytes: usize,
    pub requests: u64,
}

pub(super) enum Work {
    Queued,
    Idle,
    Closed,
}

pub(super) struct Shared {
    state: Mutex<State>,
    /// A copy of the value in the statistics, so that every request can read it without the lock.
    held_bytes: AtomicU64,
    /// When the writer began its current work, in microseconds of the monotonic clock plus one; 0
    /// while it is idle.
    at_work_since: AtomicU64,
    /// When the latest sync began and ended, by the monotonic clock.
    last_sync: Mutex<Range<Duration>>,
    /// See [`super::Wal::obstacle`].
    pub obstacle: Arc<CurrentObstacle>,
    /// See [`super::Wal::guard_with`].
    pub guarded: OnceLock<GuardedSegments>,
    work: Condvar,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    options: WalOptions,
}

/// Result of queueing a request.
struct Taken {
    hook: Option<Arc<dyn Fn() + Send + Sync>>,
    wakes: bool,
}

#[derive(Default)]
struct State {
    groups: BTreeMap<u16, GroupIndex>,
    queue: VecDeque<Request>,
    queued_bytes: usize,
    cache: Cache,
    poisoned: Option<String>,
    /// Whether the log is poisoned because the writer panicked. Another writer can then continue
    /// from the files.
    is_lost: bool,
    is_closing: bool,
    /// See [`super::Wal::stop_waiting`].
    gives_up_waiting: bool,
    /// Number of requests expected for the next batch: those in the last batch, plus those that
    /// arrived while it was written.
    expected: usize,
    /// Whether the writer is waiting for an expected number of requests. It is not woken until that
    /// many have arrived.
    is_gathering: bool,
    stats: WalStats,
    spans: Spans,
    /// Oldest segment that an active group still needs. `None` if that is the open one.
    oldest_segment: Option<u64>,
    /// Groups that have stopped; see [`super::Wal::set_aside`].
    aside: BTreeSet<u16>,
    hook: Option<Arc<dyn Fn() + Send + Sync>>,
}

impl State {
    fn accepts(&self) -> Result<(), StorageError> {
        match &self.poisoned {
            _ if self.is_lost => Err(StorageError::WriterLost),
            Some(reason) => Err(StorageError::Poisoned(reason.clone())),
            None if self.is_closing => Err(StorageError::Poisoned("the log is closed".to_owned())),
            None => Ok(()),
        }
    }

    fn has_gathered(&self) -> bool {
        self.queue.len() >= self.expected || self.queued_bytes >= GATHER_BYTES_MAX
    }

    /// Checks that the group is not stopped. An unknown group is refused if damage may have
    /// destroyed all its records.
    fn check_group(&self, group: u16) -> Result<(), StorageError> {
        if group == NO_GROUP {
            return Err(StorageError::Invalid(format!("{group} is no group")));
        }
        self.groups
            .get(&group)
            .or_else(|| self.groups.get(&NO_GROUP))
            .map_or(Ok(()), GroupIndex::check)
    }

    fn poison(&mut self, reason: &str) -> VecDeque<Request> {
        self.poisoned.get_or_insert_with(|| reason.to_owned());
        self.queued_bytes = 0;
        std::mem::take(&mut self.queue)
    }
}

impl Shared {
    pub fn new(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        options: WalOptions,
        groups: BTreeMap<u16, GroupIndex>,
    ) -> Self {
        let state = State { groups, ..State::default() };
        Self {
            state: Mutex::new(state),
            held_bytes: AtomicU64::new(0),
            at_work_since: AtomicU64::new(0),
            last_sync: Mutex::default(),
            obstacle: Arc::default(),
            guarded: OnceLock::new(),
            work: Condvar::new(),
            disk,
            dir,
            options,
        }
    }

    pub fn on_work(&self, hook: Box<dyn Fn() + Send + Sync>) {
        self.state.lock().hook = Some(hook.into());
    }

    pub fn submit(&self, group: u16, op: Op, done: Done) {
        match self.enqueue(group, op, done) {
            Ok(taken) => {
                if taken.wakes {
                    self.work.notify_one();
                }
                if let Some(hook) = taken.hook {
                    hook();
                }
            }
            Err((error, done)) => done(Err(error)),
        }
    }

    /// Queues a request. On failure the callback is returned, to be called without the lock.
    fn enqueue(&self, group: u16, op: Op, done: Done) -> Result<Taken, (StorageError, Done)> {
        let bytes = op.bytes();
        let mut guard = self.state.lock();
        let state = &mut *guard;
        if let Err(error) = state.accepts().and_then(|()| state.check_group(group)) {
            return Err((error, done));
        }
        let index = state.groups.entry(group).or_default();
        let op = match check(index, group, op) {
            Ok(op) => op,
            Err(error) => return Err((error, done)),
        };
        let limit_bytes = self.options.queue_bytes_max;
        if state.queued_bytes > 0 && state.queued_bytes.saturating_add(bytes) > limit_bytes {
            return Err((
                StorageError::Overloaded { queued_bytes: state.queued_bytes, limit_bytes },
                done,
            ));
        }
        let Some(index) = state.groups.get_mut(&group) else {
            return Ok(Taken { hook: None, wakes: false });
        };
        let sequence = index.sequence.wrapping_add(1);
        index.sequence = index.sequence.wrapping_add(op.records() as u32);
        take_effect(index, sequence, &op);
        state.queued_bytes += bytes;
        state.queue.push_back(Request { group, sequence, op, bytes, answer: Answer::new(done) });
        Ok(Taken { hook: state.hook.clone(), wakes: !state.is_gathering || state.has_gathered() })
    }

    /// Takes the requests of the next batch, at least one if there is any.
    pub fn take(&self, bytes_max: usize) -> Vec<Request> {
        let mut state = self.state.lock();
        let (mut count, mut bytes) = (0, 0);
        while let Some(request) = state.queue.get(count) {
            if count > 0 && bytes + request.bytes > bytes_max {
                break;
            }
            bytes += request.bytes;
            count += 1;
        }
        state.queue.drain(..count).collect()
    }

    /// Waits until there are requests, the log is closing or poisoned, or `idle_after` has passed.
    pub fn wait(&self, idle_after: Duration) -> Work {
        let mut state = self.state.lock();
        loop {
            if !state.queue.is_empty() {
                return Work::Queued;
            }
            if state.is_closing || state.poisoned.is_some() {
                return Work::Closed;
            }
            if self.work.wait_for(&mut state, idle_after).timed_out() && state.queue.is_empty() {
                return Work::Idle;
            }
        }
    }

    /// Waits briefly for more requests if more are expected. A single caller with one request at a
    /// time never waits.
    pub fn gather(&self, longest: Duration) {
        let mut state = self.state.lock();
        if state.has_gathered() || state.is_closing || state.poisoned.is_some() {
            return;
        }
        state.is_gathering = true;
        self.work.wait_for(&mut state, longest);
        state.is_gathering = false;
    }

    /// Waits before a write is repeated at an obstacle. Returns `false`, without delay, if the
    /// writer has to give up instead.
    pub fn pause_for_retry(&self, time: Duration) -> bool {
        let may_wait = |state: &mut State| {
            !state.gives_up_waiting && !state.is_closing && state.poisoned.is_none()
        };
        let mut state = self.state.lock();
        self.work.wait_while_for(&mut state, may_wait, time);
        may_wait(&mut state)
    }

    pub fn stop_waiting(&self) {
        self.state.lock().gives_up_waiting = true;
        self.work.notify_all();
    }

    pub fn close(&self) {
        self.state.lock().is_closing = true;
        self.work.notify_all();
    }

    /// Records a durable batch.
    pub fn publish(&self, written: Written) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        for Placed { group, sequence, entry, place } in written.placed {
            if let Some(slot) =
                state.groups.get_mut(&group).and_then(|g| g.slot_of(entry.index, sequence))
            {
                slot.place = Some(place);
                state.cache.add(group, &entry, sequence);
            }
        }
        state.cache.evict(self.options.cache_bytes_max, &mut state.groups);
        state.queued_bytes = state.queued_bytes.saturating_sub(written.queue_bytes);
        state.expected = usize::try_from(written.requests)
            .unwrap_or(usize::MAX)
            .saturating_add(state.queue.len());
        let stats = &mut state.stats;
        stats.batches += 1;
        stats.requests += written.requests;
        stats.last_batch_requests = written.requests;
        stats.last_batch_bytes = written.bytes;
        stats.largest_batch_bytes = stats.largest_batch_bytes.max(written.bytes);
        stats.written_bytes += written.bytes;
        stats.carried_bytes += written.carried_bytes;
    }

    pub fn record_sync(&self, time: Range<Duration>) {
        let took = time.end.saturating_sub(time.start);
        *self.last_sync.lock() = time;
        let stats = &mut self.state.lock().stats;
        stats.syncs += 1;
        stats.sync_time += took;
        stats.slowest_sync = stats.slowest_sync.max(took);
    }

    pub fn last_sync(&self) -> Range<Duration> {
        self.last_sync.lock().clone()
    }

    /// Updates the segment statistics. `needed` has the oldest segment of each group.
    pub fn record_segments(
        &self,
        (segments, newest): (u64, u64),
        removed: u64,
        needed: impl Iterator<Item = (u16, u64)>,
        spans: Spans,
    ) {
        let mut state = self.state.lock();
        let unsaved = |(group, oldest): (u16, u64)| match state.groups.get(&group) {
            _ if state.aside.contains(&group) => None,
            // Nobody may be there to set it aside: it may have moved away, or be `NO_GROUP`.
            Some(index) if index.damage.is_some() => None,
            // `oldest` still includes saved entries, and those whose purge is only queued.
            Some(index) => Some(index.oldest_unsaved()?.1),
            None => Some(oldest),
        };
        let oldest = needed.filter_map(unsaved).min().unwrap_or(newest);
        let (disk_bytes, held_bytes) = (spans.bytes_from(0), spans.bytes_from(oldest));
        state.spans = spans;
        self.held_bytes.store(held_bytes, Ordering::Relaxed);
        state.oldest_segment = (oldest < newest).then_some(oldest);
        state.stats.segments = segments;
        state.stats.disk_bytes = disk_bytes;
        state.stats.held_bytes = held_bytes;
        state.stats.segments_removed += removed;
    }

    pub fn begin_work(&self, now: Duration) {
        self.at_work_since.store(1 + now.as_micros() as u64, Ordering::Relaxed);
    }

    pub fn end_work(&self) {
        self.at_work_since.store(0, Ordering::Relaxed);
    }

    pub fn at_work_for(&self, now: Duration) -> Duration {
        match self.at_work_since.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            since => now.saturating_sub(Duration::from_micros(since - 1)),
        }
    }

    pub fn held_bytes(&self) -> u64 {
        self.held_bytes.load(Ordering::Relaxed)
    }

    pub fn mark_saved(&self, group: u16, upto: u64) -> bool {
        let mut state = self.state.lock();
        !state.aside.contains(&group)
            && state.groups.get_mut(&group).is_some_and(|index| index.mark_saved(upto))
    }

    /// Returns whether the group was not set aside before.
    pub fn set_aside(&self, group: u16) -> bool {
        let mut state = self.state.lock();
        state.groups.entry(group).and_modify(GroupIndex::unmark_saved);
        state.aside.insert(group)
    }

    pub fn take_up(&self, group: u16) {
        self.state.lock().aside.remove(&group);
    }

    /// Refuses all requests from now on. Returns the pending ones, whose callbacks the caller has
    /// to call.
    pub fn poison(&self, reason: &str) -> VecDeque<Request> {
        let waiting = self.state.lock().poison(reason);
        self.work.notify_all();
        waiting
    }

    /// Reports that the writer is gone or has to stop. Pending requests fail, and new ones are
    /// refused until [`Self::go_on`]. Has no effect on a log that had already failed.
    pub fn lose(&self) {
        let waiting = {
            let mut state = self.state.lock();
            state.is_lost |= state.poisoned.is_none();
            state.poison("its writer panicked, and reads its files again")
        };
        self.work.notify_all();
        waiting.into_iter().for_each(|request| request.answer.tell(Err(StorageError::WriterLost)));
    }

    pub fn is_lost(&self) -> bool {
        self.state.lock().is_lost
    }

    /// Disk, directory and options of the log.
    pub fn place(&self) -> (Arc<dyn Disk>, PathBuf, WalOptions) {
        (self.disk.clone(), self.dir.clone(), self.options.clone())
    }

    /// Replaces the groups by what was read from the files.
    pub fn take_over(&self, groups: BTreeMap<u16, GroupIndex>) {
        let mut state = self.state.lock();
        state.groups = groups;
        state.cache = Cache::default();
    }

    /// Accepts requests again, after a new writer was created.
    pub fn go_on(&self) {
        let mut state = self.state.lock();
        (state.poisoned, state.is_lost, state.is_closing) = (None, false, false);
        (state.expected, state.is_gathering) = (0, false);
        self.obstacle.replace(None);
        self.end_work();
    }

    pub fn group_state(&self, group: u16) -> Result<GroupState, StorageError> {
        let state = self.state.lock();
        state.check_group(group)?;
        let Some(index) = state.groups.get(&group) else { return Ok(GroupState::default()) };
        let (purged, vote, meta) = (index.purged.clone(), index.vote.clone(), index.meta.clone());
        Ok(GroupState { entries: index.entries(), purged, vote, meta })
    }

    /// Reads entries. With `from_disk`, entries are read from disk even if they are in memory.
    pub fn read(
        &self,
        group: u16,
        range: Range<u64>,
        bytes_max: usize,
        from_disk: bool,
    ) -> Result<Vec<LogEntry>, StorageError> {
        let mut attempt = 1;
        loop {
            let mut found = self.find(group, range.clone(), bytes_max)?;
            if from_disk {
                found
                    .iter_mut()
                    .filter(|(_, slot)| slot.place.is_some())
                    .for_each(|(_, slot)| slot.kept = None);
            }
            let sequences: Vec<(u64, u32)> =
                found.iter().map(|(index, slot)| (*index, slot.sequence)).collect();
            let entries: Result<Vec<LogEntry>, StorageError> =
                found.into_iter().map(|(index, slot)| self.load(index, slot)).collect();
            if entries.is_ok() || attempt == READ_ATTEMPTS_MAX || self.are_live(group, &sequences) {
                return entries;
            }
            attempt += 1;
        }
    }

    /// Prepares the request of [`super::Wal::carry_forward`].
    pub fn read_to_carry(&self, group: u16) -> Result<Op, StorageError> {
        let unsaved = self.state.lock().groups.get(&group).and_then(|index| {
            let range = index.oldest_unsaved()?.0..index.next_index()?;
            Some((range, index.end()?, index.live_bytes))
        });
        let Some((range, end, bytes)) = unsaved else { return Ok(Op::Nothing) };
        if bytes > CARRY_BYTES_MAX {
            return Err(StorageError::Invalid(format!(
                "group {group}: {bytes} bytes to carry forward, at most {CARRY_BYTES_MAX}"
            )));
        }
        let entries = self.read(group, range.clone(), usize::MAX, false)?;
        let is_whole = entries.len() as u64 == range.end - range.start;
        Ok(if is_whole { Op::Carry { from: range.start, entries, end } } else { Op::Nothing })
    }

    fn find(
        &self,
        group: u16,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<(u64, Slot)>, StorageError> {
        let state = self.state.lock();
        state.check_group(group)?;
        let Some(index) = state.groups.get(&group) else { return Ok(Vec::new()) };
        let Some((first, last)) = index.entries() else { return Ok(Vec::new()) };
        let (mut found, mut bytes) = (Vec::new(), 0_usize);
        for at in range.start.max(first)..range.end.min(last.saturating_add(1)) {
            let Some(slot) = index.slot(at) else { break };
            bytes = bytes.saturating_add(slot.len as usize);
            if !found.is_empty() && bytes > bytes_max {
                break;
            }
            found.push((at, slot.clone()));
        }
        Ok(found)
    }

    fn load(&self, index: u64, slot: Slot) -> Result<LogEntry, StorageError> {
        match (slot.kept, slot.place) {
            (Some((meta, body)), _) => Ok(LogEntry { index, meta, body }),
            (None, Some(place)) => {
                let path = segment::path(&self.dir, place.segment);
                let (offset, len) = (u64::from(place.offset), slot.len as usize);
                let bytes = self.disk.read_at(&path, offset, len).or_else(|error| {
                    let guarded =
                        self.guarded.get().filter(|_| error.kind() == ErrorKind::NotFound);
                    guarded.and_then(|of| of.read_at(place.segment, offset, len).ok()).ok_or(error)
                });
                let bytes = bytes.map_err(|e| StorageError::io("read", &path, e))?;
                segment::parse_entry(&bytes, &path, place, index)
            }
            (None, None) => Err(StorageError::Invalid(format!(
                "entry {index} is neither in memory nor on disk"
            ))),
        }
    }

    fn are_live(&self, group: u16, sequences: &[(u64, u32)]) -> bool {
        let mut state = self.state.lock();
        let Some(group) = state.groups.get_mut(&group) else { return false };
        sequences.iter().all(|&(index, sequence)| group.slot_of(index, sequence).is_some())
    }

    pub fn stats(&self) -> WalStats {
        let state = self.state.lock();
        let span = |segment: Option<u64>| segment.map_or(0, |at| state.spans.bytes_from(at));
        let group = |(&group, index): (&u16, &GroupIndex)| GroupStats {
            group,
            entries: index.entries(),
            live_bytes: index.live_bytes,
            oldest_unsaved: index.oldest_unsaved().map(|(at, _)| at),
            span_bytes: span(index.oldest_unsaved().map(|(_, segment)| segment)),
            catch_up_bytes: span(index.oldest_saved_segment())
                .saturating_sub(state.stats.held_bytes),
            is_set_aside: state.aside.contains(&group),
            damage: index.damage.as_ref().map(|damage| damage.error().to_string()),
        };
        let damage = state.groups.values().find_map(|index| index.damage.as_ref());
        WalStats {
            queued_bytes: state.queued_bytes as u64,
            cached_bytes: state.cache.bytes() as u64,
            groups: state
                .groups
                .iter()
                .filter(|(number, _)| **number != NO_GROUP)
                .map(group)
                .collect(),
            damage: damage.map(|damage| damage.error().to_string()),
            poisoned: state.poisoned.clone(),
            ..state.stats.clone()
        }
    }

    pub fn pinned_by(&self) -> Vec<Pin> {
        let state = self.state.lock();
        let Some(oldest) = state.oldest_segment else { return Vec::new() };
        let pin = |(&group, index): (&u16, &GroupIndex)| {
            let (oldest_index, segment) = index.oldest_unsaved()?;
            (segment <= oldest).then_some(Pin { group, oldest_index, live_bytes: index.live_bytes })
        };
        state
            .groups
            .iter()
            .filter(|(group, _)| !state.aside.contains(group))
            .filter_map(pin)
            .collect()
    }
}
