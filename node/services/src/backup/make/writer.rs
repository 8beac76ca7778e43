//! Writes a backup: takes a snapshot of every shard, and then copies the data that earlier backups
//! do not have.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tallymesh_actors::{CapturedShard, ShardRouter};
use tallymesh_lake::digest;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_replica::local::Unread;
use tallymesh_storage::files::FileRef;
use tallymesh_storage::shard::backup::{Lists, SnapshotContents};

use crate::backup::manifest::{Piece, SavedFile, SavedShard};
use crate::backup::vault::Vault;
use crate::lake::History;

/// Maximum size of a piece, in bytes. Several are in memory at once, and each must be uploaded
/// within a minute.
const PIECE_BYTES_MAX: usize = 8 << 20;
/// How many files, and how many shards, to process at once.
const FILES_AT_ONCE: usize = 4;
const SHARDS_AT_ONCE: usize = 4;
/// Maximum wait for a snapshot. The shard may have to elect a leader first.
const TAKE_TIME_MAX: Duration = Duration::from_secs(120);
/// Maximum number of attempts to copy a shard. It is saved again if one of its files is damaged or
/// has been deleted in the meantime. On a nearly full disk, that happens to files in the history
/// store every few minutes, so the lower limit is only for attempts that copied none of these.
const TRIES_MAX: u32 = 100;
const FRUITLESS_TRIES_MAX: u32 = 5;
const AGAIN_AFTER: Duration = Duration::from_secs(1);

/// Progress in bytes. The total is 0 until it is known.
#[derive(Debug, Default)]
pub struct Progress {
    pub total: AtomicU64,
    pub done: AtomicU64,
    /// How many bytes were not already stored, in all rounds together.
    pub new: AtomicU64,
}

/// A saved shard whose files are still to be copied.
pub type Taken = (CapturedShard, SnapshotContents);

/// Why a shard was not copied.
enum CopyError {
    /// The shard or one of its files could not be read. Saving the shard again may help.
    Shard(String),
    Place(String),
}

/// Counts the failed attempts to copy a shard.
#[derive(Default)]
struct Tries {
    all: u32,
    fruitless: u32,
}

impl Tries {
    /// Counts an attempt, and returns whether another one may follow.
    fn fail(&mut self, got_further: bool) -> bool {
        self.all += 1;
        self.fruitless += u32::from(!got_further);
        self.all < TRIES_MAX && self.fruitless < FRUITLESS_TRIES_MAX
    }
}

pub struct BackupWriter<'a> {
    router: &'a ShardRouter,
    history: &'a History,
    vault: &'a Vault<'a>,
    progress: &'a Progress,
    /// Files of the previous backup and of this one, by shard. File names are never reused.
    known: Mutex<HashMap<(u16, FileRef), Vec<Piece>>>,
    /// Files that came from the history store, by their name there: those of the previous backup,
    /// and those that this one has copied, so that another attempt need not read them again.
    stored: Mutex<HashMap<String, SavedFile>>,
    /// Digests of all pieces that exist, with the times at which they were written, UTC
    /// milliseconds. Those of this backup have `i64::MAX`.
    there: Mutex<HashMap<String, i64>>,
    /// History files that the previous backup lacks. Somebody has accepted their loss, so it does
    /// not stop later backups, such as scheduled ones.
    lacked: HashSet<String>,
    /// History files that earlier attempts did not find.
    lost: Mutex<HashSet<String>>,
    /// Whether the backup may lack other lost files, too.
    allows_missing: bool,
}

/// Makes every shard save a snapshot with all acknowledged writes.
pub async fn take_all(router: &ShardRouter) -> Result<Vec<Taken>, String> {
    let taking: Vec<_> = (0..router.shards()).map(|shard| take(router, ShardId(shard))).collect();
    futures::stream::iter(taking).buffered(SHARDS_AT_ONCE).try_collect().await
}

