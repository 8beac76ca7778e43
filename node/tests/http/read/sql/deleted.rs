//! SQL skips deleted rows in files that have not been rewritten yet, also on other nodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde_json::{Value, json};
use tallymesh_node::boot::Machine;
use tallymesh_node::config::units::{ByteSize, OrAuto};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::time::{DAY_MS, MINUTE_MS};
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::windows::KeptFile;

use super::program;
use crate::http::admin::fleet::{fleet_with, stop};
use crate::http::harness::{TestNode, TightDisk, in_time};
use crate::http::lake::crowded;

/// 2026-01-01T00:00:00Z.
const FIRST_MS: i64 = 1_767_225_600_000;
const EVENTS: i64 = 24_000;
const SHARDS: u16 = 4;
/// Free disk space that suffices for events and SQL, but not for rewriting a file.
const TIGHT_BYTES: u64 = 80 << 20;
const PLENTY_BYTES: u64 = 1 << 39;

/// Whether an event belongs to the import that is deleted. These are purchases of the first days,
/// among them the oldest event.
fn is_imported(n: i64) -> bool {
    n % 10 == 0 && n < 6_000
}

/// Whether an event is of the person who is forgotten. That includes the newest event, and some of
/// the import.
fn is_of_ada(n: i64) -> bool {
    (EVENTS - 1 - n) % 7 == 0
}

fn event(n: i64) -> Value {
    json!({
        "event": if n % 2 == 0 { "buy" } else { "view" },
        "event_id": n.to_string(),
        "timestamp": FIRST_MS + n * MINUTE_MS / 2,
        "user_id": if is_of_ada(n) { "ada".to_owned() } else { (n % 900).to_string() },
        "source": format!("s{}", n % 23),
        "value": n,
        "import_label": if is_imported(n) { "wrong" } else { "right" },
    })
}

/// Statements with their rows after both deletions. Most are ones that other engines got wrong.
fn statements() -> Vec<(&'static str, Value)> {
    let left = Vec::from_iter((0..EVENTS).filter(|n| !is_imported(*n) && !is_of_ada(*n)));
    let (count, last) = (left.len(), left[left.len() - 1]);
    // Forgetting a person changes no counts.
    let totals = |name: &str, is_defined: bool, rest: i64| {
        let counted = (0..EVENTS).filter(|n| n % 2 == rest && !is_imported(*n));
        json!([name, is_defined, counted.clone().count(), counted.sum::<i64>()])
    };
    let totals =
        json!([totals("buy", false, 0), totals("view", false, 1), totals("view", true, 0)]);
    vec![
        ("select count(*) from events", json!([[count]])),
        ("select sum(value)::bigint from events", json!([[left.iter().sum::<i64>()]])),
        ("select count(*) from (select event_id from events limit 19000) some", json!([[19_000]])),
        ("select value::int from events order by time limit 1", json!([[left[0]]])),
        ("select value::int from events order by time desc limit 1", json!([[last]])),
        ("select extract(second from min(time))::int from events", json!([[30]])),
        ("select * from events where user_id = 'ada' or import_label = 'wrong'", json!([])),
        // Only the deleted events cannot be converted.
        ("select count(*) from events where user_id::int >= 0", json!([[count]])),
        ("select count(*) from events a join events b using (event_id)", json!([[count]])),
        (
            "select metric, defined, sum(events), sum(sum)::bigint from rollups_1m
             group by 1, 2 order by 1, 2",
            totals.clone(),
        ),
        (
            "select metric, defined, sum(events), sum(sum)::bigint from rollups_1h
             group by 1, 2 order by 1, 2",
            totals,
        ),
    ]
}

async fn from_files(node: &TestNode, sql: &str, remote_aggregation: bool) -> Value {
    let settings = json!({"metric_engine": false, "remote_aggregation": remote_aggregation});
    let body = json!({"query": sql, "settings": settings});
    let mut got = in_time(sql, node.post_json("/v1/sql", &body)).await;
    assert!(got.is_ok(), "{sql}: {got:?}");
    got.body["rows"].take()
}

/// For how many shards some file is like this.
fn shards_with(nodes: &[TestNode], is_like: fn(&KeptFile) -> bool) -> usize {
    let has = |state: &ShardState| state.kept_files().any(|kept| is_like(kept));
    let replicas = nodes.iter().map(|node| node.node().app().router.local());
    let of_shard =
        |shard: u16| replicas.clone().find_map(|local| local.glance(ShardId(shard), has));
    (0..SHARDS).filter(|shard| of_shard(*shard) == Some(true)).count()
}

async fn until_shards_with(nodes: &[TestNode], shards: u16, is_like: fn(&KeptFile) -> bool) {
    in_time("files", async {
        while shards_with(nodes, is_like) != usize::from(shards) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sql_skips_deleted_rows_until_their_files_are_rewritten() {
    let Some(program) = program() else { return };
    let free_bytes = Arc::new(AtomicU64::new(PLENTY_BYTES));
    let disk = Arc::new(TightDisk { free_bytes: free_bytes.clone() });
    let mut nodes = fleet_with(
        |_| Machine { disk: disk.clone(), ..Machine::this_one() },
        |_, config| {
            crowded(config);
            (config.cluster.shards, config.cluster.replication) = (SHARDS, OrAuto::Set(1));
            (config.lake.raw, config.sql.program) = (ByteSize(0), program.display().to_string());
        },
    )
    .await;
    // This metric is counted again, and the event of the same name is not.
    let (node, namesake) = (&nodes[0], json!({"name": "view", "event": ["buy"]}));
    assert!(node.post_json("/v1/definitions", &namesake).await.is_ok());
    for first in (0..EVENTS).step_by(4_000) {
        let events = (first..first + 4_000).map(event).collect();
        assert_eq!(node.post_json("/v1/events", &events).await.counts().1, 4_000);
    }
    for node in &nodes {
        node.save().await;
    }
    until_shards_with(&nodes, SHARDS, |kept| kept.file.is_raw()).await;
    until_shards_with(&nodes, SHARDS, |kept| {
        !kept.file.is_raw() && kept.file.from_ms < FIRST_MS + DAY_MS
    })
    .await;
    // The second query puts the column into memory, where it must not be used afterwards.
    for _ in 0..2 {
        from_files(node, "select sum(value) from events", true).await;
    }

    free_bytes.store(TIGHT_BYTES, Ordering::Relaxed);
    for (path, which) in [
        ("/v1/events/delete", json!({"import": "wrong"})),
        ("/v1/events/forget", json!({"users": ["ada"]})),
    ] {
        let done = node.take_back(path, which).await;
        assert_eq!(done["state"], "done", "{done}");
    }
    let check = async |remote_aggregation: bool| {
        for (sql, rows) in statements() {
            assert_eq!(from_files(node, sql, remote_aggregation).await, rows, "{sql}");
        }
    };
    check(true).await;
    check(false).await;
    let plan = from_files(node, "explain analyze select sum(value) from events", true).await;
    assert!(plan.to_string().contains("Aggregated by another node"), "{plan}");
    let of_events = shards_with(&nodes, |kept| !kept.is_whole() && kept.file.is_raw());
    let of_windows = shards_with(&nodes, |kept| !kept.is_whole() && !kept.file.is_raw());
    assert_eq!([of_events, of_windows], [usize::from(SHARDS); 2], "nothing was rewritten");

    free_bytes.store(PLENTY_BYTES, Ordering::Relaxed);
    check(true).await;
    until_shards_with(&nodes, 0, |kept| !kept.is_whole()).await;
    check(true).await;
    stop(&mut nodes).await;
}
