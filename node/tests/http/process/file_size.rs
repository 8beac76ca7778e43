//! A node under `ulimit -f`.

use std::io::BufRead;

use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use serde_json::json;

use super::{Running, serve};
use crate::http::harness::{answer, client};

fn next_line_with(node: &mut Running, texts: &[&str]) -> String {
    let mut lines = (&mut node.log).lines().map_while(Result::ok);
    lines.find(|line| texts.iter().any(|text| line.contains(*text))).expect("the node still runs")
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_waits_at_a_file_size_limit_and_loses_nothing() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut node = Running::start(serve(dir.path()));
    let route = format!("{}/v1/events", node.url);
    let event = |id: &str| client().post(&route).json(&json!({"event": "buy", "event_id": id}));
    assert!(answer(event("first")).await.is_ok());

    let pid = Some(Pid::from_child(&node.child));
    let tight = Rlimit { current: Some(1), ..getrlimit(Resource::Fsize) };
    let usual = prlimit(pid, Resource::Fsize, tight).expect("limits");
    let waiting = tokio::spawn(event("second").send());
    let line = next_line_with(&mut node, &["the log waits", "stopped"]);
    assert!(line.contains("ulimit -f") && line.contains("data/log"), "{line}");
    prlimit(pid, Resource::Fsize, usual).expect("lifts the limit");
    next_line_with(&mut node, &["the log continues"]);
    // It was refused if another write met the limit first.
    if !waiting.await.expect("ends").expect("is answered").status().is_success() {
        assert!(answer(event("second")).await.is_ok());
    }

    drop(node);
    let node = Running::start(serve(dir.path()));
    let query = format!("{}/v1/query?metric=buy&range=7d&agg=events", node.url);
    let found = answer(client().get(query)).await.body;
    assert_eq!(found["data"][0]["values"]["events"], 2, "{found}");
}
