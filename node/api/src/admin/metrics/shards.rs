//! The figures of each shard in `/metrics`.

use tallymesh_replica::ShardStatus;

use crate::metrics::{Exposition, Kind};

const SHARD_UP: &str = "tallymesh_shard_up";

type ShardGauge = (&'static str, Kind, &'static str, fn(&ShardStatus) -> f64);

const SHARD_GAUGES: [ShardGauge; 40] = [
    (
        "tallymesh_shard_events_total",
        Kind::Counter,
        "Events counted since the shard was created. Every replica reports them: take the maximum \
         for each shard.",
        |s| s.events as f64,
    ),
    (
        "tallymesh_shard_duplicates_total",
        Kind::Counter,
        "Events that were not counted again because they were duplicates. Every replica reports \
         them: take the maximum for each shard.",
        |s| s.duplicates as f64,
    ),
    (
        "tallymesh_shard_older_than_horizon_total",
        Kind::Counter,
        "Counted events older than the deduplication period. If sent again, they may have been \
         counted twice.",
        |s| s.older_than_horizon as f64,
    ),
    (SHARD_UP, Kind::Gauge, "1 while this replica runs, even without a leader; else 0.", |s| {
        f64::from(u8::from(s.stopped.is_none()))
    }),
    ("tallymesh_shard_is_leader", Kind::Gauge, "1 on the node that leads the shard.", |s| {
        f64::from(u8::from(s.leads && s.stopped.is_none()))
    }),
    ("tallymesh_shard_queued_bytes", Kind::Gauge, "Size of batches waiting for the log.", |s| {
        s.queued_bytes as f64
    }),
    ("tallymesh_shard_log_index", Kind::Gauge, "Index of the last log entry.", |s| {
        s.last_log_index as f64
    }),
    (
        "tallymesh_shard_committed_index",
        Kind::Gauge,
        "Index of the last committed log entry.",
        |s| s.committed_index as f64,
    ),
    ("tallymesh_shard_applied_index", Kind::Gauge, "Index of the last applied log entry.", |s| {
        s.applied_index as f64
    }),
    (
        "tallymesh_shard_snapshot_index",
        Kind::Gauge,
        "Index of the last log entry in a snapshot.",
        |s| s.snapshot_index as f64,
    ),
    ("tallymesh_shard_open_rows", Kind::Gauge, "Rows in open windows.", |s| s.open_rows as f64),
    ("tallymesh_shard_blocks", Kind::Gauge, "Blocks of closed windows.", |s| s.blocks as f64),
    (
        "tallymesh_shard_windows",
        Kind::Gauge,
        "Windows in blocks, of all grains, counted once for each block. Those in Parquet files \
     are not included.",
        |s| s.windows as f64,
    ),
    (
        "tallymesh_shard_file_bytes",
        Kind::Gauge,
        "Size of files with older windows on this node.",
        |s| s.history.here.bytes as f64,
    ),
    (
        "tallymesh_shard_stored_bytes",
        Kind::Gauge,
        "Size of files with older windows in the history store.",
        |s| s.history.stored.bytes as f64,
    ),
    (
        "tallymesh_shard_evicted_windows_total",
        Kind::Counter,
        "Windows deleted before their retention ended, because history exceeded lake.disk_max or \
         the disk was nearly full.",
        |s| s.history.evicted as f64,
    ),
    (
        "tallymesh_shard_expired_windows_total",
        Kind::Counter,
        "Windows deleted because their retention ended, since the replica was opened.",
        |s| s.history.expired as f64,
    ),
    (
        "tallymesh_shard_evicted_events_total",
        Kind::Counter,
        "Raw events deleted before their retention ended, because history exceeded lake.disk_max \
         or the disk was nearly full, since the replica was opened.",
        |s| s.history.raw_evicted as f64,
    ),
    (
        "tallymesh_shard_expired_events_total",
        Kind::Counter,
        "Raw events deleted because their retention ended, since the replica was opened.",
        |s| s.history.raw_expired as f64,
    ),
    (
        "tallymesh_shard_raw_events_total",
        Kind::Counter,
        "Raw events stored since the shard was created.",
        |s| s.history.raw_events as f64,
    ),
    (
        "tallymesh_shard_raw_bytes",
        Kind::Gauge,
        "Size of raw events that are not in Parquet files yet, in memory and on disk.",
        |s| s.history.raw_bytes as f64,
    ),
    (
        "tallymesh_shard_raw_file_bytes",
        Kind::Gauge,
        "Size of Parquet files with raw events on this node.",
        |s| s.history.raw_here.bytes as f64,
    ),
    (
        "tallymesh_shard_journey_rows",
        Kind::Gauge,
        "Journey rows of the shard's share of the people.",
        |s| s.journeys.rows as f64,
    ),
    (
        "tallymesh_shard_journey_bytes",
        Kind::Gauge,
        "Size of the files of journey rows on this disk.",
        |s| s.journeys.bytes as f64,
    ),
    (
        "tallymesh_shard_journey_rows_waiting",
        Kind::Gauge,
        "Journey rows that have not reached the shards of their people yet. Queries count them too.",
        |s| s.journeys.waiting as f64,
    ),
    (
        "tallymesh_shard_journey_rows_missing",
        Kind::Gauge,
        "Raw events whose journey rows are still to be made. Until then, journeys read raw events.",
        |s| s.journeys.unfilled as f64,
    ),
    ("tallymesh_shard_profiles", Kind::Gauge, "User profiles.", |s| s.profiles as f64),
    ("tallymesh_shard_profile_bytes", Kind::Gauge, "Memory of user profiles.", |s| {
        s.profile_bytes as f64
    }),
    (
        "tallymesh_shard_window_bytes",
        Kind::Gauge,
        "Size of open rows and blocks of windows, including memory-mapped ones, but not Parquet \
     files.",
        |s| s.window_bytes as f64,
    ),
    (
        "tallymesh_shard_window_staying_bytes",
        Kind::Gauge,
        "The part of the windows in memory that cannot move to Parquet files yet, whatever \
         `lake.hot` says: mostly the minutes of the current hour.",
        |s| s.history.staying_bytes as f64,
    ),
    (
        "tallymesh_shard_files_to_rewrite",
        Kind::Gauge,
        "Parquet files that still hold deleted or replaced rows.",
        |s| s.history.files_to_rewrite() as f64,
    ),
    ("tallymesh_shard_totals_bytes", Kind::Gauge, "Memory of totals that speed up queries.", |s| {
        s.totals_bytes as f64
    }),
    ("tallymesh_shard_keys", Kind::Gauge, "Metric keys (combinations of dimension values).", |s| {
        s.keys as f64
    }),
    ("tallymesh_shard_keys_memory_bytes", Kind::Gauge, "Memory of metric keys.", |s| {
        s.keys_memory_bytes as f64
    }),
    (
        "tallymesh_shard_over_budget_rows_total",
        Kind::Counter,
        "Rows counted under `__other__` because a cardinality budget was used up.",
        |s| s.other_rows as f64,
    ),
    (
        "tallymesh_shard_dedup_entries",
        Kind::Gauge,
        "Event ids remembered to detect duplicates.",
        |s| s.dedup_entries as f64,
    ),
    (
        "tallymesh_shard_dedup_memory_bytes",
        Kind::Gauge,
        "Memory of the remembered event ids.",
        |s| s.dedup_memory_bytes as f64,
    ),
    (
        "tallymesh_shard_dedup_filter_bytes",
        Kind::Gauge,
        "Memory of the filters of event ids on disk. Included in the memory of remembered ids.",
        |s| s.dedup_filter_bytes as f64,
    ),
    (
        "tallymesh_shard_dedup_disk_bytes",
        Kind::Gauge,
        "Disk space of the remembered event ids.",
        |s| s.dedup_disk_bytes as f64,
    ),
    (
        "tallymesh_shard_last_snapshot_written_bytes",
        Kind::Gauge,
        "Bytes that the last snapshot wrote, without the files that it shares with earlier ones.",
        |s| s.snapshot_bytes as f64,
    ),
];

