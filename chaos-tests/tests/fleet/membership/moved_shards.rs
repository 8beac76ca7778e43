//! Shards that leave a node and return to it.

use std::path::Path;

use anyhow::Result;
use serde_json::json;
use tallymesh_chaos_tests::fleet::node::http::{Http, HttpOutcome};

use crate::test_cluster::{PATIENCE, SHARDS, TestCluster, options};

/// Files in the shard directories of a node.
fn shard_files(data_dir: &Path) -> std::io::Result<Vec<String>> {
    let mut files = Vec::new();
    for shard in std::fs::read_dir(data_dir.join("shards"))? {
        for file in std::fs::read_dir(shard?.path())? {
            let file = file?;
            files.push(format!("{} ({} bytes)", file.path().display(), file.metadata()?.len()));
        }
    }
    Ok(files)
}

async fn drain(test: &TestCluster, name: &str, drains: bool) -> Result<()> {
    let body = json!({ "node": name, "undo": !drains });
    match Http::again(async || {
        test.fleet.http.post(&test.fleet.nodes[0], "/v1/cluster/drain", &body, PATIENCE).await
    })
    .await
    {
        HttpOutcome::Answered(_) => Ok(()),
        other => anyhow::bail!("draining {name}: {other:?}"),
    }
}

/// Number of replicas on a node that have caught up.
async fn replicas_on(test: &TestCluster, name: &str) -> Result<usize, String> {
    let cluster = test.fleet.cluster(0).await.map_err(|error| format!("{error:#}"))?;
    let node = cluster["nodes"].as_array().into_iter().flatten().find(|node| node["name"] == name);
    node.and_then(|node| node["replicas"].as_u64())
        .map(|count| count as usize)
        .ok_or_else(|| cluster.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_that_went_elsewhere_leaves_no_bytes_and_comes_back_whole() -> Result<()> {
    let mut options = options(3)?;
    options.replication = "2".to_owned();
    options.settings = vec!["cluster.replica_gc_delay=3s".to_owned()];
    let mut test = TestCluster::start(options).await?;
    test.write_some(&[0, 1, 2], 20).await?;
    let left = test.fleet.nodes[2].data_dir.clone();
    drain(&test, "n3", true).await?;
    // A removed replica leaves a snapshot behind, so that the log can be truncated.
    let left_behind = test.fleet.until("something is left", PATIENCE, async || {
        let files = shard_files(&left).map_err(|error| error.to_string())?;
        if files.is_empty() { Err("there are no files".to_owned()) } else { Ok(()) }
    });
    left_behind.await?;
    let gone = test.fleet.until("nothing is left of the shards", PATIENCE, async || {
        let files = shard_files(&left).map_err(|error| error.to_string())?;
        if files.is_empty() { Ok(()) } else { Err(files.join(", ")) }
    });
    gone.await?;
    test.logged(2, "deleted the remaining data of a replica").await?;
    for figure in ["tallymesh_replica_gc_total", "tallymesh_replica_gc_bytes_total"] {
        // The metric lags behind the disk: it is updated after the removal has been logged.
        let counted = test.fleet.until(figure, PATIENCE, async || {
            match test.fleet.http.figure(&test.fleet.nodes[2], figure).await {
                Ok(value) if value >= 1.0 => Ok(()),
                Ok(value) => Err(format!("{value}")),
                Err(error) => Err(format!("{error:#}")),
            }
        });
        counted.await?;
    }
    test.write_some(&[0, 1, 2], 20).await?;
    // A node that restarts with stored votes but no log entries must be a normal member.
    test.fleet.nodes[2].kill().await?;
    test.fleet.nodes[2].start().await?;
    test.fleet.all_ready(PATIENCE).await?;
    drain(&test, "n3", false).await?;
    let back = test.fleet.until("shards are on all nodes again", PATIENCE, async || {
        match replicas_on(&test, "n3").await? {
            // The node's share is two thirds of the shards, since each has two replicas on three
            // nodes.
            few if few < usize::from(SHARDS) * 2 / 3 => Err(format!("{few} replicas on n3")),
            _ => whole(&test).await,
        }
    });
    back.await?;
    test.write_some(&[0, 1, 2], 10).await?;
    test.settle_and_compare().await?;
    // Replicas that returned must be complete: they now form the majority.
    test.fleet.nodes[1].kill().await?;
    test.fleet.nodes[1].start().await?;
    test.settle_and_compare().await
}

/// Checks that every shard is on the nodes assigned to it.
async fn whole(test: &TestCluster) -> Result<(), String> {
    let cluster = test.fleet.cluster(0).await.map_err(|error| format!("{error:#}"))?;
    let moves = |shard: &serde_json::Value| {
        ["joining", "leaving"]
            .iter()
            .any(|key| shard[key].as_array().is_none_or(|of| !of.is_empty()))
    };
    let moving = cluster["shards"].as_array().into_iter().flatten().find(|shard| moves(shard));
    moving.map_or(Ok(()), |shard| Err(shard.to_string()))
}
