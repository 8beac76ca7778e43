//! Writes raw events that are moved to history, as one file for each tenant and month.

use std::sync::Arc;

use bytes::Bytes;
use parquet::basic::Encoding;
use parquet::data_type::{BoolType, ByteArray, ByteArrayType, DoubleType, Int32Type, Int64Type};
use parquet::errors::ParquetError;
use parquet::file::metadata::{KeyValue, SortingColumn};
use parquet::file::properties::{EnabledStatistics, WriterProperties};
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::types::ColumnPath;
use tallymesh_protocol::hash::{ShardId, text_hash};
use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::time::{Grain, month_of};
use tallymesh_storage::raw::{Each, LeavingRaw};
use tallymesh_storage::windows::ScanStopped;

use super::PROPERTIES_KEY;
use super::columns::{Kind, Known, Typing, schema};
use super::gather::{FileEvents, Gathering, Row, Shared};
use super::split::{Split, Splitter};
use crate::Packing;
use crate::schema::{VERSION, VERSION_KEY};
use crate::write::{
    COMPRESSION_LEVEL, GROUP_ROWS, Optional, STATISTICS_BYTES, Written, put, put_optional,
};

/// Limit for the rows that are sorted together, in bytes. Highly repetitive texts can be a hundred
/// times as large in memory as in their source.
const GATHERED_BYTES_MAX: usize = 128 << 20;
/// Maximum size of a column's dictionary, in bytes. There are many sessions and users, but each has
/// several events, so a large dictionary pays off.
const DICTIONARY_BYTES_MAX: usize = 4 << 20;
/// Share of distinct texts above which a dictionary does not pay off.
const DIFFER_MAX: f64 = 0.5;
/// Text columns that are mostly unique per event, in the order of [`Row::own`].
const OWN_TEXTS: [&str; 4] = ["event_id", "user_id", "anonymous_id", "session_id"];

/// Writes all selected events. `typing` provides the existing property columns, and collects the
/// columns that are still missing.
///
/// # Errors
/// Fails if the events cannot be read. Writing into memory cannot fail otherwise.
pub fn write_events(
    leaving: &LeavingRaw,
    shard: ShardId,
    typing: &mut Typing,
) -> Result<Vec<Written>, ParquetError> {
    let about = About { shard, applied_index: leaving.applied_index, packing: Packing::Small };
    write_some(about, typing, |_| true, |each| leaving.read(each))
}

/// Metadata and settings shared by all files that are written together.
#[derive(Clone, Copy)]
pub(crate) struct About {
    pub shard: ShardId,
    pub applied_index: u64,
    pub packing: Packing,
}

/// Writes the events of some tenants that `read` supplies.
pub(crate) fn write_some(
    about: About,
    typing: &mut Typing,
    is_wanted: impl Fn(&str) -> bool,
    read: impl FnOnce(Each<'_>) -> Result<(), ScanStopped>,
) -> Result<Vec<Written>, ParquetError> {
    let mut gathering = Gathering::default();
    let (mut written, mut failed) = (Vec::new(), None);
    let read = read(&mut |key, event| {
        if !is_wanted(key.tenant) {
            return Ok(());
        }
        let time_ms = event.event.timestamp_ms.unwrap_or(event.received_ms);
        gathering.add(key.tenant, month_of(time_ms), time_ms, event);
        if gathering.bytes() >= GATHERED_BYTES_MAX {
            match write_all(std::mem::take(&mut gathering), about, typing) {
                Ok(some) => written.extend(some),
                Err(error) => {
                    failed = Some(error);
                    return Err(ScanStopped::Cancelled);
                }
            }
        }
        Ok(())
    });
    if let Some(failed) = failed {
        return Err(failed);
    }
    read.map_err(|error| ParquetError::General(format!("raw events: {error}")))?;
    written.extend(write_all(gathering, about, typing)?);
    Ok(written)
}

fn write_all(
    gathering: Gathering,
    about: About,
    typing: &mut Typing,
) -> Result<Vec<Written>, ParquetError> {
    let Gathering { mut files, shared, .. } = gathering;
    files
        .sort_unstable_by(|one, other| (&one.tenant, one.month).cmp(&(&other.tenant, other.month)));
    let (ranks, nothing) = (shared.ranks(), Known::default());
    let mut written = Vec::with_capacity(files.len());
    for file in files {
        let known = typing.known.get(&file.tenant).unwrap_or(&nothing);
        let wanted = typing.wanted.entry(file.tenant.clone()).or_default();
        let (file, missing) = write(file, &shared, &ranks, known, about)?;
        let new: Vec<(String, Kind)> = missing
            .into_iter()
            .filter(|(name, _)| wanted.iter().all(|(known, _)| known != name))
            .collect();
        wanted.extend(new);
        written.push(file);
    }
    typing.wanted.retain(|_, wanted| !wanted.is_empty());
    Ok(written)
}

/// Whether texts are so varied that a dictionary costs more than it saves. Distinct texts are
/// counted approximately, in a bit set.
fn hardly_repeat<'t>(texts: impl Iterator<Item = &'t str>, rows: usize) -> bool {
    let bits = (rows * 4).next_power_of_two().max(64);
    let (mut marks, mut all, mut marked) = (vec![0u64; bits / 64], 0u32, 0u32);
    for text in texts {
        let bit = text_hash(text.as_bytes()) as usize & (bits - 1);
        let (word, mark) = (&mut marks[bit / 64], 1 << (bit % 64));
        marked += u32::from(*word & mark == 0);
        *word |= mark;
        all += 1;
    }
    let differ = -(bits as f64) * (1.0 - f64::from(marked) / bits as f64).ln();
    differ > f64::from(all) * DIFFER_MAX
}

