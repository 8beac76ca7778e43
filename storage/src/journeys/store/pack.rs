//! Sorts rows into blocks, and packs blocks into files.

use std::collections::BTreeMap;
use std::sync::Arc;

use hashbrown::{HashMap, HashSet};
use tallymesh_journeys::{CountedLink, RunBuilder};
use tallymesh_protocol::time::DAY_MS;

use super::blocks::{Block, BlockFile, Period};
use super::origin::Origin;
use super::rows::Sink;
use super::{Times, overlap, stretches};
use crate::StorageError;
use crate::files::ImmutableFiles;

/// A day with this many rows gets blocks of its own. Others share them, so that a small site does
/// not have a block for each day. Links count as rows.
const DAY_ROWS_MIN: usize = if cfg!(test) { 16 } else { 1 << 12 };
/// Number of days that share a block. They span less than the 49 days within which the times of
/// links are exact.
pub(super) const SHARED_DAYS: i64 = 32;
/// A file is written once its blocks have this many bytes.
const FILE_BYTES: u64 = 4 << 20;

/// Sorts rows by day.
#[derive(Default)]
pub(super) struct Days {
    all: BTreeMap<i64, RunBuilder>,
    /// The day of the last row, which is not in `all` meanwhile.
    current: Option<(i64, RunBuilder)>,
}

impl Days {
    #[inline]
    fn of(&mut self, time_ms: i64) -> &mut RunBuilder {
        let day = time_ms.div_euclid(DAY_MS);
        self.all.extend(self.current.take_if(|(current, _)| *current != day));
        &mut self.current.get_or_insert_with(|| (day, self.all.remove(&day).unwrap_or_default())).1
    }

    /// Number of rows and links.
    pub fn len(&self) -> usize {
        let current = self.current.iter().map(|(_, rows)| rows);
        self.all.values().chain(current).map(RunBuilder::len).sum()
    }

    pub fn into_blocks(mut self, tenant: &str) -> Vec<Arc<Block>> {
        self.all.extend(self.current);
        let mut periods = BTreeMap::<Period, RunBuilder>::new();
        for (day, rows) in self.all {
            if rows.len() >= DAY_ROWS_MIN {
                periods.insert(Period::Day(day), rows);
            } else {
                periods.entry(Period::Days(day.div_euclid(SHARED_DAYS))).or_default().append(rows);
            }
        }
        let block = |(period, rows): (_, RunBuilder)| Block::new(tenant, period, rows.build());
        periods.into_iter().map(block).map(Arc::new).collect()
    }
}

impl Sink for Days {
    #[inline]
    fn row(&mut self, person: u64, is_unnamed: bool, time_ms: i64, kind: u32) {
        self.of(time_ms).push(person, is_unnamed, time_ms, kind);
    }

    #[inline]
    fn link(&mut self, link: CountedLink) {
        self.of(link.first_ms).count_link(link);
    }
}

/// Collects blocks and writes them in files.
pub(super) struct Packer<'a> {
    files: &'a mut dyn ImmutableFiles,
    waiting: Vec<Arc<Block>>,
    written: Vec<Arc<BlockFile>>,
    /// The blocks of old files that are no longer needed.
    pub dropped: HashSet<*const Block>,
    /// The blocks that cannot be read, and of which rows may have been deleted.
    pub outdated: HashSet<*const Block>,
    /// The same for whole files.
    pub outdated_files: HashSet<*const BlockFile>,
    /// Whether the old files that were verified are intact.
    verified: HashMap<*const BlockFile, bool>,
}

impl<'a> Packer<'a> {
    pub fn new(files: &'a mut dyn ImmutableFiles) -> Self {
        Self {
            files,
            waiting: Vec::new(),
            written: Vec::new(),
            dropped: HashSet::new(),
            outdated: HashSet::new(),
            outdated_files: HashSet::new(),
            verified: HashMap::new(),
        }
    }

    pub fn add(
        &mut self,
        blocks: impl IntoIterator<Item = Arc<Block>>,
    ) -> Result<(), StorageError> {
        for block in blocks {
            self.waiting.push(block);
            if self.waiting.iter().map(|block| block.entry.bytes).sum::<u64>() >= FILE_BYTES {
                self.flush()?;
            }
        }
        Ok(())
    }

    /// Verifies an old file, once for all its blocks.
    pub fn is_intact(&mut self, file: &BlockFile) -> bool {
        *self.verified.entry(std::ptr::from_ref(file)).or_insert_with(|| file.is_intact())
    }

    /// Continues without a file. Its blocks that are still needed move to new files, and those that
    /// cannot be read leave a placeholder for each stretch of days.
    pub fn replace(&mut self, file: &BlockFile, is_given_up: bool) -> Result<(), StorageError> {
        let (mut intact, mut lost) = (Vec::new(), Vec::new());
        for (at, block) in file.blocks.iter().flatten().enumerate() {
            if self.dropped.contains(&Arc::as_ptr(block)) {
                continue;
            }
            if !self.outdated.contains(&Arc::as_ptr(block)) && block.is_intact() {
                intact.push(block.clone());
            } else {
                lost.push((at, block.entry.times));
            }
        }
        let whole = file.blocks.is_none().then(|| file.entry.times());
        for times in stretches(lost.iter().map(|(_, times)| *times).chain(whole)) {
            let own = lost.iter().filter(|(_, own)| overlap(*own, times)).map(|(at, _)| *at);
            let blocks = whole.is_none().then(|| own.collect());
            // A file that an older build has marked as lost may have missed any deletion.
            let may_return = !is_given_up && !file.entry.is_lost;
            let origin = may_return.then(|| Origin::new(file.entry.file.clone(), blocks));
            self.lose(times, is_given_up, origin)?;
        }
        self.add(intact)
    }

    /// Writes a placeholder.
    pub fn lose(
        &mut self,
        times: Times,
        is_given_up: bool,
        origin: Option<Origin>,
    ) -> Result<(), StorageError> {
        let placeholder = BlockFile::placeholder(times, is_given_up, origin, self.files)?;
        self.written.push(Arc::new(placeholder));
        Ok(())
    }

    /// Returns all new files.
    pub fn finish(mut self) -> Result<Vec<Arc<BlockFile>>, StorageError> {
        self.flush()?;
        Ok(self.written)
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        if !self.waiting.is_empty() {
            let blocks = std::mem::take(&mut self.waiting);
            self.written.push(Arc::new(BlockFile::write(&blocks, self.files)?));
        }
        Ok(())
    }
}
