//! Uploads history files to the store, and moves them to the storage class for their age.
//!
//! The shard's writer goes on meanwhile, and may replace the file. Its object is then an orphan,
//! as it would be if the file had been replaced after the upload.

use tallymesh_actors::ShardRouter;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::{HistoryEntry, Move};
use tallymesh_storage::windows::KeptFile;
use tokio::time::Instant;

use super::classes::Upload;
use super::client::Store;
use crate::lake::{History, MOVE_BYTES_MAX, apply, look};

impl History {
    /// Uploads one file that is not in the store yet, or not in the storage class for its age.
    /// Returns whether there was one.
    pub(in crate::lake) async fn store_one_file(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        now_ms: i64,
    ) -> Result<bool, String> {
        let Some(store) = &self.store else { return Ok(false) };
        if !router.knows_history() || !router.local().has_room_for(0) {
            return Ok(false);
        }
        if !self.peers.share_store(store, router, now_ms).await? {
            return Ok(false);
        }
        let classes = self.classes.clone();
        let postponed = self.upload_retries.postponed.names(now_ms);
        let may_change_class = self.upload_retries.may_change_class(now_ms);
        // Events that were erased must not reach the store, where they would stay for a day, or for
        // years if it locks objects. Only a disk without room to rewrite their file comes first.
        let can_rewrite = router.local().has_room_for(MOVE_BYTES_MAX);
        let may_go = move |kept: &KeptFile| {
            let awaits_rewrite = can_rewrite && kept.file.is_raw() && !kept.is_whole();
            !awaits_rewrite
                && (may_change_class || !kept.is_stored())
                && !postponed.contains(&kept.file.name)
        };
        let refusals = self.refusals.clone();
        let found = look(router, shard, move |state| {
            let files = || state.kept_files().filter(|kept| may_go(kept));
            // New files come first, and go to the standard class: from there they can be read back
            // for verification, and a class that the store refuses does not keep them on this disk.
            let (local, waiting): (Vec<_>, Vec<_>) =
                files().filter(|kept| !kept.is_stored()).map(|kept| (kept, &kept.file)).unzip();
            match refusals.next(shard, &waiting, now_ms) {
                Some(at) => vec![(local[at].clone(), None)],
                None => classes.due(files().filter(|kept| kept.is_stored()), now_ms),
            }
        });
        let Some(due) = found.await.filter(|due| !due.is_empty()) else { return Ok(false) };
        // An error would delay the next attempt by minutes, and `/health` has the reason anyway.
        if !self.sees_store(router).await? {
            return Ok(false);
        }
        let Some((kept, class)) = self.first_ready(store, due, now_ms).await else {
            return Ok(false);
        };
        let began = Instant::now();
        // A damaged file must not reach the store, where all nodes would read it.
        let content = match self.content_to_upload(router, &kept).await {
            Ok(content) => content,
            // A file that has been replaced meanwhile is no loss.
            Err(_) if !kept.is_stored() && next_move(router, shard, &kept).await == Some(None) => {
                return Ok(false);
            }
            Err(error) => {
                tracing::error!(
                    %shard,
                    error,
                    "cannot read a history file to upload it or change its storage class; retrying \
                     later"
                );
                self.upload_retries.failed(&kept, error, now_ms, began.elapsed());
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
                self.upload_retries.failed(&kept, why, now_ms, began.elapsed());
                return Ok(false);
            }
            (Err(error), None) => {
                let failed_ms = now_ms + began.elapsed().as_millis() as i64;
                if !self.refusals.failed(shard, &kept.file, &error, failed_ms) {
                    return Err(error);
                }
                // An error would slow down the uploads of all shards.
                let file = &kept.file.name;
                tracing::warn!(%shard, file, error, "the store refuses a history file; retrying later");
                return Ok(false);
            }
            (Ok(()), _) => self.refusals.accepted(shard, &kept.file),
        }
        if !self.has_arrived(router, &kept.file.name).await? {
            return Ok(false);
        }
        let what = Move::Store { name: kept.file.name.clone(), class };
        let _moves = self.lock_moves(shard).await;
        Ok(match next_move(router, shard, &kept).await {
            Some(Some(number)) => apply(router, shard, &HistoryEntry { number, what }, &[]).await,
            Some(None) => true,
            // If the shard has no majority, that is not the store's fault.
            None => false,
        })
    }

    /// The first of these uploads that need not wait for its file to settle.
    async fn first_ready(&self, store: &Store, due: Vec<Upload>, now_ms: i64) -> Option<Upload> {
        let began = Instant::now();
        for (kept, class) in due {
            match self.classes.is_settling(store, &kept, now_ms).await {
                Ok(true) => {}
                Ok(false) => return Some((kept, class)),
                Err(why) => {
                    self.upload_retries.failed(&kept, why, now_ms, began.elapsed());
                    break;
                }
            }
        }
        None
    }
}

/// Asks a shard for the number of its next move. It answers `None` if it no longer has this file.
async fn next_move(router: &ShardRouter, shard: ShardId, kept: &KeptFile) -> Option<Option<u64>> {
    let name = kept.file.name.clone();
    look(router, shard, move |state| {
        state.kept_files().any(|kept| kept.file.name == name).then(|| state.moves())
    })
    .await
}
