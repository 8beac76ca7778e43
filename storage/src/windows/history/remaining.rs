//! How far a scan has come. A range of years has more files than fit into memory or onto the disk,
//! so a scan reads one at a time, and pauses at one that has to be fetched.

use std::collections::VecDeque;
use std::sync::Arc;

use super::KeptFile;

/// What a scan has yet to read: first what the shard holds itself, then history files. Their order
/// is fixed, so that sums do not depend on which files were cached.
pub struct Remaining {
    has_begun: bool,
    files: VecDeque<Arc<KeptFile>>,
}

impl Remaining {
    pub(crate) fn new(files: impl IntoIterator<Item = Arc<KeptFile>>) -> Self {
        Self { has_begun: false, files: files.into_iter().collect() }
    }

    /// Returns `true` the first time: the caller then has to read what the shard holds itself.
    pub(crate) fn begin(&mut self) -> bool {
        !std::mem::replace(&mut self.has_begun, true)
    }

    /// Opens the next file, which the caller has to read. `None` if there is none, or if it is not
    /// on this machine.
    pub(crate) fn open_next<F>(
        &mut self,
        open: &dyn Fn(&KeptFile) -> Option<F>,
    ) -> Option<(Arc<KeptFile>, F)> {
        let file = open(self.files.front()?)?;
        self.files.pop_front().map(|kept| (kept, file))
    }

    /// Gives up reading the next file. Returns whether there was one.
    pub fn skip_next(&mut self) -> bool {
        self.files.pop_front().is_some()
    }

    /// Gives up reading a file.
    pub(crate) fn leave_out(&mut self, name: &str) {
        self.files.retain(|kept| kept.file.name != name);
    }

    /// The files that have not been read, in order.
    pub fn files(&self) -> &VecDeque<Arc<KeptFile>> {
        &self.files
    }

    /// Whether everything has been read.
    pub(crate) fn is_empty(&self) -> bool {
        self.has_begun && self.files.is_empty()
    }
}
