//! Merges the answers of the shards: cells with the same group and step are combined, and groups
//! are numbered in sorted order.

mod rows;
mod running;

pub use rows::{EarlierStep, Layout, PagePosition, lay_out, rest_name, value_of};

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;

use hashbrown::HashMap;

pub use running::Figures;

use super::GroupKey;
use super::answer::{Cell, OtherEvents, PartialAnswer};
use crate::aggregate::{Accumulator, Distinct};
use crate::error::{ErrorCode, Problem};
use crate::limits::POINTS_PER_GROUP_MAX;

/// Merges the shards' answers as they are added, one by one.
#[derive(Debug)]
pub struct Merger {
    groups: HashMap<GroupKey, u32>,
    /// Cells in order of first appearance. Their groups are numbered in `groups`.
    cells: Vec<Cell>,
    index: CellIndex,
    /// Event counts by group and step, from shards that return nothing else.
    counts: Vec<Vec<u64>>,
    cells_max: usize,
    metric_known: bool,
    watermark_ms: Option<i64>,
    other: OtherEvents,
}

/// The cells of all shards, sorted by step and group. Groups are sorted too, so their numbers can
/// be compared.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Merged {
    pub groups: Vec<GroupKey>,
    pub cells: Vec<Cell>,
    pub metric_known: bool,
    /// Event time before which all windows of all shards are closed. `None` if nothing was ever
    /// written.
    pub watermark_ms: Option<i64>,
    pub other: OtherEvents,
    /// Values that replace those of the cells, for running totals and averages.
    pub figures: Option<Figures>,
}

/// Number of groups whose cells are found through a table instead of a hash map.
const TABLED_GROUPS_MAX: usize = 16;

/// Finds the cell of a group and step.
#[derive(Debug, Default)]
struct CellIndex {
    /// For each of the first groups, a table that maps a step to the position of its cell plus 1.
    tables: Vec<Vec<u32>>,
    others: HashMap<(u32, u32), u32>,
}

impl CellIndex {
    /// Returns the position of the cell. If the cell is new, it is assigned the position `next`.
    #[inline]
    fn place(&mut self, group: u32, bucket: u32, next: usize) -> usize {
        let (at, step) = (group as usize, bucket as usize);
        if at >= TABLED_GROUPS_MAX || step >= POINTS_PER_GROUP_MAX {
            return *self.others.entry((group, bucket)).or_insert(next as u32) as usize;
        }
        if self.tables.len() <= at {
            self.tables.resize_with(at + 1, Vec::new);
        }
        let table = &mut self.tables[at];
        if table.len() <= step {
            table.resize(step + 1, 0);
        }
        if table[step] == 0 {
            table[step] = next as u32 + 1;
        }
        table[step] as usize - 1
    }
}

impl Merger {
    pub fn new(cells_max: usize) -> Self {
        let other = OtherEvents::default();
        Self {
            groups: HashMap::new(),
            cells: Vec::new(),
            index: CellIndex::default(),
            counts: Vec::new(),
            cells_max,
            metric_known: false,
            watermark_ms: None,
            other,
        }
    }

    /// Adds the answer of a shard.
    ///
    /// # Errors
    /// 422 if there are more cells than one answer may have.
    pub fn push(&mut self, answer: PartialAnswer) -> Result<(), Problem> {
        let answer =
            if answer.counts.extras.is_empty() { answer } else { answer.with_cells_only() };
        self.metric_known |= answer.metric_known;
        self.other.add(answer.other);
        // A shard with an empty log has no watermark yet, and must not influence that of the
        // others.
        let has_time = answer.applied_index > 0
            && jiff::Timestamp::from_millisecond(answer.watermark_ms).is_ok();
        if has_time {
            self.watermark_ms =
                Some(self.watermark_ms.map_or(answer.watermark_ms, |w| w.min(answer.watermark_ms)));
        }
        // A shard lists the groups of all keys that it read. Groups without events in the range are
        // not part of the answer.
        let mut names =
            GroupNames { numbers: vec![None; answer.groups.len()], names: answer.groups };
        for cell in answer.cells.into_iter().filter(|c| c.values.count > 0) {
            let group = names.number(cell.group, &mut self.groups)?;
            let next = self.cells.len();
            let at = self.index.place(group, cell.bucket, next);
            if at == next {
                self.cells.push(Cell { group, ..cell });
            } else {
                self.cells[at].values.merge(&cell.values);
            }
        }
        for (group, counts) in
            answer.counts.by_group().filter(|(_, counts)| counts.iter().any(|count| *count > 0))
        {
            let group = names.number(group, &mut self.groups)? as usize;
            if self.counts.len() <= group {
                self.counts.resize_with(group + 1, Vec::new);
            }
            let sums = &mut self.counts[group];
            if sums.len() < counts.len() {
                sums.resize(counts.len(), 0);
            }
            sums.iter_mut().zip(counts).for_each(|(sum, count)| *sum += count);
        }
        if self.cells.len() > self.cells_max { Err(too_many_cells(self.cells_max)) } else { Ok(()) }
    }

    /// Converts the plain counts into cells.
    fn take_counts(&mut self) -> Result<(), Problem> {
        for (group, sums) in (0..).zip(std::mem::take(&mut self.counts)) {
            for (bucket, count) in (0..).zip(sums).filter(|(_, count)| *count > 0) {
                let next = self.cells.len();
                let at = self.index.place(group, bucket, next);
                if at == next {
                    self.cells.push(Cell { group, bucket, values: Accumulator::default() });
                }
                self.cells[at].values.count += count;
            }
        }
        if self.cells.len() > self.cells_max { Err(too_many_cells(self.cells_max)) } else { Ok(()) }
    }

