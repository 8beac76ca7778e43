//! Writes raw events that are moved to history, as one file for each tenant and month. Among many
//! events, the late ones get files of their own.

use parquet::errors::ParquetError;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::time::Grain;
use tallymesh_protocol::weight::{Weight, events_of};
use tallymesh_storage::raw::{Each, LeavingRaw};
use tallymesh_storage::windows::ScanStopped;

use super::PROPERTIES_KEY;
use super::columns::{Kind, Known, Typing, schema};
use super::gather::{FileEvents, Gathering, Rows};
use super::ids::codes;
use super::split::{Split, Splitter};
use crate::Packing;
use crate::pages::{FileWriter, Group, Levels, Optional, Style, TextList};
use crate::windows::schema::{VERSION, VERSION_KEY};
use crate::windows::write::{GROUP_ROWS, Written};

/// Limit for the rows that are sorted together, in bytes. Highly repetitive texts can be a hundred
/// times as large in memory as in their source.
pub(super) const GATHERED_BYTES_MAX: usize = 128 << 20;
/// Room that is reserved for the properties of an event, and for the event in a file, in bytes.
const PROPERTIES_BYTES_EXPECTED: usize = 128;
const EVENT_BYTES_EXPECTED: usize = 64;
/// Number of rows whose properties are fetched into the processor's cache together.
const FETCHED_ROWS: usize = 64;
/// Maximum number of events for which room is reserved.
const EXPECTED_EVENTS_MAX: u64 = 1 << 18;
/// Number of events from which late ones are kept apart. Smaller files are merged again anyway.
const LATE_APART_EVENTS_MIN: usize = 1 << 14;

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
    let events = leaving.events_max().min(EXPECTED_EVENTS_MAX) as usize;
    let mut gathering = Gathering::expecting(events, events * PROPERTIES_BYTES_EXPECTED);
    gathering.keeps_late_apart = events >= LATE_APART_EVENTS_MIN;
    let bytes_max = GATHERED_BYTES_MAX;
    let mut files =
        Files { about, typing, gathering, bytes_max, written: Vec::new(), failed: None };
    let read = leaving.read_stored(&mut |event| files.add(|to| to.add_stored(event)));
    files.finish(read)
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
    write_within(GATHERED_BYTES_MAX, about, typing, is_wanted, read)
}

/// Like [`write_some`]. A new file begins whenever the events take `bytes_max` in memory.
pub(super) fn write_within(
    bytes_max: usize,
    about: About,
    typing: &mut Typing,
    is_wanted: impl Fn(&str) -> bool,
    read: impl FnOnce(Each<'_>) -> Result<(), ScanStopped>,
) -> Result<Vec<Written>, ParquetError> {
    let gathering = Gathering::default();
    let mut files =
        Files { about, typing, gathering, bytes_max, written: Vec::new(), failed: None };
    let read = read(&mut |key, event| {
        if is_wanted(key.tenant) { files.add(|to| to.add(key.tenant, event)) } else { Ok(()) }
    });
    files.finish(read)
}

/// Gathers events, and writes them whenever they take too much memory.
struct Files<'a> {
    about: About,
    typing: &'a mut Typing,
    gathering: Gathering,
    bytes_max: usize,
    written: Vec<Written>,
    failed: Option<ParquetError>,
}

impl Files<'_> {
    fn add(&mut self, add: impl FnOnce(&mut Gathering) -> Option<()>) -> Result<(), ScanStopped> {
        add(&mut self.gathering).ok_or(ScanStopped::History)?;
        if self.gathering.bytes() >= self.bytes_max {
            match write_all(self.gathering.take(), self.about, self.typing) {
                Ok(some) => self.written.extend(some),
                Err(error) => {
                    self.failed = Some(error);
                    return Err(ScanStopped::Cancelled);
                }
            }
        }
        Ok(())
    }

    /// Writes the rest. `read` says how reading the events ended.
    fn finish(mut self, read: Result<(), ScanStopped>) -> Result<Vec<Written>, ParquetError> {
        if let Some(failed) = self.failed {
            return Err(failed);
        }
        read.map_err(|error| ParquetError::General(format!("raw events: {error}")))?;
        self.written.extend(write_all(self.gathering, self.about, self.typing)?);
        Ok(self.written)
    }
}

