//! A restore does not bring back the people who were forgotten, or the keys that were revoked,
//! since its backup.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::task::Poll;

use reqwest::Method;
use serde_json::json;
use tallymesh_node::backup::make::writer::Progress;
use tallymesh_node::backup::place::Place;
use tallymesh_node::backup::restore::{self, Choices};
use tallymesh_node::backup::vault::{Vault, list};
use tallymesh_node::boot::Machine;
use tallymesh_node::replay::order;
use tallymesh_node_services::documents::doubts;
use tallymesh_protocol::time::{HOUR_MS, rfc3339};

use super::{at, back_up, bring};
use crate::http::admin::fleet::{fleet_with, stop};
use crate::http::harness::{ForwardClock, TestNode, answer, in_time, pause, run_command};
use crate::http::process::program;

pub const ALL: [&str; 3] = ["ada", "bob", "eve"];

pub async fn send(node: &TestNode, users: &[&str]) {
    for user in users {
        assert!(
            node.post_json("/v1/events", &json!({"event": "a", "user_id": user})).await.is_ok()
        );
        let profile = json!({"plan": "pro"});
        assert!(node.put_json(&format!("/v1/profiles/{user}"), &profile).await.is_ok());
    }
}

pub async fn forget(node: &TestNode, user: &str) {
    let done = node.take_back("/v1/events/forget", json!({"users": [user]})).await;
    assert_eq!(done["state"], "done");
}

async fn settle(node: &TestNode) {
    in_time("all deletions", async {
        while node.get("/v1/events/deletions").await.body.to_string().contains("running") {
            pause().await;
        }
    })
    .await;
}

/// Asserts who has events, a profile and journey rows, once all deletions have ended.
pub async fn assert_known(node: &TestNode, expected: &[&str]) {
    settle(node).await;
    for user in ALL {
        let events = node.get(&format!("/v1/events?user={user}")).await.body;
        let has_profile = node.get(&format!("/v1/profiles/{user}")).await.is_ok();
        let is_known = expected.contains(&user);
        assert_eq!((events["data"] != json!([]), has_profile), (is_known, is_known), "{user}");
    }
    let funnel = node.get("/v1/query?metric=a&agg=people&range=1d").await.body;
    assert_eq!(funnel["data"][0]["values"]["people"], expected.len(), "{funnel}");
}

fn requests(place: &Path) -> Vec<PathBuf> {
    let list = |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().flatten();
    let all = list(place.join("erasures")).flat_map(|cluster| list(cluster.path()));
    all.map(|file| file.path()).filter(|path| !path.to_string_lossy().contains('#')).collect()
}

pub async fn until_written(place: &Path, count: usize) {
    in_time("the requests beside the backups", async {
        while requests(place).len() != count {
            pause().await;
        }
    })
    .await;
}

