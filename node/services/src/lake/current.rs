//! Provides the files that this node's SQL queries read for a table: history files, and copies of
//! the data that is not in files yet. Each shard determines both at a single log index, after all
//! writes that were acknowledged before the query. So no row is missing or duplicated.
//!
//! Copies of immutable data are reused by later queries and deleted when no longer needed. If one
//! turns out to be damaged or deleted, all are made anew.

mod copy_file;
mod deleted;
mod history_reads;
mod remote;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tallymesh_actors::ShardRouter;
use tallymesh_lake::Packing;
use tallymesh_lake::copies::Copies;
use tallymesh_lake::windows::write::Written;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_storage::Obstacle;
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::shard::held::HeldShard;
use tallymesh_storage::windows::KeptFile;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::low_priority::at_low_priority;
use super::tables::part::written;
use super::{History, name_dimensions};
use crate::config::data_dir::SPILL;
use crate::config::tables::TableName;
use crate::documents::replays::changed_ms;
pub use copy_file::CopyFile;
pub use deleted::DeletedByFile;
use history_reads::HistoryReads;
use remote::{Loan, REMOTE_READS_MAX};

/// Folder in the data directory.
const FOLDER: &str = "sql";
/// How many shards are copied at once, for all queries together. More would take the CPU from
/// ingest.
const SHARDS_AT_ONCE: usize = 2;
/// Copies that no query used for this long are deleted.
const KEPT_TIME: Duration = Duration::from_secs(1_800);

/// The copies that exist for a table of one shard.
struct Copied {
    copies: Copies,
    files: HashMap<String, Arc<CopyFile>>,
    asked: Instant,
    /// The time `asked` by the cluster's clock, in UTC milliseconds.
    asked_ms: i64,
    /// The snapshot that was taken at the time `asked`. It only lives as long as a query uses it.
    last: Weak<TableSnapshot>,
}

/// Where to read a file of a table.
#[derive(Clone)]
pub enum FileSource {
    Copy(Arc<CopyFile>),
    History(Arc<KeptFile>),
    /// The file is on another node, which keeps it for the duration of the lease.
    Remote {
        member: u64,
        loan: u64,
        name: String,
    },
}

/// A table at one moment. Its files exist as long as this value.
#[derive(Default)]
pub struct TableSnapshot {
    pub files: Vec<(HistoryFile, FileSource)>,
    pub deleted: DeletedByFile,
    pub shards: u32,
    /// The lowest watermark of all shards. `None` if nothing was ever written.
    pub watermark_ms: Option<i64>,
    /// Positions in `files`, sorted by the last part of the name. A query reads each file several
    /// times, and there may be a million.
    by_name: OnceLock<Vec<usize>>,
    /// The snapshots of single shards, kept so that other queries can share them.
    _parts: Vec<Arc<TableSnapshot>>,
}

impl TableSnapshot {
    fn of_shard(
        files: Vec<(HistoryFile, FileSource)>,
        deleted: DeletedByFile,
        watermark_ms: Option<i64>,
    ) -> Self {
        Self { files, deleted, shards: 1, watermark_ms, ..Self::default() }
    }

    /// Finds a file by its name, of which the first folders may be left out.
    pub fn source_of(&self, name: &str) -> Option<&FileSource> {
        fn last_part(name: &str) -> &str {
            name.rsplit_once('/').map_or(name, |(_, last)| last)
        }
        let key = |at: &usize| last_part(&self.files[*at].0.name);
        let by_name = self.by_name.get_or_init(|| {
            let mut positions = Vec::from_iter(0..self.files.len());
            positions.sort_by_cached_key(key);
            positions
        });
        let first = by_name.partition_point(|at| key(at) < last_part(name));
        let alike = by_name[first..].iter().take_while(|at| key(at) == last_part(name));
        let (_, source) =
            alike.map(|at| &self.files[*at]).find(|(file, _)| file.name.ends_with(name))?;
        Some(source)
    }
}

type OfShard = Arc<tokio::sync::Mutex<Copied>>;

