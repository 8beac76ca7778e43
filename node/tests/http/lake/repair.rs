//! `tallymesh lake repair` puts lost files back or rebuilds them, or gives them up and has answers say so.

#[cfg(feature = "lake")]
use tallymesh_node::backup::{place::Place, vault::Vault, vault::list};
use tallymesh_protocol::time::{DAY_MS, Grain, MINUTE_MS, rfc3339};
use tempfile::TempDir;

use super::*;
#[cfg(feature = "lake")]
use crate::http::backups::{at, back_up, bring};
use crate::http::read::sql;

/// Moves everything that a node has to a new store.
async fn move_to_store(node: &mut TestNode) -> TempDir {
    let store = tempfile::tempdir().expect("a directory");
    node.restart_with(|config| config.lake.url = store.path().display().to_string()).await;
    empty_memory(node).await;
    store
}

pub async fn empty_memory(node: &mut TestNode) {
    move_out(node, &Grain::ALL).await;
}

/// Moves raw events to the store, and the windows of some grains.
async fn move_out(node: &mut TestNode, grains: &[Grain]) {
    node.restart_with(|config| (config.lake.hot, config.lake.raw) = (ByteSize(0), ByteSize(0)))
        .await;
    let is_done = |state: &ShardState| {
        grains.iter().all(|grain| state.days(*grain).is_empty())
            && state.kept_files().any(|kept| kept.file.is_raw())
            && state.kept_files().all(|kept| kept.is_stored())
    };
    let local = node.node().app().router.local();
    node.until("tallymesh_shard_raw_bytes", |bytes| {
        bytes == 0.0 && local.glance(ShardId(0), is_done) == Some(true)
    })
    .await;
}

/// Deletes the files of a table from the store, and has the node keep new data in memory.
pub async fn lose(node: &mut TestNode, table: &str) {
    node.stop().await;
    let all = files(Path::new(&node.config.lake.url)).into_iter();
    let lost = all.filter(|path| path.to_string_lossy().contains(&format!("/{table}/")));
    assert!(lost.map(|path| std::fs::remove_file(path).is_ok()).filter(|is| *is).count() > 0);
    node.restart_with(|config| config.lake.hot = ByteSize::mib(64)).await;
}

pub async fn repair(node: &TestNode, options: &[&str]) -> (i32, String) {
    run_command(&[&["lake", "repair"], options].concat(), &node.url("")).await
}

const FIRST_DAY: &str = "/v1/query?metric=page_view&from=2026-01-01&to=2026-01-02";

#[tokio::test(flavor = "multi_thread")]
async fn lost_hours_and_damaged_days_are_rebuilt() {
    let mut node = TestNode::start_with(roomy).await;
    send(&node, 0, 3_000).await;
    let store = move_to_store(&mut node).await;
    // Late events make files that share windows with the first ones.
    send(&node, 14_400, 16_000).await;
    empty_memory(&mut node).await;
    let before = numbers(&node).await;
    flip(store.path(), "rollups_1d");
    lose(&mut node, "rollups_1h").await;
    assert_eq!(node.get(FIRST_DAY).await.status, 503);
    let warnings = async || node.get("/health").await.body["warnings"].to_string();
    assert!(warnings().await.contains("tallymesh lake repair"), "{}", warnings().await);
    assert_eq!(repair(&node, &["--dry-run"]).await.0, 1);
    assert_eq!(node.get(FIRST_DAY).await.status, 503);

    let (code, said) = repair(&node, &[]).await;
    assert_eq!(code, 0, "{said}");
    assert_eq!(numbers(&node).await, before);
    assert_eq!(node.get(FIRST_DAY).await.body["receipt"]["complete"], true);
    assert!(!warnings().await.contains("repair"), "{}", warnings().await);
    node.restart_with(|_| {}).await;
    let audit = node.audit(AUDITED).await;
    assert_eq!(audit["result"], "agrees", "{audit}");
}

/// The counts at every grain, and the raw events of the first day by user.
#[cfg(feature = "lake")]
async fn numbers_and_events(node: &TestNode) -> (Vec<Value>, Value) {
    let mut raw = node.get(&format!("{FIRST_DAY}&group_by=user_id&limit=1000")).await;
    assert_eq!(raw.body["receipt"]["complete"], true, "{raw:?}");
    (numbers(node).await, raw.body["data"].take())
}

