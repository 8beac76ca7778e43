//! Reads history files for queries. The required files are determined under the lock of the shard,
//! and opened and read without it.

use std::ops::Range;
use std::sync::Arc;

use tallymesh_protocol::aggregate::Wants;
use tallymesh_protocol::query::answer::Tiers;
use tallymesh_protocol::query::request::Slice;

use super::{FileKeys, KeptFile};
use crate::windows::WindowStore;
use crate::windows::scan::{ScanStopped, WindowRow, slice_at};

/// Number of windows after which a scan checks whether it should stop.
const LOOK_EVERY: usize = 4_096;

/// An open history file of windows.
pub trait OpenHistory: Send + Sync {
    fn keys(&self) -> &FileKeys;

    /// Passes the windows that start within `times` (UTC milliseconds) and whose key is selected to
    /// `each`, with the data that `wants` asks for. `selects` gets the position of the key among
    /// [`Self::keys`].
    ///
    /// # Errors
    /// Errors of `each`, or [`ScanStopped::History`] if the file cannot be read; the cause is
    /// logged.
    fn read(
        &self,
        times: Range<i64>,
        wants: Wants,
        selects: &dyn Fn(u32) -> bool,
        each: &mut dyn FnMut(WindowRow) -> Result<(), ScanStopped>,
    ) -> Result<(), ScanStopped>;
}

/// Opens a history file that is on this machine. `None` if it has to be fetched first.
pub type Opener<'a> = &'a dyn Fn(&KeptFile) -> Option<Arc<dyn OpenHistory>>;

struct Part {
    kept: Arc<KeptFile>,
    open: Option<Arc<dyn OpenHistory>>,
}

/// The history files that some slices of a plan need.
#[derive(Default)]
pub struct HistoryView {
    slices: Vec<Slice>,
    parts: Vec<Part>,
}

/// An opened file of a `HistoryView`.
pub struct OpenPart<'a> {
    view: &'a HistoryView,
    kept: &'a KeptFile,
    open: &'a dyn OpenHistory,
}

impl WindowStore {
    pub fn view_history(&self, tenant: Option<&str>, slices: &[Slice]) -> HistoryView {
        let is_read = |kept: &&Arc<KeptFile>| {
            let file = &kept.file;
            let first = slices.partition_point(|slice| slice.to_ms <= file.from_ms);
            let mut within = slices[first..].iter().take_while(|slice| slice.from_ms < file.to_ms);
            tenant.is_none_or(|tenant| tenant == file.tenant)
                && within.any(|slice| slice.grain == file.grain)
        };
        let parts: Vec<Part> = self
            .history
            .files
            .iter()
            .filter(is_read)
            .map(|kept| Part { kept: kept.clone(), open: None })
            .collect();
        HistoryView { slices: if parts.is_empty() { Vec::new() } else { slices.to_vec() }, parts }
    }
}

impl HistoryView {
    pub fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// The tiers that the files are in.
    pub fn tiers(&self) -> Tiers {
        let has =
            |is_stored: bool| self.parts.iter().any(|part| part.kept.is_stored() == is_stored);
        Tiers { hot: false, warm: has(false), cold: has(true) }
    }

    /// Opens the files that are not open yet, and returns those that are not on this machine.
    /// Nothing can be read without them, because a missing file must not look like missing events.
    pub fn open(&mut self, open: Opener<'_>) -> Vec<Arc<KeptFile>> {
        let mut missing = Vec::new();
        for part in self.parts.iter_mut().filter(|part| part.open.is_none()) {
            part.open = open(&part.kept);
            if part.open.is_none() {
                missing.push(part.kept.clone());
            }
        }
        missing
    }

    /// Removes some files from the view, and returns them.
    pub fn leave_out(&mut self, is_left_out: &dyn Fn(&KeptFile) -> bool) -> Vec<Arc<KeptFile>> {
        self.parts.extract_if(.., |part| is_left_out(&part.kept)).map(|part| part.kept).collect()
    }

    /// The files, one after the other.
    pub fn parts(&self) -> impl Iterator<Item = Result<OpenPart<'_>, ScanStopped>> {
        self.parts.iter().map(|part| match &part.open {
            Some(open) => Ok(OpenPart { view: self, kept: &part.kept, open: &**open }),
            None => Err(ScanStopped::History),
        })
    }
}

impl OpenPart<'_> {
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
        each: &mut dyn FnMut(u32, WindowRow) -> Result<(), ScanStopped>,
    ) -> Result<(), ScanStopped> {
        let (file, slices) = (&self.kept.file, &self.view.slices);
        let first = slices.partition_point(|slice| slice.to_ms <= file.from_ms);
        let last = slices.partition_point(|slice| slice.from_ms < file.to_ms);
        let Some((from, to)) =
            slices.get(first..last).and_then(|within| within.first().zip(within.last()))
        else {
            return Ok(());
        };
        if should_stop() {
            return Err(ScanStopped::Cancelled);
        }
        let not_counted = self.kept.not_counted(self.keys());
        let mut read = 0usize;
        self.open.read(from.from_ms..to.to_ms, wants, selects, &mut |row| {
            read += 1;
            if read.is_multiple_of(LOOK_EVERY) && should_stop() {
                return Err(ScanStopped::Cancelled);
            }
            if not_counted.has(row.key, row.start_ms) {
                return Ok(());
            }
            match slice_at(slices, row.start_ms) {
                Some(slice) if slice.grain == file.grain => each(slice.bucket, row),
                _ => Ok(()),
            }
        })
    }
}
