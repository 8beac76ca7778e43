//! Files are damaged on several replicas of a shard at once, or on all.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use anyhow::{Context, Result, ensure};
use futures::FutureExt;
use futures::future::try_join_all;
use serde_json::{Value, json};
use tallymesh_chaos_tests::fleet::nemesis::equal;
use tallymesh_chaos_tests::fleet::node::Node;
use tallymesh_chaos_tests::fleet::node::http::{Http, HttpOutcome, single};
use tallymesh_chaos_tests::fleet::wall_clock::wall_ms;
use tallymesh_chaos_tests::fleet::{Fleet, FleetOptions};

use super::lost_files::repair;
use super::raw_damage::leader;
use crate::test_cluster::{PATIENCE, options};

/// With this many rows, a shard writes them to a file once no more arrive.
const PEOPLE: i64 = 36_000;
const DAY_MS: i64 = 86_400_000;

async fn post(fleet: &Fleet, node: usize, path: &str, body: &Value) -> Result<()> {
    let sent =
        Http::again(async || fleet.http.post(&fleet.nodes[node], path, body, PATIENCE).await);
    let sent = sent.await;
    ensure!(matches!(sent, HttpOutcome::Answered(_)), "{sent:?}");
    Ok(())
}

/// Starts three replicas. No raw events are kept, which could stand in for what is damaged.
async fn empty_fleet(settings: &[&str]) -> Result<Fleet> {
    let mut options = FleetOptions { shards: 1, ..options(3)? };
    let quick = ["retention.raw=0s", "windows.lateness=100ms", "windows.tick=100ms"];
    options.settings.extend(quick.iter().chain(settings).map(|setting| (*setting).to_owned()));
    Fleet::start(options).await
}

/// Sends an event of each of these people. Those of `all` people are spread over some days.
async fn send(fleet: &Fleet, people: Range<i64>, all: i64) -> Result<()> {
    let from_ms = wall_ms() - 9 * DAY_MS;
    for first in people.step_by(2_000) {
        let events = Value::from_iter((first..first + 2_000).map(|n| {
            let (id, ms) = (n.to_string(), from_ms + n * 8 * DAY_MS / all);
            json!({"event": "view", "event_id": id, "user_id": id, "timestamp": ms, "source": (n % 2_000).to_string()})
        }));
        post(fleet, 0, "/v1/events", &events).await?;
    }
    Ok(())
}

async fn stop(fleet: &Fleet) -> Result<()> {
    try_join_all((0..3).map(|node| fleet.terminate(node))).await.map(drop)
}

async fn start(fleet: &Fleet, nodes: &[usize]) -> Result<()> {
    try_join_all(nodes.iter().map(|node| fleet.nodes[*node].start())).await.map(drop)
}

/// Returns a stopped fleet in which these nodes have damaged journey rows.
async fn fleet_with_damaged_rows(damaged: &[usize]) -> Result<Fleet> {
    let fleet = empty_fleet(&[]).await?;
    send(&fleet, 0..PEOPLE, PEOPLE).await?;
    let are_written = async || {
        for node in &fleet.nodes {
            let bytes = fleet.http.figure(node, "tallymesh_shard_journey_bytes").await.ok();
            (bytes > Some(PEOPLE as f64)).then_some(()).ok_or_else(|| format!("{bytes:?}"))?;
        }
        Ok(())
    };
    fleet.until("the rows are in files", PATIENCE, are_written).await?;
    stop(&fleet).await?;
    for node in damaged {
        ensure!(fleet.nodes[*node].damage_journey_rows().await? > 0, "no rows are in files");
    }
    Ok(fleet)
}

/// A number over all days, and whether it is complete.
async fn total(fleet: &Fleet, node: &Node, agg: &str) -> Result<(i64, bool)> {
    let query = [("metric", "view"), ("range", "11d"), ("agg", agg)];
    let answer = fleet.http.get_ok(node, "/v1/query", &query).await?;
    Ok((single(&answer, agg)? as i64, answer["receipt"]["complete"] == true))
}

/// Repeats audits until one finds no difference on any node.
async fn until_audit_agrees(fleet: &Fleet) -> Result<()> {
    let agrees = async || {
        let audit = fleet.http.get_ok(&fleet.nodes[0], "/v1/audit", &[]).await;
        let audit = audit.map_err(|why| why.to_string())?;
        if audit["running"].is_null() && audit["result"] == "agrees" {
            return Ok(());
        }
        if audit["running"].is_null() {
            post(fleet, 0, "/v1/audit", &Value::Null).await.map_err(|why| why.to_string())?;
        }
        Err(audit["differences"].to_string())
    };
    fleet.until("an audit agrees", PATIENCE, agrees).await.map(drop)
}

