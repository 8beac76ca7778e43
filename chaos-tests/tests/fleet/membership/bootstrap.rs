//! How a cluster is formed, and which nodes it refuses.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tallymesh_chaos_tests::fleet::node::credentials::Credentials;
use tallymesh_chaos_tests::fleet::node::{Life, StartOptions};
use tallymesh_chaos_tests::fleet::{Fleet, FleetOptions};

use crate::test_cluster::{PATIENCE, TestCluster, options, stays_unready};

/// Long enough for a mistake to show.
const A_WHILE: Duration = Duration::from_secs(4);

fn with(args: &[&str]) -> StartOptions {
    StartOptions { args: args.iter().map(Into::into).collect(), ..StartOptions::default() }
}

/// Starts three founding nodes; a fourth node is configured but not started.
async fn three_and_a_guest() -> Result<TestCluster> {
    three_and_a_guest_of(options(4)?).await
}

async fn three_and_a_guest_of(mut options: FleetOptions) -> Result<TestCluster> {
    options.initial_members = Some(3);
    let fleet = Fleet::prepare(options).await?;
    for node in &fleet.nodes[..3] {
        node.start().await?;
    }
    fleet.all_ready(PATIENCE).await?;
    Ok(TestCluster::at(fleet))
}

#[tokio::test(flavor = "multi_thread")]
async fn one_cluster_is_founded_once_all_founders_are_there_in_any_order() -> Result<()> {
    let fleet = Fleet::prepare(options(3)?).await?;
    fleet.nodes[2].start().await?;
    fleet.nodes[0].start().await?;
    for node in [0, 2] {
        stays_unready(&fleet, node, A_WHILE).await?;
    }
    // A node that was already there restarts during the wait.
    fleet.nodes[0].kill().await?;
    fleet.nodes[0].start().await?;
    fleet.nodes[1].start().await?;
    fleet.all_ready(PATIENCE).await?;
    let mut test = TestCluster::at(fleet);
    test.write_some(&[0, 1, 2], 5).await?;
    test.settle_and_compare().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_founder_of_another_cluster_name_founds_nothing_with_the_others() -> Result<()> {
    let fleet = Fleet::prepare(options(3)?).await?;
    fleet.nodes[1].set_start_options(with(&["--set", "cluster.name=another"])).await;
    for node in &fleet.nodes {
        node.start().await?;
    }
    for node in 0..3 {
        stays_unready(&fleet, node, A_WHILE).await?;
    }
    let test = TestCluster::at(fleet);
    test.logged(1, "another").await?;
    // The operator corrects the configuration.
    test.fleet.nodes[1].kill().await?;
    test.fleet.nodes[1].set_start_options(StartOptions::default()).await;
    test.fleet.nodes[1].start().await?;
    test.fleet.all_ready(PATIENCE).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn founders_that_are_configured_differently_say_so_and_found_nothing() -> Result<()> {
    let fleet = Fleet::prepare(options(3)?).await?;
    fleet.nodes[2].set_start_options(with(&["--set", "cluster.shards=8"])).await;
    for node in &fleet.nodes {
        node.start().await?;
    }
    stays_unready(&fleet, 0, A_WHILE).await?;
    let test = TestCluster::at(fleet);
    test.logged(0, "configured differently").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_comes_later_joins_and_serves() -> Result<()> {
    let mut test = three_and_a_guest().await?;
    test.write_some(&[0, 1, 2], 5).await?;
    test.fleet.nodes[3].start().await?;
    test.fleet.all_ready(PATIENCE).await?;
    test.write_some(&[3], 5).await?;
    test.settle_and_compare().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_node_of_a_living_nodes_name_is_kept_out() -> Result<()> {
    let mut test = three_and_a_guest().await?;
    test.fleet.nodes[3]
        .set_start_options(StartOptions {
            flags: vec![("--node", "n1".into())],
            ..StartOptions::default()
        })
        .await;
    test.fleet.nodes[3].start().await?;
    refused(&test, 3).await?;
    test.fleet.nodes[3].kill().await.ok();
    test.write_some(&[0, 1, 2], 5).await?;
    test.fleet.nodes[3].wipe().await?;
    test.fleet.nodes[3].set_start_options(StartOptions::default()).await;
    test.fleet.nodes[3].start().await?;
    test.settle_and_compare().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_certificate_of_another_ca_is_kept_out_and_let_in_with_one_of_the_fleets()
-> Result<()> {
    let mut test = three_and_a_guest_of(FleetOptions { tls: true, ..options(4)? }).await?;
    test.fleet.check_network()?;
    let guest = &test.fleet.nodes[3];
    let other = Credentials::make(
        &test.fleet.options.binary,
        test.fleet.dir().join("other-certs"),
        std::slice::from_ref(&guest.name),
    )
    .await?;
    let settings = other.settings(&guest.name);
    guest
        .set_start_options(with(&[
            "--set",
            &settings[0],
            "--set",
            &settings[1],
            "--set",
            &settings[2],
        ]))
        .await;
    guest.start().await?;
    // Both sides log the reason for the refusal.
    test.logged(3, "signed by another CA").await?;
    test.logged(0, "signed by another CA").await?;
    test.write_some(&[0, 1, 2], 5).await?;
    refused(&test, 3).await?;
    let guest = &test.fleet.nodes[3];
    guest.kill().await.ok();
    guest.set_start_options(StartOptions::default()).await;
    guest.start().await?;
    test.fleet.all_ready(PATIENCE).await?;
    test.write_some(&[3, 0], 5).await?;
    test.settle_and_compare().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_another_nodes_data_does_no_harm() -> Result<()> {
    let mut test = three_and_a_guest().await?;
    test.write_some(&[0, 1, 2], 5).await?;
    // A careless operator stops a node, copies its data directory, and starts it again.
    test.fleet.terminate(1).await?;
    let copied = std::process::Command::new("cp")
        .arg("-a")
        .arg(&test.fleet.nodes[1].data_dir)
        .arg(&test.fleet.nodes[3].data_dir)
        .status()?;
    ensure!(copied.success(), "cp");
    test.fleet.nodes[1].start().await?;
    test.fleet.all_ready(PATIENCE).await?;
    test.fleet.nodes[3].start().await?;
    refused(&test, 3).await?;
    test.write_some(&[0, 1, 2], 5).await?;
    test.fleet.nodes[3].kill().await.ok();
    test.fleet.nodes[3].wipe().await?;
    test.fleet.nodes[3].start().await?;
    test.settle_and_compare().await
}

/// Checks that the node exited with an error or stays unready.
async fn refused(test: &TestCluster, node: usize) -> Result<()> {
    let began = tokio::time::Instant::now();
    while began.elapsed() < A_WHILE {
        if test.fleet.nodes[node].life().await == Life::Down {
            let status = test.fleet.nodes[node].ended().await.context("a status")?;
            ensure!(!status.success(), "it ended with {status}");
            return Ok(());
        }
        stays_unready(&test.fleet, node, Duration::ZERO).await?;
        tokio::time::sleep(tallymesh_chaos_tests::fleet::LOOK_EVERY).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn more_copies_than_nodes_are_not_promised() -> Result<()> {
    let mut options = options(3)?;
    "5".clone_into(&mut options.replication);
    let fleet = Fleet::prepare(options).await?;
    for node in &fleet.nodes {
        node.start().await?;
    }
    let test = TestCluster::at(fleet);
    // Whether the node exits or stays unready, the operator is informed, and nothing is acked with
    // fewer replicas than configured.
    refused(&test, 0).await?;
    test.logged(0, "replication").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_configuration_that_differs_later_is_refused_at_boot() -> Result<()> {
    let test = TestCluster::start(options(3)?).await?;
    test.fleet.terminate(2).await?;
    test.fleet.nodes[2].set_start_options(with(&["--set", "cluster.shards=2"])).await;
    test.fleet.nodes[2].start().await?;
    refused(&test, 2).await?;
    test.logged(2, "shards").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_that_the_cluster_has_otherwise_is_told_by_every_node() -> Result<()> {
    let mut test = TestCluster::start(options(3)?).await?;
    // A node that is slow to report its settings is not counted as different.
    let so_many_differ = async |fleet: &Fleet, via: usize, nodes: usize| -> Result<()> {
        let until = fleet.until("every node tells of all", PATIENCE, async || {
            let cluster = fleet.cluster(via).await.map_err(|error| format!("{error:#}"))?;
            let say = |what: Value| {
                cluster["nodes"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .filter(|node| node["config_drift"] == what)
                    .count()
            };
            let said = [say(json!(["windows.lateness", "retention.minute"])), say(json!([]))];
            if said == [nodes, 3 - nodes] { Ok(()) } else { Err(cluster["nodes"].to_string()) }
        });
        until.await.map(drop)
    };
    so_many_differ(&test.fleet, 0, 0).await?;
    test.fleet.terminate(2).await?;
    test.fleet.nodes[2]
        .set_start_options(with(&["--set", "windows.lateness=3m", "--set", "retention.minute=9d"]))
        .await;
    test.fleet.nodes[2].start().await?;
    test.fleet.all_ready(PATIENCE).await?;
    test.logged(2, "windows.lateness=3m retention.minute=9d").await?;
    for via in 0..3 {
        so_many_differ(&test.fleet, via, 1).await?;
    }
    // The node still takes part in the cluster.
    test.write_some(&[0, 1, 2], 3).await?;
    test.settle_and_compare().await
}
