//! Tests the publisher on real nodes. No actor runs it, so each test says what happens when.

use std::sync::atomic::AtomicBool;

use serde_json::json;
use tallymesh_protocol::history::{HistoryFile, Move};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::{DAY_MS, MINUTE_MS};

use super::withdrawal::WITHDRAW_AFTER_MS;
use super::*;
use crate::lake::tests::presence::Mounted;
use crate::lake::tests::{Node, file, until};

/// Starts two nodes that have both signed their store.
async fn sharing(store: &std::path::Path) -> Vec<Node> {
    let nodes = Node::pair(store).await;
    for node in &nodes {
        node.check_store().await;
    }
    nodes
}

/// The publisher of the table of events on one node.
struct Publisher {
    tables: Arc<Tables>,
    work: PublisherState,
    name: TableName,
}

impl Publisher {
    fn on(node: &Node) -> Self {
        let tables = Tables::new(node.history.clone(), node.router.clone(), node.dir.path(), []);
        let name = TableName::new(&Tenant::default(), "events").expect("a table");
        assert!(tables.ask(&name, node.now_ms()).is_none());
        Self { tables, work: PublisherState::default(), name }
    }

    /// Updates the table as if it were this time. Returns its status then.
    async fn update(&mut self, at_ms: i64) -> TableStatus {
        let outcome = Box::pin(self.tables.update(&mut self.work, &self.name, at_ms)).await;
        self.tables.record_outcome(&self.name, at_ms, Duration::ZERO, outcome);
        self.tables.status().remove(0)
    }

    /// Hands over the part of the second shard. Returns whether it was written as changes.
    async fn submits_changes(&mut self, at_ms: i64) -> bool {
        self.update(at_ms).await;
        let text = self.tables.place.read("_tables/default/events/part-1").await.expect("reads");
        let part: Value = serde_json::from_slice(&text.expect("a part")).expect("JSON");
        part["changes"].is_object()
    }

    /// Sweeps twice, a day apart. Returns the copies that are left in the store.
    async fn sweep(&mut self) -> BTreeSet<String> {
        let mut sweeper = Sweeper::default();
        for now_ms in [0, DAY_MS] {
            self.tables
                .remove_unneeded(&mut sweeper, &mut self.work, now_ms)
                .await
                .expect("sweeps");
        }
        self.stored_copies().await
    }

    async fn stored_copies(&self) -> BTreeSet<String> {
        let found = self.tables.place.find("default/events/recent").await.expect("lists");
        found.into_iter().map(|(name, _)| name).collect()
    }

    /// Fails an update, and sweeps at these times of the monotonic clock.
    async fn stall(&mut self, times_ms: &[i64]) {
        let Self { tables, work, name } = self;
        tables.record_outcome(name, 0, Duration::ZERO, Err("it fails".to_owned().into()));
        for &now_ms in times_ms {
            tables.withdraw_stalled(work, now_ms).await;
        }
    }

    /// Whether a program that reads by path finds a version of the table.
    async fn has_version(&self) -> bool {
        let found = self.tables.place.find("default/events/metadata").await.expect("lists");
        found.iter().any(|(name, _)| name.ends_with(".metadata.json") || name.ends_with(".text"))
    }

    async fn assert_is_whole(&self) {
        for file in &self.work.needed[&self.name] {
            assert_eq!(self.tables.place.has(file).await, Ok(true), "{file}");
        }
    }

    /// The copies that the next version of the table will name.
    fn copies(&self) -> BTreeSet<String> {
        self.work.copies.values().flat_map(Copies::files).map(|file| file.name.clone()).collect()
    }
}

