//! Writes windows as a Parquet file.

mod columns;

use parquet::errors::ParquetError;
use parquet::file::metadata::KeyValue;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::key::{DEFAULT_DIMENSIONS, MetricKind};
use tallymesh_protocol::time::{DAY_MS, Grain, month_of};
use tallymesh_storage::shard::history::LeavingShard;
use tallymesh_storage::windows::{FileKeys, LeavingRow, WindowRow};

use crate::Packing;
use crate::pages::{Dictionary, FileWriter};
use crate::windows::schema::{KEYS_KEY, SCHEMA, VERSION, VERSION_KEY};
use columns::{Columns, KeyTexts};

/// Number of rows in a row group, which readers skip or read together.
pub const GROUP_ROWS: usize = 131_072;
/// A row group also ends at this many registers of sketches. Each takes ten bytes while it is
/// written, and in the file less than half a byte.
const GROUP_REGISTERS: usize = 1 << 21;
/// Compression level for the keys of a file.
const KEYS_LEVEL: i32 = 3;
const THOROUGH_KEYS_LEVEL: i32 = 9;
/// A shard is quiet if a file of its minutes has fewer windows than this, and yet spans this many
/// milliseconds.
const QUIET_WINDOWS_MAX: u64 = 1 << 16;
const QUIET_SPAN_MS_MIN: i64 = DAY_MS / 2;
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
        writer.push(LeavingRow::Any(&row?))?;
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

    fn push(&mut self, row: LeavingRow<'_>) -> Result<(), ParquetError> {
        if self.columns.rows() >= GROUP_ROWS || self.columns.registers() >= GROUP_REGISTERS {
            self.write_group()?;
            self.columns = Columns::with_capacity(GROUP_ROWS);
        }
        let (key, start_ms, events) = match row {
            LeavingRow::Plain(row) => (row.key, row.start_ms, row.events),
            LeavingRow::Any(row) => (row.key, row.start_ms, row.values.count),
        };
        let texts = self.texts.of(key);
        let texts = texts.ok_or_else(|| ParquetError::General(format!("there is no key {key}")))?;
        match row {
            LeavingRow::Plain(row) => self.columns.push_plain(row),
            LeavingRow::Any(row) => self.columns.push_any(row),
        }
        self.columns.end_row(key, texts, start_ms, events);
        self.windows += 1;
        self.events += events;
        self.from_ms = self.from_ms.min(start_ms);
        self.last_ms = self.last_ms.max(start_ms);
        Ok(())
    }

    /// Merged days are what is kept for years, and a quiet shard has time to spare. Other files
    /// are written while memory waits for them, or are soon replaced.
    fn is_thorough(&self) -> bool {
        let span_ms = self.last_ms.saturating_sub(self.from_ms);
        let is_quiet = self.windows < QUIET_WINDOWS_MAX && span_ms >= QUIET_SPAN_MS_MIN;
        (self.about.merges > 0 && span_ms >= DAY_MS)
            || (self.about.grain == Grain::Minute && is_quiet)
    }

    fn write_group(&mut self) -> Result<(), ParquetError> {
        if self.is_thorough() {
            self.out.pack_thoroughly();
        }
        self.out
            .group(|group| self.columns.write(group, self.texts.texts.texts(), self.about.shard))
    }

    fn finish(mut self) -> Result<Written, ParquetError> {
        if self.columns.rows() > 0 {
            self.write_group()?;
        }
        let keys_level = if self.is_thorough() { THOROUGH_KEYS_LEVEL } else { KEYS_LEVEL };
        let Self { about, out, windows, events, from_ms, last_ms, .. } = self;
        let mut out = out.into_end();
        // The keys are stored between the last row group and the footer, where other readers ignore
        // them.
        let keys = about.keys.encode();
        let packed = zstd::bulk::compress(&keys, keys_level)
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
    write_some(leaving, shard, Packing::Small, |_| true)
}

/// Like [`write_leaving`], but shortens the selection until its files take at most `bytes_max`, or
/// it cannot be shortened. Files can be larger than their blocks, which lack the texts of keys. A
/// single block is only divided if `may_split` is set, because that needs a newer log format.
///
/// # Errors
/// As [`write()`], or a block is damaged.
pub fn write_at_most(
    leaving: &mut LeavingShard,
    shard: ShardId,
    bytes_max: usize,
    may_split: bool,
) -> Result<Vec<Written>, ParquetError> {
    loop {
        let written = write_leaving(leaving, shard);
        let written = verify_sources(leaving).and(written)?;
        let bytes: usize = written.iter().map(|written| written.bytes.len()).sum();
        let windows = &mut leaving.windows;
        if bytes <= bytes_max || !(windows.halve() || (may_split && windows.halve_keys())) {
            return Ok(written);
        }
    }
}

/// Checks the blocks that files were just written of, whose digests would hide any damage. That may
/// also be why writing failed.
pub(crate) fn verify_sources(leaving: &LeavingShard) -> Result<(), ParquetError> {
    leaving.windows.verify().map_err(|error| ParquetError::General(error.to_string()))
}

/// Like `write_leaving`, but only for the tenants that `is_wanted` accepts.
pub(crate) fn write_some(
    leaving: &LeavingShard,
    shard: ShardId,
    packing: Packing,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<Vec<Written>, ParquetError> {
    leaving.windows.load().map_err(|error| ParquetError::General(error.to_string()))?;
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
        made.each_row(file, |row| writer.push(row))?;
        let mut written = writer.finish()?;
        leaving.own_gone.mark_if_without(&file.keys, &mut written.file);
        Ok(written)
    };
    made.files.iter().filter(|file| is_wanted(&file.tenant)).map(of).collect()
}
