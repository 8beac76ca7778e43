//! A view of everything that a shard has at one log index, for exports as tables: the current
//! history files, and the data that is in no history file yet. It is captured under the lock of the
//! shard and read without it.

use std::collections::BTreeSet;
use std::sync::Arc;

use hashbrown::HashMap;
use tallymesh_protocol::key::KeyView;
use tallymesh_protocol::time::Grain;

use super::history::LeavingShard;
use super::keys::KeyList;
use super::keys::names::DimensionNames;
use super::{Counters, ShardState};
use crate::raw::HeldRaw;
use crate::windows::{KeptFile, Leaving, Piece, WindowsSave};

/// The kind of data that a table contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TableOf {
    Windows(Grain),
    /// Raw events.
    Events,
}

/// The captured data; see the module documentation.
pub struct HeldShard {
    pub applied_index: u64,
    pub watermark_ms: i64,
    pub counters: Counters,
    of: TableOf,
    windows: WindowsSave,
    raw: HeldRaw,
    keys: Arc<KeyList>,
    pub dimensions: DimensionNames,
}

/// Data that is not in a history file yet, or a part of it.
pub enum Copying<'a> {
    Windows(LeavingShard),
    /// The raw events of the pieces with these ids or, with `None`, those that are not in a piece.
    Events(&'a HeldRaw, Option<&'a BTreeSet<u64>>),
}

impl ShardState {
    /// Captures everything for a table. Large data is shared; only open rows and keys are copied.
    pub fn held(&self, of: TableOf) -> HeldShard {
        let (keys, windows) = match of {
            TableOf::Events => (KeyList::default(), self.windows.files_alone()),
            TableOf::Windows(_) => (self.keys.copy(), self.windows.save_plan()),
        };
        HeldShard {
            applied_index: self.applied_index,
            watermark_ms: self.watermark_ms(),
            counters: self.counters,
            of,
            windows,
            raw: self.raw.held(),
            keys: Arc::new(keys),
            dimensions: DimensionNames::of_default_tenant(&self.settings.definitions),
        }
    }
}

impl HeldShard {
    /// The current history files of a tenant.
    pub fn files(&self, tenant: &str) -> Vec<Arc<KeptFile>> {
        let files = match self.of {
            TableOf::Windows(_) => self.windows.history_files(),
            TableOf::Events => self.windows.raw_files(),
        };
        let is_of = |kept: &&Arc<KeptFile>| {
            kept.file.tenant == tenant
                && (kept.file.is_raw() || self.of == TableOf::Windows(kept.file.grain))
        };
        files.iter().filter(is_of).cloned().collect()
    }

    /// Number of events in all windows of a tenant, each counted once per metric. `None` for raw
    /// events. Reads every block.
    pub fn events(&self, tenant: &str) -> Option<u64> {
        let TableOf::Windows(grain) = self.of else { return None };
        let mut known: HashMap<u32, bool> = HashMap::new();
        let is_own = |key: u32| {
            self.keys.get(key).and_then(KeyView::parse).is_some_and(|key| key.tenant == tenant)
        };
        let in_memory = self
            .windows
            .events_of(grain, &mut |key| *known.entry(key).or_insert_with(|| is_own(key)));
        Some(in_memory + self.files(tenant).iter().map(|kept| kept.file.events).sum::<u64>())
    }

    /// Immutable pieces of data that are in no history file, in order.
    pub fn pieces(&self) -> Vec<Piece> {
        match self.of {
            TableOf::Windows(grain) => self.windows.pieces(grain),
            TableOf::Events => self.raw.pieces(),
        }
    }

    /// Returns a value that changes whenever the data outside of files and pieces changes.
    pub fn rest_mark(&self) -> u64 {
        match self.of {
            TableOf::Windows(grain) => self.windows.rest_mark(grain),
            TableOf::Events => self.raw.rest_mark(),
        }
    }

    /// Returns the data of the given immutable pieces. If `pieces` is `None`, returns the data that
    /// does not belong to any piece.
    pub fn copy<'a>(&'a self, pieces: Option<&'a BTreeSet<u64>>) -> Copying<'a> {
        match (self.of, pieces) {
            (TableOf::Windows(grain), Some(pieces)) => {
                Copying::Windows(self.leaving(self.windows.copy_of(grain, pieces)))
            }
            (TableOf::Windows(grain), None) => {
                Copying::Windows(self.leaving(self.windows.rest(grain)))
            }
            (TableOf::Events, pieces) => Copying::Events(&self.raw, pieces),
        }
    }

    fn leaving(&self, windows: Leaving) -> LeavingShard {
        let (applied_index, keys, dimensions) =
            (self.applied_index, self.keys.clone(), self.dimensions.clone());
        LeavingShard {
            windows,
            applied_index,
            number: 0,
            keys,
            dimensions,
            own_gone: Arc::default(),
        }
    }
}
