//! Finds and repairs lost files, for `tallymesh lake repair`. A file is put back from a node's cache
//! or a backup (`put_back`), or rebuilt from the next finer grain (`rebuild`). Otherwise an operator
//! can give it up. Files of journey rows are in `rows`. A repair may outlast the request that began
//! it (`jobs`).

mod jobs;
mod put_back;
mod rebuild;
mod rows;
mod search;
mod suspects;

use std::path::Path;
use std::sync::Arc;

use futures::TryFutureExt;
use parking_lot::Mutex;
use serde::Serialize;
use tallymesh_actors::ShardRouter;
use tallymesh_cluster::meta::audit::Author;
use tallymesh_cluster::meta::documents::DocumentChange;
use tallymesh_cluster::meta::{MetaCommand, MetaState};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::hash::{DEFAULT_TENANT, ShardId};
use tallymesh_protocol::history::{HistoryEntry, Move};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::Grain;
use tallymesh_storage::journeys::RowFile;
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::windows::KeptFile;
use tokio::time::Instant;
use utoipa::ToSchema;

use super::unreadable_files::{
    BackupCopies, damaged_own_file, has_windows, other_replicas, own_file,
};
use super::{History, MOVE_BYTES_MAX, SHARD_TIMEOUT, apply, led};
pub use jobs::{Followed, RepairJobs, RepairRequest};
use put_back::OwnFiles;
pub use search::LostFiles;
pub(super) use suspects::Suspects;

/// The kind of the documents that [`record`] writes.
const KIND: &str = "lost-files";
const RAW: &str = "raw events cannot be rebuilt";
const UPGRADE_FIRST: &str = "some nodes are of an older version: upgrade them first";

/// Which files may be given up if they cannot be repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GiveUp {
    Nothing,
    /// Files of windows are not touched at all.
    RawEvents,
    Anything,
}

/// What became of a file. `intact`: nothing was wrong, or it is only archived. `put_back`: a copy
/// from a cache or a backup took its place. `rebuilt`: it was computed from finer windows or raw
/// events. `lost`: nothing was changed. `given_up`: its shard continues without some or all of it.
/// `failed`: a rebuild has stopped, or its files may not be given up yet; the request can be
/// repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RepairOutcome {
    Intact,
    PutBack,
    Rebuilt,
    Lost,
    GivenUp,
    Failed,
}

/// The result of a repair.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = RepairResult)]
pub struct Repaired {
    pub outcome: RepairOutcome,
    /// The files with this outcome. Lost files that share windows or days are repaired together.
    pub files: Vec<String>,
    /// Why they could not be repaired. Empty if they were.
    pub why: String,
}

impl RepairOutcome {
    fn of(self, file: &str, why: &str) -> Repaired {
        Repaired { outcome: self, files: vec![file.to_owned()], why: why.to_owned() }
    }
}

impl Repaired {
    /// Adds why the backups could not be searched, if the files are still lost.
    fn doubting(mut self, of_backups: Option<String>) -> Self {
        if let (RepairOutcome::Lost, Some(why)) = (self.outcome, of_backups) {
            self.why = format!("{}; a backup may have it, but {why}", self.why);
        }
        self
    }
}

/// How far a repair has got.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct RepairProgress {
    /// Events whose windows or rows have been rebuilt, of this file and of related lost ones.
    pub rebuilt: u64,
    /// Why it is held up. Null if it is not.
    #[schema(required)]
    pub waits_because: Option<String>,
}

/// Who asks for a repair, and what it may do.
#[derive(Clone, Copy)]
pub struct RepairOrder<'a> {
    pub by: &'a Author,
    pub give_up: GiveUp,
    /// Whether journey rows are not to be rebuilt from raw events.
    pub skip_rebuild: bool,
    pub backups: &'a dyn BackupCopies,
    pub progress: &'a Mutex<RepairProgress>,
}

/// A repair in one shard.
struct Repair<'a> {
    history: &'a Arc<History>,
    router: &'a ShardRouter,
    shard: ShardId,
    order: RepairOrder<'a>,
}

enum Found {
    History(Arc<KeptFile>),
    /// The name of a file of raw events in the shard's own directory.
    Own(String),
    Rows(RowFile),
}

fn unavailable(why: impl Into<String>) -> Problem {
    Problem::new(ErrorCode::ShardUnavailable, why)
}

