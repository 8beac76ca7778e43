//! Writes windows as a Parquet file.

use std::collections::HashMap;
use std::sync::Arc;

use parquet::basic::Encoding;
use parquet::data_type::{
    BoolType, ByteArray, ByteArrayType, DataType, DoubleType, Int32Type, Int64Type,
};
use parquet::errors::ParquetError;
use parquet::file::metadata::{KeyValue, SortingColumn};
use parquet::file::properties::{EnabledStatistics, WriterProperties};
use parquet::file::writer::{SerializedFileWriter, SerializedRowGroupWriter};
use parquet::schema::types::ColumnPath;
use tallymesh_protocol::aggregate::{Accumulator, Distinct, Members};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::key::{DEFAULT_DIMENSIONS, MetricKind};
use tallymesh_protocol::limits::WINDOW_EXACT_ENTRIES_MAX;
use tallymesh_protocol::time::{Grain, month_of};
use tallymesh_protocol::weight::WEIGHT_ONE;
use tallymesh_storage::shard::history::LeavingShard;
use tallymesh_storage::windows::{FileKeys, WindowRow};

use crate::Packing;
use crate::schema::{KEYS_KEY, LAST_ORDER_MASK, LAST_ORDER_SHIFT, SCHEMA, VERSION, VERSION_KEY};

/// Number of rows in a row group, which readers skip or read together.
pub const GROUP_ROWS: usize = 131_072;
pub(crate) const COMPRESSION_LEVEL: i32 = 3;
/// Compression level for windows. It is higher than `COMPRESSION_LEVEL` because windows are read
/// for years.
const WINDOWS_LEVEL: i32 = 5;
/// Compression level for the lists of users and sessions, in which the same users appear again and
/// again. At this level and above, the compressor detects four-byte repetitions in pages of up to
/// 256 KiB.
const LISTS_LEVEL: i32 = 7;
const LISTS_PAGE_BYTES: usize = 200 << 10;
/// Maximum length of a text in column statistics, in bytes.
pub(crate) const STATISTICS_BYTES: usize = 64;

/// A written file, together with the description of it that goes into the log.
#[derive(Debug)]
pub struct Written {
    pub bytes: Vec<u8>,
    pub file: HistoryFile,
}

/// Metadata of a file.
pub struct About<'a> {
    pub shard: ShardId,
    /// Log index of the state that the file was written from, or of its newest part.
    pub applied_index: u64,
    pub tenant: &'a str,
    pub grain: Grain,
    pub keys: &'a FileKeys,
    pub merges: u8,
    pub packing: Packing,
}

#[derive(Default)]
pub(crate) struct Optional<T> {
    values: Vec<T>,
    levels: Vec<i16>,
}

impl<T> Optional<T> {
    pub fn of(values: impl Iterator<Item = Option<T>>) -> Self {
        let rows = values.size_hint().0;
        let mut column =
            Self { values: Vec::with_capacity(rows), levels: Vec::with_capacity(rows) };
        values.for_each(|value| column.push(value));
        column
    }

    fn push(&mut self, value: Option<T>) {
        self.levels.push(i16::from(value.is_some()));
        self.values.extend(value);
    }
}

/// A column of optional lists.
#[derive(Default)]
struct Lists<T> {
    values: Vec<T>,
    levels: Vec<i16>,
    /// Repetition levels: 0 where a row begins.
    repeats: Vec<i16>,
}

impl<T> Lists<T> {
    fn push(&mut self, list: Option<impl IntoIterator<Item = T>>) {
        let Some(list) = list else {
            self.levels.push(0);
            return self.repeats.push(0);
        };
        self.extend(list, 1);
    }

    /// Appends a list. An empty list is stored as null, which means the same and takes less space.
    fn push_filled(&mut self, list: impl Iterator<Item = T>) {
        self.extend(list, 0);
    }

    fn extend(&mut self, list: impl IntoIterator<Item = T>, level_of_none: i16) {
        let before = self.values.len();
        self.values.extend(list);
        let entries = self.values.len() - before;
        self.levels.extend(std::iter::repeat_n(
            if entries == 0 { level_of_none } else { 2 },
            entries.max(1),
        ));
        self.repeats.extend((0..entries.max(1)).map(|at| i16::from(at > 0)));
    }
}

