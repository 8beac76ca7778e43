//! Tests with a real node of what backups do when they are disturbed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tallymesh_actors::ShardRouter;
use tallymesh_cluster::meta::MetaCommand;
use tallymesh_cluster::meta::documents::{DOCUMENT_BYTES_MAX, DocumentChange};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::{HistoryEntry, HistoryFile, Move};
use tallymesh_protocol::parcel::Message;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::{DAY_MS, Grain};
use tallymesh_storage::shard::ShardState;
use tempfile::TempDir;

use super::make::rounds::Rounds;
use super::make::writer::Progress;
use super::manifest::Piece;
use super::place::Place;
use super::record::{self, Made, Record};
use super::vault::Vault;
use super::{Backups, Order};
use crate::config::Config;
use crate::config::units::{ByteSize, Period};
use crate::lake::History;
use crate::node::machine::{Machine, node_options};

/// Time limit for every wait. A hold lasts longer.
const PATIENCE: Duration = Duration::from_secs(120);
const ACTOR: &str = "backups";

async fn start() -> (Arc<Backups>, TempDir) {
    start_with(|_| {}).await
}

async fn start_with(change: impl FnOnce(&mut Config)) -> (Arc<Backups>, TempDir) {
    let dir = tempfile::tempdir().expect("a directory");
    let (mut config, machine) = (Config::default(), Machine::this_one());
    config.node.data_dir = dir.path().display().to_string();
    (config.cluster.shards, config.dedup.memory) = (1, ByteSize::mib(16));
    change(&mut config);
    let router = ShardRouter::start(node_options(&config, &machine)).await.expect("starts");
    until("journey rows", async || !is_held(&router).await).await;
    let history = History::open(&config, &router).expect("opens");
    (Arc::new(Backups::new(&config, router, history)), dir)
}

/// Starts the actor with a request for a backup.
fn begin(backups: &Arc<Backups>, url: String) {
    let order = Order { url, keep: Some(0), dry_run: false, allow_missing: false };
    backups.begin(order).expect("begins");
    let actor = backups.clone();
    backups.router.supervisor().spawn(ACTOR, move |context| actor.clone().run(context));
}