pub struct Current {
    history: Arc<History>,
    router: ShardRouter,
    dir: PathBuf,
    /// Number for the next copy's file name. Names are never reused, as an old copy may still be
    /// read.
    number: AtomicU64,
    /// Copies with a lower number were given up, because one of them could not be read.
    valid_from: AtomicU64,
    shards: Mutex<BTreeMap<(TableName, ShardId), OfShard>>,
    history_reads: HistoryReads,
    /// Files on this node that are leased to other nodes for reading.
    loans: Mutex<HashMap<u64, Loan>>,
    /// Limits concurrent reads from other nodes.
    remote_reads: Semaphore,
    /// Limits how many copies are made at once.
    copiers: Semaphore,
}

fn unavailable(why: impl Into<String>) -> Problem {
    Problem::new(ErrorCode::ShardUnavailable, why).retry_after_ms(1_000)
}

/// The error for a query that cannot skip the deleted rows of a table.
fn being_rewritten(name: &TableName) -> String {
    format!(
        "data in {name} was deleted or recounted, and its files are being rewritten: ask again in \
         a moment"
    )
}

/// Folder for copies and for what the SQL process spills to disk.
fn folder(data_dir: &Path) -> PathBuf {
    data_dir.join(FOLDER)
}

/// Deletes the copies, which are numbered, and the spilled data of an earlier process. People keep
/// their queries in folders of this name, so all else stays.
fn remove_leftovers(data_dir: &Path) {
    let _ = std::fs::remove_dir_all(data_dir.join(SPILL));
    for entry in folder(data_dir).read_dir().into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().parse::<u64>().is_ok() {
            let _ = std::fs::remove_file(entry.path());
        }
    }
}

impl Current {
    pub fn new(history: Arc<History>, router: ShardRouter, data_dir: &Path) -> Arc<Self> {
        let dir = folder(data_dir);
        // The SQL process opens copies by path, and has another working directory.
        let dir = std::path::absolute(&dir).unwrap_or(dir);
        remove_leftovers(data_dir);
        Arc::new(Self {
            history,
            router,
            dir,
            number: AtomicU64::new(0),
            valid_from: AtomicU64::new(0),
            shards: Mutex::default(),
            history_reads: HistoryReads::default(),
            loans: Mutex::default(),
            remote_reads: Semaphore::new(REMOTE_READS_MAX),
            copiers: Semaphore::new(SHARDS_AT_ONCE),
        })
    }

    /// How many bytes queries may write before this disk is nearly full.
    pub fn spare_bytes(&self) -> u64 {
        self.history.disk_budget.spare_bytes()
    }

    /// The table as it was at some moment after `since`.
    ///
    /// # Errors
    /// Why the table cannot be read completely.
    pub async fn table(
        &self,
        name: &TableName,
        since: Instant,
        until: Instant,
    ) -> Result<TableSnapshot, Problem> {
        if !self.has_room() {
            return Err(unavailable(
                "this node's disk is nearly full (`disk.readonly_below`), and has no room for SQL",
            ));
        }
        let shards =
            (0..self.router.shards()).map(|shard| self.shard(name, ShardId(shard), since, until));
        let parts: Vec<Arc<TableSnapshot>> =
            futures::stream::iter(shards).buffer_unordered(SHARDS_AT_ONCE).try_collect().await?;
        let mut all = TableSnapshot::default();
        for part in &parts {
            all.files.extend_from_slice(&part.files);
            all.deleted.extend(&part.deleted);
            all.shards += part.shards;
            all.watermark_ms = match (all.watermark_ms, part.watermark_ms) {
                (Some(one), Some(other)) => Some(one.min(other)),
                (one, other) => one.or(other),
            };
        }
        all.files.sort_unstable_by(|(one, _), (other, _)| one.name.cmp(&other.name));
        Ok(TableSnapshot { _parts: parts, ..all })
    }

    fn has_room(&self) -> bool {
        self.spare_bytes() > 0
    }

    /// Deletes copies that were not used recently, or were made before events were deleted or lost.
    /// If the disk is nearly full, deletes all that no query is using.
    pub fn remove_unused(&self) {
        let kept_time = if self.has_room() { KEPT_TIME } else { Duration::ZERO };
        let agreed = self.router.agreed();
        // The numbers of lost events are used again, and copies are recognised by those.
        let lost_ms = agreed.losses().values().map(|loss| loss.at_ms).max();
        let is_needed = |name: &TableName, of: &OfShard| {
            let deleted_ms = changed_ms(agreed.state(), &name.tenant).max(lost_ms);
            of.try_lock().map_or(true, |copied| {
                copied.asked.elapsed() < kept_time && Some(copied.asked_ms) > deleted_ms
            })
        };
        self.shards.lock().retain(|(name, _), of| is_needed(name, of));
        self.history_reads.drop_downloads();
        let now = Instant::now();
        self.loans.lock().retain(|_, loan| loan.until > now);
    }

