//! Opens a log: reads the segments, distinguishes torn writes from damage, rebuilds the state of
//! the groups, and starts a new segment.

pub(super) mod remains;
mod replay;

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tallymesh_protocol::limits::SHARDS_MAX;

use super::format::{
    self, ALIGN, BadSegmentHeader, Kind, NO_GROUP, Place, RECORD_HEADER_BYTES, Record, RecordHead,
    SEGMENT_HEADER_BYTES, VERSION,
};
use super::on_disk::GroupOnDisk;
use super::segment::{checkpoint, newest};
use super::shared::Shared;
use super::shared::index::GroupIndex;
use super::writer::{ClosedSegment, WalWriter, WriterParts};
use super::{Damage, Opened, Wal, WalOptions, segment};
use crate::StorageError;
use crate::clock::Clock;
use crate::disk::{Disk, replace_file, temporary_name};
use replay::Replay;

const MISSING: &str = "this segment is missing";

/// Report of what was found when a log was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovered {
    pub segments: u64,
    /// Number of records, without checkpoints.
    pub records: u64,
    pub bytes: u64,
    /// Groups with any record, ascending.
    pub groups: Vec<u16>,
    /// A write that was not completed because of a power cut or kill. It was never acknowledged.
    pub torn: Option<TornTail>,
    /// Damage, including damage that does not affect any group.
    pub damage: Vec<Damage>,
}

/// An incomplete write that was cut off the last segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    pub path: PathBuf,
    pub offset: u64,
    /// Number of bytes removed.
    pub bytes: u64,
}

