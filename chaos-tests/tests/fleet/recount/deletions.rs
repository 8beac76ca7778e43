//! An import is deleted and users are erased while events arrive and the nodes doing that work are
//! killed: all counts are those of the remaining events, and a partial deletion is never visible.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tallymesh_chaos_tests::fleet::clickhouse::ClickHouse;
use tallymesh_chaos_tests::fleet::wall_clock::wall_ms;
use tallymesh_chaos_tests::fleet::{Fleet, FleetOptions};
use tallymesh_chaos_tests::process::binary;

use super::{post, sales};
use crate::test_cluster::{PATIENCE, SHARDS};

/// Events per request.
const EVENTS: u64 = 5_000;
const IMPORT: &str = "march";
/// Events of one user per round.
const OF_A_USER: u64 = EVENTS / 100;

/// Tracks the rounds that were sent: regular events have a value of 3, and imported events have a
/// value of `worth`.
struct Sent {
    now_ms: i64,
    rounds: u64,
}

impl Sent {
    /// Sends one round, spread over two days. A round always has the same events.
    async fn send(
        &self,
        fleet: &Fleet,
        node: usize,
        round: u64,
        import: Option<u64>,
    ) -> Result<()> {
        let event = |n: u64| {
            let plan = if n.is_multiple_of(2) { "free" } else { "pro" };
            let mut event = json!({"event": "buy", "event_id": format!("{}{n}", if import.is_some() { "i" } else { "e" }), "timestamp": self.now_ms - (n % 48) as i64 * 3_600_000,
                                   "user_id": format!("u{}", n % 100),
                                   "source": format!("s{}", n % 40),
                                   "plan": plan,
                                   "amount": import.unwrap_or(3)});
            if import.is_some() {
                event["import_label"] = json!(IMPORT);
            }
            event
        };
        let events: Vec<Value> = (round * EVENTS..(round + 1) * EVENTS).map(event).collect();
        post(fleet, node, "/v1/events", &json!(events)).await.map(drop)
    }

    /// The expected counts after this many imported rounds.
    fn expected(&self, imported: u64, worth: u64) -> Value {
        let half = EVENTS / 2;
        let row = |plan: &str| {
            let (events, sum) =
                (half * (self.rounds + imported), half * (3 * self.rounds + worth * imported));
            json!({"group": plan, "events": events, "sum": sum})
        };
        json!([row("free"), row("pro")])
    }
}

/// Number of matching events, over all pages.
async fn events_of(fleet: &Fleet, node: usize, asked: (&str, &str)) -> Result<usize> {
    let (mut events, mut cursor) = (0, None::<String>);
    loop {
        let page = [asked, ("limit", "1000")]
            .into_iter()
            .chain(cursor.as_deref().map(|cursor| ("cursor", cursor)));
        let found =
            fleet.http.get_ok(&fleet.nodes[node], "/v1/events", &page.collect::<Vec<_>>()).await?;
        events += found["data"].as_array().context("events")?.len();
        cursor = found["cursor"].as_str().map(str::to_owned);
        if cursor.is_none() {
            return Ok(events);
        }
    }
}

