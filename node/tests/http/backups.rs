//! Backups of a single node, and the errors that a restore can detect.

mod erasures;
mod fleet;
mod losses;
mod missed;
mod places;

use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use tallymesh_cluster::meta::MetaCommand;
use tallymesh_cluster::meta::losses::Loss;
use tallymesh_node::backup::make::writer::Progress;
use tallymesh_node::backup::manifest::Manifest;
use tallymesh_node::backup::place::Place;
use tallymesh_node::backup::restore::{Choices, Restored, restore};
use tallymesh_node::backup::seal::Seal;
use tallymesh_node::backup::vault::{Vault, list};
use tallymesh_node::boot::Machine;
use tallymesh_node::config::Config;
use tallymesh_node::config::units::{ByteSize, Keep, Period};
use tallymesh_protocol::command::encode_history;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::{HistoryEntry, HistoryFile, Move};
use tallymesh_protocol::time::{DAY_MS, Grain};
use tallymesh_storage::shard::backup::SnapshotContents;

use super::harness::{ForwardClock, TestNode, answer, in_time, pause, run_command};
use super::lake::{crowded, numbers, send};

pub async fn back_up(node: &TestNode, order: Value) -> Value {
    let begun = node.post_json("/v1/backups", &order).await;
    assert!(begun.is_ok(), "{begun:?}");
    in_time("a backup", async {
        loop {
            let state = node.get("/v1/backups").await.body;
            if state["running"].is_null() {
                return state;
            }
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    })
    .await
}

/// Restores the newest backup into the directory of a configuration.
pub async fn bring(node: &TestNode, from: &Path, config: &Config) -> Result<Restored, String> {
    let place = Place::open(&from.display().to_string())?;
    let newest = list(&place).await?.pop().expect("there is a backup");
    let vault = Vault::new(&place, &newest.cluster);
    restore(
        config,
        &node.machine,
        &vault,
        &vault.read(&newest.id).await?,
        &Choices::default(),
        &Progress::default(),
    )
    .await
}

pub fn at(node: &TestNode, dir: &Path) -> Config {
    let mut config = node.config.clone();
    config.node.data_dir = dir.display().to_string();
    config.lake.url = String::new();
    config
}

fn objects(dir: &Path) -> Vec<PathBuf> {
    let folders = std::fs::read_dir(dir.join("objects"))
        .expect("there are some")
        .map(|entry| entry.expect("reads").path());
    let digits = folders
        .flat_map(|folder| std::fs::read_dir(folder).expect("reads"))
        .map(|entry| entry.expect("reads").path());
    digits
        .flat_map(|digit| std::fs::read_dir(digit).expect("reads"))
        .map(|entry| entry.expect("reads").path())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_node_answers_the_same_counts_nothing_twice_and_touches_nothing_of_the_old_one()
{
    let (lake, backups, dir) = (
        tempfile::tempdir().expect("a directory"),
        tempfile::tempdir().expect("a directory"),
        tempfile::tempdir().expect("a directory"),
    );
    let url = lake.path().display().to_string();
    let mut node = TestNode::start_with(|config| {
        crowded(config);
        config.lake.url.clone_from(&url);
        config.retention.journeys = Keep::Forever;
    })
    .await;
    send(&node, 0, 40_000).await;
    node.until("tallymesh_history_files_stored_total", |files| files >= 1.0).await;
    node.until("tallymesh_shard_file_bytes", |bytes| bytes == 0.0).await;
    node.until("tallymesh_shard_journey_rows_waiting", |rows| rows == 0.0).await;
    let rule = json!({"query": {"metric": "error"}, "when": "> 100"});
    assert!(node.put_json("/v1/alerts/errors", &rule).await.is_ok());
    let before = numbers(&node).await;
    let order = json!({"url": backups.path().display().to_string(), "keep": 2});

    let planned = back_up(&node, json!({"url": order["url"], "dry_run": true})).await;
    assert!(
        planned["outcome"]["backup"]["new_bytes"].as_u64() > Some(0) && planned["last"].is_null(),
        "{planned}"
    );
    let first = back_up(&node, order.clone()).await;
    assert_eq!(
        (&first["last"]["events"], &first["outcome"]["failure"]),
        (&json!(40_000), &Value::Null),
        "{first}"
    );
    let second = back_up(&node, order.clone()).await;
    let new = |state: &Value| state["last"]["new_bytes"].as_u64().expect("bytes");
    assert!(new(&second) < new(&first) / 4, "only what is new is written: {first} {second}");
    assert!(node.metric("tallymesh_backup_last_timestamp_seconds").await > 0.0);

    // Restores without access to the object store of the old cluster, while that cluster continues.
    let restored = bring(&node, backups.path(), &at(&node, dir.path())).await.expect("restored");
    assert!(
        restored.is_silent
            && restored.events == 40_000
            && restored.cluster_id != node.node().app().router.cluster_id()
    );
    send(&node, 40_000, 40_010).await;
    node.stop().await;
    std::fs::remove_dir_all(lake.path()).expect("the old history is gone");
    let data_dir = dir.path().display().to_string();
    node.restart_with(|config| {
        (config.node.data_dir, config.lake.url) = (data_dir, String::new());
        config.lake.hot = ByteSize::mib(64);
    })
    .await;
    assert_eq!(numbers(&node).await, before);
    send(&node, 0, 5_000).await;
    assert_eq!(numbers(&node).await, before, "they are known");
    assert_eq!(node.metric("tallymesh_shard_journey_rows").await, 40_000.0);
    let silences = node.get("/v1/silences").await.body["data"].clone();
    assert!(
        silences[0]["rule"] == "*" && silences[0]["why"].to_string().contains("restored"),
        "{silences}"
    );
    assert_eq!(
        node.get("/v1/backups").await.body["last"],
        Value::Null,
        "those are the old cluster's"
    );
}

/// Fills shard 0 with history files of one byte each.
async fn add_history_files(node: &TestNode, count: usize) {
    let shard = node.node().app().router.local().shard(ShardId(0)).expect("it runs");
    let from_ms = Grain::Day.floor(shard.parts.clock.wall_ms());
    let stands = || {
        let applied = shard.parts.state.read();
        (applied.state.moves(), applied.state.history_files().len())
    };
    // An entry has no effect if one of the node's own comes before it.
    loop {
        let (number, files) = stands();
        if files == count {
            return;
        }
        let file = HistoryFile {
            tenant: "default".to_owned(),
            grain: Grain::Day,
            from_ms,
            to_ms: from_ms + DAY_MS,
            name: format!("default/1d/0-{files}.parquet"),
            bytes: 1,
            sha256: format!("{files:064x}"),
            windows: 1,
            events: 1,
            // So the node does not try to merge them.
            merges: u8::MAX,
            arrived_ms: None,
        };
        let entry = HistoryEntry { number, what: Move::Merge { names: Vec::new(), file } };
        let contents = [[(files % 7) as u8]];
        shard.parts.propose(|ms| encode_history(ms, &entry, &contents)).await.expect("applies");
    }
}

/// The history files of shard 0 with their content. Its snapshot must have lists of them.
fn listed_files(node: &TestNode) -> Vec<(HistoryFile, Vec<u8>)> {
    let shard = node.node().app().router.local().shard(ShardId(0)).expect("it runs");
    let manifest = shard.parts.snapshots.manifest().expect("a snapshot");
    assert!(!SnapshotContents::lists(&manifest).expect("decodes").is_empty());
    let files = shard.parts.state.read().state.history_files().to_vec();
    files.iter().map(|kept| (kept.file.clone(), kept.content().expect("here").to_vec())).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn history_files_that_only_the_lists_of_a_snapshot_name_are_backed_up_and_restored() {
    // One more than a manifest lists itself.
    const FILES: usize = 1_025;
    let (backups, dir) =
        (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
    let mut node = TestNode::start_with(|config| config.cluster.shards = 1).await;
    in_time("adding files", add_history_files(&node, FILES)).await;
    let made = back_up(&node, json!({"url": backups.path().display().to_string()})).await;
    assert!(made["outcome"]["failure"].is_null(), "{made}");
    let before = listed_files(&node);

    let config = at(&node, dir.path());
    bring(&node, backups.path(), &config).await.expect("restored");
    node.restart_with(|own| *own = config).await;
    let after = listed_files(&node);
    assert!(after.len() == FILES && after == before, "{} files", after.len());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_wrong_with_a_backup_is_said_and_can_be_mended() {
    let (backups, dir) =
        (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
    let mut node = TestNode::start().await;
    send(&node, 0, 3_000).await;
    let order = json!({"url": backups.path().display().to_string(), "keep": 1});
    let first = back_up(&node, order.clone()).await;
    assert_eq!(first["last"]["events"], 3_000, "{first}");
    let mut other = at(&node, dir.path());
    other.cluster.shards = 16;
    assert!(
        bring(&node, backups.path(), &other)
            .await
            .expect_err("other shards")
            .contains("cluster.shards = 4")
    );
    let occupied =
        bring(&node, backups.path(), &at(&node, Path::new(&node.config.node.data_dir))).await;
    assert!(occupied.expect_err("a node is there").contains("not empty"));

    // A flipped bit in any file is detected before data is opened, and no node starts from a
    // partial restore.
    let flip = |all: &[PathBuf]| {
        for path in all {
            let mut bytes = std::fs::read(path).expect("reads");
            let middle = bytes.len() / 2;
            bytes[middle] ^= 4;
            std::fs::write(path, bytes).expect("writes");
        }
    };
    let mut all = objects(backups.path());
    all.sort_by_key(|path| std::fs::metadata(path).expect("is there").len());
    let large = all.split_off(all.len() - 2);
    flip(&large);
    assert!(
        bring(&node, backups.path(), &at(&node, dir.path()))
            .await
            .expect_err("damaged")
            .contains("damaged")
    );
    let half = node.start_another(at(&node, dir.path())).await;
    assert!(half.err().expect("is refused").to_string().contains("tallymesh restore"));
    flip(&large);
    assert_eq!(
        bring(&node, backups.path(), &at(&node, dir.path())).await.expect("goes on").events,
        3_000
    );

    // Missing files are written again, and files that only old backups need are deleted.
    large.iter().for_each(|path| std::fs::remove_file(path).expect("removes"));
    send(&node, 3_000, 3_100).await;
    let second = back_up(&node, order.clone()).await;
    assert_eq!(
        (&second["outcome"]["removed"], &second["last"]["events"]),
        (&json!(1), &json!(3_100)),
        "{second}"
    );
    let again = tempfile::tempdir().expect("a directory");
    assert_eq!(
        bring(&node, backups.path(), &at(&node, again.path())).await.expect("whole").events,
        3_100
    );

    for (url, says) in [
        ("backups", "absolute"),
        ("s3://AKIA:geheim@b", "must not contain keys"),
        (node.config.node.data_dir.as_str(), "data directory"),
    ] {
        let refused = node.post_json("/v1/backups", &json!({"url": url})).await;
        assert_eq!(refused.problem(), (422, "bad_parameter"), "{refused:?}");
        assert!(
            refused.body["detail"].to_string().contains(says)
                && !refused.body.to_string().contains("geheim"),
            "{refused:?}"
        );
    }
    let away =
        back_up(&node, json!({"url": "s3://bucket/a?endpoint=http://127.0.0.1:9&region=none"}))
            .await;
    assert!(
        away["failure"]["why"].to_string().contains("s3://bucket/a")
            && away["last"]["events"] == 3_100,
        "{away}"
    );
    let health = node.get("/health").await.body;
    assert!(
        health["status"] == "ok" && health["warnings"].to_string().contains("backup"),
        "{health}"
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_encrypted_backup_tells_nothing_without_its_key_and_is_restored_with_it() {
    let (backups, dir) =
        (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
    let key_file = backups.path().join("key");
    std::fs::write(&key_file, "5f".repeat(32)).expect("writes");
    let (key_file, url) =
        (key_file.display().to_string(), backups.path().join("there").display().to_string());
    let mut node = TestNode::start().await;
    send(&node, 0, 3_000).await;
    let plain = back_up(&node, json!({"url": url})).await;
    assert_eq!(plain["last"]["encrypted"], false, "{plain}");
    node.restart_with(|config| config.backup.key_file.clone_from(&key_file)).await;
    for (is_all_new, keep) in [(true, 0), (false, 1)] {
        let made = back_up(&node, json!({"url": url, "keep": keep})).await;
        let bytes = |name: &str| made["last"][name].as_u64().expect("bytes");
        assert!(
            made["last"]["encrypted"] == true
                && (bytes("new_bytes") > bytes("bytes") / 2) == is_all_new,
            "{made}"
        );
    }
    // The earlier unencrypted backups are gone, and no remaining file contains readable data.
    let says = |path: &PathBuf| {
        String::from_utf8_lossy(&std::fs::read(path).expect("reads")).contains("page_view")
    };
    assert!(!objects(Path::new(&url)).iter().any(says));
    let config = at(&node, dir.path());
    assert!(
        bring(&node, Path::new(&url), &config).await.expect_err("no key").contains("--key-file")
    );
    let place = Place::open(&url).expect("opens");
    let newest = list(&place).await.expect("lists").pop().expect("there is one");
    let vault = Vault::new(&place, &newest.cluster).with_key(Seal::read(&key_file).expect("a key"));
    let manifest = vault.read(&newest.id).await.expect("reads");
    assert_eq!(
        restore(
            &config,
            &node.machine,
            &vault,
            &manifest,
            &Choices::default(),
            &Progress::default()
        )
        .await
        .expect("restored")
        .events,
        3_000
    );

    // A new key is accepted, but cannot read the older backup that has to stay.
    std::fs::write(&key_file, "6e".repeat(32)).expect("writes");
    back_up(&node, json!({"url": url, "keep": 2})).await;
    let warnings = node.get("/health").await.body["warnings"].to_string();
    assert!(warnings.contains("old backups could not be deleted"), "{warnings}");

    node.restart_with(|config| config.backup.key_file.clear()).await;
    let refused = back_up(&node, json!({"url": url})).await;
    assert!(refused["failure"]["why"].to_string().contains("has no key"), "{refused}");
    assert!(!objects(Path::new(&url)).iter().any(says));
    let elsewhere = back_up(&node, json!({"url": backups.path().join("plain")})).await;
    assert_eq!(elsewhere["last"]["encrypted"], false, "{elsewhere}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn events_that_were_taken_back_while_a_backup_was_made_are_gone_from_all_of_it() {
    let (backups, dir) =
        (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
    let mut node = TestNode::start().await;
    let event = |n: u32| {
        let label = if n.is_multiple_of(3) { "march" } else { "april" };
        json!({"event": "buy", "event_id": format!("i{n}"), "import_label": label})
    };
    let events: Vec<Value> = (0..90).map(event).collect();
    assert!(node.post_json("/v1/events", &json!(events)).await.is_ok());
    let url = backups.path().display().to_string();
    back_up(&node, json!({"url": url})).await;
    let begun = node.post_json("/v1/events/delete", &json!({"import": "march"})).await;
    assert!(begun.is_ok() && begun.body["events"] == 30, "{begun:?}");
    let until_gone = async |node: &TestNode| {
        in_time("a deletion", async {
            while node.get("/v1/events/deletions").await.body["data"][0]["state"] != "done" {
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            }
        })
        .await;
    };
    until_gone(&node).await;
    back_up(&node, json!({"url": url})).await;

    let place = Place::open(&url).expect("opens");
    let found = list(&place).await.expect("lists");
    let vault = Vault::new(&place, &found[0].cluster);
    let (before, after) = (
        vault.read(&found[0].id).await.expect("reads"),
        vault.read(&found[1].id).await.expect("reads"),
    );
    // Shards are saved before the cluster's metadata.
    for (shards, name) in [(before.shards.clone(), "before"), (after.shards, "after")] {
        let between = Manifest { metadata: after.metadata.clone(), shards, ..before.clone() };
        let config = at(&node, &dir.path().join(name));
        restore(
            &config,
            &node.machine,
            &vault,
            &between,
            &Choices::default(),
            &Progress::default(),
        )
        .await
        .expect("restored");
        node.stop().await;
        node.restart_with(|own| *own = config).await;
        until_gone(&node).await;
        let left = node.get("/v1/query?metric=buy&range=7d&agg=events").await.body;
        assert_eq!(left["data"][0]["values"]["events"], 60, "{name}: {left}");
        let gone = node.get("/v1/events?filter=import_label:march").await.body;
        assert_eq!(gone["data"], json!([]), "{name}: {gone}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_copy_of_the_data_directory_does_not_displace_the_backups_of_the_original() {
    let dir = tempfile::tempdir().expect("a directory");
    let (backups, clone) = (dir.path().join("backups"), dir.path().join("clone"));
    let order = json!({"url": backups.display().to_string(), "keep": 1});
    let mut node = TestNode::start().await;
    send(&node, 0, 100).await;
    node.stop().await;
    let mut copy = std::process::Command::new("cp");
    assert!(
        copy.arg("-a")
            .arg(&node.config.node.data_dir)
            .arg(&clone)
            .status()
            .expect("runs")
            .success()
    );
    node.restart_with(|_| {}).await;
    send(&node, 100, 200).await;
    back_up(&node, order.clone()).await;
    let place = Place::open(&backups.display().to_string()).expect("opens");
    let before = list(&place).await.expect("lists");

    node.restart_with(|config| config.node.data_dir = clone.display().to_string()).await;
    let refused = back_up(&node, order).await;
    assert!(refused.to_string().contains("is a clone or was rolled back"), "{refused}");
    assert_eq!(list(&place).await.expect("lists"), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_that_ended_just_before_a_backup_is_not_repeated() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut node = TestNode::start().await;
    assert!(
        node.post_json("/v1/events", &json!({"event": "a", "import_label": "march"})).await.is_ok()
    );
    let done = node.take_back("/v1/events/delete", json!({"import": "march"})).await;
    let backups = dir.path().join("backups");
    back_up(&node, json!({"url": backups.display().to_string()})).await;
    let config = at(&node, &dir.path().join("restored"));
    bring(&node, &backups, &config).await.expect("restored");
    node.restart_with(|own| *own = config).await;
    // That includes the time at which it ended.
    assert_eq!(node.get("/v1/events/deletions").await.body["data"][0], done);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_backup_does_not_hold_up_a_request_to_forget_somebody() {
    let node = TestNode::start().await;
    assert!(node.post_json("/v1/events", &json!({"event": "a", "user_id": "ada"})).await.is_ok());
    // This bucket never answers.
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("binds");
    let address = silent.local_addr().expect("is bound");
    let url = format!("s3://bucket/a?endpoint=http://{address}&region=none");
    assert!(node.post_json("/v1/backups", &json!({"url": url})).await.is_ok());
    in_time("the start", async {
        while node.node().app().backups.record().running.is_none() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert!(answer(node.request(reqwest::Method::DELETE, "/v1/backups")).await.is_ok());
    assert_eq!(
        node.take_back("/v1/events/forget", json!({"users": ["ada"]})).await["state"],
        "done"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_backup_before_a_loss_stays_until_that_is_dismissed() {
    let (backups, node) = (tempfile::tempdir().expect("a directory"), TestNode::start().await);
    let (url, by) = (backups.path().display().to_string(), Default::default());
    let after_backup = async |keep: u32| -> Vec<String> {
        back_up(&node, json!({"url": url, "keep": keep})).await;
        let listed = list(&Place::open(&url).expect("opens")).await.expect("lists");
        listed.into_iter().map(|backup| backup.id).collect()
    };
    after_backup(0).await;
    let before = after_backup(0).await;
    let app = node.node().app();
    let survivor = *app.router.agreed().state().members.keys().next().expect("a member");
    let recover = MetaCommand::Recover {
        survivor,
        lost: Vec::new(),
        abandoned: Vec::new(),
        ended_keys: [].into(),
    };
    app.router.decide(recover).await.expect("a new epoch");
    // Times do not decide it: a backup may begin before a recovery, and copy shards after it.
    let loss = Loss::new(app.now_ms() + DAY_MS, [(0, None)].into());
    app.router.decide(loss.record(1, &by)).await.expect("recorded");
    after_backup(0).await;
    let after = after_backup(1).await;
    assert!(after.len() == 2 && after.contains(&before[1]), "{before:?}, then {after:?}");
    let dismiss = Loss::dismiss(app.router.agreed().state(), 1, &by, 0);
    app.router.decide(dismiss).await.expect("dismissed");
    assert_eq!(after_backup(1).await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_a_recovery_left_behind_does_not_touch_the_backups() {
    let (dir, mut node) = (tempfile::tempdir().expect("a directory"), TestNode::start().await);
    let (url, old) = (dir.path().join("backups"), dir.path().join("old"));
    node.stop().await;
    let copied =
        std::process::Command::new("cp").arg("-a").arg(node.dir().join("data")).arg(&old).status();
    assert!(copied.expect("runs").success());
    node.restart_with(|_| ()).await;
    let router = &node.node().app().router;
    let survivor = *router.agreed().state().members.keys().next().expect("a member");
    let recover = MetaCommand::Recover {
        survivor,
        lost: Vec::new(),
        abandoned: Vec::new(),
        ended_keys: [].into(),
    };
    router.decide(recover).await.expect("a new epoch");
    back_up(&node, json!({"url": url})).await;

    node.restart_with(|config| config.node.data_dir = old.display().to_string()).await;
    let (code, told) = run_command(&["backup", &url.display().to_string()], &node.url("")).await;
    assert!(code != 0 && told.contains("after a recovery"), "{told}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_shard_does_not_make_a_new_backup_look_old() {
    let (clock, dir) = (ForwardClock::new(), tempfile::tempdir().expect("a directory"));
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let node =
        TestNode::start_on(machine, |config| config.retention.journeys = Keep::For(Period::ZERO))
            .await;
    clock.advance(10 * DAY_MS);
    assert!(node.post_json("/v1/events", &json!({"event": "buy"})).await.is_ok());
    let place = dir.path().join("backups");
    back_up(&node, json!({"url": place})).await;
    let restored = bring(&node, &place, &at(&node, &dir.path().join("restored"))).await;
    assert!(restored.expect("restores").horizon.is_none());
}