enum Item<'a> {
    Record(Place, Record<'a>),
    Bad { offset: usize, detail: &'static str, head: Option<RecordHead> },
}

/// The recovered state from which a log continues.
struct Found {
    index: BTreeMap<u16, GroupIndex>,
    on_disk: BTreeMap<u16, GroupOnDisk>,
    closed: VecDeque<ClosedSegment>,
    /// Number of the next segment.
    number: u64,
    recovered: Recovered,
}

pub(super) fn open(
    disk: Arc<dyn Disk>,
    clock: Arc<dyn Clock>,
    dir: &Path,
    options: WalOptions,
) -> Result<Opened, StorageError> {
    let Found { index, on_disk: groups, closed, number, recovered } = read(&disk, dir)?;
    let shared = Arc::new(Shared::new(disk.clone(), dir.to_owned(), options.clone(), index));
    let parts = WriterParts {
        shared: shared.clone(),
        disk,
        clock,
        dir: dir.to_owned(),
        options,
        groups,
        closed,
        number,
    };
    Ok(Opened { wal: Wal { shared }, writer: WalWriter::new(parts)?, recovered })
}

/// Like [`open`], for a log whose writer panicked. Existing handles continue to work with the new
/// writer.
pub(super) fn open_again(
    shared: &Arc<Shared>,
    clock: Arc<dyn Clock>,
) -> Result<WalWriter, StorageError> {
    if !shared.is_lost() {
        return Err(StorageError::Invalid("the writer of the log is still running".to_owned()));
    }
    let (disk, dir, options) = shared.place();
    let Found { index, on_disk: groups, closed, number, .. } = read(&disk, &dir)?;
    shared.take_over(index);
    let writer = WalWriter::new(WriterParts {
        shared: shared.clone(),
        disk,
        clock,
        dir,
        options,
        groups,
        closed,
        number,
    })?;
    shared.go_on();
    Ok(writer)
}

fn read(disk: &Arc<dyn Disk>, dir: &Path) -> Result<Found, StorageError> {
    disk.create_dir_all(dir).map_err(|e| StorageError::io("make", dir, e))?;
    let names = disk.list(dir).map_err(|e| StorageError::io("list", dir, e))?;
    if let Some(path) = newest::missing(dir, &names) {
        // Any group may have had records there, and a new segment would take its name.
        return Err(StorageError::damaged(path, 0, MISSING));
    }
    for name in names.iter().filter(|name| segment::is_temporary(name)) {
        let path = dir.join(name);
        disk.remove(&path).map_err(|e| StorageError::io("remove", &path, e))?;
    }
    let numbers = segment::numbers(&names);
    let mut recovered = Recovered::default();
    let mut replay = Reading { whole: Replay::new(numbers.first().copied()), behind: None };
    let mut closed = VecDeque::new();
    let mut previous = None;
    let mut has_records = false;
    for &number in &numbers {
        if let Some(missing) = previous.map(|p: u64| p + 1).filter(|&next| next != number) {
            replay.bad(missing, segment::path(dir, missing), 0, MISSING, None);
        }
        let is_last = Some(&number) == numbers.last();
        let before = recovered.records + replay.whole.damage_count();
        let starts_bare = closed.front().is_some_and(|first: &ClosedSegment| first.is_bare);
        closed.push_back(read_segment(
            disk.as_ref(),
            dir,
            Which { number, is_last, starts_bare },
            &mut replay,
            &mut recovered,
        )?);
        has_records = recovered.records + replay.whole.damage_count() > before;
        previous = Some(number);
    }
    let before_first =
        segment::path(dir, numbers.first().map_or(0, |first| first.saturating_sub(1)));
    let replayed = replay.whole.finish(before_first, replay.behind);
    recovered.segments = numbers.len() as u64;
    recovered.bytes = closed.iter().map(|segment| segment.bytes).sum();
    recovered.groups =
        replayed.on_disk.keys().copied().filter(|&group| group != NO_GROUP).collect();
    recovered.damage = replayed.damage;
    report(&recovered);

    let number = match closed.back() {
        // The segment contains nothing that the new checkpoint does not repeat. It is replaced, so
        // that restarts do not accumulate files.
        Some(last) if !has_records => {
            let last = last.number;
            closed.pop_back();
            last
        }
        last => last.map_or(1, |last| last.number + 1),
    };
    Ok(Found { index: replayed.index, on_disk: replayed.on_disk, closed, number, recovered })
}

/// Two interpretations of a log. `whole` reads it from the beginning. `behind` is the fallback if
/// the beginning has no valid checkpoint, and starts at the first segment that has one.
struct Reading {
    whole: Replay,
    behind: Option<Replay>,
}

impl Reading {
    fn bad(
        &mut self,
        segment: u64,
        path: PathBuf,
        offset: u64,
        detail: &str,
        head: Option<RecordHead>,
    ) {
        if let Some(behind) = &mut self.behind {
            behind.bad(segment, path.clone(), offset, detail, head);
        }
        self.whole.bad(segment, path, offset, detail, head);
    }

    fn record(&mut self, record: &Record<'_>, place: Place, path: &Path) {
        if let Some(behind) = &mut self.behind {
            behind.record(record, place, path);
        }
        self.whole.record(record, place, path);
    }
}

/// Position of a segment in the log.
struct Which {
    number: u64,
    is_last: bool,
    /// The first segment of the log has no valid checkpoint.
    starts_bare: bool,
}

/// Reads a segment and returns its length, excluding any torn write.
fn read_segment(
    disk: &dyn Disk,
    dir: &Path,
    Which { number, is_last, starts_bare }: Which,
    replay: &mut Reading,
    recovered: &mut Recovered,
) -> Result<ClosedSegment, StorageError> {
    let path = segment::path(dir, number);
    let bytes = disk.read(&path).map_err(|e| StorageError::io("read", &path, e))?;
    let mut items = items_of(&bytes, number, &path)?;
    let mut end = bytes.len();
    if is_last {
        end = without_ahead(&bytes, &mut items);
        let is_longer = end < bytes.len();
        if let Some((nth, offset)) = torn_at(&items) {
            items.truncate(nth);
            recovered.torn = Some(TornTail {
                path: path.clone(),
                offset: offset as u64,
                bytes: (end - offset) as u64,
            });
            end = offset;
        }
        if recovered.torn.is_some() || is_longer || !is_marked(&items) {
            // The data can be read, but it may not be on the disk: the last sync may not have
            // happened, or may have failed.
            replace_file(disk, &path, &bytes[..end])
                .map_err(|e| StorageError::io("rewrite", temporary_name(&path), e))?;
        }
    }
    let is_bare = !items.iter().any(is_first_checkpoint);
    if starts_bare && !is_bare && replay.behind.is_none() {
        replay.behind = Some(Replay::new(Some(number)));
    }
    for item in items {
        match item {
            Item::Record(place, record) => {
                recovered.records += u64::from(record.head.kind != Kind::Checkpoint);
                replay.record(&record, place, &path);
            }
            Item::Bad { offset, detail, head } => {
                replay.bad(number, path.clone(), offset as u64, detail, head)
            }
        }
    }
    Ok(ClosedSegment { number, bytes: end as u64, is_bare })
}

/// Returns the offset at which the content of the last segment ends, ignoring the preallocated
/// zeroes after the last record. Removes those zeroes from `items`.
fn without_ahead(bytes: &[u8], items: &mut Vec<Item<'_>>) -> usize {
    match items.last() {
        Some(&Item::Bad { offset, head: None, .. })
            if offset > SEGMENT_HEADER_BYTES && bytes[offset..].iter().all(|byte| *byte == 0) =>
        {
            items.pop();
            offset
        }
        _ => bytes.len(),
    }
}

/// Whether this is a checkpoint at the start of a segment that has the state of all groups. It has
/// none of a stopped group, which may have continued since.
fn is_first_checkpoint(item: &Item<'_>) -> bool {
    let Item::Record(place, record) = item else { return false };
    place.offset as usize == SEGMENT_HEADER_BYTES
        && record.head.kind == Kind::Checkpoint
        && checkpoint::parse(record.body).is_some_and(|all| all.iter().all(|group| !group.damaged))
}

/// The records and the damaged areas of a segment.
fn items_of<'a>(bytes: &'a [u8], segment: u64, path: &Path) -> Result<Vec<Item<'a>>, StorageError> {
    let mut items = match format::check_segment_header(bytes, segment) {
        Ok(()) => Vec::new(),
        Err(BadSegmentHeader::Damaged(detail)) => vec![Item::Bad { offset: 0, detail, head: None }],
        Err(BadSegmentHeader::Version(found)) => {
            return Err(StorageError::Version { path: path.to_owned(), found, known: VERSION });
        }
    };
    let mut offset = SEGMENT_HEADER_BYTES;
    while offset < bytes.len() {
        let place = Place { segment, offset: offset as u32 };
        match format::parse(&bytes[offset..], place) {
            Ok(record) => {
                offset += record.len;
                items.push(Item::Record(place, record));
            }
            Err(bad) => {
                let (head, claimed) = bad.known.unzip();
                items.push(Item::Bad { offset, detail: bad.detail, head });
                offset = claimed
                    .map(|len| offset + len)
                    .filter(|&next| next <= bytes.len())
                    .unwrap_or_else(|| next_record(bytes, segment, offset));
            }
        }
    }
    if bytes.len() <= SEGMENT_HEADER_BYTES && items.is_empty() {
        items.push(Item::Bad { offset, detail: "the segment has no checkpoint", head: None });
    }
    Ok(items)
}