/// Returns the Parquet writer properties. `plain` lists the text columns that get no dictionary.
fn properties(
    About { shard, applied_index, packing }: About,
    own: &Split<'_>,
    plain: &[&str],
) -> WriterProperties {
    let mut facts = vec![
        (VERSION_KEY, VERSION.to_owned()),
        ("tallymesh.shard", shard.0.to_string()),
        ("tallymesh.applied_index", applied_index.to_string()),
    ];
    if !own.columns.is_empty() {
        let said: Vec<(&str, bool)> = own
            .columns
            .iter()
            .map(|(_, of, cells)| (of.property.as_str(), cells.is_astray))
            .collect();
        facts.push((PROPERTIES_KEY, serde_json::json!(said).to_string()));
    }
    let facts = facts.into_iter().map(|(name, fact)| KeyValue::new(name.to_owned(), Some(fact)));
    // Sorted by event name and time.
    let sorted = [1, 2].map(|column_idx| SortingColumn {
        column_idx,
        descending: false,
        nulls_first: false,
    });
    let mut properties = WriterProperties::builder()
        .set_compression(packing.level(COMPRESSION_LEVEL))
        .set_created_by(concat!("tallymesh ", env!("CARGO_PKG_VERSION")).to_owned())
        .set_statistics_truncate_length(Some(STATISTICS_BYTES))
        .set_column_index_truncate_length(Some(STATISTICS_BYTES))
        .set_sorting_columns(Some(sorted.to_vec()))
        .set_key_value_metadata(Some(facts.collect()));
    for column in ["time", "received", "number"] {
        let path = ColumnPath::from(column);
        properties = properties
            .set_column_dictionary_enabled(path.clone(), false)
            .set_column_encoding(path, Encoding::DELTA_BINARY_PACKED);
    }
    for column in OWN_TEXTS {
        properties = properties
            .set_column_dictionary_page_size_limit(ColumnPath::from(column), DICTIONARY_BYTES_MAX);
    }
    // Lengths and texts are stored separately, which compresses better.
    for column in plain {
        let path = ColumnPath::from(*column);
        properties = properties
            .set_column_dictionary_enabled(path.clone(), false)
            .set_column_encoding(path, Encoding::DELTA_LENGTH_BYTE_ARRAY);
    }
    // Event ids are unique, so compression can only exploit their small alphabet, and a low level
    // is enough.
    properties = properties.set_column_compression(ColumnPath::from("event_id"), packing.level(1));
    // Minimum and maximum statistics are of no use for texts without a meaningful order.
    for column in ["event_id", "session_id", "properties"] {
        properties = properties
            .set_column_statistics_enabled(ColumnPath::from(column), EnabledStatistics::None);
    }
    properties.build()
}

/// Copies the rows and their texts, sorted by event name, time and event number. Writing a column
/// then reads memory sequentially, which is much faster than random access.
fn sorted(texts: &str, rows: &[Row], ranks: &[u32]) -> (String, Vec<Row>) {
    let mut order: Vec<(u32, i64, u64, u32)> = rows
        .iter()
        .zip(0..)
        .map(|(row, place)| (ranks[row.name as usize], row.time_ms, row.number, place))
        .collect();
    order.sort_unstable();
    let (mut sorted_texts, mut sorted) =
        (String::with_capacity(texts.len()), Vec::with_capacity(rows.len()));
    for (.., place) in order {
        let mut row = rows[place as usize];
        for span in row.own.iter_mut().flatten() {
            let at = sorted_texts.len() as u32;
            sorted_texts.push_str(&texts[span.range()]);
            span.at = at;
        }
        sorted.push(row);
    }
    (sorted_texts, sorted)
}

