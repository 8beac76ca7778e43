//! Handles files that cannot be read. Operations that need such a file wait until it is readable
//! again, or until an operator declares it lost. The shard then forgets the file, but keeps the
//! counts derived from its events.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use tallymesh_actors::ShardRouter;
use tallymesh_cluster::meta::losses::Losses;
use tallymesh_lake::is_whole;
use tallymesh_protocol::hash::{DEFAULT_TENANT, ShardId};
use tallymesh_protocol::history::{HistoryEntry, HistoryFile, Move};
use tallymesh_protocol::log_format::FORMAT_LOST;
use tallymesh_protocol::query::events::ShardEventsQuery;
use tallymesh_replica::local::loaded;
use tallymesh_storage::files::FileRef;
use tallymesh_storage::raw::{LeavingRaw, NeededRaw};
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::windows::KeptFile;

use super::{History, apply, look};

/// A file to look for in backups.
#[derive(Clone, Debug)]
pub enum Wanted {
    History(HistoryFile),
    /// A file of raw events in the directory of a replica.
    Own(NeededRaw),
    /// A file of journey rows there.
    Rows(FileRef),
}

impl Wanted {
    pub fn name(&self) -> &str {
        match self {
            Self::History(file) => &file.name,
            Self::Own(own) => &own.file.name,
            Self::Rows(file) => &file.name,
        }
    }

    pub fn bytes(&self) -> u64 {
        match self {
            Self::History(file) => file.bytes,
            Self::Own(own) => own.file.bytes,
            Self::Rows(file) => file.bytes,
        }
    }

    /// Whether this is its content.
    pub fn matches(&self, content: &[u8]) -> bool {
        match self {
            Self::History(file) => is_whole(file, content),
            Self::Own(own) => own.file.matches(content),
            Self::Rows(file) => file.matches(content),
        }
    }
}

/// The files of history and of raw events in the backups of a cluster.
pub trait BackupCopies: Send + Sync {
    /// Returns a copy whose checksum is right, or `None` if there is none. For [`Wanted::Own`] it may
    /// also be a file that was [reassembled](NeededRaw::reassemble).
    ///
    /// # Errors
    /// There may be one, but the backups cannot be read now. Or they have only some of its events.
    fn copy_of(&self, shard: ShardId, file: Wanted)
    -> BoxFuture<'_, Result<Option<Bytes>, String>>;
}

/// Returns the name shown to operators for a file in a shard's own directory. Other shards
/// may have files of the same name.
pub fn own_file(shard: ShardId, name: &str) -> String {
    format!("shards/{shard}/{name}")
}

fn silent(shard: ShardId) -> String {
    format!("shard {shard} does not answer")
}

fn cannot_yet(shard: ShardId) -> String {
    format!("shard {shard} cannot drop it yet")
}

/// The oldest damaged file of raw events in the directory of a shard, named as by [`own_file`].
pub(super) async fn damaged_own_file(
    router: &ShardRouter,
    shard: ShardId,
) -> Result<Option<String>, String> {
    let pin = |state: &ShardState| state.pin_raw(&ShardEventsQuery::all(DEFAULT_TENANT));
    let pinned = look(router, shard, pin).await.ok_or_else(|| silent(shard))?;
    let find = move || pinned.damaged().map(|name| own_file(shard, name));
    tokio::task::spawn_blocking(find).await.map_err(|panic| panic.to_string())
}

/// Explains why a file of windows is not given up like one of raw events.
pub fn has_windows(file: &str) -> String {
    format!(
        "{file} has windows: put it back from a copy of the bucket, or run `tallymesh lake repair`"
    )
}

/// Has receipts say that raw events were lost. This comes before the shard drops them.
async fn record_loss(router: &ShardRouter, shard: ShardId, arrived_ms: i64) -> Result<(), String> {
    let dated = look(router, shard, move |state| state.raw_dated_before_ms(arrived_ms)).await;
    let before_ms = dated.ok_or_else(|| silent(shard))?;
    let now_ms = router.clock().wall_ms();
    let adding = Losses::adding_events(router.agreed().state(), before_ms, now_ms);
    if let Some(command) = adding {
        router.decide(command).await?;
        router.has_heard(|state| Losses::adding_events(state, before_ms, now_ms).is_none()).await;
    }
    Ok(())
}

/// The members that have a replica of a shard, other than this node.
pub(super) fn other_replicas(router: &ShardRouter, shard: ShardId) -> BTreeSet<u64> {
    router.cluster().map(|cluster| cluster.other_replicas(shard)).unwrap_or_default()
}

