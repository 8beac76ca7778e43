//! Rewrites blocks without some of their windows: expired ones, and those that are replaced.

use std::sync::Arc;

use super::block::Block;
use super::block::builder::BlockBuilder;
use super::partition::{Partition, Stored};

/// A predicate that selects the windows to remove, by key and start (UTC milliseconds).
pub(super) type IsGone<'a> = &'a dyn Fn(u32, i64) -> bool;

/// Whether a block has any window that `is_gone` selects. Checks only the keys.
pub(super) fn has_any(block: &Block, is_gone: IsGone<'_>) -> bool {
    let columns = block.counts_or_panic();
    (0..columns.starts.len()).any(|at| {
        let start_ms = columns.start_ms(at);
        columns.keys[columns.windows_of(at)].iter().any(|key| is_gone(key.to_native(), start_ms))
    })
}

/// Returns the block without the removed windows, or `None` if no window remains. Passes the start
/// of each removed window to `went`.
pub(super) fn without(
    block: &Block,
    is_gone: IsGone<'_>,
    went: &mut dyn FnMut(i64),
) -> Option<Block> {
    block.load_or_panic();
    let columns = block.columns();
    let mut builder = BlockBuilder::new(block.grain, block.partition_ms, block.windows());
    let mut has_rest = false;
    for at in 0..columns.starts.len() {
        let (start_ms, mut is_begun) = (columns.start_ms(at), false);
        for window in columns.windows_of(at) {
            let key = columns.keys[window].to_native();
            if is_gone(key, start_ms) {
                went(start_ms);
                continue;
            }
            if !std::mem::replace(&mut is_begun, true) {
                builder.start(columns.starts[at]);
            }
            builder.push_copy(key, columns.window(window, start_ms));
            has_rest = true;
        }
    }
    let mut rest = has_rest.then(|| builder.finish())?;
    rest.sources = block.sources.clone();
    Some(rest)
}

impl Partition {
    /// Rewrites the blocks that have windows to remove.
    pub fn take_out(
        &mut self,
        next_block_id: &mut u64,
        is_gone: IsGone<'_>,
        went: &mut dyn FnMut(i64),
    ) {
        self.blocks.retain_mut(|stored| {
            if !has_any(&stored.block, is_gone) {
                return true;
            }
            let Some(rest) = without(&stored.block, is_gone, went) else { return false };
            *next_block_id += 1;
            *stored = Stored {
                block: Arc::new(rest),
                id: *next_block_id,
                rolled_up: stored.rolled_up,
                saved: None,
            };
            true
        });
    }
}
