//! Damaged files on a single node, and `tallymesh salvage`.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};
use tallymesh_node::config::units::ByteSize;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::time::{DAY_MS, Grain, rfc3339};

use super::audit::damage_log;
use crate::http::harness::{TestNode, in_time, lines};

/// Returns whether the command succeeded, and all that it printed.
fn salvage(node: &TestNode, flags: &[&str]) -> (bool, String) {
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_tallymesh"));
    command.args(["salvage", "--data-dir"]).arg(node.dir().join("data")).args(flags).env_clear();
    let output = command.output().expect("runs");
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.success(), said)
}

async fn saved_node() -> TestNode {
    let node = TestNode::start_with(|config| config.cluster.shards = 1).await;
    node.post_ndjson(lines(0..70)).await;
    node.save().await;
    node
}

async fn until(node: &TestNode, path: &str, text: &str) {
    let seen = async {
        while !node.text(path).await.contains(text) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    in_time(text, seen).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_that_is_set_back_repeats_a_deletion_and_its_answers_tell_of_the_loss() {
    let mut node = saved_node().await;
    node.stop().await;
    let files = std::fs::read_dir(node.dir().join("data/shards/0")).expect("a directory").flatten();
    let before =
        Vec::from_iter(files.map(|of| (of.path(), std::fs::read(of.path()).expect("reads"))));
    node.restart_with(|_| {}).await;
    node.post_json("/v1/events", &json!({"event": "lost_one"})).await;
    damage_log(&node.dir().join("data/log"), "lost_one");
    let from = node.node().app().now_ms() - 3_600_000;
    let which = json!({"event": "page_view", "from": from.to_string(), "filter": ["user_id:u3"]});
    assert_eq!(node.take_back("/v1/events/delete", which).await["state"], "done");
    node.stop().await;
    // The deletion may have led to a snapshot.
    before.iter().for_each(|(path, bytes)| std::fs::write(path, bytes).expect("writes"));

    assert!(salvage(&node, &["--dry-run"]).1.contains("may lack what arrived after"));
    assert!(!salvage(&node, &[]).0, "nobody has confirmed it");
    assert!(salvage(&node, &["--yes"]).1.contains("Done"));
    // As if it had been killed before its last step.
    std::fs::rename(node.dir().join("data/log"), node.dir().join("data/log.new")).expect("moves");
    let (is_done, said) = salvage(&node, &["--yes"]);
    assert!(is_done && !said.contains("No events are lost"), "{said}");
    node.restart_with(|_| {}).await;
    until(&node, "/v1/events/deletions", "\"done\"").await;
    let answer = node.get("/v1/query?metric=*&range=1h&agg=events").await.body;
    assert_eq!(answer["data"][0]["values"]["events"], 60, "{answer}");
    assert_eq!(answer["receipt"]["complete"], false);
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_tell_of_an_import_that_was_lost_in_part() {
    // The import is known from the snapshot alone, or from an entry after the damaged one.
    for has_begun in [true, false] {
        let mut node = saved_node().await;
        let day_ms = Grain::Day.floor(node.node().app().now_ms()) - 20 * DAY_MS;
        let import = async |name: &str| {
            let event = json!({"event": name, "timestamp": day_ms + 5});
            assert!(node.post_json("/v1/events", &event).await.is_ok());
        };
        if has_begun {
            import("kept_one").await;
            node.save().await;
        }
        import("lost_one").await;
        if !has_begun {
            import("dropped_one").await;
        }
        node.stop().await;
        damage_log(&node.dir().join("data/log"), "lost_one");
        let (is_done, said) = salvage(&node, &["--yes"]);
        assert!(is_done && said.contains(&format!("to {}", &rfc3339(day_ms)[..16])), "{said}");
        node.restart_with(|_| {}).await;
        let loss = node.get("/v1/cluster/losses").await.body["data"][0].take();
        assert!(loss["arrived_from"].as_str() > Some(&rfc3339(day_ms + 19 * DAY_MS)), "{loss}");
        for (from_ms, is_complete) in [(day_ms, false), (day_ms - DAY_MS, true)] {
            let path = format!("/v1/query?metric=*&from={from_ms}&to={}", from_ms + DAY_MS);
            let answer = node.get(&path).await.body;
            assert_eq!(answer["receipt"]["complete"], is_complete, "{answer}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_raw_events_and_a_damaged_snapshot_are_only_given_up_on_request() {
    let mut node = saved_node().await;
    node.stop().await;
    let shard = node.dir().join("data/shards/0");
    let mut files = std::fs::read_dir(&shard).expect("a directory").flatten();
    let events = files.find(|file| file.file_name().to_string_lossy().starts_with("events-"));
    let file = events.expect("a file").path();
    let give_up =
        async |node: &TestNode| node.post_json("/v1/events/give-up", &json!({"file": file})).await;
    node.restart_with(|_| {}).await;
    assert!(give_up(&node).await.body.to_string().contains("can read the file"));
    node.stop().await;
    let intact = std::fs::read(&file).expect("reads");
    std::fs::write(&file, "damaged").expect("writes");
    assert!(salvage(&node, &["--yes"]).1.contains("nothing to salvage"));
    node.restart_with(|config| config.lake.raw = ByteSize(0)).await;
    until(&node, "/health", "raw events of shard 0 cannot be written").await;
    std::fs::remove_file(&file).expect("removes");
    std::os::unix::fs::symlink(&file, &file).expect("links");
    let refused = give_up(&node).await.body.to_string();
    assert!(refused.contains("if it stays unreadable"), "{refused}");
    std::fs::remove_file(&file).expect("removes");
    std::fs::write(&file, intact).expect("writes");
    let (app, name) = (node.node().app(), file.file_name().expect("a name").to_string_lossy());
    let for_a_deletion =
        app.tables.history().give_up(&app.router, ShardId(0), &name, &*app.backups);
    assert!(Box::pin(for_a_deletion).await.is_err_and(|why| why.contains("seems intact")));
    std::fs::write(&file, "damaged").expect("writes");
    assert_eq!(give_up(&node).await.body, json!({"go_on": 0}));
    let by_user = node.get("/v1/query?metric=*&range=1h&group_by=user_id").await.body;
    assert_eq!(by_user["receipt"]["complete"], false, "{by_user}");
    let counted = node.get("/v1/query?metric=*&range=1h&agg=events").await.body;
    assert_eq!(counted["data"][0]["values"]["events"], 70, "{counted}");
    node.save().await;
    node.stop().await;

    std::fs::write(shard.join("snapshot"), "damaged").expect("writes");
    let (is_done, said) = salvage(&node, &["--yes"]);
    assert!(!is_done && said.contains("needs --give-up"), "{said}");
    assert!(salvage(&node, &["--yes", "--give-up"]).0);
    node.restart_with(|_| {}).await;
    assert_eq!(node.post_ndjson(lines(0..70)).await.counts(), (200, 70, 0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_log_acknowledges_nothing_and_can_be_put_back() {
    let mut node = saved_node().await;
    assert!(node.post_ndjson(lines(70..80)).await.is_ok());
    let log = node.dir().join("data/log").canonicalize().expect("exists");
    let is_segment =
        |path: &PathBuf| path.starts_with(&log) && path.extension() == Some("wal".as_ref());
    let mut open = std::fs::read_dir("/proc/self/fd").expect("lists").flatten().map(|fd| fd.path());
    let found = open.find_map(|fd| Some((fd.read_link().ok().filter(is_segment)?, fd)));
    let (segment, descriptor) = found.expect("the log is open");
    let other = node.dir().join("other");
    std::fs::write(&other, "").and_then(|()| std::fs::rename(other, &segment)).expect("replaces");
    let sent = node.post_ndjson(lines(80..90)).await;
    assert!(sent.status >= 500, "{sent:?}");
    until(&node, "/health", "was deleted or replaced").await;
    assert!(node.audit("").await.to_string().contains("The log has stopped"));

    std::fs::copy(descriptor, segment).expect("is still open");
    node.restart_with(|_| {}).await;
    assert!(node.post_ndjson(lines(80..90)).await.is_ok());
    assert_eq!(counts(&node).await, [90, 90]);
}

/// The number of events by the windows, and by the raw events.
async fn counts(node: &TestNode) -> [Value; 2] {
    let count = async |more: &str| {
        let mut got = node.get(&format!("/v1/query?metric=*&range=1h&agg=events{more}")).await.body;
        assert_eq!(got["receipt"]["complete"], true, "{got}");
        got["data"][0]["values"]["events"].take()
    };
    let soon = rfc3339(node.node().app().now_ms() + 60_000);
    [count("").await, count(&format!("&as_of={soon}")).await]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_data_directory_that_is_deleted_under_a_running_node_loses_nothing() {
    let mut node = saved_node().await;
    // Files that were loaded are guarded like those that were written, after the first check.
    node.restart_with(|_| {}).await;
    let shards = node.node().app().router.local().running();
    shards[0].parts.snapshots.put_back_deleted().await;
    drop(shards);
    let data = node.dir().join("data");
    let identity = || ["cluster.json", "node.json"].map(|name| std::fs::read(data.join(name)).ok());
    let before = identity();
    // The node may be writing a file again already, and then a directory is not empty.
    let delete = |path: PathBuf| drop(std::fs::remove_dir_all(path));

    assert!(node.post_ndjson(lines(70..80)).await.is_ok());
    delete(data.join("shards"));
    node.save().await;
    delete(data.clone());
    assert!(node.post_ndjson(lines(80..90)).await.is_ok());
    until(&node, "/health", "another program has deleted").await;
    let is_back = || ["metadata.json", "shards/0/snapshot"].iter().all(|of| data.join(of).exists());
    in_time("the files", async {
        while !is_back() {
            node.get("/live").await;
        }
    })
    .await;
    delete(data.clone());
    node.restart_with(|_| {}).await;
    assert_eq!(identity(), before);
    assert_eq!(node.post_ndjson(lines(0..100)).await.counts(), (200, 10, 90, 0));
    assert_eq!(counts(&node).await, [100, 100]);
}
