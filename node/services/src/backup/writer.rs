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
use tallymesh_storage::files::FileRef;
use tallymesh_storage::shard::backup::SnapshotContents;

use super::manifest::{Piece, SavedFile, SavedShard};
use super::vault::Vault;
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
/// has been deleted in the meantime.
const TRIES_MAX: u32 = 5;
const AGAIN_AFTER: Duration = Duration::from_secs(1);

/// Progress in bytes. The total is 0 until it is known.
#[derive(Debug, Default)]
pub struct Progress {
    pub total: AtomicU64,
    pub done: AtomicU64,
    /// How many of the `done` bytes were not already stored.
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

pub struct BackupWriter<'a> {
    router: &'a ShardRouter,
    history: &'a History,
    vault: &'a Vault<'a>,
    progress: &'a Progress,
    /// Files of the previous backup, by shard. File names are never reused.
    known: HashMap<(u16, FileRef), Vec<Piece>>,
    /// Files that came from the history store, by their name there.
    stored: HashMap<String, SavedFile>,
    /// Digests of all pieces that exist.
    there: Mutex<HashSet<String>>,
}

/// Makes every shard save a snapshot with all acknowledged writes.
pub async fn take_all(router: &ShardRouter) -> Result<Vec<Taken>, String> {
    let taking: Vec<_> = (0..router.shards()).map(|shard| take(router, ShardId(shard))).collect();
    futures::stream::iter(taking).buffered(SHARDS_AT_ONCE).try_collect().await
}

async fn take(router: &ShardRouter, shard: ShardId) -> Result<Taken, String> {
    let taken = router.capture_shard(shard, TAKE_TIME_MAX).await?;
    let contents = SnapshotContents::of(&taken.manifest).map_err(|e| e.to_string())?;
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
        if let Some(newest) = vault.backups().await?.last() {
            match vault.read(newest).await {
                // Pieces are encrypted with the key of their backup, so those of another key cannot
                // be reused.
                Ok(before) if before.is_sealed() != vault.seal().is_some() => {}
                Ok(before) => {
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
        Ok(Self { router, history, vault, progress, known, stored, there })
    }

    fn is_there(&self, pieces: &[Piece]) -> bool {
        let there = self.there.lock();
        pieces.iter().all(|piece| there.contains(&piece.0))
    }

    fn known(&self, shard: ShardId, file: &FileRef) -> Option<&Vec<Piece>> {
        self.known.get(&(shard.0, file.clone())).filter(|pieces| self.is_there(pieces))
    }

    fn known_stored(&self, file: &HistoryFile) -> Option<&SavedFile> {
        self.stored
            .get(&file.name)
            .filter(|saved| saved.file.bytes == file.bytes && self.is_there(&saved.pieces))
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

    /// Copies a shard. If a file disappears meanwhile, takes a new snapshot of the shard.
    pub async fn copy(&self, (mut taken, mut contents): Taken) -> Result<SavedShard, String> {
        for tries in 1.. {
            match self.copy_once(&taken, &contents).await {
                Ok(saved) => return Ok(saved),
                Err(CopyError::Place(why)) => return Err(why),
                Err(CopyError::Shard(why)) if tries >= TRIES_MAX => {
                    return Err(format!(
                        "shard {} could not be read, {tries} times in a row: {why}",
                        taken.shard
                    ));
                }
                Err(CopyError::Shard(why)) => {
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
        Err("nobody has tried".to_owned())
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
        let stored: Vec<SavedFile> =
            futures::stream::iter(copying).buffered(FILES_AT_ONCE).try_collect().await?;
        files.extend(stored);
        let SnapshotContents { applied_index, log_time_ms, events, .. } = *contents;
        Ok(SavedShard { applied_index, log_time_ms, events, manifest, files })
    }

    async fn copy_file(
        &self,
        taken: &CapturedShard,
        file: &FileRef,
    ) -> Result<SavedFile, CopyError> {
        if let Some(pieces) = self.known(taken.shard, file) {
            self.progress.done.fetch_add(file.bytes, Ordering::Relaxed);
            return Ok(SavedFile { file: file.clone(), pieces: pieces.clone(), stored: None });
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
                "{} is damaged on the disk of this node: its checksum does not match",
                file.name
            )));
        }
        Ok(SavedFile { file: file.clone(), pieces, stored: None })
    }

    async fn copy_stored(&self, file: &HistoryFile) -> Result<SavedFile, CopyError> {
        if let Some(saved) = self.known_stored(file) {
            self.progress.done.fetch_add(file.bytes, Ordering::Relaxed);
            return Ok(saved.clone());
        }
        let bytes = self.history.stored(file).await.map_err(CopyError::Shard)?;
        // Snapshots name their files in the same way. The name is derived from the content, so it
        // is unique.
        let name = format!("rollups-{}", file.sha256.get(..16).unwrap_or_default());
        let beside = FileRef { name, bytes: file.bytes, crc32: crc32fast::hash(&bytes) };
        Ok(SavedFile {
            file: beside,
            pieces: self.put_all(bytes).await?,
            stored: Some(file.name.clone()),
        })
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
            self.there.lock().insert(piece.0.clone());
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