#[cfg(feature = "lake")]
#[tokio::test(flavor = "multi_thread")]
async fn minutes_and_events_come_back_from_a_backup_and_are_not_given_up_while_it_is_away() {
    let (dir, mut node) =
        (tempfile::tempdir().expect("a directory"), TestNode::start_with(roomy).await);
    let [key, url, away] = ["key", "backups", "away"].map(|name| dir.path().join(name));
    std::fs::write(&key, "5f".repeat(32)).expect("writes");
    node.config.backup.key_file = key.display().to_string();
    send(&node, 0, 600).await;
    let _store = move_to_store(&mut node).await;
    let before = numbers_and_events(&node).await;
    back_up(&node, json!({"url": url})).await;
    lose(&mut node, "rollups_1m").await;
    lose(&mut node, "events").await;

    std::fs::rename(&url, &away).expect("moves");
    assert_eq!(repair(&node, &["--give-up", "--yes"]).await.0, 1);
    let file = node.get("/v1/lake/lost").await.body["data"][0]["file"].take();
    let refused = node.post_json("/v1/events/give-up", &json!({"file": file})).await;
    assert!(refused.body.to_string().contains("--no-backup"), "{refused:?}");
    assert!(!url.exists());
    let (code, said) = repair(&node, &["--backup", &away.display().to_string()]).await;
    assert_eq!(code, 0, "{said}");
    assert_eq!(numbers_and_events(&node).await, before);

    lose(&mut node, "events").await;
    let (code, said) = repair(&node, &["--give-up", "--yes", "--no-backup"]).await;
    assert_eq!(code, 0, "{said}");
    let listed = node.get("/v1/events?from=2026-01-01&to=2026-01-02").await;
    assert!(listed.body["receipt"]["lost"].is_object(), "{listed:?}");
}

#[cfg(feature = "lake")]
#[tokio::test(flavor = "multi_thread")]
async fn files_beside_the_shards_come_back_from_an_older_backup_also_in_a_restored_cluster() {
    let (backups, mut node) =
        (tempfile::tempdir().expect("a directory"), TestNode::start_with(roomy).await);
    send(&node, 0, 600).await;
    node.restart_with(|config| (config.lake.hot, config.lake.raw) = (ByteSize(0), ByteSize(0)))
        .await;
    for gauge in
        ["tallymesh_shard_open_rows", "tallymesh_shard_window_bytes", "tallymesh_shard_raw_bytes"]
    {
        node.until(gauge, |value| value == 0.0).await;
    }
    let before = numbers_and_events(&node).await;
    back_up(&node, json!({"url": backups.path()})).await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut restored = at(&node, &dir.path().join("restored"));
    bring(&node, backups.path(), &restored).await.expect("restores");
    restored.backup.url = backups.path().display().to_string();
    restored.backup.every = Period::ZERO;
    // A cluster may be restored from an older backup, whose files have been merged since.
    let place = Place::open(&restored.backup.url).expect("opens");
    let made = list(&place).await.expect("lists").remove(0);
    let vault = Vault::new(&place, &made.cluster);
    let mut later = vault.read(&made.id).await.expect("reads");
    later
        .shards
        .iter_mut()
        .for_each(|of| of.files.retain(|of| !of.file.name.starts_with("rollups-")));
    later.id = "2999-01-01T00-00-00Z".to_owned();
    vault.write(&later).await.expect("writes");
    // Another cluster in the same place has made the newest backup.
    later.id = "2999-02-01T00-00-00Z".to_owned();
    Vault::new(&place, "other").write(&later).await.expect("writes");
    // More than a search would pass if they counted as failures.
    for day in 1..=4 {
        let name = format!("backups/{}/2998-01-0{day}T00-00-00Z.json", made.cluster);
        std::fs::write(backups.path().join(name), "of another key").expect("writes");
    }

    for config in [node.config.clone(), restored] {
        node.stop().await;
        let all = files(Path::new(&config.node.data_dir)).into_iter();
        let lost = all.filter(|path| path.to_string_lossy().contains("/rollups-"));
        assert!(lost.map(|path| std::fs::remove_file(path).is_ok()).filter(|is| *is).count() >= 4);
        node.restart_with(|own| *own = config).await;
        assert_eq!(node.get(FIRST_DAY).await.status, 503);
        for lost in node.get("/v1/lake/lost").await.body["data"].as_array().expect("files") {
            let done = node.post_json("/v1/lake/repair", &json!({"file": lost["file"]})).await;
            assert_eq!(done.body["outcome"], "put_back", "{done:?}");
        }
        node.restart_with(|_| {}).await;
        assert_eq!(numbers_and_events(&node).await, before);
    }
}

