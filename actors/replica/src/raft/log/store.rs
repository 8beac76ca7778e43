//! Log storage for one Raft group, in the write-ahead log that all groups of a node share.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, RaftLogReader};
use tallymesh_protocol::hash::ShardId;
use tallymesh_storage::wal::{Done, Wal};
use tallymesh_storage::{StorageError, fail_point};
use tokio::sync::{oneshot, watch};

use super::codec;
use super::end::LogEnd;
use super::tombstone::VoteThreshold;
use crate::raft::{Entry, LogId, ShardRaft, StopReason, Vote};

/// Limit for the entries of one replication message, in bytes. A single entry may be larger.
const REPLICATED_BYTES_MAX: usize = 1 << 20;

/// The index up to which a durable snapshot covers the log. Only entries up to it may be deleted.
#[derive(Clone, Debug)]
pub struct DurableIndex(watch::Receiver<Option<u64>>);

impl DurableIndex {
    pub fn new(initial: Option<u64>) -> (watch::Sender<Option<u64>>, Self) {
        let (sender, receiver) = watch::channel(initial);
        (sender, Self(receiver))
    }

    /// Waits for a snapshot up to `index`. Fails once the replica has stopped, because no snapshot
    /// will come.
    async fn reaches(&mut self, index: u64, stop: &StopReason) -> Result<(), StorageError> {
        let covers = |durable: Option<u64>| durable.is_some_and(|d| d >= index);
        let covered = self
            .0
            .wait_for(|durable| covers(*durable) || stop.is_set())
            .await
            .map(|durable| covers(*durable));
        match covered {
            Ok(true) => Ok(()),
            Ok(false) => Err(StorageError::Invalid(
                "the replica stopped before a snapshot covered the deleted entries".to_owned(),
            )),
            Err(_) => Err(StorageError::Invalid("the state machine is gone".to_owned())),
        }
    }
}

#[derive(Clone)]
pub struct LogStore {
    wal: Wal,
    shard: ShardId,
    durable: DurableIndex,
    stop: StopReason,
    vote_threshold: Option<VoteThreshold>,
    purged: Option<LogId>,
    last: Option<LogId>,
    /// The newest entry that is known to be committed. It is written along with later entries,
    /// which needs no extra sync.
    committed: Option<LogId>,
    /// Whether a vote was saved since the log was opened. Readers of the log share it.
    has_voted: Arc<AtomicBool>,
}

impl LogStore {
    /// Opens the log of a group.
    ///
    /// # Errors
    /// Fails if the log cannot be read, or with [`StorageError::WriterLost`], which is also
    /// recorded in `stop`. After a lost writer the files have to be read again first: some entries
    /// may only be in memory, and the replica would acknowledge entries that are not on disk.
    pub fn open(
        wal: Wal,
        shard: ShardId,
        durable: DurableIndex,
        stop: StopReason,
    ) -> Result<Self, StorageError> {
        if wal.has_lost_writer() {
            stop.set_by_storage(&StorageError::WriterLost);
            return Err(StorageError::WriterLost);
        }
        let vote_threshold = VoteThreshold::of(&wal, shard)?;
        let state = wal.state(shard.0)?;
        let purged = match &state.purged {
            Some((index, meta)) => Some(codec::decode_log_id(*index, meta)?),
            None => None,
        };
        let mut store = Self {
            wal,
            shard,
            durable,
            stop,
            vote_threshold,
            purged,
            last: purged,
            committed: None,
            has_voted: Arc::default(),
        };
        if let Some((_, last)) = state.entries {
            store.read_end(last).inspect_err(|error| store.stop.set_if_obstacle(error))?;
        }
        Ok(store)
    }

    fn read_end(&mut self, last: u64) -> Result<(), StorageError> {
        self.last = self.id_at(last)?;
        let entry = self.wal.read(self.shard.0, last..last + 1)?;
        let committed = entry.first().map_or(0, |entry| codec::decode_committed(&entry.meta));
        // 0 means that the entry does not record a committed index.
        self.committed = if committed == 0 { None } else { self.id_at(committed.min(last))? };
        Ok(())
    }

    /// Opens the log again, with its current content.
    ///
    /// # Errors
    /// See [`Self::open`].
    pub(in crate::raft) fn reopened(&self) -> Result<Self, StorageError> {
        Self::open(self.wal.clone(), self.shard, self.durable.clone(), self.stop.clone())
    }

    /// Removes the committed index, so that openraft applies nothing before it starts. Used for a
    /// replica that stopped at a committed entry. The replica learns the index again from its
    /// leader.
    pub fn without_committed(self) -> Self {
        Self { committed: None, ..self }
    }

    pub fn end(&self) -> LogEnd {
        LogEnd::new(&self.wal, self.shard)
    }

    /// Index of the last entry when the log was opened.
    pub(in crate::raft) fn last_index(&self) -> u64 {
        self.last.map_or(0, |last| last.index)
    }

    /// Returns the entry that the log has to reach before the replica takes part in elections.
    /// `None` if the replica was never removed.
    pub fn vote_threshold(&self) -> Option<VoteThreshold> {
        self.vote_threshold.clone()
    }

