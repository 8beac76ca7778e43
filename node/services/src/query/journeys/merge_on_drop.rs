//! Fills the cache for journey queries in the background, after a query has been answered. The runs
//! that it read (rows sorted by person) are merged into blocks, each with one day's rows from all
//! shards, which later queries can read in one pass.

use std::sync::Arc;

use tallymesh_journeys::{Blocks, ToJoin};

/// Starts the merge when it is dropped.
pub(super) struct MergeOnDrop {
    pub blocks: Arc<Blocks>,
    pub to_join: ToJoin,
    /// Memory limit of all blocks, in bytes.
    pub bytes_max: usize,
}

impl Drop for MergeOnDrop {
    fn drop(&mut self) {
        self.blocks.shrink(self.bytes_max);
        if self.to_join.is_empty() {
            return;
        }
        let (blocks, to_join, bytes_max) =
            (self.blocks.clone(), std::mem::take(&mut self.to_join), self.bytes_max);
        tokio::task::spawn_blocking(move || blocks.join(to_join, bytes_max));
    }
}