/// Exposes the statistics of shards that have a replica on this node. A replica that could not be
/// opened is only reported as down.
pub(super) fn expose_shards(shards: &[ShardStatus], out: &mut Exposition) {
    for (name, kind, help, value) in SHARD_GAUGES {
        out.family(name, kind, help);
        let is_known = |s: &&ShardStatus| s.is_open || (s.stopped.is_some() && name == SHARD_UP);
        for shard in shards.iter().filter(is_known) {
            out.sample(name, &[("shard", &shard.shard.to_string())], value(shard));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_without_a_replica_here_have_no_figures() {
        let shard = |shard| ShardStatus { shard, ..ShardStatus::default() };
        let shards = [
            ShardStatus { is_open: true, events: 7, ..shard(0) },
            // This shard's replica is on another node.
            ShardStatus { leader: Some(2), ..shard(1) },
            ShardStatus { stopped: Some("damaged".to_owned()), ..shard(2) },
        ];
        let mut out = Exposition::default();
        expose_shards(&shards, &mut out);
        let text = out.finish();
        let of = |shard: &str| {
            text.lines()
                .filter(|line| line.contains(&format!("shard=\"{shard}\"")))
                .collect::<Vec<_>>()
        };
        assert_eq!(of("0").len(), SHARD_GAUGES.len());
        assert!(of("0").contains(&"tallymesh_shard_events_total{shard=\"0\"} 7"));
        assert_eq!(of("1"), Vec::<&str>::new(), "unknown, not zero");
        assert_eq!(of("2"), ["tallymesh_shard_up{shard=\"2\"} 0"]);
    }
}
