//! Checks the data directory, the configuration and the clock before a node changes any data.

use tallymesh_cluster::meta::group::machine::MetaMachine;
use tallymesh_cluster::{NodeOptions, StartError};
use tallymesh_protocol::definition::DefinitionSet;
use tallymesh_protocol::limits::SHARDS_MAX;
use tallymesh_protocol::time::{DAY_MS, rfc3339};
use tallymesh_replica::local::log_dir;
use tallymesh_replica::shard::ShardParts;
use tallymesh_storage::StorageError;
use tallymesh_storage::wal::Wal;

use super::cluster_file::ClusterFile;

/// A start after a longer downtime than this is logged as a warning.
const USUAL_DOWNTIME_MS_MAX: u64 = 3 * DAY_MS as u64;

/// What to do if the log, or its end, is missing.
pub const LOST_LOG_ADVICE: &str = "put it back, because it has acknowledged events. If it is lost, a \
                                   single node can continue with `tallymesh salvage`; see \
                                   ops/damaged-files.md";

/// What to do if the disk fails to read a file of the log.
pub const UNREADABLE_LOG_ADVICE: &str = "check the disk. If it has a bad sector, a single node can \
                                         continue with `tallymesh salvage`; see \
                                         ops/damaged-files.md";

/// Checks the number of shards, and that the log exists.
///
/// # Errors
/// Fails if the number is not allowed or differs from the one in the directory, or if the log is
/// missing.
pub fn check_shape(options: &NodeOptions) -> Result<(), StartError> {
    if !options.shards.is_power_of_two() || usize::from(options.shards) > SHARDS_MAX {
        return Err(StartError::Invalid(format!(
            "shards = {}: must be a power of two, 1 to {SHARDS_MAX}",
            options.shards
        )));
    }
    let Some(cluster) = ClusterFile::read(&*options.disk, &options.data_dir)? else {
        return Ok(());
    };
    if cluster.shards != options.shards {
        return Err(StartError::Invalid(format!(
            "shards = {}, but {} was made with {}: the number of shards is fixed when a cluster \
             is made; set it back, or start with an empty directory",
            options.shards,
            options.data_dir.display(),
            cluster.shards
        )));
    }
    let log_dir = log_dir(&options.data_dir);
    let is_there = match options.disk.list(&log_dir) {
        Ok(names) => Wal::has_segments(&names),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => false,
        Err(error) => return Err(StorageError::io("list", log_dir, error).into()),
    };
    if !is_there {
        // A new, empty log would look like a new cluster that has lost its acknowledged events.
        return Err(StartError::Invalid(format!(
            "{} belongs to cluster {}, but its log in {} is gone: {LOST_LOG_ADVICE}",
            options.data_dir.display(),
            cluster.cluster_id,
            log_dir.display()
        )));
    }
    Ok(())
}

/// Checks the metric definitions of the configuration file.
///
/// # Errors
/// A definition does not compile.
pub fn check_definitions(options: &NodeOptions) -> Result<(), StartError> {
    let compiled = DefinitionSet::compile(
        options.settings.definitions_version,
        options.settings.definitions.clone(),
    );
    compiled.map(drop).map_err(|e| StartError::Invalid(e.to_string()))
}

/// Checks that the directory does not belong to a cluster of several nodes. Without the others,
/// this node could decide nothing.
///
/// # Errors
/// The directory belongs to such a cluster.
pub fn check_alone(options: &NodeOptions) -> Result<(), StartError> {
    let known = MetaMachine::peek(&*options.disk, &options.data_dir)?.unwrap_or_default();
    let members: Vec<&str> = known.present().map(|(_, member)| member.name.as_str()).collect();
    if members.len() < 2 {
        return Ok(());
    }
    Err(StartError::Invalid(format!(
        "{} belongs to a cluster of {} nodes ({}): start it with its peer port (--peer, or `peer` \
         in its [[nodes]] entry), or start with an empty directory",
        options.data_dir.display(),
        members.len(),
        members.join(", ")
    )))
}

/// Checks the clock of a node without peers against the log time of its shards. The next entry
/// makes them follow the clock for good, and delete whatever has expired by then.
///
/// # Errors
/// The clock is further ahead than the node may have been stopped for.
pub fn check_clock(options: &NodeOptions, shards: &[&ShardParts]) -> Result<(), StartError> {
    // Empty shards count too: they would keep the wrong time for the events to come.
    let times_ms = shards.iter().filter_map(|shard| {
        let applied = shard.state.read();
        applied.state.is_configured().then_some(applied.state.log_time_ms())
    });
    let Some(last_ms) = times_ms.max() else { return Ok(()) };
    let now_ms = options.clock.wall_ms();
    let downtime_ms = u64::try_from(now_ms.saturating_sub(last_ms)).unwrap_or(0);
    let (now, last_ran) = (rfc3339(now_ms), rfc3339(last_ms));
    if options.downtime_ms_max.is_some_and(|ms_max| downtime_ms > ms_max) {
        return Err(StartError::Invalid(format!(
            "the clock shows {now}, but this node last ran at {last_ran}, which is longer ago \
             than node.downtime_max: correct the clock or, if it is right, start once with --set \
             node.downtime_max=forever, which deletes all that has expired since"
        )));
    }
    if downtime_ms > USUAL_DOWNTIME_MS_MAX {
        tracing::warn!(
            now,
            last_ran,
            "by its clock, this node was stopped for {} days: all that has expired since is \
             deleted. With a lower node.downtime_max it would have refused to start",
            downtime_ms / DAY_MS as u64
        );
    }
    Ok(())
}