#[cfg(feature = "lake")]
#[tokio::test(flavor = "multi_thread")]
async fn the_latest_raw_events_come_back_from_the_running_node_or_a_backup() {
    let (backups, mut node) =
        (tempfile::tempdir().expect("a directory"), TestNode::start_with(roomy).await);
    for from in [0, 300] {
        send(&node, from, from + 300).await;
        node.save().await;
    }
    let before = numbers_and_events(&node).await;
    let mut own = files(&node.dir().join("data/shards/0"));
    own.retain(|path| path.to_string_lossy().contains("/events-"));
    own.sort();
    assert!(own.len() >= 2, "{own:?}");
    let repairs = async |node: &mut TestNode| {
        let (code, said) = repair(node, &[]).await;
        assert_eq!(code, 0, "{said}");
        assert_eq!(numbers_and_events(node).await, before);
        node.restart_with(|_| {}).await;
        assert_eq!(numbers_and_events(node).await, before);
    };
    for path in &own {
        let other = node.dir().join("other");
        std::fs::write(&other, "").and_then(|()| std::fs::rename(other, path)).expect("replaces");
    }
    repairs(&mut node).await;

    back_up(&node, json!({"url": backups.path()})).await;
    node.stop().await;
    flip(&node.dir().join("data/shards/0"), "/events-");
    std::fs::remove_file(&own[1]).expect("deletes");
    node.restart_with(|_| {}).await;
    let (app, oldest) = (node.node().app(), own[0].file_name().expect("a name").to_string_lossy());
    let for_a_deletion =
        app.tables.history().give_up(&app.router, ShardId(0), &oldest, &*app.backups);
    assert!(Box::pin(for_a_deletion).await.is_err_and(|why| why.contains("a backup has")));
    repairs(&mut node).await;
}

#[cfg(feature = "lake")]
#[tokio::test(flavor = "multi_thread")]
async fn the_latest_raw_events_come_back_from_a_backup_that_has_them_in_other_files() {
    let (dir, mut node) =
        (tempfile::tempdir().expect("a directory"), TestNode::start_with(roomy).await);
    let [older, newer] = ["older", "newer"].map(|name| dir.path().join(name));
    send(&node, 0, 100).await;
    node.save().await;
    let before = numbers_and_events(&node).await;
    back_up(&node, json!({"url": older})).await;
    let shard = node.dir().join("data/shards/0");
    let first = files(&shard).into_iter().find(|path| path.to_string_lossy().contains("/events-"));
    let first = first.expect("a file");
    for from in (100..2_000).step_by(100).take_while(|_| first.exists()) {
        send(&node, from, from + 100).await;
        node.save().await;
    }
    assert!(!first.exists(), "it was merged");
    back_up(&node, json!({"url": newer})).await;

    let mut restored = at(&node, &dir.path().join("restored"));
    bring(&node, &older, &restored).await.expect("restores");
    (restored.backup.url, restored.backup.every) = (newer.display().to_string(), Period::ZERO);
    flip(&dir.path().join("restored/shards/0"), "/events-");
    node.restart_with(|config| *config = restored).await;
    let (code, said) = repair(&node, &["--give-up", "--yes"]).await;
    assert_eq!(code, 0, "{said}");
    node.restart_with(|_| {}).await;
    assert_eq!(numbers_and_events(&node).await, before);
}

/// Checks that the first lost file is only given up without backups, and returns the refusal.
#[cfg(feature = "lake")]
async fn give_up_despite_backups(node: &TestNode) -> String {
    let file = node.get("/v1/lake/lost").await.body["data"][0]["file"].take();
    let refused = node.post_json("/v1/events/give-up", &json!({"file": file})).await;
    assert!(refused.body.to_string().contains("--no-backup"), "{refused:?}");
    let regardless = json!({"file": file, "give_up": true, "backup": ""});
    let done = node.post_json("/v1/lake/repair", &regardless).await;
    assert_eq!(done.body["outcome"], "given_up", "{done:?}");
    refused.body.to_string()
}

#[cfg(feature = "lake")]
#[tokio::test(flavor = "multi_thread")]
async fn a_file_is_not_given_up_while_an_older_backup_cannot_be_read() {
    let (backups, mut node) =
        (tempfile::tempdir().expect("a directory"), TestNode::start_with(roomy).await);
    back_up(&node, json!({"url": backups.path()})).await;
    let folder = backups.path().join("backups").join(node.node().app().router.cluster_id());
    std::fs::write(folder.join("2000-01-01T00-00-00Z.json"), "damaged").expect("writes");
    send(&node, 0, 600).await;
    let _store = move_to_store(&mut node).await;
    lose(&mut node, "events").await;
    let why = give_up_despite_backups(&node).await;
    assert!(why.contains("the backup 2000-01-01T00-00-00Z"), "{why}");
}