async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let deadline = tokio::time::Instant::now() + PATIENCE;
    while !holds().await {
        assert!(tokio::time::Instant::now() < deadline, "{what}: not within {PATIENCE:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Whether the shard refuses new journey rows.
async fn is_held(router: &ShardRouter) -> bool {
    static NEXT_ID: AtomicU64 = AtomicU64::new(1);
    let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
    let piece = Message::Piece { source: 0, id, previous: 0, is_removal: false };
    router.tell_about_rows(piece).await.is_err()
}

/// Has a shard move on in every round, and adds a tenant in the first `changes` of them. Returns
/// whether the rows were held during each copy, and the number of tenants in the backup.
async fn disturbed_rounds(changes: usize) -> (Vec<bool>, Result<usize, String>) {
    let (backups, _dir) = start().await;
    let (router, held) = (&backups.router, &Mutex::new(Vec::<bool>::new()));
    let rounds = Rounds { router, node: "by-hand", began_ms: 1 };
    record::begin(router, rounds.node, rounds.began_ms).await.expect("recorded");
    let first = rounds.first().await.expect("saves");
    let copying = rounds.copy_with(first, move |_| async move {
        let is_held_now = is_held(router).await;
        held.lock().push(is_held_now);
        let round = held.lock().len();
        if round <= changes {
            let tenant = serde_json::from_value(format!("shop{round}").into()).expect("a name");
            router.add_tenant(&Default::default(), tenant).await.expect("is added");
        }
        Ok((Vec::new(), true))
    });
    let tenants = Box::pin(copying).await.map(|round| round.state.tenants.len());
    assert!(!is_held(router).await, "rows move again");
    router.shutdown().await;
    (held.lock().clone(), tenants)
}

#[tokio::test(flavor = "multi_thread")]
async fn from_the_third_round_on_rows_are_held_and_only_changed_metadata_calls_for_another() {
    assert_eq!(disturbed_rounds(0).await, (vec![false, false, true], Ok(1)));
    assert_eq!(disturbed_rounds(3).await, (vec![false, false, true, true], Ok(4)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_fails_after_eight_disturbed_rounds() {
    let (held, tenants) = disturbed_rounds(8).await;
    assert_eq!(held.len(), 8);
    assert!(tenants.expect_err("it gives up").contains("each of 8 attempts"));
}

// With a single thread, the backup cannot run ahead of this test.
#[tokio::test]
async fn a_node_that_stops_during_a_backup_releases_the_rows() {
    let ((backups, _dir), place) = (start().await, tempfile::tempdir().expect("a directory"));
    let (router, mut changes) = (&backups.router, backups.router.agreed_changes());
    // The backup may be stopped before it has set the hold itself.
    router.tell_about_rows(Message::Hold { for_ms: 600_000 }).await.expect("holds");
    assert!(is_held(router).await);
    begin(&backups, place.path().display().to_string());
    while backups.record().running.is_none() {
        tokio::time::timeout(PATIENCE, changes.changed()).await.expect("in time").expect("runs");
    }
    router.supervisor().stop_actor(ACTOR).await;
    assert!(backups.record().running.is_some_and(|running| !running.has_snapshots));
    until("the release", async || !is_held(router).await).await;
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_result_that_could_not_be_recorded_is_recorded_later() {
    let (backups, _dir) = start().await;
    let router = &backups.router;
    // This leaves room in the record for the start of a backup, but not for a long failure.
    let large = Made { place: "x".repeat(DOCUMENT_BYTES_MAX - 1_000), ..Made::default() };
    record::end(router, &backups.node, 0, Ok(&large)).await.expect("recorded");
    begin(&backups, format!("/dev/null/{}", "x".repeat(2_000)));
    let last = || backups.with_status(|_, last| last.cloned());
    until("the outcome", async || last().is_some()).await;
    let outcome = last().expect("it has ended");
    assert!(outcome.warning.is_some_and(|warning| warning.contains("could not be recorded")));

    let small = Record { last: None, ..backups.record() };
    assert!(small.running.is_some() && small.failure.is_none());
    let agreed = router.agreed();
    let document = agreed.state().documents.get("default", record::KIND, record::NAME);
    let make_room = DocumentChange {
        tenant: Tenant::default(),
        kind: record::KIND.to_owned(),
        name: record::NAME.to_owned(),
        from: document.expect("is there").newest.version,
        body: Some(serde_json::to_string(&small).expect("JSON").into()),
        by: None,
        at_ms: 0,
    };
    router.decide(MetaCommand::Document(make_room)).await.expect("changed");
    backups.wake.notify_one();
    until("the record", async || backups.record().running.is_none()).await;
    assert_eq!(outcome.made, Err(backups.record().failure.expect("recorded").why));
    router.supervisor().stop_actor(ACTOR).await;
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_makes_room_in_a_full_place_if_its_newest_backup_is_whole() {
    let ((backups, _dir), dir) = (start().await, tempfile::tempdir().expect("a directory"));
    let (router, url) = (&backups.router, dir.path().display().to_string());
    let order = |keep| Order { url: url.clone(), keep, dry_run: false, allow_missing: false };
    let (keeps_all, progress) = (order(Some(0)), Progress::default());
    for began_ms in [1_000, 2_000, 3_000] {
        backups.claim(began_ms).await.expect("recorded");
        let making = Box::pin(backups.carry_out(&keeps_all, began_ms, &progress));
        let (made, ..) = making.await.expect("is made");
        record::end(router, &backups.node, began_ms, Ok(&made)).await.expect("recorded");
    }
    let place = Place::open(&url).expect("opens");
    let vault = Vault::new(&place, router.cluster_id());
    let all = vault.backups().await.expect("lists");
    let full = format!("{url}: 400 Bad Request (XMinioAdminBucketQuotaExceeded)");
    backups.claim(4_000).await.expect("recorded");
    for (keep, failure, deleted) in [
        (None, full.clone(), 0),
        (Some(0), full.clone(), 0),
        (Some(1), format!("{url}: 503 Service Unavailable"), 0),
        (Some(1), "shard 0: No space left on device".to_owned(), 0),
        (Some(2), full.clone(), 1),
    ] {
        let told = backups.make_room(&order(keep), 4_000, failure).await;
        assert_eq!(vault.backups().await.expect("lists"), &all[deleted..], "{told}");
    }

    let mut newest = vault.read(&all[2]).await.expect("reads");
    vault.put(&newest.metadata[0], "rot".into()).await.expect("writes");
    let told = backups.make_room(&order(Some(1)), 4_000, full.clone()).await;
    assert!(told.contains("is damaged"), "{told}");
    assert_eq!(vault.backups().await.expect("lists"), &all[1..]);
    newest.shards[0].missing.push("lost".to_owned());
    vault.write(&newest).await.expect("writes");
    let told = backups.make_room(&order(Some(1)), 4_000, full.clone()).await;
    assert!(told.ends_with("lacks files of history"), "{told}");
    vault.remove_piece(&newest.metadata[0].0).await.expect("removes");
    let told = backups.make_room(&order(Some(1)), 4_000, full.clone()).await;
    assert!(told.ends_with("lacks pieces"), "{told}");
    newest.id = "of-a-clone".to_owned();
    vault.write(&newest).await.expect("writes");
    let told = backups.make_room(&order(Some(1)), 4_000, full.clone()).await;
    assert!(told.contains("is not the last backup"), "{told}");
    let survivor = *router.agreed().state().members.keys().next().expect("a member");
    let (lost, abandoned, ended_keys) = Default::default();
    let recover = MetaCommand::Recover { survivor, lost, abandoned, ended_keys };
    router.decide(recover).await.expect("a new epoch");
    let told = backups.make_room(&order(Some(1)), 4_000, full).await;
    assert!(told.ends_with("lacks pieces"), "the lost nodes may have made it: {told}");
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_finds_its_place_full_says_how_to_make_room() {
    let ((backups, _dir), dir) = (start().await, tempfile::tempdir().expect("a directory"));
    // Failures name their place, so any failure of this one reads like that of a full disk.
    let place = dir.path().join("no space left");
    std::fs::create_dir(&place).expect("creates");
    std::fs::write(place.join("objects"), "not a folder").expect("writes");
    begin(&backups, place.display().to_string());
    until("the failure", async || backups.record().failure.is_some()).await;
    let why = backups.record().failure.expect("recorded").why;
    assert!(why.ends_with("a lower --keep"), "{why}");
    backups.router.supervisor().stop_actor(ACTOR).await;
    backups.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_backup_does_not_displace_an_intact_one() {
    let ((backups, _dir), dir) = (start().await, tempfile::tempdir().expect("a directory"));
    let (router, url) = (&backups.router, dir.path().display().to_string());
    let place = Place::open(&url).expect("opens");
    let vault = Vault::new(&place, router.cluster_id());
    let order = Order { url, keep: Some(0), dry_run: false, allow_missing: false };
    let progress = Progress::default();
    backups.claim(1_000).await.expect("recorded");
    let (made, ..) = Box::pin(backups.carry_out(&order, 1_000, &progress)).await.expect("is made");
    let mut newer = vault.read(&made.id).await.expect("reads");
    newer.id = "newer".to_owned();
    newer.metadata = vec![Piece(tallymesh_lake::digest(b"new"), 3)];
    vault.write(&newer).await.expect("writes");

    vault.put(&newer.metadata[0], "rot".into()).await.expect("writes");
    let (_, outcome) = backups.prune(&vault, 1, &newer).await;
    assert!(outcome.expect_err("it refuses").contains("is damaged"));
    vault.put(&newer.metadata[0], "new".into()).await.expect("writes");
    assert_eq!(backups.prune(&vault, 1, &newer).await, (1, Ok(())));
    router.shutdown().await;
}

/// Gives the shard a history file, which all later backups share.
async fn add_file(router: &ShardRouter) {
    let (shard, content) = (ShardId(0), "windows");
    let from_ms = Grain::Day.floor(router.clock().wall_ms()) - 30 * DAY_MS;
    let file = HistoryFile {
        tenant: "default".to_owned(),
        grain: Grain::Day,
        from_ms,
        to_ms: from_ms + DAY_MS,
        name: "default/rollups_1d/data/0-1.parquet".to_owned(),
        bytes: content.len() as u64,
        sha256: tallymesh_lake::digest(content.as_bytes()),
        windows: 1,
        events: 1,
        merges: 0,
        arrived_ms: None,
    };
    let deadline = tokio::time::Instant::now() + PATIENCE;
    let number = router.look(shard, deadline, ShardState::moves).await.expect("it is led here");
    let entry = HistoryEntry { number, what: Move::Merge { names: Vec::new(), file } };
    assert!(router.local().move_history(shard, &entry, &[content]).await.expect("decided"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_that_reuses_a_damaged_piece_warns_and_deletes_nothing() {
    let ((backups, _dir), dir) = (start().await, tempfile::tempdir().expect("a directory"));
    let (router, url) = (&backups.router, dir.path().display().to_string());
    let place = Place::open(&url).expect("opens");
    let vault = Vault::new(&place, router.cluster_id());
    let make = async |began_ms: i64, keep: u32| {
        let order =
            Order { url: url.clone(), keep: Some(keep), dry_run: false, allow_missing: false };
        let progress = Progress::default();
        backups.claim(began_ms).await.expect("recorded");
        let making = Box::pin(backups.carry_out(&order, began_ms, &progress));
        let (made, ..) = making.await.expect("is made");
        record::end(router, &backups.node, began_ms, Ok(&made)).await.expect("recorded");
        made
    };
    let intact = vault.read(&make(1_000, 0).await.id).await.expect("reads");
    add_file(router).await;
    let newer = vault.read(&make(2_000, 0).await.id).await.expect("reads");
    for piece in newer.pieces().filter(|piece| intact.pieces().all(|old| old != *piece)) {
        vault.put(piece, "rot".into()).await.expect("writes");
    }

    let warning = make(3_000, 1).await.warning.expect("it warns");
    assert!(warning.contains("is damaged"), "{warning}");
    assert_eq!(vault.backups().await.expect("lists").len(), 3);
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_to_another_place_does_not_stand_in_for_the_scheduled_one() {
    let places = tempfile::tempdir().expect("a directory");
    let place = |name: &str| places.path().join(name).display().to_string();
    let (backups, _dir) = start_with(|config| {
        (config.backup.url, config.backup.every) = (place("scheduled"), Period::days(1));
    })
    .await;
    let has_ended =
        |number: u64| backups.with_status(|_, last| last.map(|it| it.number)) >= Some(number);
    begin(&backups, place("by-hand"));
    until("the scheduled backup follows", async || has_ended(2)).await;
    assert!(backups.record().last.is_some_and(|last| last.place.ends_with("scheduled")));

    let again =
        Order { url: place("by-hand"), keep: Some(0), dry_run: false, allow_missing: false };
    backups.begin(again).expect("begins");
    until("another one by hand", async || has_ended(3)).await;
    assert!(!backups.is_due(), "the scheduled one is not forgotten");
    backups.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_place_that_lacks_the_last_backup_gets_one_early_only_once_and_only_if_it_is_new() {
    let (backups, _dir) = start_with(|config| {
        (config.backup.url, config.backup.every) = ("/new".to_owned(), Period::days(1));
    })
    .await;
    let made_ms = backups.router.clock().wall_ms();
    for (place, is_lacking, last_url, is_due) in [
        ("/old", false, None, false),
        ("/old", true, None, true),
        ("/old", true, Some("/new"), false),
        ("/new", true, None, false),
    ] {
        let made = Made { made_ms, place: place.to_owned(), ..Made::default() };
        record::end(&backups.router, &backups.node, made_ms, Ok(&made)).await.expect("recorded");
        *backups.lacking_ms.lock() = is_lacking.then_some(made_ms);
        *backups.last_url.lock() = last_url.map(str::to_owned);
        assert_eq!(backups.is_due(), is_due, "{place}, {is_lacking}, {last_url:?}");
    }
    backups.router.shutdown().await;
}
