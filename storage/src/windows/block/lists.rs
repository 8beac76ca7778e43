//! Builds the columns of a block that have a list for each window.

use tallymesh_protocol::limits::WINDOW_EXACT_ENTRIES_MAX;

use super::columns::{Identities, Lists, Packed};

#[derive(Default)]
pub(in crate::windows) struct ListsBuilder {
    pub(super) ends: Vec<u32>,
    pub(super) hashes: Vec<u64>,
    pub(super) sketched: Vec<u32>,
    pub(super) sketch_ends: Vec<u32>,
    pub(super) sketches: Vec<u8>,
}

impl ListsBuilder {
    pub(super) fn one(&mut self, hash: u64) {
        if hash != 0 {
            self.hashes.push(hash);
        }
        self.ends.push(self.hashes.len() as u32);
    }

    pub(super) fn copy(&mut self, identities: Identities<'_>) {
        match identities {
            Identities::List(hashes) => {
                self.hashes.extend(hashes.iter().map(|h| h.to_native()));
                self.ends.push(self.hashes.len() as u32);
            }
            Identities::Sketch(bytes) => self.sketch(bytes),
        }
    }

    pub fn list(&mut self, sorted: &[u64]) {
        debug_assert!(sorted.len() <= WINDOW_EXACT_ENTRIES_MAX);
        self.hashes.extend_from_slice(sorted);
        self.ends.push(self.hashes.len() as u32);
    }

    pub fn sketch(&mut self, bytes: &[u8]) {
        self.sketched.push(self.ends.len() as u32);
        self.sketches.extend_from_slice(bytes);
        self.sketch_ends.push(self.sketches.len() as u32);
        self.ends.push(self.hashes.len() as u32);
    }

    pub(super) fn finish(self) -> Lists {
        let ends: &[u32] = if self.hashes.is_empty() { &[] } else { &self.ends };
        Lists {
            ends: Packed::of(ends),
            hashes: self.hashes,
            sketched: self.sketched,
            sketch_ends: self.sketch_ends,
            sketches: self.sketches,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        4 * self.ends.len() + 8 * self.hashes.len() + self.sketches.len() + 8 * self.sketched.len()
    }
}
