//! Reads windows from a file: only the columns that a query needs, a few thousand rows at a time,
//! and only row groups that may have matching times and keys.

pub(crate) mod column;
mod selection;

use std::ops::Range;

use bytes::Bytes;
use parquet::data_type::{DoubleType, Int32Type, Int64Type};
use parquet::errors::ParquetError;
use parquet::file::reader::{ChunkReader, FileReader, RowGroupReader};
use parquet::file::serialized_reader::SerializedFileReader;
use tallymesh_protocol::aggregate::{
    Accumulator, Distinct, Extra, Last, Members, Quantiles, Registers, Wants,
};
use tallymesh_protocol::weight::WEIGHT_ONE;
use tallymesh_storage::windows::{FileKeys, FileWindow, OpenHistory, ScanStopped, WindowRow};

use crate::content::Content;
use crate::open::OpenFile;
use crate::windows::schema::{KEYS_KEY, LAST_ORDER_SHIFT, SCHEMA, VERSION, VERSION_KEY};
use column::Column;
use selection::{Selected, Selection};

/// Maximum number of rows in a group, as a protection against damaged files.
const GROUP_ROWS_MAX: i64 = 1 << 24;
/// Maximum size of the keys of a file, in bytes.
const KEYS_BYTES_MAX: usize = 1 << 30;
/// Number of rows whose sketches are decoded at a time. Each takes 64 KiB then, and a merge reads
/// many files at once.
const SKETCH_ROWS: usize = 64;

/// An open file.
pub struct ParquetHistory {
    name: String,
    file: SerializedFileReader<Content>,
    keys: FileKeys,
}

fn invalid(what: &str) -> ParquetError {
    ParquetError::General(what.to_owned())
}

/// Reads the keys, which are stored after the rows.
fn read_keys(content: &Content, place: &str) -> Option<FileKeys> {
    let (offset, lengths) = place.split_once('+')?;
    let (packed, unpacked) = lengths.split_once('/')?;
    let [offset, packed, unpacked] =
        [offset, packed, unpacked].map(|number| number.parse::<usize>().ok());
    let packed = content.get_bytes(offset? as u64, packed?).ok()?;
    let unpacked = unpacked.filter(|unpacked| *unpacked <= KEYS_BYTES_MAX)?;
    FileKeys::decode(&zstd::bulk::decompress(&packed, unpacked).ok()?)
}

impl ParquetHistory {
    /// Opens a file that is in memory.
    ///
    /// # Errors
    /// The bytes are not a file of this kind and version.
    pub fn open(name: &str, bytes: Bytes) -> Result<Self, ParquetError> {
        Self::of(name, Content::in_memory(bytes))
    }

    fn of(name: &str, content: Content) -> Result<Self, ParquetError> {
        let file = SerializedFileReader::new(content.clone())?;
        let facts = file.metadata().file_metadata().key_value_metadata();
        let fact = |name: &str| {
            facts
                .into_iter()
                .flatten()
                .find(|fact| fact.key == name)
                .and_then(|fact| fact.value.as_deref())
        };
        let version = fact(VERSION_KEY);
        if version != Some(VERSION) {
            return Err(invalid(&format!(
                "its version is {version:?}, this build reads {VERSION}"
            )));
        }
        if file.metadata().file_metadata().schema().get_fields() != SCHEMA.get_fields() {
            return Err(invalid("its columns are not those of its version"));
        }
        if file
            .metadata()
            .row_groups()
            .iter()
            .any(|group| !(0..=GROUP_ROWS_MAX).contains(&group.num_rows()))
        {
            return Err(invalid("a group has an impossible number of rows"));
        }
        let keys = fact(KEYS_KEY)
            .and_then(|place| read_keys(&content, place))
            .ok_or_else(|| invalid("its keys do not read"))?;
        Ok(Self { name: name.to_owned(), file, keys })
    }

