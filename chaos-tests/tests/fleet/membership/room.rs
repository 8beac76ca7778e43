//! Shards that do not fit into a node's share of the disk must not cost the cluster its history.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde::Deserialize;
use serde_json::Value;
use tallymesh_chaos_tests::fleet::node::Node;
use tallymesh_chaos_tests::fleet::{Fleet, FleetOptions};

use super::batches::{BATCH_BYTES, acked, batch, name_in, padding};
use crate::test_cluster::{PATIENCE, options};

const SHARD_BATCHES: usize = 4;
/// The raw events of a filled shard. The rest of its history is small beside them.
const SHARD_BYTES: f64 = (SHARD_BATCHES * BATCH_BYTES) as f64;
/// Raw events are not deleted until they are older than this.
const RAW_KEPT_MIN_MS: i64 = 60_000;
/// A node checks its disk once a minute, and the first check may find the events too new.
const CHECKED_WITHIN: Duration = Duration::from_secs(180);

#[tokio::test(flavor = "multi_thread")]
async fn health_names_a_node_that_is_too_small_for_any_shard() -> Result<()> {
    let fleet = fleet_before_a_small_node().await?;
    fleet.nodes[3].start().await?;
    warned(&fleet, "node n4 has no room for shard").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make chaos"]
async fn a_small_node_gets_no_shard_and_costs_no_events() -> Result<()> {
    let fleet = fleet_before_a_small_node().await?;
    // From here on, the events are old enough to be deleted.
    next_checks(&fleet, &fleet.nodes[..3]).await?;
    fleet.nodes[3].start().await?;
    warned(&fleet, "node n4 has no room for shard").await?;

    let checks = next_checks(&fleet, &fleet.nodes).await?;
    ensure!(checks.iter().all(|check| !check.is_over), "{checks:?}\n{}", fleet.logs());
    let of_small = logged_checks(&fleet.nodes[3])?;
    ensure!(of_small.iter().all(|check| check.history_bytes == 0), "n4 got a shard: {of_small:?}");
    spread_over(&fleet, 3).await?;
    no_event_is_deleted(&fleet, &fleet.nodes[..3]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make chaos"]
async fn nodes_that_stand_in_for_a_lost_one_exceed_their_shares_and_keep_all_events() -> Result<()>
{
    // Each node has three shards before the repair, and four after it.
    const SHARE: f64 = 3.5;
    let disk = rustix::fs::statvfs(std::env::temp_dir())?;
    ensure!(disk.f_bavail > disk.f_blocks / 10, "this test needs a tenth of the disk to be free");
    let mut options = options(4)?;
    options.settings.push("cluster.lost_after=10s".to_owned());
    let fleet = filled_fleet(options, &[SHARE; 4]).await?;
    fleet.nodes[3].kill().await?;
    spread_over(&fleet, 3).await?;

    for check in next_checks(&fleet, &fleet.nodes[..3]).await? {
        let is_at_risk =
            check.raw_age_ms.is_some() && check.history_bytes as f64 > SHARE * SHARD_BYTES;
        ensure!(is_at_risk, "there was no reason to delete events: {check:?}\n{}", fleet.logs());
        ensure!(!check.is_over, "the share was not raised: {check:?}\n{}", fleet.logs());
    }
    no_event_is_deleted(&fleet, &fleet.nodes[..3]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_that_cost_history_need_confirmation() -> Result<()> {
    // Four shards exceed this share, but by so little that a drain goes through.
    let fleet = filled_fleet(options(4)?, &[3.7; 4]).await?;
    needs_confirmation(&fleet, "settings replication=4").await?;
    needs_confirmation(&fleet, "drain n4").await?;
    fleet.nodes[3].kill().await?;
    needs_confirmation(&fleet, "remove n4").await?;
    let cluster = fleet.cluster(0).await?;
    ensure!(cluster["replication"] == 3 && cluster["nodes"][3]["draining"] == false, "{cluster}");

    let removed = fleet.until("n4 is removed", PATIENCE, async || {
        cluster_command(&fleet, "remove n4 --yes").await.map(drop)
    });
    removed.await?;
    spread_over(&fleet, 3).await
}

/// Checks that a dry run tells the cost, and that the command is refused without a terminal.
async fn needs_confirmation(fleet: &Fleet, command: &str) -> Result<()> {
    let told = fleet.until("a dry run tells the cost", PATIENCE, async || {
        let said = cluster_command(fleet, &format!("{command} --dry-run")).await?;
        if said.contains("Shorter: history, by about") { Ok(()) } else { Err(said) }
    });
    told.await?;
    // After a kill, the shards of that node need a moment for their elections.
    let mut result = Ok(String::new());
    let answered = fleet.until("every shard has a majority", PATIENCE, async || {
        result = cluster_command(fleet, command).await;
        match &result {
            Err(said) if said.contains("no majority at the moment") => Err(said.clone()),
            _ => Ok(()),
        }
    });
    answered.await?;
    ensure!(result.as_ref().is_err_and(|said| said.contains("--yes")), "{command}: {result:?}");
    Ok(())
}

/// Runs `tallymesh cluster` against the first node. Returns its stderr, as an error if it fails.
async fn cluster_command(fleet: &Fleet, words: &str) -> Result<String, String> {
    let mut command = tokio::process::Command::new(&fleet.options.binary);
    command.arg("cluster").args(words.split(' ')).args(["--url", &fleet.nodes[0].url("")]);
    let output = command.stdin(Stdio::null()).output().await.map_err(|error| error.to_string())?;
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    if output.status.success() { Ok(said) } else { Err(said) }
}

/// Starts the initial members, at least three, and fills each shard with [`SHARD_BYTES`]. `shares`
/// has each node's `lake.disk_max`, counted in such shards. The planner learns their final sizes a
/// moment later, from heartbeats.
async fn filled_fleet(mut options: FleetOptions, shares: &[f64]) -> Result<Fleet> {
    ensure!(shares.len() == options.nodes, "each node needs a share");
    let disk = rustix::fs::statvfs(std::env::temp_dir())?;
    let shard_percent = 100.0 * SHARD_BYTES / (disk.f_blocks * disk.f_frsize) as f64;
    let setting = |share: &f64| vec![format!("lake.disk_max={}%", share * shard_percent)];
    options.node_settings = shares.iter().map(setting).collect();
    options.settings.extend([
        // Each name has to stay in its shard.
        "hot_events.automatic=false".to_owned(),
        "lake.disk_grace=0s".to_owned(),
        "logs.format=json".to_owned(),
        "logs.level=info,tallymesh_node_services::lake::disk_budget=debug".to_owned(),
    ]);
    let members = options.initial_members.unwrap_or(options.nodes);
    let fleet = Fleet::prepare(options).await?;
    for node in &fleet.nodes[..members] {
        node.start().await?;
    }
    spread_over(&fleet, members).await?;
    let paddings: Vec<String> = (0..).take(SHARD_BATCHES).map(padding).collect();
    for shard in 0..u64::from(fleet.options.shards) {
        let name = name_in(&fleet, &fleet.nodes[0], shard).await?;
        for (number, text) in (1..).zip(&paddings) {
            acked(&fleet, &fleet.nodes[0], batch(&name, number, text)).await?;
        }
    }
    fleet.all_ready(PATIENCE).await?;
    Ok(fleet)
}

/// Three large nodes, and one that has yet to start. Even its raised share would hold no shard.
async fn fleet_before_a_small_node() -> Result<Fleet> {
    let options = FleetOptions { initial_members: Some(3), ..options(4)? };
    filled_fleet(options, &[10.0, 10.0, 10.0, 0.5]).await
}

/// Waits until all replicas are spread evenly over the first `nodes` nodes and have caught up, and
/// the metadata group has three voters.
async fn spread_over(fleet: &Fleet, nodes: usize) -> Result<()> {
    let spread = fleet.until("the replicas are spread evenly", PATIENCE, async || {
        let cluster = fleet.cluster(0).await.map_err(|error| format!("{error:#}"))?;
        if is_spread(fleet, &cluster, nodes) { Ok(()) } else { Err(cluster.to_string()) }
    });
    spread.await?;
    fleet.all_ready(PATIENCE).await.map(drop)
}

fn is_spread(fleet: &Fleet, cluster: &Value, nodes: usize) -> bool {
    let shards = items(&cluster["shards"]);
    let held = |node: &Node| {
        let names = shards.iter().flat_map(|shard| items(&shard["desired_replicas"]));
        names.filter(|name| name.as_str() == Some(node.name.as_str())).count()
    };
    let counts: Vec<usize> = fleet.nodes[..nodes].iter().map(held).collect();
    let replicas = usize::from(fleet.options.shards) * fleet.options.copies();
    counts.iter().sum::<usize>() == replicas
        && counts.iter().all(|count| (replicas / nodes..=replicas.div_ceil(nodes)).contains(count))
        && shards.iter().all(|shard| shard["joining"][0].is_null() && shard["leaving"][0].is_null())
        && items(&cluster["nodes"]).iter().filter(|node| node["votes"] == true).count() >= 3
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Waits until `/health` of the first node has a warning with this text.
async fn warned(fleet: &Fleet, text: &str) -> Result<()> {
    let warns = fleet.until(text, PATIENCE, async || {
        let health = fleet.http.get_ok(&fleet.nodes[0], "/health", &[]).await;
        let warnings = health.map_err(|error| format!("{error:#}"))?["warnings"].to_string();
        if warnings.contains(text) { Ok(()) } else { Err(warnings) }
    });
    warns.await.map(drop)
}

/// What a node logs when it has compared its history with its share.
#[derive(Debug, Deserialize)]
struct Check {
    history_bytes: u64,
    /// Age of the oldest raw event, if it has any.
    raw_age_ms: Option<i64>,
    /// If this is false, the check deletes no history.
    is_over: bool,
}

fn logged_checks(node: &Node) -> Result<Vec<Check>> {
    let log = std::fs::read_to_string(&node.log)?;
    let lines = log.lines().filter(|line| line.contains("checked the disk limit"));
    // The last line may be incomplete.
    Ok(lines.filter_map(|line| serde_json::from_str(line).ok()).collect())
}

/// Waits for the next check of each node, except for checks that find raw events too new to delete.
async fn next_checks(fleet: &Fleet, nodes: &[Node]) -> Result<Vec<Check>> {
    let earlier = nodes.iter().map(logged_checks).collect::<Result<Vec<_>>>()?;
    let mut checks = Vec::new();
    for (node, earlier) in nodes.iter().zip(earlier) {
        let checked = fleet.until("the disk limit is checked", CHECKED_WITHIN, async || {
            let all = logged_checks(node).map_err(|error| format!("{error:#}"))?;
            let mut later = all.into_iter().skip(earlier.len());
            let next = later.find(|check| check.raw_age_ms.is_none_or(|ms| ms > RAW_KEPT_MIN_MS));
            checks.push(next.ok_or_else(|| format!("not on {}", node.name))?);
            Ok(())
        });
        checked.await?;
    }
    Ok(checks)
}

async fn no_event_is_deleted(fleet: &Fleet, nodes: &[Node]) -> Result<()> {
    for node in nodes {
        let deleted = fleet.http.figure(node, "tallymesh_shard_evicted_events_total").await?;
        ensure!(deleted == 0.0, "{} deleted {deleted} raw events\n{}", node.name, fleet.logs());
        // A deletion shows here as soon as it is agreed on, before the shards carry it out.
        let warnings = fleet.http.get_ok(node, "/health", &[]).await?["warnings"].to_string();
        ensure!(!warnings.contains("the disk limit was reached"), "{}: {warnings}", node.name);
    }
    Ok(())
}
