//! Writes windows as a Parquet file.

use parquet::errors::ParquetError;
use parquet::file::metadata::KeyValue;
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
use crate::pages::{Dictionary, FileWriter, Group, Levels, Optional, Style, TextList};
use crate::schema::{KEYS_KEY, LAST_ORDER_MASK, LAST_ORDER_SHIFT, SCHEMA, VERSION, VERSION_KEY};

/// Number of rows in a row group, which readers skip or read together.
pub const GROUP_ROWS: usize = 131_072;
/// A row group also ends at this many registers of sketches. Each takes ten bytes while it is
/// written, and in the file less than half a byte.
const GROUP_REGISTERS: usize = 1 << 21;
/// Compression level for the keys of a file.
const KEYS_LEVEL: i32 = 3;
/// Room that is reserved for a window in a file, in bytes.
const WINDOW_BYTES_EXPECTED: usize = 64;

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

/// A column of optional lists.
struct Lists<T> {
    values: Vec<T>,
    levels: Vec<u8>,
    /// Repetition levels: 0 where a row begins.
    repeats: Vec<u8>,
}

impl<T> Lists<T> {
    /// Reserves room for rows that mostly have one entry.
    fn with_capacity(rows: usize) -> Self {
        let levels = || Vec::with_capacity(2 * rows);
        Self { values: Vec::with_capacity(2 * rows), levels: levels(), repeats: levels() }
    }

    fn levels(&self) -> Levels<'_> {
        Levels { defined: &self.levels, repeats: &self.repeats }
    }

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

    fn extend(&mut self, list: impl IntoIterator<Item = T>, level_of_none: u8) {
        let mut repeat = 0;
        list.into_iter().for_each(|value| {
            self.values.push(value);
            self.levels.push(2);
            self.repeats.push(std::mem::replace(&mut repeat, 1));
        });
        if repeat == 0 {
            self.levels.push(level_of_none);
            self.repeats.push(0);
        }
    }
}

/// The texts of a key, as codes in the dictionary of [`Texts`].
#[derive(Clone)]
struct KeyTexts {
    tenant: u32,
    metric: u32,
    is_defined: bool,
    usual: [Option<u32>; DEFAULT_DIMENSIONS.len()],
    own: Vec<(u32, Option<u32>)>,
}

/// The rows of one group.
struct Columns {
    tenant: Vec<u32>,
    metric: Vec<u32>,
    defined: Vec<bool>,
    time: Vec<i64>,
    usual: [Optional<u32>; DEFAULT_DIMENSIONS.len()],
    names: Lists<u32>,
    /// The Parquet levels of this column differ from those of `names`, because values can be null.
    texts: Lists<u32>,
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

/// Appends the users or sessions of a window: those that are `listed`, or else those of `set`.
fn put_identities(
    set: &Distinct,
    listed: Option<&[u32]>,
    lists: &mut Lists<i32>,
    registers: &mut Lists<i32>,
) {
    if let Some(coupons) = listed {
        lists.push_filled(coupons.iter().map(|coupon| *coupon as i32));
        return registers.push(None::<[i32; 0]>);
    }
    match set.members(WINDOW_EXACT_ENTRIES_MAX) {
        Members::Coupons(coupons) => put_identities(set, Some(&coupons), lists, registers),
        Members::Registers(values) => {
            lists.push(None::<[i32; 0]>);
            registers.push(Some(values.values().iter().map(|value| i32::from(*value))));
        }
    }
}

impl Columns {
    /// Reserves room, because growing copies everything into new pages of memory. Room that stays
    /// unused is never touched.
    fn with_capacity(rows: usize) -> Self {
        Self {
            tenant: Vec::with_capacity(rows),
            metric: Vec::with_capacity(rows),
            defined: Vec::with_capacity(rows),
            time: Vec::with_capacity(rows),
            usual: std::array::from_fn(|_| Optional::with_capacity(rows)),
            names: Lists::with_capacity(rows),
            texts: Lists::with_capacity(rows),
            events: Vec::with_capacity(rows),
            count: Optional::with_capacity(rows),
            value_count: Optional::with_capacity(rows),
            value_sum: Optional::with_capacity(rows),
            value_min: Optional::with_capacity(rows),
            value_max: Optional::with_capacity(rows),
            value_last: Optional::with_capacity(rows),
            value_last_after: Optional::with_capacity(rows),
            value_last_order: Optional::with_capacity(rows),
            value_weight: Optional::with_capacity(rows),
            users: Lists::with_capacity(rows),
            sessions: Lists::with_capacity(rows),
            users_hll: Lists::with_capacity(rows),
            sessions_hll: Lists::with_capacity(rows),
            bins: Lists::with_capacity(rows),
            bin_counts: Lists::with_capacity(rows),
            weighted_bins: Lists::with_capacity(rows),
            bin_weights: Lists::with_capacity(rows),
            key: Vec::with_capacity(rows),
        }
    }