/// The texts of a key, as columns store them. Most rows share them with others.
#[derive(Clone)]
struct KeyTexts {
    tenant: ByteArray,
    metric: ByteArray,
    is_defined: bool,
    usual: [Option<ByteArray>; DEFAULT_DIMENSIONS.len()],
    own: Vec<(ByteArray, Option<ByteArray>)>,
}

/// The rows of one group.
#[derive(Default)]
struct Columns {
    tenant: Vec<ByteArray>,
    metric: Vec<ByteArray>,
    defined: Vec<bool>,
    time: Vec<i64>,
    usual: [Optional<ByteArray>; DEFAULT_DIMENSIONS.len()],
    names: Lists<ByteArray>,
    /// The Parquet levels of this column differ from those of `names`, because values can be null.
    texts: Lists<ByteArray>,
    events: Vec<i64>,
    count: Optional<f64>,
    value_count: Optional<i64>,
    value_sum: Optional<f64>,
    value_min: Optional<f64>,
    value_max: Optional<f64>,
    value_last: Optional<f64>,
    value_last_after: Optional<i32>,
    value_last_order: Optional<i32>,
    value_weight: Optional<f64>,
    users: Lists<i32>,
    sessions: Lists<i32>,
    users_hll: Lists<i32>,
    sessions_hll: Lists<i32>,
    bins: Lists<i32>,
    bin_counts: Lists<i64>,
    weighted_bins: Lists<i32>,
    bin_weights: Lists<f64>,
    key: Vec<i32>,
}

fn put_identities(set: &Distinct, lists: &mut Lists<i32>, registers: &mut Lists<i32>) {
    match set.members(WINDOW_EXACT_ENTRIES_MAX) {
        Members::Coupons(coupons) => {
            lists.push_filled(coupons.into_iter().map(|coupon| coupon as i32));
            registers.push(None::<[i32; 0]>);
        }
        Members::Registers(values) => {
            lists.push(None::<[i32; 0]>);
            registers.push(Some(values.values().iter().map(|value| i32::from(*value))));
        }
    }
}

impl Columns {
    fn push_key(&mut self, key: &KeyTexts) {
        self.tenant.push(key.tenant.clone());
        self.metric.push(key.metric.clone());
        self.defined.push(key.is_defined);
        self.usual
            .iter_mut()
            .zip(&key.usual)
            .for_each(|(column, value)| column.push(value.clone()));
        self.names
            .push((!key.own.is_empty()).then(|| key.own.iter().map(|(name, _)| name.clone())));
        // The values have the same list structure as the names, except that the definition level is
        // one higher for values that are not null.
        let begin = self.texts.levels.len();
        self.texts.levels.extend_from_slice(&self.names.levels[begin..]);
        self.texts.repeats.extend_from_slice(&self.names.repeats[begin..]);
        self.texts.levels[begin..]
            .iter_mut()
            .zip(&key.own)
            .for_each(|(level, (_, value))| *level += i16::from(value.is_some()));
        self.texts.values.extend(key.own.iter().filter_map(|(_, value)| value.clone()));
    }

    fn push(&mut self, row: &WindowRow) {
        let values: &Accumulator = &row.values;
        self.time.push(row.start_ms.saturating_mul(1_000));
        self.key.push(row.key as i32);
        self.events.push(values.count as i64);
        let is_weighted = values.extra.is_some();
        self.count.push(is_weighted.then(|| values.weight()));
        let has_values = values.value_count > 0;
        let says_more = has_values && (values.value_count > 1 || is_weighted);
        self.value_count.push(has_values.then_some(values.value_count as i64));
        self.value_sum.push(has_values.then_some(values.sum));
        self.value_min.push(says_more.then_some(values.min));
        self.value_max.push(says_more.then_some(values.max));
        self.value_last.push(values.last.filter(|_| says_more).map(|last| last.value));
        // The difference is less than a day.
        self.value_last_after
            .push(values.last.map(|last| last.time_ms.saturating_sub(row.start_ms) as i32));
        self.value_last_order
            .push(values.last.map(|last| (last.id >> LAST_ORDER_SHIFT) as i32 & LAST_ORDER_MASK));
        self.value_weight.push((has_values && is_weighted).then(|| values.value_weight()));
        put_identities(&values.users, &mut self.users, &mut self.users_hll);
        put_identities(&values.sessions, &mut self.sessions, &mut self.sessions_hll);
        self.bins.push_filled(values.quantiles.bins().map(|(bin, _)| bin));
        self.bin_counts.push_filled(values.quantiles.bins().map(|(_, count)| count as i64));
        self.weighted_bins.push_filled(values.quantiles.weights().map(|(bin, _)| bin));
        self.bin_weights.push_filled(
            values.quantiles.weights().map(|(_, millionths)| millionths as f64 / WEIGHT_ONE as f64),
        );
    }

