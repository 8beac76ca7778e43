//! Tests how a query fetches the files that are not on its node.

mod followers;

use std::sync::OnceLock;
use std::sync::atomic::AtomicUsize;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use tallymesh_protocol::aggregate::Wants;
use tallymesh_protocol::query::events::ShardEventsQuery;
use tallymesh_protocol::query::journeys::ShardRowsQuery;
use tallymesh_protocol::query::request::{MetricSelector, ScanPlan, ShardQuery, Slice};
use tallymesh_replica::local::read::journeys::RowsBudget;
use tallymesh_replica::local::{HistoryReader, HistoryStatus, OtherCopies, Unread};
use tallymesh_storage::raw::OpenRaw;
use tallymesh_storage::windows::{FileKeys, FileWindow, KeptFile, OpenHistory, ScanStopped};

use super::*;

/// A store without a cache. Its files have no windows, and those named `lost` cannot be read.
#[derive(Default)]
struct CountingStore {
    /// Has a clone for each open file, through which it counts its scans.
    scans: Arc<AtomicUsize>,
    most_open: AtomicUsize,
    fetching: AtomicUsize,
    most_fetching: AtomicUsize,
    /// Has the files of raw events, if there are any.
    events: OnceLock<Arc<History>>,
    /// Whether a request that is denied, or for unreadable events, is never answered.
    hangs: AtomicBool,
    /// Why no file can be read, and how many requests that has hit.
    denial: OnceLock<String>,
    refusals: AtomicUsize,
}

impl CountingStore {
    async fn admit(&self) -> Result<(), Unread> {
        let Some(why) = self.denial.get() else { return Ok(()) };
        self.refusals.fetch_add(1, Ordering::Relaxed);
        if self.hangs.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
        Err(why.clone().into())
    }
}

struct EmptyFile(FileKeys, Arc<AtomicUsize>);

impl OpenHistory for EmptyFile {
    fn keys(&self) -> &FileKeys {
        &self.0
    }

    fn scan(
        &self,
        _: &[Range<i64>],
        _: Wants,
        _: &dyn Fn(u32) -> bool,
        _: &mut dyn FnMut(FileWindow<'_>) -> Result<(), ScanStopped>,
    ) -> Result<(), ScanStopped> {
        self.1.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

impl HistoryReader for CountingStore {
    fn open_kept(&self, _: &KeptFile) -> Option<Arc<dyn OpenHistory>> {
        None
    }

    fn fetch<'a>(
        &'a self,
        _: &'a dyn OtherCopies,
        kept: &'a KeptFile,
    ) -> BoxFuture<'a, Result<Arc<dyn OpenHistory>, Unread>> {
        async move {
            self.admit().await?;
            if kept.file.name == "lost" {
                return Err("it is lost".to_owned().into());
            }
            let fetching = self.fetching.fetch_add(1, Ordering::Relaxed) + 1;
            self.most_fetching.fetch_max(fetching, Ordering::Relaxed);
            tokio::task::yield_now().await;
            self.fetching.fetch_sub(1, Ordering::Relaxed);
            self.most_open.fetch_max(Arc::strong_count(&self.scans), Ordering::Relaxed);
            Ok(Arc::new(EmptyFile(FileKeys::default(), self.scans.clone())) as Arc<dyn OpenHistory>)
        }
        .boxed()
    }

    fn open_raw(&self, _: &KeptFile) -> Option<Arc<dyn OpenRaw>> {
        None
    }

    fn fetch_raw<'a>(
        &'a self,
        others: &'a dyn OtherCopies,
        kept: &'a KeptFile,
    ) -> BoxFuture<'a, Result<Arc<dyn OpenRaw>, Unread>> {
        async move {
            self.admit().await?;
            let fetched = self.events.get().expect("was set").fetch_raw(others, kept).await;
            if fetched.is_err() && self.hangs.load(Ordering::Relaxed) {
                std::future::pending::<()>().await;
            }
            fetched
        }
        .boxed()
    }

    fn status(&self) -> HistoryStatus {
        HistoryStatus::default()
    }
}

fn new_year() -> Arc<ShardQuery> {
    let day =
        Slice { from_ms: NEW_YEAR_MS, to_ms: NEW_YEAR_MS + DAY_MS, grain: Grain::Day, bucket: 0 };
    Arc::new(ShardQuery {
        tenant: "default".into(),
        metric: MetricSelector::All,
        group_by: Vec::new(),
        filters: Vec::new(),
        plan: ScanPlan { slices: vec![day], buckets: 1 },
        wants: Wants::default(),
        cells_max: 1,
        apart: None,
        allows_gaps: false,
    })
}

/// Asks for the rows of a day, counted from that of the files.
fn by_plan(day: i64) -> ShardRowsQuery {
    ShardRowsQuery {
        tenant: "default".to_owned(),
        // Stored rows have no properties, so this needs the events.
        groups: vec!["properties.plan".to_owned()],
        from_ms: NEW_YEAR_MS + day * DAY_MS,
        to_ms: NEW_YEAR_MS + (day + 1) * DAY_MS,
        ..ShardRowsQuery::default()
    }
}