async fn take(router: &ShardRouter, shard: ShardId) -> Result<Taken, String> {
    let taken = router.capture_shard(shard, TAKE_TIME_MAX).await?;
    let mut lists = Lists::new();
    for list in SnapshotContents::lists(&taken.manifest).map_err(|e| e.to_string())? {
        let bytes = router.read_captured(&taken, &list, 0, list.bytes as usize).await?;
        lists.insert(list, bytes);
    }
    let contents = SnapshotContents::of(&taken.manifest, &lists).map_err(|e| e.to_string())?;
    Ok((taken, contents))
}

impl<'a> BackupWriter<'a> {
    /// Creates a writer, and finds out which data is already stored. It relies on the list of
    /// pieces and not on earlier backups, as some of their pieces may have been removed.
    pub async fn new(
        router: &'a ShardRouter,
        history: &'a History,
        vault: &'a Vault<'a>,
        progress: &'a Progress,
    ) -> Result<Self, String> {
        let there = Mutex::new(vault.pieces().await?);
        let (mut known, mut stored) = (HashMap::new(), HashMap::new());
        let mut lacked = HashSet::new();
        if let Some(newest) = vault.backups().await?.last() {
            match vault.read(newest).await {
                // Pieces are encrypted with the key of their backup, so those of another key cannot
                // be reused.
                Ok(before) if before.is_sealed() != vault.seal().is_some() => {}
                Ok(before) => {
                    lacked.extend(before.missing().cloned());
                    for (shard, file) in (0..).zip(before.shards).flat_map(|(shard, saved)| {
                        saved.files.into_iter().map(move |file| (shard, file))
                    }) {
                        match &file.stored {
                            Some(name) => drop(stored.insert(name.clone(), file)),
                            None => drop(known.insert((shard, file.file), file.pieces)),
                        }
                    }
                }
                // Without the previous backup, all files are read again, but existing pieces are
                // not written again.
                Err(why) => tracing::warn!(
                    error = %why,
                    "cannot read the previous backup, so this one reads all files again"
                ),
            }
        }
        Ok(Self {
            router,
            history,
            vault,
            progress,
            known: Mutex::new(known),
            stored: Mutex::new(stored),
            there,
            lacked,
            lost: Mutex::default(),
            allows_missing: false,
        })
    }

    /// Sets whether the backup goes on without files that the history store has lost or archived.
    #[must_use]
    pub fn allowing_missing(self, allows_missing: bool) -> Self {
        Self { allows_missing, ..self }
    }

    /// All pieces that exist, with times that order them by age.
    pub(super) fn into_pieces(self) -> HashMap<String, i64> {
        self.there.into_inner()
    }

    fn is_there(&self, pieces: &[Piece]) -> bool {
        let there = self.there.lock();
        pieces.iter().all(|piece| there.contains_key(&piece.0))
    }

    fn known(&self, shard: ShardId, file: &FileRef) -> Option<Vec<Piece>> {
        let pieces = self.known.lock().get(&(shard.0, file.clone())).cloned();
        pieces.filter(|pieces| self.is_there(pieces))
    }

    fn known_stored(&self, file: &HistoryFile) -> Option<SavedFile> {
        let saved = self.stored.lock().get(&file.name).cloned();
        saved.filter(|saved| saved.file.bytes == file.bytes && self.is_there(&saved.pieces))
    }

    /// Number of a shard's files in the history store that need not be copied any more.
    fn copied(&self, contents: &SnapshotContents) -> usize {
        contents.stored.iter().filter(|file| self.known_stored(file).is_some()).count()
    }

    /// Total size of the files, and how much of it has to be copied.
    pub fn sizes(&self, all: &[Taken]) -> (u64, u64) {
        let beside = all.iter().flat_map(|(taken, contents)| {
            contents
                .files
                .iter()
                .map(move |file| (file.bytes, self.known(taken.shard, file).is_some()))
        });
        let stored = all
            .iter()
            .flat_map(|(_, contents)| &contents.stored)
            .map(|file| (file.bytes, self.known_stored(file).is_some()));
        beside.chain(stored).fold((0, 0), |(total, new), (bytes, is_known)| {
            (total + bytes, new + if is_known { 0 } else { bytes })
        })
    }