#[cfg(feature = "lake")]
#[tokio::test(flavor = "multi_thread")]
async fn a_file_is_not_given_up_while_a_backup_has_some_of_its_events() {
    let (backups, mut node) =
        (tempfile::tempdir().expect("a directory"), TestNode::start_with(roomy).await);
    send(&node, 0, 100).await;
    node.save().await;
    back_up(&node, json!({"url": backups.path()})).await;
    let shard = node.dir().join("data/shards/0");
    let first = files(&shard).into_iter().find(|path| path.to_string_lossy().contains("/events-"));
    let first = first.expect("a file");
    for from in (100..2_000).step_by(100).take_while(|_| first.exists()) {
        send(&node, from, from + 100).await;
        node.save().await;
    }
    assert!(!first.exists(), "it was merged");
    node.stop().await;
    flip(&shard, "/events-");
    node.restart_with(|_| {}).await;
    let why = give_up_despite_backups(&node).await;
    assert!(why.contains("only some events"), "{why}");
}

#[cfg(feature = "lake")]
#[tokio::test(flavor = "multi_thread")]
async fn a_file_is_not_given_up_while_a_backup_has_its_events_in_an_earlier_form() {
    let (backups, mut node) =
        (tempfile::tempdir().expect("a directory"), TestNode::start_with(roomy).await);
    send(&node, 0, 600).await;
    back_up(&node, json!({"url": backups.path()})).await;
    let _store = move_to_store(&mut node).await;
    lose(&mut node, "events").await;
    let why = give_up_despite_backups(&node).await;
    assert!(why.contains("in other files"), "{why}");
}

#[tokio::test(flavor = "multi_thread")]
async fn minutes_and_events_are_given_up_on_request_and_answers_say_so() {
    let Some(mut node) = sql::node(roomy).await else { return };
    send(&node, 0, 600).await;
    let _store = move_to_store(&mut node).await;
    let mut lost_tables = Vec::new();
    for lost in ["rollups_1m", "events"] {
        lose(&mut node, lost).await;
        let (code, said) = repair(&node, &[]).await;
        assert!(code == 1 && said.contains("--give-up"), "{said}");
        assert!(repair(&node, &["--give-up"]).await.1.contains("--yes"));
        let (code, said) = repair(&node, &["--give-up", "--yes"]).await;
        assert_eq!(code, 0, "{said}");
        node.restart_with(|_| {}).await;
        lost_tables.push(lost);
        for (table, query) in
            [("rollups_1m", "step=1m"), ("rollups_1h", "step=1h"), ("events", "group_by=user_id")]
        {
            let sql = json!({"query": format!("select count(*) from {table}")});
            let by_sql = node.post_json("/v1/sql", &sql).await;
            for got in [node.get(&format!("{FIRST_DAY}&{query}")).await, by_sql] {
                let (receipt, is_lost) = (&got.body["receipt"], lost_tables.contains(&table));
                assert_eq!(receipt["complete"], !is_lost, "{table} without {lost}: {got:?}");
                assert_eq!(receipt["lost"].is_object(), is_lost, "{table} without {lost}: {got:?}");
            }
        }
        let audit = node.audit(AUDITED).await;
        assert_eq!(audit["result"], "agrees", "{audit}");
    }
    let listed = node.get("/v1/events?from=2026-01-01&to=2026-01-02").await;
    assert!(listed.body["receipt"]["lost"].is_object(), "{listed:?}");
    let (_, losses) = run_command(&["cluster", "losses"], &node.url("")).await;
    assert!(losses.contains("1m windows") && losses.contains("to 2026-01-01T10:00:00"), "{losses}");
}

/// The number of events that SQL finds, and whether it calls that complete.
async fn count_events(node: &TestNode, filter: &str) -> (Value, Value) {
    let sql = json!({"query": format!("select count(*) from events {filter}")});
    let mut got = node.post_json("/v1/sql", &sql).await;
    assert!(got.is_ok(), "{got:?}");
    (got.body["rows"][0][0].take(), got.body["receipt"]["complete"].take())
}