    fn push_key(&mut self, key: &KeyTexts) {
        self.tenant.push(key.tenant);
        self.metric.push(key.metric);
        self.defined.push(key.is_defined);
        self.usual.iter_mut().zip(key.usual).for_each(|(column, value)| column.push(value));
        if key.own.is_empty() {
            self.names.push(None::<[u32; 0]>);
            return self.texts.push(None::<[u32; 0]>);
        }
        self.names.push_filled(key.own.iter().map(|(name, _)| *name));
        // The values have the same list structure as the names, except that the definition level is
        // one higher for values that are not null.
        let begin = self.texts.levels.len();
        self.texts.levels.extend_from_slice(&self.names.levels[begin..]);
        self.texts.repeats.extend_from_slice(&self.names.repeats[begin..]);
        self.texts.levels[begin..]
            .iter_mut()
            .zip(&key.own)
            .for_each(|(level, (_, value))| *level += u8::from(value.is_some()));
        self.texts.values.extend(key.own.iter().filter_map(|(_, value)| *value));
    }

    fn push(&mut self, row: &WindowRow, [users, sessions]: [Option<&[u32]>; 2]) {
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
        put_identities(&values.users, users, &mut self.users, &mut self.users_hll);
        put_identities(&values.sessions, sessions, &mut self.sessions, &mut self.sessions_hll);
        self.bins.push_filled(values.quantiles.bins().map(|(bin, _)| bin));
        self.bin_counts.push_filled(values.quantiles.bins().map(|(_, count)| count as i64));
        self.weighted_bins.push_filled(values.quantiles.weights().map(|(bin, _)| bin));
        self.bin_weights.push_filled(
            values.quantiles.weights().map(|(_, millionths)| millionths as f64 / WEIGHT_ONE as f64),
        );
    }

    /// Writes the columns in the order of the schema.
    fn write(
        &self,
        group: &mut Group<'_>,
        texts: &TextList,
        shard: ShardId,
    ) -> Result<(), ParquetError> {
        const REQUIRED: Levels<'_> = Levels::REQUIRED;
        group.coded(texts, &self.tenant, REQUIRED, Style::USUAL)?;
        group.coded(texts, &self.metric, REQUIRED, Style::USUAL)?;
        group.booleans(&self.defined, REQUIRED)?;
        // Columns that ascend within a metric, or are random, have differences and no dictionary.
        group.deltas(&self.time, REQUIRED)?;
        for column in &self.usual {
            group.coded(texts, &column.values, column.levels(), Style::USUAL)?;
        }
        for column in [&self.names, &self.texts] {
            group.coded(texts, &column.values, column.levels(), Style::USUAL)?;
        }
        group.numbers(&self.events, REQUIRED)?;
        group.numbers(&self.count.values, self.count.levels())?;
        group.numbers(&self.value_count.values, self.value_count.levels())?;
        for column in [&self.value_sum, &self.value_min, &self.value_max, &self.value_last] {
            group.numbers(&column.values, column.levels())?;
        }
        group.deltas(&self.value_last_after.values, self.value_last_after.levels())?;
        group.numbers(&self.value_last_order.values, self.value_last_order.levels())?;
        group.numbers(&self.value_weight.values, self.value_weight.levels())?;
        // Most of these values are distinct, so a dictionary would only be a second copy.
        for column in [&self.users, &self.sessions] {
            group.plain_numbers(&column.values, column.levels(), Style::HASHES)?;
        }
        for column in [&self.users_hll, &self.sessions_hll, &self.bins] {
            group.numbers(&column.values, column.levels())?;
        }
        group.numbers(&self.bin_counts.values, self.bin_counts.levels())?;
        group.numbers(&self.weighted_bins.values, self.weighted_bins.levels())?;
        group.numbers(&self.bin_weights.values, self.bin_weights.levels())?;
        group.numbers(&vec![i32::from(shard.0); self.key.len()], REQUIRED)?;
        group.deltas(&self.key, REQUIRED)
    }
}

/// The texts of keys, each stored once.
struct Texts<'a> {
    keys: &'a FileKeys,
    default_dimensions: Vec<String>,
    texts: Dictionary,
    known: Vec<Option<KeyTexts>>,
}