    /// Writes the columns in the order of the schema.
    fn write(
        self,
        group: &mut SerializedRowGroupWriter<'_, Vec<u8>>,
        shard: ShardId,
    ) -> Result<(), ParquetError> {
        let rows = self.key.len();
        put::<ByteArrayType>(group, &self.tenant, None, None)?;
        put::<ByteArrayType>(group, &self.metric, None, None)?;
        put::<BoolType>(group, &self.defined, None, None)?;
        put::<Int64Type>(group, &self.time, None, None)?;
        for column in &self.usual {
            put_optional::<ByteArrayType>(group, column)?;
        }
        put_lists::<ByteArrayType>(group, &self.names)?;
        put_lists::<ByteArrayType>(group, &self.texts)?;
        put::<Int64Type>(group, &self.events, None, None)?;
        put_optional::<DoubleType>(group, &self.count)?;
        put_optional::<Int64Type>(group, &self.value_count)?;
        for column in [&self.value_sum, &self.value_min, &self.value_max, &self.value_last] {
            put_optional::<DoubleType>(group, column)?;
        }
        put_optional::<Int32Type>(group, &self.value_last_after)?;
        put_optional::<Int32Type>(group, &self.value_last_order)?;
        put_optional::<DoubleType>(group, &self.value_weight)?;
        for column in [&self.users, &self.sessions, &self.users_hll, &self.sessions_hll, &self.bins]
        {
            put_lists::<Int32Type>(group, column)?;
        }
        put_lists::<Int64Type>(group, &self.bin_counts)?;
        put_lists::<Int32Type>(group, &self.weighted_bins)?;
        put_lists::<DoubleType>(group, &self.bin_weights)?;
        put::<Int32Type>(group, &vec![i32::from(shard.0); rows], None, None)?;
        put::<Int32Type>(group, &self.key, None, None)
    }
}

pub(crate) fn put<T: DataType>(
    group: &mut SerializedRowGroupWriter<'_, Vec<u8>>,
    values: &[T::T],
    levels: Option<&[i16]>,
    repeats: Option<&[i16]>,
) -> Result<(), ParquetError> {
    let mut column = group
        .next_column()?
        .ok_or_else(|| ParquetError::General("the schema has fewer columns".to_owned()))?;
    column.typed::<T>().write_batch(values, levels, repeats)?;
    column.close()
}

pub(crate) fn put_optional<T: DataType>(
    group: &mut SerializedRowGroupWriter<'_, Vec<u8>>,
    column: &Optional<T::T>,
) -> Result<(), ParquetError> {
    put::<T>(group, &column.values, Some(&column.levels), None)
}

fn put_lists<T: DataType>(
    group: &mut SerializedRowGroupWriter<'_, Vec<u8>>,
    column: &Lists<T::T>,
) -> Result<(), ParquetError> {
    put::<T>(group, &column.values, Some(&column.levels), Some(&column.repeats))
}

/// The texts of keys, each stored once.
struct Texts<'a> {
    keys: &'a FileKeys,
    default_dimensions: Vec<String>,
    texts: HashMap<String, ByteArray>,
    known: Vec<Option<KeyTexts>>,
}

