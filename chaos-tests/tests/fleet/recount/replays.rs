//! A new metric is computed for past events while events arrive and the nodes computing it are
//! killed: each event counts once, and a partial result is never visible.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tallymesh_chaos_tests::fleet::wall_clock::wall_ms;
use tallymesh_chaos_tests::fleet::{Fleet, FleetOptions};
use tallymesh_chaos_tests::process::binary;

use super::{post, sales};
use crate::test_cluster::{PATIENCE, SHARDS};

/// Events per request.
const EVENTS: u64 = 5_000;
const KEEP: &str = "/v1/query/keep?metric=buy&range=1h&group_by=plan&agg=sum(amount)&as=sales";

/// Sends one round of events, spread over two days. A round always has the same events.
async fn buy(fleet: &Fleet, node: usize, round: u64, now_ms: i64) -> Result<()> {
    let event = |n: u64| {
        let plan = if n.is_multiple_of(2) { "free" } else { "pro" };
        json!({"event": "buy", "event_id": n.to_string(), "timestamp": now_ms - (n % 48) as i64 * 3_600_000, "user_id": format!("u{}", n % 700),
               "source": format!("s{}", n % 40), "plan": plan, "amount": 3})
    };
    let events: Vec<Value> = (round * EVENTS..(round + 1) * EVENTS).map(event).collect();
    post(fleet, node, "/v1/events", &json!(events)).await.map(drop)
}

/// The expected counts after this many rounds.
fn expected(rounds: u64) -> Value {
    let half = rounds * EVENTS / 2;
    let row = |plan: &str| json!({"group": plan, "events": half, "sum": half * 3});
    json!([row("free"), row("pro")])
}

#[tokio::test(flavor = "multi_thread")]
async fn the_past_of_a_metric_is_whole_whoever_is_lost_while_it_is_counted() -> Result<()> {
    let fleet =
        Fleet::start(FleetOptions { shards: SHARDS, ..FleetOptions::new(3, binary()?) }).await?;
    let (now_ms, mut rounds) = (wall_ms(), 0);
    while rounds < 12 {
        buy(&fleet, rounds as usize, rounds, now_ms).await?;
        rounds += 1;
    }
    post(&fleet, 0, KEEP, &json!({})).await?;
    // Kill each node in turn, while it leads shards for which it computes past values.
    for lost in [2, 1, 0] {
        fleet.nodes[lost].kill().await?;
        buy(&fleet, lost + 1, rounds, now_ms).await?;
        buy(&fleet, lost + 2, rounds - 1, now_ms).await?;
        rounds += 1;
        let seen = sales(&fleet, (lost + 1) % 3).await?;
        ensure!(seen.is_none_or(|seen| seen == expected(rounds)), "after node {lost} was lost");
        fleet.nodes[lost].start().await?;
        fleet.all_ready(PATIENCE).await?;
    }
    let done = async || {
        let all = fleet
            .http
            .get_ok(&fleet.nodes[0], "/v1/replays", &[])
            .await
            .map_err(|error| error.to_string())?;
        if all["data"][0]["state"] == "done" { Ok(()) } else { Err(all.to_string()) }
    };
    fleet.until("the past is counted", PATIENCE, done).await?;
    buy(&fleet, 0, rounds, now_ms).await?;
    for node in 0..3 {
        let seen = sales(&fleet, node).await?;
        ensure!(seen == Some(expected(rounds + 1)), "node {node}: {seen:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_replica_of_the_events_finds_their_first_day() -> Result<()> {
    let fleet =
        Fleet::start(FleetOptions { shards: SHARDS, ..FleetOptions::new(4, binary()?) }).await?;
    let event = json!({"event": "buy", "event_id": "1", "timestamp": wall_ms() - 77 * 86_400_000});
    post(&fleet, 0, "/v1/events", &event).await?;
    post(&fleet, 0, "/v1/definitions", &json!({"name": "sales", "event": ["buy"]})).await?;
    let dry = json!({"metric": "sales", "dry_run": true});
    let first = post(&fleet, 0, "/v1/replays", &dry).await?;
    for node in 0..4 {
        let planned = post(&fleet, node, "/v1/replays", &dry).await?;
        let is_right = planned["events"] == 1 && planned["days"] == first["days"];
        ensure!(is_right, "node {node}: {planned}");
    }
    Ok(())
}
