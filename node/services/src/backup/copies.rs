//! Finds single history files in backups, so that `tallymesh lake repair` can put them back without
//! a restore.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_storage::raw::NeededRaw;
use tallymesh_storage::shard::backup::SnapshotContents;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::Backups;
use super::manifest::{Manifest, Piece, SavedFile};
use super::record::Made;
use super::seal::Seal;
use super::vault::{Listed, Vault, list};
use crate::config::backup::as_path;
use crate::lake::unreadable_files::{BackupCopies, Wanted};

/// How long an unused index is kept. A repair asks for thousands of files, one request each.
const INDEX_IDLE_TIME_MAX: Duration = Duration::from_secs(60);
/// How long an index is used although some of its backups could not be read.
const FAILED_INDEX_TIME_MAX: Duration = Duration::from_secs(10);
/// Maximum number of backups to search, from the newest one back.
const BACKUPS_MAX: usize = 100;
/// Maximum number of other clusters whose backups are searched, since each needs an index.
const CLUSTERS_MAX: usize = 8;
/// Number of unreadable backups, or copies of a file, after which the others are not tried.
const FAILURES_MAX: usize = 3;
/// How the names of files of raw events begin, among those of a snapshot.
const RAW_PREFIX: &str = "events-";

/// How a backup knows a history file.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Known {
    /// It came from the store, where it has this name.
    Stored(String),
    /// It was beside its shard, under a name that only that replica used.
    Beside { shard: ShardId, bytes: u64 },
}

/// A shard in one backup, as far as its raw events are concerned.
struct RawSnapshot {
    /// The id of the backup.
    id: String,
    log_time_ms: i64,
    /// Whether no file of the store was missing when it was made.
    is_whole: bool,
    manifest: Vec<Piece>,
    /// The pieces of its files of raw events, by name.
    files: BTreeMap<String, Vec<Piece>>,
}

impl RawSnapshot {
    /// Makes a file with the events of a lost one, if this snapshot has them all.
    async fn reassemble(&self, vault: &Vault<'_>, of: &NeededRaw) -> Result<Option<Bytes>, String> {
        let Some(manifest) = join(vault, &self.manifest).await? else { return Ok(None) };
        let files = SnapshotContents::raw_files(&manifest).map_err(|error| error.to_string())?;
        let mut sources = Vec::new();
        for source in of.sources(&files) {
            let Some(pieces) = self.files.get(&source.file.name) else { return Ok(None) };
            let Some(content) = join(vault, pieces).await? else { return Ok(None) };
            sources.push(content);
        }
        let of = of.clone();
        spawn_blocking(move || of.reassemble(&sources)).await.map_err(|panic| panic.to_string())
    }