impl<'a> Texts<'a> {
    fn new(keys: &'a FileKeys) -> Self {
        let default_dimensions = DEFAULT_DIMENSIONS.map(str::to_owned).to_vec();
        Self { keys, default_dimensions, texts: HashMap::new(), known: vec![None; keys.len()] }
    }

    fn text(&mut self, text: &str) -> ByteArray {
        if let Some(known) = self.texts.get(text) {
            return known.clone();
        }
        let bytes = ByteArray::from(text.as_bytes().to_vec());
        self.texts.insert(text.to_owned(), bytes.clone());
        bytes
    }

    fn of(&mut self, place: u32) -> Option<&KeyTexts> {
        if self.known.get(place as usize)?.is_none() {
            let keys = self.keys;
            let key = keys.get(place)?;
            let is_defined = key.kind == MetricKind::Defined;
            let mut usual = [const { None }; DEFAULT_DIMENSIONS.len()];
            let mut own = Vec::new();
            for (at, value) in key.dimensions().enumerate() {
                let value = value.map(|value| self.text(value));
                let names = if is_defined {
                    keys.dimensions().get(key.metric)
                } else {
                    Some(&self.default_dimensions)
                };
                // If a metric is no longer defined, the names of its dimensions are unknown.
                let name = names
                    .and_then(|names| names.get(at))
                    .cloned()
                    .unwrap_or_else(|| format!("dim_{}", at + 1));
                match DEFAULT_DIMENSIONS.iter().position(|usual| *usual == name) {
                    Some(at) => usual[at] = value,
                    None => own.push((self.text(&name), value)),
                }
            }
            let (tenant, metric) = (self.text(key.tenant), self.text(key.metric));
            self.known[place as usize] = Some(KeyTexts { tenant, metric, is_defined, usual, own });
        }
        self.known[place as usize].as_ref()
    }
}

fn properties(about: &About<'_>) -> WriterProperties {
    let facts = [
        (VERSION_KEY, VERSION.to_owned()),
        ("tallymesh.shard", about.shard.0.to_string()),
        ("tallymesh.applied_index", about.applied_index.to_string()),
    ];
    let facts = facts.into_iter().map(|(name, fact)| KeyValue::new(name.to_owned(), Some(fact)));
    let zstd = |level| about.packing.level(level);
    // The sort order is the first four columns: tenant, metric, whether it is a defined metric, and
    // time.
    let sorted = (0..4).map(|column_idx| SortingColumn {
        column_idx,
        descending: false,
        nulls_first: false,
    });
    let mut properties = WriterProperties::builder()
        .set_compression(zstd(WINDOWS_LEVEL))
        .set_created_by(concat!("tallymesh ", env!("CARGO_PKG_VERSION")).to_owned())
        .set_statistics_truncate_length(Some(STATISTICS_BYTES))
        .set_column_index_truncate_length(Some(STATISTICS_BYTES))
        .set_sorting_columns(Some(sorted.collect()))
        .set_key_value_metadata(Some(facts.collect()));
    // These columns are either ascending within a metric or random, so they use delta encoding
    // instead of a dictionary.
    for column in ["time", "key", "value_last_after"] {
        let path = ColumnPath::from(column);
        properties = properties
            .set_column_dictionary_enabled(path.clone(), false)
            .set_column_encoding(path, Encoding::DELTA_BINARY_PACKED);
    }
    // Most of these values are distinct, so a dictionary would only be a second copy. They are
    // never filtered by range.
    let lists = ["users", "sessions"].map(|column| {
        ColumnPath::from(vec![column.to_owned(), "list".to_owned(), "element".to_owned()])
    });
    for path in lists {
        properties = properties
            .set_column_dictionary_enabled(path.clone(), false)
            .set_column_statistics_enabled(path.clone(), EnabledStatistics::None)
            .set_column_compression(path.clone(), zstd(LISTS_LEVEL))
            .set_column_data_page_size_limit(path.clone(), LISTS_PAGE_BYTES)
            .set_column_data_page_row_count_limit(path, GROUP_ROWS);
    }
    properties.build()
}

/// The folder for files of a tenant's windows of one grain and month.
fn folder(tenant: &str, grain: Grain, (year, month): (i64, u8)) -> String {
    format!("{tenant}/rollups_{}/data/month={year:04}-{month:02}", grain.as_str())
}

