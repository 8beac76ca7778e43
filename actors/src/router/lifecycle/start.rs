//! Starts a node from its data directory.

mod checks;
pub(in crate::router) mod cluster_file;

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::join_all;
use rand::rngs::StdRng;
use tallymesh_cluster::bootstrap::NodeDescriptor;
use tallymesh_cluster::meta::audit::{Author, with_audit_entry};
use tallymesh_cluster::meta::group::machine::MetaMachine;
use tallymesh_cluster::meta::group::{MetaGroup, MetaStorage};
use tallymesh_cluster::meta::metrics::configured::{acceptable, first_settings, with_configured};
use tallymesh_cluster::meta::settings::Copies;
use tallymesh_cluster::meta::tenants::TenantRecord;
use tallymesh_cluster::meta::{MetaCommand, MetaState};
use tallymesh_cluster::services::NodeServices;
use tallymesh_cluster::{Cluster, ClusterOptions, NodeOptions, ONLY_NODE, StartError};
use tallymesh_peer::load_or_make;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::log_format::FORMAT;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_replica::raft::{Blocking, StopReason};
use tallymesh_replica::shard::ShardParts;
use tallymesh_replica::{LocalShards, LogWriter};
use tallymesh_storage::dir_lock::DirLock;
use tallymesh_storage::{StorageError, is_io_error};
use tallymesh_supervision::Supervisor;
use tokio::sync::watch;

use super::{deleted_files, restarts};
use crate::router::agreed::AgreedCache;
use crate::router::append::RequestNumbers;
use crate::router::read::journeys;
use crate::router::{Inner, Owned, ShardRouter, hot, parcels};
use checks::{
    LOST_LOG_ADVICE, UNREADABLE_LOG_ADVICE, check_alone, check_clock, check_definitions,
    check_shape,
};
use cluster_file::ClusterFile;

/// Where a salvage has the log that is about to replace the old one.
pub(super) const NEW_LOG: &str = "log.new";
/// Where it writes that log first.
pub(super) const UNFINISHED_LOG: &str = "log.tmp";
/// Name of the root of the supervision tree.
const NODE: &str = "node";
/// Size of the cache for recent log entries, in bytes. Entries are read soon after they are
/// written, to apply them and to send them to other nodes.
const LOG_CACHE_BYTES_MAX: usize = 64 << 20;
/// Like [`LOG_CACHE_BYTES_MAX`], for a single node, which keeps entries in memory until they are
/// applied anyway.
const LOG_CACHE_ALONE_BYTES_MAX: usize = 1 << 20;

/// The parts of a node before it has a router.
struct Opened {
    options: NodeOptions,
    log: LogWriter,
    local: LocalShards,
    services: Arc<NodeServices>,
    /// Released last, because another process may open the directory as soon as the lock is gone.
    lock: Option<DirLock>,
}

impl Opened {
    fn new(
        options: NodeOptions,
        blocking: Blocking,
        lock: Option<DirLock>,
        log_cache_bytes_max: usize,
    ) -> Result<Self, StartError> {
        let supervisor = Supervisor::start(NODE);
        let opened = LocalShards::open(options.local(blocking, log_cache_bytes_max), &supervisor);
        let (local, log) = opened.map_err(|error| match error {
            StorageError::Damaged { path, .. } => StartError::Invalid(format!(
                "{}, the newest file of the log, is missing: {LOST_LOG_ADVICE}",
                path.display()
            )),
            StorageError::Io { action: "read", ref source, .. } if is_io_error(source) => {
                StartError::Invalid(format!("{error}: {UNREADABLE_LOG_ADVICE}"))
            }
            error => error.into(),
        })?;
        // A later salvage must not finish one that was interrupted before this start, and no
        // deletion would reach the events in its files.
        let leftovers = [NEW_LOG, UNFINISHED_LOG].map(|name| options.data_dir.join(name));
        for outdated in leftovers.into_iter().filter(|dir| options.disk.exists(dir)) {
            std::fs::remove_dir_all(&outdated)
                .map_err(|e| StorageError::io("remove", &outdated, e))?;
        }
        let services = NodeServices::new(supervisor, options.clock.clone());
        Ok(Self { options, log, local, services, lock })
    }

