//! Opens replicas from their files and the log.

use std::path::PathBuf;
use std::sync::Arc;

use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::ENTRY_FILES_BYTES_MAX;
use tallymesh_storage::StorageError;
use tallymesh_storage::clock::Clock;
use tallymesh_storage::files::ShardFiles;
use tallymesh_storage::shard::{ShardOptions, ShardState};
use tallymesh_storage::wal::{Recovered, Wal, WalOptions};
use tallymesh_supervision::Supervisor;

use super::log_writer::LogWriter;
use super::replicas::{Member, Replica, Slot};
use super::{LocalOptions, LocalShards};
use crate::raft::peers::{PeerNetworks, ReplicaChannel, ReplicaServer};
use crate::raft::{
    AllRead, DurableIndex, LogId, LogStore, OpenReplica, OpenState, RaftReplica, SharedState,
    SingleNodeReplica, SnapshotPosition, Snapshots, StateMachine, StopReason,
};
use crate::shard::log_clock::SharedLogClock;
use crate::shard::{Shard, ShardParts};

/// Extra space in the log's own queue, on top of the shards' queues, in bytes. It is for votes, log
/// markers and ticks.
const LOG_QUEUE_SPARE_BYTES: usize = 16 << 20;

/// What a replica needs to take part in a Raft group with members on other nodes.
pub struct ReplicaContext {
    /// The number of this node in Raft groups.
    pub member: u64,
    /// A number that makes the names of new files unique, even among replicas that the same process
    /// opened earlier.
    pub run: u64,
    pub channel: Arc<dyn ReplicaChannel>,
    /// The cluster's clock.
    pub clock: Arc<dyn Clock>,
    pub all_read: AllRead,
}

impl LocalOptions {
    /// The directory with a shard's files.
    pub fn shard_dir(&self, shard: ShardId) -> PathBuf {
        self.data_dir.join("shards").join(shard.to_string())
    }

    /// Options for opening a shard's state.
    pub fn shard_options(&self) -> ShardOptions {
        ShardOptions {
            dedup_memory_bytes_max: self.dedup_memory_bytes as usize / usize::from(self.shards),
        }
    }
}

/// The directory of the log.
pub fn log_dir(data_dir: &std::path::Path) -> PathBuf {
    data_dir.join("log")
}

pub(super) fn open_log(
    options: &LocalOptions,
    supervisor: &Supervisor,
) -> Result<LogWriter, StorageError> {
    // Each shard may also have an entry with history files under way, which its queue does not see.
    let of_shard = options.shard_queue_bytes_max.saturating_add(ENTRY_FILES_BYTES_MAX);
    let queues = usize::from(options.shards).saturating_mul(of_shard);
    let wal_options = WalOptions {
        segment_bytes: options.log_segment_bytes,
        queue_bytes_max: queues.saturating_add(LOG_QUEUE_SPARE_BYTES),
        cache_bytes_max: options.log_cache_bytes_max,
        ..WalOptions::default()
    };
    let opened = Wal::open(
        options.disk.clone(),
        options.clock.clone(),
        &log_dir(&options.data_dir),
        wal_options,
    )?;
    report(&opened.recovered);
    Ok(LogWriter::start(opened, options.clock.clone(), options.blocking, supervisor))
}

fn report(found: &Recovered) {
    tracing::info!(
        segments = found.segments,
        records = found.records,
        bytes = found.bytes,
        "log opened"
    );
}

impl LocalShards {
    /// Opens a replica on a node without peers. Call [`Self::register`] to make it available.
    ///
    /// # Errors
    /// Returns the [`StopReason`], which then records why the replica did not open.
    pub async fn open_alone(
        &self,
        member: u64,
        stop: StopReason,
    ) -> Result<ShardParts, StopReason> {
        let id = stop.shard();
        let open = async {
            let open = self.recover(id, None, member, &stop).await?;
            let (shared, snapshots) = (open.state.shared(), open.state.snapshots());
            // A node alone reads what it writes, and an older build cannot join it.
            snapshots.follow_formats(Arc::new(|_| true));
            let (log, state) = (open.log.clone(), open.state.clone());
            let raft = Arc::new(RaftReplica::open(open).await.map_err(|e| e.to_string())?);
            let parts = self.parts(id, raft.clone(), shared, snapshots, &stop);
            let replica = SingleNodeReplica::take_over(
                &raft,
                member,
                self.inner.log.clone(),
                &log,
                state,
                stop.clone(),
            )
            .await?;
            Ok(ShardParts { replica: Arc::new(replica), ..parts })
        };
        open.await.map_err(|detail: String| self.not_opened(stop, &detail))
    }

    /// Makes an opened shard available. If it failed to open, registers it as stopped, with the
    /// reason.
    pub fn register(&self, opened: Result<ShardParts, StopReason>) {
        match opened {
            Ok(parts) => {
                // The first reading follows the wall clock wherever it is. It is taken now, because
                // the first entry may come much later, after a jump.
                parts.next_log_time_ms();
                self.inner.replicas.set(
                    parts.id,
                    Slot::Running(Replica { shard: Shard::new(parts).into(), member: None }),
                );
            }
            Err(stop) => self.register_stopped(stop),
        }
    }

