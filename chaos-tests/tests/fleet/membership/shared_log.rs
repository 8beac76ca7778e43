//! All shards of a node share one log. Those that are idle or have no majority must not fill it.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tallymesh_chaos_tests::fleet::load::SEND_TIME_MAX;
use tallymesh_chaos_tests::fleet::node::Node;
use tallymesh_chaos_tests::fleet::node::http::{Sent, single};
use tallymesh_chaos_tests::fleet::{Fleet, all_time};

use super::batches::{BATCH_BYTES, BATCH_EVENTS, acked, batch, name_in, padding};
use crate::test_cluster::{PATIENCE, options};

/// The smallest `log.max` that a node accepts.
const LOG_MAX_MIB: usize = 32;
/// Twice the limit, and a partly used file at each end.
const LOG_DIR_BYTES_MAX: u64 = (2 * LOG_MAX_MIB as u64 + 2) << 20;
/// Batches before the restart, and again after it.
const BATCHES: usize = 3 * LOG_MAX_MIB;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute: make chaos"]
async fn a_shard_without_a_majority_does_not_fill_the_log_of_the_others() -> Result<()> {
    let mut options = options(5)?;
    options.shards = 8;
    options.settings = vec![
        format!("log.max={LOG_MAX_MIB}MiB"),
        "log.segment=1MiB".to_owned(),
        // What is kept for dead followers would come on top of the limit.
        "log.catch_up=0B".to_owned(),
        // The busy name has to stay in its shard.
        "hot_events.automatic=false".to_owned(),
        "ingest.append_timeout=3s".to_owned(),
    ];
    let fleet = Fleet::start(options).await?;
    let mut chosen = None;
    let placed = fleet.until("a node leads two suitable shards", PATIENCE, async || {
        let cluster = fleet.cluster(0).await.map_err(|error| format!("{error:#}"))?;
        chosen = Some(choose(&fleet, &cluster).ok_or_else(|| cluster.to_string())?);
        Ok(())
    });
    placed.await?;
    let (stuck, healthy, replicas) = chosen.context("two shards")?;
    let [node, second, third] = replicas.map(|number| &fleet.nodes[number]);
    let stuck = name_in(&fleet, node, stuck).await?;
    let healthy = name_in(&fleet, node, healthy).await?;
    let padding = padding(1);

    second.kill().await?;
    third.kill().await?;
    let unacked = batch(&stuck, 1, &padding);
    let sent = fleet.http.send(node, unacked.clone(), SEND_TIME_MAX).await;
    ensure!(matches!(sent, Sent::Unknown(_)), "without a majority: {sent:?}");

    for round in 0..2 {
        if round > 0 {
            node.kill().await?;
            node.start().await?;
        }
        for number in (1..=BATCHES).map(|number| round * BATCHES + number) {
            acked(&fleet, node, batch(&healthy, number, &padding)).await?;
            let bytes = log_bytes(node)?;
            ensure!(bytes <= LOG_DIR_BYTES_MAX, "the log has {bytes} bytes after batch {number}");
        }
        let carried = fleet.http.figure(node, "tallymesh_log_carried_bytes_total").await?;
        ensure!(carried > (BATCH_BYTES / 2) as f64, "round {round} carried only {carried} bytes");
    }

    // Together, the two could elect a leader that lacks the stuck entry. One alone has to take it.
    second.start().await?;
    let ack = acked(&fleet, node, unacked).await?;
    ensure!(ack["duplicates"] == BATCH_EVENTS, "the carried entry was lost: {ack}");
    third.start().await?;
    fleet.all_ready(PATIENCE).await?;
    for (name, batches) in [(stuck, 2), (healthy, 1 + 2 * BATCHES)] {
        let mut query = vec![("metric", name.as_str()), ("agg", "count"), ("partial", "fail")];
        query.extend(all_time());
        let sent = batches * BATCH_EVENTS;
        for node in &fleet.nodes {
            let count = single(&fleet.http.get_ok(node, "/v1/query", &query).await?, "count")?;
            ensure!(count == sent as f64, "{} counts {count} of {sent} `{name}`", node.name);
        }
    }
    Ok(())
}

/// Finds two shards with the same leader but not the same followers, and the nodes of the first,
/// leader first. Finds none while shards move, or until all nodes vote in the metadata group, which
/// then survives the loss of any two.
fn choose(fleet: &Fleet, cluster: &Value) -> Option<(u64, u64, [usize; 3])> {
    if cluster["nodes"].as_array()?.iter().any(|node| node["votes"] != true) {
        return None;
    }
    let mut placed = Vec::new();
    for shard in cluster["shards"].as_array()? {
        let names = &shard["desired_replicas"];
        let moves = !shard["joining"][0].is_null() || !shard["leaving"][0].is_null();
        if moves || shard["leader"] != names[0] {
            return None;
        }
        let node = |at: usize| names[at].as_str().and_then(|name| fleet.number(name));
        placed.push((shard["shard"].as_u64()?, [node(0)?, node(1)?, node(2)?]));
    }
    placed.iter().find_map(|&(stuck, nodes)| {
        let (healthy, _) = placed.iter().find(|(_, others)| {
            others[0] == nodes[0] && others.iter().any(|other| !nodes.contains(other))
        })?;
        Some((stuck, *healthy, nodes))
    })
}

/// The size of a node's log files, except for those that are deleted meanwhile.
fn log_bytes(node: &Node) -> Result<u64> {
    let files = std::fs::read_dir(node.data_dir.join("log"))?;
    Ok(files.flatten().filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum())
}
