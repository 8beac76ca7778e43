//! Time and size of history files, column by column, for one of 16 shards:
//!
//!     tallymesh bench stream --events 1000000 | cargo bench -p tallymesh-lake --bench files

use std::collections::BTreeMap;
use std::error::Error;
use std::io::{BufRead, IsTerminal};
use std::sync::Arc;

use bytes::Bytes;
use parquet::file::reader::FileReader;
use parquet::file::serialized_reader::SerializedFileReader;
use tallymesh_lake::events::columns::Typing;
use tallymesh_lake::events::{ParquetEvents, write_events};
use tallymesh_lake::windows::write::{Written, write_leaving};
use tallymesh_protocol::command::{encode_batches, encode_configure, encode_history, encode_tick};
use tallymesh_protocol::definition::DefinitionSet;
use tallymesh_protocol::encode::{AcceptedTimes, BatchEncoder, GeneratedIds};
use tallymesh_protocol::event::parse::parse_event;
use tallymesh_protocol::hash::{IdentityKeys, ShardId};
use tallymesh_protocol::query::events::TextsRead;
use tallymesh_protocol::shard_settings::ShardSettings;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::HOUR_MS;
use tallymesh_storage::disk::SimDisk;
use tallymesh_storage::files::ShardFiles;
use tallymesh_storage::raw::{Looked, OpenRaw, RawEvent};
use tallymesh_storage::shard::{ShardOptions, ShardState, initial_settings};

const SHARDS: u16 = 16;
/// Number of lines in one request.
const REQUEST_LINES: usize = 10_000;
/// Number of repetitions. The fastest one counts.
const TIMES: usize = 5;

type Outcome<T> = Result<T, Box<dyn Error>>;

/// Processor time of this thread in nanoseconds, which excludes other work on the machine. Only
/// available on Linux.
fn used_ns() -> Outcome<u64> {
    let said = std::fs::read_to_string("/proc/thread-self/schedstat")?;
    Ok(said.split(' ').next().unwrap_or_default().parse()?)
}

/// Duration of the fastest repetition in nanoseconds, and its result.
fn best<T>(mut work: impl FnMut() -> Outcome<T>) -> Outcome<(u64, T)> {
    let mut best: Option<(u64, T)> = None;
    for _ in 0..TIMES {
        let began = used_ns()?;
        let made = work()?;
        let took = used_ns()? - began;
        if best.as_ref().is_none_or(|(before, _)| took < *before) {
            best = Some((took, made));
        }
    }
    best.ok_or_else(|| "nothing was tried".into())
}

fn tell(name: &str, took_ns: u64, written: &[Written]) -> Outcome<()> {
    let (mut rows, mut columns) = (0, BTreeMap::<String, i64>::new());
    for Written { bytes, .. } in written {
        let file = SerializedFileReader::new(Bytes::from(bytes.clone()))?;
        for group in file.metadata().row_groups() {
            rows += group.num_rows();
            for column in group.columns() {
                let name = column.column_path().parts().first().cloned().unwrap_or_default();
                *columns.entry(name).or_default() += column.compressed_size();
            }
        }
    }
    let bytes: usize = written.iter().map(|written| written.bytes.len()).sum();
    let of_row = |bytes: i64| bytes as f64 / rows.max(1) as f64;
    println!(
        "{name}: {rows} rows, {:.0} ns and {:.1} bytes each",
        took_ns as f64 / rows.max(1) as f64,
        of_row(bytes as i64)
    );
    let mut columns: Vec<(String, f64)> =
        columns.into_iter().map(|(name, bytes)| (name, of_row(bytes))).collect();
    columns.sort_by(|one, other| other.1.total_cmp(&one.1));
    let told: Vec<String> = columns
        .iter()
        .filter(|(_, bytes)| *bytes >= 0.05)
        .map(|(name, bytes)| format!("{name} {bytes:.2}"))
        .collect();
    println!("  {}", told.join(", "));
    Ok(())
}

