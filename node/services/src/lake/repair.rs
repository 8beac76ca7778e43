//! Finds and repairs lost files, for `tallymesh lake repair`. A file is put back from a node's cache
//! or rebuilt from the next finer grain (`rebuild`). Otherwise an operator can give it up.

mod rebuild;
mod search;
mod suspects;

use std::path::Path;
use std::sync::Arc;

use futures::TryFutureExt;
use serde::Serialize;
use tallymesh_actors::ShardRouter;
use tallymesh_cluster::meta::audit::Author;
use tallymesh_cluster::meta::documents::DocumentChange;
use tallymesh_cluster::meta::{MetaCommand, MetaState};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::hash::{DEFAULT_TENANT, ShardId};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::windows::KeptFile;
use tokio::time::Instant;
use utoipa::ToSchema;

use super::unreadable_files::{damaged_own_file, has_windows, other_replicas, own_file};
use super::{History, SHARD_TIMEOUT, led};
pub use search::LostFiles;
pub(super) use suspects::Suspects;

/// The kind of the documents that [`record`] writes.
const KIND: &str = "lost-files";

/// Which files may be given up if they cannot be repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GiveUp {
    Nothing,
    /// Files of windows are not touched at all.
    RawEvents,
    Anything,
}

/// What became of a file. `intact`: nothing was wrong, or it is only archived. `put_back`: a cached
/// copy was uploaded. `rebuilt`: it was computed from finer windows. `lost`: nothing was changed.
/// `given_up`: its shard continues without some or all of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RepairOutcome {
    Intact,
    PutBack,
    Rebuilt,
    Lost,
    GivenUp,
}

/// The result of a repair.
#[derive(Debug, Serialize, ToSchema)]
pub struct Repaired {
    pub outcome: RepairOutcome,
    /// The files with this outcome. Lost files that share windows are repaired together.
    pub files: Vec<String>,
    /// Why they could not be repaired. Empty if they were.
    pub why: String,
}

impl RepairOutcome {
    fn of(self, file: &str, why: &str) -> Repaired {
        Repaired { outcome: self, files: vec![file.to_owned()], why: why.to_owned() }
    }
}

enum Found {
    History(Arc<KeptFile>),
    /// The name of a file of raw events in the shard's own directory.
    Own(String),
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
            let own = own.filter(|name| state.losing_raw(name).is_some());
            kept.cloned().map(Found::History).or(own.map(|name| Found::Own(name.to_owned())))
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
    /// Repairs a file, after checking that it is lost. Any replica can put it back; everything else
    /// is up to the leader. Returns `None` if this node can do nothing about such a file.
    ///
    /// # Errors
    /// The store or the shard did not answer. The repair may still take effect, and can be repeated.
    pub async fn repair(
        self: &Arc<Self>,
        router: &ShardRouter,
        by: &Author,
        path: &str,
        give_up: GiveUp,
    ) -> Result<Option<Repaired>, Problem> {
        use RepairOutcome::{GivenUp, Intact, Lost, PutBack};
        const RAW: &str = "raw events cannot be rebuilt";
        const IN_FLEET: &str = "this replica is rebuilt by itself if another one is intact";
        let _turn = self.repairing.lock().await;
        let Some((shard, found)) = find(router, path) else { return Ok(None) };
        if let Found::History(kept) = &found
            && self.restore_from_cache(router, kept).await?
        {
            return Ok(Some(PutBack.of(&kept.file.name, "")));
        }
        if !led(router).contains(&shard) {
            return Ok(None);
        }
        let name = match found {
            Found::History(kept) if !self.is_lost(router, shard, &kept).await? => {
                return Ok(Some(Intact.of(&kept.file.name, "")));
            }
            Found::History(kept) if kept.file.is_raw() => kept.file.name.clone(),
            Found::History(kept) if give_up == GiveUp::RawEvents => {
                return Ok(Some(Lost.of(&kept.file.name, &has_windows(&kept.file.name))));
            }
            Found::History(kept) => {
                let by = Some(by).filter(|_| give_up == GiveUp::Anything);
                return self.replace_lost(router, shard, &kept.file, by).await.map(Some);
            }
            Found::Own(name) => {
                let name = own_file(shard, &name);
                if let Some(refusal) = check_own(router, shard, &name).await? {
                    return Ok(Some(refusal));
                }
                name
            }
        };
        if give_up == GiveUp::Nothing {
            let is_replicated =
                name.starts_with(&own_file(shard, "")) && !other_replicas(router, shard).is_empty();
            return Ok(Some(Lost.of(&name, if is_replicated { IN_FLEET } else { RAW })));
        }
        // While it is still open, it would pass for readable.
        self.open_events.forget(&name);
        let record = record(router, by, shard, &name).map_err(|problem| problem.detail);
        self.give_up_after(router, shard, &name, record).await.map_err(unavailable)?;
        self.forget_failures(&name);
        Ok(Some(GivenUp.of(&name, RAW)))
    }

    /// Uploads the cached copy of a file, if there is one and the store has lost it.
    async fn restore_from_cache(
        &self,
        router: &ShardRouter,
        kept: &KeptFile,
    ) -> Result<bool, Problem> {
        let Some(store) = self.store.as_ref().filter(|_| kept.is_stored()) else {
            return Ok(false);
        };
        let file = &kept.file;
        if store.kept(file).is_none() || store.check(file).await.map_err(unavailable)?.is_ok() {
            return Ok(false);
        }
        let put = self.put_back(store, router, file).await.map(|(_, put)| put);
        Ok(put.transpose().map_err(unavailable)?.is_some())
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
