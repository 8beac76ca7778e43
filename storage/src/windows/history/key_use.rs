//! Finds out which keys have windows in memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::StorageError;
use crate::windows::WindowStore;
use crate::windows::block::Block;
use crate::windows::block::sections::Sections;
use crate::windows::block::sources::Sources;

/// Everything that refers to keys, at one log index.
pub struct KeyUse {
    blocks: Vec<Arc<Block>>,
    /// The keys of open rows.
    open: Vec<u32>,
}

impl WindowStore {
    pub fn key_use(&self) -> KeyUse {
        let stored =
            self.levels.iter().flat_map(BTreeMap::values).flat_map(|partition| &partition.blocks);
        let open = self.active_hours.iter().flat_map(|hour| &hour.rows).map(|row| row.key);
        KeyUse { blocks: stored.map(|stored| stored.block.clone()).collect(), open: open.collect() }
    }
}

impl KeyUse {
    /// For each key id, whether the key is in use. Reads the keys of every block.
    ///
    /// # Errors
    /// A block is damaged. It may hide a key, which all replicas would then forget.
    pub fn keys(&self) -> Result<Vec<bool>, StorageError> {
        let mut used = Vec::new();
        let mut note = |key: u32| {
            let key = key as usize;
            if used.len() <= key {
                used.resize(key + 1, false);
            }
            used[key] = true;
        };
        let sources = Sources::union(self.blocks.iter().map(|block| &block.sources));
        sources.verify_sections(Sections::COUNTS, None)?;
        for block in &self.blocks {
            block.columns().keys.iter().for_each(|key| note(key.to_native()));
        }
        self.open.iter().for_each(|key| note(*key));
        Ok(used)
    }
}
