use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering};

use tallymesh_protocol::error::ErrorCode;
use tallymesh_protocol::query::answer::{Receipt, Rows, ShardsAnswered};
use tokio::sync::Notify;

use super::*;
use crate::config::units::{ByteSize, Period};

/// A clock that only moves when told to.
#[derive(Default)]
struct HandClock(AtomicI64);

impl HandClock {
    fn turn(&self, seconds: i64) {
        self.0.fetch_add(seconds * 1_000, Ordering::Relaxed);
    }
}

impl Clock for HandClock {
    fn wall_ms(&self) -> i64 {
        self.0.load(Ordering::Relaxed)
    }
    fn monotonic(&self) -> Duration {
        Duration::from_millis(self.wall_ms() as u64)
    }
}

struct Bench {
    cache: AnswerCache,
    clock: Arc<HandClock>,
    evaluated: AtomicUsize,
    late_changes: AtomicU64,
}

fn bench(change: impl FnOnce(&mut config::Cache)) -> Arc<Bench> {
    let mut config = config::Cache::default();
    change(&mut config);
    let clock = Arc::new(HandClock::default());
    let ids = Arc::new(IdGenerator::new().expect("randomness"));
    let cache = AnswerCache::new(&config, clock.clone(), ids);
    Arc::new(Bench {
        cache,
        clock,
        evaluated: AtomicUsize::new(0),
        late_changes: AtomicU64::new(0),
    })
}

fn answer(number: usize, answered: u32) -> Answer {
    let receipt = Receipt {
        complete: true,
        from: number.to_string(),
        to: String::new(),
        shards: ShardsAnswered { asked: 4, answered },
        rounded: false,
        compared: None,
        late_open: None,
        lacks_data: [false; 2],
        lacks_share: false,
        lacks_forgotten: false,
        watermark: None,
        freshness_ms: 3,
        error: Default::default(),
        sampled: 1.0,
        other_share: 0.0,
        sources: Vec::new(),
        grain: "1m".to_owned(),
        kept_since: None,
        archived: Vec::new(),
        uncounted: Vec::new(),
        lost: None,
        cache_age_ms: None,
        took_ms: 0,
    };
    Answer { data: Rows::default(), cursor: None, receipt }
}

fn cache_key(text: &str, is_closed: bool) -> CacheKey {
    CacheKey {
        tenant: Tenant::default(),
        kind: "query",
        text: text.to_owned(),
        agreed: Versions::default(),
        ranges: vec![TimeRange { from_ms: 0, to_ms: 1 }],
        is_closed,
    }
}

impl Bench {
    /// Runs a query, and returns the number of the evaluation that produced the answer, and the
    /// answer's age.
    async fn ask(&self, cache_key: CacheKey) -> (usize, Option<u64>) {
        let evaluate = async { Ok(answer(self.evaluated.fetch_add(1, Ordering::Relaxed) + 1, 4)) };
        let got = self
            .cache
            .answer(cache_key, |_| self.late_changes.load(Ordering::Relaxed), evaluate)
            .await
            .expect("answered");
        (got.receipt.from.parse().expect("a number"), got.receipt.cache_age_ms)
    }

    fn hits(&self) -> (u64, u64) {
        (self.cache.stats.hits.get(), self.cache.stats.misses.get())
    }
}

#[tokio::test]
async fn equal_queries_share_an_answer_with_its_age() {
    let bench = bench(|_| {});
    assert_eq!(bench.ask(cache_key("a", false)).await, (1, None));
    bench.clock.turn(7);
    assert_eq!(bench.ask(cache_key("a", false)).await, (1, Some(7_000)));
    assert_eq!(bench.ask(cache_key("b", false)).await, (2, None));
    assert_eq!(bench.hits(), (1, 2));
}

#[tokio::test]
async fn tenants_do_not_share_answers() {
    let bench = bench(|_| {});
    assert_eq!(bench.ask(cache_key("a", false)).await, (1, None));
    assert_eq!(
        bench.ask(CacheKey { tenant: Tenant::new("other"), ..cache_key("a", false) }).await,
        (2, None)
    );
    assert_eq!(bench.ask(CacheKey { kind: "ratio", ..cache_key("a", false) }).await, (3, None));
    assert_eq!(bench.ask(cache_key("a", false)).await, (1, Some(0)));
}

