//! One simulated machine: it runs the production log, state machines, replicas and shard actors on
//! an unreliable disk and clock.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use tallymesh_cluster::detector::campaigns::FailureDetector;
use tallymesh_protocol::hash::ShardId;
use tallymesh_replica::raft::peers::{Behind, PeerNetworks, ReplicaServer, Voter};
use tallymesh_replica::raft::runtime::scoped;
use tallymesh_replica::raft::{
    Blocking, CatchUpLimits, DurableIndex, LogStore, OpenReplica, OpenState, RaftReplica,
    ReplicaRuntime, SharedState, StateMachine, StopReason,
};
use tallymesh_replica::replicator::Replicator;
use tallymesh_replica::shard::log_clock::SharedLogClock;
use tallymesh_replica::shard::{Shard, ShardParts};
use tallymesh_replica::{LogSpaceLimiter, LogSpacePermit};
use tallymesh_storage::disk::{Disk, PowerCut, SimDisk};
use tallymesh_storage::files::ShardFiles;
use tallymesh_storage::shard::ShardOptions;
use tallymesh_storage::wal::{MARK_AFTER_IDLE, Wal, WalOptions, WalWriter};
use tokio::sync::{Notify, watch};

use super::World;
use super::net::Channel;
use crate::sim::clock::SimClock;
use crate::sim::random::Random;

/// Directories of the log and the shards.
pub const LOG_DIR: &str = "/log";
pub const SHARDS_DIR: &str = "/shards";
const QUEUE_BYTES_MAX: usize = 1 << 20;
const LOG_BYTES_MAX: u64 = 64 << 20;
const CATCH_UP_BYTES_MAX: u64 = 64 << 10;

/// How a process ends.
#[derive(Clone, Copy, Debug)]
pub enum End {
    /// The process is killed; its writes stay in the machine's page cache.
    Kill,
    Power(PowerCut),
}

pub struct Node {
    pub id: u64,
    pub disk: SimDisk,
    pub clock: SimClock,
    /// Additional latency of a sync, in microseconds.
    pub slower_us: AtomicU64,
    last_sync: Mutex<Duration>,
    /// While this is set, no sync completes.
    pub hangs: watch::Sender<bool>,
    boots: AtomicU64,
    running: Mutex<Option<Running>>,
}

#[derive(Clone)]
pub struct Running {
    pub replicas: Arc<BTreeMap<ShardId, Replica>>,
    /// Detects failed leaders, for this run of the node.
    pub losses: Arc<Mutex<FailureDetector>>,
    pub log: Wal,
    log_space: LogSpaceLimiter,
}

/// One shard on this node.
pub struct Replica {
    pub raft: Arc<RaftReplica>,
    /// Answers requests from the other replicas of its group.
    pub server: ReplicaServer,
    pub state: SharedState,
    pub owner: Shard,
    pub files: ShardFiles,
    /// Records when a voter last rejected this replica because the voter's log is longer.
    pub behind: Behind,
}

impl Running {
    /// Reserves space in the log for a request.
    pub fn admit(&self, bytes: usize) -> Option<LogSpacePermit> {
        self.log_space.admit(bytes).ok()
    }

    pub fn voter(&self, shard: ShardId) -> Option<Voter> {
        self.replicas.get(&shard).map(|replica| replica.server.voter().clone())
    }

    /// Shards whose replica has stopped, with the reason.
    pub fn stopped(&self) -> Vec<(ShardId, String)> {
        let stopped = self.replicas.iter().filter_map(|(shard, replica)| {
            // A real fleet would rebuild such a replica.
            let damaged = || Some(format!("{} is damaged", replica.files.damaged().first()?.name));
            Some((*shard, replica.raft.status().stopped.or_else(damaged)?))
        });
        stopped.collect()
    }
}

impl Node {
    pub fn new(world: &World, id: u64) -> Arc<Self> {
        let mut random = Random::new(world.seed.wrapping_add(id << 40), "machine");
        let ahead_ms = random.range(0, 400) as i64 - 200;
        let drift = random.range(0, 400) as i64 - 200;
        let clock = SimClock::new(world.began, ahead_ms, drift);
        Arc::new(Self {
            id,
            disk: SimDisk::new(),
            clock,
            slower_us: AtomicU64::new(world.plan.slower_us),
            last_sync: Mutex::default(),
            hangs: watch::Sender::new(false),
            boots: AtomicU64::new(0),
            running: Mutex::new(None),
        })
    }

    /// How long the latest sync takes. The log cannot tell, because that time passes outside it.
    pub fn last_sync(&self) -> Duration {
        *self.last_sync.lock()
    }

    /// Returns how many times the node has been started.
    pub fn run(&self) -> u64 {
        self.boots.load(Ordering::Relaxed)
    }

    pub fn running(&self) -> Option<Running> {
        self.running.lock().clone()
    }

    /// The server of a shard's replica on this node.
    pub fn server(&self, shard: ShardId) -> Option<ReplicaServer> {
        self.running.lock().as_ref()?.replicas.get(&shard).map(|replica| replica.server.clone())
    }

    /// Starts the process.
    ///
    /// # Errors
    /// The reason why it does not start.
    pub async fn boot(self: &Arc<Self>, world: &Arc<World>) -> Result<(), String> {
        let running = scoped(self.id, self.open(world)).await?;
        *self.running.lock() = Some(running);
        Ok(())
    }

