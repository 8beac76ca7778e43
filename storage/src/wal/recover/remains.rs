//! Reads all that is intact in a damaged log, without changing it. Opening a log gives up on a
//! group at its first damaged record, although a snapshot may make that record unnecessary.

use std::collections::BTreeMap;
use std::path::Path;

use super::{Item, MISSING, items_of, torn_at, without_ahead};
use crate::StorageError;
use crate::disk::Disk;
use crate::disk::rescue::Rescued;
use crate::wal::LogEntry;
use crate::wal::format::{Kind, NO_INDEX, RECORD_HEADER_BYTES, RecordHead};
use crate::wal::segment::checkpoint::{self, GroupCheckpoint};
use crate::wal::segment::{self, newest};

/// What is left of a log. Its entries refer to the files, which must not change meanwhile.
#[derive(Debug, Default)]
pub struct LogRemains {
    groups: BTreeMap<u16, Group>,
    /// The first damage of each file, for operators.
    pub damage: Vec<String>,
}

#[derive(Debug, Default)]
struct Group {
    entries: BTreeMap<u64, LogEntry>,
    /// The index after the last entry that was written. `None` if that may be in a damaged area.
    end: Option<u64>,
    purged: Option<u64>,
    sequence: u32,
    is_stopped: bool,
    /// Whether unknown records are lost, which may have replaced some of the entries.
    has_gap: bool,
}

impl LogRemains {
    /// Reads the log in `dir`, which may be missing.
    ///
    /// # Errors
    /// A file cannot be opened, or has a format version that this build does not know. A bad sector
    /// is damage like any other.
    pub fn read(disk: &dyn Disk, dir: &Path) -> Result<Self, StorageError> {
        let names = match disk.list(dir) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
            names => names.map_err(|e| StorageError::io("list", dir, e))?,
        };
        let (numbers, mut remains) = (segment::numbers(&names), Self::default());
        for (nth, &number) in numbers.iter().enumerate() {
            let next = numbers.get(nth + 1);
            remains.read_segment(disk, &segment::path(dir, number), number, next.is_none())?;
            if next.is_some_and(|next| next - number > 1) {
                remains.lack(&segment::path(dir, number + 1));
            }
        }
        if numbers.is_empty() {
            remains.damage.push(format!("the log in {} is gone", dir.display()));
        } else if let Some(path) = newest::missing(dir, &names) {
            remains.lack(&path);
        }
        Ok(remains)
    }

    /// The entries of a group from index `first` up to the first one that is lost, and whether they
    /// are known to reach the end of its log.
    pub fn entries(&self, group: u16, first: u64) -> (Vec<LogEntry>, bool) {
        let Some(group) = self.groups.get(&group) else { return (Vec::new(), false) };
        let entries = Vec::from_iter((first..).map_while(|at| group.entries.get(&at).cloned()));
        // A log that ends before `first` is older than the snapshot.
        let is_whole = group.end == Some(first + entries.len() as u64);
        (entries, is_whole)
    }

    /// All intact entries of a group from index `first` on, whether or not some between are lost.
    pub fn scattered_entries(&self, group: u16, first: u64) -> impl Iterator<Item = &LogEntry> {
        let group = self.groups.get(&group).into_iter();
        group.flat_map(move |group| group.entries.range(first..).map(|(_, entry)| entry))
    }

    /// The last entry of a group that some snapshot is known to have included.
    pub fn purged(&self, group: u16) -> Option<u64> {
        self.groups.get(&group)?.purged
    }

    /// Whether no damage was found, and no group was stopped when the log was last opened.
    pub fn is_intact(&self) -> bool {
        self.damage.is_empty() && self.groups.values().all(|group| !group.is_stopped)
    }

    fn lack(&mut self, path: &Path) {
        self.damage.push(StorageError::damaged(path, 0, MISSING).to_string());
        self.forget_ends();
    }

    fn forget_ends(&mut self) {
        self.groups.values_mut().for_each(|group| (group.end, group.has_gap) = (None, true));
    }

    fn read_segment(
        &mut self,
        disk: &dyn Disk,
        path: &Path,
        number: u64,
        is_last: bool,
    ) -> Result<(), StorageError> {
        let file = Rescued::read(disk, path).map_err(|e| StorageError::io("read", path, e))?;
        let bytes = &file.bytes;
        let mut items = items_of(bytes, number, path)?;
        if is_last {
            drop_unwritten(&file, &mut items);
        }
        let mut damage = None;
        for item in items {
            match item {
                Item::Record(_, record) if record.head.kind == Kind::Checkpoint => {
                    for said in checkpoint::parse(record.body).unwrap_or_default() {
                        self.groups.entry(said.group).or_default().check(&said);
                    }
                }
                Item::Record(_, record) => {
                    let (meta, body) = (bytes.slice_ref(record.meta), bytes.slice_ref(record.body));
                    let entry = LogEntry { index: record.head.index, meta, body };
                    let group = self.groups.entry(record.head.group).or_default();
                    group.apply(&record.head, Some(entry));
                }
                Item::Bad { offset, detail, head } => {
                    damage.get_or_insert((offset as u64, detail));
                    match head.filter(|head| head.kind != Kind::Checkpoint) {
                        Some(head) => self.groups.entry(head.group).or_default().apply(&head, None),
                        None => self.forget_ends(),
                    }
                }
            }
        }
        let mut damage = damage.map(|(at, why)| StorageError::damaged(path, at, why));
        if let Some(first) = file.unreadable.first() {
            let bytes: usize = file.unreadable.iter().map(ExactSizeIterator::len).sum();
            let why = format!("the disk cannot read {bytes} of its bytes (Input/output error)");
            damage = Some(StorageError::damaged(path, first.start as u64, why));
        }
        self.damage.extend(damage.map(|damage| damage.to_string()));
        Ok(())
    }
}

