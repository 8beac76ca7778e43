//! Encodes and parses commands. A command is the content of an entry in the log of a shard, and
//! tells every replica what to do next. Commands are versioned, and batches are read in place.
//!
//! The state of a shard depends on nothing but its commands. A replica must not read its own clock,
//! so the leader writes the time into each command (`log_time_ms`).
//!
//! Layout, little-endian: magic `TMCM`, version `u16`, kind `u16`, log time `i64` (16 bytes). What
//! follows depends on the kind:
//!
//! - `Batches` (1) has a part for each request in it. A part is an encoded batch of events, or
//!   changes of profiles, or a message about journey rows. First come the number of parts `u32` and 12 zero bytes. Then, for each
//!   part: a `u32` length, 4 zero bytes, the `u64` number of the request, the content, and zeroes
//!   to the next multiple of 16.
//! - `Tick` (2) only advances the log time. Nothing follows.
//! - `Configure` (3): the JSON of [`ShardSettings`].
//! - `History` (4): a `u32` length, 12 zero bytes, the JSON of [`HistoryEntry`], and the contents
//!   of its files.
//! - `Replay` (5): a `u32` length, 12 zero bytes, the JSON of [`ReplayEntry`], zeroes to the next
//!   multiple of 16, and the entry's data if it has any: a batch, or a list of deleted events.

mod spare;

use bytes::Bytes;
use rkyv::util::AlignedVec;

use crate::event::batch::{people_section, raw_section};
use crate::history::{HistoryEntry, LEAVING_PARTITIONS_MAX, Move};
use crate::limits::ENTRY_PARTS_MAX;
use crate::log::log_format::{
    FORMAT, FORMAT_EARLIEST, FORMAT_JOURNEYS, FORMAT_LAST_BY_VALUE, FORMAT_NUMBERED,
    FORMAT_OUTAGES, FORMAT_PROFILES, FORMAT_RAW, FORMAT_SHARES,
};
use crate::replay::ReplayEntry;
use crate::settings::shard_settings::ShardSettings;
use crate::{parcel, profile};

const MAGIC: [u8; 4] = *b"TMCM";
/// Version 2: settings may have a cardinality budget, which older builds would ignore.
const VERSION_PLAIN: u16 = 2;
const VERSION_MIN: u16 = 1;
const ALIGN: usize = 16;

#[derive(Clone, Debug, PartialEq)]
pub enum CommandBody<'a> {
    Batches(Vec<PartView<'a>>),
    /// Advances the log time.
    Tick,
    Configure(ShardSettings),
    /// A history entry, and the concatenated contents of its files.
    History(HistoryEntry, &'a [u8]),
    /// A replay entry, with a batch of rows if it has one. The batch is 16-aligned if the command
    /// is.
    Replay(ReplayEntry, &'a [u8]),
}

/// One request's part of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartView<'a> {
    /// Request number, which stays the same across retries. 0 if the request will not be retried.
    pub request: u64,
    /// An encoded [`crate::event::batch::ShardBatch`], 16-aligned if the command is; or changes of
    /// profiles.
    pub batch: &'a [u8],
}

#[derive(Clone, Debug, PartialEq)]
pub struct CommandView<'a> {
    /// Log time: the leader's clock in UTC milliseconds. It never goes back within the log of a
    /// shard.
    pub log_time_ms: i64,
    pub body: CommandBody<'a>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    #[error("not a shard command")]
    Magic,
    #[error(
        "shard command version {0} is not supported (this build reads {VERSION_MIN} to {FORMAT})"
    )]
    Version(u16),
    #[error("shard command is damaged: {0}")]
    Layout(String),
}

fn header(version: u16, kind: u16, log_time_ms: i64, capacity: usize) -> AlignedVec<ALIGN> {
    begin(AlignedVec::with_capacity(16 + capacity), version, kind, log_time_ms)
}

/// Writes the header into an empty buffer.
fn begin(
    mut out: AlignedVec<ALIGN>,
    version: u16,
    kind: u16,
    log_time_ms: i64,
) -> AlignedVec<ALIGN> {
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&version.to_le_bytes());
    out.extend_from_slice(&kind.to_le_bytes());
    out.extend_from_slice(&log_time_ms.to_le_bytes());
    out
}

/// Like [`encode_requests`], for parts that will not be retried.
pub fn encode_batches<P: AsRef<[u8]>>(log_time_ms: i64, parts: &[P]) -> Bytes {
    encode(log_time_ms, parts.iter().map(|part| (0, part.as_ref())))
}