/// Starts a node that reads from `store`, and gives each shard this many files of 1 MiB.
async fn with_files(
    dir: &Path,
    store: &Arc<CountingStore>,
    files: &[usize],
) -> (Node, Vec<ShardId>) {
    let prepare = |router: &ShardRouter| router.local().read_history_with(store.clone());
    let node = Box::pin(Node::start_with(dir, files.len() as u16, None, |_| (), prepare)).await;
    until("it leads all", async || led(&node.router).len() == files.len()).await;
    let (shards, content) = (led(&node.router), vec![0; 1 << 20]);
    let like = HistoryFile { bytes: content.len() as u64, sha256: digest(&content), ..file("") };
    for (&shard, &files) in shards.iter().zip(files) {
        for nth in 0..files {
            let file = HistoryFile { name: format!("{shard}-{nth}"), ..like.clone() };
            let what = Move::Merge { names: Vec::new(), file };
            let entry = HistoryEntry { number: node.look(shard, ShardState::moves).await, what };
            let moved = node.router.local().move_history(shard, &entry, &[&content]).await;
            assert!(moved.expect("decided"));
        }
    }
    (node, shards)
}

/// Asks for the day of the files. Returns for each shard whether it has answered.
async fn answered(node: &Node, shards: &[ShardId], timeout: Duration) -> Vec<bool> {
    let local = node.router.local();
    let asked = local.query(&node.router, shards, new_year(), timeout, false, Arc::default());
    asked.await.answers.iter().map(|(_, answer)| answer.is_ok()).collect()
}

