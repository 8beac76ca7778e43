//! Finds the rows of a group that a scan reads, from their keys and times alone.

use std::ops::Range;

use parquet::data_type::{Int32Type, Int64Type};
use parquet::errors::ParquetError;
use parquet::file::metadata::RowGroupMetaData;
use parquet::file::reader::RowGroupReader;
use parquet::file::statistics::Statistics;

use super::column::Column;

/// Number of rows whose keys are decoded at a time. If none is selected, their times are skipped.
const STEP_ROWS: usize = 2_048;

pub(super) struct Selection<'a> {
    /// Starts of windows, UTC milliseconds. The ranges are in order and do not overlap.
    pub times: &'a [Range<i64>],
    pub selects: &'a dyn Fn(u32) -> bool,
}

/// A row that is read.
#[derive(Clone, Copy)]
pub(super) struct Selected {
    /// Its position in the group.
    pub row: u32,
    pub key: u32,
    pub start_ms: i64,
}

impl Selection<'_> {
    pub const ALL: Self =
        Self { times: std::slice::from_ref(&(i64::MIN..i64::MAX)), selects: &|_| true };

    /// Whether any time from the first to the last is selected. Both are in microseconds.
    fn has_time(&self, first_us: i64, last_us: i64) -> bool {
        let next = self.times.partition_point(|of| of.end <= first_us.div_euclid(1_000));
        self.times.get(next).is_some_and(|of| of.start <= last_us.div_euclid(1_000))
    }

    /// Whether a row group may have selected rows, judging by its statistics.
    pub fn may_be_in(&self, group: &RowGroupMetaData) -> bool {
        let statistics = |name: &str| {
            group
                .columns()
                .iter()
                .find(|column| column.column_path().parts() == [name])?
                .statistics()
        };
        if let Some(Statistics::Int64(known)) = statistics("time")
            && let (Some(first), Some(last)) = (known.min_opt(), known.max_opt())
            && !self.has_time(*first, *last)
        {
            return false;
        }
        if let Some(Statistics::Int32(known)) = statistics("key")
            && let (Some(first), Some(last)) = (known.min_opt(), known.max_opt())
        {
            return (*first..=*last).any(|key| (self.selects)(key as u32));
        }
        true
    }

    pub fn rows_of(&self, group: &dyn RowGroupReader) -> Result<Vec<Selected>, ParquetError> {
        let rows = group.metadata().num_rows() as usize;
        let mut key_column = Column::<Int32Type>::open(group, "key")?;
        let mut time_column = Column::<Int64Type>::open(group, "time")?;
        let (mut keys, mut times, mut selected) = (Vec::new(), Vec::new(), Vec::new());
        for first in (0..rows).step_by(STEP_ROWS) {
            let step = STEP_ROWS.min(rows - first);
            key_column.next_rows(step, &mut keys)?;
            if !keys.iter().any(|key| (self.selects)(*key as u32)) {
                time_column.skip_rows(step);
                continue;
            }
            time_column.next_rows(step, &mut times)?;
            let (least, most) = times.iter().fold((i64::MAX, i64::MIN), |(least, most), time| {
                (least.min(*time), most.max(*time))
            });
            if !self.has_time(least, most) {
                continue;
            }
            for (row, (key, time)) in (first as u32..).zip(keys.iter().zip(&times)) {
                if self.has_time(*time, *time) && (self.selects)(*key as u32) {
                    selected.push(Selected {
                        row,
                        key: *key as u32,
                        start_ms: time.div_euclid(1_000),
                    });
                }
            }
        }
        Ok(selected)
    }
}
