//! Tests recovering a cluster after nodes are lost for good, and removing such nodes.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tallymesh_chaos_tests::fleet::node::http::{Http, HttpOutcome};
use tallymesh_chaos_tests::fleet::wall_clock::wall_ms;

use super::growth::{ask, may_lose};
use crate::test_cluster::{PATIENCE, SHARDS, TestCluster, options, stays_unready};

#[tokio::test(flavor = "multi_thread")]
async fn one_of_three_goes_on_when_two_are_lost_for_good() -> Result<()> {
    let mut test = TestCluster::start(options(3)?).await?;
    test.write_some(&[0, 1, 2], 10).await?;
    let nothing = test
        .fleet
        .http
        .post(&test.fleet.nodes[0], "/v1/cluster/recover", &json!({ "dry_run": true }), PATIENCE)
        .await;
    ensure!(
        matches!(&nothing, HttpOutcome::Problem(_, why) if why.contains("nothing to recover")),
        "{nothing:?}"
    );
    // An ack only guarantees that an event is on two of the three nodes; this test needs it on all
    // three, and counted there. `may_lose` allows for some lag.
    let written = may_lose(&test, 0, 1).await?;
    let counted = test.fleet.until("all replicas have counted everything", PATIENCE, async || {
        let cluster = test.fleet.cluster(0).await.map_err(|error| format!("{error:#}"))?;
        let has_caught_up = (0..usize::from(SHARDS)).all(|shard| {
            let last = written["shards"][shard]["last_log"].as_u64();
            let mut replicas =
                cluster["shards"][shard]["replicas"].as_array().into_iter().flatten();
            replicas.all(|replica| replica["applied"].as_u64() >= last)
        });
        if has_caught_up { Ok(()) } else { Err(cluster.to_string()) }
    });
    counted.await?;
    for node in [1, 2] {
        test.fleet.nodes[node].kill().await?;
        let kept = test.fleet.dir().join(format!("kept-{node}"));
        std::fs::rename(&test.fleet.nodes[node].data_dir, kept)?;
    }
    let plan = test.fleet.until("it knows that they are gone", PATIENCE, async || {
        let plan = ask(&test, 0, "/v1/cluster/recover", json!({ "dry_run": true }))
            .await
            .map_err(|error| format!("{error:#}"))?;
        let shards = plan["shards"].as_array().map_or(0, Vec::len);
        if plan["lost"] == json!(["n2", "n3"]) && shards == usize::from(SHARDS) {
            Ok(())
        } else {
            Err(plan.to_string())
        }
    });
    plan.await?;
    let unnamed = test
        .fleet
        .http
        .post(&test.fleet.nodes[0], "/v1/cluster/recover", &json!({ "lost": ["n2"] }), PATIENCE)
        .await;
    ensure!(
        matches!(&unnamed, HttpOutcome::Problem(_, why) if why.contains("n2, n3")),
        "{unnamed:?}"
    );
    let recovered = ask(&test, 0, "/v1/cluster/recover", json!({ "lost": ["n2", "n3"] })).await?;
    ensure!(
        recovered["shards"]
            .as_array()
            .into_iter()
            .flatten()
            .all(|shard| shard["fate"] == "here" && shard["missing"] == 0),
        "{recovered}"
    );
    test.fleet.all_ready(PATIENCE).await?;
    test.write_some(&[0], 5).await?;
    // The recovered node still accepts writes after a restart.
    test.fleet.nodes[0].kill().await?;
    test.fleet.nodes[0].start().await?;
    test.fleet.all_ready(PATIENCE).await?;
    test.write_some(&[0], 5).await?;
    // A lost node returns with its old data: it is refused, and reports that.
    let old = test.fleet.dir().join("kept-1");
    std::fs::rename(&old, &test.fleet.nodes[1].data_dir)?;
    test.fleet.nodes[1].start().await?;
    test.logged(1, "replaced or removed while it was away").await?;
    stays_unready(&test.fleet, 1, std::time::Duration::from_secs(1)).await?;
    test.write_some(&[0], 5).await?;
    // It still knows that after a restart, with nobody there to tell it.
    test.logged(1, "this node was removed from the cluster").await?;
    for node in [0, 1] {
        test.fleet.nodes[node].kill().await?;
    }
    test.fleet.nodes[1].start().await?;
    test.logged(1, "this node was removed from the cluster").await?;
    test.fleet.nodes[1].kill().await?;
    test.fleet.nodes[0].start().await?;
    for node in [1, 2] {
        test.fleet.nodes[node].wipe().await?;
        test.fleet.nodes[node].start().await?;
    }
    test.fleet.all_ready(PATIENCE).await?;
    may_lose(&test, 2, 1).await?;
    // The survivor cannot know that the others acknowledged nothing more. New nodes learn of that.
    let (http, nodes) = (&test.fleet.http, &test.fleet.nodes);
    let losses = http.get_ok(&nodes[2], "/v1/cluster/losses", &[]).await?;
    ensure!(losses["data"][0]["shards"] == json!([0, 1, 2, 3]), "{losses}");
    // The writers send late events, too, so the loss may be dated back by days.
    let from = losses["data"][0]["from"].as_str().unwrap_or_default();
    let counted = http.get_ok(&nodes[2], "/v1/query", &[("metric", "*"), ("from", from)]).await?;
    ensure!(counted["receipt"]["complete"] == false, "{counted}");
    ensure!(counted["receipt"]["lost"]["from"] == losses["data"][0]["from"], "{counted}");
    let dismissed = test.fleet.until("the loss is dismissed", PATIENCE, async || {
        for node in nodes {
            let outcome = http.delete(node, "/v1/cluster/losses/1", PATIENCE).await;
            if !matches!(outcome, HttpOutcome::Problem(404, _)) {
                return Err(format!("{outcome:?}"));
            }
        }
        Ok(())
    });
    dismissed.await?;
    test.settle_and_compare().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_replica_gives_way_to_a_good_one_or_begins_empty() -> Result<()> {
    const RECOVER: &str = "/v1/cluster/recover";
    let mut test = TestCluster::start(options(3)?).await?;
    let fleet = test.fleet.clone();
    fleet.nodes[2].kill().await?;
    test.write_some(&[0, 1], 5).await?;
    let events = fleet.cluster(1).await?["shards"][0]["events"].clone();
    ensure!(events.as_u64() > Some(0), "{events}");
    // Shard 0 has one good replica left, and shard 1 has none. A directory in the place of the next
    // manifest keeps the first node from simply rebuilding them.
    let obstacles =
        [0, 1].map(|shard| fleet.nodes[0].data_dir.join(format!("shards/{shard}/snapshot.tmp")));
    for (node, shards) in [(0, 0..2), (1, 1..2)] {
        fleet.terminate(node).await?;
        for shard in shards {
            let manifest = fleet.nodes[node].data_dir.join(format!("shards/{shard}/snapshot"));
            std::fs::write(manifest, "damaged")?;
        }
        obstacles.iter().try_for_each(std::fs::create_dir_all)?;
        fleet.nodes[node].start().await?;
    }
    for (node, right) in [(0, json!(["elsewhere", "lost"])), (1, json!(["here", "lost"]))] {
        let planned = fleet.until("the plan is right", PATIENCE, async || {
            let plan = ask(&test, node, RECOVER, json!({"dry_run": true})).await;
            let plan = plan.map_err(|error| format!("{error:#}"))?;
            let shards = plan["shards"].as_array().into_iter().flatten();
            let fates = json!(Vec::from_iter(shards.map(|shard| &shard["fate"])));
            if fates == right { Ok(()) } else { Err(plan.to_string()) }
        });
        planned.await?;
    }
    // Nobody can rebuild shard 1 now. If the first node starts it empty, the directory would stop
    // it at its first snapshot, and it would be given up again.
    std::fs::remove_dir(&obstacles[1])?;
    let recover = async |node: usize, give_up: bool| {
        let body = json!({"lost": ["n3"], "give_up": give_up});
        fleet.http.post(&fleet.nodes[node], RECOVER, &body, PATIENCE).await
    };
    let refused = format!("{:?}", recover(1, false).await);
    ensure!(refused.contains("has stopped"), "{refused}");
    // Of two recoveries at once, one or both are refused. The second node does what is left.
    tokio::join!(recover(0, true), recover(1, true));
    let recovered = fleet.until("all shards are recovered", PATIENCE, async || {
        match fleet.http.post(&fleet.nodes[1], RECOVER, &json!({"dry_run": true}), PATIENCE).await {
            HttpOutcome::Problem(_, why) if why.contains("nothing to recover") => Ok(()),
            HttpOutcome::Answered(plan) => {
                let body = json!({"lost": plan["lost"], "give_up": true});
                Err(format!("{:?}", ask(&test, 1, RECOVER, body).await))
            }
            other => Err(format!("{other:?}")),
        }
    });
    recovered.await?;
    let losses = fleet.http.get_ok(&fleet.nodes[1], "/v1/cluster/losses", &[]).await?;
    let emptied = losses["data"].as_array().into_iter().flatten().filter(|of| of["from"].is_null());
    ensure!(emptied.count() == 1, "{losses}");
    let counted = fleet.until("the good replica has its events", PATIENCE, async || {
        let cluster = fleet.cluster(1).await.map_err(|error| format!("{error:#}"))?;
        let counts = [0, 1].map(|shard| &cluster["shards"][shard]["events"]);
        if counts == [&events, &json!(0)] { Ok(()) } else { Err(cluster.to_string()) }
    });
    counted.await?;
    test.write_some(&[0, 1], 3).await?;
    // The damaged replicas are rebuilt, and their files are kept.
    obstacles.iter().filter(|path| path.exists()).try_for_each(std::fs::remove_dir)?;
    // A new replica that has met its obstacle already is stopped until its node restarts.
    fleet.nodes[0].kill().await?;
    fleet.nodes[0].start().await?;
    fleet.nodes[2].wipe().await?;
    fleet.nodes[2].start().await?;
    may_lose(&test, 0, 1).await?;
    for (node, replicas) in [(0, 2), (1, 1)] {
        ensure!(std::fs::read_dir(fleet.nodes[node].data_dir.join("damaged"))?.count() == replicas);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_removed_when_nothing_is_lost_with_it() -> Result<()> {
    let mut test = TestCluster::start(options(3)?).await?;
    test.write_some(&[0, 1, 2], 5).await?;
    let remove = async |name: &str| {
        test.fleet
            .http
            .post(&test.fleet.nodes[0], "/v1/cluster/remove", &json!({ "node": name }), PATIENCE)
            .await
    };
    let living = remove("n3").await;
    ensure!(
        matches!(&living, HttpOutcome::Problem(_, why) if why.contains("cluster drain n3")),
        "{living:?}"
    );
    test.fleet.nodes[2].kill().await?;
    let gone = test.fleet.until("it is removed", PATIENCE, async || match remove("n3").await {
        HttpOutcome::Answered(_) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    gone.await?;
    let unknown = remove("n3").await;
    ensure!(
        matches!(&unknown, HttpOutcome::Problem(_, why) if why.contains("there is no node n3")),
        "{unknown:?}"
    );
    test.write_some(&[0, 1], 5).await?;
    // Both remaining nodes are needed now, so neither can simply be removed.
    let settled = test.fleet.until("its copies are off the list", PATIENCE, async || {
        let cluster = test.fleet.cluster(0).await.map_err(|error| format!("{error:#}"))?;
        // Only the last failover may still name it.
        let shards = cluster["shards"].to_string();
        let others = shards.replace(r#""from":"n3 (removed)""#, "");
        if others.contains("n3") { Err(shards) } else { Ok(()) }
    });
    settled.await?;
    test.fleet.nodes[2].wipe().await?;
    test.fleet.nodes[2].start().await?;
    test.fleet.all_ready(PATIENCE).await?;
    may_lose(&test, 0, 1).await?;
    test.settle_and_compare().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_missed_deletions_repeats_them_when_it_is_the_last() -> Result<()> {
    let mut options = options(5)?;
    options.shards = 1;
    let test = TestCluster::start(options).await?;
    let (fleet, http, nodes) = (&test.fleet, &test.fleet.http, &test.fleet.nodes);
    let placed = may_lose(&test, 0, 1).await?["shards"][0]["desired_replicas"].to_string();
    let holders = Vec::from_iter((0..5).filter(|at| placed.contains(&format!("n{}", at + 1))));
    let [behind, one, other] = holders[..] else { anyhow::bail!("{placed}") };
    let until = async |node: usize, path: &str, holds: fn(&Value) -> bool| {
        let waited = fleet.until(path, PATIENCE, async || {
            let answer = http.get_ok(&nodes[node], path, &[]).await.map_err(|e| e.to_string())?;
            if holds(&answer) { Ok(()) } else { Err(answer.to_string()) }
        });
        waited.await
    };
    let send = async |node, id: &str, user: &str| {
        let event = json!({"event": "buy", "event_id": id, "user_id": user});
        ask(&test, node, "/v1/events", event).await
    };
    let set = async |node: usize, profile: Value| {
        let put = async || http.put(&nodes[node], "/v1/profiles/ada", &profile, PATIENCE).await;
        assert!(matches!(Http::again(put).await, HttpOutcome::Answered(_)));
    };
    let are_done =
        |all: &Value| all["data"].as_array().into_iter().flatten().all(|of| of["state"] == "done");

    // With one of the three away, an acknowledgement means that `behind` has it.
    fleet.terminate(other).await?;
    set(one, json!({"email": "secret"})).await;
    for user in ["ada", "bot", "eve"] {
        send(one, user, user).await?;
    }
    nodes[other].start().await?;
    fleet.all_ready(PATIENCE).await?;
    fleet.terminate(behind).await?;
    let from = (wall_ms() - 3_600_000).to_string();
    let bots = json!({"event": "buy", "from": from, "filter": ["user_id:bot"]});
    ask(&test, one, "/v1/events/delete", bots).await?;
    // The second request would get the name of the first.
    for users in [["bob", "ada"], ["bob", "cy"]] {
        ask(&test, one, "/v1/events/forget", json!({"users": users})).await?;
        until(one, "/v1/events/deletions", are_done).await?;
    }
    for node in [one, other] {
        nodes[node].kill().await?;
    }
    nodes[behind].start().await?;
    let lost = json!({"lost": ([one, other].map(|at| format!("n{}", at + 1)))});
    let recovered = fleet.until("it is recovered", PATIENCE, async || {
        let asked = ask(&test, behind, "/v1/cluster/recover", lost.clone()).await;
        asked.map(drop).map_err(|e| e.to_string())
    });
    recovered.await?;
    send(behind, "since", "ada").await?;
    set(behind, json!({"plan": "since"})).await;

    until(behind, "/v1/events/deletions", are_done).await?;
    let left = http.get_ok(&nodes[behind], "/v1/events", &[("range", "1h")]).await?;
    let ids = left["data"].as_array().into_iter().flatten().map(|event| &event["event_id"]);
    ensure!(json!(Vec::from_iter(ids)) == json!(["since", "eve"]), "{left}");
    let profile = http.get_ok(&nodes[behind], "/v1/profiles/ada", &[]).await?.to_string();
    ensure!(profile.contains("since") && !profile.contains("secret"), "{profile}");
    Ok(())
}