/// Writes windows that are sorted by metric, time and key, without duplicates. Needs memory for the
/// file and one row group.
///
/// # Errors
/// Errors of `rows`, or a key that is not in the file's list. Writing into memory cannot fail
/// otherwise.
pub fn write(
    about: &About<'_>,
    rows: impl Iterator<Item = Result<WindowRow, ParquetError>>,
) -> Result<Written, ParquetError> {
    let mut out =
        SerializedFileWriter::new(Vec::new(), SCHEMA.clone(), Arc::new(properties(about)))?;
    let mut texts = Texts::new(about.keys);
    let (mut windows, mut events, mut from_ms, mut last_ms) = (0, 0, i64::MAX, i64::MIN);
    let mut columns = Columns::default();
    let mut flush = |columns: &mut Columns| {
        let mut group = out.next_row_group()?;
        std::mem::take(columns).write(&mut group, about.shard)?;
        group.close().map(drop)
    };
    for row in rows {
        let row = row?;
        columns.push_key(
            texts
                .of(row.key)
                .ok_or_else(|| ParquetError::General(format!("there is no key {}", row.key)))?,
        );
        columns.push(&row);
        (windows, events) = (windows + 1, events + row.values.count);
        (from_ms, last_ms) = (from_ms.min(row.start_ms), last_ms.max(row.start_ms));
        if columns.key.len() >= GROUP_ROWS {
            flush(&mut columns)?;
        }
    }
    if !columns.key.is_empty() {
        flush(&mut columns)?;
    }
    // The keys are stored between the last row group and the footer, where other readers ignore
    // them.
    let keys = about.keys.encode();
    let packed = zstd::bulk::compress(&keys, COMPRESSION_LEVEL)
        .map_err(|error| ParquetError::General(format!("packing keys: {error}")))?;
    let place = format!("{}+{}/{}", out.bytes_written(), packed.len(), keys.len());
    out.write_all(&packed).map_err(|error| ParquetError::General(error.to_string()))?;
    out.append_key_value_metadata(KeyValue::new(KEYS_KEY.to_owned(), Some(place)));
    let bytes = out.into_inner()?;
    let (sha256, mark) = about.packing.mark(&bytes);
    let name = format!(
        "{}/{}-{}-{mark}.parquet",
        folder(about.tenant, about.grain, month_of(from_ms)),
        about.shard.0,
        about.applied_index,
    );
    let file = HistoryFile {
        tenant: about.tenant.to_owned(),
        grain: about.grain,
        from_ms,
        to_ms: last_ms.saturating_add(about.grain.ms()),
        name,
        bytes: bytes.len() as u64,
        sha256,
        windows,
        events,
        merges: about.merges,
        arrived_ms: None,
    };
    Ok(Written { bytes, file })
}

/// Writes all selected windows, one file for each tenant and month.
///
/// # Errors
/// As [`write()`].
pub fn write_leaving(leaving: &LeavingShard, shard: ShardId) -> Result<Vec<Written>, ParquetError> {
    let mut written = write_some(leaving, shard, Packing::Small, |_| true)?;
    written.iter_mut().for_each(|written| leaving.own_gone.mark(&mut written.file));
    Ok(written)
}

/// Like `write_leaving`, but only for the tenants that `is_wanted` accepts.
pub(crate) fn write_some(
    leaving: &LeavingShard,
    shard: ShardId,
    packing: Packing,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<Vec<Written>, ParquetError> {
    let made = leaving.files().ok_or_else(|| {
        ParquetError::General("a window has a key that the shard does not know".to_owned())
    })?;
    let of = |file: &tallymesh_storage::windows::LeavingFile| {
        let about = About {
            shard,
            applied_index: leaving.applied_index,
            tenant: &file.tenant,
            grain: leaving.windows.grain,
            keys: &file.keys,
            merges: 0,
            packing,
        };
        write(&about, made.rows(file).map(Ok))
    };
    made.files.iter().filter(|file| is_wanted(&file.tenant)).map(of).collect()
}
