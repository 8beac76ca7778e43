//! Backups of history in a store: when the store has lost a file, and how much room a restore
//! needs.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use axum::http::{StatusCode, Uri};
use serde_json::{Value, json};
use tallymesh_node::backup::make::rounds::Rounds;
use tallymesh_node::backup::make::writer::{BackupWriter, Progress};
use tallymesh_node::backup::manifest::Manifest;
use tallymesh_node::backup::place::Place;
use tallymesh_node::backup::record;
use tallymesh_node::backup::restore::check;
use tallymesh_node::backup::vault::{Vault, list};
use tallymesh_node::boot::Machine;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::time::DAY_MS;

use super::postponed::{ARCHIVED, DELETED, Fault, bucket};
use super::{audit, listen, listing, read_only, refusing_writes, serve};
use crate::http::backups::{at, back_up, bring};
use crate::http::harness::{
    ON_A_HUGE_DISK, TestNode, TightDisk, answer, client, in_time, run_command,
};
use crate::http::lake::small_files::add_file;
use crate::http::lake::{NEW_YEAR_MS, files, roomy};
use crate::http::process::{Running, program};

const DECEMBER: &str = "/v1/events?metric=buy&from=2025-12-01&to=2025-12-31";
const JANUARY: &str = "/v1/events?metric=buy&from=2026-01-01&to=2026-01-11";

fn text(path: &Path) -> String {
    path.display().to_string()
}

/// A node with one file of raw events for December and one for January, which are never merged.
async fn two_files(lake_url: String) -> TestNode {
    let mut node = TestNode::start_with(|config| {
        roomy(config);
        config.lake.url = lake_url;
    })
    .await;
    add_file(&mut node, 1, NEW_YEAR_MS - 2 * DAY_MS).await;
    add_file(&mut node, 2, NEW_YEAR_MS).await;
    node
}

/// Deletes the file for January from a store, and returns its path.
fn lose_january(lake: &Path) -> PathBuf {
    let is_it = |path: &PathBuf| text(path).contains("/events/data/month=2026-01/");
    let path = files(lake).into_iter().find(is_it).expect("it is there");
    std::fs::remove_file(&path).expect("removes");
    path
}

/// Has a process make a backup, and returns the state of its backups afterwards.
async fn back_up_process(running: &Running, place: &Path, allow_missing: bool) -> Value {
    let (client, route) = (client(), format!("{}/v1/backups", running.url));
    let order = json!({"url": text(place), "allow_missing": allow_missing});
    assert!(answer(client.post(&route).json(&order)).await.is_ok());
    until_ended(running).await
}

