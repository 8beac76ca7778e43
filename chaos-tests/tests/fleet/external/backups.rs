//! A cluster restored from a backup gives the same answers as the original, whatever the number of
//! nodes in either, and counts nothing twice.

use std::path::Path;

use anyhow::{Result, bail, ensure};
use serde_json::{Value, json};
use tallymesh_chaos_tests::fleet::load::stream::request;
use tallymesh_chaos_tests::fleet::load::{SEND_TIME_MAX, writers};
use tallymesh_chaos_tests::fleet::node::http::{Asked, Sent};
use tallymesh_chaos_tests::fleet::verify::truth::Truth;
use tallymesh_chaos_tests::fleet::verify::verify;
use tallymesh_chaos_tests::fleet::{Fleet, FleetOptions, LOOK_EVERY};
use tallymesh_chaos_tests::patience::Patience;

use crate::test_cluster::{PATIENCE, SHARDS, TestCluster, options};

/// Starts a backup on a node and waits until it is complete.
async fn back_up(fleet: &Fleet, node: usize, dir: &Path) -> Result<Value> {
    let order = json!({"url": dir.display().to_string()});
    let begun = fleet.http.post(&fleet.nodes[node], "/v1/backups", &order, PATIENCE).await;
    ensure!(matches!(begun, Asked::Answered(_)), "{begun:?}");
    let mut patience = Patience::new(PATIENCE);
    loop {
        let state = fleet.http.get_ok(&fleet.nodes[node], "/v1/backups", &[]).await?;
        if state["running"].is_null() {
            let made = state["outcome"]["backup"].clone();
            ensure!(made["id"].is_string(), "{state}\n{}", fleet.logs());
            return Ok(made);
        }
        ensure!(!patience.is_over().await, "{state}\n{}", fleet.logs());
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Starts a cluster whose first node uses a restored directory; the others join it.
async fn restored(nodes: usize, dir: &Path) -> Result<Fleet> {
    let fleet = Fleet::prepare(options(nodes)?).await?;
    let mut command = tokio::process::Command::new(&fleet.options.binary);
    command.arg("restore").arg(dir).arg("--data-dir").arg(&fleet.nodes[0].data_dir);
    command.args(["--set", &format!("cluster.shards={SHARDS}")]);
    let output = command.output().await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    for node in &fleet.nodes {
        node.start().await?;
    }
    fleet.all_ready(PATIENCE).await?;
    Ok(fleet)
}

async fn compare(fleet: &Fleet, test: &TestCluster) -> Result<()> {
    let verdict = verify(fleet, &Truth::of(&test.load.ledger)).await?;
    ensure!(verdict.differences.is_empty(), "{}\n{}", verdict.differences.join("\n"), fleet.logs());
    Ok(())
}

/// Sends all earlier events again.
async fn send_again(fleet: &Fleet, test: &TestCluster) -> Result<()> {
    for batch in test.load.ledger.batches() {
        let (body, mut patience) =
            (writers::body(&request(test.load.ledger.seed, &batch)), Patience::new(PATIENCE));
        while !matches!(
            fleet.http.send(&fleet.nodes[0], body.clone(), SEND_TIME_MAX).await,
            Sent::Acked(_)
        ) {
            if patience.is_over().await {
                bail!("{} does not ack\n{}", fleet.nodes[0].name, fleet.logs());
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_from_the_middle_of_a_failover_has_all_that_was_acked() -> Result<()> {
    let (mut test, dir) = (TestCluster::start(options(3)?).await?, tempfile::tempdir()?);
    test.write_some(&[0, 1, 2], 5).await?;
    // The shards that it leads have no leader when the backup starts.
    test.fleet.nodes[2].kill().await?;
    let first = back_up(&test.fleet, 0, dir.path()).await?;
    let alone = restored(1, dir.path()).await?;
    compare(&alone, &test).await?;
    drop(alone);
    // This backup runs while events arrive, so it contains some of them.
    let fleet = test.fleet.clone();
    let (second, written) =
        tokio::join!(back_up(&fleet, 1, dir.path()), test.write_some(&[0, 1], 10));
    written?;
    let second = second?;
    ensure!(first["id"] != second["id"], "{first} {second}");
    let three = restored(3, dir.path()).await?;
    send_again(&three, &test).await?;
    compare(&three, &test).await
}

#[tokio::test(flavor = "multi_thread")]
async fn shards_without_a_copy_on_the_node_that_is_asked_are_in_the_backup_too() -> Result<()> {
    let (mut test, dir) = (
        TestCluster::start(FleetOptions { replication: "1".to_owned(), ..options(3)? }).await?,
        tempfile::tempdir()?,
    );
    test.write_some(&[0, 1, 2], 5).await?;
    back_up(&test.fleet, 1, dir.path()).await?;
    compare(&restored(1, dir.path()).await?, &test).await
}
