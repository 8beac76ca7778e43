//! `cluster recover` and `salvage` repeat the requests that are on record beside the backups, and
//! that their node lacks.

use std::path::{Path, PathBuf};

use reqwest::Method;
use serde_json::{Value, json};
use tallymesh_node::boot::Machine;
use tallymesh_protocol::time::MINUTE_MS;

use super::back_up;
use super::erasures::{ALL, assert_known, forget, send, until_written};
use crate::http::admin::fleet::{fleet_with, stop, whole};
use crate::http::harness::{Answer, ForwardClock, TestNode, answer, in_time, pause, run_command};
use crate::http::process::program;

const RECOVER: &str = "/v1/cluster/recover";

async fn fleet_with_backup(place: &Path) -> Vec<TestNode> {
    let url = place.display().to_string();
    let nodes =
        fleet_with(|_| Machine::this_one(), |_, config| config.backup.url.clone_from(&url)).await;
    send(&nodes[0], &ALL).await;
    back_up(&nodes[0], json!({})).await;
    whole(&nodes).await;
    nodes
}

/// Repeats a request until it is no longer refused for lack of a leader.
async fn call(node: &TestNode, key: &str, method: Method, path: &str, body: Value) -> Answer {
    in_time(path, async {
        loop {
            let request = node.request(method.clone(), path).json(&body);
            let answer = answer(if key.is_empty() { request } else { request.bearer_auth(key) });
            match answer.await {
                answer if answer.status == 503 => pause().await,
                answer => return answer,
            }
        }
    })
    .await
}

/// Returns the id and the text of a new admin key.
async fn new_key(node: &TestNode, by: &str, name: &str) -> (String, String) {
    let wanted = json!({"scopes": ["admin"], "name": name});
    let made = call(node, by, Method::POST, "/v1/keys", wanted).await.body;
    let text = |field: &str| made[field].as_str().unwrap_or_else(|| panic!("{made}")).to_owned();
    (text("id"), text("key"))
}

async fn revoke(node: &TestNode, by: &str, id: &str) {
    let revoked = call(node, by, Method::DELETE, &format!("/v1/keys/{id}"), Value::Null).await;
    assert!(revoked.is_ok(), "{revoked:?}");
}

async fn status(node: &TestNode, key: &str) -> u16 {
    call(node, key, Method::GET, "/v1/keys", Value::Null).await.status
}

/// Waits until the file with a node's metadata has a key, and returns its path.
async fn until_saved(node: &TestNode, id: &str) -> PathBuf {
    let path = node.dir().join("data/metadata.json");
    in_time("the saved metadata", async {
        while !std::fs::read_to_string(&path).is_ok_and(|saved| saved.contains(id)) {
            pause().await;
        }
    })
    .await;
    path
}