    /// Whether an intact file of this snapshot has any events of a lost one.
    async fn has_some(&self, vault: &Vault<'_>, of: &NeededRaw) -> Result<bool, String> {
        let Some(manifest) = join(vault, &self.manifest).await? else { return Ok(false) };
        let files = SnapshotContents::raw_files(&manifest).map_err(|error| error.to_string())?;
        for source in files {
            if of.overlaps(&source)
                && let Some(pieces) = self.files.get(&source.file.name)
                && join(vault, pieces).await?.is_some()
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// The history files of a cluster's newest backups in a place.
#[derive(Default)]
struct Index {
    url: String,
    /// The backups, the oldest first.
    ids: Vec<String>,
    /// The pieces of each file that may be the one.
    files: BTreeMap<Known, BTreeSet<Vec<Piece>>>,
    /// The snapshots of each shard, the newest first.
    snapshots: BTreeMap<ShardId, Vec<RawSnapshot>>,
    /// Why a backup could not be read.
    unread: Option<String>,
}

impl Index {
    async fn read(vault: &Vault<'_>, url: &str, ids: &[String]) -> Self {
        let mut index = Self { url: url.to_owned(), ids: ids.to_vec(), ..Self::default() };
        let (mut failures, mut is_newest_whole) = (0, false);
        for (age, id) in ids.iter().rev().enumerate() {
            match vault.fetch(id).await.map(|bytes| vault.decode(id, bytes)) {
                Ok(Ok(manifest)) => {
                    is_newest_whole |= age == 0 && manifest.missing().next().is_none();
                    index.add(manifest);
                }
                // After a change of the key there are many of these, so the search goes on. But
                // that cannot be told from damage, and either way the backup may have the file.
                Ok(Err(why)) if is_newest_whole => index.unread = index.unread.or(Some(why)),
                Ok(Err(why)) | Err(why) => {
                    index.unread.get_or_insert(why);
                    failures += 1;
                }
            }
            if failures == FAILURES_MAX {
                break;
            }
        }
        index
    }

    fn add(&mut self, manifest: Manifest) {
        let id = manifest.id;
        for (shard, saved) in (0..).map(ShardId).zip(manifest.shards) {
            let mut files = BTreeMap::new();
            for SavedFile { file, pieces, stored } in saved.files {
                if file.name.starts_with(RAW_PREFIX) {
                    files.insert(file.name, pieces.clone());
                } else if !file.is_history() && !file.has_journey_rows() {
                    continue;
                }
                let beside = Known::Beside { shard, bytes: file.bytes };
                self.files.entry(stored.map_or(beside, Known::Stored)).or_default().insert(pieces);
            }
            let (log_time_ms, manifest) = (saved.log_time_ms, saved.manifest);
            let is_whole = saved.missing.is_empty();
            let snapshot = RawSnapshot { id: id.clone(), log_time_ms, is_whole, manifest, files };
            self.snapshots.entry(shard).or_default().push(snapshot);
        }
    }

    /// The first intact copy of a file. An error means that there may be one that cannot be read
    /// now, or that there is a part of one.
    async fn find(
        &self,
        vault: &Vault<'_>,
        shard: ShardId,
        file: &Wanted,
    ) -> Result<Option<Bytes>, String> {
        let known =
            [Known::Stored(file.name().to_owned()), Known::Beside { shard, bytes: file.bytes() }];
        let mut attempts = Vec::new();
        for pieces in known.iter().filter_map(|known| self.files.get(known)).flatten() {
            attempts.push(read_whole(vault, pieces, file).boxed());
        }
        // Another replica may have made the backup, or files may have been merged in between.
        if let Wanted::Own(own) = file {
            for snapshot in self.snapshots.get(&shard).into_iter().flatten() {
                if snapshot.log_time_ms >= own.arrived_ms {
                    attempts.push(snapshot.reassemble(vault, own).boxed());
                }
            }
        }
        let mut failures = Vec::new();
        for attempt in attempts {
            match attempt.await {
                Ok(None) => {}
                Ok(copy) => return Ok(copy),
                Err(why) => failures.push(why),
            }
            if failures.len() == FAILURES_MAX {
                break;
            }
        }
        if let Some(why) = failures.pop() {
            return Err(why);
        }
        match file {
            Wanted::Own(own) => self.check_no_part(vault, shard, own).await?,
            // If a backup has the very file, that copy has turned out to be damaged.
            Wanted::History(file) if !known.iter().any(|as_it| self.files.contains_key(as_it)) => {
                self.check_no_earlier_form(shard, file)?;
            }
            Wanted::History(_) | Wanted::Rows(_) => {}
        }
        Ok(None)
    }

    /// Checks that no backup was made after all events of a file had arrived. It would have them in
    /// other files: those from before they were moved, merged, or rewritten for a deletion.
    fn check_no_earlier_form(&self, shard: ShardId, file: &HistoryFile) -> Result<(), String> {
        let has_them = |of: &&RawSnapshot| {
            of.is_whole && file.arrived_ms.is_some_and(|arrived_ms| of.log_time_ms >= arrived_ms)
        };
        self.snapshots.get(&shard).into_iter().flatten().find(has_them).map_or(Ok(()), |of| {
            Err(format!(
                "the backup {} has the events of {} in other files: restore that elsewhere to read \
                 them",
                of.id, file.name
            ))
        })
    }

    /// Checks that no backup has some events of a file. They cannot be put back without the others,
    /// but an operator may want to rescue them before that backup is pruned.
    async fn check_no_part(
        &self,
        vault: &Vault<'_>,
        shard: ShardId,
        own: &NeededRaw,
    ) -> Result<(), String> {
        let Some(snapshots) = self.snapshots.get(&shard) else { return Ok(()) };
        for snapshot in snapshots {
            if snapshot.log_time_ms >= own.arrived_from_ms && snapshot.has_some(vault, own).await? {
                return Err(format!(
                    "only some events of {} are in the backup {}: restore that elsewhere to read \
                     them",
                    own.file.name, snapshot.id
                ));
            }
        }
        Ok(())
    }
}

/// The index that was used last for each cluster, and when.
#[derive(Default)]
pub(super) struct LastIndex(Mutex<BTreeMap<String, (Arc<Index>, Instant)>>);

impl LastIndex {
    pub(super) fn drop_if_idle(&self) {
        self.0.lock().retain(|_, (_, used)| used.elapsed() <= INDEX_IDLE_TIME_MAX);
    }

    /// Returns an index of at least these backups, which are the newest ones.
    async fn of(&self, vault: &Vault<'_>, url: &str, ids: &[String]) -> Arc<Index> {
        let is_valid = |(of, _): &(Arc<Index>, _)| of.url == url && of.ids.ends_with(ids);
        let (_, cluster) = vault.location();
        let last = self.0.lock().remove(cluster).filter(is_valid);
        let (index, used) = match last {
            // One with a failure is not used for long, because that may have passed.
            Some((index, read))
                if index.unread.is_some() && read.elapsed() < FAILED_INDEX_TIME_MAX =>
            {
                (index, read)
            }
            Some((index, _)) if index.unread.is_none() => (index, Instant::now()),
            _ => (Arc::new(Index::read(vault, url, ids).await), Instant::now()),
        };
        self.0.lock().insert(cluster.to_owned(), (index.clone(), used));
        index
    }
}

/// The history files in the backups of one place.
pub struct Copies<'a> {
    backups: &'a Backups,
    /// See [`Backups::copies`].
    named: Option<&'a str>,
}

impl Backups {
    /// The backups in the place that an operator has named, where `""` means none. The default is
    /// `backup.url`, or else the place of the last backup.
    ///
    /// # Errors
    /// 422 if that is no place for backups.
    pub async fn copies<'a>(&'a self, named: Option<&'a str>) -> Result<Copies<'a>, Problem> {
        if let Some(url) = named.filter(|url| !url.is_empty()) {
            self.check_requested(url, "backup").await?;
        }
        Ok(Copies { backups: self, named })
    }
}

impl Copies<'_> {
    /// The place to look in. Empty if there is none.
    fn url(&self) -> Result<String, String> {
        let configured = Some(self.backups.url()).filter(|url| !url.is_empty());
        if let Some(url) = self.named.or(configured) {
            return Ok(url.to_owned());
        }
        match self.backups.record().last.map(|last| last.place) {
            // The record lacks the endpoint, so a bucket of that name may be somebody else's.
            Some(place) if as_path(&place).is_none() => {
                Err(format!("the URL of {place} has to be given with --backup"))
            }
            place => Ok(place.unwrap_or_default()),
        }
    }

    async fn find(&self, shard: ShardId, file: &Wanted) -> Result<Option<Bytes>, String> {
        let Backups { router, config, opener, last_index, .. } = self.backups;
        let url = self.url()?;
        if url.is_empty() {
            return Ok(None);
        }
        let place = opener.open_existing(&url).await?;
        let clusters = to_search(list(&place).await?, router.cluster_id());
        let seal = Seal::read(&config.key_file)?;
        let mut doubt = None;
        // The newest backup usually has it. It does not if the file was lost before, or if the
        // cluster was restored from an older one.
        for newest in [1, BACKUPS_MAX] {
            doubt = (clusters.len() > CLUSTERS_MAX).then(|| {
                format!("only {CLUSTERS_MAX} of the clusters in {} are searched", place.name())
            });
            for (cluster, ids) in &clusters[..clusters.len().min(CLUSTERS_MAX)] {
                let vault = Vault::new(&place, cluster).with_key(seal.clone());
                let ids = &ids[ids.len().saturating_sub(newest)..];
                let index = last_index.of(&vault, &url, ids).await;
                match index.find(&vault, shard, file).await {
                    Ok(None) => doubt = doubt.or_else(|| index.unread.clone()),
                    Ok(copy) => return Ok(copy),
                    Err(why) => doubt = Some(why),
                }
            }
        }
        match self.backups.record().last {
            _ if self.named.is_some() && clusters.is_empty() => {
                Err(format!("{} has no backups", place.name()))
            }
            // A volume may not be mounted, or each node may have a directory of that name.
            Some(Made { id, place: there, node, .. })
                if self.named.is_none() && !clusters.iter().any(|(_, ids)| ids.contains(&id)) =>
            {
                Err(format!(
                    "the last one, which {node} wrote to {there}, is not in {} as this node sees it",
                    place.name()
                ))
            }
            _ => doubt.map_or(Ok(None), Err),
        }
    }
}

/// The clusters whose backups may have a file, with the ids of these, the oldest first. A restored
/// cluster has the files of another, but only its log of changes says of which. So until it has
/// backups of its own, that is all of them, beginning with the one that made the newest.
fn to_search(mut all: Vec<Listed>, own: &str) -> Vec<(String, Vec<String>)> {
    if all.iter().any(|of| of.cluster == own) {
        all.retain(|of| of.cluster == own);
    }
    let mut clusters = BTreeMap::<String, Vec<String>>::new();
    for Listed { id, cluster } in all {
        clusters.entry(cluster).or_default().push(id);
    }
    let mut clusters = Vec::from_iter(clusters);
    clusters.sort_by(|(_, one), (_, other)| other.last().cmp(&one.last()));
    clusters
}

/// Joins pieces. `None` if one is missing or damaged.
async fn join(vault: &Vault<'_>, pieces: &[Piece]) -> Result<Option<Bytes>, String> {
    let mut all = BytesMut::new();
    for piece in pieces {
        let Ok(bytes) = vault.check(piece).await? else { return Ok(None) };
        all.extend_from_slice(&bytes);
    }
    Ok(Some(all.freeze()))
}

/// Like [`join`], but also `None` if the pieces are those of another file.
async fn read_whole(
    vault: &Vault<'_>,
    pieces: &[Piece],
    file: &Wanted,
) -> Result<Option<Bytes>, String> {
    let (Some(all), file) = (join(vault, pieces).await?, file.clone()) else { return Ok(None) };
    let checked = spawn_blocking(move || file.matches(&all).then_some(all)).await;
    checked.map_err(|panic| panic.to_string())
}

impl BackupCopies for Copies<'_> {
    fn copy_of(
        &self,
        shard: ShardId,
        file: Wanted,
    ) -> BoxFuture<'_, Result<Option<Bytes>, String>> {
        Box::pin(async move { self.find(shard, &file).await })
    }
}

impl BackupCopies for Backups {
    fn copy_of(
        &self,
        shard: ShardId,
        file: Wanted,
    ) -> BoxFuture<'_, Result<Option<Bytes>, String>> {
        Box::pin(async move { Copies { backups: self, named: None }.find(shard, &file).await })
    }
}
