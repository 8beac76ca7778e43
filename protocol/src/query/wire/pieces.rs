//! Encodes the data of variable length that only some cells of an answer have: the sets of users
//! and sessions for distinct counts, and the bins for quantiles.

use rkyv::{Archive, Serialize};

use super::WireError;
use crate::aggregate::{Accumulator, Distinct, Quantiles, Registers, bin_of};
use crate::limits::ANSWER_EXACT_ENTRIES_MAX;
use crate::query::answer::Cell;
use crate::varint;

/// Limit for the sum of weights, in millionths, so that adding up many shards cannot overflow.
pub(super) const WEIGHTS_MAX: u128 = 1 << 96;

/// The indexes of the cells that have variable-length data, ascending, and the offset in the column
/// at which each cell's data ends.
#[derive(Archive, Serialize, Default)]
struct WirePieces {
    cells: Vec<u32>,
    ends: Vec<u32>,
}

impl WirePieces {
    /// Records the data of a cell from `start` to `end`, if it is not empty.
    fn put(&mut self, cell: usize, start: usize, end: usize) {
        if end > start {
            self.cells.push(cell as u32);
            self.ends.push(end as u32);
        }
    }

    fn bytes(&self) -> usize {
        8 * self.cells.len()
    }
}

impl ArchivedWirePieces {
    /// Passes the data of each cell to `take`, with the cell's accumulator.
    fn each<T>(
        &self,
        column: &[T],
        cells: &mut [Cell],
        mut take: impl FnMut(&mut Accumulator, &[T]) -> Result<(), WireError>,
    ) -> Result<(), WireError> {
        if self.cells.len() != self.ends.len() {
            return Err(WireError::Damaged("columns of pieces differ in length"));
        }
        let (mut start, mut cell_min) = (0, 0);
        for (cell, end) in self.cells.iter().zip(self.ends.iter()) {
            let (cell, end) = (cell.to_native() as usize, end.to_native() as usize);
            let piece = column
                .get(start..end)
                .filter(|p| !p.is_empty())
                .ok_or(WireError::Damaged("a piece is out of bounds"))?;
            let held = cells
                .get_mut(cell)
                .filter(|_| cell >= cell_min)
                .ok_or(WireError::Damaged("a piece names no cell"))?;
            take(&mut held.values, piece)?;
            (start, cell_min) = (end, cell + 1);
        }
        if start == column.len() {
            Ok(())
        } else {
            Err(WireError::Damaged("something behind the last piece"))
        }
    }
}

/// Sets of identities. The set of a cell is in one of the two lists, or in none if it is empty.
#[derive(Archive, Serialize, Default)]
pub(super) struct WireSets {
    exact: WirePieces,
    hashes: Vec<u64>,
    sketches: WirePieces,
    registers: Vec<u8>,
}

impl WireSets {
    pub(super) fn put(&mut self, cell: usize, set: &Distinct) {
        let (hashes, registers) = (self.hashes.len(), self.registers.len());
        set.put(&mut self.hashes, &mut self.registers);
        self.exact.put(cell, hashes, self.hashes.len());
        self.sketches.put(cell, registers, self.registers.len());
    }

    pub(super) fn bytes(&self) -> usize {
        self.exact.bytes() + 8 * self.hashes.len() + self.sketches.bytes() + self.registers.len()
    }
}

impl ArchivedWireSets {
    /// Decodes the sets. `set_of` selects the users or the sessions of a cell.
    pub(super) fn read(
        &self,
        cells: &mut [Cell],
        set_of: fn(&mut Accumulator) -> &mut Distinct,
    ) -> Result<(), WireError> {
        self.exact.each(&self.hashes, cells, |values, hashes| {
            if hashes.len() > ANSWER_EXACT_ENTRIES_MAX {
                return Err(WireError::Damaged("a set is too large to be exact"));
            }
            *set_of(values) = Distinct::of_hashes(hashes.iter().map(|h| h.to_native()));
            Ok(())
        })?;
        self.sketches.each(&self.registers, cells, |values, registers| {
            let set = set_of(values);
            if !matches!(set, Distinct::Empty) {
                return Err(WireError::Damaged("a set is there twice"));
            }
            *set = Distinct::Sketch(
                Registers::decode(registers).ok_or(WireError::Damaged("a sketch does not read"))?,
            );
            Ok(())
        })
    }
}

/// The non-empty bins: the first bin as it is (zigzag), the others as the distance to the previous
/// one, each followed by its count. All numbers are LEB128.
#[derive(Archive, Serialize, Default)]
pub(super) struct WireQuantiles {
    cells: WirePieces,
    bins: Vec<u8>,
    /// The bins of values with weights, encoded in the same way. A weight consists of two numbers,
    /// the upper half first.
    weighted_cells: WirePieces,
    weighted_bins: Vec<u8>,
}

/// Encodes a bin relative to the `last` one.
fn step_to(bin: i32, last: &mut Option<i64>) -> u64 {
    let bin = i64::from(bin);
    match last.replace(bin) {
        None => (bin << 1 ^ bin >> 63) as u64,
        Some(last) => (bin - last) as u64,
    }
}

