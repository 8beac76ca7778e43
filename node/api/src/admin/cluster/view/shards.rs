//! The shards in `GET /v1/cluster`, with their replicas and what they store.

use serde::Serialize;
use tallymesh_protocol::time::rfc3339;
use tallymesh_replica::ShardStatus;
use tallymesh_storage::windows::HistoryStats;
use utoipa::ToSchema;

#[derive(Serialize, ToSchema)]
pub(super) struct ClusterShard {
    shard: u16,
    /// Name of the node that leads the shard. Null if there is none.
    #[schema(required)]
    pub(super) leader: Option<String>,
    replicas: Vec<ClusterReplica>,
    /// Names of the nodes that should hold a replica. The first is the preferred leader.
    desired_replicas: Vec<String>,
    /// Nodes that are receiving a replica.
    joining: Vec<Joining>,
    /// Names of the nodes whose replica is being removed.
    leaving: Vec<String>,
    /// Number of arbitrary nodes that can fail without stopping writes to this shard or losing its
    /// acknowledged data.
    may_lose: usize,
    /// Names of the nodes whose replicas diverge from the majority and are being replaced. If there
    /// is no majority, lists all nodes whose replicas differ. Empty if all replicas match.
    unequal: Vec<String>,
    /// Raft term. This field and the shard's other statistics are null if the responding node has
    /// no status from any replica.
    #[schema(required)]
    term: Option<u64>,
    /// Index of the last entry in the leader's log.
    #[schema(required)]
    last_log: Option<u64>,
    /// Index of the last committed entry.
    #[schema(required)]
    commit: Option<u64>,
    /// Index of the last applied entry.
    #[schema(required)]
    applied: Option<u64>,
    /// Number of entries that the slowest replica has not applied yet.
    #[schema(required)]
    lag: Option<u64>,
    /// Index of the last entry in the leader's newest snapshot.
    #[schema(required)]
    snapshot: Option<u64>,
    /// When the leader's newest snapshot was written. Null if there is none.
    #[schema(required, format = DateTime)]
    last_snapshot: Option<String>,
    /// Why the shard stopped. Null if it is running.
    #[schema(required)]
    stopped: Option<String>,
    /// Number of events that the shard has counted.
    #[schema(required)]
    events: Option<u64>,
    /// Event time up to which all windows are closed. Null before the first event.
    #[schema(required, format = DateTime)]
    watermark: Option<String>,
    /// How much data is in each storage tier.
    #[schema(required)]
    tiers: Option<ClusterTiers>,
    /// The most recent leader change, after a failure or a leadership transfer. Null if the
    /// responding node has not seen one since it started.
    #[schema(required)]
    last_failover: Option<ClusterFailover>,
}

/// A shard's data by storage tier. The tiers do not overlap.
#[derive(Serialize, ToSchema)]
struct ClusterTiers {
    /// In memory, or in memory-mapped files.
    hot: ClusterTier,
    /// The part of the hot windows that cannot move to files yet, whatever `lake.hot` says, in
    /// bytes: mostly the minutes of the current hour.
    #[schema(required = false)]
    staying_bytes: u64,
    /// In Parquet files on the disks of all nodes with a replica.
    warm: ClusterTier,
    /// In Parquet files in the store at `lake.url`.
    cold: ClusterTier,
    /// Number of warm and cold files that still hold deleted or replaced rows. Queries skip these
    /// rows until the files have been rewritten.
    #[schema(required = false)]
    files_to_rewrite: u64,
}

/// Number and size (in bytes) of the aggregated windows in one tier.
#[derive(Serialize, ToSchema)]
struct ClusterTier {
    bytes: u64,
    windows: u64,
    /// Start of the oldest block or file; for events in memory, their arrival. Null if there is none.
    #[schema(required, format = DateTime)]
    from: Option<String>,
    raw: ClusterRawTier,
}

/// Number and size (in bytes) of the raw events in one tier.
#[derive(Serialize, ToSchema)]
struct ClusterRawTier {
    bytes: u64,
    events: u64,
    /// Event time of the oldest event, or its arrival time for events in memory. Null if there are
    /// no events.
    #[schema(required, format = DateTime)]
    from: Option<String>,
}

impl From<&ShardStatus> for ClusterTiers {
    fn from(status: &ShardStatus) -> Self {
        let raw = |bytes: u64, events: u64, oldest_ms: Option<i64>| ClusterRawTier {
            bytes,
            events,
            from: oldest_ms.map(rfc3339),
        };
        let files = |stats: &HistoryStats, events: &HistoryStats| {
            let (from, raw) =
                (stats.oldest_ms.map(rfc3339), raw(events.bytes, events.events, events.oldest_ms));
            ClusterTier { bytes: stats.bytes, windows: stats.windows, from, raw }
        };
        let history = &status.history;
        let hot = ClusterTier {
            bytes: status.window_bytes,
            windows: status.windows,
            from: history.oldest_ms.map(rfc3339),
            raw: raw(history.raw_bytes, history.raw_held, history.raw_oldest_ms),
        };
        Self {
            hot,
            staying_bytes: history.staying_bytes,
            warm: files(&history.here, &history.raw_here),
            cold: files(&history.stored, &history.raw_stored),
            files_to_rewrite: history.files_to_rewrite(),
        }
    }
}

