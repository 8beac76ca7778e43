//! Encodes how the weights of events change the numbers in the cells of an answer. These columns
//! are empty if every event has the weight 1.

use rkyv::{Archive, Serialize};

use super::WireError;
use super::pieces::WEIGHTS_MAX;
use crate::aggregate::Extra;
use crate::query::answer::Cell;
use crate::weight::WEIGHT_ONE;

#[derive(Archive, Serialize, Default)]
pub(super) struct WireWeights {
    /// The cells with weights, ascending.
    cells: Vec<u32>,
    events: Vec<i128>,
    values: Vec<i128>,
}

impl WireWeights {
    pub(super) fn put(&mut self, cell: usize, extra: &Extra) {
        self.cells.push(cell as u32);
        self.events.push(extra.events);
        self.values.push(extra.values);
    }

    pub(super) fn bytes(&self) -> usize {
        (size_of::<u32>() + 2 * size_of::<i128>()) * self.cells.len()
    }
}

impl ArchivedWireWeights {
    /// Decodes the weights. Must be called after the numbers of events and values were decoded.
    pub(super) fn read(&self, cells: &mut [Cell]) -> Result<(), WireError> {
        if [self.events.len(), self.values.len()] != [self.cells.len(); 2] {
            return Err(WireError::Damaged("columns of weights differ in length"));
        }
        if !self.cells.as_slice().is_sorted_by(|a, b| a.to_native() < b.to_native()) {
            return Err(WireError::Damaged("weights are not in the order of cells"));
        }
        // Every event has a positive weight.
        let can_be = |count: u64, extra: i128| {
            let sum = (i128::from(count) * i128::from(WEIGHT_ONE)).checked_add(extra);
            sum.is_some_and(|sum| sum >= i128::from(count) && sum.unsigned_abs() <= WEIGHTS_MAX)
        };
        for (i, cell) in self.cells.iter().enumerate() {
            let values = &mut cells
                .get_mut(cell.to_native() as usize)
                .ok_or(WireError::Damaged("a weight names no cell"))?
                .values;
            let extra =
                Extra { events: self.events[i].to_native(), values: self.values[i].to_native() };
            if !can_be(values.count, extra.events) || !can_be(values.value_count, extra.values) {
                return Err(WireError::Damaged("weights that cannot be"));
            }
            values.add_extra(extra);
        }
        Ok(())
    }
}
