//! Handles files that cannot be read. Operations that need such a file wait until it is readable
//! again, or until an operator declares it lost. The shard then forgets the file, but keeps the
//! counts derived from its events.

use std::path::PathBuf;

use tallymesh_actors::ShardRouter;
use tallymesh_cluster::meta::MetaCommand;
use tallymesh_cluster::meta::audit::Author;
use tallymesh_cluster::meta::documents::DocumentChange;
use tallymesh_protocol::hash::{DEFAULT_TENANT, ShardId};
use tallymesh_protocol::history::Move;
use tallymesh_protocol::log_format::FORMAT_LOST;
use tallymesh_protocol::query::events::ShardEventsQuery;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::windows::KeptFile;

use super::{History, apply, led, look};

/// The kind of the documents that [`record`] writes.
const KIND: &str = "lost-files";
const READABLE: &str = "this node can read the file";

/// Returns the name shown to operators for a raw-event file in a shard's own directory. Other
/// shards may have files of the same name.
pub fn own_file(shard: ShardId, name: &str) -> String {
    format!("shards/{shard}/{name}")
}

/// Explains why a file of windows is never given up.
pub fn has_windows(file: &str) -> String {
    format!(
        "{file} has windows, and numbers would be wrong without them: put it back from a copy of \
         the bucket or a backup"
    )
}

/// Checks that a file in the directory of a shard is damaged, and is the only copy of its events.
async fn check_damaged(router: &ShardRouter, shard: ShardId, name: &str) -> Result<(), String> {
    let pin = |state: &ShardState| state.pin_raw(&ShardEventsQuery::all(DEFAULT_TENANT));
    let pinned = look(router, shard, pin).await.ok_or("its shard does not answer")?;
    let damaged = tokio::task::spawn_blocking(move || pinned.damaged().map(str::to_owned)).await;
    match damaged.map_err(|error| error.to_string())? {
        Some(first) if first == name => check_only_copy(router, shard),
        Some(first) => {
            Err(format!("begin with the oldest damaged file, {}", own_file(shard, &first)))
        }
        None => Err(READABLE.to_owned()),
    }
}

fn check_only_copy(router: &ShardRouter, shard: ShardId) -> Result<(), String> {
    let replica = router.cluster().and_then(|cluster| cluster.replica(shard));
    if replica.is_some_and(|replica| replica.group().voters.len() > 1) {
        return Err(
            "other replicas have these events: `tallymesh audit` has this one rebuilt".to_owned()
        );
    }
    Ok(())
}

/// Tells the audit log who gives up a file, by way of a document that names a shard's latest one.
async fn record(
    router: &ShardRouter,
    by: &Author,
    shard: ShardId,
    file: &str,
) -> Result<(), String> {
    let (agreed, name) = (router.agreed(), shard.to_string());
    let known = agreed.state().documents.get(DEFAULT_TENANT, KIND, &name);
    let change = DocumentChange {
        tenant: Tenant::default(),
        kind: KIND.to_owned(),
        from: known.map_or(0, |document| document.newest.version),
        name,
        body: Some(serde_json::json!({"file": file}).to_string().into()),
        by: by.key.clone(),
        at_ms: router.clock().wall_ms(),
    };
    router.change(by, MetaCommand::Document(change)).await
}

impl History {
    /// Gives up a file of raw events that nothing waits for, after checking that it is lost.
    /// Returns `false` if no shard that this node leads has it.
    ///
    /// # Errors
    /// Why the file was not given up.
    pub async fn give_up_lost(
        &self,
        router: &ShardRouter,
        by: &Author,
        path: &str,
    ) -> Result<bool, String> {
        let Some((shard, name)) = self.find_lost(router, path).await? else { return Ok(false) };
        record(router, by, shard, &name).await?;
        self.give_up(router, shard, &name).await.map(|()| true)
    }

