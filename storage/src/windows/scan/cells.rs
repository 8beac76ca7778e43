//! The result of a query while it is being collected: a cell for each group and time step.

use std::sync::Arc;

use hashbrown::HashMap;
use tallymesh_protocol::aggregate::{Accumulator, Extra, IdentitySet, Wants};
use tallymesh_protocol::query::answer::{Cell, StepCounts};

use super::{NO_GROUP, ScanStopped};

/// Number of cells (groups x buckets) up to which they are found through a table instead of a hash
/// map.
const DENSE_CELLS_MAX: u64 = 1 << 16;

/// The cells (group x bucket) of an answer while it is collected.
pub struct CellMap {
    cells: Vec<Cell>,
    /// Plain counts at `group * buckets + bucket`, used instead of cells if only counts are
    /// requested.
    pub(super) counts: Option<Vec<u64>>,
    /// The difference that weights make to the counts, in millionths. Empty if they make none.
    extras: Vec<i128>,
    cells_max: usize,
    pub(super) buckets: u64,
    /// Position + 1 of each cell at `group * buckets + bucket`, if the table is small.
    dense: Vec<u32>,
    sparse: HashMap<(u32, u32), u32>,
    last: (u32, u32, usize),
}

impl CellMap {
    /// Creates the map for groups `0..groups` and buckets `0..buckets`.
    pub fn new(groups: u32, buckets: u32, cells_max: usize) -> Self {
        let all = u64::from(groups) * u64::from(buckets);
        let dense = if all <= DENSE_CELLS_MAX { vec![0; all as usize] } else { Vec::new() };
        Self {
            cells: Vec::new(),
            counts: None,
            extras: Vec::new(),
            cells_max,
            buckets: u64::from(buckets),
            dense,
            sparse: HashMap::new(),
            last: (NO_GROUP, 0, 0),
        }
    }

    /// Like [`Self::new`], but with plain counts if `wants` asks for nothing else.
    pub fn for_query(groups: u32, buckets: u32, cells_max: usize, wants: Wants) -> Self {
        let all = u64::from(groups) * u64::from(buckets);
        if wants == Wants::default() && all <= DENSE_CELLS_MAX.min(cells_max as u64) {
            return Self {
                counts: Some(vec![0; all as usize]),
                ..Self::new(0, buckets, cells_max)
            };
        }
        Self::new(groups, buckets, cells_max)
    }

    /// Adds a count, for queries that request only counts.
    #[inline]
    pub(super) fn count(&mut self, group: u32, bucket: u32, count: u64) -> Result<(), ScanStopped> {
        match &mut self.counts {
            Some(counts) => {
                if let Some(sum) =
                    counts.get_mut((u64::from(group) * self.buckets + u64::from(bucket)) as usize)
                {
                    *sum += count;
                }
            }
            None => self.cell(group, bucket)?.count += count,
        }
        Ok(())
    }

    /// Adds the difference that weights make to the counts, in millionths.
    #[cold]
    pub(super) fn weigh(
        &mut self,
        group: u32,
        bucket: u32,
        events: i128,
    ) -> Result<(), ScanStopped> {
        match &self.counts {
            Some(counts) => {
                self.extras.resize(counts.len(), 0);
                if let Some(sum) = self
                    .extras
                    .get_mut((u64::from(group) * self.buckets + u64::from(bucket)) as usize)
                {
                    *sum += events;
                }
            }
            None => self.cell(group, bucket)?.add_extra(Extra { events, values: 0 }),
        }
        Ok(())
    }

    #[inline]
    pub(crate) fn cell(
        &mut self,
        group: u32,
        bucket: u32,
    ) -> Result<&mut Accumulator, ScanStopped> {
        debug_assert!(self.counts.is_none(), "only counts are asked for");
        if (self.last.0, self.last.1) != (group, bucket) {
            let next = self.cells.len() as u32;
            let at = match self
                .dense
                .get_mut((u64::from(group) * self.buckets + u64::from(bucket)) as usize)
            {
                Some(slot) if *slot > 0 => *slot - 1,
                Some(slot) => {
                    *slot = next + 1;
                    next
                }
                None => *self.sparse.entry((group, bucket)).or_insert(next),
            };
            if at == next {
                if self.cells.len() >= self.cells_max {
                    return Err(ScanStopped::TooManyCells { cells_max: self.cells_max });
                }
                self.cells.push(Cell { group, bucket, values: Accumulator::default() });
            }
            self.last = (group, bucket, at as usize);
        }
        Ok(&mut self.cells[self.last.2].values)
    }

    /// Whether there are cells. Plain counts are none.
    pub(crate) fn has_cells(&self) -> bool {
        !self.cells.is_empty()
    }

    /// The cells in order of their first use.
    pub fn into_cells(self) -> Vec<Cell> {
        let (mut cells, counts) = self.finish(|sets| Arc::new(IdentitySet::union(sets)));
        cells.extend(counts.cells());
        cells
    }

    pub(super) fn finish(
        mut self,
        union: impl Fn(&[Arc<IdentitySet>]) -> Arc<IdentitySet>,
    ) -> (Vec<Cell>, StepCounts) {
        // If a cell has several sets, they are merged here, because shards run in parallel. A
        // single set is passed on unchanged.
        self.cells.iter_mut().for_each(|cell| cell.values.join_shared(&union));
        (
            self.cells,
            StepCounts {
                buckets: self.buckets as u32,
                counts: self.counts.unwrap_or_default(),
                extras: self.extras,
            },
        )
    }
}
