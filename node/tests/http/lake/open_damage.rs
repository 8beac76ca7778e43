//! A file is damaged while the node has it mapped. Readers find that by themselves.

use std::os::unix::fs::FileExt;

use tallymesh_clickhouse::test_server::TestServer;
use tallymesh_protocol::time::DAY_MS;
use tallymesh_storage::files::TRUSTED_FOR_MAX;

use super::*;
use crate::http::read::sql;

/// Enough events for their files of blocks and of journey rows to be mapped.
const PEOPLE: i64 = 50_000;

/// Opens the largest file whose path contains this text, and returns its content, too.
fn largest(node: &TestNode, name: &str) -> (std::fs::File, Vec<u8>) {
    let all = files(Path::new(&node.config.node.data_dir)).into_iter();
    let named = all.filter(|path| path.to_string_lossy().contains(name));
    let contents = named.filter_map(|path| Some((std::fs::read(&path).ok()?, path)));
    let (bytes, path) = contents.max_by_key(|(bytes, _)| bytes.len()).expect("such a file");
    (std::fs::File::options().write(true).open(path).expect("opens"), bytes)
}

/// Flips a bit in the middle of that file.
fn flip_in_place(node: &TestNode, name: &str) {
    let (file, bytes) = largest(node, name);
    let at = bytes.len() / 2;
    file.write_all_at(&[bytes[at] ^ 1], at as u64).expect("writes");
}

/// Starts a node that has yesterday's events in its files. Also returns a way to let so much time
/// pass that nothing is trusted any more.
async fn node_with_people(change: impl FnOnce(&mut Config)) -> (TestNode, impl Fn()) {
    let clock = ForwardClock::new();
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let mut node = TestNode::start_on(machine, |config| {
        roomy(config);
        config.cluster.shards = 1;
        config.windows.lateness = Period::seconds(1);
        change(config);
    })
    .await;
    let from_ms = node.machine.clock.wall_ms() / DAY_MS * DAY_MS - DAY_MS;
    for first in (0..PEOPLE).step_by(5_000) {
        let event = |n| json!({"event": "view", "timestamp": from_ms + n * 500, "user_id": format!("u{n}")});
        let events = (first..first + 5_000).map(event).collect();
        assert!(node.post_json("/v1/events", &events).await.is_ok());
    }
    node.until("tallymesh_shard_journey_rows", |rows| rows == PEOPLE as f64).await;
    clock.advance_during(1_000, node.until("tallymesh_shard_open_rows", |rows| rows == 0.0)).await;
    node.save().await;
    node.restart_with(|_| {}).await;
    (node, move || clock.advance(TRUSTED_FOR_MAX.as_millis() as i64))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_part_of_a_history_file_is_not_read() {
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
    let sql = async |of: &str| {
        let query = json!({"query": format!("SELECT count(DISTINCT {of}) FROM events")});
        node.post_json("/v1/sql", &query).await
    };
    let list = async || node.get(&format!("/v1/events?{AUDITED}&search=0123&limit=200")).await;
    assert!(sql("event").await.is_ok() && list().await.is_ok());

    // Nearly all of the file is the text.
    flip_in_place(&node, "/rollups-");
    assert!(sql("user_id").await.is_ok());
    let refused = sql("properties").await;
    assert!(refused.body["detail"].to_string().contains("different checksum"), "{refused:?}");
    assert_eq!(list().await.problem(), (503, "shard_unavailable"));
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_journey_rows_give_way_to_raw_events() {
    let (node, end_trust) = node_with_people(|_| ()).await;
    let funnel = async |window: &str| {
        let path = format!("/v1/funnel?steps=view,view&range=7d&window={window}");
        let mut answer = node.get(&path).await.body;
        assert_eq!(answer["data"][0]["steps"][0]["people"], PEOPLE, "{answer}");
        answer["receipt"]["sources"].take()
    };
    assert_eq!(funnel("1h").await, json!(["rows"]));

    flip_in_place(&node, "/journeys-");
    assert_eq!(funnel("2h").await, json!(["rows"]), "they are not verified for every query");
    end_trust();
    assert_eq!(funnel("3h").await, json!(["raw"]));
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn truncated_windows_fail_the_query_and_stop_their_shard() {
    let (node, end_trust) = node_with_people(|config| config.cluster.shards = 2).await;
    // Minutes make the largest file, whether or not they have been rolled up.
    let path = "/v1/query?metric=view&range=3d&step=15m&group_by=source&agg=users&partial=fail";
    assert!(node.get(path).await.is_ok());

    largest(&node, "/blocks-").0.set_len(0).expect("truncates");
    end_trust();
    assert_eq!(node.get(path).await.problem(), (503, "shard_unavailable"));
    let names_it = |health: &str| health.contains("blocks-") && health.contains("0 bytes long");
    in_time("the shard has failed to restart", async {
        while !names_it(&node.text("/health").await) {
            pause().await;
        }
    })
    .await;
    let funnel = node.get("/v1/funnel?steps=view,view&range=7d&partial=allow").await;
    assert_eq!(funnel.body["receipt"]["complete"], false, "the name is not unknown: {funnel:?}");
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn raw_events_that_the_disk_cannot_read_are_not_taken_for_lost() {
    let (node, _) = node_with_people(|_| ()).await;
    largest(&node, "/events-").0.set_len(1 << 18).expect("truncates");
    let found = node.get("/v1/events?range=3d&search=nowhere").await;
    assert_eq!(found.problem(), (503, "shard_unavailable"));

    let local = node.node().app().router.local();
    let check =
        |shard| local.glance(ShardId(shard), ShardState::saved_raw)?.check_none_is_back().err();
    let refusal = local.shards_here().into_iter().find_map(check);
    assert!(refusal.is_some_and(|why| why.contains("events-") && why.contains("try again")));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_to_clickhouse_finds_damaged_windows_and_stops_their_shard() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut clickhouse = TestServer::start(dir.path()).await;
    clickhouse.kill();
    let url = clickhouse.url();
    let (node, end_trust) = node_with_people(move |config| {
        (config.clickhouse.url, config.clickhouse.minutes) = (url, true);
    })
    .await;

    flip_in_place(&node, "/blocks-");
    end_trust();
    clickhouse.restart().await;
    in_time("the shard has stopped", async {
        while !node.text("/health").await.contains("blocks-") {
            pause().await;
        }
    })
    .await;
}