    /// All windows, in order.
    pub fn rows(&self) -> impl Iterator<Item = Result<WindowRow, ParquetError>> + '_ {
        let groups = (0..self.file.num_row_groups())
            .map(|group| GroupRows::open(&self.file, group, Wants::ALL, &Selection::ALL));
        groups.flat_map(|rows| {
            let (rows, error) = match rows {
                Ok(rows) => (rows, None),
                Err(error) => (None, Some(Err(error))),
            };
            rows.into_iter().flatten().chain(error)
        })
    }
}

impl OpenFile for ParquetHistory {
    const CONTENT_BYTES_MAX: u64 = 1 << 20;

    fn decode(name: &str, content: Content) -> Result<Self, ParquetError> {
        Self::of(name, content)
    }

    fn decoded_bytes(&self) -> usize {
        self.file.metadata().memory_size() + self.keys.memory_bytes()
    }
}

impl OpenHistory for ParquetHistory {
    fn keys(&self) -> &FileKeys {
        &self.keys
    }

    fn scan(
        &self,
        times: &[Range<i64>],
        wants: Wants,
        selects: &dyn Fn(u32) -> bool,
        each: &mut dyn FnMut(FileWindow<'_>) -> Result<(), ScanStopped>,
    ) -> Result<(), ScanStopped> {
        for group in 0..self.file.num_row_groups() {
            let failed = |error: ParquetError| {
                tracing::error!(file = self.name, group, %error, "a history file cannot be read");
                ScanStopped::History
            };
            let rows = GroupRows::open(&self.file, group, wants, &Selection { times, selects });
            let Some(mut rows) = rows.map_err(failed)? else { continue };
            while let Some((at, events)) = rows.next_selected().map_err(failed)? {
                let mut add = |cell: &mut _| rows.add(at, events, cell).map_err(failed);
                each(FileWindow::new(at.key, at.start_ms, events, &mut add))?;
            }
        }
        Ok(())
    }
}

/// Compressed size of each column, by its top-level name.
#[cfg(test)]
pub fn column_bytes(bytes: Bytes) -> Result<Vec<(String, i64)>, ParquetError> {
    let file = SerializedFileReader::new(bytes)?;
    let columns = file.metadata().row_groups().iter().flat_map(|group| group.columns().iter());
    Ok(columns
        .map(|column| (column.column_path().parts()[0].clone(), column.compressed_size()))
        .collect())
}

struct Identities {
    lists: Column<Int32Type>,
    registers: Column<Int32Type>,
}

impl Identities {
    fn open(
        group: &dyn RowGroupReader,
        lists: &'static str,
        registers: &'static str,
    ) -> Result<Self, ParquetError> {
        let registers = Column::open(group, registers)?.in_pieces_of(SKETCH_ROWS);
        Ok(Self { lists: Column::open(group, lists)?, registers })
    }

    fn skip_rows(&mut self, rows: usize) {
        self.lists.skip_rows(rows);
        self.registers.skip_rows(rows);
    }