    fn into_router(
        self,
        cluster_id: String,
        meta: MetaGroup,
        agreed: AgreedCache,
        cluster: Option<Cluster>,
    ) -> ShardRouter {
        let Self { options, log, local, services, lock } = self;
        let inner = Arc::new(Inner {
            cluster_id,
            local,
            services,
            cluster,
            meta,
            agreed,
            settings_lock: tokio::sync::Mutex::default(),
            requests: RequestNumbers::new(),
            remote_late_changes: Default::default(),
            parcel_setbacks: Default::default(),
            options,
            owned: tokio::sync::Mutex::new(Some(Owned { _log: log, _lock: lock })),
        });
        restarts::start(&inner);
        deleted_files::start(&inner);
        hot::start(&inner);
        journeys::start(&inner);
        parcels::start(&inner);
        ShardRouter { inner }
    }
}

/// Starts a single node, which is a cluster of one.
pub async fn start(
    options: NodeOptions,
    blocking: Blocking,
    lock: Option<DirLock>,
) -> Result<ShardRouter, StartError> {
    check_shape(&options)?;
    check_definitions(&options)?;
    check_alone(&options)?;
    let opened = Opened::new(options, blocking, lock, LOG_CACHE_ALONE_BYTES_MAX)?;
    match open_cluster_of_one(&opened).await {
        Ok((cluster_id, meta, agreed)) => Ok(opened.into_router(cluster_id, meta, agreed, None)),
        Err(error) => {
            opened.services.supervisor.end().await;
            Err(error)
        }
    }
}

/// Opens the metadata group and every shard.
async fn open_cluster_of_one(
    opened: &Opened,
) -> Result<(String, MetaGroup, AgreedCache), StartError> {
    let Opened { options, local, .. } = opened;
    let (disk, dir) = (&*options.disk, &options.data_dir);
    let cluster = match ClusterFile::read(disk, dir)? {
        Some(cluster) => cluster,
        None => {
            let new = ClusterFile::new(options.shards);
            // A directory that was restored from a backup already has a cluster id.
            let known = MetaMachine::peek(disk, dir)?
                .filter(MetaState::is_bootstrapped)
                .map(|state| state.cluster_id);
            let cluster =
                ClusterFile { cluster_id: known.unwrap_or_else(|| new.cluster_id.clone()), ..new };
            // This file is written after the log is created, so a directory that has the file but
            // no log must have lost the log.
            cluster.write(disk, dir)?;
            cluster
        }
    };
    let mut random: StdRng = rand::make_rng();
    let me = NodeDescriptor {
        node: load_or_make(disk, dir, Some(ONLY_NODE), &mut random)?,
        name: options.name.clone(),
        address: String::new(),
        reads: FORMAT,
    };
    let number = me.node.member();
    let storage = MetaStorage {
        files: local.top_files().clone(),
        wal: local.log().clone(),
        blocking: local.options().blocking,
    };
    let found = || MetaCommand::Bootstrap {
        cluster_id: cluster.cluster_id.clone(),
        shards: options.shards,
        replication: 1,
        asked_copies: Copies::Auto,
        settings: first_settings(&options.settings),
        intake: options.intake.clone(),
        tenants: BTreeMap::from([(Tenant::default(), TenantRecord::new(&mut random))]),
        members: vec![me.clone()],
    };
    let meta =
        MetaGroup::open_alone(me.clone(), storage, found).await.map_err(StartError::Metadata)?;
    let opening =
        (0..options.shards).map(|shard| local.open_alone(number, StopReason::new(ShardId(shard))));
    let shards: Vec<Result<ShardParts, StopReason>> = join_all(opening).await;
    let running: Vec<&ShardParts> =
        shards.iter().filter_map(|opened| opened.as_ref().ok()).collect();
    let agreed = match check_no_obstacle(&shards).and_then(|()| check_clock(options, &running)) {
        Ok(()) => apply_agreed(options, &meta, &running).await,
        Err(error) => Err(error),
    };
    let agreed = match agreed {
        Ok(agreed) => agreed,
        Err(error) => {
            join_all(running.iter().map(|parts| parts.replica.shutdown())).await;
            meta.shutdown().await;
            return Err(error);
        }
    };
    shards.into_iter().for_each(|opened| local.register(opened));
    Ok((cluster.cluster_id, meta, agreed))
}

/// A shard that met an obstacle would open later by itself, without a check of the clock.
fn check_no_obstacle(shards: &[Result<ShardParts, StopReason>]) -> Result<(), StartError> {
    let error = |stop: &StopReason| {
        Some(StartError::Shard { shard: stop.shard(), detail: stop.obstacle()? })
    };
    shards.iter().find_map(|opened| error(opened.as_ref().err()?)).map_or(Ok(()), Err)
}