/// Removes the zeroes and the torn write at the end of the last segment. Bytes that could not be
/// read look just like those, but may have been acknowledged, so they stay as damage.
fn drop_unwritten(file: &Rescued, items: &mut Vec<Item<'_>>) {
    let end = match items.last() {
        Some(&Item::Bad { offset, .. }) if file.has(offset..offset + RECORD_HEADER_BYTES) => {
            without_ahead(&file.bytes, items)
        }
        _ => file.bytes.len(),
    };
    if let Some((nth, _)) = torn_at(items).filter(|(_, offset)| file.has(*offset..end)) {
        items.truncate(nth);
    }
}

impl Group {
    /// Applies a record. `entry` is `None` if only its header is intact.
    fn apply(&mut self, head: &RecordHead, entry: Option<LogEntry>) {
        let (index, after) = (head.index, head.index.saturating_add(1));
        self.sequence = head.sequence;
        let keeps_originals = head.is_carried() && !self.has_gap;
        match head.kind {
            // Carrying changes no entry, so the originals stay in case their copies are damaged.
            Kind::Truncate if keeps_originals => {}
            Kind::Append => {
                if !keeps_originals {
                    self.end_at(index);
                }
                self.entries.extend(entry.map(|entry| (index, entry)));
                self.end = Some(after);
            }
            Kind::Truncate => self.end_at(index),
            Kind::Purge if index == NO_INDEX => {
                self.end_at(0);
                self.purged = None;
            }
            Kind::Purge => {
                self.purged = Some(index);
                self.entries = self.entries.split_off(&after);
                self.end = self.end.map(|end| end.max(after));
            }
            Kind::Vote | Kind::Meta | Kind::Checkpoint => {}
        }
    }

    fn check(&mut self, said: &GroupCheckpoint) {
        self.is_stopped = said.damaged;
        if !said.damaged {
            self.purged = said.purged.as_ref().map(|mark| mark.0);
            let last = said.live.map(|live| live.1).or(self.purged);
            self.end_at(last.map_or(0, |last| last.saturating_add(1)));
            self.sequence = said.sequence;
        } else if !said.is_end_known || said.sequence != self.sequence {
            // The checkpoint of a stopped group knows no more than how many records it had.
            self.end = None;
        }
    }

    fn end_at(&mut self, index: u64) {
        self.entries.split_off(&index);
        self.end = Some(index);
    }
}