#[tokio::test(flavor = "multi_thread")]
async fn sql_counts_raw_events_whose_windows_were_given_up() {
    let Some(mut node) = sql::node(roomy).await else { return };
    // SQL only counts by windows within the retention of raw events.
    let day_ms = Grain::Day.floor(node.node().app().now_ms()) - 3 * DAY_MS;
    let at = |n| json!({"event": "page_view", "timestamp": day_ms + n * MINUTE_MS});
    assert!(node.post_json("/v1/events", &(0..600).map(at).collect()).await.is_ok());
    node.save().await;
    let store = tempfile::tempdir().expect("a directory");
    node.config.lake.url = store.path().display().to_string();
    move_out(&mut node, &[Grain::Minute, Grain::Hour]).await;
    for table in ["rollups_1m", "rollups_1h"] {
        lose(&mut node, table).await;
    }
    assert_eq!(repair(&node, &["--give-up", "--yes"]).await.0, 0);
    let [from, to] = [60, 180].map(|minutes| rfc3339(day_ms + minutes * MINUTE_MS));
    let filter = format!("where time >= '{from}' and time < '{to}'");
    assert_eq!(count_events(&node, &filter).await, (json!(120), json!(true)));
}

#[tokio::test(flavor = "multi_thread")]
async fn sql_knows_of_lost_events_that_were_dated_ahead() {
    let Some(mut node) = sql::node(roomy).await else { return };
    let dated_ms = node.node().app().now_ms() + 40 * MINUTE_MS;
    small_files::add_file(&mut node, 1, dated_ms).await;
    let store = tempfile::tempdir().expect("a directory");
    let url = store.path().display().to_string();
    node.restart_with(|config| config.lake.url = url).await;
    until_files(&node, &[1]).await;
    lose(&mut node, "events").await;
    // A store without any of its files would pass for the wrong one.
    let cluster = node.node().app().router.cluster_id().to_owned();
    std::fs::write(store.path().join(cluster).join("_accepted"), "").expect("writes");
    let (code, said) = repair(&node, &["--give-up", "--yes"]).await;
    assert_eq!(code, 0, "{said}");
    for (from_ms, is_complete) in [(dated_ms, false), (dated_ms + MINUTE_MS, true)] {
        let filter = format!("where time >= '{}'", rfc3339(from_ms));
        assert_eq!(count_events(&node, &filter).await, (json!(0), json!(is_complete)), "{filter}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_was_cut_short_is_found_without_an_audit() {
    let mut node = TestNode::start_with(roomy).await;
    send(&node, 0, 60).await;
    let store = move_to_store(&mut node).await;
    node.stop().await;
    let mut all = files(store.path()).into_iter();
    let hours = all.find(|path| path.to_string_lossy().contains("rollups_1h")).expect("a file");
    std::fs::write(hours, "").expect("writes");
    node.restart_with(|_| {}).await;
    let lost = node.get("/v1/lake/lost").await;
    assert_eq!(lost.body["data"][0]["grain"], "1h", "{lost:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_goes_on_beside_an_unreadable_file_and_does_not_give_it_up() {
    let mut node = TestNode::start_with(roomy).await;
    send(&node, 0, 60).await;
    let store = move_to_store(&mut node).await;
    lose(&mut node, "rollups_1d").await;
    node.stop().await;
    let mut all = files(store.path()).into_iter();
    let events = all.find(|path| path.to_string_lossy().contains("/events/data/")).expect("a file");
    // Nobody can open a socket, whoever runs the test.
    let socket = store.path().join("socket");
    std::os::unix::net::UnixListener::bind(&socket).expect("binds");
    std::fs::rename(socket, events).expect("renames");
    node.restart_with(|_| {}).await;
    let (code, said) = repair(&node, &["--give-up", "--yes"]).await;
    assert!(code == 1 && said.contains("could not be checked"), "{said}");
    let lost = node.get("/v1/lake/lost").await;
    assert!(lost.body["data"] == json!([]) && lost.body["unchecked"][0].is_string(), "{lost:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_goes_on_between_requests_that_do_not_wait_for_it() {
    let mut node = TestNode::start_with(roomy).await;
    send(&node, 0, 600).await;
    let _store = move_to_store(&mut node).await;
    lose(&mut node, "rollups_1h").await;
    let order = json!({"file": node.get("/v1/lake/lost").await.body["data"][0]["file"]});
    let refused = node.post_json("/v1/lake/repair?wait_ms=1s", &order).await;
    assert_eq!(refused.problem(), (422, "bad_parameter"));
    let is_lost = async || node.get(&format!("{FIRST_DAY}&step=1h")).await.status == 503;
    assert!(is_lost().await);
    assert_eq!(node.post_json("/v1/lake/repair?wait_ms=0", &order).await.status, 202);
    in_time("the repair", async { while is_lost().await {} }).await;
    let done = node.post_json("/v1/lake/repair", &order).await;
    assert_eq!(done.body["outcome"], "rebuilt", "{done:?}");
}