async fn look<T: Send + 'static>(
    router: &ShardRouter,
    shard: ShardId,
    look: impl FnOnce(&ShardState) -> T + Send + 'static,
) -> Result<T, Problem> {
    router.look(shard, Instant::now() + SHARD_TIMEOUT, look).await
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Problem> {
    tokio::task::spawn_blocking(work).await.map_err(|panic| unavailable(panic.to_string()))
}

/// Finds a file in the replicas on this node. `path` may have more in front than the file's name, as
/// in messages.
fn find(router: &ShardRouter, path: &str) -> Option<(ShardId, Found)> {
    // The errors of a bucket have it as a URL.
    let path = &path.replace("%3D", "=");
    (0..router.shards()).map(ShardId).find_map(|shard| {
        let own = path.rsplit_once(&own_file(shard, "")).map(|(_, name)| name);
        let find = |state: &ShardState| {
            let kept = state.kept_files().find(|kept| {
                Path::new(path).ends_with(&kept.file.name)
                    || (own.is_some() && kept.saved_as() == own)
            });
            let rows = own.and_then(|name| {
                state.row_files().into_iter().find(|rows| rows.file().name == name)
            });
            let own = own.filter(|name| state.raw_file(name).is_some());
            let own = own.map(|name| Found::Own(name.to_owned())).or(rows.map(Found::Rows));
            kept.cloned().map(Found::History).or(own)
        };
        Some((shard, router.local().glance(shard, find)??))
    })
}

/// Tells the audit log who gives up a file, by way of a document that names a shard's latest one.
async fn record(
    router: &ShardRouter,
    by: &Author,
    shard: ShardId,
    file: &str,
) -> Result<(), Problem> {
    let name = shard.to_string();
    let version = |state: &MetaState| {
        let known = state.documents.get(DEFAULT_TENANT, KIND, &name);
        known.map_or(0, |document| document.newest.version)
    };
    let from = version(router.agreed().state());
    let change = DocumentChange {
        tenant: Tenant::default(),
        kind: KIND.to_owned(),
        from,
        name: name.clone(),
        body: Some(serde_json::json!({"file": file}).to_string().into()),
        by: by.key.clone(),
        at_ms: router.clock().wall_ms(),
    };
    router.change(by, MetaCommand::Document(change)).await.map_err(unavailable)?;
    router.has_heard(|state| version(state) > from).await;
    Ok(())
}

impl History {
    /// Repairs a file, after checking that it is lost. Any replica can put it back from its cache;
    /// everything else is up to the leader. Returns `None` if this node can do nothing about such a
    /// file.
    ///
    /// # Errors
    /// The store or the shard did not answer. The repair may still take effect, and can be repeated.
    pub async fn repair(
        self: &Arc<Self>,
        router: &ShardRouter,
        path: &str,
        order: RepairOrder<'_>,
    ) -> Result<Option<Repaired>, Problem> {
        if self.is_repairing() {
            order.progress.lock().waits_because = Some("another repair is running".to_owned());
        }
        let _turn = self.repairing.lock().await;
        order.progress.lock().waits_because = None;
        let Some((shard, found)) = find(router, path) else { return Ok(None) };
        let repair = Repair { history: self, router, shard, order };
        let is_led = led(router).contains(&shard);
        match found {
            Found::History(kept) => match repair.put_back_from_cache(&kept).await {
                Ok(true) => Ok(Some(RepairOutcome::PutBack.of(&kept.file.name, ""))),
                from_cache if !is_led => from_cache.map(|_| None),
                // A store that refuses to overwrite a damaged file still takes a rebuilt one.
                from_cache => repair.history_file(&kept, from_cache.err()).await.map(Some),
            },
            Found::Own(_) | Found::Rows(_) if !is_led => Ok(None),
            Found::Rows(file) => repair.row_file(file).await.map(Some),
            Found::Own(name) => repair.own_file(&own_file(shard, &name)).await.map(Some),
        }
    }

    /// The repairs that requests have begun on this node.
    pub fn repair_jobs(&self) -> &RepairJobs {
        &self.repair_jobs
    }

    /// Whether a repair runs on this node, whose staged files must stay.
    pub(super) fn is_repairing(&self) -> bool {
        self.repairing.try_lock().is_err()
    }
}

impl Repair<'_> {
    /// Does what only the leader can. `of_cache` says why its cached copy was not put back.
    async fn history_file(
        &self,
        kept: &Arc<KeptFile>,
        of_cache: Option<Problem>,
    ) -> Result<Repaired, Problem> {
        let name = &kept.file.name;
        if !self.history.is_lost(self.router, self.shard, kept).await? {
            return Ok(RepairOutcome::Intact.of(name, ""));
        }
        let from_backup = self.put_back_from_backup(kept).await;
        if from_backup == Ok(true) {
            return Ok(RepairOutcome::PutBack.of(name, ""));
        }
        if let Some(problem) =
            of_cache.filter(|_| kept.file.is_raw() || kept.file.grain == Grain::Minute)
        {
            return Err(problem);
        }
        let repaired = match (kept.file.is_raw(), self.order.give_up) {
            (true, GiveUp::Nothing) => RepairOutcome::Lost.of(name, RAW),
            (true, _) => self.give_up_events(name).await?,
            (false, GiveUp::RawEvents) => RepairOutcome::Lost.of(name, &has_windows(name)),
            (false, _) => Box::pin(self.replace_lost(kept)).await,
        };
        Ok(repaired.doubting(from_backup.err()))
    }

    /// Like [`Self::history_file`], for a file of raw events in the shard's own directory.
    async fn own_file(&self, name: &str) -> Result<Repaired, Problem> {
        const IN_FLEET: &str = "this replica is rebuilt by itself if another one is intact";
        let OwnFiles { put_back, doubt } = self.put_back_own_files().await?;
        if put_back.iter().any(|file| file == name) {
            return Ok(Repaired { files: put_back, ..RepairOutcome::PutBack.of(name, "") });
        }
        if let Some(refusal) = check_own(self.router, self.shard, name).await? {
            return Ok(refusal);
        }
        if self.order.give_up != GiveUp::Nothing {
            return self.give_up_events(name).await;
        }
        let is_alone = other_replicas(self.router, self.shard).is_empty();
        Ok(RepairOutcome::Lost.of(name, if is_alone { RAW } else { IN_FLEET }).doubting(doubt))
    }

    async fn give_up_events(&self, name: &str) -> Result<Repaired, Problem> {
        let Self { history, router, shard, order } = *self;
        // While it is still open, it would pass for readable.
        history.open_events.forget(name);
        let record = record(router, order.by, shard, name).map_err(|problem| problem.detail);
        let given_up = history.give_up_after(router, shard, name, order.backups, record);
        if !given_up.await.map_err(unavailable)? {
            return Err(unavailable(format!("{name} is back, or has been replaced: try again")));
        }
        history.forget_failures(name);
        Ok(RepairOutcome::GivenUp.of(name, RAW))
    }

    /// Proposes a change of the shard's files, provided that its state passes `check` just before.
    async fn propose(
        &self,
        what: Move,
        contents: &[Vec<u8>],
        check: impl FnOnce(&ShardState) -> Result<(), Problem> + Send + 'static,
    ) -> Result<(), Problem> {
        let Self { history, router, shard, .. } = *self;
        if !router.agreed().state().all_read(what.format()) {
            return Err(unavailable(UPGRADE_FIRST));
        }
        let _moves = history.lock_moves(shard).await;
        if !contents.is_empty() && !router.local().has_room_for(MOVE_BYTES_MAX) {
            let why = format!("the disk of the leader of shard {shard} has no room for the files");
            return Err(unavailable(why));
        }
        let number = look(router, shard, |state| check(state).map(|()| state.moves())).await??;
        if !apply(router, shard, &HistoryEntry { number, what }, contents).await {
            return Err(unavailable(format!("shard {shard} has not confirmed it: try again")));
        }
        Ok(())
    }
}

/// Says why a file in the directory of a shard must not be given up, unless it is the oldest
/// damaged one.
async fn check_own(
    router: &ShardRouter,
    shard: ShardId,
    name: &str,
) -> Result<Option<Repaired>, Problem> {
    Ok(match damaged_own_file(router, shard).await.map_err(unavailable)? {
        None => Some(RepairOutcome::Intact.of(name, "")),
        Some(first) if first == name => None,
        Some(first) => {
            let why = format!("begin with the oldest damaged file, {first}");
            Some(RepairOutcome::Lost.of(name, &why))
        }
    })
}