/// Checks that no backup has a file. Once it is given up, that copy is pruned sooner or later.
pub(super) async fn check_no_backup(
    backups: &dyn BackupCopies,
    shard: ShardId,
    file: Wanted,
) -> Result<(), String> {
    let name = file.name().to_owned();
    match backups.copy_of(shard, file).await {
        Ok(None) => Ok(()),
        Ok(Some(_)) => Err(format!("a backup has {name}: run `tallymesh lake repair`")),
        Err(why) => Err(format!(
            "a backup may have {name}, but {why}; `tallymesh lake repair --give-up --no-backup` \
             gives up lost files regardless"
        )),
    }
}

/// Whether a file is beside its shard on this node, and intact.
fn is_whole_here(kept: &KeptFile) -> Result<bool, String> {
    Ok(kept.content_unless_lost()?.is_some_and(|bytes| is_whole(&kept.file, &bytes)))
}

/// Checks that this node has no intact copy of a file, and that every other replica says that it
/// has none. Giving it up would delete that too.
pub(super) async fn check_no_copy(
    history: &History,
    router: &ShardRouter,
    shard: ShardId,
    file: &HistoryFile,
) -> Result<(), String> {
    if let Some(kept) = kept_file(router, shard, &file.name).await?
        && is_whole_here(&kept)?
    {
        return Err(format!("{} can be read again", file.name));
    }
    if let Some(store) = &history.store
        && let Some(copy) = store.cached_copy(file)?
        && is_whole(file, &loaded(&file.name, copy)?)
    {
        return Err(format!("this node has cached {}: run `tallymesh lake repair`", file.name));
    }
    let Some(cluster) = router.cluster() else { return Ok(()) };
    for member in cluster.other_replicas(shard) {
        let copy = cluster.copy_at(member, &file.name).await;
        let copy =
            copy.map_err(|why| format!("another replica may have {}, but {why}", file.name))?;
        if copy.is_some_and(|bytes| is_whole(file, &bytes)) {
            return Err(format!(
                "another replica has {}: run `tallymesh lake repair`, or, if {} has a store of its \
                 own, copy the files from there",
                file.name,
                cluster.name_of(member)
            ));
        }
    }
    Ok(())
}

/// Like [`check_no_copy`], for the oldest file in a shard's directory, whose events end at `below`.
/// Returns how far they are damaged in all replicas, whose files may end earlier.
async fn damaged_everywhere_below(
    router: &ShardRouter,
    shard: ShardId,
    below: u64,
) -> Result<u64, String> {
    let Some(cluster) = router.cluster() else {
        let files =
            look(router, shard, ShardState::saved_raw).await.ok_or_else(|| silent(shard))?;
        let check = move || files.check_none_is_back().map(|()| below);
        return tokio::task::spawn_blocking(check).await.map_err(|panic| panic.to_string())?;
    };
    let here = cluster.raw_damage_here(shard).await?.numbers.first().cloned();
    let mut lost = here.ok_or_else(|| silent(shard))?.start..below;
    for (member, damage) in cluster.raw_damage_elsewhere(shard).await {
        let damage =
            damage.map_err(|why| format!("another replica may have its events, but {why}"))?;
        lost = damage.lacks_first(lost).ok_or_else(|| {
            let state = cluster.state();
            let node = state.members.get(&member).map_or("another node", |member| &member.name);
            format!(
                "{node} can read events of that file; unless this replica is rebuilt within \
                 minutes, have {node} lead shard {shard} (`tallymesh cluster move`)"
            )
        })?;
    }
    Ok(lost.end)
}

/// Checks that there is no copy of the oldest file in a shard's directory; see
/// [`damaged_everywhere_below`]. `None` if it can be read, or has been replaced.
async fn own_file_lost_below(
    router: &ShardRouter,
    shard: ShardId,
    name: &str,
    backups: &dyn BackupCopies,
    below: u64,
) -> Result<Option<u64>, String> {
    // After a change of the leader, this may be an intact file of the same name.
    if damaged_own_file(router, shard).await? != Some(own_file(shard, name)) {
        return Ok(None);
    }
    let name = name.to_owned();
    let file = look(router, shard, move |state| state.raw_file(&name)).await;
    let Some(file) = file.ok_or_else(|| silent(shard))? else { return Ok(None) };
    check_no_backup(backups, shard, Wanted::Own(file)).await?;
    damaged_everywhere_below(router, shard, below).await.map(Some)
}

async fn kept_file(
    router: &ShardRouter,
    shard: ShardId,
    name: &str,
) -> Result<Option<Arc<KeptFile>>, String> {
    let name = name.to_owned();
    let find =
        move |state: &ShardState| state.kept_files().find(|kept| kept.file.name == name).cloned();
    look(router, shard, find).await.ok_or_else(|| silent(shard))
}

/// See [`ShardState::losing_raw`].
async fn losing_now(
    router: &ShardRouter,
    shard: ShardId,
    name: &str,
) -> Result<Option<Result<HistoryEntry, Box<LeavingRaw>>>, String> {
    let name = name.to_owned();
    let losing = move |state: &ShardState| state.losing_raw(&name);
    look(router, shard, losing).await.ok_or_else(|| silent(shard))
}