    /// Finishes the merge and returns the sorted cells. With `top`, only the largest cells are sure
    /// to keep their distinct sets; see [`TopCells`].
    ///
    /// # Errors
    /// As [`Self::push`].
    pub fn finish(mut self, top: Option<TopCells>) -> Result<Merged, Problem> {
        self.take_counts()?;
        match top {
            Some(top) => top.keep_largest(&mut self.cells),
            None => self.cells.iter_mut().for_each(|cell| cell.values.materialize()),
        }
        let mut groups: Vec<(GroupKey, u32)> = self.groups.into_iter().collect();
        groups.sort_unstable_by(|a, b| compare_groups(&a.0, &b.0));
        let mut ranks = vec![0; groups.len()];
        for (rank, (_, number)) in groups.iter().enumerate() {
            ranks[*number as usize] = rank as u32;
        }
        let mut cells = self.cells;
        for cell in &mut cells {
            cell.group = ranks[cell.group as usize];
        }
        cells.sort_unstable_by_key(|c| (c.bucket, c.group));
        Ok(Merged {
            groups: groups.into_iter().map(|(group, _)| group).collect(),
            cells,
            metric_known: self.metric_known,
            watermark_ms: self.watermark_ms,
            other: self.other,
            figures: None,
        })
    }
}

/// An optimisation for queries that only read the cells with the largest sets. Computing the exact
/// size of a set is most of the work, so sets that certainly cannot be among the largest are
/// dropped. Sets that need no work are kept, so that the largest relative error is still that of
/// all cells: an estimated set is only dropped if the leading ones are estimated too.
#[derive(Clone, Copy, Debug)]
pub struct TopCells {
    /// Selects the set that the query needs. The query must not need any other set.
    pub sets: fn(&mut Accumulator) -> &mut Distinct,
    /// Number of cells that will be read.
    pub cells: usize,
}

impl TopCells {
    fn keep_largest(self, cells: &mut [Cell]) {
        let mut by_bound: Vec<(f64, usize)> = cells
            .iter_mut()
            .enumerate()
            .map(|(at, cell)| ((self.sets)(&mut cell.values).bound(), at))
            .collect();
        by_bound.sort_unstable_by(|a, b| b.0.total_cmp(&a.0));
        // The largest estimates so far. They are whole numbers, so they can be stored as integers.
        let mut most: BinaryHeap<Reverse<u64>> = BinaryHeap::new();
        for (bound, at) in by_bound {
            let set = (self.sets)(&mut cells[at].values);
            let may_lead = most.len() < self.cells
                || most.peek().is_some_and(|Reverse(least)| bound >= *least as f64);
            if !may_lead && !set.is_materialized() {
                *set = Distinct::default();
                continue;
            }
            set.materialize();
            most.push(Reverse(set.estimate() as u64));
            if most.len() > self.cells {
                most.pop();
            }
        }
    }
}

/// The groups in the answer of one shard, and their numbers in the merged answer.
struct GroupNames {
    numbers: Vec<Option<u32>>,
    names: Vec<GroupKey>,
}

impl GroupNames {
    #[inline]
    fn number(&mut self, group: u32, groups: &mut HashMap<GroupKey, u32>) -> Result<u32, Problem> {
        let at = group as usize;
        let (Some(number), Some(name)) = (self.numbers.get_mut(at), self.names.get_mut(at)) else {
            return Err(Problem::new(
                ErrorCode::Internal,
                "a shard's answer refers to a missing group",
            ));
        };
        Ok(match *number {
            Some(number) => number,
            None => {
                let next = groups.len() as u32;
                *number.insert(*groups.entry(std::mem::take(name)).or_insert(next))
            }
        })
    }
}

impl Merged {
    /// See [`crate::query::answer::Receipt::other_share`].
    pub fn other_share(&self) -> f64 {
        let counted: u64 = self.cells.iter().map(|c| c.values.count).sum();
        let in_question = counted + self.other.unjudged;
        if in_question == 0 {
            0.0
        } else {
            // The cells of steps in a gap are gone, but their events may still count in `other`.
            ((self.other.counted + self.other.unjudged) as f64 / in_question as f64).min(1.0)
        }
    }
}

/// Returns the 422 error for an answer with too many cells.
pub fn too_many_cells(cells_max: usize) -> Problem {
    let detail = format!(
        "the answer has more than {cells_max} values (groups x steps): use fewer groups, more \
         filters, or a longer step"
    );
    Problem::new(ErrorCode::TooManyCells, detail).limit(cells_max as u64)
}

/// Compares group keys dimension by dimension, with null last. The empty key stands for all
/// remaining groups, and sorts after all others.
pub(crate) fn compare_groups(a: &GroupKey, b: &GroupKey) -> Ordering {
    let value = |(a, b): (&Option<String>, &Option<String>)| match (a, b) {
        (Some(a), Some(b)) => a.cmp(b),
        (a, b) => a.is_none().cmp(&b.is_none()),
    };
    a.iter().zip(b).map(value).find(|o| o.is_ne()).unwrap_or_else(|| b.len().cmp(&a.len()))
}

#[cfg(test)]
mod tests;
