//! Puts files back that a bucket has lost, from the cache of this machine.

use bytes::Bytes;
use tallymesh_protocol::history::HistoryFile;

use super::{Lake, LakeError};
use crate::is_whole;

impl Lake {
    /// Uploads the cached copy of a file that is missing or damaged in the store, to the standard
    /// class. Returns the copy and the result of the upload, or `None` if no intact copy is cached.
    pub async fn put_back(&self, file: &HistoryFile) -> Option<(Bytes, Result<(), LakeError>)> {
        let copy = self.kept(file).filter(|bytes| is_whole(file, bytes))?;
        let put = self.put(file, copy.clone(), None).await;
        Some((copy, put))
    }
}