    pub(super) fn register_stopped(&self, stop: StopReason) {
        self.inner.log.set_aside(stop.shard().0);
        self.inner.replicas.set(stop.shard(), Slot::Stopped(stop));
    }

    /// Opens a replica of a Raft group with members on other nodes, without waiting for them.
    pub(super) async fn open_member(
        &self,
        context: ReplicaContext,
        stop: StopReason,
    ) -> Result<Replica, StopReason> {
        let id = stop.shard();
        let ReplicaContext { member, run, channel, clock, all_read } = context;
        let open = async {
            let open = self.recover(id, Some(run), member, &stop).await?;
            let (shared, snapshots) = (open.state.shared(), open.state.snapshots());
            snapshots.follow_formats(all_read);
            let networks = PeerNetworks::new(channel.clone(), id);
            let (behind, gave_damaged) = (networks.behind(), networks.gave_damaged());
            let raft = Arc::new(
                RaftReplica::join_cluster(open, networks, self.options().catch_up)
                    .await
                    .map_err(|e| e.to_string())?,
            );
            let parts =
                ShardParts { clock, ..self.parts(id, raft.clone(), shared, snapshots, &stop) };
            let server = ReplicaServer::new(raft.voter(channel));
            Ok(Replica {
                shard: Shard::new(parts).into(),
                member: Some(Member { raft, server, behind, gave_damaged }.into()),
            })
        };
        open.await.map_err(|detail: String| self.not_opened(stop, &detail))
    }

    fn not_opened(&self, stop: StopReason, why: &str) -> StopReason {
        match self.inner.log.obstacle().is_some() {
            true => stop.set_temporary(&why),
            false => stop.set_damaged(&why),
        }
        stop
    }

    fn parts(
        &self,
        id: ShardId,
        replica: Arc<RaftReplica>,
        state: SharedState,
        snapshots: Arc<Snapshots>,
        stop: &StopReason,
    ) -> ShardParts {
        let LocalOptions { clock, shard_queue_bytes_max: queue_bytes_max, .. } = self.options();
        ShardParts {
            id,
            replica,
            state,
            snapshots,
            stop: stop.clone(),
            clock: clock.clone(),
            log_clock: SharedLogClock::default(),
            queue_bytes_max: *queue_bytes_max,
        }
    }

    pub(super) async fn open_files(
        &self,
        id: ShardId,
        run: Option<u64>,
    ) -> Result<ShardFiles, StorageError> {
        let (disk, dir) = (self.options().disk.clone(), self.options().shard_dir(id));
        let open = move || match run {
            Some(run) => ShardFiles::open_for(disk, dir, run),
            None => ShardFiles::open(disk, dir),
        };
        self.options().blocking.run(open).await.map_err(StorageError::Invalid)?
    }

    async fn recover(
        &self,
        id: ShardId,
        run: Option<u64>,
        node: u64,
        stop: &StopReason,
    ) -> Result<OpenReplica, String> {
        let LocalOptions { clock, blocking, .. } = self.options();
        let failed = |error: StorageError| {
            stop.set_if_obstacle(&error);
            error.to_string()
        };
        let files = self.open_files(id, run).await.map_err(failed)?;
        if let Some(guards) = self.guards() {
            files.guard_with(guards);
        }
        let purged = self.inner.log.state(id.0).map_err(|e| e.to_string())?.purged;
        let (durable, durable_index) = DurableIndex::new(None);
        let open = OpenState {
            files,
            options: self.options().shard_options(),
            clock: clock.clone(),
            blocking: *blocking,
            stop: stop.clone(),
            durable,
        };
        let load = move || {
            purged.map_or(Ok(()), |(index, _)| check_reaches(&open.files, index))?;
            StateMachine::open(open)
        };
        let state = blocking.run(load).await?.map_err(failed)?;
        let log = LogStore::open(self.inner.log.clone(), id, durable_index, stop.clone())
            .map_err(failed)?;
        Ok(OpenReplica { node, shard: id, log, state, stop: stop.clone() })
    }
}

/// Checks that the snapshot includes all entries that were purged from the log. Opening an older
/// state, or none, would take the newer files for leftovers and delete them.
fn check_reaches(files: &ShardFiles, purged: u64) -> Result<(), StorageError> {
    let what = match files.read_manifest()? {
        None => "is missing",
        Some(manifest) if last_entry_of(files, &manifest)?.is_some_and(|id| id.index >= purged) => {
            return Ok(());
        }
        Some(_) => "is an old one",
    };
    let path = files.manifest_path();
    let why = format!("damaged: {} {what}, and the log begins after it", path.display());
    Err(StorageError::Invalid(why))
}

/// The last entry that a snapshot includes.
pub(super) fn last_entry_of(
    files: &ShardFiles,
    manifest: &[u8],
) -> Result<Option<LogId>, StorageError> {
    Ok(SnapshotPosition::decode(&ShardState::log_meta_of(files, manifest)?)?.last_log_id)
}
