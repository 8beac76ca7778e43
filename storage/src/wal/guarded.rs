//! Writes segments again that another program has deleted, from their [guards](crate::guards).
//!
//! Only the writer can replace the segment that it appends to. The others are left to
//! [`Wal::put_back_deleted`](super::Wal::put_back_deleted), because the writer must not be held up,
//! and may be waiting for room or have failed.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::segment::{self, newest};
use crate::disk::{Disk, DiskFile, temporary_name};
use crate::guards::{Guard, GuardedDir, Worth, not_open};

/// Maximum number of segments with a guard, from the newest back. By default that is 2 GiB of log.
/// They do not have to wait for a free one.
const GUARDS_MAX: usize = 128;

pub(super) struct GuardedSegments {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    guarded: GuardedDir,
    /// Held while closed segments are put back.
    turn: Mutex<()>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// All segments of the log, by number.
    segments: BTreeMap<u64, Option<Arc<Guard>>>,
    /// The one that the writer may still append to.
    open: Option<u64>,
}

impl GuardedSegments {
    pub fn new(disk: Arc<dyn Disk>, dir: PathBuf, guarded: GuardedDir) -> Self {
        Self { disk, dir, guarded, turn: Mutex::default(), state: Mutex::default() }
    }

    /// Guards the segments that a writer has found, oldest first. The last is the open one.
    pub fn begin(&self, numbers: impl Iterator<Item = u64>) {
        *self.state.lock() = State::default();
        numbers.for_each(|number| self.add(number));
    }

    /// Guards a new open segment.
    pub fn add(&self, number: u64) {
        let guard = self.guarded.open_guard(&segment::path(&self.dir, number));
        let mut state = self.state.lock();
        state.segments.insert(number, guard.ok().map(Arc::new));
        state.open = Some(number);
        if let Some(older) = state.segments.values_mut().nth_back(GUARDS_MAX) {
            *older = None;
        }
    }

    /// Records that the writer has ended.
    pub fn end(&self) {
        self.state.lock().open = None;
    }

    /// Forgets a segment that the writer is about to remove.
    pub fn forget(&self, number: u64) {
        self.state.lock().segments.remove(&number);
    }

    fn guard_of(&self, number: u64) -> io::Result<Arc<Guard>> {
        self.state.lock().segments.get(&number).cloned().flatten().ok_or_else(not_open)
    }

    /// Reads from a segment that is missing for the moment.
    pub fn read_at(&self, number: u64, offset: u64, len: usize) -> io::Result<Bytes> {
        self.guard_of(number)?.read_at(offset, len)
    }

    /// Writes the closed segments again that are missing, and tells of those that stay so.
    pub fn put_back_closed(&self) {
        let _turn = self.turn.lock();
        let numbers = Vec::from_iter(self.state.lock().segments.keys().copied());
        let mut failures = Vec::new();
        for number in numbers.into_iter().rev() {
            let path = segment::path(&self.dir, number);
            // In this order, because the writer forgets a segment before it removes it.
            if self.disk.exists(&path) || !self.state.lock().segments.contains_key(&number) {
                continue;
            }
            let failure = if self.state.lock().open == Some(number) {
                // The writer sees to it within a second, unless it waits for room.
                self.guarded.prepare(0, Worth::Vital).err()
            } else {
                self.put_back(number, None).err()
            };
            failures.extend(failure.map(|error| (path, error)));
        }
        self.guarded.note_missing(&failures);
    }

    /// Writes a segment again, or its first `bytes`, and returns it open for appending.
    pub fn put_back(&self, number: u64, bytes: Option<u64>) -> io::Result<Box<dyn DiskFile>> {
        let (old, path) = (self.guard_of(number)?, segment::path(&self.dir, number));
        let (bytes, temporary) = (bytes.map_or_else(|| old.bytes(), Ok)?, temporary_name(&path));
        let copied = self.guarded.copy(&old, bytes, Worth::Vital, &temporary)?;
        // Under the lock, so that nothing comes back that the writer has removed meanwhile.
        let mut state = self.state.lock();
        let last = state.segments.keys().next_back().copied().unwrap_or(number);
        let rename = |guard: &mut Option<Arc<Guard>>| {
            // The marker comes first, so that a log which is not complete yet cannot pass for it.
            newest::mark_unless_marked(&*self.disk, &self.dir, last)?;
            self.disk.rename(&temporary, &path)?;
            // If it stayed, it would hide that the writer still appends to the old file.
            self.disk.sync_dir(&self.dir).inspect_err(|_| drop(self.disk.remove(&path)))?;
            *guard = Some(copied.guard.into());
            self.guarded.note_put_back(path.clone());
            Ok(())
        };
        let renamed: io::Result<()> = state.segments.get_mut(&number).map_or(Ok(()), rename);
        // Best effort: leftover files are deleted at the next startup.
        let _ = self.disk.remove(&temporary);
        renamed.map(|()| copied.file)
    }
}
