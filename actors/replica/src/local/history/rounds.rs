//! Fetches history files for queries in rounds: a few are fetched, read and closed before the next
//! ones are asked for. So a query over years holds no more than one over a week.
//!
//! A fetched file that is in use takes memory if the cache had no room for it, and else disk space,
//! even after the cache has dropped it. The limits here bound both.

use std::collections::HashMap;
use std::sync::Arc;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tallymesh_protocol::error::Problem;
use tallymesh_storage::raw::OpenRaw;
use tallymesh_storage::shard::Openers;
use tallymesh_storage::windows::{KeptFile, OpenHistory, Remaining};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::{OtherCopies, QUERY_FETCHES_MAX, Unread, events_unread, store_timed_out};
use crate::local::LocalShards;
use crate::local::problems::timed_out;

/// Size of the files of one round, in bytes. A round always has at least one.
const ROUND_BYTES_MAX: u32 = 16 << 20;
/// Size of the fetched files that one query holds, over all its shards on this node, in bytes.
const QUERY_BYTES_MAX: u32 = 64 << 20;
/// Size of the fetched files that all queries of this node hold, in bytes.
const NODE_BYTES_MAX: u32 = 256 << 20;
/// The least that a file counts for, in bytes, because its footer and keys take memory, too.
const FILE_BYTES_MIN: u32 = 128 << 10;

// A round that is larger than a room would wait for ever.
const _: () = assert!(ROUND_BYTES_MAX <= QUERY_BYTES_MAX && QUERY_BYTES_MAX <= NODE_BYTES_MAX);

/// A query of one shard that pauses at a file that is not on this machine.
pub(in crate::local) trait Scan: Send + 'static {
    /// Reads until it is done, or comes to a file that `open` does not have.
    fn read(&mut self, open: Openers<'_>, should_stop: &dyn Fn() -> bool) -> Result<(), Problem>;

    fn remaining(&self) -> &Remaining;

    /// Leaves out a file that cannot be fetched, or fails.
    fn do_without(&mut self, _kept: &KeptFile, unread: Unread) -> Result<(), Problem> {
        Err(events_unread(&unread.why))
    }
}

/// The limits that the shards of one query share.
pub(in crate::local) struct QueryRoom {
    bytes: Arc<Semaphore>,
    fetches: Arc<Semaphore>,
}

impl Default for QueryRoom {
    fn default() -> Self {
        Self { bytes: semaphore(QUERY_BYTES_MAX as usize), fetches: semaphore(QUERY_FETCHES_MAX) }
    }
}

impl QueryRoom {
    /// Waits until the files of a round can be held. Whoever has the permits must not wait for more.
    pub async fn hold(
        &self,
        node: &NodeRoom,
        round: &[Arc<KeptFile>],
    ) -> [OwnedSemaphorePermit; 2] {
        let bytes = round.iter().map(|kept| weight(kept)).sum::<u32>();
        // The query's own room comes first, so that its waiting shards hold up no other query.
        let of_query = take(&self.bytes, bytes).await;
        [of_query, take(&node.bytes, bytes).await]
    }

    /// Waits until one more file may be asked for.
    pub async fn turn_to_fetch(&self) -> OwnedSemaphorePermit {
        take(&self.fetches, 1).await
    }
}

/// The limits that all queries of a node share.
pub(in crate::local) struct NodeRoom {
    bytes: Arc<Semaphore>,
    /// Rounds that are being read. They leave query permits for those who need no download.
    readers: Arc<Semaphore>,
    /// Searches come shard by shard, so all of them together count as one query.
    pub searches: QueryRoom,
    /// So do the journeys that other nodes ask for.
    pub journeys_of_others: Arc<QueryRoom>,
}

impl NodeRoom {
    pub fn new(threads: usize) -> Self {
        Self {
            bytes: semaphore(NODE_BYTES_MAX as usize),
            readers: semaphore(threads),
            searches: QueryRoom::default(),
            journeys_of_others: Arc::default(),
        }
    }
}

fn semaphore(permits: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(permits))
}

async fn take(semaphore: &Arc<Semaphore>, permits: u32) -> OwnedSemaphorePermit {
    let taken = semaphore.clone().acquire_many_owned(permits).await;
    taken.unwrap_or_else(|_| unreachable!("the semaphore is never closed"))
}

fn weight(kept: &KeptFile) -> u32 {
    kept.file.bytes.clamp(FILE_BYTES_MIN.into(), QUERY_BYTES_MAX.into()) as u32
}

