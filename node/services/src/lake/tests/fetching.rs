//! Tests how a query fetches the files that are not on its node.

use std::sync::atomic::AtomicUsize;

use futures::FutureExt;
use futures::future::BoxFuture;
use tallymesh_protocol::aggregate::Wants;
use tallymesh_protocol::query::request::{MetricSelector, ScanPlan, ShardQuery, Slice};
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
        _: &'a dyn OtherCopies,
        _: &'a KeptFile,
    ) -> BoxFuture<'a, Result<Arc<dyn OpenRaw>, Unread>> {
        unreachable!("the query reads windows")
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

#[tokio::test(flavor = "multi_thread")]
async fn a_query_holds_few_files_at_a_time_and_a_lost_one_fails_only_its_shard() {
    const FILES: usize = 34;
    let (dir, store) = (tempfile::tempdir().expect("a directory"), Arc::<CountingStore>::default());
    let prepare = |router: &ShardRouter| router.local().read_history_with(store.clone());
    let node = Box::pin(Node::start_with(dir.path(), 4, None, prepare)).await;
    until("it leads all", async || led(&node.router).len() == 4).await;
    let (shards, local) = (led(&node.router), node.router.local());
    node.apply(shards[0], Move::Merge { names: Vec::new(), file: file("lost") }).await;
    // The files of two shards are more than a round.
    let content = vec![0; 1 << 20];
    let like = HistoryFile { bytes: content.len() as u64, sha256: digest(&content), ..file("") };
    for &shard in &shards[1..3] {
        for nth in 0..FILES {
            let file = HistoryFile { name: format!("{shard}-{nth}"), ..like.clone() };
            let what = Move::Merge { names: Vec::new(), file };
            let entry = HistoryEntry { number: node.look(shard, ShardState::moves).await, what };
            assert!(local.move_history(shard, &entry, &[&content]).await.expect("decided"));
        }
    }

    let asked = local.query(&node.router, &shards, new_year(), PATIENCE, false, Arc::default());
    let answered: Vec<bool> =
        asked.await.answers.iter().map(|(_, answer)| answer.is_ok()).collect();
    assert_eq!(answered, [false, true, true, true]);
    let counts = [&*store.scans, &store.most_open, &store.most_fetching];
    assert_eq!(counts.map(|count| count.load(Ordering::Relaxed)), [2 * FILES, FILES, 32]);
    node.router.shutdown().await;
}