fn write(
    file: FileEvents,
    shared: &Shared,
    ranks: &[u32],
    known: &Known,
    about: About,
) -> Result<(Written, Vec<(String, Kind)>), ParquetError> {
    let FileEvents { tenant, month: (year, month), texts, rows } = file;
    let (texts, rows) = {
        let unsorted = (texts, rows);
        sorted(&unsorted.0, &unsorted.1, ranks)
    };
    let bytes = Bytes::from(texts.into_bytes());
    let texts =
        std::str::from_utf8(&bytes).map_err(|error| ParquetError::General(error.to_string()))?;
    let mut splitter = Splitter::new(texts, bytes.clone(), known);
    rows.iter().for_each(|row| splitter.add(row.own[4]));
    let mut split = splitter.finish();
    let schema = schema(split.columns.iter().map(|(place, of, _)| (*place, *of)))?;
    let own_texts = |at: usize| {
        rows.iter().filter_map(move |row| row.own[at]).map(move |span| &texts[span.range()])
    };
    // A dictionary saves space, but costs time when writing and reading.
    let is_plain = |at: usize| {
        at == 0 || about.packing == Packing::Quick || hardly_repeat(own_texts(at), rows.len())
    };
    let plain = OWN_TEXTS.into_iter().enumerate().filter(|(at, _)| is_plain(*at));
    let plain: Vec<&str> = plain.map(|(_, name)| name).collect();
    let mut out =
        SerializedFileWriter::new(Vec::new(), schema, Arc::new(properties(about, &split, &plain)))?;
    let tenant_text = ByteArray::from(tenant.as_bytes().to_vec());
    let mut rests = std::mem::take(&mut split.rests).into_iter();
    for (rows, begin) in rows.chunks(GROUP_ROWS).zip((0..).step_by(GROUP_ROWS)) {
        let mut group = out.next_row_group()?;
        let numbers = |of: fn(&Row) -> i64| rows.iter().map(of).collect::<Vec<i64>>();
        put::<ByteArrayType>(&mut group, &vec![tenant_text.clone(); rows.len()], None, None)?;
        put::<ByteArrayType>(
            &mut group,
            &rows.iter().filter_map(|row| shared.get(row.name)).collect::<Vec<_>>(),
            None,
            None,
        )?;
        put::<Int64Type>(
            &mut group,
            &numbers(|row| row.time_ms.saturating_mul(1_000)),
            None,
            None,
        )?;
        put::<Int64Type>(
            &mut group,
            &numbers(|row| row.received_ms.saturating_mul(1_000)),
            None,
            None,
        )?;
        for at in 0..4 {
            let text =
                |row: &Row| row.own[at].map(|span| ByteArray::from(bytes.slice(span.range())));
            put_optional::<ByteArrayType>(&mut group, &Optional::of(rows.iter().map(text)))?;
        }
        for at in 0..4 {
            put_optional::<ByteArrayType>(
                &mut group,
                &Optional::of(rows.iter().map(|row| shared.get(row.shared[at]))),
            )?;
        }
        put_optional::<ByteArrayType>(&mut group, &Optional::of(rests.by_ref().take(rows.len())))?;
        put_optional::<DoubleType>(&mut group, &Optional::of(rows.iter().map(|row| row.value)))?;
        put_optional::<DoubleType>(&mut group, &Optional::of(rows.iter().map(|row| row.weight)))?;
        put::<BoolType>(
            &mut group,
            &rows.iter().map(|row| row.is_cut).collect::<Vec<bool>>(),
            None,
            None,
        )?;
        put::<Int64Type>(&mut group, &numbers(|row| row.number as i64), None, None)?;
        put::<Int32Type>(&mut group, &vec![i32::from(about.shard.0); rows.len()], None, None)?;
        for (.., cells) in &split.columns {
            cells.put(&mut group, begin..begin + rows.len() as u32)?;
        }
        group.close()?;
    }
    let bytes = out.into_inner()?;
    let (sha256, mark) = about.packing.mark(&bytes);
    let times = || rows.iter().map(|row| row.time_ms);
    let file = HistoryFile {
        // Unused for raw events.
        grain: Grain::Day,
        from_ms: times().min().unwrap_or_default(),
        to_ms: times().max().unwrap_or_default().saturating_add(1),
        name: format!(
            "{tenant}/events/data/month={year:04}-{month:02}/{}-{}-{mark}.parquet",
            about.shard.0, about.applied_index
        ),
        tenant,
        bytes: bytes.len() as u64,
        sha256,
        windows: 0,
        events: rows.len() as u64,
        merges: 0,
        arrived_ms: rows.iter().map(|row| row.received_ms).max(),
    };
    Ok((Written { bytes, file }, split.missing))
}