/// The first of these files that fit into a round.
pub(in crate::local) fn next_round<'f>(
    files: impl IntoIterator<Item = &'f Arc<KeptFile>>,
) -> Vec<Arc<KeptFile>> {
    let mut bytes = 0;
    let fitting = files.into_iter().enumerate().take_while(|(nth, kept)| {
        bytes += weight(kept);
        *nth == 0 || bytes <= ROUND_BYTES_MAX
    });
    fitting.map(|(_, kept)| kept.clone()).collect()
}

enum Opened {
    Windows(Arc<dyn OpenHistory>),
    Events(Arc<dyn OpenRaw>),
}

/// The fetched files of a round, by name. It gives its room back when it is dropped.
pub(in crate::local) struct Round {
    files: HashMap<String, Opened>,
    _room: [OwnedSemaphorePermit; 2],
}

impl LocalShards {
    /// Has a scan read what it can without the network.
    pub(in crate::local) fn read_here(
        &self,
        scan: &mut impl Scan,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<(), Problem> {
        self.read_with(scan, &HashMap::new(), should_stop)?;
        // Downloads should displace the files that are needed last, and not those that come next.
        if let Some(reader) = self.inner.history.get() {
            scan.remaining().files().iter().rev().for_each(|kept| reader.expect_use(kept));
        }
        Ok(())
    }

    fn read_with(
        &self,
        scan: &mut impl Scan,
        fetched: &HashMap<String, Opened>,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<(), Problem> {
        let windows = &|kept: &KeptFile| match fetched.get(&kept.file.name) {
            Some(Opened::Windows(open)) => Some(open.clone()),
            _ => self.open_kept(kept),
        };
        let events = &|kept: &KeptFile| match fetched.get(&kept.file.name) {
            Some(Opened::Events(open)) => Some(open.clone()),
            _ => self.open_raw(kept),
        };
        scan.read(Openers { windows, events }, should_stop)
    }

    /// Fetches files for a scan that has paused, until it has read them all.
    ///
    /// # Errors
    /// Those of the scan, or the deadline has passed.
    pub(in crate::local) async fn read_in_rounds<S: Scan>(
        &self,
        others: &dyn OtherCopies,
        mut scan: S,
        room: &QueryRoom,
        until: Instant,
    ) -> Result<S, Problem> {
        while !scan.remaining().files().is_empty() {
            let files = next_round(scan.remaining().files());
            let do_without = |kept: &KeptFile, unread: Unread| scan.do_without(kept, unread);
            let round = self.fetch_round(others, &files, do_without, room, until).await?;
            scan = self.read_round(scan, round, until).await?;
        }
        Ok(scan)
    }

    /// Has a scan go on with the files of a round.
    pub(in crate::local) async fn read_round<S: Scan>(
        &self,
        mut scan: S,
        round: Round,
        until: Instant,
    ) -> Result<S, Problem> {
        let reader = timeout_at(until, take(&self.inner.room.readers, 1)).await;
        let (reader, local) = (reader.map_err(|_| timed_out())?, self.clone());
        let read = self.run_with_permit(until, move |should_stop| {
            // Both are held until the reading ends, even if the caller has stopped waiting.
            let (_reader, round) = (reader, round);
            local.read_with(&mut scan, &round.files, should_stop).map(|()| scan)
        });
        read.await?
    }

    /// Fetches the files that [`next_round`] has chosen. See [`Scan::do_without`].
    pub(in crate::local) async fn fetch_round(
        &self,
        others: &dyn OtherCopies,
        files: &[Arc<KeptFile>],
        mut do_without: impl FnMut(&KeptFile, Unread) -> Result<(), Problem>,
        room: &QueryRoom,
        until: Instant,
    ) -> Result<Round, Problem> {
        let reader = self.reader()?;
        let held = timeout_at(until, room.hold(&self.inner.room, files)).await;
        let mut round =
            Round { files: HashMap::new(), _room: held.map_err(|_| store_timed_out())? };
        let mut fetching = FuturesUnordered::new();
        for kept in files {
            fetching.push(async move {
                let _turn = room.turn_to_fetch().await;
                let opened = if kept.file.is_raw() {
                    reader.fetch_raw(others, kept).await.map(Opened::Events)
                } else {
                    reader.fetch(others, kept).await.map(Opened::Windows)
                };
                (kept, opened)
            });
        }
        while let Some((kept, opened)) =
            timeout_at(until, fetching.next()).await.map_err(|_| store_timed_out())?
        {
            match opened {
                Ok(opened) => drop(round.files.insert(kept.file.name.clone(), opened)),
                Err(unread) => do_without(kept, unread)?,
            }
        }
        Ok(round)
    }
}