    async fn open(self: &Arc<Self>, world: &Arc<World>) -> Result<Running, String> {
        let plan = &world.plan;
        // A distinct number for each run of each node, like the boot id.
        let run = (self.id << 32) + self.boots.fetch_add(1, Ordering::Relaxed);
        let disk: Arc<dyn Disk> = Arc::new(self.disk.clone());
        let clock = Arc::new(self.clock.clone());
        let options = WalOptions {
            segment_bytes: plan.log_segment_bytes,
            cache_bytes_max: plan.log_cache_bytes,
            batch_bytes_max: 8 << 10,
            ..WalOptions::default()
        };
        let opened = Wal::open(disk.clone(), clock.clone(), Path::new(LOG_DIR), options)
            .map_err(|e| e.to_string())?;
        world.judge.lock().disks.recovered(self.id, &opened.recovered);
        let wal = opened.wal.clone();
        let work = Arc::new(Notify::new());
        let queued = work.clone();
        wal.on_work(Box::new(move || queued.notify_one()));
        drop(ReplicaRuntime::spawn_task(drive(opened.writer, work, self.clone(), world.clone())));

        let channel = Arc::new(Channel::new(world.clone(), self.id));
        let mut replicas = BTreeMap::new();
        for shard in (0..plan.shards).map(ShardId) {
            let (durable, covered) = DurableIndex::new(None);
            let stop = StopReason::new(shard);
            let files = ShardFiles::open_for(
                disk.clone(),
                Path::new(SHARDS_DIR).join(shard.to_string()),
                run,
            )
            .map_err(|e| e.to_string())?;
            let options = ShardOptions { dedup_memory_bytes_max: plan.dedup_memory_bytes };
            let open = OpenState {
                files: files.clone(),
                options,
                clock: clock.clone(),
                blocking: Blocking::Inline,
                stop: stop.clone(),
                durable,
            };
            let state = StateMachine::open(open).map_err(|e| e.to_string())?;
            let log = LogStore::open(wal.clone(), shard, covered, stop.clone())
                .map_err(|e| e.to_string())?;
            let (shared, snapshots) = (state.shared(), state.snapshots());
            let networks = PeerNetworks::new(channel.clone(), shard);
            let behind = networks.behind();
            let open = OpenReplica { node: self.id, shard, log, state, stop: stop.clone() };
            let raft = if plan.keeps_entries {
                // Some nodes keep entries for their followers, and some do not.
                let bytes_max = self.id % 2 * CATCH_UP_BYTES_MAX;
                let limits = CatchUpLimits { bytes_max, free_bytes_min: 0 };
                RaftReplica::join_cluster(open, networks, limits).await
            } else {
                RaftReplica::join(open, networks).await
            };
            let raft = Arc::new(raft.map_err(|e| e.to_string())?);
            self.watch(world, shard, &raft);
            let server = ReplicaServer::new(raft.voter(channel.clone()));
            let parts = ShardParts {
                id: shard,
                replica: raft.clone(),
                state: shared.clone(),
                snapshots,
                stop,
                clock: clock.clone(),
                log_clock: SharedLogClock::default(),
                queue_bytes_max: QUEUE_BYTES_MAX,
            };
            let owner = Shard::new(parts);
            replicas.insert(shard, Replica { raft, server, state: shared, owner, files, behind });
        }
        Ok(Running {
            replicas: Arc::new(replicas),
            losses: Arc::default(),
            log: wal.clone(),
            log_space: LogSpaceLimiter::new(wal, LOG_BYTES_MAX),
        })
    }

    /// Reports leader changes to the judge.
    fn watch(&self, world: &Arc<World>, shard: ShardId, raft: &RaftReplica) {
        let (mut metrics, id, judge) = (raft.raft().metrics(), self.id, world.clone());
        world.spawn(self.id, async move {
            loop {
                {
                    let seen = metrics.borrow_and_update();
                    if seen.state == openraft::ServerState::Leader {
                        judge.judge.lock().leads(id, shard, seen.vote.leader_id().term);
                    }
                }
                if metrics.changed().await.is_err() {
                    return;
                }
            }
        });
    }

    /// Ends the process; writes that had not reached the disk are lost.
    pub async fn end(&self, world: &World, how: End) {
        // Any writes that the node's tasks make while shutting down must have no effect.
        self.disk.fail_after(1);
        let running = self.running.lock().take();
        world.end_tasks(self.id).await;
        drop(running);
        match how {
            End::Kill => self.disk.kill(),
            End::Power(cut) => self.disk.crash(cut),
        }
        self.disk.set_capacity(None);
        self.hangs.send_replace(false);
        world.judge.lock().disks.begin(self.id);
    }
}

/// Runs the log writer, with syncs that take time.
async fn drive(mut writer: WalWriter, work: Arc<Notify>, node: Arc<Node>, world: Arc<World>) {
    loop {
        tokio::select! {
            biased;
            () = work.notified() => loop {
                let (from, to) = world.plan.sync_us;
                let usual = world.random(node.id, |random| random.micros(from, to));
                let time = usual + Duration::from_micros(node.slower_us.load(Ordering::Relaxed));
                *node.last_sync.lock() = time;
                tokio::time::sleep(time).await;
                // The sender lives as long as this task, so this cannot fail.
                let _ = node.hangs.subscribe().wait_for(|hangs| !hangs).await;
                if writer.step() == 0 {
                    break;
                }
            },
            () = tokio::time::sleep(MARK_AFTER_IDLE) => writer.mark(),
        }
    }
}
