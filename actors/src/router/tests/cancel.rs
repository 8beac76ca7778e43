//! A query that ends early frees the threads that work on it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::channel;

use tallymesh_cluster::services::queries::{Ended, QueryInfo, QueryKind};
use tallymesh_storage::clock::SystemClock;
use tallymesh_storage::disk::RealDisk;
use tokio::sync::OwnedSemaphorePermit;

use super::*;

const SHARDS: u16 = 4;

/// Locks the state of every shard until the sender is dropped, as if all were applying entries.
fn busy(router: &ShardRouter) -> (std::sync::mpsc::Sender<()>, std::thread::JoinHandle<()>) {
    let states: Vec<_> =
        router.local().running().iter().map(|shard| shard.parts.state.clone()).collect();
    let (release, released) = channel::<()>();
    let (is_held, held) = channel();
    let thread = std::thread::spawn(move || {
        let _guards: Vec<_> = states.iter().map(|state| state.write()).collect();
        is_held.send(()).expect("somebody waits");
        // Ends with an error when the sender is dropped.
        let _ = released.recv();
    });
    held.recv().expect("the thread says so");
    (release, thread)
}

/// Takes all query permits, so that no query is running any more.
async fn all_query_permits(router: &ShardRouter) -> OwnedSemaphorePermit {
    let threads = std::thread::available_parallelism().map_or(2, usize::from);
    let all = (threads * tallymesh_replica::local::read::QUERIES_PER_THREAD) as u32;
    let permits = router.local().query_permits().clone().acquire_many_owned(all);
    tokio::time::timeout(TIMEOUT, permits)
        .await
        .expect("somebody still computes")
        .expect("never closed")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_or_abandoned_query_stops_computing() {
    let dir = tempfile::tempdir().expect("directory");
    let router = ShardRouter::start(options(
        Arc::new(RealDisk),
        Arc::new(SystemClock::new()),
        dir.path(),
        SHARDS,
    ))
    .await
    .expect("start");
    let parts = (0..SHARDS).map(|shard| (ShardId(shard), batch(0..10))).collect();
    assert!(router.append(parts, TIMEOUT).await.iter().all(Result::is_ok));
    let tenant = Tenant::default();
    let about = QueryInfo {
        tenant: tenant.clone(),
        client: None,
        kind: QueryKind::Metric,
        question: Arc::new("all"),
    };
    for (is_cancelled, is_left) in [(false, false), (true, false), (false, true)] {
        let (release, applying) = busy(&router);
        let query = router.queries().begin(about.clone());
        let answered = query.progress().answered.clone();
        let (is_working, ended) = tokio::sync::oneshot::channel::<()>();
        let asking = {
            let (router, answered) = (router.clone(), answered.clone());
            async move {
                let _is_working = is_working;
                router
                    .query_with_progress(count_query(), TIMEOUT, Partial::Fail, answered)
                    .await
                    .answers
                    .len()
            }
        };
        let permits = router.local().query_permits().available_permits();
        let asked = tokio::spawn(async move { query.run(asking).await });
        let begun = async {
            while router.local().query_permits().available_permits() == permits && permits > 0 {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TIMEOUT, begun).await.expect("it computes");
        if is_cancelled {
            let number = router.queries().list(&tenant)[0].number;
            assert!(
                router.queries().cancel(&tenant, number)
                    && !router.queries().cancel(&tenant, number)
            );
            assert_eq!(
                asked.await.expect("no panic"),
                Err(Ended::Cancelled),
                "told at once, while the shards are busy"
            );
        } else if is_left {
            asked.abort();
            assert!(asked.await.expect_err("aborted").is_cancelled());
            assert!(router.queries().list(&tenant).is_empty());
        } else {
            drop(release);
            assert_eq!(asked.await.expect("no panic"), Ok(usize::from(SHARDS)));
            assert_eq!(answered.load(Ordering::Relaxed), u32::from(SHARDS));
            applying.join().expect("no panic");
            continue;
        }
        // Killing an actor only sends it a signal. Shards that are free before it arrives are read.
        let ended = tokio::time::timeout(TIMEOUT, ended).await;
        ended.expect("the work ends while the shards are busy").expect_err("it is dropped");
        drop(release);
        applying.join().expect("no panic");
        drop(all_query_permits(&router).await);
        assert_eq!(answered.load(Ordering::Relaxed), 0, "no shard was read for nobody");
    }
    router.shutdown().await;
}