#[tokio::test]
async fn settings_and_definitions_are_part_of_the_key() {
    let bench = bench(|_| {});
    let asked = |settings, definitions| CacheKey {
        agreed: Versions { settings, definitions, ..Versions::default() },
        ..cache_key("a", true)
    };
    for (agreed, answered) in
        [((1, 1), (1, None)), ((2, 1), (2, None)), ((2, 2), (3, None)), ((2, 2), (3, Some(0)))]
    {
        assert_eq!(bench.ask(asked(agreed.0, agreed.1)).await, answered, "{agreed:?}");
    }
}

#[tokio::test]
async fn late_data_invalidates_answers_about_closed_time_at_once() {
    let bench = bench(|_| {});
    assert_eq!(bench.ask(cache_key("a", true)).await, (1, None));
    assert_eq!(bench.ask(cache_key("a", true)).await, (1, Some(0)));
    bench.late_changes.fetch_add(1, Ordering::Relaxed);
    assert_eq!(bench.ask(cache_key("a", true)).await, (2, None));
    assert_eq!(bench.ask(cache_key("a", true)).await, (2, Some(0)));
}

#[tokio::test]
async fn late_data_shortens_the_lifetime_of_answers_about_current_time() {
    let bench = bench(|_| {});
    assert_eq!(bench.ask(cache_key("a", false)).await, (1, None));
    bench.late_changes.fetch_add(1, Ordering::Relaxed);
    bench.clock.turn(7);
    assert_eq!(bench.ask(cache_key("a", false)).await, (1, Some(7_000)));
    bench.clock.turn(3);
    assert_eq!(bench.ask(cache_key("a", false)).await, (2, None));
    bench.clock.turn(20);
    assert_eq!(bench.ask(cache_key("a", false)).await, (2, Some(20_000)), "nothing changed since");
    assert_eq!(bench.cache.stats.invalidated.get(), 1);
}

#[tokio::test]
async fn a_range_that_has_closed_meanwhile_gets_another_key() {
    let bench = bench(|_| {});
    assert_eq!(bench.ask(cache_key("a", false)).await, (1, None));
    assert_eq!(bench.ask(cache_key("a", true)).await, (2, None));
}

/// An evaluation that signals when it starts, and finishes only when the test lets it.
async fn held(
    bench: Arc<Bench>,
    begun: Arc<Notify>,
    go: Arc<Notify>,
    result: Result<Answer, Problem>,
) -> Result<Answer, Problem> {
    let evaluate = async {
        bench.evaluated.fetch_add(1, Ordering::Relaxed);
        begun.notify_one();
        go.notified().await;
        result
    };
    bench.cache.answer(cache_key("a", false), |_| 0, evaluate).await
}

#[tokio::test]
async fn concurrent_queries_share_one_evaluation() {
    let bench = bench(|_| {});
    let (begun, go) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let asking: Vec<_> = (0..50)
        .map(|_| tokio::spawn(held(bench.clone(), begun.clone(), go.clone(), Ok(answer(1, 4)))))
        .collect();
    begun.notified().await;
    go.notify_one();
    for asked in asking {
        assert_eq!(asked.await.expect("no panic").expect("answered").receipt.from, "1");
    }
    assert_eq!((bench.evaluated.load(Ordering::Relaxed), bench.hits()), (1, (49, 1)));
}

#[tokio::test]
async fn a_query_near_expiry_refreshes_the_answer_while_others_use_the_old_one() {
    let bench = bench(|c| c.jitter = Period::ZERO);
    assert_eq!(bench.ask(cache_key("a", false)).await, (1, None));
    bench.clock.turn(44);
    assert_eq!(bench.ask(cache_key("a", false)).await, (1, Some(44_000)));
    bench.clock.turn(1);
    let (begun, go) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let renewing = tokio::spawn(held(bench.clone(), begun.clone(), go.clone(), Ok(answer(2, 4))));
    begun.notified().await;
    assert_eq!(bench.ask(cache_key("a", false)).await, (1, Some(45_000)), "nobody waits");
    go.notify_one();
    assert_eq!(renewing.await.expect("no panic").expect("answered").receipt.cache_age_ms, None);
    assert_eq!(bench.ask(cache_key("a", false)).await, (2, Some(0)));
    assert_eq!(bench.hits(), (3, 2));
}

