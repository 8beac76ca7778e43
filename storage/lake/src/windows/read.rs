//! Reads windows from a file: only the columns that a query needs, a few thousand rows at a time,
//! and only row groups that may have matching times and keys.

pub(crate) mod column;

use std::ops::Range;

use bytes::Bytes;
use parquet::data_type::{DoubleType, Int32Type, Int64Type};
use parquet::errors::ParquetError;
use parquet::file::reader::{FileReader, RowGroupReader};
use parquet::file::serialized_reader::SerializedFileReader;
use parquet::file::statistics::Statistics;
use tallymesh_protocol::aggregate::{
    Accumulator, Distinct, Extra, Last, Members, Registers, Wants,
};
use tallymesh_protocol::weight::WEIGHT_ONE;
use tallymesh_storage::windows::{FileKeys, OpenHistory, ScanStopped, WindowRow};

use crate::windows::schema::{KEYS_KEY, LAST_ORDER_SHIFT, SCHEMA, VERSION, VERSION_KEY};
use column::Column;

/// Maximum number of rows in a group, as a protection against damaged files.
const GROUP_ROWS_MAX: i64 = 1 << 24;
/// Maximum size of the keys of a file, in bytes.
const KEYS_BYTES_MAX: usize = 1 << 30;
/// Number of rows whose sketches are decoded at a time. Each takes 64 KiB then, and a merge reads
/// many files at once.
const SKETCH_ROWS: usize = 64;
/// Requests every aggregate of a window.
pub(crate) const ALL: Wants =
    Wants { values: true, last: true, users: true, sessions: true, quantiles: true };

/// An open file.
pub struct ParquetHistory {
    name: String,
    file: SerializedFileReader<Bytes>,
    keys: FileKeys,
}

fn invalid(what: &str) -> ParquetError {
    ParquetError::General(what.to_owned())
}

/// Reads the keys, which are stored after the rows.
fn read_keys(bytes: &[u8], place: &str) -> Option<FileKeys> {
    let (offset, lengths) = place.split_once('+')?;
    let (packed, unpacked) = lengths.split_once('/')?;
    let [offset, packed, unpacked] =
        [offset, packed, unpacked].map(|number| number.parse::<usize>().ok());
    let packed = bytes.get(offset?..offset?.checked_add(packed?)?)?;
    let unpacked = unpacked.filter(|unpacked| *unpacked <= KEYS_BYTES_MAX)?;
    FileKeys::decode(&zstd::bulk::decompress(packed, unpacked).ok()?)
}

impl ParquetHistory {
    /// Opens a file.
    ///
    /// # Errors
    /// The bytes are not a file of this kind and version.
    pub fn open(name: &str, bytes: Bytes) -> Result<Self, ParquetError> {
        let file = SerializedFileReader::new(bytes.clone())?;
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
            .and_then(|place| read_keys(&bytes, place))
            .ok_or_else(|| invalid("its keys do not read"))?;
        Ok(Self { name: name.to_owned(), file, keys })
    }

    /// All windows, in order.
    pub fn rows(&self) -> impl Iterator<Item = Result<WindowRow, ParquetError>> + '_ {
        let groups = (0..self.file.num_row_groups())
            .map(|group| GroupRows::open(&self.file, group, ALL, |_, _| true));
        groups.flat_map(|rows| {
            let (rows, error) = match rows {
                Ok(rows) => (rows, None),
                Err(error) => (None, Some(Err(error))),
            };
            rows.into_iter().flatten().chain(error)
        })
    }
}

impl OpenHistory for ParquetHistory {
    fn keys(&self) -> &FileKeys {
        &self.keys
    }

    fn read(
        &self,
        times: Range<i64>,
        wants: Wants,
        selects: &dyn Fn(u32) -> bool,
        each: &mut dyn FnMut(WindowRow) -> Result<(), ScanStopped>,
    ) -> Result<(), ScanStopped> {
        let failed = |group: usize, error: ParquetError| {
            tracing::error!(file = self.name, group, %error, "a history file cannot be read");
            ScanStopped::History
        };
        for group in 0..self.file.num_row_groups() {
            if !may_hold(&self.file, group, &times, selects) {
                continue;
            }
            let is_read = |key: u32, start_ms: i64| times.contains(&start_ms) && selects(key);
            let rows = GroupRows::open(&self.file, group, wants, is_read)
                .map_err(|error| failed(group, error))?;
            for row in rows.into_iter().flatten() {
                each(row.map_err(|error| failed(group, error))?)?;
            }
        }
        Ok(())
    }
}