    /// Adds the identities of the next window to `out`.
    fn add_next(&mut self, out: &mut Distinct) -> Result<(), ParquetError> {
        self.lists.next_list(|coupon| out.insert_coupon(coupon as u32))?;
        let mut values = Vec::new();
        if self.registers.next_list(|value| values.push(u8::try_from(value).unwrap_or(u8::MAX)))? {
            let registers =
                Registers::of(values).ok_or_else(|| invalid("registers that no set has"))?;
            out.merge(&Distinct::of(Members::Registers(registers)));
        }
        Ok(())
    }
}

struct Values {
    count: Column<Int64Type>,
    sum: Column<DoubleType>,
    min: Column<DoubleType>,
    max: Column<DoubleType>,
    weight: Column<DoubleType>,
    last: Option<LastValue>,
    bins: Option<Bins>,
}

struct LastValue {
    value: Column<DoubleType>,
    after: Column<Int32Type>,
    order: Column<Int32Type>,
}

struct Bins {
    bins: Column<Int32Type>,
    counts: Column<Int64Type>,
    weighted: Column<Int32Type>,
    weights: Column<DoubleType>,
    /// The bins of the current window.
    listed: Vec<i32>,
}

impl Bins {
    fn add_next(&mut self, out: &mut Quantiles) -> Result<(), ParquetError> {
        self.listed.clear();
        self.bins.next_list(|bin| self.listed.push(bin))?;
        let plain = self.listed.len();
        self.weighted.next_list(|bin| self.listed.push(bin))?;
        let (mut plain, mut weighted) = (self.listed[..plain].iter(), self.listed[plain..].iter());
        self.counts.next_list(|count| {
            if let Some(bin) = plain.next() {
                out.add(*bin, count as u64);
            }
        })?;
        self.weights.next_list(|weight| {
            if let Some(bin) = weighted.next() {
                out.add_weight(*bin, (weight * WEIGHT_ONE as f64).round() as u128);
            }
        })?;
        Ok(())
    }
}

impl Values {
    fn open(group: &dyn RowGroupReader, wants: Wants) -> Result<Self, ParquetError> {
        let last = || {
            Ok::<_, ParquetError>(LastValue {
                value: Column::open(group, "value_last")?,
                after: Column::open(group, "value_last_after")?,
                order: Column::open(group, "value_last_order")?,
            })
        };
        let bins = || {
            Ok::<_, ParquetError>(Bins {
                bins: Column::open(group, "bins")?,
                counts: Column::open(group, "bin_counts")?,
                weighted: Column::open(group, "weighted_bins")?,
                weights: Column::open(group, "bin_weights")?,
                listed: Vec::new(),
            })
        };
        Ok(Self {
            count: Column::open(group, "value_count")?,
            sum: Column::open(group, "value_sum")?,
            min: Column::open(group, "value_min")?,
            max: Column::open(group, "value_max")?,
            weight: Column::open(group, "value_weight")?,
            last: wants.last.then(last).transpose()?,
            bins: wants.quantiles.then(bins).transpose()?,
        })
    }

    fn skip_rows(&mut self, rows: usize) {
        self.count.skip_rows(rows);
        [&mut self.sum, &mut self.min, &mut self.max, &mut self.weight]
            .into_iter()
            .for_each(|column| column.skip_rows(rows));
        if let Some(LastValue { value, after, order }) = &mut self.last {
            value.skip_rows(rows);
            after.skip_rows(rows);
            order.skip_rows(rows);
        }
        if let Some(Bins { bins, counts, weighted, weights, .. }) = &mut self.bins {
            bins.skip_rows(rows);
            counts.skip_rows(rows);
            weighted.skip_rows(rows);
            weights.skip_rows(rows);
        }
    }