#[derive(Serialize, ToSchema)]
struct ClusterFailover {
    #[schema(format = DateTime)]
    at: String,
    from: String,
    to: String,
    /// How long the shard had no known leader, in milliseconds.
    gap_ms: u64,
}

#[derive(Serialize, ToSchema)]
#[schema(as = JoiningReplica)]
struct Joining {
    node: String,
    /// Number of snapshot bytes transferred so far. Only the receiving node reports this; null on
    /// other nodes.
    #[schema(required)]
    done_bytes: Option<u64>,
    /// Size of the snapshot, in bytes.
    #[schema(required)]
    total_bytes: Option<u64>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Role {
    Leader,
    Follower,
    /// It does not vote yet.
    Learner,
}

#[derive(Serialize, ToSchema)]
struct ClusterReplica {
    node: String,
    role: Role,
    /// Index of the last applied entry. Null if the node cannot be reached.
    #[schema(required)]
    applied: Option<u64>,
    /// Number of entries that the replica has not applied yet.
    #[schema(required)]
    lag: Option<u64>,
    /// Checksum of the state at `applied`. It is the same for all replicas that have applied the
    /// same entries.
    #[schema(required)]
    checksum: Option<String>,
    #[schema(required)]
    stopped: Option<String>,
}

/// Builds a shard's statistics from the status of its leader, or of the most advanced replica.
/// Without a status, they are all null.
fn figures(shard: u16, leader: Option<String>, status: Option<&ShardStatus>) -> ClusterShard {
    ClusterShard {
        shard,
        leader,
        replicas: Vec::new(),
        desired_replicas: Vec::new(),
        joining: Vec::new(),
        leaving: Vec::new(),
        may_lose: 0,
        unequal: Vec::new(),
        term: status.map(|s| s.term),
        last_log: status.map(|s| s.last_log_index),
        commit: status.map(|s| s.committed_index),
        applied: status.map(|s| s.applied_index),
        lag: status.map(|s| s.committed_index.saturating_sub(s.applied_index)),
        snapshot: status.map(|s| s.snapshot_index),
        last_snapshot: status.and_then(|s| s.last_snapshot_ms).map(rfc3339),
        stopped: status.and_then(|s| s.stopped.clone()),
        events: status.map(|s| s.events),
        watermark: status
            .filter(|s| s.watermark_ms > i64::MIN && s.events > 0)
            .map(|s| rfc3339(s.watermark_ms)),
        tiers: status.map(ClusterTiers::from),
        last_failover: None,
    }
}

pub(super) fn of_single_node(name: &str, status: &ShardStatus) -> ClusterShard {
    let leader = status.leader.filter(|_| status.stopped.is_none()).map(|_| name.to_owned());
    // A replica that could not be opened has a failure reason, but no statistics.
    let open = status.is_open.then_some(status);
    let replica = ClusterReplica {
        node: name.to_owned(),
        role: if leader.is_some() { Role::Leader } else { Role::Follower },
        applied: open.map(|status| status.applied_index),
        lag: open.map(|_| 0),
        checksum: None,
        stopped: status.stopped.clone(),
    };
    let stopped = status.stopped.clone();
    ClusterShard {
        replicas: vec![replica],
        desired_replicas: vec![name.to_owned()],
        stopped,
        ..figures(status.shard, leader, open)
    }
}

pub(super) fn of_shard(
    shard: &tallymesh_cluster::ClusterShard,
    name: &dyn Fn(&u64) -> String,
) -> ClusterShard {
    let statuses = || {
        shard.replicas.iter().filter_map(|replica| Some((replica.member, replica.status.as_ref()?)))
    };
    let leads = |member: &u64| Some(*member) == shard.leader;
    let first = statuses()
        .find(|(member, _)| leads(member))
        .or_else(|| statuses().max_by_key(|(_, status)| status.applied_index));
    let first = first.map(|(_, status)| status);
    let behind = |status: &ShardStatus| {
        first.map(|first| first.last_log_index.saturating_sub(status.applied_index))
    };
    let replica = |replica: &tallymesh_cluster::ClusterReplica| ClusterReplica {
        node: name(&replica.member),
        role: match (leads(&replica.member), replica.votes) {
            (true, _) => Role::Leader,
            (false, true) => Role::Follower,
            (false, false) => Role::Learner,
        },
        applied: replica.status.as_ref().map(|status| status.applied_index),
        lag: replica.status.as_ref().and_then(behind),
        checksum: replica.checksum.map(|checksum| format!("{checksum:016x}")),
        stopped: replica.status.as_ref().and_then(|status| status.stopped.clone()),
    };
    let joining =
        |(member, arriving): &(u64, Option<tallymesh_cluster::SnapshotProgress>)| Joining {
            node: name(member),
            done_bytes: arriving.map(|arriving| arriving.done_bytes),
            total_bytes: arriving.map(|arriving| arriving.total_bytes),
        };
    ClusterShard {
        replicas: shard.replicas.iter().map(replica).collect(),
        desired_replicas: shard.desired_replicas.iter().map(name).collect(),
        joining: shard.joining.iter().map(joining).collect(),
        leaving: shard.leaving.iter().map(name).collect(),
        may_lose: shard.may_lose,
        unequal: shard.unequal.iter().map(name).collect(),
        lag: statuses().filter_map(|(_, status)| behind(status)).max(),
        last_failover: shard.last_failover.map(|failover| {
            let (at, from, to) =
                (rfc3339(failover.at_ms), name(&failover.from), name(&failover.to));
            ClusterFailover { at, from, to, gap_ms: failover.gap_ms }
        }),
        ..figures(shard.shard, shard.leader.as_ref().map(name), first)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::{Value, json};

    use super::*;

    /// Returns the JSON of a shard, given the status that each member reports for its replica.
    fn shown(leader: Option<u64>, replicas: Vec<(u64, Option<ShardStatus>)>) -> Value {
        let replica = |(member, status)| tallymesh_cluster::ClusterReplica {
            member,
            votes: true,
            status,
            checksum: None,
        };
        let shard = tallymesh_cluster::ClusterShard {
            shard: 3,
            leader,
            desired_replicas: vec![1, 2],
            replicas: replicas.into_iter().map(replica).collect(),
            joint: None,
            joining: Vec::new(),
            leaving: Vec::new(),
            last_failover: None,
            may_lose: 0,
            unequal: BTreeSet::new(),
        };
        serde_json::to_value(of_shard(&shard, &|member: &u64| format!("n{member}"))).expect("JSON")
    }

    const FIGURES: [&str; 7] =
        ["term", "last_log", "commit", "applied", "lag", "snapshot", "events"];

    #[test]
    fn what_was_not_heard_of_a_shard_is_null_and_not_zero() {
        // The leader may be known before the replicas are, but that alone provides no figures.
        for shard in [shown(Some(1), Vec::new()), shown(None, vec![(1, None), (2, None)])] {
            for figure in FIGURES.into_iter().chain(["last_snapshot", "watermark", "stopped"]) {
                assert_eq!(shard.get(figure), Some(&Value::Null), "{figure}: {shard}");
            }
        }
        assert_eq!(shown(Some(1), Vec::new())["leader"], "n1");
        let new = shown(None, vec![(1, Some(ShardStatus::default())), (2, None)]);
        for figure in FIGURES {
            assert_eq!(
                new[figure], 0,
                "{figure} of a replica that is there and has nothing: {new}"
            );
        }
        assert_eq!(new["replicas"][1]["lag"], Value::Null);
    }

    #[test]
    fn figures_are_those_of_the_leader_else_of_whoever_is_furthest() {
        let status = |applied_index, events| ShardStatus {
            term: 4,
            last_log_index: 9,
            applied_index,
            events,
            ..ShardStatus::default()
        };
        let replicas = || vec![(1, Some(status(7, 70))), (2, Some(status(8, 80)))];
        let (led, lost) = (shown(Some(1), replicas()), shown(None, replicas()));
        assert_eq!((&led["events"], &lost["events"]), (&json!(70), &json!(80)));
        assert_eq!(
            (&led["term"], &led["lag"], &led["replicas"][1]["lag"]),
            (&json!(4), &json!(2), &json!(1))
        );
    }

    #[test]
    fn shard_that_could_not_be_opened_says_why_and_no_figures() {
        let status =
            ShardStatus { shard: 2, stopped: Some("damaged".to_owned()), ..ShardStatus::default() };
        let shard = serde_json::to_value(of_single_node("n1", &status)).expect("JSON");
        assert_eq!(
            (&shard["stopped"], &shard["replicas"][0]["stopped"]),
            (&json!("damaged"), &json!("damaged"))
        );
        for figure in FIGURES {
            assert_eq!(shard[figure], Value::Null, "{figure}: {shard}");
        }
        assert_eq!(shard["replicas"][0]["applied"], Value::Null);
        let running = ShardStatus { is_open: true, events: 5, ..status };
        let shard = serde_json::to_value(of_single_node("n1", &running)).expect("JSON");
        assert_eq!(
            (&shard["events"], &shard["stopped"]),
            (&json!(5), &json!("damaged")),
            "it stopped while it ran"
        );
    }
}