fn write_all(
    gathering: Gathering,
    about: About,
    typing: &mut Typing,
) -> Result<Vec<Written>, ParquetError> {
    let Gathering { mut files, shared, .. } = gathering;
    files.sort_unstable_by(|one, other| {
        (&one.tenant, one.month, one.are_late).cmp(&(&other.tenant, other.month, other.are_late))
    });
    let (ranks, nothing) = (ranks(shared.texts()), Known::default());
    let mut written = Vec::with_capacity(files.len());
    for file in files {
        let known = typing.known.get(&file.tenant).unwrap_or(&nothing);
        let wanted = typing.wanted.entry(file.tenant.clone()).or_default();
        let (file, missing) = write(file, shared.texts(), &ranks, known, about)?;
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

/// Returns the position of each text in sorted order.
fn ranks(texts: &TextList) -> Vec<u32> {
    let mut codes: Vec<u32> = (0..texts.len() as u32).collect();
    codes.sort_unstable_by_key(|code| texts.get(*code));
    let mut ranks = vec![0; codes.len()];
    codes.into_iter().zip(0..).for_each(|(code, rank)| ranks[code as usize] = rank);
    ranks
}

/// What the footer says about a file.
fn facts(
    About { shard, applied_index, .. }: About,
    own: &Split<'_>,
) -> Vec<(&'static str, String)> {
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
    facts
}

/// The positions of the rows of one month, sorted by event name, time and event number.
fn sorted(rows: &Rows, ranks: &[u32], from_ms: i64) -> Vec<u32> {
    // A month has fewer than 2^32 milliseconds.
    let key = |(name, time_ms): (&u32, &i64)| {
        u64::from(ranks[*name as usize]) << 32 | time_ms.abs_diff(from_ms)
    };
    let mut order: Vec<(u64, u32)> =
        rows.names.iter().zip(&rows.times_ms).map(key).zip(0..).collect();
    order.sort_unstable_by_key(|(key, _)| *key);
    for same in order.chunk_by_mut(|one, next| one.0 == next.0) {
        same.sort_unstable_by_key(|(_, row)| rows.numbers[*row as usize]);
    }
    order.iter().map(|(_, row)| *row).collect()
}

/// The values of a field at these positions.
fn pick<T: Copy>(field: &[T], order: &[u32]) -> impl Iterator<Item = T> {
    order.iter().map(move |row| field[*row as usize])
}

/// Writes the columns that come before the properties.
fn put_fields(
    group: &mut Group<'_>,
    file: &FileEvents,
    order: &[u32],
    shared: &TextList,
    packing: Packing,
) -> Result<(), ParquetError> {
    let (mut tenant, rows) = (TextList::default(), &file.rows);
    let tenants = vec![tenant.push(file.tenant.as_bytes()); order.len()];
    group.coded(&tenant, &tenants, Levels::REQUIRED, Style::USUAL)?;
    let names: Vec<u32> = pick(&rows.names, order).collect();
    group.coded(shared, &names, Levels::REQUIRED, Style::USUAL)?;
    for times_ms in [&rows.times_ms, &rows.received_ms] {
        let times: Vec<i64> = pick(times_ms, order).map(|ms| ms.saturating_mul(1_000)).collect();
        group.deltas(&times, Levels::REQUIRED)?;
    }
    // Nobody looks for a range of event ids or sessions.
    let unordered = Style::IDS.unordered();
    for (ids, style) in rows.ids.iter().zip([unordered, Style::IDS, Style::IDS, unordered]) {
        // A dictionary saves space, but costs time when reading.
        ids.put(group, order, packing == Packing::Small, style)?;
    }
    for field in &rows.shared {
        let codes = codes(field, order);
        group.coded(shared, &codes.values, codes.levels(), Style::USUAL)?;
    }
    Ok(())
}

/// Writes the columns from `value` to `shard`.
fn put_numbers(
    group: &mut Group<'_>,
    rows: &Rows,
    order: &[u32],
    shard: ShardId,
) -> Result<(), ParquetError> {
    let values = Optional::among(pick(&rows.values, order).collect(), |value| !value.is_nan());
    group.numbers(&values.values, values.levels())?;
    let weights = Optional::of(pick(&rows.weights, order).map(|weight| {
        (weight != Weight::default()).then(|| events_of(weight.millionths().into()))
    }));
    group.numbers(&weights.values, weights.levels())?;
    group.booleans(&pick(&rows.are_cut, order).collect::<Vec<bool>>(), Levels::REQUIRED)?;
    let numbers: Vec<i64> = pick(&rows.numbers, order).map(|number| number as i64).collect();
    group.deltas(&numbers, Levels::REQUIRED)?;
    group.numbers(&vec![i32::from(shard.0); order.len()], Levels::REQUIRED)
}

fn write(
    file: FileEvents,
    shared: &TextList,
    ranks: &[u32],
    known: &Known,
    about: About,
) -> Result<(Written, Vec<(String, Kind)>), ParquetError> {
    let rows = &file.rows;
    let times = || rows.times_ms.iter().copied();
    let (from_ms, last_ms) = (times().min().unwrap_or_default(), times().max().unwrap_or_default());
    let order = sorted(rows, ranks, from_ms);
    let mut splitter = Splitter::new(&file.properties, order.len(), known);
    for some in order.chunks(FETCHED_ROWS) {
        splitter.fetch(pick(&rows.properties, some).flatten());
        pick(&rows.properties, some).for_each(|properties| splitter.add(properties));
    }
    let split = splitter.finish();
    let schema = schema(split.columns.iter().map(|(place, of, _)| (*place, *of)))?;
    // Sorted by event name and time.
    let (sorted_by, bytes) = (1..3, order.len() * EVENT_BYTES_EXPECTED);
    let mut out = FileWriter::new(schema, about.packing, sorted_by, facts(about, &split), bytes)?;
    for (order, begin) in order.chunks(GROUP_ROWS).zip((0..).step_by(GROUP_ROWS)) {
        let end = begin + order.len();
        out.group(|group| {
            put_fields(group, &file, order, shared, about.packing)?;
            let rests = Optional::of(split.rests(begin..end));
            group.texts(&rests.values, rests.levels(), Style::USUAL.unordered())?;
            put_numbers(group, rows, order, about.shard)?;
            split
                .columns
                .iter()
                .try_for_each(|(.., cells)| cells.put(group, begin as u32..end as u32))
        })?;
    }
    let bytes = out.into_end().into_inner()?;
    let (tenant, (year, month)) = (file.tenant, file.month);
    let (sha256, mark) = about.packing.mark(&bytes);
    let file = HistoryFile {
        // Unused for raw events.
        grain: Grain::Day,
        from_ms,
        to_ms: last_ms.saturating_add(1),
        name: format!(
            "{tenant}/events/data/month={year:04}-{month:02}/{}-{}-{mark}.parquet",
            about.shard.0, about.applied_index
        ),
        tenant,
        bytes: bytes.len() as u64,
        sha256,
        windows: 0,
        events: order.len() as u64,
        merges: 0,
        arrived_ms: rows.received_ms.iter().copied().max(),
    };
    Ok((Written { bytes, file }, split.missing))
}