/// Combines the batches of several requests into one entry (group commit).
pub fn encode_requests<P: AsRef<[u8]>>(log_time_ms: i64, parts: &[(u64, P)]) -> Bytes {
    encode(log_time_ms, parts.iter().map(|(request, part)| (*request, part.as_ref())))
}

fn encode<'a>(
    log_time_ms: i64,
    parts: impl ExactSizeIterator<Item = (u64, &'a [u8])> + Clone,
) -> Bytes {
    debug_assert!(parts.len() <= ENTRY_PARTS_MAX);
    let size =
        16 + parts.clone().map(|(_, part)| 16 + part.len().next_multiple_of(ALIGN)).sum::<usize>();
    let is_of_journeys = |part| people_section(part).is_some() || parcel::is_message(part);
    let version = if parts.clone().any(|(_, part)| profile::lets_pages_give_way(part)) {
        FORMAT_SHARES
    } else if parts.clone().any(|(_, part)| is_of_journeys(part)) {
        FORMAT_JOURNEYS
    } else if parts.clone().any(|(_, part)| profile::is_changes(part)) {
        FORMAT_PROFILES
    } else if parts.clone().any(|(_, part)| raw_section(part).is_some()) {
        FORMAT_RAW
    } else if parts.clone().any(|(request, _)| request != 0) {
        FORMAT_NUMBERED
    } else {
        VERSION_PLAIN
    };
    let mut out = begin(spare::take(16 + size), version, 1, log_time_ms);
    out.extend_from_slice(&(parts.len() as u32).to_le_bytes());
    out.extend_from_slice(&[0; 12]);
    for (request, part) in parts {
        out.extend_from_slice(&(part.len() as u32).to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&request.to_le_bytes());
        out.extend_from_slice(part);
        out.resize(out.len().next_multiple_of(ALIGN), 0);
    }
    spare::lend(out)
}

pub fn encode_tick(log_time_ms: i64) -> Bytes {
    Bytes::from_owner(header(VERSION_PLAIN, 2, log_time_ms, 0))
}

pub fn encode_configure(log_time_ms: i64, settings: &ShardSettings) -> Bytes {
    let json = serde_json::to_vec(settings).unwrap_or_default();
    let version = match settings.journeys {
        _ if settings.records_earliest => FORMAT_EARLIEST,
        _ if !settings.id_aging.is_always() => FORMAT_OUTAGES,
        _ if settings.last_by_value => FORMAT_LAST_BY_VALUE,
        Some(_) => FORMAT_JOURNEYS,
        None if settings.keeps_raw() => FORMAT_RAW,
        None => VERSION_PLAIN,
    };
    let mut out = header(version, 3, log_time_ms, json.len());
    out.extend_from_slice(&json);
    Bytes::from_owner(out)
}

/// Encodes a history entry. `contents` are the contents of its files, in order.
pub fn encode_history<B: AsRef<[u8]>>(
    log_time_ms: i64,
    entry: &HistoryEntry,
    contents: &[B],
) -> Bytes {
    debug_assert!(
        contents.iter().map(|content| content.as_ref().len() as u64).eq(entry
            .what
            .files()
            .iter()
            .map(|file| file.bytes))
    );
    let json = serde_json::to_vec(entry).unwrap_or_default();
    let size =
        ALIGN + json.len() + contents.iter().map(|content| content.as_ref().len()).sum::<usize>();
    let mut out = header(entry.what.format(), 4, log_time_ms, size);
    out.extend_from_slice(&(json.len() as u32).to_le_bytes());
    out.extend_from_slice(&[0; 12]);
    out.extend_from_slice(&json);
    contents.iter().for_each(|content| out.extend_from_slice(content.as_ref()));
    Bytes::from_owner(out)
}

/// Encodes a replay entry. `batch` is empty if it has none.
pub fn encode_replay(log_time_ms: i64, entry: &ReplayEntry, batch: &[u8]) -> Bytes {
    let json = serde_json::to_vec(entry).unwrap_or_default();
    let mut out = header(
        entry.format(),
        5,
        log_time_ms,
        ALIGN + json.len().next_multiple_of(ALIGN) + batch.len(),
    );
    out.extend_from_slice(&(json.len() as u32).to_le_bytes());
    out.extend_from_slice(&[0; 12]);
    out.extend_from_slice(&json);
    out.resize(out.len().next_multiple_of(ALIGN), 0);
    out.extend_from_slice(batch);
    Bytes::from_owner(out)
}