impl CountingStore {
    /// The number of scans, and the most files that were open and being fetched, since the last call.
    fn take_counts(&self) -> [usize; 3] {
        [&*self.scans, &self.most_open, &self.most_fetching]
            .map(|count| count.swap(0, Ordering::Relaxed))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_query_holds_few_files_at_a_time_and_a_lost_one_fails_only_its_shard() {
    let (dir, store) = (tempfile::tempdir().expect("a directory"), Arc::<CountingStore>::default());
    let (node, shards) = with_files(dir.path(), &store, &[0, 34, 16, 16, 16, 16, 0, 0]).await;
    node.apply(shards[0], Move::Merge { names: Vec::new(), file: file("lost") }).await;

    assert_eq!(answered(&node, &shards[..2], PATIENCE).await, [false, true]);
    assert_eq!(store.take_counts(), [34, 16, 16], "one shard goes by rounds");

    assert_eq!(answered(&node, &shards[1..], PATIENCE).await, [true; 7]);
    let [scans, most_open, most_fetching] = store.take_counts();
    assert_eq!((scans, most_fetching), (34 + 4 * 16, 32));
    assert!(most_open <= 64, "{most_open} files of a query were open");
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_share_the_room_of_their_node_and_give_it_back_when_they_are_dropped() {
    let (dir, store) = (tempfile::tempdir().expect("a directory"), Arc::<CountingStore>::default());
    let (node, shards) = with_files(dir.path(), &store, &[16, 0]).await;
    store.denial.get_or_init(String::new);
    store.hangs.store(true, Ordering::Relaxed);
    let requests = || store.refusals.load(Ordering::Relaxed);
    let (with_files, without) = shards.split_at(1);
    tokio::select! {
        _ = join_all((0..20).map(|_| answered(&node, with_files, PATIENCE))) => panic!("they hang"),
        () = async {
            until("the room is full", async || requests() >= 256).await;
            assert_eq!(answered(&node, with_files, Duration::from_millis(200)).await, [false]);
            assert_eq!(answered(&node, without, PATIENCE).await, [true]);
            assert_eq!(requests(), 256);
        } => {}
    }
    store.hangs.store(false, Ordering::Relaxed);
    assert_eq!(answered(&node, with_files, PATIENCE).await, [false]);
    assert!(requests() > 256);
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_search_fails_only_if_its_page_needs_the_unreadable_file() {
    let (dir, store) = (tempfile::tempdir().expect("a directory"), Arc::<CountingStore>::default());
    let prepare = |router: &ShardRouter| router.local().read_history_with(store.clone());
    let (node, shard) =
        (Box::pin(Node::start_with(dir.path(), 1, None, |_| (), prepare)).await, ShardId(0));
    store.events.get_or_init(|| node.history.clone());
    let router = &node.router;
    node.store_events(0..4).await;
    let oldest = node.look(shard, |state| state.kept_files().next().cloned()).await;
    let path = dir.path().join(router.cluster_id()).join(&oldest.expect("a file").file.name);
    std::fs::remove_file(path).expect("removes");

    let newest = async |limit: usize| {
        let asked = ShardEventsQuery { limit, ..ShardEventsQuery::all("default") };
        let found = router.local().events(router, shard, asked, Instant::now() + PATIENCE).await;
        found.map(|found| found.events.len()).ok()
    };
    // The third file is fetched together with the fourth.
    assert_eq!([newest(3).await, newest(4).await], [Some(3), None]);
    store.hangs.store(true, Ordering::Relaxed);
    assert_eq!(newest(3).await, Some(3));
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_journey_fails_if_any_of_its_files_is_unreadable() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = Arc::<CountingStore>::default();
    let prepare = |router: &ShardRouter| router.local().read_history_with(store.clone());
    let node = Box::pin(Node::start_with(dir.path(), 1, None, |_| (), prepare)).await;
    store.events.get_or_init(|| node.history.clone());
    let (router, shard) = (&node.router, ShardId(0));
    node.store_events(0..3).await;
    let middle = node.look(shard, |state| state.kept_files().nth(1).cloned()).await;
    let path = dir.path().join(router.cluster_id()).join(&middle.expect("a file").file.name);
    std::fs::remove_file(path).expect("removes");

    node.send_saved(3).await;
    // Rows of sessions are not cached.
    for asked in [by_plan(0), ShardRowsQuery { is_by_session: true, ..by_plan(0) }] {
        let (budget, until) = (RowsBudget::of_answer(), Instant::now() + PATIENCE);
        let found = router.local().rows(router, shard, asked.into(), &budget, until).await;
        let problem = found.expect_err("is incomplete");
        assert!(problem.detail.contains("cannot be read now"), "{problem:?}");
        assert!(budget.take(8_000_000), "the next attempt has the whole budget");
    }
    router.shutdown().await;
}

/// Starts a node with one file of events, for which `store` never answers.
async fn with_hanging_file(dir: &Path, store: &Arc<CountingStore>) -> Node {
    let prepare = |router: &ShardRouter| router.local().read_history_with(store.clone());
    let node = Box::pin(Node::start_with(dir, 1, None, |_| (), prepare)).await;
    node.store_events(0..1).await;
    store.denial.get_or_init(String::new);
    store.hangs.store(true, Ordering::Relaxed);
    node
}

/// Runs a search, and a journey for another node.
async fn search_and_follow(router: &ShardRouter, timeout: Duration) {
    let (local, shard, deadline) = (router.local(), ShardId(0), Instant::now() + timeout);
    let search = ShardEventsQuery { limit: 1, ..ShardEventsQuery::all("default") };
    let sessions = ShardRowsQuery { is_by_session: true, ..by_plan(0) };
    let (found, _) = tokio::join!(
        Box::pin(local.events(router, shard, search, deadline)),
        Box::pin(local.rows_for_others(router, shard, sessions, deadline)),
    );
    assert!(found.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn searches_and_journeys_of_other_nodes_fetch_as_much_as_one_query_each() {
    let (dir, store) = (tempfile::tempdir().expect("a directory"), Arc::<CountingStore>::default());
    let node = with_hanging_file(dir.path(), &store).await;
    let requests = || store.refusals.load(Ordering::Relaxed);
    let many = join_all((0..40).map(|_| search_and_follow(&node.router, PATIENCE)));
    tokio::select! {
        _ = many => panic!("they hang"),
        () = async {
            until("both rooms are full", async || requests() >= 2 * 32).await;
            search_and_follow(&node.router, Duration::from_millis(200)).await;
            assert_eq!(requests(), 2 * 32);
        } => {}
    }
    node.router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_journey_that_waits_for_a_file_holds_up_none_that_needs_no_file() {
    let (dir, store) = (tempfile::tempdir().expect("a directory"), Arc::<CountingStore>::default());
    let node = with_hanging_file(dir.path(), &store).await;
    let router = &node.router;
    let is_answered = async |day: i64, timeout: Duration| {
        let (budget, deadline) = (RowsBudget::of_answer(), Instant::now() + timeout);
        let rows = router.local().rows(router, ShardId(0), by_plan(day).into(), &budget, deadline);
        Box::pin(rows).await.is_ok()
    };
    tokio::select! {
        _ = is_answered(0, PATIENCE) => panic!("it hangs"),
        () = async {
            until("its request", async || store.refusals.load(Ordering::Relaxed) > 0).await;
            assert!(is_answered(2, PATIENCE / 4).await);
        } => {}
    }
    router.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_waits_while_others_download_as_much_as_one_may_but_a_query_does_not() {
    let dir = tempfile::tempdir().expect("a directory");
    let node = Node::alone(dir.path()).await;
    let (router, history) = (&node.router, &node.history);
    node.store_events(0..1).await;
    let kept = node.look(ShardId(0), |state| state.kept_files().next().cloned()).await;
    let kept = kept.expect("a file");
    // Otherwise it would be read in place.
    let path = dir.path().join(router.cluster_id()).join(&kept.file.name);
    std::fs::remove_file(path).expect("removes");

    let large = HistoryFile { bytes: 1 << 30, ..file("") };
    let of_others = join_all((0..3).map(|_| history.job_room.hold(&large))).await;
    let mut files = history.events_in_order(router, vec![kept.clone()]);
    assert!(tokio::time::timeout(Duration::from_millis(200), files.next()).await.is_err());
    assert!(history.fetch_raw(router, &kept).await.is_err());
    drop(of_others);
    assert!(files.next().await.is_some());
    router.shutdown().await;
}
