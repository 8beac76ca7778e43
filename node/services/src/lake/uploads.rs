//! Uploads history files to the store, and deletes those there that no shard refers to.

use std::collections::BTreeSet;

use futures::future::join_all;
use tallymesh_actors::ShardRouter;
use tallymesh_lake::orphans::{GRACE_MS, ORPHANS_MAX, Orphans, SHORT_GRACE_MS};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::{HistoryEntry, HistoryFile, Move};
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::windows::KeptFile;

use super::disk_budget::has_evicted;
use super::{History, MOVE_BYTES_MAX, apply, look};

/// Maximum number of files that one sweep deletes. The next one follows at once.
const SWEPT_FILES_MAX: usize = 4_096;
/// Maximum number of requests to delete a file that run at once.
const DELETIONS_MAX: usize = 16;

impl History {
    /// Uploads one file that is not in the store yet, or not in the storage class for its age.
    /// Returns whether there was one.
    pub(super) async fn store_one_file(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        now_ms: i64,
    ) -> Result<bool, String> {
        let Some(store) = &self.store else { return Ok(false) };
        if !router.knows_history() || !router.local().has_room_for(0) {
            return Ok(false);
        }
        if let Some(node) = self.users.absent(store, router).await? {
            return Err(format!(
                "{node} does not see the same store: `lake.url` has to be the same place for all \
                 nodes"
            ));
        }
        let classes = if store.is_bucket() { self.classes.clone() } else { Vec::new() };
        let postponed = self.postponed(now_ms);
        // Events that were erased must not reach the store, where they would stay for a day, or for
        // years if it locks objects. Only a disk that has no room to rewrite their file comes first.
        let can_rewrite = router.local().has_room_for(MOVE_BYTES_MAX);
        let may_go = move |kept: &KeptFile| {
            let awaits_rewrite = can_rewrite && kept.file.is_raw() && !kept.is_whole();
            !awaits_rewrite && !postponed.contains(&kept.file.name)
        };
        let found = look(router, shard, move |state| {
            let files = || state.kept_files().filter(|kept| may_go(kept));
            // New files come first, and go to the standard class: from there they can be read back
            // for verification, and a class that the store refuses does not keep them on this disk.
            let new = files().find(|kept| !kept.is_stored()).map(|kept| (kept, None));
            let (kept, class) = new.or_else(|| {
                let mut wanted = files().map(|kept| (kept, class_of(&classes, &kept.file, now_ms)));
                wanted.find(|(kept, class)| class.as_deref() != kept.class())
            })?;
            Some((state.moves(), kept.clone(), class))
        });
        let Some((number, kept, class)) = found.await.flatten() else { return Ok(false) };
        // A damaged file must not reach the store, where all nodes would read it.
        let content = match self.whole_content(router, &kept).await {
            Ok(content) => content,
            Err(error) => {
                tracing::error!(
                    %shard,
                    error,
                    "cannot read a history file to upload it or change its storage class; retrying \
                     later"
                );
                self.postpone(&kept, error.to_string(), now_ms);
                return Ok(false);
            }
        };
        match (store.put(&kept.file, content, class.as_deref()).await, &class) {
            (Err(error), Some(class)) => {
                tracing::error!(
                    %shard,
                    class,
                    error,
                    "cannot move a history file to its storage class (lake.storage_class); \
                     retrying later"
                );
                let why = format!("it cannot be moved to {class} (lake.storage_class): {error}");
                self.postpone(&kept, why, now_ms);
                return Ok(false);
            }
            (put, _) => put?,
        }
        let what = Move::Store { name: kept.file.name.clone(), class };
        // If the shard has no majority, that is not the store's fault.
        Ok(apply(router, shard, &HistoryEntry { number, what }, &[]).await)
    }

    /// Deletes some of the shard's files in the store that it has not referred to for long enough,
    /// and returns their number. If none is due, searches the store for more.
    pub(super) async fn sweep(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        now_ms: i64,
    ) -> Result<u64, String> {
        let Some(store) = &self.store else { return Ok(0) };
        if self.users.have_duplicate() {
            return Ok(0);
        }
        let list = Orphans::object_name(shard);
        let before = store.read(&list).await?.map(|json| Orphans::from_json(&json));
        let before = before.unwrap_or_default();
        let is_current = has_evicted(router);
        let seen = look(router, shard, move |state| (names_of(state), is_current(state)));
        let Some((named, is_current)) = seen.await else { return Ok(0) };

        let grace_ms = if self.disk_budget.is_store_short() { SHORT_GRACE_MS } else { GRACE_MS };
        let mut due = before.due(now_ms, grace_ms);
        due.retain(|name| !named.contains(name));
        due.truncate(SWEPT_FILES_MAX);
        if !due.is_empty() {
            // Delete before writing, because a full store takes no writes.
            let (mut deleted, mut failure) = (0, None);
            for names in due.chunks(DELETIONS_MAX) {
                let mut deletions = Vec::with_capacity(names.len());
                for name in names {
                    self.open.forget(name);
                    self.open_events.forget(name);
                    deletions.push(store.delete(name));
                }
                // One file that cannot be deleted must not keep the others. It is found again.
                let outcomes = join_all(deletions).await;
                let done = outcomes.iter().flatten().count() as u64;
                (deleted, failure) = (deleted + done, outcomes.into_iter().find_map(Result::err));
                if done == 0 {
                    break;
                }
            }
            store.write(&list, before.without(&due).to_json().into()).await?;
            return failure.filter(|_| deleted == 0).map_or(Ok(deleted), Err);
        }

        let is_orphan = |name: &str| !named.contains(name);
        let mut found = store.list_where(shard, &is_orphan, ORPHANS_MAX).await?;
        // Read the shard's file names again, so that files added in between are never deleted.
        let Some(named_now) = look(router, shard, names_of).await else { return Ok(0) };
        found.retain(|name| !named_now.contains(name));
        let orphans = before.after_sweep(found, now_ms);
        if orphans != before {
            store.write(&list, orphans.to_json().into()).await?;
        }
        if is_current {
            self.disk_budget.note_orphans(shard, now_ms, &orphans);
        }
        Ok(0)
    }
}

fn names_of(state: &ShardState) -> BTreeSet<String> {
    state.kept_files().map(|kept| kept.file.name.clone()).collect()
}

/// The storage class for a file's age.
fn class_of(classes: &[(i64, String)], file: &HistoryFile, now_ms: i64) -> Option<String> {
    classes
        .iter()
        .find(|(age_ms, _)| now_ms.saturating_sub(file.to_ms) >= *age_ms)
        .map(|(_, class)| class.clone())
}