impl<'a> CommandView<'a> {
    /// Parses a command.
    ///
    /// # Errors
    /// See [`CommandError`]. The batches are not validated here, but by
    /// [`crate::event::batch::check`].
    pub fn parse(bytes: &'a [u8]) -> Result<Self, CommandError> {
        let short = |what: &str| CommandError::Layout(format!("{what} is cut off"));
        let (header, mut rest) = bytes.split_first_chunk::<16>().ok_or(CommandError::Magic)?;
        if header[..4] != MAGIC {
            return Err(CommandError::Magic);
        }
        let version = u16::from_le_bytes([header[4], header[5]]);
        if !(VERSION_MIN..=FORMAT).contains(&version) {
            return Err(CommandError::Version(version));
        }
        let mut log_time = [0; 8];
        log_time.copy_from_slice(&header[8..]);
        let body = match u16::from_le_bytes([header[6], header[7]]) {
            1 => {
                let count = take_head(&mut rest).ok_or_else(|| short("the part count"))?.0 as usize;
                if count > ENTRY_PARTS_MAX {
                    return Err(CommandError::Layout(format!(
                        "{count} parts, at most {ENTRY_PARTS_MAX}"
                    )));
                }
                let mut parts = Vec::with_capacity(count);
                for _ in 0..count {
                    let (length, request) =
                        take_head(&mut rest).ok_or_else(|| short("a part's length"))?;
                    let length = length as usize;
                    let (batch, _) =
                        rest.split_at_checked(length).ok_or_else(|| short("a part"))?;
                    parts.push(PartView { request, batch });
                    rest = rest
                        .get(length.next_multiple_of(ALIGN)..)
                        .ok_or_else(|| short("a part's padding"))?;
                }
                CommandBody::Batches(parts)
            }
            2 => CommandBody::Tick,
            3 => CommandBody::Configure(
                serde_json::from_slice(rest)
                    .map_err(|e| CommandError::Layout(format!("settings: {e}")))?,
            ),
            4 => {
                let length = take_head(&mut rest)
                    .ok_or_else(|| short("the length of an entry about history"))?
                    .0 as usize;
                let (json, contents) =
                    rest.split_at_checked(length).ok_or_else(|| short("an entry about history"))?;
                CommandBody::History(history(json, contents)?, contents)
            }
            5 => {
                let length = take_head(&mut rest)
                    .ok_or_else(|| short("the length of an entry about a replay"))?
                    .0 as usize;
                let json = rest.get(..length).ok_or_else(|| short("an entry about a replay"))?;
                let entry = serde_json::from_slice(json)
                    .map_err(|e| CommandError::Layout(format!("replay: {e}")))?;
                CommandBody::Replay(
                    entry,
                    rest.get(length.next_multiple_of(ALIGN)..)
                        .ok_or_else(|| short("the padding of a replay"))?,
                )
            }
            other => return Err(CommandError::Layout(format!("kind {other}"))),
        };
        Ok(Self { log_time_ms: i64::from_le_bytes(log_time), body })
    }
}

fn history(json: &[u8], contents: &[u8]) -> Result<HistoryEntry, CommandError> {
    let entry: HistoryEntry =
        serde_json::from_slice(json).map_err(|e| CommandError::Layout(format!("history: {e}")))?;
    if let Move::Leave { blocks, .. } = &entry.what
        && blocks.len() > LEAVING_PARTITIONS_MAX
    {
        return Err(CommandError::Layout(format!(
            "{} partitions leave, at most {LEAVING_PARTITIONS_MAX}",
            blocks.len()
        )));
    }
    let bytes = entry.what.files().iter().try_fold(0u64, |sum, file| sum.checked_add(file.bytes));
    if bytes != Some(contents.len() as u64) {
        return Err(CommandError::Layout(
            "the files of an entry about history do not make its length".to_owned(),
        ));
    }
    Ok(entry)
}

