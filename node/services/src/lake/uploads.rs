//! Uploads history files to the store, and deletes those there that no shard refers to.

use std::collections::BTreeSet;

use tallymesh_actors::ShardRouter;
use tallymesh_lake::orphans::Orphans;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::{HistoryEntry, HistoryFile, Move};
use tallymesh_storage::windows::KeptFile;

use super::{History, MOVE_BYTES_MAX, apply, look};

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

    /// Deletes the shard's files in the store that it has not referred to for a day. Returns their
    /// number.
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
        let mut found = store.list(shard).await?;
        // Read the shard's file names after listing the store, so that files added in between are
        // never deleted.
        let named = look(router, shard, |state| {
            state.kept_files().map(|kept| kept.file.name.clone()).collect::<BTreeSet<String>>()
        });
        let Some(named) = named.await else { return Ok(0) };
        found.retain(|name| !named.contains(name));

        let list = Orphans::object_name(shard);
        let before = store.read(&list).await?.map(|json| Orphans::from_json(&json));
        let before = before.unwrap_or_default();
        let orphans = before.after_sweep(found, now_ms);
        let due = orphans.due(now_ms);
        // Delete before writing, because a full store takes no writes.
        for name in &due {
            self.open.forget(name);
            self.open_events.forget(name);
            store.delete(name).await?;
        }
        let orphans = orphans.without(&due);
        if orphans != before {
            store.write(&list, orphans.to_json().into()).await?;
        }
        Ok(due.len() as u64)
    }
}

/// The storage class for a file's age.
fn class_of(classes: &[(i64, String)], file: &HistoryFile, now_ms: i64) -> Option<String> {
    classes
        .iter()
        .find(|(age_ms, _)| now_ms.saturating_sub(file.to_ms) >= *age_ms)
        .map(|(_, class)| class.clone())
}