impl History {
    /// Checks whether a file of history can be read now. A file that the shard does not have counts
    /// as readable, so that nobody waits for it.
    ///
    /// # Errors
    /// Why it cannot be read, as a message for operators.
    pub async fn try_file(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        name: &str,
    ) -> Result<(), String> {
        let Ok(Some(kept)) = kept_file(router, shard, name).await else { return Ok(()) };
        if kept.file.is_raw() {
            self.read_events(router, &kept).await.map(drop).map_err(String::from)
        } else {
            self.read(router, &kept).await.map(drop).map_err(String::from)
        }
    }

    /// Makes a shard that this node leads forget a file of raw events, if no replica can read it,
    /// and it is archived or in no backup.
    ///
    /// # Errors
    /// The file was not removed. The message tells operators why.
    pub async fn give_up(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        name: &str,
        backups: &dyn BackupCopies,
    ) -> Result<(), String> {
        self.give_up_after(router, shard, name, backups, async { Ok(()) }).await.map(drop)
    }

    /// Like [`Self::give_up`]. `before` runs once it is certain that the file is lost. Returns
    /// `false` if there is nothing to give up, because the file is readable or has been replaced.
    pub(super) async fn give_up_after(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        name: &str,
        backups: &dyn BackupCopies,
        before: impl Future<Output = Result<(), String>>,
    ) -> Result<bool, String> {
        let own = own_file(shard, "");
        let name = name.strip_prefix(own.as_str()).unwrap_or(name);
        let Some(mut entry) = self.losing(router, shard, name).await? else { return Ok(false) };
        let Move::LoseRaw { ref mut below, arrived_ms, .. } = entry.what else { return Ok(false) };
        let is_own = below.is_some();
        let was_stored = match below {
            Some(below) => {
                let lost = own_file_lost_below(router, shard, name, backups, *below).await?;
                let Some(lost) = lost else { return Ok(false) };
                *below = lost;
                false
            }
            None => match self.lost_for_good(router, shard, name, backups).await? {
                Some(kept) => kept.is_stored(),
                None => return Ok(false),
            },
        };
        // Those checks take long, and a busy shard has changed other files meanwhile.
        let _moves = self.lock_moves(shard).await;
        if let Some(now) = kept_file(router, shard, name).await?
            && (now.is_stored() != was_stored || is_whole_here(&now)?)
        {
            return Ok(false);
        }
        if is_own && damaged_own_file(router, shard).await? != Some(own_file(shard, name)) {
            return Ok(false);
        }
        let Some(Ok(now)) = losing_now(router, shard, name).await? else { return Ok(false) };
        entry.number = now.number;
        before.await?;
        record_loss(router, shard, arrived_ms).await?;
        if !apply(router, shard, &entry, &[]).await {
            return Err(cannot_yet(shard));
        }
        self.forget_failed_move(shard);
        tracing::warn!(%shard, file = name, "gave up an unreadable file of raw events, as requested");
        Ok(true)
    }

    /// Checks that there is no copy of a history file of raw events. `None` if it can be read, or
    /// has been replaced.
    async fn lost_for_good(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        name: &str,
        backups: &dyn BackupCopies,
    ) -> Result<Option<Arc<KeptFile>>, String> {
        let Some(kept) = kept_file(router, shard, name).await? else { return Ok(None) };
        let Err(unread) = self.read_events(router, &kept).await else { return Ok(None) };
        // A deletion may get here days after the request, when the file is back and only the store
        // is away.
        let is_archived = unread.restore.is_some();
        if !is_archived {
            check_no_backup(backups, shard, Wanted::History(kept.file.clone())).await?;
        }
        check_no_copy(self, router, shard, &kept.file).await?;
        // This comes last, because somebody may put the file back while backups are read.
        if !is_archived && !self.is_lost(router, shard, &kept).await.map_err(|why| why.detail)? {
            return Err(unread.why);
        }
        Ok(Some(kept))
    }

    /// Returns the entry that drops a file of raw events, or `None` if there is no such file. Older
    /// events are moved to files of history first, because only the oldest can be dropped.
    async fn losing(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        name: &str,
    ) -> Result<Option<HistoryEntry>, String> {
        loop {
            let _moves = self.lock_moves(shard).await;
            let Some(losing) = losing_now(router, shard, name).await? else { return Ok(None) };
            if !router.agreed().state().all_read(FORMAT_LOST) {
                return Err("some nodes of the cluster are of an older version, which cannot \
                            give it up: upgrade them first"
                    .to_owned());
            }
            let older = match losing {
                Ok(entry) => return Ok(Some(entry)),
                Err(older) => *older,
            };
            if !self.write_raw_events(router, shard, older, router.clock().wall_ms()).await {
                return Err(cannot_yet(shard));
            }
        }
    }
}