impl<'a> Texts<'a> {
    fn new(keys: &'a FileKeys) -> Self {
        let default_dimensions = DEFAULT_DIMENSIONS.map(str::to_owned).to_vec();
        Self {
            keys,
            default_dimensions,
            texts: Dictionary::default(),
            known: vec![None; keys.len()],
        }
    }

    fn text(&mut self, text: &str) -> u32 {
        self.texts.code_of(text.as_bytes())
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
                // The cluster remembers the names for only so many removed metrics.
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
    let mut writer = Writer::new(about, rows.size_hint().0)?;
    for row in rows {
        writer.push(&row?, [None; 2])?;
    }
    writer.finish()
}

/// A file of windows that is being written.
struct Writer<'a> {
    about: &'a About<'a>,
    out: FileWriter,
    texts: Texts<'a>,
    columns: Columns,
    windows: u64,
    events: u64,
    from_ms: i64,
    last_ms: i64,
}

impl<'a> Writer<'a> {
    /// Begins a file, with room for about `windows`.
    fn new(about: &'a About<'a>, windows: usize) -> Result<Self, ParquetError> {
        let facts = vec![
            (VERSION_KEY, VERSION.to_owned()),
            ("tallymesh.shard", about.shard.0.to_string()),
            ("tallymesh.applied_index", about.applied_index.to_string()),
        ];
        // The sort order is the first four columns: tenant, metric, whether it is a defined metric,
        // and time.
        let (sorted_by, bytes) = (0..4, windows * WINDOW_BYTES_EXPECTED);
        Ok(Self {
            about,
            out: FileWriter::new(SCHEMA.clone(), about.packing, sorted_by, facts, bytes)?,
            texts: Texts::new(about.keys),
            columns: Columns::with_capacity(windows.min(GROUP_ROWS)),
            windows: 0,
            events: 0,
            from_ms: i64::MAX,
            last_ms: i64::MIN,
        })
    }

    /// Adds a window. `listed` has the coupons of its users and sessions if its row does not.
    fn push(&mut self, row: &WindowRow, listed: [Option<&[u32]>; 2]) -> Result<(), ParquetError> {
        let registers =
            self.columns.users_hll.values.len() + self.columns.sessions_hll.values.len();
        if self.columns.key.len() >= GROUP_ROWS || registers >= GROUP_REGISTERS {
            self.write_group()?;
            self.columns = Columns::with_capacity(GROUP_ROWS);
        }
        let key = self.texts.of(row.key);
        self.columns.push_key(
            key.ok_or_else(|| ParquetError::General(format!("there is no key {}", row.key)))?,
        );
        self.columns.push(row, listed);
        self.windows += 1;
        self.events += row.values.count;
        self.from_ms = self.from_ms.min(row.start_ms);
        self.last_ms = self.last_ms.max(row.start_ms);
        Ok(())
    }

    fn write_group(&mut self) -> Result<(), ParquetError> {
        self.out
            .group(|group| self.columns.write(group, self.texts.texts.texts(), self.about.shard))
    }

    fn finish(mut self) -> Result<Written, ParquetError> {
        if !self.columns.key.is_empty() {
            self.write_group()?;
        }
        let Self { about, out, windows, events, from_ms, last_ms, .. } = self;
        let mut out = out.into_end();
        // The keys are stored between the last row group and the footer, where other readers ignore
        // them.
        let keys = about.keys.encode();
        let packed = zstd::bulk::compress(&keys, KEYS_LEVEL)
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

/// Like [`write_leaving`], but shortens the selection until its files take at most `bytes_max`, or
/// it cannot be shortened. Files can be larger than their blocks, which lack the texts of keys. A
/// single block is only divided if `may_split` is set, because that needs a newer log format.
///
/// # Errors
/// As [`write()`].
pub fn write_at_most(
    leaving: &mut LeavingShard,
    shard: ShardId,
    bytes_max: usize,
    may_split: bool,
) -> Result<Vec<Written>, ParquetError> {
    loop {
        let written = write_leaving(leaving, shard)?;
        let bytes: usize = written.iter().map(|written| written.bytes.len()).sum();
        let windows = &mut leaving.windows;
        if bytes <= bytes_max || !(windows.halve() || (may_split && windows.halve_keys())) {
            return Ok(written);
        }
    }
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
        let mut writer = Writer::new(&about, file.windows.len())?;
        made.each_row(file, |row, listed| writer.push(row, listed))?;
        writer.finish()
    };
    made.files.iter().filter(|file| is_wanted(&file.tenant)).map(of).collect()
}
