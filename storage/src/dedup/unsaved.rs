//! Keeps the event hashes that no snapshot has written to disk yet, in order of arrival.

use std::collections::VecDeque;
use std::sync::Arc;

use super::recent::Entry;

/// Number of entries in a chunk. A full chunk becomes immutable, so that saves can share it instead
/// of copying it.
pub const CHUNK_ENTRIES: usize = 16_384;

/// Hashes with run-length encoded arrival seconds, which only ever increase.
#[derive(Clone, Debug, Default)]
pub struct Chunk {
    hashes: Vec<u128>,
    /// Each arrival second, with the cumulative number of entries up to the end of that second.
    seconds: Vec<(u32, u32)>,
}

impl Chunk {
    fn push(&mut self, hash: u128, second: u32) {
        self.hashes.push(hash);
        let end = self.hashes.len() as u32;
        match self.seconds.last_mut() {
            Some(last) if last.0 == second => last.1 = end,
            _ => self.seconds.push((second, end)),
        }
    }

    /// Appends the entries that arrived at or after `floor`, skipping the first `skip` entries of
    /// the chunk.
    fn append_to(&self, entries: &mut Vec<Entry>, skip: usize, floor: u32) {
        let mut start = skip;
        for &(second, end) in &self.seconds {
            let end = (end as usize).max(start);
            if second >= floor {
                entries.extend(self.hashes[start..end].iter().map(|&hash| Entry { hash, second }));
            }
            start = end;
        }
    }

    fn memory_bytes(&self) -> usize {
        self.hashes.capacity() * 16 + self.seconds.capacity() * 8
    }
}

#[derive(Clone, Debug, Default)]
pub struct Unsaved {
    sealed: VecDeque<Arc<Chunk>>,
    open: Chunk,
    /// Sequence number of the first entry in `sealed` (or `open`), counted from the start of this
    /// process.
    first: u64,
    /// Entries before this sequence number are saved.
    saved: u64,
}

/// A snapshot of the unsaved entries.
#[derive(Clone, Debug)]
pub struct UnsavedView {
    chunks: Vec<Arc<Chunk>>,
    skip: usize,
    /// Sequence number after the last entry.
    pub through: u64,
}

impl Unsaved {
    pub fn push(&mut self, hash: u128, second: u32) {
        self.open.push(hash, second);
        if self.open.hashes.len() == CHUNK_ENTRIES {
            // The next chunk will probably be filled too, so its memory is allocated at once.
            let next = Chunk { hashes: Vec::with_capacity(CHUNK_ENTRIES), seconds: Vec::new() };
            self.sealed.push_back(Arc::new(std::mem::replace(&mut self.open, next)));
        }
    }

    fn next(&self) -> u64 {
        self.first + (self.sealed.len() * CHUNK_ENTRIES + self.open.hashes.len()) as u64
    }

    pub fn view(&self) -> UnsavedView {
        let mut chunks: Vec<_> = self.sealed.iter().cloned().collect();
        chunks.push(Arc::new(self.open.clone()));
        UnsavedView { chunks, skip: (self.saved - self.first) as usize, through: self.next() }
    }

    /// Records that the entries before sequence number `through` are on disk.
    pub fn mark_saved(&mut self, through: u64) {
        self.saved = self.saved.max(through.min(self.next()));
        while self.first + CHUNK_ENTRIES as u64 <= self.saved && self.sealed.pop_front().is_some() {
            self.first += CHUNK_ENTRIES as u64;
        }
        if self.sealed.is_empty() && self.saved == self.next() {
            self.first = self.saved;
            self.open = Chunk::default();
        }
    }

    pub fn len(&self) -> u64 {
        self.next() - self.saved
    }

    /// Arrival of the oldest unsaved entry.
    pub fn oldest_second(&self) -> Option<u32> {
        let skip = (self.saved - self.first) as usize;
        let chunk = self.sealed.front().map_or(&self.open, |c| c);
        chunk.seconds.iter().find(|(_, end)| *end as usize > skip).map(|(second, _)| *second)
    }

    pub fn memory_bytes(&self) -> usize {
        self.sealed.iter().map(|c| c.memory_bytes()).sum::<usize>() + self.open.memory_bytes()
    }
}

impl UnsavedView {
    /// The entries that arrived at or after `floor`, in order of arrival.
    pub fn entries_since(&self, floor: u32) -> Vec<Entry> {
        let held: usize = self.chunks.iter().map(|chunk| chunk.hashes.len()).sum();
        let mut entries = Vec::with_capacity(held - self.skip);
        let mut skip = self.skip;
        for chunk in &self.chunks {
            let skipped = skip.min(chunk.hashes.len());
            chunk.append_to(&mut entries, skipped, floor);
            skip -= skipped;
        }
        entries
    }
}
