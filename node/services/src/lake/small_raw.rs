//! Merges small files of raw events. Each move of events makes a file for every tenant and month
//! among them, however few events that has.

use std::sync::Arc;

use tallymesh_actors::ShardRouter;
use tallymesh_lake::events::{MergedEvents, ParquetEvents, merge_events};
use tallymesh_lake::windows::write::Written;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::{HistoryEntry, Move};
use tallymesh_protocol::log_format::FORMAT_JOURNEYS;
use tallymesh_storage::windows::KeptFile;

use super::{History, RAW_FILES, apply, columns, look, rewrite};

/// Maximum number of files to remember as too large. Beyond that, all are tried again.
const TOO_LARGE_FILES_MAX: usize = 4_096;

impl History {
    /// Merges small files of raw events into one, if that is due. Returns whether there were any.
    pub(super) async fn merge_raw_files(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        now_ms: i64,
    ) -> bool {
        // Nodes running older versions cannot apply this log entry, and would stop at it.
        if !router.agreed().state().all_read(FORMAT_JOURNEYS)
            || !self.is_due(shard, RAW_FILES, now_ms)
        {
            return false;
        }
        let (retries, too_large) = (self.retries.clone(), self.too_large.lock().clone());
        let found = look(router, shard, move |state| {
            let mut passed_over = retries.passed_over(state, now_ms);
            passed_over.extend(too_large);
            let found = state.mergeable_raw(now_ms, |name| !passed_over.contains(name))?;
            Some((state.applied_index(), found))
        });
        let Some((applied_index, (number, kept))) = found.await.flatten() else { return false };
        let Some(open) = self.open_to_merge(router, shard, &kept, now_ms).await else {
            return false;
        };
        let mut names: Vec<String> = kept.iter().map(|kept| kept.file.name.clone()).collect();
        let (mut typing, own) = (columns::typing(router, None), rewrite::shorter(router));
        let merged = tokio::task::spawn_blocking(move || {
            let files: Vec<_> =
                open.iter().zip(&kept).map(|(open, kept)| (&**open, &kept.file)).collect();
            let mut merged = merge_events(&files, shard, applied_index, &mut typing);
            if let (Ok(MergedEvents::First(_, written)), Some(own)) = (&mut merged, &own) {
                rewrite::mark(written, own);
            }
            merged
        });
        let may_be_more = match merged.await {
            Ok(Ok(MergedEvents::First(files, Written { bytes, file }))) => {
                names.truncate(files);
                names.iter().for_each(|name| self.open_events.forget(name));
                let (events, what) = (file.events, Move::Merge { names, file });
                let has_merged =
                    apply(router, shard, &HistoryEntry { number, what }, &[bytes]).await;
                if has_merged {
                    tracing::debug!(%shard, files, events, "merged small files of raw events");
                }
                has_merged
            }
            Ok(Ok(MergedEvents::TooLarge(at))) => {
                let mut too_large = self.too_large.lock();
                let is_full = too_large.len() >= TOO_LARGE_FILES_MAX;
                if is_full {
                    too_large.clear();
                }
                // With so many of them, only the pause keeps this from going round in circles.
                too_large.insert(names.swap_remove(at)) && !is_full
            }
            Ok(Err(error)) => {
                tracing::error!(%shard, %error, "cannot merge files of raw events");
                false
            }
            // The task panicked, and the panic has been logged.
            Err(_) => false,
        };
        if may_be_more {
            self.recheck_at(shard, RAW_FILES, 0);
        }
        may_be_more
    }

    /// Opens all of the files. One that cannot be read is left out of the next attempts.
    async fn open_to_merge(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        files: &[Arc<KeptFile>],
        now_ms: i64,
    ) -> Option<Vec<Arc<ParquetEvents>>> {
        let mut open = Vec::with_capacity(files.len());
        for kept in files {
            match self.retries.timed(kept, now_ms, self.read_events(router, kept)).await {
                Ok(file) => open.push(file),
                Err(error) => {
                    tracing::warn!(
                        %shard,
                        %error,
                        "cannot read small files of raw events to merge them; retrying later"
                    );
                    self.retries.postpone(kept, error.into(), now_ms);
                    self.recheck_at(shard, RAW_FILES, 0);
                    return None;
                }
            }
        }
        Some(open)
    }
}