/// Restores with the command line, and starts the node there. Returns what the command said.
async fn restore(node: &mut TestNode, place: &Path, dir: &str, words: &[&str]) -> String {
    let (mut command, dir) = (tokio::process::Command::from(program()), node.dir().join(dir));
    command.arg("restore").arg(place).arg("--data-dir").arg(&dir);
    command.args(["--set=cluster.shards=4", "--set=dedup.memory=16MiB"]).args(words);
    let output = in_time("a restore", command.output()).await.expect("runs");
    assert!(output.status.success(), "{output:?}");
    let config = at(node, &dir);
    node.restart_with(|own| *own = config).await;
    String::from_utf8(output.stdout).expect("is text")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_forgets_people_again_and_so_does_a_command_after_their_events_were_resent() {
    let mut node = TestNode::start().await;
    let place = node.dir().join("backups");
    // This person has come back, so the request must not be repeated.
    forget(&node, "eve").await;
    send(&node, &ALL).await;
    let since = back_up(&node, json!({"url": place})).await["last"]["made"].take();
    node.restart_with(|_| {}).await;
    forget(&node, "ada").await;
    until_written(&place, 2).await;

    let said = restore(&mut node, &place, "undone", &["--with-forgotten-people"]).await;
    assert!(said.contains("are back, as you requested"), "{said}");
    assert_known(&node, &ALL).await;

    let said = restore(&mut node, &place, "restored", &[]).await;
    assert!(said.contains("forgets 1 person again") && !said.contains("Warning"), "{said}");
    assert_known(&node, &["bob", "eve"]).await;
    let counted = node.get("/v1/query?metric=a&range=1d").await.body;
    assert_eq!(counted["data"][0]["values"]["count"], 3, "what was counted stays");

    send(&node, &["ada"]).await;
    let words = ["events", "delete", "--forgotten-since", since.as_str().expect("a time")];
    assert_eq!(run_command(&[&words[..], &["--dry-run"]].concat(), &node.url("")).await.0, 0);
    assert_ne!(run_command(&words, &node.url("")).await.0, 0, "nobody has confirmed it");
    settle(&node).await;
    assert!(node.get("/v1/profiles/ada").await.is_ok());
    let later = rfc3339(node.node().app().now_ms());
    assert_eq!(run_command(&[&words[..], &["--yes"]].concat(), &node.url("")).await.0, 0);
    assert_known(&node, &["bob", "eve"]).await;
    let planned = json!({"since": later, "dry_run": true});
    let planned = node.post_json("/v1/events/forget-again", &planned).await.body;
    assert_eq!(planned["people"], 0, "a repeat does not make a request recent");

    forget(&node, "bob").await;
    let since = node.get("/v1/events/deletions").await.body["data"][0]["ended"].take();
    assert!(node.post_json("/v1/events/forget-again", &json!({"since": later})).await.is_ok());
    settle(&node).await;
    let again = node.post_json("/v1/events/forget-again", &json!({"since": since})).await;
    assert_eq!(again.body["people"], 1, "nor does it make one older");
}

#[tokio::test(flavor = "multi_thread")]
async fn somebody_who_is_forgotten_while_a_restore_copies_does_not_come_back() {
    let mut node = TestNode::start().await;
    let (dir, config) = (node.dir().join("backups"), at(&node, &node.dir().join("restored")));
    send(&node, &ALL).await;
    back_up(&node, json!({"url": dir})).await;
    {
        let place = Place::open(&dir.display().to_string()).expect("opens");
        let found = list(&place).await.expect("lists").remove(0);
        let vault = Vault::new(&place, &found.cluster);
        let manifest = vault.read(&found.id).await.expect("reads");
        let (choices, progress) = (Choices::default(), Progress::default());
        let mut work =
            restore::restore(&config, &node.machine, &vault, &manifest, &choices, &progress);
        // The restore stands still whenever it is not polled.
        let has_begun = std::future::poll_fn(|context| {
            assert!(work.as_mut().poll(context).is_pending());
            if progress.done.load(Ordering::Relaxed) > 0 { Poll::Ready(()) } else { Poll::Pending }
        });
        in_time("the first file", has_begun).await;
        forget(&node, "ada").await;
        until_written(&dir, 1).await;
        work.await.expect("restored");
    }
    node.restart_with(|own| *own = config).await;
    assert_known(&node, &["bob", "eve"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_wait_for_a_place_that_is_away_even_if_their_orders_are_gone() {
    let dir = tempfile::tempdir().expect("a directory");
    let [place, away] = ["backups", "away"].map(|name| dir.path().join(name));
    let url = place.display().to_string();
    let mut node = TestNode::start_with(|config| config.backup.url = url).await;
    send(&node, &ALL).await;
    back_up(&node, json!({})).await;
    // An empty directory is what remains of a volume that is not mounted.
    std::fs::rename(&place, &away).expect("moves");
    std::fs::create_dir(&place).expect("makes");
    forget(&node, "ada").await;
    // Fifty more requests would remove it, too.
    let name = node.get("/v1/events/deletions").await.body["data"][0]["name"].take();
    let (router, name) = (node.node().app().router.clone(), name.as_str().expect("a name"));
    let removed = order::remove(&router, &Default::default(), &Default::default(), name).await;
    assert_eq!(removed, Ok(true));
    drop(router);
    assert_eq!(node.get("/v1/events/deletions").await.body["data"], json!([]));
    // The node may warn of the missing backup first.
    let warnings = async || node.get("/health").await.body["warnings"].to_string();
    in_time("the warning", async {
        while !warnings().await.contains("may bring back forgotten people") {
            pause().await;
        }
    })
    .await;
    assert_eq!(node.metric("tallymesh_backup_up").await, 0.0);

    std::fs::rename(&away, &place).expect("moves");
    node.until("tallymesh_backup_up", |up| up == 1.0).await;
    restore(&mut node, &place, "restored", &[]).await;
    assert_known(&node, &["bob", "eve"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_outlast_a_change_of_key_and_go_with_the_last_backup_that_needs_them() {
    let (clock, dir) = (ForwardClock::new(), tempfile::tempdir().expect("a directory"));
    let (key, place) = (dir.path().join("key"), dir.path().join("backups"));
    std::fs::write(&key, "1".repeat(64)).expect("writes");
    let machine = Machine { clock: clock.clone(), ..Machine::this_one() };
    let mut node = TestNode::start_on(machine, |_| {}).await;
    send(&node, &ALL).await;
    let first = back_up(&node, json!({"url": place})).await["last"]["id"].take();
    node.restart_with(|config| config.backup.key_file = key.display().to_string()).await;
    back_up(&node, json!({"url": place})).await;
    forget(&node, "ada").await;
    clock.advance(2 * HOUR_MS);
    back_up(&node, json!({"url": place})).await;
    let written = requests(&place);
    let content = std::fs::read_to_string(&written[0]).expect("reads");
    assert!(serde_json::from_str::<Vec<[u64; 2]>>(&content).is_ok(), "only hashes: {content}");
    assert!(!written[0].to_string_lossy().contains("default"), "{written:?}");

    let original = node.config.clone();
    let words = ["--backup", first.as_str().expect("an id")];
    let said = restore(&mut node, &place, "restored", &words).await;
    assert!(said.contains("forgets 1 person again"), "{said}");

    node.restart_with(|config| *config = original).await;
    // The first two backups lack the request.
    for (keep, removed, left) in [(0, 0, 1), (4, 1, 1), (4, 1, 0)] {
        let made = back_up(&node, json!({"url": place, "keep": keep})).await["outcome"].take();
        assert!(made["removed"] == removed && made["warning"].is_null(), "{made}");
        assert_eq!(requests(&place).len(), left, "{made}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeat_that_cannot_reach_back_far_enough_does_the_rest_and_fails() {
    let node = TestNode::start().await;
    let (app, tenant) = (node.node().app(), Default::default());
    let dropped_ms = app.now_ms() - HOUR_MS;
    doubts::update(&app.router, &tenant, |all| all.add_dropped(dropped_ms)).await.expect("noted");
    forget(&node, "ada").await;
    for (since_ms, is_whole) in [(dropped_ms, false), (dropped_ms + 1, true)] {
        send(&node, &ALL).await;
        let words = ["events", "delete", "--yes", "--forgotten-since", &rfc3339(since_ms)];
        let (code, said) = run_command(&words, &node.url("")).await;
        assert_eq!((code == 0, !said.contains("no longer known")), (is_whole, is_whole), "{said}");
        assert_known(&node, &["bob", "eve"]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fleet_writes_requests_while_the_node_that_made_the_backup_is_down() {
    let dir = tempfile::tempdir().expect("a directory");
    let (place, url) =
        (dir.path().join("backups"), dir.path().join("backups").display().to_string());
    let mut nodes =
        fleet_with(|_| Machine::this_one(), |_, config| config.backup.url.clone_from(&url)).await;
    send(&nodes[0], &ALL).await;
    back_up(&nodes[0], json!({})).await;
    nodes[0].stop().await;
    in_time("a request", async {
        while !nodes[1].post_json("/v1/events/forget", &json!({"users": ["bob"]})).await.is_ok() {
            pause().await;
        }
    })
    .await;
    until_written(&place, 1).await;
    stop(&mut nodes[1..]).await;

    let mut node = TestNode::start_with(|config| {
        config.cluster.shards = nodes[0].config.cluster.shards;
    })
    .await;
    let config = at(&node, &dir.path().join("restored"));
    bring(&node, &place, &config).await.expect("restored");
    node.restart_with(|own| *own = config).await;
    assert_known(&node, &["ada", "eve"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_dashboard_comes_back_without_its_links() {
    let mut node = TestNode::start().await;
    let place = node.dir().join("backups");
    for name in ["gone", "kept"] {
        let panel = json!({"id": "a", "title": "A", "kind": "query", "query": {"metric": "a"}});
        let board = json!({"title": name, "panels": [panel]});
        let saved = node.put_json(&format!("/v1/dashboards/{name}"), &board).await;
        assert!(saved.is_ok(), "{saved:?}");
    }
    let admin = node.post_json("/v1/keys", &json!({"scopes": ["admin"]})).await.body["key"].take();
    let (admin, mut links) = (admin.as_str().expect("a key"), Vec::new());
    for name in ["gone", "kept"] {
        let link = json!({"scopes": ["query"], "queries": [format!("dashboard:{name}")]});
        let made = answer(node.request(Method::POST, "/v1/keys").json(&link).bearer_auth(admin));
        let made = made.await.body;
        links.push(made["key"].as_str().unwrap_or_else(|| panic!("{made}")).to_owned());
    }
    let words = ["backup", "--key", admin, place.to_str().expect("is text")];
    assert_eq!(run_command(&words, &node.url("")).await.0, 0);
    let remove = node.request(Method::DELETE, "/v1/dashboards/gone").bearer_auth(admin);
    assert!(answer(remove).await.status < 300);
    until_written(&place, 1).await;

    restore(&mut node, &place, "restored", &[]).await;
    for (name, key, expected) in
        [("gone", admin, 200), ("gone", &links[0], 401), ("kept", &links[1], 200)]
    {
        let get = node.request(Method::GET, &format!("/v1/dashboards/{name}")).bearer_auth(key);
        assert_eq!(answer(get).await.status, expected, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_key_stays_revoked_and_a_cluster_without_a_valid_one_stays_closed() {
    let mut node = TestNode::start().await;
    let place = node.dir().join("backups");
    let made = node.post_json("/v1/keys", &json!({"scopes": ["admin"]})).await.body;
    let (leaked, id) = (made["key"].as_str().expect("a key"), made["id"].as_str().expect("an id"));
    let words = ["backup", "--key", leaked, place.to_str().expect("is text")];
    assert_eq!(run_command(&words, &node.url("")).await.0, 0);
    let create = node.request(Method::POST, "/v1/keys").json(&json!({"scopes": ["admin"]}));
    let newer = answer(create.bearer_auth(leaked)).await.body;
    let newer = newer["key"].as_str().expect("a key");
    // Once this is written, only a change of keys is left to make the node write again.
    let rotate = node.request(Method::POST, &format!("/v1/keys/{id}/rotate")).json(&json!({}));
    assert!(answer(rotate.bearer_auth(newer)).await.is_ok());
    until_written(&place, 1).await;
    let revoke = node.request(Method::DELETE, &format!("/v1/keys/{id}"));
    assert!(answer(revoke.bearer_auth(newer)).await.is_ok());
    until_written(&place, 2).await;
    let status = async |node: &TestNode, key: &str| {
        answer(node.request(Method::GET, "/v1/keys").bearer_auth(key)).await.status
    };

    let said = restore(&mut node, &place, "restored", &[]).await;
    assert!(said.contains(id) && said.contains("no admin key in the backup stays"), "{said}");
    assert_eq!([status(&node, leaked).await, status(&node, newer).await], [401, 401]);
    assert_eq!(node.get("/v1/keys").await.status, 401);

    let said = restore(&mut node, &place, "undone", &["--with-revoked-keys"]).await;
    assert!(said.contains("work again") && !said.contains("Warning"), "{said}");
    assert_eq!(status(&node, leaked).await, 200);
}