/// Waits until no deletion is in progress. Returns the last one.
async fn until_gone(fleet: &Fleet) -> Result<Value> {
    let newest = async || {
        let all = fleet
            .http
            .get_ok(&fleet.nodes[0], "/v1/events/deletions", &[])
            .await
            .map_err(|error| error.to_string())?;
        Ok::<_, String>(all["data"][0].clone())
    };
    fleet
        .until("they are gone", PATIENCE, async || match newest().await? {
            of if of["state"] == "done" => Ok(()),
            of => Err(of.to_string()),
        })
        .await?;
    newest().await.map_err(anyhow::Error::msg)
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_taken_back_is_gone_whoever_is_lost_meanwhile_and_may_come_again() -> Result<()> {
    let fleet =
        Fleet::start(FleetOptions { shards: SHARDS, ..FleetOptions::new(3, binary()?) }).await?;
    post(
        &fleet,
        0,
        "/v1/definitions",
        &json!({
            "name": "sales", "event": ["buy"], "dimensions": ["plan"], "value": "properties.amount"
        }),
    )
    .await?;
    let mut sent = Sent { now_ms: wall_ms(), rounds: 0 };
    let imported = 8;
    for round in 0..imported {
        sent.send(&fleet, round as usize, round, None).await?;
        sent.rounds += 1;
        sent.send(&fleet, round as usize + 1, round, Some(100)).await?;
    }
    ensure!(sales(&fleet, 1).await? == Some(sent.expected(imported, 100)), "before");

    post(&fleet, 0, "/v1/events/delete", &json!({"import": IMPORT})).await?;
    // Kill each node in turn, while it leads shards in which it deletes events.
    for lost in [2, 1, 0] {
        fleet.nodes[lost].kill().await?;
        sent.send(&fleet, lost + 1, sent.rounds, None).await?;
        sent.rounds += 1;
        sent.send(&fleet, lost + 2, sent.rounds - 2, None).await?;
        fleet.nodes[lost].start().await?;
        fleet.all_ready(PATIENCE).await?;
    }
    let gone = until_gone(&fleet).await?;
    ensure!(gone["events"] == imported * EVENTS, "{gone}");
    for node in 0..3 {
        let seen = sales(&fleet, node).await?;
        ensure!(seen == Some(sent.expected(0, 0)), "node {node}: {seen:?}");
        ensure!(
            events_of(&fleet, node, ("filter", "import_label:march")).await? == 0,
            "node {node} still finds some"
        );
    }
    for round in 0..imported {
        sent.send(&fleet, round as usize, round, Some(5)).await?;
        sent.send(&fleet, round as usize, round, None).await?;
    }
    ensure!(
        sales(&fleet, 2).await? == Some(sent.expected(imported, 5)),
        "corrected ones count, and no others"
    );

    let forgotten = OF_A_USER * (sent.rounds + imported);
    post(&fleet, 0, "/v1/events/forget", &json!({"users": ["u7"]})).await?;
    fleet.nodes[1].kill().await?;
    fleet.nodes[1].start().await?;
    fleet.all_ready(PATIENCE).await?;
    let gone = until_gone(&fleet).await?;
    ensure!(gone["events"] == forgotten, "{forgotten}: {gone}");
    // A client's retry must not restore deleted events.
    sent.send(&fleet, 1, 0, None).await?;
    for node in 0..3 {
        ensure!(
            [
                events_of(&fleet, node, ("user", "u7")).await?,
                events_of(&fleet, node, ("user", "u8")).await?.min(1)
            ] == [0, 1],
            "node {node}"
        );
        ensure!(
            sales(&fleet, node).await? == Some(sent.expected(imported, 5)),
            "what was counted stays"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_reaches_clickhouse_after_its_shards_have_left_a_node() -> Result<()> {
    const PENDING: &str = "tallymesh_clickhouse_pending_deleted_events";
    let clickhouse = ClickHouse::start().await?;
    let mut options = FleetOptions { shards: SHARDS, ..FleetOptions::new(3, binary()?) };
    (options.replication, options.settings) = ("2".to_owned(), clickhouse.settings().into());
    let fleet = Fleet::start(options).await?;
    let until_gauge = async |node: usize, name: &str, is_right: fn(f64) -> bool| {
        let look = async || match fleet.http.figure(&fleet.nodes[node], name).await {
            Ok(value) if is_right(value) => Ok(()),
            other => Err(format!("node {node}: {other:?}")),
        };
        fleet.until(name, PATIENCE, look).await
    };
    let until_rows = async |regular: u64, imported: u64| {
        let sql = "SELECT countIf(event_id LIKE 'e%'), countIf(event_id LIKE 'i%') \
                   FROM analytics.events FINAL";
        let look = async || match clickhouse.ask(sql).await {
            Ok(rows) if rows == [json!([regular, imported])] => Ok(()),
            other => Err(format!("{other:?}")),
        };
        fleet.until("the rows are right", PATIENCE, look).await
    };
    let sent = Sent { now_ms: wall_ms(), rounds: 0 };
    sent.send(&fleet, 0, 0, None).await?;
    sent.send(&fleet, 1, 0, Some(100)).await?;
    until_rows(EVENTS, EVENTS).await?;

    // Deletions hang from now on.
    clickhouse.ask("SYSTEM STOP MERGES analytics.events").await?;
    post(&fleet, 0, "/v1/events/delete", &json!({"import": IMPORT})).await?;
    until_gauge(2, PENDING, |events| events > 0.0).await?;
    post(&fleet, 0, "/v1/cluster/drain", &json!({"node": "n3"})).await?;
    let is_empty = |node: &Value| node["name"] == "n3" && node["replicas"] == 0;
    let is_drained = async || match fleet.cluster(2).await {
        Ok(cluster) if cluster["nodes"].as_array().into_iter().flatten().any(is_empty) => Ok(()),
        other => Err(format!("{other:?}")),
    };
    fleet.until("n3 has no shards", PATIENCE, is_drained).await?;
    // The statement of n3 breaks off, and a node without shards may not send another one.
    clickhouse.kill();
    clickhouse.up().await?;

    until_rows(EVENTS, 0).await?;
    for node in 0..3 {
        until_gauge(node, PENDING, |events| events == 0.0).await?;
        until_gauge(node, "tallymesh_clickhouse_up", |up| up == 1.0).await?;
    }
    Ok(())
}
