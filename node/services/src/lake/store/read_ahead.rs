//! Opens files for jobs that go through many of them, such as replays and deletions. One at a time,
//! they would spend most of their time waiting for the bucket.

mod feeder;

use std::sync::Arc;

use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use tallymesh_actors::ShardRouter;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_replica::local::{HistoryReader, Unread};
use tallymesh_storage::raw::OpenRaw;
use tallymesh_storage::windows::{KeptFile, OpenHistory};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::spawn_blocking;
use tokio_util::task::AbortOnDropHandle;

use crate::lake::History;
pub use feeder::{FeedError, Feeder, Unopened};

/// How much all jobs of a node download at once, in MiB. The store's client has room for 32, which
/// leaves some for queries. While the store is throttled, they queue behind these files.
const AT_ONCE_MIB: u64 = 24;
/// Limits of the number of files that a job reads at once, whatever their size.
const AT_ONCE_FILES_MIN: u64 = 3;
const AT_ONCE_FILES_MAX: u64 = 16;

/// Files in the order in which they were asked for, each open or with the reason why it is not.
pub type InOrder<T> = BoxStream<'static, (Arc<KeptFile>, Result<Arc<T>, Unread>)>;

/// Keeps the downloads of all jobs within [`AT_ONCE_MIB`].
pub struct JobRoom(Semaphore);

impl Default for JobRoom {
    fn default() -> Self {
        Self(Semaphore::new(AT_ONCE_MIB as usize))
    }
}

impl JobRoom {
    /// Waits until a job may download a file. The permit must be dropped as soon as the file has
    /// arrived, because the job may need another one first.
    pub async fn hold(&self, file: &HistoryFile) -> SemaphorePermit<'_> {
        let mib = file.bytes.div_ceil(1 << 20).clamp(1, AT_ONCE_MIB / AT_ONCE_FILES_MIN);
        let held = self.0.acquire_many(mib as u32).await;
        held.unwrap_or_else(|_| unreachable!("the semaphore is never closed"))
    }
}

/// How many of these files a job may read at once.
pub fn at_once(files: &[Arc<KeptFile>]) -> usize {
    let largest_mib = files.iter().map(|kept| kept.file.bytes.div_ceil(1 << 20)).fold(1, u64::max);
    (AT_ONCE_MIB / largest_mib).clamp(AT_ONCE_FILES_MIN, AT_ONCE_FILES_MAX) as usize
}

impl History {
    /// Opens files of raw events, and fetches the next ones while the caller reads.
    pub fn events_in_order(
        self: &Arc<Self>,
        router: &ShardRouter,
        files: Vec<Arc<KeptFile>>,
    ) -> InOrder<dyn OpenRaw> {
        self.in_order(router, files, Self::open_raw, |history, router, kept| async move {
            history.fetch_raw(&router, &kept).await
        })
    }

    /// Like [`Self::events_in_order`], for files of windows.
    pub fn windows_in_order(
        self: &Arc<Self>,
        router: &ShardRouter,
        files: Vec<Arc<KeptFile>>,
    ) -> InOrder<dyn OpenHistory> {
        self.in_order(router, files, Self::open_kept, |history, router, kept| async move {
            history.fetch(&router, &kept).await
        })
    }

    fn in_order<T, F>(
        self: &Arc<Self>,
        router: &ShardRouter,
        files: Vec<Arc<KeptFile>>,
        open_here: fn(&Self, &KeptFile) -> Option<Arc<T>>,
        fetch: fn(Arc<Self>, ShardRouter, Arc<KeptFile>) -> F,
    ) -> InOrder<T>
    where
        T: ?Sized + Send + Sync + 'static,
        F: Future<Output = Result<Arc<T>, Unread>> + Send + 'static,
    {
        let (history, router, at_once) = (self.clone(), router.clone(), at_once(&files));
        let open = move |kept: Arc<KeptFile>| {
            let fetched = fetch(history.clone(), router.clone(), kept.clone());
            let (history, own) = (history.clone(), kept.clone());
            // A task, because a fetch that nobody polls would hold up the queue of all downloads.
            let task = tokio::spawn(async move {
                let here = (history.clone(), own.clone());
                if let Ok(Some(open)) = spawn_blocking(move || open_here(&here.0, &here.1)).await {
                    return Ok(open);
                }
                let _room = history.job_room.hold(&own.file).await;
                fetched.await
            });
            AbortOnDropHandle::new(task)
                .map(|opened| (kept, opened.unwrap_or_else(|error| Err(error.to_string().into()))))
        };
        stream::iter(files).map(open).buffered(at_once).boxed()
    }
}