/// Decodes the output of [`step_to`], and lets `take` read what follows each bin.
fn take_bins(mut piece: &[u8], mut take: impl FnMut(i32, &mut &[u8]) -> Option<()>) -> Option<()> {
    let bin_max = i64::from(bin_of(f64::MAX));
    let mut last = None;
    while !piece.is_empty() {
        let step = varint::take(&mut piece)?;
        let bin = match last {
            None => (step >> 1) as i64 ^ -((step & 1) as i64),
            Some(last) => {
                i64::try_from(step).ok().filter(|s| *s > 0).and_then(|s| s.checked_add(last))?
            }
        };
        if !(-bin_max..=bin_max).contains(&bin) {
            return None;
        }
        take(bin as i32, &mut piece)?;
        last = Some(bin);
    }
    Some(())
}

impl WireQuantiles {
    pub(super) fn put(&mut self, cell: usize, quantiles: &Quantiles) {
        let (start, weighted_start) = (self.bins.len(), self.weighted_bins.len());
        let mut last = None;
        for (bin, count) in quantiles.bins().filter(|(_, count)| *count > 0) {
            varint::put(&mut self.bins, step_to(bin, &mut last));
            varint::put(&mut self.bins, count);
        }
        self.cells.put(cell, start, self.bins.len());
        last = None;
        for (bin, weight) in quantiles.weights() {
            varint::put(&mut self.weighted_bins, step_to(bin, &mut last));
            varint::put(&mut self.weighted_bins, (weight >> 64) as u64);
            varint::put(&mut self.weighted_bins, weight as u64);
        }
        self.weighted_cells.put(cell, weighted_start, self.weighted_bins.len());
    }

    pub(super) fn bytes(&self) -> usize {
        self.cells.bytes()
            + self.bins.len()
            + self.weighted_cells.bytes()
            + self.weighted_bins.len()
    }
}

impl ArchivedWireQuantiles {
    /// Decodes the bins, and returns the saturated sum of all counts.
    pub(super) fn read(&self, cells: &mut [Cell]) -> Result<u64, WireError> {
        let damaged = WireError::Damaged("quantiles do not read");
        let mut total = 0u64;
        let mut list = Vec::new();
        self.cells.each(&self.bins, cells, |values, piece| {
            list.clear();
            let read = take_bins(piece, |bin, rest| {
                let count = varint::take(rest).filter(|count| *count > 0)?;
                total = total.saturating_add(count);
                list.push((bin, count));
                Some(())
            });
            if read.is_none() || total == u64::MAX {
                return Err(damaged.clone());
            }
            values.quantiles = Quantiles::of_ascending(list.clone());
            Ok(())
        })?;
        self.weighted_cells.each(&self.weighted_bins, cells, |values, piece| {
            let read = take_bins(piece, |bin, rest| {
                let (high, low) = (varint::take(rest)?, varint::take(rest)?);
                let weight = u128::from(high) << 64 | u128::from(low);
                values.quantiles.add_weight(
                    bin,
                    Some(weight).filter(|weight| (1..=WEIGHTS_MAX).contains(weight))?,
                );
                Some(())
            });
            read.ok_or(damaged.clone())
        })?;
        Ok(total)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(change: impl FnOnce(&mut WireSets)) -> Option<WireError> {
        let mut sets = WireSets::default();
        let mut set = Distinct::default();
        (1..4).for_each(|hash| set.insert(hash));
        sets.put(0, &set);
        set.merge_sketch(&[]);
        sets.put(1, &set);
        change(&mut sets);
        let bytes = rkyv::to_bytes::<rkyv::rancor::Error>(&sets).expect("columns");
        let sets = rkyv::access::<ArchivedWireSets, rkyv::rancor::Error>(&bytes).expect("columns");
        let mut cells = vec![Cell { group: 0, bucket: 0, values: Accumulator::default() }; 3];
        sets.read(&mut cells, |values| &mut values.users).err()
    }

    #[test]
    fn impossible_sets_are_refused() {
        let damaged = |why| Some(WireError::Damaged(why));
        assert_eq!(refused(|_| ()), None);
        assert_eq!(refused(|s| s.exact.ends[0] = 4), damaged("a piece is out of bounds"));
        assert_eq!(refused(|s| s.exact.ends[0] = 0), damaged("a piece is out of bounds"));
        assert_eq!(refused(|s| s.hashes.push(9)), damaged("something behind the last piece"));
        assert_eq!(refused(|s| s.exact.cells[0] = 3), damaged("a piece names no cell"));
        assert_eq!(
            refused(|s| s.exact.cells.push(2)),
            damaged("columns of pieces differ in length")
        );
        assert_eq!(refused(|s| s.sketches.cells[0] = 0), damaged("a set is there twice"));
        assert_eq!(refused(|s| s.registers[0] = 9), damaged("a sketch does not read"));
        let again = |s: &mut WireSets| {
            s.exact.put(0, 3, 4);
            s.hashes.push(9);
        };
        assert_eq!(refused(again), damaged("a piece names no cell"));
        let too_many = |s: &mut WireSets| {
            s.hashes.resize(ANSWER_EXACT_ENTRIES_MAX + 1, 7);
            s.exact.ends[0] = s.hashes.len() as u32;
        };
        assert_eq!(refused(too_many), damaged("a set is too large to be exact"));
    }
}
