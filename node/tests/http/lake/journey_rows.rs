//! A single node has a damaged file of journey rows.

use tallymesh_protocol::time::DAY_MS;

use super::repair::repair;
use super::*;
#[cfg(feature = "lake")]
use crate::http::backups::back_up;

/// People on each of two days. With this many, a day has a block of its own.
const PEOPLE: i64 = 4_200;
const NONE: Keep = Keep::For(Period::ZERO);

async fn node_with_rows(raw: Keep) -> TestNode {
    let node = TestNode::start_with(|config| {
        (config.cluster.shards, config.retention.raw) = (1, raw);
        config.windows.lateness = Period::ms(1_000);
    })
    .await;
    let now_ms = node.node().app().now_ms();
    for day in [5, 2] {
        let event = |n| {
            let (user, ms) = (format!("{day}-{n}"), now_ms - day * DAY_MS);
            json!({"event": "view", "user_id": user, "timestamp": ms})
        };
        assert!(node.post_json("/v1/events", &(0..PEOPLE).map(event).collect()).await.is_ok());
    }
    node.until("tallymesh_shard_journey_rows", |rows| rows == 2.0 * PEOPLE as f64).await;
    node.save().await;
    node
}

fn row_files(node: &TestNode) -> impl Iterator<Item = PathBuf> {
    let all = files(&node.dir().join("data/shards/0")).into_iter();
    all.filter(|path| path.to_string_lossy().contains("/journeys-"))
}

/// Flips a bit in the block of the later day, and returns the path of its file.
async fn damage(node: &mut TestNode) -> PathBuf {
    node.stop().await;
    let path = row_files(node).max().expect("rows are in a file");
    let mut bytes = std::fs::read(&path).expect("reads");
    *bytes.last_mut().expect("is not empty") ^= 1;
    std::fs::write(&path, bytes).expect("writes");
    node.restart_with(|_| {}).await;
    path
}

/// The number of people in a range, and whether it is complete.
async fn people(node: &TestNode, range: &str) -> (i64, bool) {
    let answer = node.get(&format!("/v1/query?metric=view&agg=people&range={range}")).await.body;
    let people = answer["data"][0]["values"]["people"].as_i64();
    (people.unwrap_or_else(|| panic!("{answer}")), answer["receipt"]["complete"] == true)
}

/// The number of all people, which must be complete without any raw events.
#[cfg(feature = "lake")]
async fn people_in_rows(node: &TestNode) -> i64 {
    let answer = node.get("/v1/funnel?steps=view,view&range=7d").await.body;
    let receipt = &answer["receipt"];
    assert!(receipt["sources"] == json!(["rows"]) && receipt["complete"] == true, "{answer}");
    people(node, "7d").await.0
}

/// Forgets somebody, which deletes the damaged file.
async fn forget(node: &TestNode, damaged: &Path) {
    let forget = node.request(reqwest::Method::DELETE, "/v1/users/2-7");
    assert!(crate::http::harness::answer(forget).await.is_ok());
    in_time("the file is deleted", async {
        while damaged.exists() {
            pause().await;
        }
    })
    .await;
}

async fn warns(node: &TestNode) -> bool {
    node.get("/health").await.body["warnings"].to_string().contains("journey rows of shard 0")
}

#[cfg(feature = "lake")]
#[tokio::test(flavor = "multi_thread")]
async fn rows_come_back_from_a_backup_and_are_not_given_up_while_it_is_away() {
    let (dir, mut node) = (tempfile::tempdir().expect("a directory"), node_with_rows(NONE).await);
    let [url, away] = ["backups", "away"].map(|name| dir.path().join(name));
    back_up(&node, json!({"url": url})).await;
    damage(&mut node).await;
    assert_eq!((people(&node, "7d").await, warns(&node).await), ((PEOPLE, false), true));

    std::fs::rename(&url, &away).expect("moves");
    assert_eq!(repair(&node, &["--give-up", "--yes"]).await.0, 1);
    let (code, said) = repair(&node, &["--backup", &away.display().to_string()]).await;
    assert_eq!(code, 0, "{said}");
    assert_eq!((people(&node, "7d").await, warns(&node).await), ((2 * PEOPLE, true), false));
}

#[cfg(feature = "lake")]
#[tokio::test(flavor = "multi_thread")]
async fn rows_that_an_erasure_has_dropped_come_back_from_a_backup_without_that_person() {
    let (dir, mut node) = (tempfile::tempdir().expect("a directory"), node_with_rows(NONE).await);
    let order = json!({"url": dir.path(), "keep": 1});
    back_up(&node, order.clone()).await;
    let path = damage(&mut node).await;
    forget(&node, &path).await;
    // Later backups have only the placeholder, and must not displace the first.
    for removed in [0, 1] {
        let made = back_up(&node, order.clone()).await;
        assert!(made["last"]["lacks_journey_rows"] == true, "{made}");
        assert_eq!(made["outcome"]["removed"], removed, "{made}");
    }
    assert_eq!(node.metric("tallymesh_backup_up").await, 0.0);
    node.restart_with(|_| {}).await;
    let (code, said) = repair(&node, &[]).await;
    assert_eq!(code, 0, "{said}");
    assert_eq!((people_in_rows(&node).await, warns(&node).await), (2 * PEOPLE - 1, false));
    let made = back_up(&node, order).await;
    assert!(
        made["last"]["lacks_journey_rows"] == false && made["outcome"]["removed"] == 2,
        "{made}"
    );
}

