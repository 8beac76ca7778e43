//! Reads history files for queries. The required files are determined under the lock of the shard,
//! and opened and read without it.

use std::ops::Range;
use std::sync::Arc;

use tallymesh_protocol::aggregate::{Accumulator, Wants};
use tallymesh_protocol::query::request::Slice;

use super::{FileKeys, KeptFile};
use crate::windows::WindowStore;
use crate::windows::scan::{ScanStopped, WindowRow, slice_at};

/// Number of windows after which a scan checks whether it should stop.
const LOOK_EVERY: usize = 4_096;

/// A window of a file. Its values are decoded only if they are asked for, and straight into the
/// cell that collects them.
pub struct FileWindow<'a> {
    /// The position of its key among the keys of the file.
    pub key: u32,
    pub start_ms: i64,
    pub events: u64,
    add: AddValues<'a>,
}

type AddValues<'a> = &'a mut dyn FnMut(&mut Accumulator) -> Result<(), ScanStopped>;

impl<'a> FileWindow<'a> {
    /// Describes a window whose values, including the events, `add` adds. It is called at most once.
    pub fn new(key: u32, start_ms: i64, events: u64, add: AddValues<'a>) -> Self {
        Self { key, start_ms, events, add }
    }

    /// Adds the window to a cell.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn add_to(self, cell: &mut Accumulator) -> Result<(), ScanStopped> {
        (self.add)(cell)
    }

    /// Decodes the window by itself.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn into_row(self) -> Result<WindowRow, ScanStopped> {
        let mut values = Accumulator::default();
        (self.add)(&mut values)?;
        Ok(WindowRow { key: self.key, start_ms: self.start_ms, values })
    }
}

/// An open history file of windows.
pub trait OpenHistory: Send + Sync {
    fn keys(&self) -> &FileKeys;

    /// Passes the windows that start within `times` (UTC milliseconds) and whose key is selected to
    /// `each`, with the data that `wants` asks for. `selects` gets the position of the key among
    /// [`Self::keys`]. The ranges are in order and do not overlap.
    ///
    /// # Errors
    /// Errors of `each`, or [`ScanStopped::History`] if the file cannot be read; the cause is
    /// logged.
    fn scan(
        &self,
        times: &[Range<i64>],
        wants: Wants,
        selects: &dyn Fn(u32) -> bool,
        each: &mut dyn FnMut(FileWindow<'_>) -> Result<(), ScanStopped>,
    ) -> Result<(), ScanStopped>;

    /// Like [`Self::scan`], for one range and with decoded windows.
    ///
    /// # Errors
    /// As [`Self::scan`].
    fn read(
        &self,
        times: Range<i64>,
        wants: Wants,
        selects: &dyn Fn(u32) -> bool,
        each: &mut dyn FnMut(WindowRow) -> Result<(), ScanStopped>,
    ) -> Result<(), ScanStopped> {
        self.scan(&[times], wants, selects, &mut |window| each(window.into_row()?))
    }
}

/// Opens a history file that is on this machine. `None` if it has to be fetched first.
pub type Opener<'a> = &'a dyn Fn(&KeptFile) -> Option<Arc<dyn OpenHistory>>;

/// An open file, and the slices of a plan that are read from it.
pub struct OpenPart<'a> {
    slices: &'a [Slice],
    kept: &'a KeptFile,
    open: &'a dyn OpenHistory,
}

impl WindowStore {
    /// The history files that have windows of these slices.
    pub(crate) fn files_read(&self, tenant: Option<&str>, slices: &[Slice]) -> Vec<Arc<KeptFile>> {
        let is_read = |kept: &&Arc<KeptFile>| {
            let file = &kept.file;
            let first = slices.partition_point(|slice| slice.to_ms <= file.from_ms);
            let mut within = slices[first..].iter().take_while(|slice| slice.from_ms < file.to_ms);
            tenant.is_none_or(|tenant| tenant == file.tenant)
                && within.any(|slice| slice.grain == file.grain)
        };
        self.history.files.iter().filter(is_read).cloned().collect()
    }
}

impl<'a> OpenPart<'a> {
    pub fn new(slices: &'a [Slice], kept: &'a KeptFile, open: &'a dyn OpenHistory) -> Self {
        Self { slices, kept, open }
    }

    pub fn keys(&self) -> &FileKeys {
        self.open.keys()
    }

    /// Reads the selected windows that lie in the plan's slices of the file's grain, and passes
    /// each window to `each` together with its bucket.
    ///
    /// # Errors
    /// Errors of `each`. Also fails if `should_stop` returns true or the file cannot be read.
    pub fn read(
        &self,
        wants: Wants,
        selects: &dyn Fn(u32) -> bool,
        should_stop: &dyn Fn() -> bool,
        each: &mut dyn FnMut(u32, FileWindow<'_>) -> Result<(), ScanStopped>,
    ) -> Result<(), ScanStopped> {
        let (file, slices) = (&self.kept.file, self.slices);
        let first = slices.partition_point(|slice| slice.to_ms <= file.from_ms);
        let last = slices.partition_point(|slice| slice.from_ms < file.to_ms);
        let slices = slices.get(first..last).unwrap_or_default();
        // A long range needs minutes only at its ends; other files have the time in between.
        let of_grain = slices.iter().filter(|slice| slice.grain == file.grain);
        let times: Vec<Range<i64>> = of_grain.map(|slice| slice.from_ms..slice.to_ms).collect();
        if should_stop() {
            return Err(ScanStopped::Cancelled);
        }
        let not_counted = self.kept.not_counted(self.keys());
        let mut read = 0usize;
        self.open.scan(&times, wants, selects, &mut |window| {
            read += 1;
            if read.is_multiple_of(LOOK_EVERY) && should_stop() {
                return Err(ScanStopped::Cancelled);
            }
            if not_counted.has(window.key, window.start_ms) {
                return Ok(());
            }
            slice_at(slices, window.start_ms).map_or(Ok(()), |slice| each(slice.bucket, window))
        })
    }
}