/// Reads one property of all events.
fn read(name: &str, written: &[Written]) -> Outcome<()> {
    let files = written
        .iter()
        .map(|written| ParquetEvents::open(&written.file.name, written.bytes.clone().into()))
        .collect::<Result<Vec<_>, _>>()?;
    let names = ["page".to_owned()];
    let looked = Looked { texts: TextsRead::default(), properties: Some(&names), filters: &[] };
    let (took, (events, _)) = best(|| {
        let (mut events, mut bytes) = (0u32, 0usize);
        for file in &files {
            let mut each = |raw: &RawEvent<'_>| {
                (events, bytes) = (events + 1, bytes + raw.event.properties.map_or(0, str::len));
                Ok(())
            };
            file.read_looked(&looked, i64::MIN..i64::MAX, &|_| true, &mut each)?;
        }
        Ok((events, bytes))
    })?;
    println!("  {name}: {:.0} ns to read a property", took as f64 / f64::from(events.max(1)));
    Ok(())
}

fn main() -> Outcome<()> {
    let (shard, mut index, mut last_ms) = (ShardId(0), 1, 0);
    let mut state = ShardState::new(ShardOptions { dedup_memory_bytes_max: 64 << 20 });
    let definitions = Arc::new(DefinitionSet::compile(1, Vec::new())?);
    let settings =
        ShardSettings { definitions_version: 1, retention_raw_ms: None, ..initial_settings() };
    state.apply(index, &encode_configure(0, &settings))?;
    if std::io::stdin().is_terminal() {
        return Err("events come on standard input: `tallymesh bench stream` has some".into());
    }
    let lines = std::io::stdin().lock().lines().collect::<Result<Vec<String>, _>>()?;
    for (request, lines) in lines.chunks(REQUEST_LINES).enumerate() {
        let accepted_times = AcceptedTimes {
            now_ms: last_ms,
            future_tolerance_ms: i64::MAX / 4,
            retention_day_ms: None,
            dedup_horizon_ms: i64::MAX / 4,
        };
        let identities = IdentityKeys::new([7; 16]);
        let ids = GeneratedIds::Random(request as u128);
        let mut encoder = BatchEncoder::new(
            SHARDS,
            Tenant::default(),
            definitions.clone(),
            identities,
            accepted_times,
            ids,
        )
        .keeping_raw(true);
        for (line, at) in lines.iter().zip(0..) {
            let event = parse_event(line).map_err(|rejection| rejection.detail)?;
            last_ms = last_ms.max(event.timestamp_ms.unwrap_or_default());
            encoder.push(at, &event).map_err(|rejection| rejection.detail)?;
        }
        let batches: Vec<_> = encoder
            .finish()
            .parts
            .into_iter()
            .filter(|(of, _)| *of == shard)
            .map(|(_, batch)| batch)
            .collect();
        index += 1;
        state.apply(index, &encode_batches(last_ms, &batches))?;
    }
    let files = ShardFiles::open(Arc::new(SimDisk::new()), "/shard-0")?;
    let saved = state.save_plan().write(&files, b"")?;
    state.mark_saved(&saved);
    if let Some(leaving) = state.leaving_raw(0) {
        let mut typing = Typing::default();
        let (took, plain) = best(|| Ok(write_events(&leaving, shard, &mut typing)?))?;
        tell("events, properties as JSON", took, &plain)?;
        read("out of JSON", &plain)?;
        for (tenant, wanted) in std::mem::take(&mut typing.wanted) {
            let known = typing.known.entry(tenant).or_default();
            wanted.iter().for_each(|(name, kind)| _ = known.columns.add(name, *kind));
        }
        let (took, typed) = best(|| Ok(write_events(&leaving, shard, &mut typing)?))?;
        tell("events", took, &typed)?;
        read("out of its column", &typed)?;
    }
    for hour in 1..=48 {
        index += 1;
        state.apply(index, &encode_tick(last_ms + hour * HOUR_MS))?;
    }
    while let Some(leaving) = state.leaving(0) {
        let (took, written) = best(|| Ok(write_leaving(&leaving, shard)?))?;
        tell(&format!("windows ({})", leaving.windows.grain.as_str()), took, &written)?;
        let (contents, files): (Vec<_>, Vec<_>) =
            written.into_iter().map(|Written { bytes, file }| (bytes, file)).unzip();
        index += 1;
        state.apply(
            index,
            &encode_history(last_ms + 49 * HOUR_MS, &leaving.entry(files), &contents),
        )?;
    }
    Ok(())
}
