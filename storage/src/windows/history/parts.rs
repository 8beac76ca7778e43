//! Selects large files for a merge that have parts of the same windows. A dense hour or day that
//! leaves memory early is in many such files, and the merged one is often hardly larger than
//! each of them: the sketch of a window's users does not grow.
//!
//! Files are taken to be parts if they end with the same hour or day. Their starts say little,
//! because a single late event moves them. And the result spans no more time than one of them did.

use std::collections::BTreeMap;
use std::sync::Arc;

use tallymesh_protocol::history::ENTRY_FILES_BYTES_MAX;
use tallymesh_protocol::time::Grain;

use super::{KeptFile, MERGE_FILES_MIN, MERGED_BYTES_MAX};
use crate::windows::WindowStore;
use crate::windows::partition::pick_tier;

/// Minimum number of parts for a merge while their hour or day is not over.
const PARTS_MIN: usize = 4;
/// Files up to this size are merged as small files, in bytes.
const SMALL_BYTES_MAX: u64 = (MERGED_BYTES_MAX / MERGE_FILES_MIN) as u64;
/// Maximum total size of the parts in one merge, in bytes. The result has to fit into an entry.
const PARTS_BYTES_MAX: usize = 2 * ENTRY_FILES_BYTES_MAX;
/// The number of merges from which a file is left alone. It is far above that for small files,
/// because a day can have hundreds of parts, which join the merged file a few at a time.
const MERGES_FINAL: u8 = u8::MAX;

impl WindowStore {
    /// Parts of one hour or day that should be merged, among the files that `can_read` accepts.
    pub fn mergeable_parts(&self, can_read: impl Fn(&str) -> bool) -> Option<Vec<Arc<KeptFile>>> {
        let mut ends: BTreeMap<_, Vec<&Arc<KeptFile>>> = BTreeMap::new();
        for kept in &self.history.files {
            let file = &kept.file;
            let is_part = file.grain != Grain::Minute
                && file.bytes > SMALL_BYTES_MAX
                && file.merges < MERGES_FINAL;
            // A file with a storage class would be billed for months after it was replaced.
            if is_part && kept.is_whole() && kept.class().is_none() && can_read(&file.name) {
                ends.entry((file.to_ms, file.grain, file.tenant.as_str())).or_default().push(kept);
            }
        }
        // The newest are queried most.
        ends.into_iter().rev().find_map(|((to_ms, ..), files)| {
            let parts_min = if to_ms <= self.log_time_ms { 2 } else { PARTS_MIN };
            let sizes = files.iter().map(|kept| kept.file.bytes as usize).zip(0..).collect();
            let picked = pick_tier(sizes, parts_min, ENTRY_FILES_BYTES_MAX, PARTS_BYTES_MAX)?;
            Some(picked.into_iter().map(|at| files[at].clone()).collect())
        })
    }

    /// Excludes files from all further merges. Returns `false` if none of them exists.
    pub(super) fn keep_apart(&mut self, names: &[String]) -> bool {
        let mut has_any = false;
        for kept in self.history.files.iter_mut().filter(|kept| names.contains(&kept.file.name)) {
            Arc::make_mut(kept).file.merges = MERGES_FINAL;
            has_any = true;
        }
        has_any
    }
}