    async fn shard(
        &self,
        name: &TableName,
        shard: ShardId,
        since: Instant,
        until: Instant,
    ) -> Result<Arc<TableSnapshot>, Problem> {
        match self.router.who_has(shard) {
            Some(member) => self
                .remote_shard(member, name, shard, until)
                .await
                .map(Arc::new)
                .map_err(unavailable),
            None => self.local_shard(name, shard, since, until).await,
        }
    }

    /// The next unused number.
    fn next(&self) -> u64 {
        self.number.fetch_add(1, Ordering::Relaxed)
    }

    async fn local_shard(
        &self,
        name: &TableName,
        shard: ShardId,
        since: Instant,
        until: Instant,
    ) -> Result<Arc<TableSnapshot>, Problem> {
        let new = || {
            let (copies, files) = (Copies::default(), HashMap::new());
            OfShard::new(tokio::sync::Mutex::new(Copied {
                copies,
                files,
                asked: Instant::now(),
                asked_ms: self.router.clock().wall_ms(),
                last: Weak::new(),
            }))
        };
        let copied = self.shards.lock().entry((name.clone(), shard)).or_insert_with(new).clone();
        let late = |_| {
            Problem::new(
                ErrorCode::QueryTimeout,
                format!("{name} was not ready in time: its latest data is still being written"),
            )
        };
        // Later queries reuse the copies that this one makes.
        let mut copied = tokio::time::timeout_at(until, copied.lock()).await.map_err(late)?;
        // Share a recent enough snapshot. Otherwise, while events arrive, each query would make its
        // own copy of the newest ones.
        if let Some(last) = copied.last.upgrade().filter(|_| copied.asked > since) {
            return Ok(last);
        }
        copied.last = Weak::new();
        (copied.asked, copied.asked_ms) = (Instant::now(), self.router.clock().wall_ms());
        let of = name.of;
        let look = move |state: &ShardState| (state.held(of), state.taken().clone());
        let (mut held, taken) = self.router.look_here(shard, until, look).await?;
        name_dimensions(&self.router, shard, &mut held.dimensions).await.map_err(unavailable)?;
        let kept = held.files(name.tenant.as_str());
        let deleted = DeletedByFile::of_shard(&kept, &taken, self.router.shards())
            .ok_or_else(|| unavailable(being_rewritten(name)))?;
        let held = Arc::new(held);
        let copying = self.copy(&mut copied, &held, name, shard);
        tokio::time::timeout_at(until, copying).await.map_err(late)?.map_err(unavailable)?;
        let mut files: Vec<(HistoryFile, FileSource)> =
            kept.into_iter().map(|kept| (kept.file.clone(), FileSource::History(kept))).collect();
        let Copied { copies, files: written, .. } = &mut *copied;
        let needed: BTreeSet<&str> = copies.files().map(|file| file.name.as_str()).collect();
        written.retain(|name, _| needed.contains(name.as_str()));
        files.extend(copies.files().filter_map(|file| {
            Some((file.clone(), FileSource::Copy(written.get(&file.name)?.clone())))
        }));
        // The time of an empty shard stands still.
        let watermark_ms = (held.counters.events > 0).then_some(held.watermark_ms);
        let found = Arc::new(TableSnapshot::of_shard(files, deleted, watermark_ms));
        copied.last = Arc::downgrade(&found);
        Ok(found)
    }

    /// Copies the data that is not in files yet. If this is interrupted, the copies made so far are
    /// reused.
    async fn copy(
        &self,
        copied: &mut Copied,
        held: &Arc<HeldShard>,
        name: &TableName,
        shard: ShardId,
    ) -> Result<(), String> {
        for due in copied.copies.due(&held.pieces()) {
            // The semaphore is never closed.
            let _copier = self.copiers.acquire().await;
            let all =
                written(&self.router, held, shard, name, Some(due.pieces.clone()), Packing::Quick)
                    .await?;
            let files = self.write(copied, all).await?;
            copied.copies.add(due, files);
        }
        let mark = held.rest_mark();
        if copied.copies.is_rest_due(mark) {
            let _copier = self.copiers.acquire().await;
            let all = written(&self.router, held, shard, name, None, Packing::Quick).await?;
            let files = self.write(copied, all).await?;
            copied.copies.set_rest(mark, files);
        }
        Ok(())
    }

