//! Finds out how far the snapshot and the remains of a damaged log take a group that has no other
//! replica, and writes that to a new log.

use std::collections::BTreeSet;

use openraft::EntryPayload;
use tallymesh_protocol::command::{CommandBody, CommandView};
use tallymesh_protocol::event::batch;
use tallymesh_protocol::hash::ShardId;
use tallymesh_storage::StorageError;
use tallymesh_storage::files::ShardFiles;
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::wal::{LogEntry, LogRemains, Wal};

use super::rebuild::enter_term;
use crate::local::LocalOptions;
use crate::local::open::last_entry_of;
use crate::raft::log::codec;
use crate::raft::log::tombstone::synced;
use crate::raft::{Entry, LogId};

/// Size of the entries that are written with one sync, in bytes. A single entry may be larger.
const WRITE_BYTES_MAX: usize = 8 << 20;

/// The entries of a group that follow its snapshot without a gap. Later ones are of no use, because
/// an entry may depend on any earlier one.
#[derive(Debug, Default)]
pub struct SalvagedLog {
    snapshot: Option<LogId>,
    entries: Vec<LogEntry>,
    /// Whether the group is known to have had no further entries.
    pub is_whole: bool,
}

impl SalvagedLog {
    /// Takes the entries after a snapshot that ends with `snapshot`.
    pub fn new(remains: &LogRemains, group: ShardId, snapshot: Option<LogId>) -> Self {
        let (entries, is_whole) = remains.entries(group.0, snapshot.map_or(0, |id| id.index + 1));
        Self { snapshot, entries, is_whole }
    }

    pub fn entries(&self) -> impl Iterator<Item = Result<Entry, StorageError>> {
        self.entries.iter().cloned().map(codec::decode_entry)
    }

    /// Writes the entries to a log that has nothing of this group yet.
    ///
    /// # Errors
    /// A disk error.
    pub async fn write(&self, wal: &Wal, group: ShardId) -> Result<(), StorageError> {
        if let Some(last) = &self.snapshot {
            synced(|done| wal.purge(group.0, last.index, codec::encode_log_id(last), done)).await?;
        }
        let last = self.entries.last().map(|last| codec::decode_log_id(last.index, &last.meta));
        if let Some(last) = last.transpose()?.or(self.snapshot) {
            enter_term(wal, group, last.leader_id.term).await?;
        }
        let largest = self.entries.iter().map(|entry| entry.body.len()).fold(1, usize::max);
        for entries in self.entries.chunks(WRITE_BYTES_MAX.div_ceil(largest)) {
            synced(|done| wal.append(group.0, entries.to_vec(), done)).await?;
        }
        Ok(())
    }
}

/// What can be saved of a shard.
#[derive(Debug)]
pub struct SalvagedShard {
    pub log: SalvagedLog,
    /// Number of events that it has counted then.
    pub events: u64,
    /// The log time up to which it is complete, in UTC milliseconds. `None` if it has nothing.
    pub as_of_ms: Option<i64>,
    /// The earliest time that the events it lacks are known or likely to have, in UTC milliseconds.
    pub dated_from_ms: Option<i64>,
    /// Why its snapshot is of no use, if so.
    pub damage: Option<String>,
    /// The files that it does not use then. They may be the last copy of what is lost, and the next
    /// start would delete them.
    pub unused: BTreeSet<String>,
}

impl SalvagedShard {
    /// Loads a shard into memory and applies what is left of its log.
    ///
    /// # Errors
    /// Any failure but damage, such as a missing permission, which is no reason to give up a shard.
    pub fn find(
        options: &LocalOptions,
        remains: &LogRemains,
        shard: ShardId,
    ) -> Result<Self, StorageError> {
        let files = ShardFiles::open(options.disk.clone(), options.shard_dir(shard))?;
        let names = options.disk.list(files.dir());
        let mut unused =
            BTreeSet::from_iter(names.map_err(|e| StorageError::io("list", files.dir(), e))?);
        let load = |manifest: &[u8]| -> Result<_, StorageError> {
            let state = ShardState::peek(&files, manifest, options.shard_options())?;
            for file in ShardState::files_of(&files, manifest)? {
                unused.remove(&file.name);
            }
            unused.retain(|name| !files.manifest_path().ends_with(name));
            Ok((state, last_entry_of(&files, manifest)?))
        };
        let saved = files.read_manifest().and_then(|found| found.as_deref().map(load).transpose());
        let (saved, mut damage) = match saved {
            Err(error) if error.is_damage() => (None, Some(error.to_string())),
            saved => (saved?, None),
        };
        let (mut state, last) =
            saved.unwrap_or_else(|| (ShardState::new(options.shard_options()), None));
        let log = SalvagedLog::new(remains, shard, last);
        // A young shard has no snapshot yet: it has no files, and its log has all from the start.
        if last.is_none() && !log.is_whole && (!unused.is_empty() || log.entries.is_empty()) {
            damage
                .get_or_insert_with(|| format!("there is no {}", files.manifest_path().display()));
        }
        for entry in log.entries() {
            let Entry { log_id, payload } = entry?;
            if let EntryPayload::Normal(command) = payload {
                let applied = state.apply_entry(log_id.index, &command.0);
                applied.map_err(|e| StorageError::Invalid(format!("shard {shard}: {e}")))?;
            }
        }
        let as_of_ms = Some(state.log_time_ms()).filter(|time_ms| *time_ms > 0);
        let next = last.map_or(0, |id| id.index + 1) + log.entries.len() as u64;
        let dropped = remains.scattered_entries(shard.0, next).filter_map(earliest_event_ms);
        let dated_from_ms = dropped.chain(state.late_from_ms()).min().filter(|_| !log.is_whole);
        Ok(Self { log, events: state.counters().events, as_of_ms, dated_from_ms, damage, unused })
    }
}

/// The time of the earliest event in an entry, if it has events.
fn earliest_event_ms(entry: &LogEntry) -> Option<i64> {
    let EntryPayload::Normal(command) = codec::decode_entry(entry.clone()).ok()?.payload else {
        return None;
    };
    let CommandBody::Batches(parts) = CommandView::parse(&command.0).ok()?.body else {
        return None;
    };
    let batches = parts.iter().filter_map(|part| batch::check_but_keys(part.batch).ok());
    batches.flat_map(|batch| batch.times.iter().map(|time_ms| time_ms.to_native())).min()
}
