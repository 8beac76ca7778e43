//! Compares a replica's state with its files and its log.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::query::audit::Layer;
use tallymesh_storage::shard::audit::{CopyAudit, ShardCopy, audit};

use crate::local::LocalShards;
use crate::local::replicas::Slot;
use crate::raft::LogEnd;

impl LocalShards {
    /// Compares the state in memory with the snapshot's files and the log, both read from disk.
    /// `period` is a range of event time, in UTC milliseconds.
    ///
    /// # Errors
    /// Fails with the reason if they cannot be compared.
    pub async fn audit_copy(
        &self,
        shard: ShardId,
        period: Range<i64>,
        should_stop: Arc<AtomicBool>,
    ) -> Result<CopyAudit, String> {
        let running = match self.slot(shard) {
            Some(Slot::Running(replica)) => replica.shard,
            Some(Slot::Stopped(stop)) => {
                return Err(format!("shard {shard} stopped: {}", stop.get().unwrap_or_default()));
            }
            Some(Slot::Elsewhere { .. }) | None => {
                return Err(format!("shard {shard} was moved to another node"));
            }
        };
        let (log, replica) = (LogEnd::new(&self.inner.log, shard), running.parts.replica.clone());
        let local = self.clone();
        let work = move || {
            let parts = &running.parts;
            // They are read in place, so comparing damaged windows could crash the process.
            let sources = parts.state.read().state.window_sources();
            if let Err(damage) = sources.verify() {
                return Ok(CopyAudit::of_damaged_windows(&damage));
            }
            drop(sources);
            let memory = || {
                let applied = parts.state.read();
                (!parts.stop.has_partial_entry()).then(|| applied.state.in_memory())
            };
            let copy = ShardCopy {
                files: parts.snapshots.files(),
                options: parts.snapshots.options(),
                memory: &memory,
                log: &|range| log.read_back(range),
                history: &|kept| local.open_kept(kept),
            };
            audit(&copy, &period, &|| should_stop.load(Ordering::Relaxed))
        };
        let found = self.options().blocking.run(work).await;
        let found = found?.map_err(|why| format!("shard {shard}: {why}"))?;
        if found.differences.told.iter().any(|difference| difference.layer == Layer::Log) {
            // With a new snapshot, the damaged part of the log is not needed any more.
            replica.trigger_snapshot();
        }
        Ok(found)
    }
}