    /// Finds a lost file of raw events in the shards that this node leads. `path` may have more in
    /// front than the file's name, as in messages. Returns its shard and its name, or `None` if
    /// there is no such file.
    ///
    /// # Errors
    /// Why the file must not be given up.
    async fn find_lost(
        &self,
        router: &ShardRouter,
        path: &str,
    ) -> Result<Option<(ShardId, String)>, String> {
        for shard in led(router) {
            let own = path.rsplit_once(&own_file(shard, "")).map(|(_, name)| name.to_owned());
            let path = PathBuf::from(path);
            let find = move |state: &ShardState| {
                let kept = state.kept_files().find(|kept| {
                    path.ends_with(&kept.file.name)
                        || (own.is_some() && kept.saved_as() == own.as_deref())
                });
                (kept.cloned(), own.filter(|name| state.losing_raw(name).is_some()))
            };
            let found = look(router, shard, find).await;
            let name = match found.ok_or_else(|| format!("shard {shard} does not answer"))? {
                (Some(kept), _) => {
                    self.check_lost(router, shard, &kept).await.map(|()| kept.file.name.clone())
                }
                (None, Some(name)) => check_damaged(router, shard, &name).await.map(|()| name),
                (None, None) => continue,
            };
            return name.map(|name| Some((shard, name)));
        }
        Ok(None)
    }

    /// Checks that a file of history has raw events, and is not just out of reach.
    async fn check_lost(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        kept: &KeptFile,
    ) -> Result<(), String> {
        if !kept.file.is_raw() {
            return Err(has_windows(&kept.file.name));
        }
        let unread = self.read_events(router, kept).await.err().ok_or(READABLE)?;
        if !kept.is_stored() {
            return if kept.is_excused() {
                Err(unread.why)
            } else {
                check_only_copy(router, shard)
            };
        }
        // A store that fails says nothing about the file.
        let unread = self.stored_content(kept).await?.err().ok_or(READABLE)?;
        if let Some(restore) = unread.restore {
            return Err(format!("it is only archived, and this brings it back: {restore}"));
        }
        if self.sees_store(router).await? {
            return Ok(());
        }
        Err(self.presence.failure().unwrap_or(unread.why))
    }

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
        let of_name = name.to_owned();
        let find = move |state: &ShardState| {
            state.kept_files().find(|kept| kept.file.name == of_name).cloned()
        };
        let Some(kept) = look(router, shard, find).await.flatten() else { return Ok(()) };
        if kept.file.is_raw() {
            self.read_events(router, &kept).await.map(drop).map_err(String::from)
        } else {
            self.read(router, &kept).await.map(drop).map_err(String::from)
        }
    }

    /// Makes a shard that this node leads forget a file of raw events, if the file is unreadable.
    ///
    /// # Errors
    /// The file was not removed. The message tells operators why.
    pub async fn give_up(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        name: &str,
    ) -> Result<(), String> {
        let own = own_file(shard, "");
        let name = name.strip_prefix(own.as_str()).unwrap_or(name);
        loop {
            let of_name = name.to_owned();
            let losing =
                look(router, shard, move |state: &ShardState| state.losing_raw(&of_name)).await;
            let Some(losing) = losing.ok_or_else(|| format!("shard {shard} does not answer"))?
            else {
                return Ok(());
            };
            if !router.agreed().state().all_read(FORMAT_LOST) {
                return Err("some nodes of the cluster are of an older version, which cannot \
                            give it up: upgrade them first"
                    .to_owned());
            }
            let has_moved = match losing {
                Ok(entry) => {
                    if matches!(entry.what, Move::LoseRaw { below: None, .. })
                        && self.try_file(router, shard, name).await.is_ok()
                    {
                        return Ok(());
                    }
                    let is_lost = apply(router, shard, &entry, &[]).await;
                    if is_lost {
                        self.forget_failed_move(shard);
                        tracing::warn!(
                            %shard,
                            file = name,
                            "gave up an unreadable file of raw events, as requested"
                        );
                    }
                    is_lost
                }
                // Older events have to be moved to files of history first.
                Err(older) => {
                    self.write_raw_events(router, shard, *older, router.clock().wall_ms()).await
                }
            };
            if !has_moved {
                return Err(format!("shard {shard} cannot drop it yet"));
            }
        }
    }
}