#[tokio::test]
async fn a_failed_or_cancelled_refresh_keeps_the_old_answer() {
    let bench = bench(|c| c.jitter = Period::ZERO);
    assert_eq!(bench.ask(cache_key("a", false)).await, (1, None));
    bench.clock.turn(45);
    let failing = async { Err(Problem::new(ErrorCode::QueryTimeout, "late")) };
    let got =
        bench.cache.answer(cache_key("a", false), |_| 0, failing).await.expect("there is one");
    assert_eq!((got.receipt.from.as_str(), got.receipt.cache_age_ms), ("1", Some(45_000)));
    let (begun, go) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let given_up = tokio::spawn(held(bench.clone(), begun.clone(), go, Ok(answer(9, 4))));
    begun.notified().await;
    given_up.abort();
    assert!(given_up.await.expect_err("aborted").is_cancelled());
    assert_eq!(bench.ask(cache_key("a", false)).await, (3, None), "the next one does it");
}

#[tokio::test]
async fn a_cancelled_query_leaves_the_evaluation_to_those_who_wait() {
    let bench = bench(|_| {});
    let (begun, go) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let first = tokio::spawn(held(bench.clone(), begun.clone(), go.clone(), Ok(answer(1, 4))));
    begun.notified().await;
    let second = tokio::spawn(held(bench.clone(), begun.clone(), go.clone(), Ok(answer(2, 4))));
    tokio::task::yield_now().await;
    first.abort();
    assert!(first.await.expect_err("aborted").is_cancelled());
    begun.notified().await;
    go.notify_one();
    assert_eq!(second.await.expect("no panic").expect("answered").receipt.from, "2");
}

#[tokio::test]
async fn errors_and_partial_answers_are_not_cached() {
    let bench = bench(|_| {});
    let ask = async |result: Result<Answer, Problem>| {
        bench.cache.answer(cache_key("a", false), |_| 0, async { result }).await
    };
    let failed = ask(Err(Problem::new(ErrorCode::QueryTimeout, "late"))).await.expect_err("told");
    assert_eq!(failed.code, ErrorCode::QueryTimeout);
    assert_eq!(ask(Ok(answer(1, 3))).await.expect("told").receipt.from, "1");
    assert_eq!(ask(Ok(answer(2, 4))).await.expect("told").receipt.from, "2");
    assert_eq!(ask(Ok(answer(3, 4))).await.expect("kept").receipt.from, "2");
}

#[tokio::test]
async fn an_answer_with_an_unknown_share_is_not_cached_and_replaces_none() {
    let bench = bench(|c| c.jitter = Period::ZERO);
    let ask_without_share = async || {
        // It is that of a formula whose first part lacks the share.
        let first = Receipt { lacks_share: true, ..answer(9, 4).receipt };
        let both = Answer { receipt: first.then(answer(9, 4).receipt), ..answer(9, 4) };
        let got = bench.cache.answer(cache_key("a", false), |_| 0, async { Ok(both) }).await;
        got.expect("answered").receipt.from
    };
    assert_eq!(ask_without_share().await, "9");
    assert_eq!(bench.ask(cache_key("a", false)).await, (1, None));
    bench.clock.turn(45);
    assert_eq!(ask_without_share().await, "1");
}

#[tokio::test]
async fn memory_is_bounded() {
    let bench = bench(|c| c.bytes_max = ByteSize::kib(16));
    for i in 0..1_000 {
        bench.ask(cache_key(&format!("query {i}"), false)).await;
    }
    let (entries, bytes) = bench.cache.size().await;
    assert!((1..=16).contains(&entries) && bytes <= 16 << 10, "{entries} {bytes}");
}

#[tokio::test]
async fn answers_expire_after_their_ttl() {
    let bench = bench(|c| (c.ttl, c.jitter) = (Period::ms(20), Period::ZERO));
    assert_eq!(bench.ask(cache_key("a", false)).await, (1, None));
    let again = async { while bench.ask(cache_key("a", false)).await.0 == 1 {} };
    tokio::time::timeout(Duration::from_secs(10), again).await.expect("it ended");
}

#[test]
fn lifetimes_are_spread_over_the_whole_jitter() {
    let (ttl, jitter) = (Duration::from_secs(60), Duration::from_secs(10));
    let lives: Vec<Duration> = (0..1_000).map(|i| lifetime(ttl, jitter, i)).collect();
    assert!(lives.iter().all(|l| (ttl - jitter..=ttl + jitter).contains(l)));
    for second in 50..70 {
        let n = lives.iter().filter(|l| l.as_secs() == second).count();
        assert!((30..70).contains(&n), "{n} end in second {second}");
    }
}