/// Waits until a process makes no backup, and returns the state of its backups.
async fn until_ended(running: &Running) -> Value {
    let (client, route) = (client(), format!("{}/v1/backups", running.url));
    in_time("a backup", async {
        loop {
            let state = answer(client.get(&route)).await.body;
            if state["running"].is_null() {
                return state;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await
}

async fn newest(backups: &Path) -> Manifest {
    let place = Place::open(&text(backups)).expect("opens");
    let newest = list(&place).await.expect("lists").pop().expect("there is one");
    Vault::new(&place, &newest.cluster).read(&newest.id).await.expect("reads")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_object_is_put_back_from_the_cache_and_a_restore_fills_no_cache() {
    let dir = tempfile::tempdir().expect("a directory");
    let [lake, backups, restored] = ["lake", "backups", "new"].map(|name| dir.path().join(name));
    let mut node = two_files(String::new()).await;
    node.stop().await;
    let (url, uploads) = bucket(lake.clone(), Fault::None).await;
    let running = serve(&node, &url, &[]);
    let has_both = |layer: &Value| layer["layer"] == "cold" && layer["items"] == 2;
    in_time("both uploads", async {
        while !audit(&running).await["layers"].as_array().expect("a list").iter().any(has_both) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;

    let path = lose_january(&lake);
    let found = audit(&running).await;
    assert!(found["differs_in"] == "cold" && found.to_string().contains("was put back"), "{found}");
    assert!(path.exists());

    lose_january(&lake);
    let back_up_to = async |place: &Path| back_up_process(&running, place, false).await;
    let made = back_up_to(&backups).await;
    assert!(made["last"]["missing_files"] == 0 && path.exists(), "{made}");

    // An archived file comes from the cache, too, but is not put back.
    std::fs::write(lake.join(ARCHIVED), "").expect("writes");
    let uploaded = uploads.len();
    let made = back_up_to(&dir.path().join("cached")).await;
    assert_eq!(made["outcome"]["backup"]["missing_files"], 0, "{made}");
    assert_eq!(uploads.len(), uploaded);
    std::fs::remove_file(lake.join(ARCHIVED)).expect("removes");

    // If the whole bucket is gone, a backup rescues what the cache has.
    std::fs::write(lake.join(DELETED), "").expect("writes");
    let made = back_up_to(&dir.path().join("rescued")).await;
    assert_eq!(made["outcome"]["backup"]["missing_files"], 0, "{made}");
    std::fs::remove_file(lake.join(DELETED)).expect("removes");

    // A bucket with none of the files may be the wrong one, so nothing is put there.
    for lost in files(&lake).iter().filter(|path| text(path).ends_with(".parquet")) {
        std::fs::remove_file(lost).expect("removes");
    }
    let found = audit(&running).await;
    assert!(found.to_string().contains("cannot be put back") && !path.exists(), "{found}");

    let mut command = tokio::process::Command::from(program());
    command.envs([("AWS_ACCESS_KEY_ID", "key"), ("AWS_SECRET_ACCESS_KEY", "secret")]);
    command.arg("restore").arg(&backups).arg("--data-dir").arg(&restored);
    for setting in [format!("lake.url={url}").as_str(), "cluster.shards=1", "dedup.memory=16MiB"] {
        command.args(["--set", setting]);
    }
    let output = in_time("a restore", command.output()).await.expect("runs");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(files(&restored.join("history")).len(), 1, "only the last file is cached");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_lacks_an_archived_file_only_if_that_is_allowed() {
    let dir = tempfile::tempdir().expect("a directory");
    let [lake, backups] = ["lake", "backups"].map(|name| dir.path().join(name));
    // The files go to a directory first, so that they are not in the node's cache.
    let mut node = two_files(text(&lake)).await;
    node.stop().await;
    let (url, _uploads) = bucket(lake, Fault::DecemberIsArchived).await;
    let running = serve(&node, &url, &[]);
    let why = back_up_process(&running, &backups, false).await["failure"]["why"].to_string();
    assert!(why.contains("restore-object") && why.contains("until then, back up with"), "{why}");
    let made = back_up_process(&running, &backups, true).await;
    assert_eq!(made["last"]["missing_files"], 1, "{made}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_lacks_a_lost_file_only_if_that_is_allowed_and_the_gap_is_restored_too() {
    let dir = tempfile::tempdir().expect("a directory");
    let [lake, backups, restored] = ["lake", "backups", "new"].map(|name| dir.path().join(name));
    let mut node = two_files(text(&lake)).await;
    lose_january(&lake);
    node.restart_with(|_| {}).await;
    let url = text(&backups);
    let refused = back_up(&node, json!({"url": url})).await;
    assert!(refused["failure"]["why"].to_string().contains("--allow-missing"), "{refused}");
    // Once the loss is accepted, later backups need no permission.
    for allow_missing in [true, false] {
        let made = back_up(&node, json!({"url": url, "allow_missing": allow_missing})).await;
        assert_eq!(made["outcome"]["backup"]["missing_files"], 1, "{made}");
    }
    let health = node.get("/health").await.body;
    assert!(health["warnings"].to_string().contains("lacks 1 history files"), "{health}");
    assert!(newest(&backups).await.gap().is_some_and(|gap| gap.contains("month=2026-01")));

    let mut config = at(&node, &restored);
    config.lake.url = text(&lake);
    bring(&node, &backups, &config).await.expect("restored");
    for config in [node.config.clone(), config] {
        node.restart_with(|own| *own = config).await;
        assert_eq!(node.get(DECEMBER).await.body["data"].as_array().map(Vec::len), Some(1));
        let gap = node.get(JANUARY).await;
        assert_eq!(gap.problem(), (503, "shard_unavailable"), "{gap:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_its_shard_drops_during_a_backup_is_not_missing_and_all_is_saved_again() {
    let lake = tempfile::tempdir().expect("a directory");
    let mut node = two_files(text(lake.path())).await;
    let path = lose_january(lake.path());
    node.restart_with(|_| {}).await;
    let app = node.node().app();
    let (router, history) = (&app.router, app.tables.history());
    let rounds = Rounds { router, node: "by-hand", began_ms: app.now_ms() };
    record::begin(router, rounds.node, rounds.began_ms).await.expect("recorded");
    let first = rounds.first().await.expect("saves");
    let metric = json!({"name": "by_plan", "event": ["buy"], "dimensions": ["plan"]});
    assert!(node.post_json("/v1/definitions", &metric).await.is_ok());
    assert_ne!(first.state.settings, router.agreed().state().settings);
    let name = path.strip_prefix(lake.path().join(router.cluster_id())).expect("is in it");
    history.give_up(router, ShardId(0), &text(name), &*app.backups).await.expect("is dropped");

    let place = Place::open(&text(&node.dir().join("backups"))).expect("opens");
    let (vault, progress) = (Vault::new(&place, router.cluster_id()), Progress::default());
    let writer = BackupWriter::new(router, history, &vault, &progress).await.expect("begins");
    let saved = rounds.copy(&writer.allowing_missing(true), first).await.expect("copies");
    assert!(saved.shards[0].missing.is_empty(), "{:?}", saved.shards[0].missing);
    assert_eq!(saved.state.settings, router.agreed().state().settings, "it knows the metric");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_needs_room_for_history_only_where_that_goes() {
    let dir = tempfile::tempdir().expect("a directory");
    let [lake, backups, huge] =
        ["lake", "backups", ON_A_HUGE_DISK].map(|name| dir.path().join(name));
    std::fs::create_dir(&huge).expect("a folder");
    let node = two_files(text(&lake)).await;
    back_up(&node, json!({"url": text(&backups)})).await;
    let manifest = newest(&backups).await;
    let fits = |lake_url: &str, free_bytes: u64| {
        let mut config = at(&node, &dir.path().join("new"));
        lake_url.clone_into(&mut config.lake.url);
        let disk = Arc::new(TightDisk { free_bytes: Arc::new(AtomicU64::new(free_bytes)) });
        check(&config, &Machine { disk, ..Machine::this_one() }, &manifest).is_ok()
    };
    // A node needs 64 MiB to start.
    let all = manifest.bytes() + (64 << 20);
    let own = all - manifest.stored_bytes();
    assert!(own < all);
    let (here, there) = (text(&lake), text(&huge));
    for (url, needed) in [("", all), (&*here, all), (&*there, own), ("s3://bucket", own)] {
        assert!(fits(url, needed) && !fits(url, needed - 1), "{url}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_backup_is_made_while_an_unknown_one_cannot_be_read() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut node = TestNode::start_with(roomy).await;
    let folder = dir.path().join("backups").join(node.node().app().router.cluster_id());
    node.stop().await;
    std::fs::create_dir_all(&folder).expect("creates");
    std::fs::write(folder.join("2026.json"), "").expect("writes");
    let url = read_only(dir.path().to_owned(), |_| async { Some("AccessDenied") }).await;
    let running = serve(&node, &text(&node.dir().join("lake")), &[]);
    let (code, told) = run_command(&["backup", &url], &running.url).await;
    assert!(code != 0 && told.contains("whether a clone made 2026"), "{told}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_picks_the_newest_backup_although_the_listing_is_cut_short() {
    let dir = tempfile::tempdir().expect("a directory");
    let [first, rest] = ["2026", "2027"].map(|id| {
        let page = dir.path().join(id);
        std::fs::create_dir_all(page.join("backups/c")).expect("creates");
        std::fs::write(page.join(format!("backups/c/{id}.json")), "").expect("writes");
        listing(&page)
    });
    let respond = move |uri: Uri| async move {
        match uri.query() {
            Some(query) if query.contains("start-after") => (StatusCode::OK, rest),
            _ if uri.path() == "/bucket" => (StatusCode::OK, first),
            _ => (StatusCode::NOT_FOUND, String::new()),
        }
    };
    let url = listen(axum::Router::new().fallback(respond)).await;
    let mut command = tokio::process::Command::from(program());
    command.envs([("AWS_ACCESS_KEY_ID", "key"), ("AWS_SECRET_ACCESS_KEY", "secret")]);
    command.arg("restore").arg(url).arg("--data-dir").arg(dir.path().join("new"));
    let output = in_time("a restore", command.output()).await.expect("runs");
    // The bucket hands out no manifest, so the error tells which one was picked.
    assert!(String::from_utf8_lossy(&output.stderr).contains("the backup 2027"), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_warns_if_its_pieces_are_archived() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut node = TestNode::start_with(roomy).await;
    node.stop().await;
    let (url, _uploads) = bucket(dir.path().to_owned(), Fault::None).await;
    let running = serve(&node, &text(&node.dir().join("lake")), &[]);
    for is_archived in [false, true] {
        let (code, told) = run_command(&["backup", &url], &running.url).await;
        assert_eq!((code, told.contains("reuses archived objects")), (0, is_archived), "{told}");
        std::fs::write(dir.path().join(ARCHIVED), "").expect("writes");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn making_room_in_a_full_bucket_can_be_cancelled_while_the_newest_backup_is_read() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut node = TestNode::start_with(roomy).await;
    for _ in 0..2 {
        back_up(&node, json!({"url": text(dir.path())})).await;
    }
    node.stop().await;
    let reading = Arc::new(tokio::sync::Notify::new());
    let signal = reading.clone();
    let withhold_pieces = move |key: String| async move {
        if key.starts_with("objects/") {
            signal.notify_one();
            std::future::pending::<()>().await;
        }
        None
    };
    let url = refusing_writes(dir.path().to_owned(), "QuotaExceeded", withhold_pieces).await;
    let running = serve(&node, &text(&node.dir().join("lake")), &[]);
    let (client, route) = (client(), format!("{}/v1/backups", running.url));
    assert!(answer(client.post(&route).json(&json!({"url": url, "keep": 1}))).await.is_ok());
    in_time("the read of a piece", reading.notified()).await;
    assert!(answer(client.delete(&route)).await.is_ok());
    let ended = until_ended(&running).await;
    // Had the attempt to make room run to its end, its result would follow.
    let why = ended["failure"]["why"].as_str();
    assert!(why.is_some_and(|why| why.ends_with("(QuotaExceeded)")), "{ended}");
}