    fn vote(&self) -> Result<Option<Vote>, StorageError> {
        let vote: Option<Bytes> = self.wal.state(self.shard.0)?.vote;
        vote.map(|bytes| codec::decode_vote(&bytes)).transpose()
    }

    /// If `node` has won the last election that this log knows, returns its term and the last index.
    ///
    /// # Errors
    /// Fails if the vote cannot be read.
    pub(in crate::raft) fn term_won_by(
        &self,
        node: u64,
    ) -> Result<Option<(u64, u64)>, StorageError> {
        let won = self.vote()?.filter(|vote| vote.committed && vote.leader_id.voted_for == node);
        Ok(won.map(|vote| (vote.leader_id.term, self.last_index())))
    }

    fn id_at(&self, index: u64) -> Result<Option<LogId>, StorageError> {
        match self.wal.read(self.shard.0, index..index + 1)?.first() {
            Some(entry) => codec::decode_log_id(entry.index, &entry.meta).map(Some),
            None => Ok(self.purged.filter(|p| p.index == index)),
        }
    }

    fn read(&self, from: u64, to: u64, bytes_max: usize) -> Result<Vec<Entry>, StorageError> {
        self.wal
            .read_up_to(self.shard.0, from..to, bytes_max)?
            .into_iter()
            .map(codec::decode_entry)
            .collect()
    }

    /// Records why the shard stops, and returns an error that makes openraft stop the group.
    fn failed(&self, error: StorageError) -> io::Error {
        self.stop.set_by_storage(&error);
        io::Error::other(error)
    }

    async fn synced(&self, request: impl FnOnce(&Wal, Done)) -> io::Result<()> {
        let (sender, receiver) = oneshot::channel();
        request(
            &self.wal,
            Box::new(move |result| {
                // The group may have ended in the meantime.
                let _ = sender.send(result);
            }),
        );
        let result = receiver.await.unwrap_or(Err(StorageError::WriterLost));
        result.map_err(|e| self.failed(e))
    }
}

impl RaftLogReader<ShardRaft> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let from = match range.start_bound() {
            Bound::Included(&from) => from,
            Bound::Excluded(&before) => before + 1,
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(&last) => last + 1,
            Bound::Excluded(&to) => to,
            Bound::Unbounded => u64::MAX,
        };
        self.read(from, to, usize::MAX).map_err(|e| self.failed(e))
    }

    /// Returns the stored vote. One from before a restart is never marked as committed: this disk
    /// may have lost recent writes, and another replica may have been elected since. So a restarted
    /// replica knows no leader until it hears from one, or wins an election.
    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        let vote = self.vote().map_err(|e| self.failed(e))?;
        let has_voted = self.has_voted.load(Ordering::Relaxed);
        Ok(vote.map(|vote| Vote { committed: vote.committed && has_voted, ..vote }))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start, end, REPLICATED_BYTES_MAX).map_err(|e| self.failed(e))
    }
}

impl RaftLogStorage<ShardRaft> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<ShardRaft>> {
        Ok(LogState { last_purged_log_id: self.purged, last_log_id: self.last })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.has_voted.store(true, Ordering::Relaxed);
        fail_point!(VoteNotPersisted => return Ok(()));
        let bytes = codec::encode_vote(vote).map_err(|e| self.failed(e))?;
        fail_point!(VoteNotAwaited => {
            self.wal.vote(self.shard.0, bytes, Box::new(drop));
            return Ok(());
        });
        self.synced(|wal, done| wal.vote(self.shard.0, bytes, done)).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.committed = self.committed.max(committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.committed)
    }

    /// Returns only when the entries are durable, although openraft could go on earlier. Otherwise a
    /// leader's slow disk would not slow its clients down, and its queue would overflow. A replica
    /// could also be reopened while some of its log is not on the disk.
    async fn append<I>(&mut self, entries: I, callback: IOFlushed<ShardRaft>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let mut last = self.last;
        let mut encoded = Vec::with_capacity(1);
        for entry in entries {
            last = last.max(Some(entry.log_id));
            if self.purged.is_some_and(|purged| entry.log_id.index <= purged.index) {
                // This entry is already covered by a snapshot. A leader that does not know that may
                // still send it.
                continue;
            }
            let committed = self.committed.map_or(0, |id| id.index);
            encoded.push(codec::encode_own_entry(entry, committed).map_err(|e| self.failed(e))?);
        }
        self.synced(|wal, done| wal.append(self.shard.0, encoded, done)).await?;
        self.last = last;
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let from = last.map_or(0, |last| last.index + 1);
        self.synced(|wal, done| wal.truncate(self.shard.0, from, done)).await?;
        self.last = self.last.min(last).max(self.purged);
        Ok(())
    }

    /// Deletes entries, but first waits until a durable snapshot covers them. Otherwise a crash
    /// could lose both the entries and the snapshot. openraft waits for the snapshot too, but the
    /// safety of the log should not rest on the order of its commands.
    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let mut durable = self.durable.clone();
        durable.reaches(log_id.index, &self.stop).await.map_err(|e| self.failed(e))?;
        self.synced(|wal, done| {
            wal.purge(self.shard.0, log_id.index, codec::encode_log_id(&log_id), done)
        })
        .await?;
        self.purged = self.purged.max(Some(log_id));
        self.last = self.last.max(Some(log_id));
        Ok(())
    }
}
