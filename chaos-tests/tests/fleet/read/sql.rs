//! SQL over shards that only other nodes have. Those nodes aggregate their own files; if they
//! cannot, the answer must still be the same.

use anyhow::{Result, bail, ensure};
use serde_json::{Value, json};
use tallymesh_chaos_tests::fleet::node::StartOptions;
use tallymesh_chaos_tests::fleet::node::http::{Http, HttpOutcome};
use tallymesh_chaos_tests::fleet::{Fleet, FleetOptions};
use tallymesh_chaos_tests::process::binary;

use super::events::send;
use crate::test_cluster::{PATIENCE, SHARDS};

/// More events than fit into one DataFusion batch, and a multiple of the numbers of users, plans
/// and sources.
const EVENTS: usize = 19_600;
const ELSEWHERE: &str = "Aggregated by another node";

async fn post(fleet: &Fleet, node: usize, sql: &str) -> HttpOutcome {
    let (node, query) = (&fleet.nodes[node], json!({"query": sql}));
    Http::again(async || fleet.http.post(node, "/v1/sql", &query, PATIENCE).await).await
}

async fn rows(fleet: &Fleet, node: usize, sql: &str) -> Result<Value> {
    match post(fleet, node, sql).await {
        HttpOutcome::Answered(answer) => Ok(answer["rows"].clone()),
        other => bail!("{sql}: {other:?}\n{}", fleet.logs()),
    }
}

/// Returns the plan that was actually executed. It has no fragments if one of them failed.
async fn plan_run(fleet: &Fleet, node: usize, sql: &str) -> Result<String> {
    Ok(rows(fleet, node, &format!("explain analyze {sql}")).await?.to_string())
}

/// Returns SQL statements that aggregate raw events, each with its expected rows.
fn aggregates() -> [(&'static str, Value); 5] {
    let by_plan = (0..5).map(|plan| json!([format!("p{plan}"), EVENTS / 5, 7]));
    [
        ("select count(distinct event_id) from events", json!([[EVENTS]])),
        (
            "select plan, count(*), count(distinct user_id) from events
             where time > now() - interval '1 day' group by plan order by plan",
            by_plan.collect(),
        ),
        (
            "select avg(event_id::int), quantile(event_id::int, 1.0) from events",
            json!([[(EVENTS - 1) as f64 / 2.0, EVENTS - 1]]),
        ),
        // Two distributed subqueries (fragments) that differ only in their filter.
        (
            "select (select count(*) from events where plan = 'p1') as of_plan,
                    (select count(*) from events where user_id = 'u1') as of_user",
            json!([[EVENTS / 5, EVENTS / 7]]),
        ),
        // The inner aggregate is distributed as a fragment. The outer one needs its result, so it
        // runs on this node.
        (
            "select count(*) from events where user_id = (select max(user_id) from events)",
            json!([[EVENTS / 7]]),
        ),
    ]
}

/// Statements whose answers other systems got wrong when they began to aggregate on several nodes.
const TRICKY: [&str; 9] = [
    "select source, sum(event_id::int) as n from events group by 1 order by n desc limit 3",
    "select source, max(event_id::int) as n from events group by 1 order by n desc limit 3",
    "select count(*) from (select distinct user_id from events limit 100) as some_users",
    "select plan, count(distinct user_id), count(distinct source) from events group by 1 order by 1",
    "select user_id from events group by 1 having count(*) > 2000 order by 1",
    "select plan, user_id, count(*) from events group by rollup (plan, user_id) order by 1, 2",
    "select median(event_id::int), min(time) < now(), sum(value) from events where plan <> 'p0'",
    "select array_agg(event_id order by event_id) from events where event_id like '7_'",
    "select source, sum(events), users(users) from rollups_1m where events > 1 group by 1 order by 1",
];

#[tokio::test(flavor = "multi_thread")]
async fn other_nodes_aggregate_their_own_files_or_else_send_them() -> Result<()> {
    let mut options = FleetOptions::new(2, binary()?);
    (options.shards, options.replication) = (SHARDS, "1".to_owned());
    let fleet = Fleet::start(options).await?;
    for first in (0..EVENTS).step_by(EVENTS / 4) {
        send(&fleet, 0, first..first + EVENTS / 4).await?;
    }
    for node in 0..2 {
        for (sql, expected) in aggregates() {
            let found = rows(&fleet, node, sql).await?;
            ensure!(found == expected, "{sql}: {found}");
            let plan = plan_run(&fleet, node, sql).await?;
            ensure!(plan.contains(ELSEWHERE), "{sql}: {plan}\n{}", fleet.logs());
        }
    }

    for sql in TRICKY {
        let plain = json!({"query": sql, "settings": {"remote_aggregation": false}});
        let plain = fleet.http.post(&fleet.nodes[0], "/v1/sql", &plain, PATIENCE).await;
        let found = rows(&fleet, 0, sql).await?;
        let is_same = matches!(&plain, HttpOutcome::Answered(plain) if plain["rows"] == found);
        ensure!(is_same, "{sql}: {found}, not {plain:?}");
    }

    let some = plan_run(&fleet, 0, "select distinct event_id from events limit 3").await?;
    ensure!(!some.contains(ELSEWHERE), "reading a few rows is quicker: {some}");

    let counts = "select event, count(*) from events group by event";
    ensure!(rows(&fleet, 0, counts).await? == json!([["buy", EVENTS]]));
    let plan = plan_run(&fleet, 0, counts).await?;
    ensure!(plan.contains("Counted by the metric engine"), "{plan}");

    let single = "select event_id from events where event_id like '1959_' order by 1";
    let ids = (19_590..EVENTS).map(|id| json!([id.to_string()]));
    ensure!(rows(&fleet, 0, single).await? == ids.collect::<Value>());

    // The statement fails on one event, which only one node has.
    let failing = "select sum(1 / (event_id::int - 7)) from events";
    for node in 0..2 {
        let told = format!("{:?}", post(&fleet, node, failing).await);
        ensure!(told.contains("by zero"), "{told}");
    }

    let args = ["--set", "sql.program=/nowhere"].map(Into::into).into();
    fleet.nodes[1].set_start_options(StartOptions { args, ..StartOptions::default() }).await;
    fleet.nodes[1].kill().await?;
    fleet.nodes[1].start().await?;
    fleet.all_ready(PATIENCE).await?;
    for (sql, expected) in aggregates() {
        let found = rows(&fleet, 0, sql).await?;
        ensure!(found == expected, "without SQL on the other node, {sql}: {found}");
        ensure!(!plan_run(&fleet, 0, sql).await?.contains(ELSEWHERE), "{sql}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_replica_reports_expired_events() -> Result<()> {
    // With a single replica in all, one of the nodes can only learn the cutoff from the other.
    let mut options = FleetOptions::new(2, binary()?);
    (options.shards, options.replication) = (1, "1".to_owned());
    options.settings.push("retention.raw=0s".to_owned());
    let fleet = Fleet::start(options).await?;
    send(&fleet, 0, 0..10).await?;
    let sql = "select count(*) from events where time > now() - interval '1 day'";
    for node in 0..2 {
        let is_reported = async || match post(&fleet, node, sql).await {
            HttpOutcome::Answered(got) if got["receipt"]["expired"][0]["table"] == "events" => {
                Ok(())
            }
            other => Err(format!("{other:?}")),
        };
        fleet.until("expired events are reported", PATIENCE, is_reported).await?;
    }
    Ok(())
}