/// Whether a row group may have matching windows, judging by its statistics.
fn may_hold(
    file: &SerializedFileReader<Bytes>,
    group: usize,
    times: &Range<i64>,
    selects: &dyn Fn(u32) -> bool,
) -> bool {
    let columns = file.metadata().row_group(group).columns();
    let statistics = |name: &str| {
        columns
            .iter()
            .find(|column| column.column_path().string() == name)
            .and_then(|column| column.statistics())
    };
    if let Some(Statistics::Int64(known)) = statistics("time")
        && let (Some(first), Some(last)) = (known.min_opt(), known.max_opt())
        && (last.div_euclid(1_000) < times.start || first.div_euclid(1_000) >= times.end)
    {
        return false;
    }
    if let Some(Statistics::Int32(known)) = statistics("key")
        && let (Some(first), Some(last)) = (known.min_opt(), known.max_opt())
        && !(*first..=*last).any(|key| selects(key as u32))
    {
        return false;
    }
    true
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

    fn skip(&mut self) {
        self.lists.skip();
        self.registers.skip();
    }

    fn next(&mut self) -> Result<Distinct, ParquetError> {
        let mut coupons = Vec::new();
        self.lists.next_list(|coupon| coupons.push(coupon as u32))?;
        let mut registers = Vec::new();
        if !self
            .registers
            .next_list(|value| registers.push(u8::try_from(value).unwrap_or(u8::MAX)))?
        {
            return Ok(Distinct::of(Members::Coupons(coupons)));
        }
        let registers = Registers::of(registers);
        registers
            .map(|registers| Distinct::of(Members::Registers(registers)))
            .ok_or_else(|| invalid("registers that no set has"))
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

    fn skip(&mut self) {
        self.count.skip();
        [&mut self.sum, &mut self.min, &mut self.max, &mut self.weight]
            .into_iter()
            .for_each(Column::skip);
        if let Some(LastValue { value, after, order }) = &mut self.last {
            value.skip();
            after.skip();
            order.skip();
        }
        if let Some(Bins { bins, counts, weighted, weights }) = &mut self.bins {
            bins.skip();
            counts.skip();
            weighted.skip();
            weights.skip();
        }
    }

    /// Reads the values of a window into `out`, and returns their weight if they have one.
    fn next(&mut self, start_ms: i64, out: &mut Accumulator) -> Result<Option<f64>, ParquetError> {
        let (count, sum, min, max) =
            (self.count.next()?, self.sum.next()?, self.min.next()?, self.max.next()?);
        let weight = self.weight.next()?;
        if let Some(Bins { bins, counts, weighted, weights }) = &mut self.bins {
            let (mut places, mut held) = (Vec::new(), Vec::new());
            bins.next_list(|bin| places.push(bin))?;
            counts.next_list(|count| held.push(count as u64))?;
            places.drain(..).zip(held).for_each(|(bin, count)| out.quantiles.add(bin, count));
            let mut held = Vec::new();
            weighted.next_list(|bin| places.push(bin))?;
            weights.next_list(|weight| held.push((weight * WEIGHT_ONE as f64).round() as u128))?;
            places
                .into_iter()
                .zip(held)
                .for_each(|(bin, weight)| out.quantiles.add_weight(bin, weight));
        }
        let last = match &mut self.last {
            Some(LastValue { value, after, order }) => {
                Some((value.next()?, after.next()?, order.next()?))
            }
            None => None,
        };
        if let (Some(count), Some(sum)) = (count, sum) {
            (out.value_count, out.sum) = (count as u64, sum);
            (out.min, out.max) = (min.unwrap_or(sum), max.unwrap_or(sum));
            out.last = last.and_then(|(value, after, order)| {
                let id = u64::from(order.unwrap_or_default() as u32) << LAST_ORDER_SHIFT;
                Some(Last {
                    time_ms: start_ms.saturating_add(i64::from(after?)),
                    id,
                    value: value.unwrap_or(sum),
                })
            });
        }
        Ok(weight)
    }
}

/// Returns the difference between the total `weight` and the number of `events`, in millionths.
fn extra(weight: f64, events: u64) -> i128 {
    (weight * WEIGHT_ONE as f64).round() as i128 - i128::from(events) * i128::from(WEIGHT_ONE)
}

/// The requested rows of a group.
struct GroupRows {
    /// The key position and start time of each row, or `None` for a row that is not requested.
    places: std::vec::IntoIter<Option<(u32, i64)>>,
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
        file: &SerializedFileReader<Bytes>,
        group: usize,
        wants: Wants,
        is_read: impl Fn(u32, i64) -> bool,
    ) -> Result<Option<Self>, ParquetError> {
        let group = file.get_row_group(group)?;
        let group = &*group;
        let rows = group.metadata().num_rows() as usize;
        let (mut keys, mut starts) =
            (Column::<Int32Type>::open(group, "key")?, Column::<Int64Type>::open(group, "time")?);
        let mut places = Vec::with_capacity(rows);
        for _ in 0..rows {
            let (key, start_ms) = (keys.required()? as u32, starts.required()?.div_euclid(1_000));
            places.push(is_read(key, start_ms).then_some((key, start_ms)));
        }
        if places.iter().all(Option::is_none) {
            return Ok(None);
        }
        let reads_values = wants.values || wants.last || wants.quantiles;
        Ok(Some(Self {
            places: places.into_iter(),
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

    fn skip(&mut self) {
        self.events.skip();
        self.count.skip();
        self.values.iter_mut().for_each(Values::skip);
        self.users.iter_mut().chain(&mut self.sessions).for_each(Identities::skip);
    }

    fn row(&mut self, key: u32, start_ms: i64) -> Result<WindowRow, ParquetError> {
        let mut values =
            Accumulator { count: self.events.required()? as u64, ..Accumulator::default() };
        let weight = self.count.next()?;
        let value_weight = match &mut self.values {
            Some(columns) => columns.next(start_ms, &mut values)?,
            None => None,
        };
        if let Some(weight) = weight {
            let of_values = value_weight.map_or(0, |weight| extra(weight, values.value_count));
            values.add_extra(Extra { events: extra(weight, values.count), values: of_values });
        }
        if let Some(users) = &mut self.users {
            values.users = users.next()?;
        }
        if let Some(sessions) = &mut self.sessions {
            values.sessions = sessions.next()?;
        }
        Ok(WindowRow { key, start_ms, values })
    }
}

impl Iterator for GroupRows {
    type Item = Result<WindowRow, ParquetError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            match self.places.next()? {
                Some((key, start_ms)) => return Some(self.row(key, start_ms)),
                None => self.skip(),
            }
        }
    }
}