#[cfg(feature = "lake")]
#[tokio::test(flavor = "multi_thread")]
async fn rows_are_rebuilt_from_raw_events_and_backups_work_again() {
    let mut node = node_with_rows(Config::default().retention.raw).await;
    let dir = tempfile::tempdir().expect("a directory");
    let fails = async |node: &TestNode| {
        back_up(node, json!({"url": dir.path()})).await.to_string().contains("journeys-")
    };
    let file = damage(&mut node).await;
    assert_eq!(people(&node, "7d").await, (2 * PEOPLE, true));
    assert!(fails(&node).await);
    assert_eq!(node.get("/v1/lake/lost").await.body["data"][0]["events"], PEOPLE);
    let answer = node.post_json("/v1/lake/repair", &json!({"file": file})).await;
    assert_eq!(answer.body["outcome"], "rebuilt", "{answer:?}");
    assert!(!fails(&node).await);
    node.restart_with(|_| {}).await;
    assert_eq!((people_in_rows(&node).await, warns(&node).await), (2 * PEOPLE, false));
}

#[cfg(feature = "lake")]
#[tokio::test(flavor = "multi_thread")]
async fn rows_that_an_erasure_has_dropped_are_rebuilt_once_the_store_is_back() {
    let (dir, mut node) =
        (tempfile::tempdir().expect("a directory"), node_with_rows(Keep::Forever).await);
    let [store, away] = ["store", "away"].map(|name| dir.path().join(name));
    node.restart_with(|config| {
        config.lake.url = store.display().to_string();
        (config.lake.raw, config.lake.warm) = (ByteSize(0), ByteSize(0));
    })
    .await;
    let is_stored = |state: &ShardState| state.kept_files().all(|kept| kept.is_stored());
    let local = node.node().app().router.local().clone();
    node.until("tallymesh_shard_raw_bytes", move |bytes| {
        bytes == 0.0 && local.glance(ShardId(0), is_stored) == Some(true)
    })
    .await;
    let path = damage(&mut node).await;
    forget(&node, &path).await;
    node.restart_with(|_| {}).await;

    let file = node.get("/v1/lake/lost").await.body["data"][0]["file"].take();
    std::fs::rename(&store, &away).expect("moves");
    let answer = node.post_json("/v1/lake/repair", &json!({"file": file, "give_up": true})).await;
    assert!(answer.body["outcome"] == "failed" && warns(&node).await, "{answer:?}");
    let _ = std::fs::remove_dir_all(&store);
    std::fs::rename(&away, &store).expect("moves");
    // The deletion may still be rewriting raw events.
    in_time("the rows are rebuilt", async {
        while repair(&node, &[]).await.0 != 0 {
            pause().await;
        }
    })
    .await;
    assert_eq!((people_in_rows(&node).await, warns(&node).await), (2 * PEOPLE - 1, false));
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_can_be_given_up_without_a_rebuild_and_the_answer_is_as_documented() {
    let mut node = node_with_rows(Keep::Forever).await;
    let file = damage(&mut node).await;
    let answer =
        node.post_json("/v1/lake/repair", &json!({"file": file, "skip_rebuild": true})).await;
    assert_eq!(answer.body["outcome"], "lost");
    let document = node.get("/openapi.json").await.body;
    let documented = &document["paths"]["/v1/lake/repair"]["post"]["responses"]["200"]["content"];
    let name = documented["application/json"]["schema"]["$ref"].as_str().expect("a reference");
    let schema = document.pointer(&name[1..]).expect("a schema");
    assert!(schema["properties"]["outcome"].is_object(), "{schema}");

    let (code, said) = repair(&node, &["--give-up", "--yes", "--no-rebuild"]).await;
    assert!(code == 0 && !warns(&node).await, "{said}");
    assert_eq!(node.metric("tallymesh_shard_journey_rows").await, PEOPLE as f64);
}

#[tokio::test(flavor = "multi_thread")]
async fn giving_up_keeps_the_rows_that_have_raw_events() {
    let mut node = node_with_rows(NONE).await;
    node.set(json!({"retention.raw": "30d"})).await;
    let ms = node.node().app().now_ms() - 2 * DAY_MS;
    let late = |n| json!({"event": "view", "user_id": format!("late-{n}"), "timestamp": ms});
    assert!(node.post_json("/v1/events", &(0..7).map(late).collect()).await.is_ok());
    node.until("tallymesh_shard_journey_rows", |rows| rows == (2 * PEOPLE + 7) as f64).await;
    node.save().await;
    node.stop().await;
    let all = Vec::from_iter(row_files(&node));
    all.iter().for_each(|path| std::fs::remove_file(path).expect("deletes"));
    node.restart_with(|_| {}).await;

    let answer = node.post_json("/v1/lake/repair", &json!({"file": all[0]})).await;
    assert!(answer.body["why"].to_string().contains("keeps the 7 that"), "{answer:?}");
    assert!(warns(&node).await);
    assert_eq!(repair(&node, &["--give-up", "--yes"]).await.0, 0);
    assert_eq!((people(&node, "7d").await, warns(&node).await), ((7, false), false));
}

#[tokio::test(flavor = "multi_thread")]
async fn forgetting_somebody_deletes_the_file_and_audits_tell_until_it_is_given_up() {
    let mut node = node_with_rows(NONE).await;
    let path = damage(&mut node).await;
    forget(&node, &path).await;
    node.restart_with(|_| {}).await;
    assert_eq!((people(&node, "7d").await, warns(&node).await), ((PEOPLE, false), true));
    let audit = node.audit("range=1d").await;
    assert!(audit["differences"].to_string().contains("journey rows between"), "{audit}");

    assert_eq!(repair(&node, &["--give-up", "--yes"]).await.0, 0);
    assert_eq!((people(&node, "7d").await, warns(&node).await), ((PEOPLE, false), false));
    assert_eq!(node.audit("range=1d").await["result"], "agrees");
}
