//! Without a majority, nothing is acked and no answer claims more than is known. Once a majority is
//! back, the cluster recovers by itself.

use anyhow::{Result, ensure};
use serde_json::json;
use tallymesh_chaos_tests::fleet::load::SEND_TIME_MAX;
use tallymesh_chaos_tests::fleet::node::http::{Body, HttpOutcome, Sent};

use crate::test_cluster::{PATIENCE, TestCluster, options};

#[tokio::test(flavor = "multi_thread")]
async fn a_minority_acks_nothing_and_says_so_and_the_majority_goes_on_when_it_is_back() -> Result<()>
{
    let mut test = TestCluster::start(options(3)?).await?;
    test.write_some(&[0, 1, 2], 5).await?;
    for node in [1, 2] {
        test.fleet.nodes[node].kill().await?;
    }
    let event = Body {
        bytes: br#"{"event":"lonely","event_id":"1"}"#.to_vec(),
        content_type: "application/json",
        gzip: false,
    };
    match test.fleet.http.send(&test.fleet.nodes[0], event, SEND_TIME_MAX * 2).await {
        Sent::Unknown(said) if said.starts_with("503") => {}
        other => anyhow::bail!("503 is what a minority answers to writes: {other:?}"),
    }
    match test.count(0, "fail").await {
        HttpOutcome::Problem(503 | 504, _) => {}
        other => anyhow::bail!("an error is what a minority answers to reads: {other:?}"),
    }
    match test.count(0, "allow").await {
        HttpOutcome::Answered(answer) => {
            ensure!(answer["receipt"]["complete"] == false, "flagged: {answer}")
        }
        HttpOutcome::Problem(503 | 504, _) => {}
        other => anyhow::bail!(
            "a flagged answer or an error is what a minority answers to reads that allow it: \
             {other:?}"
        ),
    }
    let post =
        async |path, body| test.fleet.http.post(&test.fleet.nodes[0], path, &body, PATIENCE).await;
    let outcomes = tokio::join!(
        post("/v1/definitions", json!({"name": "m", "event": ["e"]})),
        post("/v1/events/forget", json!({"users": ["ada"]})),
        post("/v1/events/delete", json!({"import": "oops"})),
        post("/v1/replays", json!({"metric": "defined_meanwhile"})),
    );
    for outcome in <[_; 4]>::from(outcomes) {
        ensure!(
            matches!(&outcome, HttpOutcome::Problem(503, why) if why.contains("needs a majority")),
            "a minority plans no change by its own metadata: {outcome:?}"
        );
    }
    ensure!(test.fleet.http.ready(&test.fleet.nodes[0]).await.is_err(), "a minority is not ready");
    test.fleet.nodes[2].start().await?;
    test.fleet.all_ready(PATIENCE).await?;
    test.write_some(&[0, 2], 5).await?;
    test.fleet.nodes[1].start().await?;
    // The event sent without a majority may or may not have been stored. The ledger does not know
    // it, so the answers are not compared here.
    test.fleet.all_ready(PATIENCE).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_acked_outlives_the_death_of_all_nodes_at_once() -> Result<()> {
    let mut test = TestCluster::start(options(3)?).await?;
    for _ in 0..3 {
        test.write_some(&[0, 1, 2], 5).await?;
        for node in &test.fleet.nodes {
            node.kill().await?;
        }
        for node in &test.fleet.nodes {
            node.start().await?;
        }
        test.fleet.all_ready(PATIENCE).await?;
    }
    test.settle_and_compare().await
}