    async fn write(
        &self,
        copied: &mut Copied,
        all: Vec<Written>,
    ) -> Result<Vec<HistoryFile>, String> {
        let mut files = Vec::with_capacity(all.len());
        for Written { bytes, file } in all {
            // Check the free space again: the check before the query only covered the first of
            // possibly many copies.
            if bytes.len() as u64 > self.spare_bytes() {
                return Err("this node's disk is nearly full (`disk.readonly_below`), and has no \
                            room for the latest data"
                    .to_owned());
            }
            let (dir, number) = (self.dir.clone(), self.next());
            let written = at_low_priority(move || CopyFile::write(&dir, number, &bytes))
                .await?
                .map_err(|error| format!("the latest data cannot be written for SQL: {error}"))?;
            copied.files.insert(file.name.clone(), Arc::new(written));
            files.push(file);
        }
        Ok(files)
    }

    /// Whether reading a file may need a download by this node.
    pub fn is_in_bucket(&self, source: &FileSource) -> bool {
        matches!(source, FileSource::History(kept) if kept.is_stored())
            && self.history.store.as_ref().is_some_and(|store| store.is_bucket())
    }

    /// Reads part of a file.
    ///
    /// # Errors
    /// Why it cannot be read.
    pub async fn read(&self, source: &FileSource, range: Range<u64>) -> Result<Bytes, String> {
        match source {
            FileSource::Copy(copy) => self.read_copy(copy, range).await,
            FileSource::Remote { member, loan, name } => {
                self.read_remote(*member, *loan, name, range).await
            }
            FileSource::History(kept) => {
                let offset = |at: u64| usize::try_from(at).map_err(|error| error.to_string());
                let range = offset(range.start)?..offset(range.end.max(range.start))?;
                self.history_reads.read(&self.history, &self.router, kept, range).await
            }
        }
    }

    async fn read_copy(&self, copy: &Arc<CopyFile>, range: Range<u64>) -> Result<Bytes, String> {
        let own = copy.clone();
        let read = tokio::task::spawn_blocking(move || own.read(range)).await;
        read.map_err(|error| error.to_string())?.map_err(|error| {
            if error.kind() != ErrorKind::InvalidInput && Obstacle::of(&error).is_none() {
                self.give_up_copies(copy, &error);
            }
            format!("a copy of the latest data: {error}")
        })
    }

    /// Has the next query make all copies anew. What happened to one has often happened to others,
    /// and each would fail another query.
    fn give_up_copies(&self, failed: &CopyFile, error: &std::io::Error) {
        let mut shards = self.shards.lock();
        if failed.number() >= self.generation() {
            self.valid_from.store(self.next(), Ordering::Relaxed);
            let given_up = std::mem::take(&mut *shards);
            // Their files are deleted without the lock.
            drop(shards);
            drop(given_up);
            let path = failed.path().display();
            tracing::warn!(%path, %error, "a copy for SQL is damaged or gone: all are made anew");
        }
    }

    /// A number that changes whenever the copies are given up. A query that failed meanwhile may
    /// succeed with new ones.
    pub fn generation(&self) -> u64 {
        self.valid_from.load(Ordering::Relaxed)
    }
}

#[cfg(all(test, feature = "lake"))]
mod tests {
    use super::*;
    use crate::lake::tests::file;

    #[test]
    fn a_file_is_found_by_the_end_of_its_path() {
        let names = ["t/jan/2-1", "t/jan/11-1", "t/jan/1-1", "t/feb/1-1"];
        let source = |loan| FileSource::Remote { member: 0, loan, name: String::new() };
        let files = names.into_iter().map(file).zip((0..).map(source)).collect();
        let table = TableSnapshot::of_shard(files, DeletedByFile::default(), None);
        let position = |name| match table.source_of(name)? {
            FileSource::Remote { loan, .. } => Some(*loan),
            FileSource::Copy(_) | FileSource::History(_) => None,
        };
        let asked = ["t/jan/2-1", "1-1", "feb/1-1", "feb/2-1", "9", ""];
        assert_eq!(asked.map(position), [Some(0), Some(2), Some(3), None, None, None]);
    }
}