#[test]
fn updates_stay_frequent_when_their_work_grows_with_the_pause() {
    let mut pause_ms = PUBLISH_EVERY_MS;
    for _ in 0..20 {
        pause_ms = interval_ms(pause_ms / 5);
        assert!(pause_ms < busy::OLD_MS / 2, "{pause_ms}");
    }
    assert_eq!([0, 4_000].map(interval_ms), [PUBLISH_EVERY_MS, 80_000]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_only_as_recent_as_its_oldest_part() {
    let store = tempfile::tempdir().expect("a directory");
    let nodes = sharing(store.path()).await;
    nodes[0].send(0..16).await;
    let (mut first, mut slow) = (Publisher::on(&nodes[0]), Publisher::on(&nodes[1]));
    let now_ms = nodes[0].now_ms();
    let old_ms = now_ms - 19 * MINUTE_MS;
    slow.update(old_ms).await;
    let busy = json!({"from_ms": old_ms, "to_ms": now_ms}).to_string();
    slow.tables.place.write("_tables/busy-1", busy.into_bytes()).await.expect("writes");

    let told = |status: TableStatus| (status.checked_ms, status.failure);
    assert_eq!(told(first.update(now_ms).await), (Some(old_ms), None));
    assert_eq!(told(first.update(now_ms + 1).await), (Some(old_ms), None), "nothing has changed");
    assert_eq!(told(slow.update(now_ms + 2).await), (Some(old_ms), None), "on the other node");
    assert_eq!(told(first.update(now_ms + 3).await), (Some(now_ms + 2), None));
    Node::stop_all(&nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_serves_the_newest_version_of_a_table_or_none() {
    let store = tempfile::tempdir().expect("a directory");
    let nodes = sharing(store.path()).await;
    nodes[0].send(0..16).await;
    let (mut first, mut other) = (Publisher::on(&nodes[0]), Publisher::on(&nodes[1]));
    let now_ms = nodes[0].now_ms();
    for at_ms in [now_ms, now_ms + 1] {
        other.update(at_ms).await;
        assert_eq!(first.update(at_ms).await.failure, None);
    }
    // The other node's own version is now one behind.
    let load = async || {
        let loaded = other.tables.load(&other.name).await;
        loaded.map(|table| table.checked_ms).map_err(|problem| problem.code)
    };
    assert_eq!(load().await, Ok(now_ms + 1));

    let current =
        store.path().join(nodes[0].router.cluster_id()).join("_tables/default/events/current");
    std::fs::remove_file(&current).expect("removes");
    assert_eq!(load().await, Err(ErrorCode::ShardUnavailable));
    // A link to itself makes the store fail, also for root.
    std::os::unix::fs::symlink(&current, &current).expect("links");
    assert_eq!(load().await, Err(ErrorCode::ShardUnavailable));

    std::fs::remove_file(&current).expect("removes");
    first.update(now_ms + 2).await;
    assert_eq!(load().await, Ok(now_ms + 2));
    Node::stop_all(&nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_does_not_go_back_to_the_part_of_an_earlier_leader() {
    const PART: &str = "_tables/default/events/part-1";
    let store = tempfile::tempdir().expect("a directory");
    let nodes = sharing(store.path()).await;
    let (mut other, now_ms) = (Publisher::on(&nodes[1]), nodes[0].now_ms());
    // Each update is by a new process, as after a change of leader.
    let combine = async || Publisher::on(&nodes[0]).update(now_ms + 2).await;
    other.update(now_ms).await;
    let earlier = other.tables.place.read(PART).await.expect("reads").expect("a part");
    nodes[0].send(0..16).await;
    other.update(now_ms + 1).await;
    assert_eq!(combine().await.rows, 16);

    other.tables.place.write(PART, earlier.to_vec()).await.expect("writes");
    assert!(combine().await.failure.is_some_and(|why| why.contains("shard 1")));

    // After a recovery, the index is lower but the part is new.
    let mut recovered: Value = serde_json::from_slice(&earlier).expect("JSON");
    recovered["at_ms"] = json!(now_ms + 2);
    other.tables.place.write(PART, recovered.to_string().into_bytes()).await.expect("writes");
    assert_eq!(combine().await.failure, None);
    Node::stop_all(&nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_part_reaches_the_other_node_as_changes() {
    let store = tempfile::tempdir().expect("a directory");
    let nodes = sharing(store.path()).await;
    nodes[0].send(0..16).await;
    let (shard, now_ms) = (ShardId(1), nodes[0].now_ms());
    // One event of the shard is replaced by these files, which claim to have one each.
    let name = |number: usize| format!("default/events/data/1-{number}.parquet");
    let raw = |number: usize| HistoryFile { arrived_ms: Some(now_ms), ..file(&name(number)) };
    let files: Vec<HistoryFile> = (0..shared::PART_FILES_MAX + 2).map(raw).collect();
    let rows = 15 + files.len() as u64;
    nodes[1].apply(shard, Move::LeaveRaw { below: 1, files }).await;

    let (mut first, mut other) = (Publisher::on(&nodes[0]), Publisher::on(&nodes[1]));
    let told = |status: TableStatus| (status.rows, status.failure);
    assert!(!other.submits_changes(now_ms).await, "the first node may run an older build");
    assert_eq!(told(first.update(now_ms).await), (rows, None));
    // The node needs a recent heartbeat to know who leads the first shard.
    until("changes", async || other.submits_changes(now_ms).await).await;
    assert_eq!(told(first.update(now_ms).await), (rows, None));

    let file = Some(HistoryFile { events: 3, ..raw(usize::MAX) });
    nodes[1].apply(shard, Move::Rewrite { name: name(7), file }).await;
    until("changes", async || other.submits_changes(now_ms).await).await;
    assert_eq!(told(first.update(now_ms).await), (rows + 2, None));
    let mut restarted = Publisher::on(&nodes[0]);
    assert_eq!(told(restarted.update(now_ms).await), (rows + 2, None), "it reads the list again");
    Node::stop_all(&nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_copies_of_a_table_are_kept_while_its_updates_fail() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    let (mut publisher, now_ms) = (Publisher::on(&node), node.now_ms());
    node.send(0..2).await;
    assert_eq!(publisher.update(now_ms).await.rows, 2);

    // An update copies the new events, and then fails.
    node.send(2..4).await;
    let Publisher { tables, work, name } = &mut publisher;
    tables.part(work, name, ShardId(0)).await.expect("copies");
    tables.record_outcome(name, now_ms, Duration::ZERO, Err("it fails".to_owned().into()));
    let copies = publisher.copies();
    assert!(!copies.is_empty() && publisher.sweep().await.is_superset(&copies));

    assert_eq!(publisher.update(now_ms).await.rows, 4);
    assert_eq!(publisher.sweep().await, publisher.copies(), "the others are deleted now");
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fleet_deletes_replaced_copies_although_updates_fail_now_and_then() {
    let store = tempfile::tempdir().expect("a directory");
    let nodes = sharing(store.path()).await;
    let (mut first, mut other) = (Publisher::on(&nodes[0]), Publisher::on(&nodes[1]));
    let now_ms = nodes[0].now_ms();
    for events in [16, 32] {
        nodes[0].send(events - 16..events).await;
        // Both copy everything again.
        first.work.copies.clear();
        other.work.copies.clear();
        other.update(now_ms).await;
        assert_eq!(first.update(now_ms).await.rows, u64::from(events));
    }
    let (current, mut sweeper) = (&first.copies() | &other.copies(), Sweeper::default());
    for (at_ms, fails) in [(0, false), (DAY_MS, true), (DAY_MS + 1, false)] {
        assert_ne!(first.stored_copies().await, current, "at {at_ms}");
        first.update(now_ms).await;
        let Publisher { tables, work, name } = &mut first;
        if fails {
            tables.record_outcome(name, now_ms, Duration::ZERO, Err("it fails".to_owned().into()));
        }
        tables.remove_unneeded(&mut sweeper, work, at_ms).await.expect("sweeps");
    }
    assert_eq!(first.stored_copies().await, current);
    Node::stop_all(&nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn files_that_an_interrupted_sweep_left_behind_are_found_and_deleted() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    node.send(0..2).await;
    let mut earlier = Publisher::on(&node);
    assert_eq!(earlier.update(node.now_ms()).await.rows, 2);
    assert!(!earlier.copies().is_empty());
    let folder = store.path().join(node.router.cluster_id());
    std::fs::remove_dir_all(folder.join(shared::FOLDER)).expect("removes");

    let foreign = folder.join("default/events/metadata/00001-mine.metadata.json");
    std::fs::write(&foreign, "").expect("writes");
    // This makes listings of another table fail.
    let odd = folder.join("default/rollups_1d/recent");
    std::fs::create_dir_all(&odd).expect("creates");
    std::fs::write(odd.join("a\u{1}"), "").expect("writes");

    // Nobody asks the next process for the table.
    let Publisher { tables, mut work, .. } = Publisher::on(&node);
    tables.known.lock().clear();
    let mut sweeper = Sweeper::default();
    for now_ms in [0, DAY_MS] {
        assert!(tables.remove_unneeded(&mut sweeper, &mut work, now_ms).await.is_err());
    }
    assert_eq!(tables.place.find("default/events/recent").await, Ok(Vec::new()));
    assert!(foreign.exists());
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_audit_of_tables_leaves_the_files_that_were_moved_to_the_store_to_the_cold_layer() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    node.send(0..2).await;
    let (shard, now_ms) = (ShardId(0), node.now_ms());
    let names = ["default/events/data/0-1.parquet", "default/events/data/0-2.parquet"];
    let files = names.map(|name| HistoryFile { arrived_ms: Some(now_ms), ..file(name) }).to_vec();
    node.apply(shard, Move::LeaveRaw { below: 1, files }).await;
    let mut publisher = Publisher::on(&node);
    assert_eq!(publisher.update(now_ms).await.failure, None);
    let [moved, published] = names;
    node.apply(shard, Move::Store { name: moved.to_owned(), class: None }).await;
    for name in names {
        publisher.tables.place.delete(name).await.expect("deletes");
    }

    let should_stop = AtomicBool::new(false);
    let tables = Box::pin(publisher.tables.compare(&mut publisher.work, shard, &should_stop)).await;
    let cold = node.audit(shard, 0..1, &mut Default::default()).await;
    for (found, name) in [(tables, published), (cold, moved)] {
        let told = found.expect("a result").differences.told;
        assert!(told.len() == 1 && told[0].what.contains(name), "{name}: {told:?}");
    }
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_table_is_written_to_a_store_while_it_is_not_mounted() {
    let mounted = Mounted::start().await;
    let (mut publisher, now_ms) = (Publisher::on(&mounted.node), mounted.node.now_ms());
    mounted.node.send(0..2).await;
    mounted.unmount();
    let failure = publisher.update(now_ms).await.failure.expect("fails");
    assert!(failure.contains("mount it"), "{failure}");
    assert!(publisher.tables.place.write("_tables/busy-0", Vec::new()).await.is_err());
    assert!(!mounted.folder().exists());

    mounted.mount();
    let status = publisher.update(now_ms).await;
    assert_eq!((status.rows, status.failure), (2, None));
    mounted.node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_updated_after_the_clock_was_set_back() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    let mut publisher = Publisher::on(&node);
    node.send(0..2).await;
    assert_eq!(publisher.update(node.now_ms() + DAY_MS).await.failure, None);
    assert!(publisher.tables.next_due(&mut publisher.work).is_some());
    assert!(publisher.tables.ask(&publisher.name, node.now_ms()).is_none());

    // ClickHouse reads the highest version, so the next process has to write a higher one.
    let mut restarted = Publisher::on(&node);
    restarted.update(node.now_ms()).await;
    let [ahead, next] = [publisher, restarted].map(|of| {
        let published = of.tables.known.lock()[&of.name].published.clone();
        published.expect("published").metadata["last-sequence-number"].as_i64()
    });
    assert!(next > ahead, "{next:?}, {ahead:?}");
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_has_lost_a_file_is_written_again() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    let (mut publisher, now_ms) = (Publisher::on(&node), node.now_ms());
    node.send(0..2).await;
    publisher.update(now_ms).await;
    let folder = store.path().join(node.router.cluster_id());
    for (kind, is_audited) in [("/metadata/m", true), ("/metadata/m", false), ("/recent/", false)] {
        let Publisher { tables, work, name } = &mut publisher;
        let lost = work.needed[name].iter().find(|file| file.contains(kind)).expect("a file");
        std::fs::remove_file(folder.join(lost)).expect("removes");
        if is_audited {
            let audit = Box::pin(tables.compare(work, ShardId(0), &AtomicBool::default())).await;
            assert_eq!(audit.expect("an audit").differences.total, 1);
        } else {
            publisher.sweep().await;
        }
        assert_eq!(publisher.update(now_ms).await.rows, 2);
        for file in &publisher.work.needed[&publisher.name] {
            assert!(folder.join(file).exists(), "{file}, audited: {is_audited}");
        }
    }
    publisher.sweep().await;
    assert!(!publisher.work.tables.is_empty(), "an intact table is left alone");
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_keeps_failing_is_a_warning_and_is_tried_less_often() {
    let mounted = Mounted::start().await;
    let (mut publisher, now_ms) = (Publisher::on(&mounted.node), mounted.node.now_ms());
    mounted.unmount();
    publisher.tables.known.lock().values_mut().for_each(|known| known.awaited_ms = 0);
    for _ in 0..WARN_AFTER_MS / RETRY_MS {
        assert_eq!(publisher.tables.warnings().concat(), "");
        publisher.update(now_ms).await;
    }
    publisher.update(now_ms).await;
    let warning = publisher.tables.warnings().concat();
    assert!(warning.contains("default.events is out of date"), "{warning}");
    let Publisher { tables, name, .. } = &publisher;
    for is_late in [false, true] {
        let error = PublishError { why: "it fails".to_owned(), is_late };
        tables.record_outcome(name, now_ms, Duration::ZERO, Err(error));
        assert!(tables.known.lock()[name].next_ms >= now_ms + PUBLISH_EVERY_MS, "{is_late}");
    }
    tables.ask(name, mounted.node.now_ms());
    tables.record_outcome(name, now_ms, Duration::ZERO, Err("it fails".to_owned().into()));
    let next_ms = tables.known.lock()[name].next_ms;
    assert!(next_ms <= mounted.node.now_ms() + RETRY_MS, "a client waits");

    // Sweeps fail too, because of a file in the place of a table's folder.
    let tenant = storage::folder(mounted.node.dir.path()).join("default");
    std::fs::create_dir_all(&tenant).expect("creates");
    std::fs::write(tenant.join("events"), "").expect("writes");
    let mut sweeper = Sweeper::default();
    for _ in 0..sweep::WARN_FROM_FAILURES {
        sweeper.next_ms = 0;
        publisher.tables.sweep(&mut sweeper, &mut publisher.work).await;
    }
    let both = publisher.tables.warnings();
    assert!(both.len() == 2 && both[1].contains("not being deleted"), "{both:?}");

    mounted.mount();
    publisher.update(now_ms).await;
    assert_eq!(publisher.tables.warnings().concat(), both[1]);
    mounted.node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_deletes_the_tables_that_it_had_before_the_store() {
    let store = tempfile::tempdir().expect("a directory");
    let nodes = sharing(store.path()).await;
    for node in &nodes {
        let folders = ["default/events/data", "somebody/else"]
            .map(|name| storage::folder(node.dir.path()).join(name));
        folders.iter().for_each(|folder| std::fs::create_dir_all(folder).expect("creates"));
        let Publisher { tables, mut work, .. } = Publisher::on(node);
        tables.sweep(&mut Sweeper::default(), &mut work).await;
        assert_eq!(folders.map(|folder| folder.exists()), [false, true]);
    }
    Node::stop_all(&nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_wait_again_if_a_version_has_named_them_between_two_sweeps() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    let (mut publisher, now_ms) = (Publisher::on(&node), node.now_ms());
    let current =
        store.path().join(node.router.cluster_id()).join("_tables/default/events/current");
    node.send(0..2).await;
    publisher.update(now_ms).await;
    for (sent, fails) in [(2, true), (4, false)] {
        // A sweep sees the copies before a version names them, as it may those of other nodes.
        node.send(sent..sent + 1).await;
        let (Publisher { tables, work, name }, mut sweeper) = (&mut publisher, Sweeper::default());
        tables.part(work, name, ShardId(0)).await.expect("copies");
        tables.remove_unneeded(&mut sweeper, work, 0).await.expect("sweeps");
        if fails {
            std::fs::remove_file(&current).expect("removes");
            std::fs::create_dir(&current).expect("creates");
        }
        assert_eq!(publisher.update(now_ms).await.failure.is_some(), fails);
        if fails {
            std::fs::remove_dir(&current).expect("removes");
        }
        let named = publisher.copies();

        node.send(sent + 1..sent + 2).await;
        publisher.work.copies.clear();
        assert_eq!(publisher.update(now_ms).await.failure, None);
        for (at_ms, are_kept) in [(DAY_MS, true), (2 * DAY_MS, false)] {
            let Publisher { tables, work, .. } = &mut publisher;
            tables.remove_unneeded(&mut sweeper, work, at_ms).await.expect("sweeps");
            assert_eq!(publisher.stored_copies().await.is_superset(&named), are_kept, "{fails}");
        }
    }
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_fails_for_hours_is_withdrawn_until_it_is_updated() {
    let store = tempfile::tempdir().expect("a directory");
    let node = Node::alone(store.path()).await;
    let (mut publisher, now_ms) = (Publisher::on(&node), node.now_ms());
    node.send(0..2).await;
    // An update between two failures begins the wait again.
    for since_ms in [0, WITHDRAW_AFTER_MS] {
        assert_eq!(publisher.update(now_ms).await.rows, 2);
        publisher.stall(&[since_ms, since_ms + WITHDRAW_AFTER_MS - 1]).await;
        assert!(publisher.has_version().await);
        publisher.assert_is_whole().await;
    }
    let Publisher { tables, work, name } = &mut publisher;
    let history = "default/events/data/0-1.parquet";
    tables.place.write(history, Vec::new()).await.expect("writes");
    tables.known.lock().get_mut(name).expect("known").withdrawal_ms = Some(0);
    tables.sweep(&mut Sweeper::default(), work).await;
    assert_eq!(tables.place.has(history).await, Ok(true), "history belongs to the shards");
    assert!(!publisher.has_version().await);
    assert_eq!(publisher.stored_copies().await, BTreeSet::new());

    assert_eq!(publisher.update(now_ms).await.failure, None);
    assert!(publisher.has_version().await);
    publisher.assert_is_whole().await;
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_withdraws_only_its_own_copies_and_no_table_that_others_still_publish() {
    let store = tempfile::tempdir().expect("a directory");
    let nodes = sharing(store.path()).await;
    nodes[0].send(0..16).await;
    let (mut first, mut other) = (Publisher::on(&nodes[0]), Publisher::on(&nodes[1]));
    let now_ms = nodes[0].now_ms();
    for (at_ms, stays) in [(now_ms - WITHDRAW_AFTER_MS, false), (now_ms, true)] {
        other.update(at_ms).await;
        assert_eq!(first.update(at_ms).await.failure, None);
        other.update(at_ms).await;
        first.assert_is_whole().await;
        other.stall(&[0, WITHDRAW_AFTER_MS]).await;
        assert_eq!(first.has_version().await, stays);
        if !stays {
            assert_eq!(first.stored_copies().await, first.copies());
            assert!(first.update(at_ms).await.failure.is_some(), "the part named deleted copies");
        }
    }
    first.assert_is_whole().await;
    Node::stop_all(&nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_could_not_be_announced_is_announced_when_the_client_asks_again() {
    let store = tempfile::tempdir().expect("a directory");
    let nodes = sharing(store.path()).await;
    let Publisher { tables, name, .. } = Publisher::on(&nodes[0]);
    let asked =
        store.path().join(nodes[0].router.cluster_id()).join("_tables/default/events/asked");
    std::fs::create_dir_all(&asked).expect("creates");
    tables.exchange_requests().await;
    std::fs::remove_dir(&asked).expect("removes");
    tables.ask(&name, nodes[0].now_ms() + RETRY_MS + 1);
    tables.exchange_requests().await;
    assert!(asked.is_file());
    Node::stop_all(&nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_events_are_written_to_a_store_that_no_other_node_has_seen() {
    let store = tempfile::tempdir().expect("a directory");
    let nodes = Node::pair(store.path()).await;
    nodes[0].send(0..16).await;
    let (mut publisher, now_ms) = (Publisher::on(&nodes[1]), nodes[1].now_ms());
    let failure = publisher.update(now_ms).await.failure.expect("a failure");
    assert!(failure.contains("shared between them"), "{failure}");
    assert!(publisher.stored_copies().await.is_empty());
    nodes[0].check_store().await;
    publisher.update(now_ms + 1).await;
    assert!(!publisher.stored_copies().await.is_empty());
    Node::stop_all(&nodes).await;
}
