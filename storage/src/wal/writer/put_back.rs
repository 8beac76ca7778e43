//! Continues in a copy of the open segment if another program has deleted or moved that.

use std::time::Duration;

use super::WalWriter;
use crate::StorageError;
use crate::wal::segment;

/// How often the open segment is looked for. A sync only shows that it was deleted, not that it was
/// moved.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of attempts after a sync. The other program may delete a copy, too.
const ATTEMPTS_MAX: usize = 5;

impl WalWriter {
    /// Calls [`Self::check_open_segment`] if that is due.
    pub(super) fn check_segments(&mut self, now: Duration) {
        let Some(guarded) = self.shared.guarded.get().filter(|_| !self.has_failed) else { return };
        match self.checked_at {
            Some(at) if now.saturating_sub(at) < CHECK_INTERVAL => return,
            Some(_) => {}
            None => guarded.begin(self.closed.iter().map(|of| of.number).chain([self.number])),
        }
        self.checked_at = Some(now);
        self.check_open_segment();
    }

    /// Writes the open segment again if it is missing. All that was appended must be synced.
    pub(super) fn check_open_segment(&mut self) {
        if self.checked_at.is_some() && !self.disk.exists(&segment::path(&self.dir, self.number)) {
            // The next sync stops the log if entries would be lost.
            let _ = self.put_back_open_segment();
        }
    }

    /// Writes the open segment again, waiting for room if need be, and appends to the copy from now
    /// on.
    pub(super) fn put_back_open_segment(&mut self) -> Result<(), StorageError> {
        let path = segment::path(&self.dir, self.number);
        let stopped = |why: String| {
            StorageError::Invalid(format!(
                "{} was deleted or replaced while this node was writing to it{why}; see \
                 ops/damaged-files.md before you stop the node",
                path.display()
            ))
        };
        let guarded = self.shared.guarded.get().filter(|_| !self.disk.exists(&path));
        let guarded = guarded.ok_or_else(|| stopped(String::new()))?;
        let (number, bytes) = (self.number, Some(u64::from(self.end)));
        let mut attempt = || self.waiter.retry(&path, || guarded.put_back(number, bytes));
        let file = (1..ATTEMPTS_MAX).fold(attempt(), |file, _| file.or_else(|_| attempt()));
        self.open.file =
            file.map_err(|why| stopped(format!(", and cannot be written again: {why}")))?;
        // The copy has no zeroes at its end.
        if self.ahead != u32::MAX {
            self.ahead = self.end;
        }
        Ok(())
    }
}
