//! Access to the log of one replica, without its [`LogStore`](crate::raft::LogStore).

use std::ops::Range;

use bytes::Bytes;
use tallymesh_protocol::hash::ShardId;
use tallymesh_storage::StorageError;
use tallymesh_storage::wal::Wal;

use super::codec;
use crate::raft::LogId;

/// Maximum size of the entries that are read at a time, in bytes.
const PAGE_BYTES_MAX: usize = 4 << 20;

/// Reads the current log of one group, regardless of which store writes it. Cheap to clone.
#[derive(Clone)]
pub struct LogEnd {
    wal: Wal,
    shard: ShardId,
}

impl LogEnd {
    pub fn new(wal: &Wal, shard: ShardId) -> Self {
        Self { wal: wal.clone(), shard }
    }

    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Returns the id of the replica's last entry, even if a snapshot has replaced that entry.
    ///
    /// # Errors
    /// Fails if the log cannot be read.
    pub fn last(&self) -> Result<Option<LogId>, StorageError> {
        let state = self.wal.state(self.shard.0)?;
        let purged =
            state.purged.map(|(index, meta)| codec::decode_log_id(index, &meta)).transpose()?;
        let Some((_, last)) = state.entries else { return Ok(purged) };
        let entries = self.wal.read(self.shard.0, last..last + 1)?;
        let last = entries
            .first()
            .map(|entry| codec::decode_log_id(entry.index, &entry.meta))
            .transpose()?;
        Ok(last.max(purged))
    }

    /// If the log ends before `last`, returns the index of its first entry of a later term.
    ///
    /// # Errors
    /// Fails if the log cannot be read.
    pub(in crate::raft) fn first_of_later_term(
        &self,
        last: LogId,
    ) -> Result<Option<u64>, StorageError> {
        let entries = self.wal.state(self.shard.0)?.entries;
        let Some((first, end)) = entries.filter(|(_, end)| *end < last.index) else {
            return Ok(None);
        };
        let mut found = None;
        for index in (first..=end).rev() {
            match self.wal.read(self.shard.0, index..index + 1)?.first() {
                Some(entry) if codec::decode_log_id(index, &entry.meta)? > last => {
                    found = Some(index)
                }
                _ => break,
            }
        }
        Ok(found)
    }

    /// See [`Wal::mark_saved`].
    pub fn mark_saved(&self, upto: u64) {
        self.wal.mark_saved(self.shard.0, upto);
    }

    /// See [`tallymesh_storage::wal::GroupStats::catch_up_bytes`].
    pub fn catch_up_bytes(&self) -> u64 {
        let groups = self.wal.stats().groups;
        groups.iter().find(|g| g.group == self.shard.0).map_or(0, |g| g.catch_up_bytes)
    }

    /// Reads the first entries of a range from disk, even if they are cached, and returns their
    /// commands. Raft's internal entries have an empty command.
    ///
    /// # Errors
    /// Fails if the log cannot be read.
    pub fn read_back(&self, range: Range<u64>) -> Result<Vec<(u64, Bytes)>, StorageError> {
        let entries = self.wal.read_back(self.shard.0, range, PAGE_BYTES_MAX)?;
        entries.into_iter().map(codec::decode_command).collect()
    }

    /// Checks that the log can continue after a snapshot that ends with `last`.
    ///
    /// # Errors
    /// [`StorageError::Invalid`] if the log begins later or has a different entry at that index.
    /// Also fails if the log cannot be read.
    pub fn check_follows(&self, last: LogId) -> Result<(), StorageError> {
        let purged = self.wal.state(self.shard.0)?.purged.map_or(0, |(index, _)| index);
        if last.index < purged {
            return Err(StorageError::Invalid(format!(
                "the snapshot ends with {last}, and the log here begins after entry {purged}"
            )));
        }
        let entries = self.wal.read(self.shard.0, last.index..last.index + 1)?;
        match entries
            .first()
            .map(|entry| codec::decode_log_id(entry.index, &entry.meta))
            .transpose()?
        {
            Some(here) if here != last => Err(StorageError::Invalid(format!(
                "the snapshot ends with {last}, and the log here has {here} in its place"
            ))),
            // openraft would take such a log for the longer one, and keep it.
            None if self.last()?.is_some_and(|end| end.index < last.index && end > last) => {
                Err(StorageError::Invalid(format!(
                    "the snapshot ends with {last}, and the log here earlier, but in a later term"
                )))
            }
            _ => Ok(()),
        }
    }
}
