//! Audits of a node, started over HTTP, by the command and by schedule, and their reports about
//! damaged data.

use std::io::{Seek, SeekFrom, Write};
use std::path::Path;

use serde_json::json;
use tallymesh_node::config::units::Period;

use crate::http::harness::{TestNode, in_time, lines, pause};

/// Runs `tallymesh audit`. Returns its exit code and the table.
async fn command(url: &str) -> (i32, String) {
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_tallymesh"));
    command.args(["audit", "--url", url, "-o", "table"]).env_clear();
    let output = in_time("an audit", tokio::task::spawn_blocking(move || command.output()))
        .await
        .expect("no panic")
        .expect("runs");
    (output.status.code().expect("no signal"), String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Flips a bit in the last log entry that contains this text.
pub(super) fn damage_log(dir: &Path, text: &str) {
    let files =
        std::fs::read_dir(dir).expect("a directory").map(|file| file.expect("a file").path());
    let newest = files
        .filter(|path| path.extension().is_some_and(|end| end == "wal"))
        .max()
        .expect("a segment");
    let at = std::fs::read(&newest)
        .expect("reads")
        .windows(text.len())
        .rposition(|bytes| bytes == text.as_bytes())
        .expect("it is there");
    let mut file = std::fs::OpenOptions::new().write(true).open(&newest).expect("opens");
    file.seek(SeekFrom::Start(at as u64)).expect("seeks");
    file.write_all(b"P").expect("writes");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_audit_says_what_each_layer_has_and_names_the_one_that_was_damaged() {
    let mut node = TestNode::start().await;
    let before = node.get("/v1/audit").await.body;
    assert_eq!((&before["result"], &before["layers"]), (&json!("none"), &json!([])));
    node.post_ndjson(lines(0..300)).await;
    node.post_ndjson(lines(200..500)).await;
    let audit = node.audit("").await;
    let layers = audit["layers"].as_array().expect("a list").iter();
    let layers: Vec<_> = layers
        .map(|layer| json!([layer["layer"], layer["compared"], layer["events"], layer["expected"]]))
        .collect();
    assert_eq!(
        json!(layers),
        json!([["log", 4, 500, 500], ["memory", 4, 500, 500], ["snapshot", 4, 0, null]]),
        "{audit}"
    );
    assert_eq!(
        (&audit["result"], node.metric("tallymesh_audit_agrees").await),
        (&json!("agrees"), 1.0)
    );

    damage_log(&node.dir().join("data/log"), "page_view");
    let (code, table) = command(&node.node().url()).await;
    let row = |layer: &str| {
        table
            .lines()
            .find(|line| line.split_whitespace().next() == Some(layer))
            .unwrap_or_default()
            .to_owned()
    };
    assert!(
        code == 1
            && row("log").contains("DIFFERS")
            && row("memory").contains("agrees")
            && row("snapshot").contains("empty"),
        "{table}"
    );
    let health = node.get("/health").await.body;
    assert!(
        health["status"] == "degraded"
            && health["reasons"].to_string().contains("first in layer `log`"),
        "{health}"
    );
    // After the next snapshot, that part of the log is no longer needed.
    in_time("the next snapshot", async {
        while node.audit("").await["result"] != "agrees" {
            pause().await;
        }
    })
    .await;
    assert_eq!(command(&node.node().url()).await.0, 0);
    assert_eq!(node.get("/health").await.body["status"], "ok");

    let last = node.get("/v1/audit").await.body["run"].clone();
    node.restart_with(|_| {}).await;
    in_time("what was found before", async {
        while node.get("/v1/audit").await.body["run"] != last {}
    })
    .await;
    assert_eq!(node.get("/v1/audit").await.body["result"], "agrees");

    node.stop().await;
    assert_eq!(command("http://127.0.0.1:9").await.0, 3, "nobody answers");
}

#[tokio::test(flavor = "multi_thread")]
async fn audits_begin_by_schedule() {
    let node = TestNode::start_with(|config| config.audit.every = Period::ms(1)).await;
    node.until("tallymesh_audit_agrees", |agrees| agrees == 1.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_shard_makes_an_audit_incomplete() {
    let node = TestNode::start_with(|config| config.cluster.shards = 1).await;
    node.post_ndjson(lines(0..70)).await;
    // It stops when it cannot write the snapshot for a backup, nor make its directory again.
    node.node().app().router.local().guards().expect("its disk is real").close();
    let [dir, away] = ["data/shards/0", "away"].map(|name| node.dir().join(name));
    std::fs::rename(&dir, &away).expect("moves");
    assert!(
        node.post_json("/v1/backups", &json!({"url": node.dir().join("backup")})).await.is_ok()
    );
    in_time("it stops", async {
        while node.get("/health").await.is_ok() {
            pause().await;
        }
    })
    .await;
    std::fs::rename(&away, &dir).expect("moves back");
    let (code, table) = command(&node.url("")).await;
    assert!(code == 3 && table.contains("shard 0"), "{code} {table}");
}