    /// Adds the values of the next window to `out`. Returns the [`extra`] weight that they have.
    fn add_next(&mut self, start_ms: i64, out: &mut Accumulator) -> Result<i128, ParquetError> {
        let (count, sum, min, max) =
            (self.count.next()?, self.sum.next()?, self.min.next()?, self.max.next()?);
        let weight = self.weight.next()?;
        if let Some(bins) = &mut self.bins {
            bins.add_next(&mut out.quantiles)?;
        }
        let last = match &mut self.last {
            Some(LastValue { value, after, order }) => {
                Some((value.next()?, after.next()?, order.next()?))
            }
            None => None,
        };
        let (Some(count), Some(sum)) = (count, sum) else { return Ok(0) };
        out.value_count += count as u64;
        out.sum += sum;
        out.min = out.min.min(min.unwrap_or(sum));
        out.max = out.max.max(max.unwrap_or(sum));
        if let Some((value, Some(after), order)) = last {
            out.offer_last(Last {
                time_ms: start_ms.saturating_add(i64::from(after)),
                id: order.map_or(Last::NO_ID, |order| u64::from(order as u32) << LAST_ORDER_SHIFT),
                value: value.unwrap_or(sum),
            });
        }
        Ok(weight.map_or(0, |weight| extra(weight, count as u64)))
    }
}

/// Returns the difference between the total `weight` and the number of `events`, in millionths.
fn extra(weight: f64, events: u64) -> i128 {
    (weight * WEIGHT_ONE as f64).round() as i128 - i128::from(events) * i128::from(WEIGHT_ONE)
}

/// The requested rows of a group.
struct GroupRows {
    selected: std::vec::IntoIter<Selected>,
    /// The next row of `events`, and that of all other columns.
    events_row: u32,
    values_row: u32,
    events: Column<Int64Type>,
    count: Column<DoubleType>,
    values: Option<Values>,
    users: Option<Identities>,
    sessions: Option<Identities>,
}

impl GroupRows {
    /// Opens a row group. Returns `None`, without reading the other columns, if none of its rows is
    /// requested.
    fn open(
        file: &SerializedFileReader<Content>,
        group: usize,
        wants: Wants,
        selection: &Selection<'_>,
    ) -> Result<Option<Self>, ParquetError> {
        if !selection.may_be_in(file.metadata().row_group(group)) {
            return Ok(None);
        }
        let group = file.get_row_group(group)?;
        let group = &*group;
        let selected = selection.rows_of(group)?;
        if selected.is_empty() {
            return Ok(None);
        }
        let reads_values = wants.values || wants.last || wants.quantiles;
        Ok(Some(Self {
            selected: selected.into_iter(),
            events_row: 0,
            values_row: 0,
            events: Column::open(group, "events")?,
            count: Column::open(group, "count")?,
            values: reads_values.then(|| Values::open(group, wants)).transpose()?,
            users: wants
                .users
                .then(|| Identities::open(group, "users", "users_hll"))
                .transpose()?,
            sessions: wants
                .sessions
                .then(|| Identities::open(group, "sessions", "sessions_hll"))
                .transpose()?,
        }))
    }

    /// Returns the next selected row, and its number of events.
    #[inline]
    fn next_selected(&mut self) -> Result<Option<(Selected, u64)>, ParquetError> {
        let Some(at) = self.selected.next() else { return Ok(None) };
        self.events.skip_rows((at.row - self.events_row) as usize);
        self.events_row = at.row + 1;
        Ok(Some((at, self.events.required()? as u64)))
    }

    /// Adds the row that [`Self::next_selected`] has just returned to `out`.
    fn add(
        &mut self,
        at: Selected,
        events: u64,
        out: &mut Accumulator,
    ) -> Result<(), ParquetError> {
        let passed = (at.row - self.values_row) as usize;
        self.values_row = at.row + 1;
        if passed > 0 {
            self.count.skip_rows(passed);
            self.values.iter_mut().for_each(|columns| columns.skip_rows(passed));
            self.users
                .iter_mut()
                .chain(&mut self.sessions)
                .for_each(|columns| columns.skip_rows(passed));
        }
        out.count += events;
        let of_values = match &mut self.values {
            Some(columns) => columns.add_next(at.start_ms, out)?,
            None => 0,
        };
        if let Some(weight) = self.count.next()? {
            out.add_extra(Extra { events: extra(weight, events), values: of_values });
        }
        if let Some(users) = &mut self.users {
            users.add_next(&mut out.users)?;
        }
        if let Some(sessions) = &mut self.sessions {
            sessions.add_next(&mut out.sessions)?;
        }
        Ok(())
    }
}

impl Iterator for GroupRows {
    type Item = Result<WindowRow, ParquetError>;

    fn next(&mut self) -> Option<Self::Item> {
        Some(self.next_selected().transpose()?.and_then(|(at, events)| {
            let mut values = Accumulator::default();
            self.add(at, events, &mut values)?;
            Ok(WindowRow { key: at.key, start_ms: at.start_ms, values })
        }))
    }
}
