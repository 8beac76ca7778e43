//! A node that runs out of file descriptors says so, and recovers without a restart.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tallymesh_chaos_tests::fleet::node::http::{Http, HttpOutcome};
use tallymesh_chaos_tests::fleet::{Fleet, FleetOptions};

use crate::test_cluster::{PATIENCE, options};

const BATCH_EVENTS: u64 = 100;

/// Sends a MiB that does not compress. It uses a connection that is open already.
async fn send(fleet: &Fleet, batch: u64) -> HttpOutcome {
    let events = Value::from_iter((0..BATCH_EVENTS).map(|n| {
        let text = String::from_iter((0..330).map(|_| format!("{:032x}", rand::random::<u128>())));
        json!({"event": "view", "event_id": format!("{batch}-{n}"), "text": text})
    }));
    fleet.http.post(&fleet.nodes[0], "/v1/events", &events, PATIENCE).await
}

async fn health_says(fleet: &Fleet, text: &str) -> Result<()> {
    let says = async || {
        let said = match fleet.http.ask(&fleet.nodes[0], "/health", &[], PATIENCE).await {
            HttpOutcome::Answered(health) => health.to_string(),
            other => format!("{other:?}"),
        };
        if said.contains(text) { Ok(()) } else { Err(said) }
    };
    fleet.until(text, PATIENCE, says).await.map(drop)
}

/// Sends batches while no file opens, and again afterwards. Returns how many were acknowledged the
/// first time. The shard writes a snapshot after 8 MiB.
async fn outlive(segment: &str, batches: u64, complaint: &str) -> Result<u64> {
    let mut options = FleetOptions { shards: 1, ..options(1)? };
    options.settings.extend([format!("log.segment={segment}"), "log.max=32MiB".to_owned()]);
    let fleet = Fleet::start(options).await?;
    fleet.nodes[0].deny_files(true).await?;
    let mut acked = 0;
    while acked < batches && matches!(send(&fleet, acked).await, HttpOutcome::Answered(_)) {
        acked += 1;
    }
    health_says(&fleet, complaint).await?;
    fleet.nodes[0].deny_files(false).await?;
    health_says(&fleet, r#""status":"ok""#).await?;
    for batch in acked..=batches {
        let sent = Http::again(async || send(&fleet, batch).await).await;
        ensure!(matches!(sent, HttpOutcome::Answered(_)), "{sent:?}");
    }
    fleet.nodes[0].kill().await?;
    fleet.nodes[0].start().await?;
    fleet.all_ready(PATIENCE).await?;
    let query = [("metric", "view"), ("range", "1h")];
    let answer = fleet.http.get_ok(&fleet.nodes[0], "/v1/query", &query).await?;
    ensure!(answer["data"][0]["values"]["count"] == (batches + 1) * BATCH_EVENTS, "{answer}");
    Ok(acked)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_waits_until_it_can_open_its_next_file() -> Result<()> {
    let acked = outlive("1MiB", 3, "writes continue by themselves").await?;
    ensure!(acked < 3, "nothing was refused");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_keeps_counting_while_its_snapshot_cannot_be_written() -> Result<()> {
    let acked = outlive("16MiB", 12, "are written once that changes").await?;
    ensure!(acked == 12, "only {acked} batches were acknowledged");
    Ok(())
}
