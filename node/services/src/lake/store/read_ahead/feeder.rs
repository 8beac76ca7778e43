//! Passes history files to a [`WindowReader`], for jobs that need whole windows: the export to
//! ClickHouse, the comparison with it, and repairs. What a job holds does not depend on how much a
//! shard has of one day.

use std::collections::{HashMap, HashSet, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use tallymesh_actors::ShardRouter;
use tallymesh_protocol::aggregate::Wants;
use tallymesh_storage::shard::pinned::{ExtraKeys, PinnedWindows, WindowReader};
use tallymesh_storage::windows::{KeptFile, OpenHistory, WindowRow};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

use super::InOrder;
use crate::lake::History;

/// Memory for the decoded windows of one reader, in bytes.
const DECODED_BYTES_MAX: usize = 32 << 20;
/// Size of the files that a job keeps open for later passes and readers, in bytes. Without them it
/// would download the same files again and again where the cache has no room.
const KEPT_BYTES_MAX: u64 = 64 << 20;
/// A smaller file counts as this many bytes, because its decoded footer and keys take memory, too.
const FILE_BYTES_MIN: u64 = 1 << 20;

/// Why a reader cannot continue.
pub enum FeedError {
    Unopened(Unopened),
    Undecodable,
}

impl fmt::Display for FeedError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unopened(unopened) => &unopened.why,
            Self::Undecodable => "windows cannot be decoded; the node's log says why",
        })
    }
}

/// A file that cannot be opened.
pub struct Unopened {
    pub kept: Arc<KeptFile>,
    pub why: String,
    /// How long the job waited for it.
    pub waited: Duration,
}

/// Files that are being fetched. They outlast a pass, which may end before their turn.
struct Ahead {
    files: VecDeque<Arc<KeptFile>>,
    opened: InOrder<dyn OpenHistory>,
}

/// Open files by name, each with the bytes that it counts as.
struct KeptOpen<F>(HashMap<String, (F, u64)>);

impl<F> KeptOpen<F> {
    /// Keeps a file if there is room. It displaces none that is `needed`: passes read the same files
    /// in the same order, so each would be gone just before its turn.
    fn offer(&mut self, name: &str, bytes: u64, file: F, needed: &HashSet<String>) {
        let bytes = bytes.max(FILE_BYTES_MIN);
        if !self.has_room(bytes) {
            self.0.retain(|name, _| needed.contains(name));
        }
        if self.has_room(bytes) {
            self.0.insert(name.to_owned(), (file, bytes));
        }
    }

    fn has_room(&self, bytes: u64) -> bool {
        self.0.values().map(|(_, bytes)| bytes).sum::<u64>() + bytes <= KEPT_BYTES_MAX
    }

    fn get(&self, name: &str) -> Option<&F> {
        self.0.get(name).map(|(file, _)| file)
    }
}

/// The files of one job.
pub struct Feeder {
    history: Arc<History>,
    router: ShardRouter,
    /// Maximum wait for one file. There is none for all together, or a large day would never be read.
    patience: Duration,
    open: KeptOpen<Arc<dyn OpenHistory>>,
    ahead: Option<Ahead>,
}

impl Feeder {
    pub fn new(history: &Arc<History>, router: &ShardRouter, patience: Duration) -> Self {
        let open = KeptOpen(HashMap::new());
        Self { history: history.clone(), router: router.clone(), patience, open, ahead: None }
    }

    pub fn router(&self) -> &ShardRouter {
        &self.router
    }

    /// Begins to read pinned windows.
    ///
    /// # Errors
    /// [`FeedError::Undecodable`].
    pub async fn reader(
        &mut self,
        pinned: PinnedWindows,
        wants: Wants,
    ) -> Result<WindowReader, FeedError> {
        let now = self.router.clock().monotonic();
        let begin =
            move || pinned.verify(wants, now).map(|()| pinned.reader(wants, DECODED_BYTES_MAX));
        blocking(begin).await?.map_err(|error| {
            tracing::error!(%error, "windows cannot be read");
            FeedError::Undecodable
        })
    }

    /// Whether the file is open already, and so needs no download.
    pub fn has(&self, kept: &KeptFile) -> bool {
        self.open.get(&kept.file.name).is_some()
    }

