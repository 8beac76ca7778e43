//! Disk and clock of a node, and the options with which its shards start.

use std::path::PathBuf;
use std::sync::Arc;

use tallymesh_cluster::NodeOptions;
use tallymesh_replica::raft::CatchUpLimits;
use tallymesh_storage::clock::{Clock, SystemClock};
use tallymesh_storage::disk::{Disk, RealDisk};

use crate::config::Config;

/// Disk and clock as parameters, so that tests can replace them.
#[derive(Clone)]
pub struct Machine {
    pub disk: Arc<dyn Disk>,
    pub clock: Arc<dyn Clock>,
}

impl Machine {
    pub fn this_one() -> Self {
        Self { disk: Arc::new(RealDisk), clock: Arc::new(SystemClock::new()) }
    }
}

/// Options with which the node's shards start.
pub fn node_options(config: &Config, machine: &Machine) -> NodeOptions {
    NodeOptions {
        disk: machine.disk.clone(),
        clock: machine.clock.clone(),
        data_dir: PathBuf::from(&config.node.data_dir),
        name: config.node.name.clone(),
        shards: config.cluster.shards,
        settings: config.shard_settings(),
        intake: config.intake_settings(),
        log_segment_bytes: config.log.segment.0,
        log_bytes_max: config.log.max.0,
        catch_up: CatchUpLimits {
            bytes_max: config.log.catch_up.0,
            // With this margin, the space is free again before events would be refused.
            free_bytes_min: config.disk.readonly_below.0.saturating_mul(2).max(config.log.max.0),
        },
        dedup_memory_bytes: config.dedup.memory.0,
        shard_queue_bytes_max: config.ingest.shard_queue_bytes_max.as_usize(),
        tick_interval: config.windows.tick.duration(),
        journey_bytes_max: config.query.people_memory.0,
        downtime_ms_max: config.node.downtime_max.as_ms(),
    }
}
