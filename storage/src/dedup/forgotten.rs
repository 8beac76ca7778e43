//! Lists the ids of deleted events, so that they can be sent again. The next event with such an id
//! is counted, even though deduplication still has the id in memory or on disk. Inserts pay for
//! this check only while the list has entries.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::replay::deleted::half_of;

use crate::StorageError;
use crate::files::{FileRef, ImmutableFiles};

/// Maximum number of forgotten ids. Each takes 8 bytes.
pub const FORGOTTEN_MAX: usize = 8_000_000;
/// Maximum expected distance between an id's actual position and its position in a perfectly
/// uniform list. The ids are hashes and therefore evenly distributed.
const NEAR: usize = 8_192;

#[derive(Clone, Debug, Default)]
pub struct Forgotten {
    /// The upper halves of the ids, sorted.
    ids: Arc<Vec<u64>>,
    /// One bit per id, set once its event has been counted again.
    came: Vec<u64>,
    /// Number of ids that have not been counted again.
    left: usize,
    /// When ids were last added, in seconds since 1970. Once that time is older than the horizon,
    /// deduplication no longer recognises these ids anyway, and the list is dropped.
    second: u32,
}

/// Reference to the saved list in the manifest of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForgottenRef {
    pub file: FileRef,
    second: u32,
}

impl Forgotten {
    fn new(ids: Vec<u64>, second: u32) -> Self {
        Self { came: vec![0; ids.len().div_ceil(64)], left: ids.len(), ids: Arc::new(ids), second }
    }

    pub fn is_empty(&self) -> bool {
        self.left == 0
    }

    pub fn len(&self) -> usize {
        self.left
    }

    /// The ids that have not been counted again.
    fn rest(&self) -> impl Iterator<Item = u64> + '_ {
        let came = |at: usize| self.came[at / 64] & (1 << (at % 64)) != 0;
        self.ids.iter().enumerate().filter(move |(at, _)| !came(*at)).map(|(_, id)| *id)
    }

    pub fn add(&mut self, ids: &[u64], second: u32) {
        if ids.is_empty() {
            return;
        }
        let mut all: Vec<u64> =
            self.rest().chain(ids.iter().copied()).take(FORGOTTEN_MAX).collect();
        all.sort_unstable();
        all.dedup();
        *self = Self::new(all, second);
    }

    /// Returns whether the event with this id counts as new even though the id is known. It returns
    /// `true` at most once for each id.
    #[cold]
    pub fn take(&mut self, id: u128) -> bool {
        let Some(at) = self.place(half_of(id)) else { return false };
        let (word, bit) = (&mut self.came[at / 64], 1 << (at % 64));
        let is_first = *word & bit == 0;
        *word |= bit;
        self.left -= usize::from(is_first);
        is_first
    }

    fn place(&self, id: u64) -> Option<usize> {
        let guess = ((u128::from(id) * self.ids.len() as u128) >> 64) as usize;
        let from = guess.saturating_sub(NEAR);
        let near = &self.ids[from..self.ids.len().min(guess + NEAR)];
        let is_near = near.first().is_some_and(|first| *first <= id)
            && near.last().is_some_and(|last| id <= *last);
        let (from, within) = if is_near { (from, near) } else { (0, self.ids.as_slice()) };
        within.binary_search(&id).ok().map(|at| from + at)
    }

    /// Drops the list once everything it refers to is older than `floor_second`, because
    /// deduplication has forgotten those events anyway.
    pub fn advance(&mut self, floor_second: u32) {
        if !self.is_empty() && self.second < floor_second {
            *self = Self::default();
        }
    }

    /// Writes the ids that have not been counted again to a new file. Returns `None` if there are
    /// none.
    ///
    /// # Errors
    /// I/O errors.
    pub fn write(
        &self,
        files: &mut dyn ImmutableFiles,
    ) -> Result<Option<ForgottenRef>, StorageError> {
        if self.is_empty() {
            return Ok(None);
        }
        let bytes: Vec<u8> = self.rest().flat_map(u64::to_le_bytes).collect();
        Ok(Some(ForgottenRef { file: files.write("forgotten", &bytes)?, second: self.second }))
    }

    /// Loads the saved list of ids, or returns an empty list if none was saved.
    ///
    /// # Errors
    /// I/O errors, or a damaged file.
    pub fn load(
        saved: Option<&ForgottenRef>,
        files: &dyn ImmutableFiles,
    ) -> Result<Self, StorageError> {
        let Some(ForgottenRef { file, second }) = saved else { return Ok(Self::default()) };
        let bytes = files.read(file)?;
        let (ids, []) = bytes.as_chunks::<8>() else {
            return Err(StorageError::damaged(&file.name, 0, "the list of ids is truncated"));
        };
        Ok(Self::new(ids.iter().map(|id| u64::from_le_bytes(*id)).collect(), *second))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forgotten_id_counts_once_more_wherever_it_is_stored() {
        let ids: Vec<u64> = (0..100_000u64)
            .map(|n| n.wrapping_mul(0x9e37_79b9_7f4a_7c15))
            .chain([0, 1, 2, u64::MAX])
            .collect();
        let whole = |id: &u64| u128::from(*id) << 64 | 7;
        let mut forgotten = Forgotten::default();
        forgotten.add(&ids[..50_000], 5);
        assert!(ids[..10].iter().all(|id| forgotten.take(whole(id))));
        forgotten.add(&ids[50_000..], 6);
        assert!(!ids[1..10].iter().any(|id| forgotten.take(whole(id))), "they came again");
        assert!(ids[10..].iter().filter(|id| **id != 0).all(|id| forgotten.take(whole(id))));
        assert!(
            !forgotten.take(whole(&3)) && forgotten.take(whole(&0)) && forgotten.is_empty(),
            "{}",
            forgotten.len()
        );
        forgotten.add(&[9], 7);
        forgotten.advance(7);
        assert_eq!(forgotten.len(), 1);
        forgotten.advance(8);
        assert!(forgotten.is_empty() && !forgotten.take(whole(&9)));
    }
}
