//! Downloads from a bucket, which takes tens of milliseconds for each request, loses one now and
//! then, and may limit their rate. A query over years needs more than a thousand small files.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{GetOptions, GetRange, GetResult, ObjectStore};
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

/// Maximum number of downloads at a time. Each holds its file in memory, so a large file takes one
/// of these slots for every [`SLOT_BYTES`].
const SLOTS: u32 = 32;
const SLOT_BYTES: u64 = 1 << 20;
/// The most slots that one download takes, so that four can always run.
const DOWNLOAD_SLOTS_MAX: u32 = SLOTS / 4;
/// For how long every download takes the most slots after the store has asked for fewer requests,
/// or after a slow download.
const THROTTLED_FOR: Duration = Duration::from_secs(300);
/// A download that takes this long may share a narrow link with so many that all of them time out.
pub(super) const SLOW_DOWNLOAD: Duration = Duration::from_secs(30);
/// Silence after which a request is sent again. It doubles each time, so that a store that is merely
/// slow gets few additional requests.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// Decides when a download may begin.
pub(super) struct Downloads {
    slots: Arc<Semaphore>,
    /// Downloads wait here, so that they learn how many slots they need only when they are next.
    queue: AsyncMutex<()>,
    /// A lock for each file that somebody waits for, by name.
    wanted: Mutex<HashMap<String, Weak<AsyncMutex<Option<Bytes>>>>>,
    throttled_at: Mutex<Option<Instant>>,
}

impl Default for Downloads {
    fn default() -> Self {
        let slots = Arc::new(Semaphore::new(SLOTS as usize));
        Self {
            slots,
            queue: AsyncMutex::default(),
            wanted: Mutex::default(),
            throttled_at: Mutex::default(),
        }
    }
}

impl Downloads {
    /// Waits until nobody else downloads a file. The claim hands the content on to those who
    /// wait, because a full disk cannot cache it.
    pub async fn claim(&self, name: &str) -> OwnedMutexGuard<Option<Bytes>> {
        let lock = {
            let mut wanted = self.wanted.lock();
            wanted.retain(|_, lock| lock.strong_count() > 0);
            let lock = wanted.get(name).and_then(Weak::upgrade).unwrap_or_default();
            wanted.insert(name.to_owned(), Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }

    /// Waits until there is room for a download of this size.
    pub async fn slots_for(&self, bytes: u64) -> OwnedSemaphorePermit {
        let _next = self.queue.lock().await;
        let is_throttled = self.throttled_at.lock().is_some_and(|at| at.elapsed() < THROTTLED_FOR);
        let by_size = bytes.div_ceil(SLOT_BYTES).clamp(1, DOWNLOAD_SLOTS_MAX.into()) as u32;
        let slots = if is_throttled { DOWNLOAD_SLOTS_MAX } else { by_size };
        let slots = self.slots.clone().acquire_many_owned(slots).await;
        slots.unwrap_or_else(|_| unreachable!("the semaphore is never closed"))
    }

    pub fn throttle(&self) {
        *self.throttled_at.lock() = Some(Instant::now());
    }
}

/// Reads an object that should have `bytes`, and not much more of a larger one. If the answer
/// stops halfway, the rest is requested again. The caller limits the time and checks the digest.
pub(super) async fn download(
    store: &dyn ObjectStore,
    path: &Path,
    bytes: u64,
) -> object_store::Result<Bytes> {
    let mut content = Vec::with_capacity(bytes as usize);
    let mut silence_max = SILENCE_MAX;
    loop {
        let answer = first_answer(store, path, content.len() as u64).await?;
        let end = answer.meta.size.min(bytes + 1);
        let mut body = answer.into_stream();
        while let Ok(piece) = timeout(silence_max, body.try_next()).await {
            let Some(piece) = piece? else { return Ok(content.into()) };
            content.extend_from_slice(&piece);
            if content.len() as u64 >= end {
                return Ok(content.into());
            }
        }
        silence_max *= 2;
    }
}

/// Requests an object from `offset` on, again and again until one of the requests is answered.
async fn first_answer(
    store: &dyn ObjectStore,
    path: &Path,
    offset: u64,
) -> object_store::Result<GetResult> {
    let (mut requests, mut silence_max) = (FuturesUnordered::new(), SILENCE_MAX);
    loop {
        let range = (offset > 0).then_some(GetRange::Offset(offset));
        requests.push(store.get_opts(path, GetOptions { range, ..GetOptions::default() }));
        while let Ok(Some(answer)) = timeout(silence_max, requests.next()).await {
            // A busy store may refuse the additional request, and still answer the first.
            if requests.is_empty() || !matches!(answer, Err(object_store::Error::Generic { .. })) {
                return answer;
            }
        }
        silence_max *= 2;
    }
}