/// Offset of the next record with an intact header, or the end.
fn next_record(bytes: &[u8], segment: u64, bad: usize) -> usize {
    let starts = |&offset: &usize| {
        let parsed = format::parse(&bytes[offset..], Place { segment, offset: offset as u32 });
        parsed.is_ok() || parsed.is_err_and(|bad| bad.known.is_some())
    };
    let last = bytes.len().saturating_sub(RECORD_HEADER_BYTES);
    (bad + ALIGN..=last).step_by(ALIGN).find(starts).unwrap_or(bytes.len())
}

/// Finds the first bad record that no later record marks as synced. Nothing from there on was
/// acknowledged.
fn torn_at(items: &[Item<'_>]) -> Option<(usize, usize)> {
    let mut torn = None;
    let mut synced = SEGMENT_HEADER_BYTES + 1;
    for (nth, item) in items.iter().enumerate().rev() {
        match item {
            Item::Record(_, record) => synced = synced.max(record.head.synced as usize),
            Item::Bad { offset, .. } if *offset >= synced => torn = Some((nth, *offset)),
            Item::Bad { .. } => break,
        }
    }
    torn
}

/// Whether the last record confirms that everything before it was synced.
fn is_marked(items: &[Item<'_>]) -> bool {
    matches!(
        items.last(),
        Some(Item::Record(place, record)) if record.head.kind == Kind::Checkpoint
            && record.head.synced == place.offset
    )
}

fn report(recovered: &Recovered) {
    if let Some(torn) = &recovered.torn {
        tracing::warn!(
            path = %torn.path.display(),
            offset = torn.offset,
            bytes = torn.bytes,
            "removed an unfinished write from the end of the log; it was never acknowledged"
        );
    }
    for damage in &recovered.damage {
        // The metadata group has a number beyond those of the shards.
        let (shards, metadata): (Vec<u16>, Vec<u16>) =
            damage.groups.iter().copied().partition(|group| usize::from(*group) < SHARDS_MAX);
        tracing::error!(
            path = %damage.path.display(),
            offset = damage.offset,
            error = damage.detail,
            ?shards,
            metadata = !metadata.is_empty(),
            maybe_others = damage.stops_unknown_groups,
            "the log is damaged: these shards are stopped on this node. Check the disk, and put \
             the file back if you have it. A single node can continue with `tallymesh salvage`; \
             see ops/damaged-files.md"
        );
    }
}