    /// Has the reader decode the files of its current pass, one at a time.
    ///
    /// # Errors
    /// The first file that cannot be read.
    pub async fn feed(&mut self, mut reader: WindowReader) -> Result<WindowReader, FeedError> {
        let files = Vec::from_iter(reader.files().cloned());
        let needed = HashSet::from_iter(files.iter().map(|kept| kept.file.name.clone()));
        for (at, kept) in files.iter().enumerate() {
            if reader.files().next().is_none() {
                break;
            }
            let file = match self.open.get(&kept.file.name) {
                Some(file) => file.clone(),
                None => {
                    let fetched = self.fetch(kept, &files[at + 1..]).await;
                    let file = fetched.map_err(FeedError::Unopened)?;
                    self.open.offer(&kept.file.name, kept.file.bytes, file.clone(), &needed);
                    file
                }
            };
            let read = blocking(move || reader.read_file(&*file)).await?;
            reader = read.map_err(|_| FeedError::Undecodable)?;
        }
        Ok(reader)
    }

    /// Opens a file. Those that are likely to `follow` are read ahead.
    ///
    /// # Errors
    /// The file cannot be opened in time.
    pub async fn fetch(
        &mut self,
        kept: &Arc<KeptFile>,
        follow: &[Arc<KeptFile>],
    ) -> Result<Arc<dyn OpenHistory>, Unopened> {
        let is_next = |ahead: &Ahead| ahead.files.front().is_some_and(|of| of.file == kept.file);
        let mut ahead = self.ahead.take().filter(is_next).unwrap_or_else(|| {
            let absent = follow.iter().filter(|of| !self.has(of));
            let files = Vec::from_iter([kept].into_iter().chain(absent).cloned());
            let opened = self.history.windows_in_order(&self.router, files.clone());
            Ahead { files: files.into(), opened }
        });
        let began = Instant::now();
        let opened = match timeout(self.patience, ahead.opened.next()).await {
            Ok(Some((_, opened))) => {
                ahead.files.pop_front();
                self.ahead = Some(ahead);
                opened.map_err(|unread| unread.why)
            }
            Ok(None) | Err(_) => Err("the history store does not answer in time".to_owned()),
        };
        opened.map_err(|why| Unopened { kept: kept.clone(), why, waited: began.elapsed() })
    }

    /// Adds all pinned windows to `all`, off the async threads.
    ///
    /// # Errors
    /// As [`Self::feed`].
    pub async fn fold<T: Send + 'static>(
        &mut self,
        pinned: PinnedWindows,
        wants: Wants,
        mut all: T,
        mut add: impl FnMut(&mut T, WindowRow, &ExtraKeys) + Send + 'static,
    ) -> Result<T, FeedError> {
        let mut reader = self.reader(pinned, wants).await?;
        while !reader.is_finished() {
            reader = self.feed(reader).await?;
            (reader, all, add) = blocking(move || {
                while let Some(window) = reader.next_window() {
                    add(&mut all, window, reader.extra_keys());
                }
                (reader, all, add)
            })
            .await?;
        }
        Ok(all)
    }
}

/// Runs `work` on a blocking thread. A panic has been logged, and fails only this read.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, FeedError> {
    spawn_blocking(work).await.map_err(|_| FeedError::Undecodable)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads files of this size in one pass, and returns how many were not open.
    fn downloads(open: &mut KeptOpen<()>, files: std::ops::Range<u32>, bytes: u64) -> usize {
        let names = Vec::from_iter(files.map(|file| file.to_string()));
        let needed = HashSet::from_iter(names.clone());
        let absent = Vec::from_iter(names.iter().filter(|name| open.get(name).is_none()));
        absent.iter().for_each(|name| open.offer(name, bytes, (), &needed));
        absent.len()
    }

    #[test]
    fn a_pass_finds_as_many_files_open_as_fit_and_closes_those_of_earlier_times() {
        for (bytes, fitting) in [(KEPT_BYTES_MAX / 4, 4), (1, 64)] {
            let mut open = KeptOpen(HashMap::new());
            let passes = [0..100, 0..100, 0..100, 100..103, 100..103];
            let downloads = passes.map(|files| downloads(&mut open, files, bytes));
            assert_eq!(downloads, [100, 100 - fitting, 100 - fitting, 3, 0]);
        }
    }
}