/// Stops the others, and starts the first node, which is down, by itself.
async fn leave_only_first(mut nodes: Vec<TestNode>) -> TestNode {
    stop(&mut nodes[1..]).await;
    let mut first = nodes.swap_remove(0);
    first.restart_with(|_| {}).await;
    first
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_forgets_the_people_whose_requests_its_node_has_missed() {
    let dir = tempfile::tempdir().expect("a directory");
    let [place, away] = ["backups", "away"].map(|name| dir.path().join(name));
    let mut nodes = fleet_with_backup(&place).await;
    // This person has come back, so the request must not be repeated.
    forget(&nodes[0], "eve").await;
    send(&nodes[0], &["eve"]).await;
    in_time("the first node has all events", async {
        let counted = |node: &TestNode| {
            node.node().app().router.status().iter().map(|shard| shard.events).sum::<u64>()
        };
        while counted(&nodes[0]) < 4 {
            pause().await;
        }
    })
    .await;
    nodes[0].stop().await;
    let forgotten = json!({"users": ["ada"]});
    assert!(call(&nodes[1], "", Method::POST, "/v1/events/forget", forgotten).await.is_ok());
    until_written(&place, 2).await;
    let mut node = leave_only_first(nodes).await;

    // A file in the way, or the node might make the directory again.
    std::fs::rename(&place, &away).and_then(|()| std::fs::write(&place, "")).expect("moves");
    let (code, said) = run_command(&["cluster", "recover", "--yes"], &node.url("")).await;
    assert!(code == 1 && said.contains("refused: cannot read beside the backups"), "{said}");
    let refused = node.post_json(RECOVER, &json!({"lost": ["n2", "n3"]})).await;
    assert_eq!(refused.problem().0, 422, "{refused:?}");
    let plan = async |node: &TestNode, people: bool, keys: bool| {
        let body =
            json!({"dry_run": true, "with_forgotten_people": people, "with_revoked_keys": keys});
        let missed = node.post_json(RECOVER, &body).await.body["missed"].take();
        (missed["people"].clone(), missed["refusal"].is_string())
    };
    assert_eq!(plan(&node, true, true).await, (json!(0), false));
    std::fs::remove_file(&place).and_then(|()| std::fs::rename(&away, &place)).expect("moves");
    assert_eq!(plan(&node, true, false).await, (json!(0), false));
    assert_eq!(plan(&node, false, true).await, (json!(1), false));

    let (code, said) = run_command(&["cluster", "recover", "--yes"], &node.url("")).await;
    assert!(code == 0 && said.contains("forgets 1 person again"), "{said}");
    assert!(!said.contains("Warning") && !said.contains("may lose less"), "{said}");
    node.restart_with(|_| {}).await;
    whole(std::slice::from_ref(&node)).await;
    assert_known(&node, &["bob", "eve"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_ends_the_keys_that_were_revoked_but_locks_nobody_out() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut nodes = fleet_with_backup(dir.path()).await;
    let (_, kept) = new_key(&nodes[0], "", "kept").await;
    let (old_id, old) = new_key(&nodes[0], &kept, "old").await;
    // Otherwise it might not accept that key after its restart.
    until_saved(&nodes[0], &old_id).await;
    nodes[0].stop().await;
    revoke(&nodes[1], &kept, &old_id).await;
    until_written(dir.path(), 1).await;
    let node = leave_only_first(nodes).await;

    let recover = async |key: &str, words: &[&str]| {
        let words = [&["cluster", "recover", "--key", key], words].concat();
        run_command(&words, &node.url("")).await
    };
    let (code, said) = recover(&old, &["--yes"]).await;
    assert!(code == 1 && said.contains(&format!("key {old_id} of this request has")), "{said}");
    let (_, said) = recover(&old, &["--with-revoked-keys"]).await;
    assert!(said.contains("as you requested") && !said.contains("refused"), "{said}");
    let (code, said) = recover(&kept, &["--yes"]).await;
    assert!(code == 0 && said.contains(&old_id) && !said.contains("Warning"), "{said}");
    assert_eq!([status(&node, &kept).await, status(&node, &old).await], [200, 401]);
}

#[tokio::test(flavor = "multi_thread")]
async fn salvage_repeats_lost_requests_and_spares_what_their_people_have_sent_since() {
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    // The command goes by the real time.
    clock.jump(-20 * MINUTE_MS);
    let mut node = TestNode::start_on(machine, |config| config.cluster.shards = 1).await;
    let [place, data, old] = ["backups", "data", "old"].map(|name| node.dir().join(name));
    send(&node, &ALL).await;
    back_up(&node, json!({"url": place})).await;
    let (_, kept) = new_key(&node, "", "kept").await;
    let (id, leaked) = new_key(&node, &kept, "leaked").await;
    let metadata = until_saved(&node, &id).await;
    std::fs::copy(&metadata, &old).expect("copies");
    let ask = async |node: &TestNode, method, path: &str, body| {
        let answer = call(node, &kept, method, path, body).await;
        assert!(answer.is_ok(), "{answer:?}");
        answer.body
    };
    let settle = async |node: &TestNode| {
        let all = async || ask(node, Method::GET, "/v1/events/deletions", Value::Null).await;
        while all().await["data"][0]["state"] != "done" {
            pause().await;
        }
    };
    revoke(&node, &kept, &id).await;
    ask(&node, Method::DELETE, "/v1/users/ada", Value::Null).await;
    in_time("a deletion", settle(&node)).await;
    // Ada comes back before the request of Bob, with whom she will share an order.
    clock.advance(5 * MINUTE_MS);
    ask(&node, Method::POST, "/v1/events", json!({"event": "back", "user_id": "ada"})).await;
    ask(&node, Method::PUT, "/v1/profiles/ada", json!({"plan": "back"})).await;
    node.save().await;
    ask(&node, Method::DELETE, "/v1/users/bob", Value::Null).await;
    until_written(&place, 3).await;
    node.stop().await;
    std::fs::rename(old, metadata).expect("moves");
    std::fs::remove_dir_all(data.join("log")).expect("removes");
    std::fs::create_dir(data.join("log")).expect("makes");

    let output = program().args(["salvage", "--yes", "--data-dir"]).arg(data).output();
    let said = format!("{:?}", output.expect("runs"));
    assert!(said.contains("forgets 2 people again") && said.contains("Done"), "{said}");
    node.machine = Machine::this_one();
    node.restart_with(|_| {}).await;
    assert_eq!([status(&node, &kept).await, status(&node, &leaked).await], [200, 401]);
    in_time("the repeat", settle(&node)).await;
    let events = ask(&node, Method::GET, "/v1/events?range=1h", Value::Null).await;
    let all = events["data"].as_array().into_iter().flatten();
    let all = Vec::from_iter(all.map(|event| [&event["user_id"], &event["event"]]));
    assert_eq!(json!(all), json!([["ada", "back"], ["eve", "a"]]));
    let profile = ask(&node, Method::GET, "/v1/profiles/ada", Value::Null).await;
    assert!(profile.to_string().contains("back"), "{profile}");
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_go_on_after_a_recovery_from_a_node_that_knew_of_none() {
    let dir = tempfile::tempdir().expect("a directory");
    let url = dir.path().display().to_string();
    let mut nodes =
        fleet_with(|_| Machine::this_one(), |_, config| config.backup.url.clone_from(&url)).await;
    send(&nodes[0], &ALL).await;
    whole(&nodes).await;
    nodes[0].stop().await;
    let missed = json!({"event": "a"});
    assert!(call(&nodes[1], "", Method::POST, "/v1/events", missed).await.is_ok());
    in_time("a backup", async {
        while run_command(&["backup"], &nodes[1].url("")).await.0 != 0 {
            pause().await;
        }
    })
    .await;
    let node = leave_only_first(nodes).await;
    let (code, said) = run_command(&["cluster", "recover", "--yes"], &node.url("")).await;
    assert!(code == 0 && said.contains("load them again first"), "{said}");
    assert!(!said.contains(&i64::MIN.to_string()), "some shards have no time yet: {said}");

    forget(&node, "ada").await;
    until_written(dir.path(), 1).await;
    let (code, said) = run_command(&["backup"], &node.url("")).await;
    assert_eq!(code, 0, "{said}");
}
