//! Gives a fixed view of the raw events that are not in Parquet files yet. They are copied from it
//! into the tables that other programs read, which must have everything that is in a shard.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use tallymesh_protocol::key::KeyView;
use tallymesh_protocol::replay::deleted::Numbers;
use tallymesh_protocol::time::HOUR_MS;

use super::RawStore;
use super::file::RawFile;
use super::leaving::{Each, parts_within};
use super::own_retention::OwnRaw;
use super::part::RawPart;
use crate::checksum;
use crate::windows::{Piece, ScanStopped};

/// Number of events in a piece, the unit in which events are exported. A piece is a range of event
/// numbers rather than a file, so that its copies stay valid although snapshots keep moving events
/// to other files.
const PIECE_EVENTS: u64 = 4_096;

/// The raw events as they were at one moment. The shard can continue while they are read.
pub struct HeldRaw {
    recent: VecDeque<Arc<RawPart>>,
    files: Vec<Arc<RawFile>>,
    bytes: u64,
    began_ms: Option<i64>,
    first: u64,
    next: u64,
    gone_ms: i64,
    own: OwnRaw,
    taken: Arc<Numbers>,
}

impl RawStore {
    pub fn held(&self) -> HeldRaw {
        HeldRaw {
            recent: self.recent.clone(),
            files: self.files.clone(),
            bytes: self.stats().bytes,
            began_ms: self.began_ms,
            first: self.first,
            next: self.next,
            gone_ms: self.gone_ms.unwrap_or(i64::MIN),
            own: self.own.clone(),
            taken: self.taken.clone(),
        }
    }
}

fn overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start < other.end && other.start < one.end
}

impl HeldRaw {
    /// Returns the range of event numbers in this view.
    fn numbers(&self) -> Range<u64> {
        let first = self
            .files
            .first()
            .map(|file| file.entry.first)
            .or(self.recent.front().map(|part| part.first));
        first.unwrap_or(self.next).max(self.first).min(self.next)..self.next
    }

    /// A checksum that changes whenever the events in a range do. While events expire, it changes
    /// only once an hour.
    fn id_of(&self, numbers: &Range<u64>) -> u64 {
        let files =
            &self.files[self.files.partition_point(|file| file.entry.end <= numbers.start)..];
        let marks =
            files.iter().take_while(|file| file.entry.first < numbers.end).flat_map(|file| {
                let gone_hours =
                    self.gone_ms.saturating_sub(file.entry.arrived_from_ms).max(0) / HOUR_MS;
                [gone_hours as u64].into_iter().chain(self.own.mark_of(&file.entry))
            });
        // As long as nothing has expired, the checksum must not depend on which files the events
        // are in.
        let marks = marks.filter(|mark| *mark > 0);
        // Numbers of events that have left may be released, which could offset a new deletion.
        let taken = self.taken.within(numbers.start.max(self.first).min(numbers.end), numbers.end);
        let taken = Some(taken).filter(|taken| *taken > 0);
        let began = self.began_ms.unwrap_or_default() as u64;
        checksum::of(
            [began, numbers.start.max(self.numbers().start), numbers.end]
                .into_iter()
                .chain(marks)
                .chain(taken),
        )
    }

    /// Iterates over the complete pieces (fixed-size ranges of events), each with its range of
    /// event numbers.
    fn numbered(&self) -> impl Iterator<Item = (Range<u64>, Piece)> {
        let here = self.numbers();
        let bytes = self.bytes * PIECE_EVENTS / (here.end - here.start).max(1);
        (here.start / PIECE_EVENTS..here.end / PIECE_EVENTS).map(move |at| {
            let numbers = at * PIECE_EVENTS..(at + 1) * PIECE_EVENTS;
            let id = self.id_of(&numbers);
            (numbers, Piece { id, bytes })
        })
    }

    /// Returns the complete pieces (fixed-size ranges of events), oldest first. No more events are
    /// added to them.
    pub fn pieces(&self) -> Vec<Piece> {
        self.numbered().map(|(_, piece)| piece).collect()
    }

    /// Returns the numbers of the newest events, which are not yet enough to fill a piece of
    /// `PIECE_EVENTS` events.
    fn rest(&self) -> Range<u64> {
        self.next / PIECE_EVENTS * PIECE_EVENTS..self.next
    }

    /// Returns a value that changes whenever the events that are not in a piece change.
    pub fn rest_mark(&self) -> u64 {
        self.id_of(&self.rest())
    }

    /// Passes the events of these pieces to `each`, or with `None` the events that are not in a
    /// piece yet.
    ///
    /// # Errors
    /// Errors of `each`, or [`ScanStopped::History`] if a file is damaged.
    pub fn read(&self, pieces: Option<&BTreeSet<u64>>, each: Each<'_>) -> Result<(), ScanStopped> {
        let mut wanted: Vec<Range<u64>> = Vec::new();
        match pieces {
            Some(pieces) => {
                for (numbers, _) in self.numbered().filter(|(_, piece)| pieces.contains(&piece.id))
                {
                    match wanted.last_mut().filter(|last| last.end == numbers.start) {
                        Some(last) => last.end = numbers.end,
                        None => wanted.push(numbers),
                    }
                }
            }
            None => wanted.push(self.rest()),
        }
        let is_wanted = |numbers: &Range<u64>| wanted.iter().any(|wanted| overlap(wanted, numbers));
        let mut read = |part: &RawPart| {
            let numbers = part.first..part.end();
            if part.arrived_ms < self.gone_ms || numbers.end <= self.first || !is_wanted(&numbers) {
                return Ok(());
            }
            let is_whole = wanted
                .iter()
                .any(|wanted| wanted.start <= numbers.start && numbers.end <= wanted.end);
            let mut is_kept = |key: &KeyView<'_>| !self.own.has_key_gone(key, part.arrived_ms);
            part.read(&mut is_kept, &mut |key, event| {
                // Events below `first` are in history files or deleted.
                let is_out = event.number < self.first || self.taken.has(event.number);
                if is_out || !(is_whole || is_wanted(&(event.number..event.number + 1))) {
                    Ok(())
                } else {
                    each(key, event)
                }
            })
            .map(drop)
        };
        let files = self.files.iter().filter(|file| is_wanted(&(file.entry.first..file.entry.end)));
        files.into_iter().try_for_each(|file| parts_within(file, &is_wanted, &mut read))?;
        self.recent.iter().try_for_each(|part| read(part))
    }
}