    /// Starts the progress over for these snapshots.
    pub(super) fn begin_round(&self, all: &[Taken]) {
        self.progress.done.store(0, Ordering::Relaxed);
        self.progress.total.store(self.sizes(all).0.max(1), Ordering::Relaxed);
    }

    /// Copies a shard. If a file disappears meanwhile, takes a new snapshot of the shard, which may
    /// not fit those of the others: see [`super::rounds`].
    pub async fn copy(&self, (mut taken, mut contents): Taken) -> Result<SavedShard, String> {
        let mut tries = Tries::default();
        loop {
            let copied = self.copied(&contents);
            match self.copy_once(&taken, &contents).await {
                Ok(saved) => return Ok(saved),
                Err(CopyError::Place(why)) => return Err(why),
                Err(CopyError::Shard(why)) => {
                    if !tries.fail(self.copied(&contents) > copied) {
                        self.router.suspect_captured(&taken).await;
                        return Err(format!(
                            "shard {} could not be read, {} times in a row: {why}",
                            taken.shard, tries.all
                        ));
                    }
                    tracing::info!(
                        shard = %taken.shard,
                        why,
                        "a file disappeared during the backup; saving the shard again"
                    )
                }
            }
            tokio::time::sleep(AGAIN_AFTER).await;
            (taken, contents) = take(self.router, taken.shard).await?;
        }
    }

    async fn copy_once(
        &self,
        taken: &CapturedShard,
        contents: &SnapshotContents,
    ) -> Result<SavedShard, CopyError> {
        let manifest = self.put_all(taken.manifest.clone()).await?;
        let mut files: Vec<&FileRef> = contents.files.iter().collect();
        // Another node may delete its snapshot at any time. Copy small files first, because they
        // are the first to be replaced.
        files.sort_by_key(|file| file.bytes);
        let copying: Vec<_> = files.into_iter().map(|file| self.copy_file(taken, file)).collect();
        let mut files: Vec<SavedFile> =
            futures::stream::iter(copying).buffered(FILES_AT_ONCE).try_collect().await?;
        let copying: Vec<_> = contents.stored.iter().map(|file| self.copy_stored(file)).collect();
        let stored: Vec<Result<SavedFile, Unread>> =
            futures::stream::iter(copying).buffered(FILES_AT_ONCE).try_collect().await?;
        let (mut missing, mut refusal) = (Vec::new(), None);
        for (file, copied) in contents.stored.iter().zip(stored) {
            match copied {
                Ok(saved) => files.push(saved),
                Err(why) => {
                    // A file may be gone because the shard has replaced it. It is only lost if a
                    // later snapshot still refers to it.
                    let is_lost = !self.lost.lock().insert(file.name.clone());
                    if (is_lost && self.allows_missing) || self.lacked.contains(&file.name) {
                        missing.push(file.name.clone());
                    } else {
                        refusal = refusal.or(Some(why));
                    }
                }
            }
        }
        if let Some(Unread { why, restore }) = refusal {
            let advice = if restore.is_some() {
                "That can take hours; until then, back up with --allow-missing"
            } else {
                "`tallymesh audit` puts lost files back that the leaders of their shards have \
                 cached; if there is no copy, back up with --allow-missing"
            };
            return Err(CopyError::Shard(format!("{why}. {advice}")));
        }
        let SnapshotContents { applied_index, log_time_ms, events, .. } = *contents;
        let lost_rows = contents.lost_rows.clone();
        Ok(SavedShard { applied_index, log_time_ms, events, manifest, files, missing, lost_rows })
    }

