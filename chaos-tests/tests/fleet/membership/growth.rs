//! Clusters that grow from one node to three and shrink from five to three.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tallymesh_chaos_tests::fleet::growth::{self, Mishap};
use tallymesh_chaos_tests::fleet::nemesis::whole;
use tallymesh_chaos_tests::fleet::node::http::{Http, HttpOutcome};

use crate::all_faults::passes;
use crate::test_cluster::{PATIENCE, TestCluster, light_campaign, options};

pub async fn ask(test: &TestCluster, node: usize, path: &str, body: Value) -> Result<Value> {
    match Http::again(async || {
        test.fleet.http.post(&test.fleet.nodes[node], path, &body, PATIENCE).await
    })
    .await
    {
        HttpOutcome::Answered(answer) => Ok(answer),
        other => anyhow::bail!("{path} {body}: {other:?}\n{}", test.fleet.logs()),
    }
}

/// Waits until the cluster tolerates the loss of this many nodes.
pub async fn may_lose(test: &TestCluster, via: usize, nodes: u64) -> Result<Value> {
    let until = test.fleet.until("enough copies are there", PATIENCE, async || {
        let cluster = test.fleet.cluster(via).await.map_err(|error| format!("{error:#}"))?;
        if cluster["may_lose"] == nodes { Ok(()) } else { Err(cluster.to_string()) }
    });
    until.await?;
    test.fleet.cluster(via).await
}

