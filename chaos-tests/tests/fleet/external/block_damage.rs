//! A bit flips in the windows of a shard's leader while it runs.

use std::os::unix::fs::FileExt;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tallymesh_chaos_tests::fleet::node::Node;
use tallymesh_chaos_tests::fleet::node::http::{Http, HttpOutcome, single};
use tallymesh_chaos_tests::fleet::watch::leaders;
use tallymesh_chaos_tests::fleet::{Fleet, FleetOptions};

use crate::test_cluster::{PATIENCE, options};

/// 2026-01-01T00:00:00Z.
const NEW_YEAR_MS: i64 = 1_767_225_600_000;
const VALUE: f64 = 1_234.567_8;
/// With this many events, the file of blocks is large enough to be mapped, and fits in `lake.hot`.
const EVENTS: i64 = 20_000;
const MAPPED_BYTES_ABOVE: f64 = 262_144.0;

/// Sends events of the month that is this many after January. The very first has the only value.
async fn send(fleet: &Fleet, month: i64) -> Result<()> {
    let from_ms = NEW_YEAR_MS + month * 31 * 86_400_000;
    for first in (0..EVENTS).step_by(2_000) {
        let events = Value::from_iter((first..first + 2_000).map(|n| {
            let (id, ms) = (format!("{month}-{n}"), from_ms + n * 10_000);
            let value = (ms == NEW_YEAR_MS).then_some(VALUE);
            json!({"event": "view", "event_id": id, "user_id": id, "timestamp": ms, "value": value})
        }));
        let send = async || fleet.http.post(&fleet.nodes[0], "/v1/events", &events, PATIENCE).await;
        let sent = Http::again(send).await;
        ensure!(matches!(sent, HttpOutcome::Answered(_)), "{sent:?}");
    }
    Ok(())
}

/// Changes the value in place, wherever a mapped file of blocks has it. Returns how often.
fn flip_value(node: &Node) -> Result<usize> {
    let mut flipped = 0;
    for file in std::fs::read_dir(node.data_dir.join("shards/0"))? {
        let path = file?.path();
        if !path.to_string_lossy().contains("/blocks-") {
            continue;
        }
        let (bytes, file) =
            (std::fs::read(&path)?, std::fs::File::options().write(true).open(path)?);
        for at in (0..bytes.len()).filter(|at| bytes[*at..].starts_with(&VALUE.to_le_bytes())) {
            file.write_all_at(&[bytes[at + 6] ^ 4], at as u64 + 6)?;
            flipped += 1;
        }
    }
    Ok(flipped)
}

/// The sum of the first minute, and the tiers that it was read from.
async fn first_minute(fleet: &Fleet, node: &Node) -> Result<(f64, String)> {
    let range = [("from", "2026-01-01T00:00:00Z"), ("to", "2026-01-01T00:01:00Z")];
    let query = [&[("metric", "view"), ("agg", "sum")], &range[..]].concat();
    let answer = fleet.http.get_ok(node, "/v1/query", &query).await?;
    Ok((single(&answer, "sum")?, answer["receipt"]["sources"].to_string()))
}

/// Starts a fleet, and damages its leader, whose number it returns.
async fn damaged_fleet() -> Result<(Fleet, usize)> {
    let mut options = FleetOptions { shards: 1, ..options(3)? };
    let settings = ["lake.hot=1MiB", "windows.lateness=100ms", "windows.tick=100ms"];
    options.settings.extend(settings.map(str::to_owned));
    let kept = ["minute", "hour", "day"].map(|grain| format!("retention.{grain}=forever"));
    options.settings.extend(kept);
    let fleet = Fleet::start(options).await?;
    send(&fleet, 0).await?;
    let are_sealed = async || {
        for node in &fleet.nodes {
            let figure = async |name| fleet.http.figure(node, name).await.ok();
            let are_sealed = figure("tallymesh_shard_window_bytes").await
                > Some(MAPPED_BYTES_ABOVE)
                && figure("tallymesh_shard_open_rows").await == Some(0.0);
            are_sealed.then_some(()).ok_or_else(|| node.name.clone())?;
        }
        Ok(())
    };
    fleet.until("the windows are in blocks", PATIENCE, are_sealed).await?;
    // A node that stops writes a snapshot.
    for node in 0..3 {
        fleet.terminate(node).await?;
        fleet.nodes[node].start().await?;
        fleet.all_ready(PATIENCE).await?;
    }
    let name = leaders(&fleet.cluster(0).await?)?.remove(0).2.context("no leader")?;
    let leader = fleet.number(&name).context("an unknown leader")?;
    ensure!(flip_value(&fleet.nodes[leader])? > 0, "the value is in no file of blocks");
    Ok((fleet, leader))
}

/// Waits until all nodes have the right sum from this tier.
async fn until_right(fleet: &Fleet, tier: &str) -> Result<()> {
    let is_right = async || {
        for node in &fleet.nodes {
            let (sum, sources) = first_minute(fleet, node).await.map_err(|why| why.to_string())?;
            let is_right = sum == VALUE && sources.contains(tier);
            is_right.then_some(()).ok_or_else(|| format!("{}: {sum} from {sources}", node.name))?;
        }
        Ok(())
    };
    fleet.until("the sum is right", PATIENCE, is_right).await.map(drop)
}

async fn until_rebuilt(fleet: &Fleet, node: usize) -> Result<()> {
    let is_rebuilt = async || {
        let log = std::fs::read_to_string(&fleet.nodes[node].log).unwrap_or_default();
        log.contains("rebuilt a damaged replica").then_some(()).ok_or("its log is silent".into())
    };
    fleet.until("the replica is rebuilt", PATIENCE, is_rebuilt).await?;
    until_right(fleet, "hot").await
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_windows_do_not_move_to_parquet() -> Result<()> {
    let (fleet, _) = damaged_fleet().await?;
    for month in 1..=3 {
        send(&fleet, month).await?;
    }
    until_right(&fleet, "warm").await
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_windows_are_rebuilt_once_an_audit_has_found_them() -> Result<()> {
    let (fleet, leader) = damaged_fleet().await?;
    let begun = fleet.http.post(&fleet.nodes[0], "/v1/audit", &Value::Null, PATIENCE).await;
    ensure!(matches!(begun, HttpOutcome::Answered(_)), "{begun:?}");
    until_rebuilt(&fleet, leader).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_query_of_damaged_windows_has_them_rebuilt_and_no_answer_is_wrong() -> Result<()>
{
    let (fleet, leader) = damaged_fleet().await?;
    let mut sum = f64::NAN;
    let is_answered = async || {
        let answer = first_minute(&fleet, &fleet.nodes[leader]).await;
        answer.map(|(found, _)| sum = found).map_err(|why| why.to_string())
    };
    fleet.until("there is an answer", PATIENCE, is_answered).await?;
    ensure!(sum == VALUE, "the first answer is {sum}");
    until_rebuilt(&fleet, leader).await
}
