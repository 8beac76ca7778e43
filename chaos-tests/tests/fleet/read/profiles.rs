//! Events are counted by the latest attributes of their users, no matter which nodes received them
//! or which nodes were lost in between.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tallymesh_chaos_tests::fleet::load::SEND_TIME_MAX;
use tallymesh_chaos_tests::fleet::node::http::HttpOutcome;
use tallymesh_chaos_tests::fleet::{Fleet, FleetOptions, LOOK_EVERY};
use tallymesh_chaos_tests::process::binary;

use crate::test_cluster::{PATIENCE, SHARDS};

/// Enough users to have some in every shard.
const USERS: u64 = 60;

/// Sends a request until it is acked.
async fn post(fleet: &Fleet, node: usize, path: &str, body: &Value) -> Result<Value> {
    let acked = async {
        loop {
            if let HttpOutcome::Answered(ack) =
                fleet.http.post(&fleet.nodes[node], path, body, SEND_TIME_MAX).await
            {
                return ack;
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    };
    tokio::time::timeout(PATIENCE, acked).await.with_context(|| format!("{path} at node {node}"))
}

async fn say(fleet: &Fleet, node: usize, plan: &str) -> Result<()> {
    let said: Vec<Value> = (0..USERS)
        .map(|user| json!({"user_id": format!("u{user}"), "properties": {"plan": plan}}))
        .collect();
    let ack = post(fleet, node, "/v1/profiles", &json!(said)).await?;
    ensure!(ack["rejected"] == json!([]), "{ack}");
    Ok(())
}

/// Sends one event per user to a node. Returns the number of new events by plan.
async fn buy(
    fleet: &Fleet,
    node: usize,
    before: &mut BTreeMap<String, u64>,
) -> Result<BTreeMap<String, u64>> {
    let round: u64 = before.values().sum();
    let events: Vec<Value> = (0..USERS)
        .map(|user| {
            json!({
                "event": "buy",
                "event_id": format!("{round}-{user}"),
                "user_id": format!("u{user}")
            })
        })
        .collect();
    post(fleet, node, "/v1/events", &json!(events)).await?;
    let asked = [("metric", "plans"), ("range", "1h"), ("agg", "count"), ("group_by", "user.plan")];
    let answer = fleet.http.get_ok(&fleet.nodes[node], "/v1/query", &asked).await?;
    ensure!(answer["receipt"]["complete"] == true, "{answer}");
    let rows = answer["data"].as_array().context("rows")?.iter();
    let now: BTreeMap<String, u64> = rows
        .map(|row| Some((row["group"]["user.plan"].to_string(), row["values"]["count"].as_u64()?)))
        .collect::<Option<_>>()
        .context("counts")?;
    let added = now
        .iter()
        .map(|(plan, count)| (plan.clone(), count - before.get(plan).unwrap_or(&0)))
        .filter(|(_, added)| *added > 0)
        .collect();
    *before = now;
    Ok(added)
}

#[tokio::test(flavor = "multi_thread")]
async fn events_count_by_what_was_last_said_of_their_users() -> Result<()> {
    let fleet =
        Fleet::start(FleetOptions { shards: SHARDS, ..FleetOptions::new(3, binary()?) }).await?;
    post(
        &fleet,
        0,
        "/v1/definitions",
        &json!({"name": "plans", "event": ["buy"], "dimensions": ["user.plan"]}),
    )
    .await?;
    for node in &fleet.nodes {
        let known = async {
            while !fleet
                .http
                .get_ok(node, "/v1/definitions", &[])
                .await?
                .to_string()
                .contains("plans")
            {}
            anyhow::Ok(())
        };
        tokio::time::timeout(PATIENCE, known).await.context("the definition")??;
    }
    let (mut counted, all) =
        (BTreeMap::new(), |plan: &str| BTreeMap::from([(plan.to_owned(), USERS)]));
    // Two nodes have cached these users as unknown. They must see at once the profiles that a third
    // node receives.
    for node in [1, 2] {
        let added = buy(&fleet, node, &mut counted).await?;
        ensure!(added == all("null"), "{added:?}");
    }
    for (said_at, plan) in [(0, "free"), (2, "pro")] {
        say(&fleet, said_at, plan).await?;
        for node in [1, 2] {
            let added = buy(&fleet, node, &mut counted).await?;
            ensure!(added == all(&format!("{plan:?}")), "{plan} at node {node}: {added:?}");
        }
    }
    fleet.nodes[0].kill().await?;
    say(&fleet, 1, "team").await?;
    let added = buy(&fleet, 2, &mut counted).await?;
    ensure!(added == all("\"team\""), "after a node was lost: {added:?}");
    fleet.nodes[0].start().await?;
    fleet.all_ready(PATIENCE).await?;
    let added = buy(&fleet, 0, &mut counted).await?;
    ensure!(added == all("\"team\""), "where it was not heard: {added:?}");
    Ok(())
}
