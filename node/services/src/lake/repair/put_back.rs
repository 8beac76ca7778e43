//! Puts a lost file back from a copy: the one in this node's cache, or one in a backup.

use tallymesh_protocol::error::Problem;
use tallymesh_protocol::history::Move;
use tallymesh_storage::windows::KeptFile;

use super::{Repair, unavailable};

impl Repair<'_> {
    /// Uploads the cached copy of a file, if there is one and the store has lost it.
    pub(super) async fn put_back_from_cache(&self, kept: &KeptFile) -> Result<bool, Problem> {
        let Some(store) = self.history.store.as_ref().filter(|_| kept.is_stored()) else {
            return Ok(false);
        };
        let file = &kept.file;
        if store.kept(file).is_none() || store.check(file).await.map_err(unavailable)?.is_ok() {
            return Ok(false);
        }
        let put = self.history.put_back(store, self.router, file).await.map(|(_, put)| put);
        Ok(put.transpose().map_err(unavailable)?.is_some())
    }

    /// Puts back a file that is known to be lost, if a backup has it. A failure does not keep the
    /// file from being rebuilt, which gives it another name.
    pub(super) async fn put_back_from_backup(&self, kept: &KeptFile) -> Result<bool, String> {
        let (history, file) = (self.history, &kept.file);
        let Some(copy) = self.order.backups.copy_of(self.shard, file).await? else {
            return Ok(false);
        };
        match history.store.as_ref().filter(|_| kept.is_stored()) {
            Some(store) => store.put(file, copy, None).await?,
            None => {
                // The log takes it to every replica.
                let (what, contents) = (Move::PutBack { file: file.clone() }, [copy.into()]);
                self.propose(what, &contents, |_| Ok(()))
                    .await
                    .map_err(|problem| problem.detail)?;
            }
        }
        // What is open may be a mapping of the damaged file.
        history.open.forget(&file.name);
        history.open_events.forget(&file.name);
        history.forget_failures(&file.name);
        tracing::warn!(file = file.name, "a lost history file was put back from a backup");
        Ok(true)
    }
}
