//! Opens history files, and keeps them open for the next reader. An open file takes disk space even
//! after it is deleted, or memory if it never was on the disk. So a file of a bucket stays open only
//! while it is in the cache (`lake.warm`), and one beside the shards while a shard has it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tallymesh_actors::ShardRouter;
use tallymesh_lake::open::{OpenCache, OpenError, OpenFile};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_replica::local::{HistoryReader, OtherCopies, Unread};
use tallymesh_storage::windows::KeptFile;

use super::History;
use super::store::Store;

/// How often to look for open files that have left the shards.
const CLOSE_EVERY: Duration = Duration::from_secs(10);

impl History {
    pub(super) async fn keep_closing_files(&self, router: &ShardRouter) {
        loop {
            tokio::time::sleep(CLOSE_EVERY).await;
            self.close_files_that_left_the_shards(router);
        }
    }

    /// Closes the files that were uploaded, replaced or deleted. Followers hear of that only
    /// through the log.
    pub(super) fn close_files_that_left_the_shards(&self, router: &ShardRouter) {
        let mut gone = self.opened_here.lock().clone();
        for shard in router.local().shards_here() {
            if gone.is_empty() {
                return;
            }
            router.local().glance(ShardId(shard), |state| {
                for kept in state.kept_files().filter(|kept| !kept.is_stored()) {
                    gone.remove(&kept.file.name);
                }
            });
        }
        for name in gone {
            // In this order, a file that is opened again meanwhile is found next time.
            self.opened_here.lock().remove(&name);
            self.open.forget(&name);
            self.open_events.forget(&name);
        }
    }

    pub(super) fn close_files_that_leave_the_cache(&self) {
        let Some(store) = &self.store else { return };
        let (windows, events) = (self.open.clone(), self.open_events.clone());
        store.close_with(move |name| {
            windows.forget(name);
            events.forget(name);
        });
    }

    /// The store, if it is a bucket and has this file.
    pub(super) fn bucket_of(&self, kept: &KeptFile) -> Option<&Store> {
        self.store.as_ref().filter(|store| kept.is_stored() && store.is_bucket())
    }

    fn already_open<F: OpenFile>(&self, open: &OpenCache<F>, kept: &KeptFile) -> Option<Arc<F>> {
        let file = open.get(&kept.file.name)?;
        if let Some(bucket) = self.bucket_of(kept) {
            bucket.note_use(&kept.file.name);
        }
        Some(file)
    }

    /// Returns a function that verifies and opens the content of a file. It must not be called on
    /// an async thread.
    pub(super) fn opener<F: OpenFile>(
        &self,
        open: &Arc<OpenCache<F>>,
        kept: &KeptFile,
    ) -> impl Fn(&HistoryFile, Bytes) -> Result<Arc<F>, OpenError> + Clone + use<F> {
        let (open, bucket) = (open.clone(), self.bucket_of(kept).cloned());
        let opened_here = (!kept.is_stored()).then(|| self.opened_here.clone());
        move |file, bytes| {
            let opened = open.open(file, bytes)?;
            if let Some(names) = &opened_here {
                names.lock().insert(file.name.clone());
            }
            // Asked afterwards, because the cache may drop the file while it is being opened.
            if bucket.as_ref().is_some_and(|bucket| !bucket.is_cached(&file.name)) {
                open.forget(&file.name);
            }
            Ok(opened)
        }
    }

    /// Opens a file that is on this machine.
    pub(super) fn open_here<F: OpenFile>(
        &self,
        open: &Arc<OpenCache<F>>,
        kept: &KeptFile,
    ) -> Option<Arc<F>> {
        self.already_open(open, kept).or_else(|| {
            let opened = self.opener(open, kept)(&kept.file, self.content_here(kept)?);
            opened
                .inspect_err(|error| tracing::error!(%error, "cannot open a local history file"))
                .ok()
        })
    }

    /// Opens a file, from this node, the store or another replica.
    pub(super) async fn open_anywhere<F: OpenFile + Send + Sync + 'static>(
        &self,
        open: &Arc<OpenCache<F>>,
        others: &dyn OtherCopies,
        kept: &KeptFile,
    ) -> Result<Arc<F>, Unread> {
        match self.already_open(open, kept) {
            Some(file) => Ok(file),
            None => self.open_whole(others, kept, self.opener(open, kept)).await,
        }
    }
}