/// Consumes a 16-byte header, and returns the `u32` at its start and the `u64` at its end.
fn take_head(rest: &mut &[u8]) -> Option<(u32, u64)> {
    let (head, tail) = rest.split_first_chunk::<16>()?;
    *rest = tail;
    let mut request = [0; 8];
    request.copy_from_slice(&head[8..]);
    Some((u32::from_le_bytes([head[0], head[1], head[2], head[3]]), u64::from_le_bytes(request)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::HistoryFile;
    use crate::time::Grain;

    #[test]
    fn parts_are_decoded_aligned_and_complete() {
        let parts: [&[u8]; 3] = [b"one", &[7; 40], b""];
        let bytes = encode_batches(-5, &parts);
        let view = CommandView::parse(&bytes).expect("own encoding");
        assert_eq!(view.log_time_ms, -5);
        let CommandBody::Batches(read) = view.body else { panic!("batches") };
        assert_eq!(read, parts.map(|batch| PartView { request: 0, batch }));
        assert!(read.iter().all(|p| (p.batch.as_ptr() as usize).is_multiple_of(ALIGN)));
        assert_eq!(bytes[4..6], [2, 0], "a build that knows no requests can read it");
        let numbered = [(u64::MAX - 3, parts[0]), (0, parts[1])];
        let bytes = encode_requests(-5, &numbered);
        let CommandBody::Batches(read) = CommandView::parse(&bytes).expect("own encoding").body
        else {
            panic!("batches")
        };
        assert_eq!(read, numbered.map(|(request, batch)| PartView { request, batch }));
        assert_eq!(
            bytes[4..6],
            [3, 0],
            "one that does not must not count a second attempt's events as duplicates"
        );
        let with_profiles = encode_batches(
            -5,
            &[profile::ChangesBuilder::new("default", 0).finish(), b"one".to_vec()],
        );
        assert_eq!(
            with_profiles[4..6],
            [10, 0],
            "one that knows no profiles would refuse them, and others would not"
        );
    }

    #[test]
    fn truncated_or_foreign_commands_are_refused() {
        let bytes = encode_batches(1, &[[9u8; 33]]);
        for cut in 0..bytes.len() {
            assert!(CommandView::parse(&bytes[..cut]).is_err(), "cut at {cut}");
        }
        let mut newer = bytes.to_vec();
        newer[4] = FORMAT as u8 + 1;
        assert_eq!(CommandView::parse(&newer), Err(CommandError::Version(FORMAT + 1)));
    }

    #[test]
    fn a_history_entry_carries_its_files() {
        let file = |name: &str, bytes| HistoryFile {
            tenant: "default".into(),
            grain: Grain::Hour,
            from_ms: 0,
            to_ms: 1,
            name: name.into(),
            bytes,
            sha256: String::new(),
            windows: 1,
            events: 1,
            merges: 0,
            arrived_ms: None,
        };
        let what = Move::Leave {
            grain: Grain::Hour,
            blocks: Vec::new(),
            files: vec![file("a", 3), file("b", 2)],
        };
        let entry = HistoryEntry { number: 7, what };
        let bytes = encode_history(5, &entry, &[&b"one"[..], b"tw"]);
        let view = CommandView::parse(&bytes).expect("own encoding");
        assert_eq!(view.body, CommandBody::History(entry, b"onetw"));
        assert_eq!(bytes[4..6], [6, 0], "a build that knows no files must not pass it over");
        for cut in 0..bytes.len() {
            assert!(CommandView::parse(&bytes[..cut]).is_err(), "cut at {cut}");
        }
    }

    #[test]
    fn a_replay_entry_carries_its_batch_aligned() {
        use crate::replay::{ReplayEntry, ReplayStep};

        let entry = ReplayEntry { attempt: u64::MAX, step: ReplayStep::Count { piece: 3 } };
        for batch in [&b""[..], &[9; 40]] {
            let bytes = encode_replay(5, &entry, batch);
            let CommandBody::Replay(read, behind) =
                CommandView::parse(&bytes).expect("own encoding").body
            else {
                panic!("a replay")
            };
            assert_eq!((&read, behind, bytes[4..6].to_vec()), (&entry, batch, vec![13, 0]));
            assert!((behind.as_ptr() as usize).is_multiple_of(ALIGN));
            for cut in 0..bytes.len() - batch.len() {
                assert!(CommandView::parse(&bytes[..cut]).is_err(), "cut at {cut}");
            }
        }
    }

    #[test]
    fn settings_of_version_1_have_no_cardinality_budget() {
        let json = br#"{"lateness_ms":1,"dedup_horizon_ms":2,"retention_minute_ms":null,"retention_hour_ms":null,"retention_day_ms":3,
            "definitions_version":4,"definitions":[]}"#;
        let mut bytes = b"TMCM\x01\x00\x03\x00".to_vec();
        bytes.extend_from_slice(&7i64.to_le_bytes());
        bytes.extend_from_slice(json);
        let view = CommandView::parse(&bytes).expect("an old entry");
        let CommandBody::Configure(settings) = view.body else { panic!("settings") };
        assert_eq!(
            (settings.retention_day_ms, settings.definitions_version, &settings.cardinality),
            (Some(3), 4, &None)
        );
        let again = encode_configure(7, &settings);
        assert_eq!(
            CommandView::parse(&again).expect("own encoding").body,
            CommandBody::Configure(settings)
        );
    }
}