/// Starts a node of a cluster. Waits until it is a member.
pub async fn start_cluster(
    options: NodeOptions,
    cluster: ClusterOptions,
    lock: Option<DirLock>,
    waiting: &watch::Sender<String>,
) -> Result<ShardRouter, StartError> {
    let known = ClusterFile::read(&*options.disk, &options.data_dir)?;
    check_shape(&options)?;
    check_definitions(&options)?;
    let opened = Opened::new(options, Blocking::Threads, lock, LOG_CACHE_BYTES_MAX)?;
    let Opened { options, local, services, .. } = &opened;
    let alone_before = known.as_ref().map(|known| known.cluster_id.clone());
    let cluster = tallymesh_cluster::start(
        options,
        cluster,
        local.clone(),
        services.clone(),
        alone_before,
        waiting,
    )
    .await;
    let joined = match cluster {
        Ok(cluster) => match check_member(options, &cluster, known.is_some()) {
            Ok((cluster_id, meta, agreed)) => Ok((cluster_id, meta, agreed, cluster)),
            Err(error) => {
                cluster.shutdown().await;
                Err(error)
            }
        },
        Err(error) => Err(error),
    };
    match joined {
        Ok((cluster_id, meta, agreed, cluster)) => {
            let router = opened.into_router(cluster_id, meta, agreed, Some(cluster.clone()));
            cluster.open_replicas().await;
            Ok(router)
        }
        Err(error) => {
            services.supervisor.end().await;
            Err(error)
        }
    }
}

/// Checks that this node's configuration matches its cluster. Returns the cluster id, the metadata
/// group and the agreed state.
fn check_member(
    options: &NodeOptions,
    cluster: &Cluster,
    is_known: bool,
) -> Result<(String, MetaGroup, AgreedCache), StartError> {
    let state = cluster.state();
    let shards = state.placement.len() as u16;
    if shards != options.shards {
        return Err(StartError::Invalid(format!(
            "shards = {}, but the cluster was made with {shards}: the number of shards is fixed \
             when a cluster is made; set cluster.shards = {shards}",
            options.shards
        )));
    }
    if !is_known {
        let file = ClusterFile {
            cluster_id: state.cluster_id.clone(),
            ..ClusterFile::new(options.shards)
        };
        file.write(&*options.disk, &options.data_dir)?;
    }
    match (cluster.meta().cloned(), AgreedCache::new(state.clone())) {
        (Some(meta), Some(agreed)) => Ok((state.cluster_id.clone(), meta, agreed)),
        _ => Err(StartError::Invalid("the cluster has no settings yet".to_owned())),
    }
}

/// Applies the agreed settings to every shard of a single node. The configuration file only applies
/// when the cluster is created. Metrics are an exception: the file replaces them until the first
/// event arrives, unless some were defined at run time. After that, it can only add new ones.
async fn apply_agreed(
    options: &NodeOptions,
    meta: &MetaGroup,
    shards: &[&ShardParts],
) -> Result<AgreedCache, StartError> {
    let invalid = |why: String| StartError::Invalid(why);
    let (mine, state) = (&options.settings, meta.state());
    let unknown = || invalid("the cluster has no settings yet".to_owned());
    let theirs = state.settings.as_ref().ok_or_else(unknown)?;
    let configured = acceptable(&theirs.definitions, &mine.definitions);
    let has_counted = || {
        shards.len() < usize::from(options.shards)
            || shards.iter().any(|shard| shard.state.read().state.counters().events > 0)
    };
    if let Some(why) = meta.stop_reason() {
        tracing::error!(
            error = why,
            "metadata group stopped: the node uses the settings that it has, and they cannot be \
             changed"
        );
    } else if configured != theirs.definitions
        && theirs.definitions_version <= mine.definitions_version
        && !has_counted()
    {
        meta.decide(MetaCommand::ReplaceDefinitions { definitions: configured })
            .await
            .map_err(invalid)?;
    } else if let Some(definitions) = with_configured(&state, &theirs.definitions, &configured) {
        let define = MetaCommand::Define { from_version: theirs.definitions_version, definitions };
        let audited = with_audit_entry(&state, define, &Author::default(), options.clock.wall_ms());
        meta.decide(audited.map_err(invalid)?).await.map_err(invalid)?;
    }
    let state = meta.state();
    let wanted = &state.settings_for_shards().ok_or_else(unknown)?;
    for shard in shards {
        shard
            .apply_settings(wanted)
            .await
            .map_err(|detail| StartError::Shard { shard: shard.id, detail })?;
    }
    AgreedCache::new(state.clone()).ok_or_else(unknown)
}
