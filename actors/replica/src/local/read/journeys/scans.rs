//! The two ways to make rows of a shard's raw events, as scans that pause for files.

use std::cell::Cell;
use std::sync::Arc;

use tallymesh_protocol::error::Problem;
use tallymesh_protocol::hash::{IdentityKeys, ShardId};
use tallymesh_protocol::query::journeys::{FoundRows, ShardRowsQuery};
use tallymesh_storage::journeys::{GatherStopped, Gathering, KnownRows};
use tallymesh_storage::raw::PinnedRaw;
use tallymesh_storage::shard::Openers;
use tallymesh_storage::windows::Remaining;
use tokio::sync::OwnedMutexGuard;

use super::RowsBudget;
use super::row_cache::CachedRows;
use crate::local::LocalShards;
use crate::local::history::rounds::Scan;

/// Adds rows to the cache. They stay there if the query fails, so the next attempt reads less.
pub(super) struct CacheScan {
    pub local: LocalShards,
    pub shard: ShardId,
    pub asked: Arc<ShardRowsQuery>,
    pub keys: IdentityKeys,
    pub properties: Vec<String>,
    pub cached: Arc<CachedRows>,
    pub known: OwnedMutexGuard<KnownRows>,
    pub pinned: PinnedRaw,
    pub remaining: Remaining,
    /// Size of the events that the cache lacked, in stored bytes.
    pub read_bytes: u64,
    /// Whether it pauses at a file that is not on this node, or leaves that out.
    pub may_fetch: bool,
}

impl CacheScan {
    /// `None` if the query needs the individual events.
    pub fn finish(self) -> Option<FoundRows> {
        let found = self.known.find(&self.pinned, &self.asked)?;
        Some(FoundRows { scanned_bytes: found.scanned_bytes + self.read_bytes, ..found })
    }
}

impl Scan for CacheScan {
    fn read(&mut self, open: Openers<'_>, should_stop: &dyn Fn() -> bool) -> Result<(), Problem> {
        let Self { local, shard, asked, keys, known, pinned, remaining, .. } = self;
        let mut read = known.read((pinned, remaining), asked, keys, open.events, should_stop);
        while read.is_ok() && !self.may_fetch && remaining.skip_next() {
            read = known.read((pinned, remaining), asked, keys, open.events, should_stop);
        }
        // The size of the cache entry is updated here, because the rows stay cached even if the
        // caller has stopped waiting.
        let rows = &local.inner.rows;
        rows.update_weight(*shard, &asked.tenant, &self.properties, &self.cached, known.bytes());
        read.map_err(|stopped| local.problem_of(stopped.into(), *shard, None))
    }

    fn remaining(&self) -> &Remaining {
        &self.remaining
    }
}

/// Reads every event for one query.
pub(super) struct GatherScan {
    local: LocalShards,
    shard: ShardId,
    gathering: Gathering,
    reserved: Reserved,
}

/// Rows that go back to the budget unless they are part of an answer. An attempt that fails for a
/// file is repeated with the same budget.
struct Reserved {
    budget: RowsBudget,
    rows: Cell<usize>,
}

impl Reserved {
    fn take(&self, rows: usize) -> bool {
        self.rows.set(self.rows.get() + rows);
        self.budget.take(rows)
    }
}

impl Drop for Reserved {
    fn drop(&mut self) {
        self.budget.give_back(self.rows.get());
    }
}

impl GatherScan {
    pub fn new(
        local: LocalShards,
        shard: ShardId,
        gathering: Gathering,
        budget: RowsBudget,
    ) -> Self {
        Self { local, shard, gathering, reserved: Reserved { budget, rows: Cell::new(0) } }
    }

    pub fn finish(self) -> Result<FoundRows, GatherStopped> {
        self.gathering.finish().inspect(|_| self.reserved.rows.set(0))
    }
}

impl Scan for GatherScan {
    fn read(&mut self, open: Openers<'_>, should_stop: &dyn Fn() -> bool) -> Result<(), Problem> {
        let Self { local, shard, gathering, reserved } = self;
        let read = gathering.read(open.events, should_stop, &|rows| reserved.take(rows));
        read.map_err(|stopped| local.problem_of(stopped, *shard, Some(&reserved.budget)))
    }

    fn remaining(&self) -> &Remaining {
        self.gathering.remaining()
    }
}
