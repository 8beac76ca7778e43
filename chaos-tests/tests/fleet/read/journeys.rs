//! Funnels and distinct people stay correct through a leader change, late events and the
//! identification of anonymous users.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tallymesh_chaos_tests::fleet::load::SEND_TIME_MAX;
use tallymesh_chaos_tests::fleet::node::http::HttpOutcome;
use tallymesh_chaos_tests::fleet::wall_clock::wall_ms;
use tallymesh_chaos_tests::fleet::{Fleet, FleetOptions};
use tallymesh_chaos_tests::process::binary;

use crate::test_cluster::{PATIENCE, SHARDS};

const PEOPLE: u64 = 90;
const STEPS: &str = "page_view,signup_started,purchase";

struct TestCluster {
    fleet: Fleet,
    now_ms: i64,
}

impl TestCluster {
    /// Starts three nodes whose rows move to the shards of their people after a second. They keep
    /// no raw events, which could stand in for rows that are lost.
    async fn start(replication: &str) -> Result<Self> {
        let mut options = FleetOptions { shards: SHARDS, ..FleetOptions::new(3, binary()?) };
        options.replication = replication.to_owned();
        options.settings.extend(["windows.lateness=1s", "retention.raw=0s"].map(str::to_owned));
        Ok(Self { fleet: Fleet::start(options).await?, now_ms: wall_ms() })
    }

    /// Waits until no rows are on their way, as far as these nodes know.
    async fn delivered(&self, nodes: &[usize]) -> Result<()> {
        let waiting = async {
            for node in nodes.iter().map(|node| &self.fleet.nodes[*node]) {
                let name = "tallymesh_shard_journey_rows_waiting";
                while self.fleet.http.figure(node, name).await? > 0.0 {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
            Ok(())
        };
        tokio::time::timeout(PATIENCE, waiting).await.context("rows stay in their outbox")?
    }

    /// Sends an event for each person whose number modulo 3 is in `thirds`, and retries until it is
    /// acknowledged. `ids` names the id fields to set.
    async fn did(
        &self,
        node: usize,
        thirds: &[u64],
        event: &str,
        minutes_ago: i64,
        ids: &[&str],
    ) -> Result<()> {
        let one = |person: u64| {
            let mut one = json!({"event": event, "event_id": format!("{event}-{person}"), "timestamp": self.now_ms - minutes_ago * 60_000,
                                 "source": format!("s{}", person % 7)});
            ids.iter().for_each(|id| one[*id] = json!(format!("{id} {person}")));
            one
        };
        let events: Vec<Value> =
            (0..PEOPLE).filter(|person| thirds.contains(&(person % 3))).map(one).collect();
        let acked = async {
            while !matches!(
                self.fleet
                    .http
                    .post(&self.fleet.nodes[node], "/v1/events", &json!(events), SEND_TIME_MAX)
                    .await,
                HttpOutcome::Answered(_)
            ) {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(PATIENCE, acked)
            .await
            .with_context(|| format!("{event} at node {node}"))
    }

    /// Checks the funnel and the number of distinct people at these nodes.
    async fn says(&self, nodes: &[usize], by_step: [u64; 3], all: u64) -> Result<()> {
        for node in nodes {
            let (http, node) = (&self.fleet.http, &self.fleet.nodes[*node]);
            let funnel = http
                .get_ok(node, "/v1/funnel", &[("steps", STEPS), ("range", "1d"), ("window", "6h")])
                .await?;
            let steps = funnel["data"][0]["steps"].as_array().context("steps")?;
            let people: Vec<u64> =
                steps.iter().filter_map(|step| step["people"].as_u64()).collect();
            ensure!(people == by_step, "{by_step:?}: {funnel}");
            let counted = http
                .get_ok(node, "/v1/query", &[("metric", "*"), ("agg", "people"), ("range", "1d")])
                .await?;
            ensure!(
                counted["data"][0]["values"]["people"] == all
                    && counted["receipt"]["complete"] == true,
                "{all}: {counted}"
            );
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn people_stay_who_they_are_whoever_leads_and_whatever_comes_late() -> Result<()> {
    let test = TestCluster::start("3").await?;
    test.did(0, &[0, 1, 2], "page_view", 180, &["anonymous_id"]).await?;
    test.did(1, &[0], "signup_started", 120, &["anonymous_id"]).await?;
    // This purchase is too early to count in the funnel, but it makes the event name known.
    test.did(2, &[2], "purchase", 200, &["anonymous_id"]).await?;
    test.says(&[0, 1, 2], [90, 30, 0], 90).await?;

    // Rows may be on their way.
    test.fleet.nodes[0].kill().await?;
    // The users are not linked to their devices yet.
    test.did(1, &[0, 1], "purchase", 60, &["user_id"]).await?;
    test.says(&[1, 2], [90, 30, 0], 150).await?;
    test.did(2, &[0, 1], "login", 90, &["anonymous_id", "user_id"]).await?;
    test.says(&[1, 2], [90, 30, 30], 90).await?;

    test.fleet.nodes[0].start().await?;
    test.fleet.all_ready(PATIENCE).await?;
    // These events arrive hours late, and are sent twice.
    for node in [0, 2] {
        test.did(node, &[1], "signup_started", 100, &["anonymous_id"]).await?;
    }
    test.says(&[0, 1, 2], [90, 60, 60], 90).await?;
    test.delivered(&[0, 1, 2]).await?;
    test.says(&[0, 1, 2], [90, 60, 60], 90).await
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_of_shards_without_a_copy_here_are_fetched() -> Result<()> {
    let test = TestCluster::start("1").await?;
    test.did(0, &[0, 1, 2], "page_view", 180, &["anonymous_id"]).await?;
    test.did(1, &[0, 1], "signup_started", 120, &["anonymous_id", "user_id"]).await?;
    test.did(2, &[0], "purchase", 60, &["user_id"]).await?;
    test.says(&[0, 1, 2], [90, 60, 30], 90).await?;
    test.delivered(&[0, 1, 2]).await?;
    test.did(2, &[1], "purchase", 60, &["user_id"]).await?;
    test.says(&[0, 1, 2], [90, 60, 60], 90).await?;
    // The last third logged in a week before the range.
    test.did(0, &[2], "login", 8 * 1_440, &["anonymous_id", "user_id"]).await?;
    test.did(1, &[2], "signup_started", 120, &["user_id"]).await?;
    test.says(&[0, 1, 2], [90, 90, 60], 90).await?;
    test.delivered(&[0, 1, 2]).await?;
    test.says(&[0, 1, 2], [90, 90, 60], 90).await
}
