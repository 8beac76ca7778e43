//! Opens the history files of raw events for one reading, and remembers those that it could not.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use tallymesh_replica::local::HistoryReader;
use tallymesh_storage::raw::{Looked, OpenRaw, RawEvent};
use tallymesh_storage::windows::{KeptFile, ScanStopped};
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::lake::{History, InOrder};
use crate::replay::order::UnreadableFile;

/// Time lost to failed downloads after which only files on this machine are opened. A store that is
/// down must not cost one timeout per file.
const FAILING_TIME_MAX: Duration = Duration::from_secs(20);

/// What a reading does about a file that cannot be opened.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum IfUnreadable {
    Stop,
    Skip,
}

pub(super) struct Opener<'a> {
    history: &'a History,
    files: InOrder<dyn OpenRaw>,
    if_unreadable: IfUnreadable,
    failing_time: Duration,
    /// The file that was opened last, with the reason to give if the reading fails there.
    pub last: Option<UnreadableFile>,
    pub skipped: u64,
}

impl<'a> Opener<'a> {
    pub fn new(
        history: &'a History,
        files: InOrder<dyn OpenRaw>,
        if_unreadable: IfUnreadable,
    ) -> Self {
        Self { history, files, if_unreadable, failing_time: Duration::ZERO, last: None, skipped: 0 }
    }

    /// Opens the next file, which must be `kept`. It blocks.
    pub fn open(&mut self, kept: &KeptFile) -> Option<Arc<dyn OpenRaw>> {
        let opened = if self.failing_time < FAILING_TIME_MAX {
            self.fetch(kept)
        } else {
            self.history.open_raw(kept)
        };
        if opened.is_none() && self.if_unreadable == IfUnreadable::Skip {
            self.skipped += 1;
            return Some(Arc::new(Skipped));
        }
        opened
    }

    fn fetch(&mut self, kept: &KeptFile) -> Option<Arc<dyn OpenRaw>> {
        let began = Instant::now();
        let next = Handle::current().block_on(self.files.next());
        let (_, opened) = next.filter(|(next, _)| next.file.name == kept.file.name)?;
        // An archived file says nothing about the others.
        if opened.as_ref().is_err_and(|unread| unread.restore.is_none()) {
            self.failing_time += began.elapsed();
        }
        let why = opened.as_ref().map_or_else(ToString::to_string, |_| "it is damaged".to_owned());
        self.last = Some(UnreadableFile { file: kept.file.name.clone(), why, is_raw: true });
        opened.ok()
    }
}

/// Stands in for a file that is skipped.
struct Skipped;

impl OpenRaw for Skipped {
    fn read_looked(
        &self,
        _: &Looked<'_>,
        _: Range<i64>,
        _: &dyn Fn(&str) -> bool,
        _: &mut dyn FnMut(&RawEvent<'_>) -> Result<(), ScanStopped>,
    ) -> Result<(), ScanStopped> {
        Ok(())
    }
}
