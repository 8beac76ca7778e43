//! Recovers damaged files of history. If this node's copy is corrupt, the file is read from another
//! replica.

use std::sync::Arc;

use bytes::Bytes;
use tallymesh_lake::is_whole;
use tallymesh_lake::open::OpenError;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_replica::local::{OtherCopies, Unread, loaded};
use tallymesh_storage::windows::KeptFile;

use super::History;

/// Runs a verification off the async threads, as it takes some milliseconds.
async fn checked<T: Send + 'static, E: ToString + Send + 'static>(
    check: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, Unread> {
    let checked = tokio::task::spawn_blocking(check).await;
    checked.map_err(|error| error.to_string())?.map_err(|error| error.to_string().into())
}

impl History {
    /// Opens a file from this node, or from another replica if it is damaged here. `open` verifies
    /// the content.
    pub(super) async fn open_whole<T: Send + Sync + 'static>(
        &self,
        others: &dyn OtherCopies,
        kept: &KeptFile,
        open: impl Fn(&HistoryFile, Bytes) -> Result<Arc<T>, OpenError> + Clone + Send + 'static,
    ) -> Result<Arc<T>, Unread> {
        let here = match self.content(kept).await {
            Ok(bytes) => {
                let (open, file) = (open.clone(), kept.file.clone());
                checked(move || open(&file, bytes)).await
            }
            Err(why) => Err(why),
        };
        let Err(why) = here else { return here };
        let found = elsewhere(others, kept).await;
        if found.is_none() && !kept.is_stored() && !kept.is_excused() {
            self.suspects.add(&kept.file);
        }
        let (bytes, file) = (found.ok_or(why)?, kept.file.clone());
        checked(move || open(&file, bytes)).await
    }

    /// Reads a file and verifies that its content matches what the log recorded.
    pub(super) async fn whole_content(
        &self,
        others: &dyn OtherCopies,
        kept: &KeptFile,
    ) -> Result<Bytes, String> {
        self.verified(others, kept, false).await
    }

    /// Like [`Self::whole_content`], but verifies and returns a copy in memory. The pages of a
    /// mapping may be read from the disk again, and an upload is only compared with what was sent.
    pub(super) async fn content_to_upload(
        &self,
        others: &dyn OtherCopies,
        kept: &KeptFile,
    ) -> Result<Bytes, String> {
        // Only a change of the storage class needs a download.
        let _room =
            if kept.is_stored() { Some(self.job_room.hold(&kept.file).await) } else { None };
        self.verified(others, kept, true).await
    }

    async fn verified(
        &self,
        others: &dyn OtherCopies,
        kept: &KeptFile,
        is_copied: bool,
    ) -> Result<Bytes, String> {
        let here = match self.content(kept).await {
            // The store client has verified the checksum of what it returns.
            Ok(bytes) if is_copied || !kept.is_stored() => {
                let file = kept.file.clone();
                checked(move || {
                    let bytes = loaded(&file.name, bytes)?;
                    let bytes = if is_copied { Bytes::copy_from_slice(&bytes) } else { bytes };
                    if is_whole(&file, &bytes) {
                        Ok(bytes)
                    } else {
                        Err(OpenError::Damaged(file.name).to_string())
                    }
                })
                .await
            }
            here => here,
        };
        match here {
            Ok(bytes) => Ok(bytes),
            Err(unread) => elsewhere(others, kept).await.ok_or(unread.why),
        }
    }
}

async fn elsewhere(others: &dyn OtherCopies, kept: &KeptFile) -> Option<Bytes> {
    // Using another copy has this replica rebuilt.
    if kept.is_stored() || kept.is_excused() {
        return None;
    }
    let found = others.copy_elsewhere(&kept.file.name, &|bytes| is_whole(&kept.file, bytes)).await;
    if found.is_some() {
        tracing::warn!(
            file = kept.file.name,
            "a history file is damaged on this disk, so another node's copy was used; check the \
             disk"
        );
    }
    found
}
