//! A cluster restored from a backup gives the same answers as the original, whatever the number of
//! nodes in either, and counts nothing twice.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use tallymesh_chaos_tests::fleet::campaign::{Progress, during};
use tallymesh_chaos_tests::fleet::load::ledger::Ledger;
use tallymesh_chaos_tests::fleet::load::stream::request;
use tallymesh_chaos_tests::fleet::load::{Load, SEND_TIME_MAX, writers};
use tallymesh_chaos_tests::fleet::nemesis::plan::Kind;
use tallymesh_chaos_tests::fleet::nemesis::{self, Fault};
use tallymesh_chaos_tests::fleet::node::http::{HttpOutcome, Sent};
use tallymesh_chaos_tests::fleet::verify::truth::Truth;
use tallymesh_chaos_tests::fleet::verify::verify;
use tallymesh_chaos_tests::fleet::{Fleet, FleetOptions, LOOK_EVERY, all_time};
use tallymesh_chaos_tests::patience::Patience;
use tokio::sync::watch;

use crate::test_cluster::{PATIENCE, SHARDS, TestCluster, light_campaign, options};

/// Starts a backup on a node and waits until it is complete.
async fn back_up(fleet: &Fleet, node: usize, dir: &Path) -> Result<Value> {
    let order = json!({"url": dir.display().to_string()});
    let begun = fleet.http.post(&fleet.nodes[node], "/v1/backups", &order, PATIENCE).await;
    ensure!(matches!(begun, HttpOutcome::Answered(_)), "{begun:?}");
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
async fn restored(nodes: usize, dir: &Path, backup: Option<&str>) -> Result<Fleet> {
    let fleet = Fleet::prepare(options(nodes)?).await?;
    let mut command = tokio::process::Command::new(&fleet.options.binary);
    command.arg("restore").arg(dir).arg("--data-dir").arg(&fleet.nodes[0].data_dir);
    command.args(["--set", &format!("cluster.shards={SHARDS}")]);
    command.args(backup.into_iter().flat_map(|id| ["--backup", id]));
    let output = command.output().await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    for node in &fleet.nodes {
        node.start().await?;
    }
    fleet.all_ready(PATIENCE).await?;
    Ok(fleet)
}

async fn compare(fleet: &Fleet, ledger: &Ledger) -> Result<()> {
    let verdict = verify(fleet, &Truth::of(ledger)).await?;
    ensure!(verdict.differences.is_empty(), "{}\n{}", verdict.differences.join("\n"), fleet.logs());
    Ok(())
}

/// Sends all earlier events again.
async fn send_again(fleet: &Fleet, ledger: &Ledger) -> Result<()> {
    for batch in ledger.batches() {
        let (body, mut patience) =
            (writers::body(&request(ledger.seed, &batch)), Patience::new(PATIENCE));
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
    // The shards that this node led have no leader when the backup starts.
    test.fleet.nodes[2].kill().await?;
    let first = back_up(&test.fleet, 0, dir.path()).await?;
    let alone = restored(1, dir.path(), None).await?;
    compare(&alone, &test.load.ledger).await?;
    drop(alone);
    // This backup runs while events arrive, so it contains some of them.
    let fleet = test.fleet.clone();
    let (second, written) =
        tokio::join!(back_up(&fleet, 1, dir.path()), test.write_some(&[0, 1], 10));
    written?;
    let second = second?;
    ensure!(first["id"] != second["id"], "{first} {second}");
    let three = restored(3, dir.path(), None).await?;
    send_again(&three, &test.load.ledger).await?;
    compare(&three, &test.load.ledger).await
}

#[tokio::test(flavor = "multi_thread")]
async fn shards_without_a_copy_on_the_node_that_is_asked_are_in_the_backup_too() -> Result<()> {
    let (mut test, dir) = (
        TestCluster::start(FleetOptions { replication: "1".to_owned(), ..options(3)? }).await?,
        tempfile::tempdir()?,
    );
    test.write_some(&[0, 1, 2], 5).await?;
    back_up(&test.fleet, 1, dir.path()).await?;
    compare(&restored(1, dir.path(), None).await?, &test.load.ledger).await
}

/// A complete backup, with the number of events that were acknowledged before it began.
struct Made {
    id: String,
    acked: u64,
}

/// Asks one node after another for a backup until one succeeds, because faults may interrupt a
/// backup.
async fn back_up_somewhere(load: &Load, dir: &Path) -> Result<Made> {
    let (mut patience, mut node) = (Patience::new(2 * PATIENCE), 0);
    loop {
        let acked = load.ledger.bounds.least(None);
        match back_up(&load.fleet, node, dir).await {
            Ok(made) => {
                return Ok(Made { id: made["id"].as_str().context("an id")?.to_owned(), acked });
            }
            Err(error) if patience.is_over().await => return Err(error),
            Err(_) => tokio::time::sleep(LOOK_EVERY).await,
        }
        node = (node + 1) % load.fleet.nodes.len();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make chaos"]
async fn backups_made_under_faults_are_restored_into_fleets_of_other_sizes() -> Result<()> {
    let (mut campaign, dir) = (light_campaign(7)?, tempfile::tempdir()?);
    campaign.kinds = vec![Kind::KillLeader, Kind::Isolate, Kind::Pause, Kind::KillAll];
    (campaign.steps_max, campaign.lasts_max) = (Some(4), Duration::from_secs(4));
    (campaign.probe_every, campaign.power_cut_at_end) = (Duration::from_secs(2), false);
    let (mut backups, mut clients) = (Vec::new(), None);
    let harm = async |load: &Arc<Load>, faults: &mut Vec<Fault>| {
        clients = Some(load.clone());
        for step in campaign.schedule() {
            let (fault, made) =
                tokio::join!(nemesis::step(load, &step), back_up_somewhere(load, dir.path()));
            faults.push(fault?);
            backups.push(made?);
        }
        Ok(())
    };
    let fleet = Arc::new(Fleet::start(campaign.fleet.clone()).await?);
    let report = during(&fleet, &campaign, &watch::Sender::new(Progress::default()), harm).await?;
    ensure!(report.passed(), "{report}");
    for node in &fleet.nodes {
        node.kill().await?;
    }

    let ledger = &clients.context("the campaign began")?.ledger;
    for (Made { id, acked }, nodes) in backups.iter().zip([1, 2, 1, 4]) {
        let fleet = restored(nodes, dir.path(), Some(id)).await?;
        let all = [[("metric", "*"), ("agg", "events")], all_time()].concat();
        let answer = fleet.http.get_ok(&fleet.nodes[0], "/v1/query", &all).await?;
        let events = answer["data"][0]["values"]["events"].as_u64().context("a count")?;
        eprintln!("{id} on {nodes} nodes: {events} events, {acked} were acked before it");
        ensure!(events >= *acked, "{id} has {events} of {acked} events");
        // Lose a node that has just received its replicas, while the remaining events are being
        // resent.
        let lose = async {
            let Some(last) = fleet.nodes.get(3) else { return Ok(()) };
            last.kill().await?;
            last.start().await
        };
        tokio::try_join!(send_again(&fleet, ledger), lose)?;
        fleet.all_ready(PATIENCE).await?;
        compare(&fleet, ledger).await.with_context(|| id.clone())?;
    }
    Ok(())
}