#[tokio::test(flavor = "multi_thread")]
async fn one_node_with_data_becomes_three_of_which_any_may_die() -> Result<()> {
    let mut test = TestCluster::at(growth::start_alone(options(3)?).await?);
    test.write_some(&[0], 20).await?;
    let cluster = test.fleet.cluster(0).await?;
    ensure!(cluster["may_lose"] == 0 && cluster["replication"] == 1, "{cluster}");
    growth::grow(&test.load, Mishap::Nothing).await?;
    let cluster = may_lose(&test, 0, 1).await?;
    ensure!(cluster["replication"] == 3, "{cluster}");
    // Kills the node that initially had all the data.
    test.fleet.nodes[0].kill().await?;
    for node in [1, 2] {
        let until = test.fleet.until("the others answer for everything", PATIENCE, async || {
            match test.count(node, "fail").await {
                HttpOutcome::Answered(answer) if answer["receipt"]["complete"] == true => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        until.await?;
    }
    test.write_some(&[1, 2], 5).await?;
    test.fleet.nodes[0].start().await?;
    test.settle_and_compare().await
}

/// The first node, which has the only copies, hands shards over and restarts before the new
/// replicas are complete.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make chaos"]
async fn a_fleet_that_is_disturbed_while_it_grows_keeps_its_promises() -> Result<()> {
    let mut options = light_campaign(6)?;
    options.grows = Some(Mishap::KillNewcomerRestartFirst);
    options.steps_max = Some(0);
    let report = passes(&options).await?;
    ensure!(report.grown == options.grows);
    Ok(())
}

/// Replicas leave a node and return to it repeatedly, each time with another fault.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make chaos"]
async fn copies_on_their_way_outlive_what_happens_to_the_nodes() -> Result<()> {
    let mut options = options(4)?;
    options.shards = 8;
    let mut test = TestCluster::start(options).await?;
    let mishaps = [
        Mishap::KillNewcomer,
        Mishap::KillFirst,
        Mishap::KillAll,
        Mishap::KillNewcomerRestartFirst,
        Mishap::IsolateNewcomer,
        Mishap::PauseFirst,
    ];
    for (at, mishap) in mishaps.into_iter().enumerate() {
        test.write_some(&[0, 1, 2], 3).await?;
        ask(&test, 1, "/v1/cluster/drain", json!({ "node": "n4", "undo": at % 2 == 1 })).await?;
        let moves = test.fleet.until("a copy is on its way", PATIENCE, async || {
            let cluster = test.fleet.cluster(1).await.map_err(|error| format!("{error:#}"))?;
            let moves = |shard: &Value| {
                ["joining", "leaving"]
                    .iter()
                    .any(|of| shard[of].as_array().is_some_and(|nodes| !nodes.is_empty()))
            };
            if cluster["shards"].as_array().into_iter().flatten().any(moves) {
                Ok(())
            } else {
                Err(cluster["shards"].to_string())
            }
        });
        moves.await?;
        growth::disturb(&test.load, mishap).await?;
        test.fleet.all_ready(PATIENCE).await?;
    }
    may_lose(&test, 1, 1).await?;
    test.settle_and_compare().await
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_can_be_changed_while_the_fleet_runs() -> Result<()> {
    let mut options = options(3)?;
    options.replication = "1".to_owned();
    let mut test = TestCluster::start(options).await?;
    test.write_some(&[0, 1, 2], 5).await?;
    let settings = |copies: &str, dry_run: bool| {
        json!({
            "set": { "replication": copies }, "dry_run": dry_run
        })
    };
    let change = async |test: &TestCluster, node: usize, body: Value| match test
        .fleet
        .http
        .put(&test.fleet.nodes[node], "/v1/settings", &body, PATIENCE)
        .await
    {
        HttpOutcome::Answered(answer) => Ok(answer),
        other => Err(anyhow::anyhow!("{body}: {other:?}")),
    };
    let planned = change(&test, 1, settings("3", true)).await?;
    ensure!(planned["steps"].as_array().is_some_and(|steps| steps.len() >= 4), "{planned}");
    ensure!(test.fleet.cluster(0).await?["replication"] == 1, "a dry run changes nothing");
    change(&test, 1, settings("3", false)).await?;
    may_lose(&test, 2, 1).await?;
    test.write_some(&[0, 1, 2], 5).await?;
    let refused = test
        .fleet
        .http
        .put(&test.fleet.nodes[0], "/v1/settings", &settings("5", false), PATIENCE)
        .await;
    ensure!(
        matches!(&refused, HttpOutcome::Problem(422, why) if why.contains("5 nodes")),
        "{refused:?}"
    );
    change(&test, 0, settings("1", false)).await?;
    let until = test.fleet.until("one copy is left of each", PATIENCE, async || {
        let cluster = test.fleet.cluster(0).await.map_err(|error| format!("{error:#}"))?;
        let is_one = |shard: &Value| {
            shard["replicas"].as_array().is_some_and(|replicas| replicas.len() == 1)
        };
        if cluster["shards"].as_array().is_some_and(|shards| shards.iter().all(is_one)) {
            Ok(())
        } else {
            Err(cluster["shards"].to_string())
        }
    });
    until.await?;
    test.settle_and_compare().await
}

#[tokio::test(flavor = "multi_thread")]
async fn five_that_become_three_again_can_replace_their_next_dead_node() -> Result<()> {
    let mut options = options(5)?;
    options.initial_members = Some(3);
    let mut test = TestCluster::start(options).await?;
    test.write_some(&[0, 3, 4], 5).await?;
    let voters = async || -> Result<Vec<String>, String> {
        let cluster = test.fleet.cluster(0).await.map_err(|error| format!("{error:#}"))?;
        let nodes = cluster["nodes"].as_array().cloned().unwrap_or_default();
        Ok(nodes
            .iter()
            .filter(|node| node["votes"] == true)
            .filter_map(|node| node["name"].as_str().map(str::to_owned))
            .collect())
    };
    let all = test.fleet.until("all five vote", PATIENCE, async || match voters().await? {
        those if those.len() == 5 => Ok(()),
        those => Err(format!("{those:?}")),
    });
    all.await?;
    for name in ["n4", "n5"] {
        ask(&test, 0, "/v1/cluster/drain", json!({ "node": name })).await?;
    }
    let empty =
        test.fleet.until("drained nodes have neither shards nor a say", PATIENCE, async || {
            let cluster = test.fleet.cluster(0).await.map_err(|error| format!("{error:#}"))?;
            let holds = |shard: &Value| {
                ["n4", "n5"].iter().any(|name| {
                    shard["replicas"].to_string().contains(name)
                        || shard["desired_replicas"].to_string().contains(name)
                })
            };
            let held = cluster["shards"]
                .as_array()
                .into_iter()
                .flatten()
                .filter(|shard| holds(shard))
                .count();
            match (held, voters().await?) {
                (0, those) if !those.iter().any(|name| name == "n4" || name == "n5") => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    empty.await?;
    for node in [3, 4] {
        test.fleet.terminate(node).await?;
        ask(&test, 0, "/v1/cluster/remove", json!({ "node": test.fleet.nodes[node].name })).await?;
    }
    let nodes = test.fleet.cluster(0).await?["nodes"].as_array().context("nodes")?.len();
    ensure!(nodes == 3, "{nodes} nodes are listed");
    test.fleet.nodes[2].kill().await?;
    test.fleet.nodes[2].wipe().await?;
    test.fleet.nodes[2].start().await?;
    test.fleet.all_ready(PATIENCE).await?;
    may_lose(&test, 0, 1).await?;
    test.write_some(&[0, 1, 2], 5).await?;
    // The nodes may rejoin under the same names, with empty directories.
    for node in [3, 4] {
        test.fleet.nodes[node].wipe().await?;
        test.fleet.nodes[node].start().await?;
    }
    test.fleet.all_ready(PATIENCE).await?;
    whole(&test.fleet).await?;
    test.settle_and_compare().await
}
