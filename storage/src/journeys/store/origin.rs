//! What a placeholder remembers, so that its rows can still be taken from a backup.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tallymesh_journeys::CountedLink;
use tallymesh_protocol::parcel::{links_in, rows_in};

use super::Times;
use super::rows::{Received, Sink};
use crate::files::FileRef;

/// Maximum number of hashes in all origins of a shard. Every manifest has them, at 16 bytes each.
pub(super) const ERASED_MAX: usize = if cfg!(test) { 3 } else { 100_000 };

/// The file that had the lost rows, and who has been erased since. It exists only while a copy of
/// that file, without these people, is exactly what is missing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Origin {
    pub file: FileRef,
    /// The positions of the lost blocks in the file. `None` for all.
    pub blocks: Option<Vec<usize>>,
    /// By tenant.
    erased: BTreeMap<String, BTreeSet<u64>>,
}

impl Origin {
    pub fn new(file: FileRef, blocks: Option<Vec<usize>>) -> Self {
        Self { file, blocks, erased: BTreeMap::new() }
    }

    /// Notes a removal. `None` if it may delete any rows of these times besides those of erased
    /// people: such a list would be as personal as the rows, and may be of any length.
    pub fn after(mut self, removal: &Received, (from_ms, to_ms): Times) -> Option<Self> {
        if !removal.erased.is_empty() {
            self.erased.entry(removal.tenant.clone()).or_default().extend(&removal.erased);
        }
        let erased = self.erased.get(&removal.tenant);
        let is_covered = |time_ms: i64, people: &[u64]| {
            !(from_ms..=to_ms).contains(&time_ms)
                || erased.is_some_and(|all| people.iter().any(|person| all.contains(person)))
        };
        let is_exact = rows_in(&removal.rows).all(|row| is_covered(row.time_ms, &[row.person]))
            && links_in(&removal.links).all(|link| is_covered(link.time_ms, &[link.id, link.user]));
        is_exact.then_some(self)
    }

    /// Number of its hashes.
    pub fn erased(&self) -> usize {
        self.erased.values().map(BTreeSet::len).sum()
    }

    /// A sink that passes on the rows and links of a tenant's people who have not been erased.
    pub fn without_erased<'a>(&'a self, tenant: &str, to: &'a mut dyn Sink) -> impl Sink + use<'a> {
        WithoutErased { erased: self.erased.get(tenant), to }
    }
}

struct WithoutErased<'a> {
    erased: Option<&'a BTreeSet<u64>>,
    to: &'a mut dyn Sink,
}

impl WithoutErased<'_> {
    fn keeps(&self, person: u64) -> bool {
        self.erased.is_none_or(|erased| !erased.contains(&person))
    }
}

impl Sink for WithoutErased<'_> {
    fn row(&mut self, person: u64, is_unnamed: bool, time_ms: i64, kind: u32) {
        if self.keeps(person) {
            self.to.row(person, is_unnamed, time_ms, kind);
        }
    }

    fn link(&mut self, link: CountedLink) {
        if self.keeps(link.id) && self.keeps(link.user) {
            self.to.link(link);
        }
    }
}