    async fn copy_file(
        &self,
        taken: &CapturedShard,
        file: &FileRef,
    ) -> Result<SavedFile, CopyError> {
        if let Some(pieces) = self.known(taken.shard, file) {
            self.progress.done.fetch_add(file.bytes, Ordering::Relaxed);
            return Ok(SavedFile { file: file.clone(), pieces, stored: None });
        }
        let (mut pieces, mut crc32, mut offset) = (Vec::new(), crc32fast::Hasher::new(), 0);
        while offset < file.bytes {
            let len = (file.bytes - offset).min(PIECE_BYTES_MAX as u64) as usize;
            let bytes = self
                .router
                .read_captured(taken, file, offset, len)
                .await
                .map_err(CopyError::Shard)?;
            crc32.update(&bytes);
            pieces.push(self.put(bytes).await?);
            offset += len as u64;
        }
        if crc32.finalize() != file.crc32 {
            return Err(CopyError::Shard(format!(
                "{} is damaged on the disk: its checksum does not match. A fleet repairs that by \
                 itself if it can; otherwise see `tallymesh audit`",
                file.name
            )));
        }
        self.known.lock().insert((taken.shard.0, file.clone()), pieces.clone());
        Ok(SavedFile { file: file.clone(), pieces, stored: None })
    }

    /// The inner error means that the history store has lost or archived the file.
    async fn copy_stored(
        &self,
        file: &HistoryFile,
    ) -> Result<Result<SavedFile, Unread>, CopyError> {
        if let Some(saved) = self.known_stored(file) {
            self.progress.done.fetch_add(file.bytes, Ordering::Relaxed);
            return Ok(Ok(saved));
        }
        let bytes = match self.history.stored(self.router, file).await.map_err(CopyError::Shard)? {
            Ok(bytes) => bytes,
            Err(why) => return Ok(Err(why)),
        };
        // Snapshots name their files in the same way. The name is derived from the content, so it
        // is unique.
        let name = format!("rollups-{}", file.sha256.get(..16).unwrap_or_default());
        let beside = FileRef { name, bytes: file.bytes, crc32: crc32fast::hash(&bytes) };
        let pieces = self.put_all(bytes).await?;
        let saved = SavedFile { file: beside, pieces, stored: Some(file.name.clone()) };
        self.stored.lock().insert(file.name.clone(), saved.clone());
        Ok(Ok(saved))
    }

    async fn put_all(&self, mut bytes: Bytes) -> Result<Vec<Piece>, CopyError> {
        let mut pieces = Vec::new();
        while !bytes.is_empty() {
            pieces.push(self.put(bytes.split_to(bytes.len().min(PIECE_BYTES_MAX))).await?);
        }
        Ok(pieces)
    }

    async fn put(&self, bytes: Bytes) -> Result<Piece, CopyError> {
        let seal = self.vault.seal().cloned();
        let named = move || {
            let name = seal.map_or_else(|| digest(&bytes), |seal| seal.name_of(&bytes));
            (Piece(name, bytes.len() as u64), bytes)
        };
        let digested = tokio::task::spawn_blocking(named).await;
        let (piece, bytes) = digested.map_err(|e| CopyError::Shard(e.to_string()))?;
        if !self.is_there(std::slice::from_ref(&piece)) {
            self.vault.put(&piece, bytes).await.map_err(CopyError::Place)?;
            self.there.lock().insert(piece.0.clone(), i64::MAX);
            self.progress.new.fetch_add(piece.1, Ordering::Relaxed);
        }
        self.progress.done.fetch_add(piece.1, Ordering::Relaxed);
        Ok(piece)
    }

    /// Copies the cluster's metadata.
    pub async fn copy_metadata(&self, state: Bytes) -> Result<Vec<Piece>, String> {
        self.put_all(state).await.map_err(|(CopyError::Shard(why) | CopyError::Place(why))| why)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_that_gets_further_is_tried_far_more_often_but_not_for_ever() {
        let attempts = |got_further| {
            let mut tries = Tries::default();
            (1..=2 * TRIES_MAX).find(|_| !tries.fail(got_further))
        };
        assert_eq!([false, true].map(attempts), [Some(FRUITLESS_TRIES_MAX), Some(TRIES_MAX)]);
    }
}