/// Returns a stopped fleet with at least three history files.
async fn fleet_with_history() -> Result<Fleet> {
    let fleet = empty_fleet(&["lake.hot=1MiB", "retention.journeys=0s"]).await?;
    // Sent at once, the events may all leave memory in one file of minutes and one of hours.
    for (people, least) in [(0..PEOPLE, 1), (PEOPLE..2 * PEOPLE, 3)] {
        send(&fleet, people, 2 * PEOPLE).await?;
        let have_files = async || {
            let files = fleet.nodes.iter().filter_map(|node| node.history_files().ok());
            let most = files.map(|all| all.len()).max().unwrap_or_default();
            (most >= least).then_some(()).ok_or_else(|| format!("{most} files"))
        };
        fleet.until("history is in files", PATIENCE, have_files).await?;
    }
    // Followers write their files with the snapshot at which they stop.
    equal(&fleet).await?;
    stop(&fleet).await?;
    Ok(fleet)
}

async fn check_events(fleet: &Fleet) -> Result<()> {
    for node in &fleet.nodes {
        let found = total(fleet, node, "events").await?;
        ensure!(found == (2 * PEOPLE, true), "{found:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_replica_is_rebuilt_from_two_that_do_not_know_of_their_own_damage() -> Result<()>
{
    let fleet = fleet_with_history().await?;
    let by_content = |node: &Node| -> Result<BTreeMap<_, _>> {
        node.history_files()?.into_iter().map(|path| Ok((std::fs::read(&path)?, path))).collect()
    };
    let (mut one, mut other) = (by_content(&fleet.nodes[0])?, by_content(&fleet.nodes[1])?);
    std::fs::remove_file(one.pop_first().context("no files")?.1)?;
    fleet.nodes[1].flip_bits(vec![other.pop_last().context("no files")?.1]).await?;
    fleet.nodes[2].damage_snapshots()?;
    start(&fleet, &[0, 1, 2]).await?;
    let are_repaired = async || {
        let wanted = ["damaged history file", "damaged history file", "rebuilt a damaged replica"];
        for (node, text) in fleet.nodes.iter().zip(wanted) {
            let log = std::fs::read_to_string(&node.log).unwrap_or_default();
            log.contains(text).then_some(()).ok_or_else(|| node.name.clone())?;
        }
        Ok(())
    };
    fleet.until("all are repaired", PATIENCE, are_repaired).await?;
    fleet.all_ready(PATIENCE).await?;
    check_events(&fleet).await
}

#[tokio::test(flavor = "multi_thread")]
async fn history_files_are_put_back_although_no_replica_has_them_all() -> Result<()> {
    let fleet = fleet_with_history().await?;
    // Each file stays intact on one node: one each on the first two, and the rest on the last.
    let mut kept = BTreeSet::new();
    for (at, node) in fleet.nodes.iter().enumerate() {
        let mut damaged = node.history_files()?;
        let mut left = if at == 2 { usize::MAX } else { 1 };
        damaged.retain(|path| {
            let is_kept = left > 0 && kept.insert(std::fs::read(path).unwrap_or_default());
            left -= usize::from(is_kept);
            !is_kept
        });
        ensure!(node.flip_bits(damaged).await? > 0, "{} has too few files", node.name);
    }
    start(&fleet, &[0, 1, 2]).await?;
    fleet.all_ready(PATIENCE).await?;
    until_audit_agrees(&fleet).await?;
    check_events(&fleet).await
}

#[tokio::test(flavor = "multi_thread")]
async fn two_damaged_replicas_are_rebuilt_from_the_third() -> Result<()> {
    let fleet = fleet_with_damaged_rows(&[1, 2]).await?;
    // One of the two leads. The other is as far as it is, and so would be its successor.
    start(&fleet, &[1, 2]).await?;
    let event = json!({"event": "click", "event_id": "1"});
    let write = async || post(&fleet, 1, "/v1/events", &event).await.map_err(|e| e.to_string());
    fleet.until("they take an event", PATIENCE, write).await?;
    start(&fleet, &[0]).await?;
    fleet.all_ready(PATIENCE).await?;
    until_audit_agrees(&fleet).await?;
    for node in &fleet.nodes {
        let found = total(&fleet, node, "people").await?;
        ensure!(found == (PEOPLE, true), "{found:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_that_is_damaged_everywhere_elects_leaders_until_its_rows_are_given_up()
-> Result<()> {
    let fleet = fleet_with_damaged_rows(&[0, 1, 2]).await?;
    start(&fleet, &[0, 1, 2]).await?;
    fleet.all_ready(PATIENCE).await?;
    post(&fleet, 0, "/v1/audit", &Value::Null).await?;
    let all_know = async || {
        for node in &fleet.nodes {
            let health =
                fleet.http.get_ok(node, "/health", &[]).await.map_err(|e| e.to_string())?;
            let said = health.to_string();
            said.contains("no other replica has replaced").then_some(()).ok_or(said)?;
        }
        Ok(())
    };
    fleet.until("all know that none is intact", PATIENCE, all_know).await?;

    let first = leader(&fleet).await?;
    let (other, event) = ((first + 1) % 3, json!({"event": "click", "event_id": "1"}));
    fleet.nodes[first].kill().await?;
    post(&fleet, other, "/v1/events", &event).await?;
    let (people, is_complete) = total(&fleet, &fleet.nodes[other], "people").await?;
    ensure!(0 < people && people < PEOPLE && !is_complete, "{people}, {is_complete}");
    let refused = repair(&fleet, other, &["--give-up", "--yes"]).await?;
    let waits_for = format!("once {} is up", fleet.nodes[first].name);
    let is_refused = String::from_utf8_lossy(&refused.stdout).contains(&waits_for);
    ensure!(is_refused && !refused.status.success(), "{refused:?}");

    start(&fleet, &[first]).await?;
    fleet.all_ready(PATIENCE).await?;
    let is_given_up = async || match repair(&fleet, other, &["--give-up", "--yes"]).await {
        Ok(said) if said.status.success() => Ok(()),
        said => Err(format!("{said:?}")),
    };
    fleet.until("the rows are given up", PATIENCE, is_given_up).await?;
    until_audit_agrees(&fleet).await?;
    let (people, is_complete) = total(&fleet, &fleet.nodes[first], "people").await?;
    ensure!(0 < people && people < PEOPLE && !is_complete, "{people}, {is_complete}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_that_all_replicas_have_lost_are_rebuilt_from_the_raw_events_of_all_nodes()
-> Result<()> {
    const FEW: i64 = 4_000;
    let mut options = FleetOptions { shards: 4, ..options(3)? };
    options.settings.push("windows.lateness=100ms".to_owned());
    let (fleet, from_ms) = (Fleet::start(options).await?, wall_ms() - 9 * DAY_MS);
    // Each person is only counted once if the link from the device is there, too.
    let visits = |people: std::ops::Range<i64>| {
        Value::from_iter(people.flat_map(|n| {
            let (ms, source) = (from_ms + n % FEW * 8 * DAY_MS / FEW, (n % 50).to_string());
            [None, Some(n.to_string())].map(|user| {
                json!({"event": "view", "event_id": format!("{n} {user:?}"), "user_id": user,
                    "anonymous_id": format!("d{n}"), "timestamp": ms, "source": source})
            })
        }))
    };
    let rows = async |events: i64| {
        for node in &fleet.nodes {
            let rows = fleet.http.figure(node, "tallymesh_shard_journey_rows").await.ok();
            (rows == Some(events as f64)).then_some(()).ok_or_else(|| format!("{rows:?}"))?;
        }
        Ok(())
    };
    post(&fleet, 0, "/v1/events", &visits(0..FEW)).await?;
    fleet.until("the rows have arrived", PATIENCE, async || rows(2 * FEW).await).await?;
    // A request to forget somebody has every replica write a snapshot.
    let forgotten = fleet.http.delete(&fleet.nodes[0], "/v1/users/nobody", PATIENCE).await;
    ensure!(matches!(forgotten, HttpOutcome::Answered(_)), "{forgotten:?}");
    let are_written = async || {
        let has_files = |node: &Node| node.shard_files("journeys-").is_ok_and(|all| all.len() >= 4);
        fleet.nodes.iter().all(has_files).then_some(()).ok_or_else(String::new)
    };
    fleet.until("the rows are in files", PATIENCE, are_written).await?;
    stop(&fleet).await?;
    try_join_all(fleet.nodes.iter().map(Node::damage_journey_rows)).await?;
    start(&fleet, &[0, 1, 2]).await?;
    fleet.all_ready(PATIENCE).await?;

    // Late events of the same days keep arriving.
    let mut people = FEW;
    let is_repaired = async || match repair(&fleet, 1, &[]).await {
        Ok(said) if said.status.success() => Ok(()),
        said => Err(format!("{said:?}")),
    };
    let mut repaired = std::pin::pin!(fleet.until("the rows are rebuilt", PATIENCE, is_repaired));
    let repaired = loop {
        post(&fleet, 0, "/v1/events", &visits(people..people + 5)).await?;
        people += 5;
        if let Some(repaired) = (&mut repaired).now_or_never() {
            break repaired;
        }
    };
    repaired?;
    let logs =
        fleet.nodes.iter().map(|node| std::fs::read_to_string(&node.log).unwrap_or_default());
    ensure!(String::from_iter(logs).contains("were rebuilt from raw events"));
    until_audit_agrees(&fleet).await?;
    fleet
        .until("all replicas have each row once", PATIENCE, async || rows(2 * people).await)
        .await?;
    for node in &fleet.nodes {
        let found = total(&fleet, node, "people").await?;
        ensure!(found == (people, true), "{found:?} of {people}");
    }
    Ok(())
}
