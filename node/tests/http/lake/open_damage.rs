//! A file is damaged while the node has it mapped. After an audit, nothing is answered from it.

use std::os::unix::fs::FileExt;

use tallymesh_protocol::time::DAY_MS;

use super::*;
use crate::http::read::sql;

/// Flips a bit in place in the largest file whose path contains this text. `at` gets its size.
fn flip_in_place(node: &TestNode, name: &str, at: impl Fn(usize) -> usize) {
    let all = files(Path::new(&node.config.node.data_dir)).into_iter();
    let named = all.filter(|path| path.to_string_lossy().contains(name));
    let contents = named.filter_map(|path| Some((std::fs::read(&path).ok()?, path)));
    let (bytes, path) = contents.max_by_key(|(bytes, _)| bytes.len()).expect("such a file");
    let (at, file) = (at(bytes.len()), std::fs::File::options().write(true).open(path));
    file.and_then(|file| file.write_all_at(&[bytes[at] ^ 1], at as u64)).expect("writes");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_history_file_is_verified_again() {
    let Some(mut node) = sql::node(roomy).await else { return };
    // The text does not compress, so that the file is large enough to be mapped.
    let events = (0..200).map(|_| {
        let text = String::from_iter((0..12_000).map(|_| rand::random_range('a'..='z')));
        json!({"event": "buy", "timestamp": NEW_YEAR_MS, "text": text})
    });
    assert!(node.post_json("/v1/events", &events.collect()).await.is_ok());
    node.save().await;
    node.restart_with(|config| config.lake.raw = ByteSize(0)).await;
    until_files(&node, &[200]).await;
    node.save().await;
    node.restart_with(|_| {}).await;
    // SQL caches columns, so it reads another one each time.
    let are_answered = async |column: &str| {
        let query = json!({"query": format!("SELECT count(DISTINCT {column}) FROM events")});
        let list = node.get(&format!("/v1/events?{AUDITED}&limit=1")).await;
        [list.is_ok(), node.post_json("/v1/sql", &query).await.is_ok()]
    };
    assert_eq!(are_answered("event").await, [true, true]);

    // No reader looks at the first byte, so only the digest can tell.
    flip_in_place(&node, "/rollups-", |_| 0);
    assert_eq!(are_answered("user_id").await, [true, true]);
    differs_in(&node, "warm").await;
    assert_eq!(are_answered("session_id").await, [false, false]);
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_journey_rows_give_way_to_raw_events() {
    /// Enough for the file of their rows to be mapped.
    const PEOPLE: i64 = 50_000;
    let mut node = TestNode::start_with(roomy).await;
    let from_ms = node.machine.clock.wall_ms() / DAY_MS * DAY_MS - DAY_MS;
    for first in (0..PEOPLE).step_by(5_000) {
        let event =
            |n| json!({"event": "view", "timestamp": from_ms + n, "user_id": format!("u{n}")});
        let events = (first..first + 5_000).map(event).collect();
        assert!(node.post_json("/v1/events", &events).await.is_ok());
    }
    node.until("tallymesh_shard_journey_rows", |rows| rows == PEOPLE as f64).await;
    node.save().await;
    node.restart_with(|_| {}).await;
    let funnel = async |window: &str| {
        let path = format!("/v1/funnel?steps=view,view&range=7d&window={window}");
        let mut answer = node.get(&path).await.body;
        assert_eq!(answer["data"][0]["steps"][0]["people"], PEOPLE, "{answer}");
        answer["receipt"]["sources"].take()
    };
    assert_eq!(funnel("1h").await, json!(["rows"]));

    flip_in_place(&node, "/journeys-", |len| len / 2);
    differs_in(&node, "warm").await;
    assert_eq!(funnel("2h").await, json!(["raw"]));
}
