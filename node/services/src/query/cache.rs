//! Caches answers for clients that accept slightly older ones (`cache=on`). Concurrent clients
//! share one evaluation. Entries expire after a TTL with jitter, and their memory is limited.
//!
//! The tenant is part of the [`Key`], so an answer never reaches another tenant. Everything else
//! that distinguishes two queries, or makes an answer outdated, is decided in this file alone.
//!
//! How late events affect an answer depends on its time range. If all its windows were *closed*
//! (their time and `windows.lateness` had passed), the cache key contains the shards' counters of
//! late changes to the query's metrics on the days of that range. Any late event then leads to
//! another key, so cached answers are exact, apart from some seconds of delay for shards without a
//! replica here. If the range is still *open*, events that arrive in time do not invalidate an
//! answer, whose receipt says how old it is. After a late event it is served for
//! [`LATE_CHANGE_AGE_MAX`] at most.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use moka::Expiry;
use moka::future::Cache;
use tallymesh_actors::Agreed;
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::query::answer::Answer;
use tallymesh_protocol::query::prepared::{PreparedQuery, QueryRange};
use tallymesh_protocol::query::request::{Period, TimeRange};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::{Grain, MINUTE_MS};
use tallymesh_storage::clock::Clock;

use crate::config;
use crate::documents::replays;
use crate::node::ids::IdGenerator;
use crate::node::metrics::Counter;

/// Maximum age of an answer for an open range after a late event. The answer is not dropped at
/// once: at scale some event is always late, and the cache would never be hit.
const LATE_CHANGE_AGE_MAX: Duration = Duration::from_secs(10);
/// A range counts as closed this long after its windows close, because events that are in flight at
/// that moment may still be applied.
const CLOSED_MARGIN_MS: i64 = MINUTE_MS;

/// Versions of the settings and definitions that the query was planned with. Under other versions,
/// the same query may mean something else.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Versions {
    settings: u64,
    definitions: u64,
    /// Changes to the times that metrics have not counted.
    uncounted: u64,
    /// The event times of each loss.
    losses: Vec<std::ops::Range<i64>>,
    /// When the tenant's deletions last changed. What they remove must leave the answers for open
    /// ranges at once, too.
    deletions_ms: Option<i64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Key {
    tenant: Tenant,
    /// Distinguishes different kinds of composite answers that are built on the same query.
    kind: &'static str,
    query_text: String,
    agreed: Versions,
    /// Number of late changes so far, for closed ranges.
    late_changes: Option<u64>,
}

/// An answer is refreshed by the first request after this many quarters of its TTL have passed.
/// Other clients get the old answer meanwhile.
const REFRESH_AFTER_QUARTERS: u32 = 3;

struct CachedAnswer {
    answer: Answer,
    /// Whether a client is refreshing the answer.
    is_refreshing: AtomicBool,
    late_changes: u64,
    /// Start of the evaluation, by the monotonic clock.
    began: Duration,
    lives: Duration,
    bytes: u32,
}

/// An answer that is returned but not cached.
enum Uncacheable {
    /// Some shards did not answer, or lack files that may be restored at any moment.
    Partial(Box<Answer>),
    Failed(Box<Problem>),
}

/// The aspects of a query that identify it in the cache.
pub struct CacheKey {
    tenant: Tenant,
    kind: &'static str,
    text: String,
    agreed: Versions,
    ranges: Vec<TimeRange>,
    is_closed: bool,
}

impl CacheKey {
    /// Describes a query for the cache. `kind` distinguishes different composite answers built on
    /// the same query. `agreed` is the cluster state from before the query was planned.
    pub fn new(
        tenant: Tenant,
        kind: &'static str,
        prepared: &PreparedQuery,
        agreed: &Agreed,
        now_ms: i64,
    ) -> Self {
        let earlier = prepared.earlier.as_ref().map(QueryRange::reads);
        let lateness_ms = i64::try_from(agreed.settings().lateness_ms).unwrap_or(i64::MAX);
        let closed_ms = Grain::Minute
            .floor(now_ms.saturating_sub(lateness_ms).saturating_sub(CLOSED_MARGIN_MS).max(0));
        let deletions_ms = replays::changed_ms(agreed.state(), &tenant);
        Self {
            tenant,
            kind,
            text: query_text_at(prepared),
            agreed: Versions {
                settings: agreed.state().settings_version,
                definitions: agreed.settings().definitions_version,
                uncounted: agreed.state().uncounted.changes,
                losses: agreed.losses().values().map(|loss| loss.times()).collect(),
                deletions_ms,
            },
            ranges: std::iter::once(prepared.current.reads()).chain(earlier).collect(),
            is_closed: prepared.current.plan.range.to_ms <= closed_ms,
        }
    }
}

/// Returns the query's text for the cache key. For calendar periods such as `yesterday`, it
/// includes the start time, because they mean a different range after midnight.
fn query_text_at(prepared: &PreparedQuery) -> String {
    let query_text = prepared.query.query_text();
    if matches!(prepared.query.period, Period::Calendar(_)) {
        format!("{query_text}@{}", prepared.range.from_ms)
    } else {
        query_text
    }
}

pub struct AnswerCache {
    kept: Cache<Key, Arc<CachedAnswer>>,
    clock: Arc<dyn Clock>,
    ids: Arc<IdGenerator>,
    ttl: Duration,
    jitter: Duration,
    pub stats: CacheStats,
}

#[derive(Default)]
pub struct CacheStats {
    /// Queries answered from the cache, or by joining an evaluation that was under way.
    pub hits: Counter,
    /// Queries that were evaluated.
    pub misses: Counter,
    /// Answers dropped because of late events.
    pub invalidated: Counter,
}

/// Gives each answer the TTL that was randomly chosen for it.
struct PerEntryTtl;

impl Expiry<Key, Arc<CachedAnswer>> for PerEntryTtl {
    fn expire_after_create(
        &self,
        _: &Key,
        kept: &Arc<CachedAnswer>,
        _: Instant,
    ) -> Option<Duration> {
        Some(kept.lives)
    }

    fn expire_after_update(
        &self,
        _: &Key,
        kept: &Arc<CachedAnswer>,
        _: Instant,
        _: Option<Duration>,
    ) -> Option<Duration> {
        Some(kept.lives)
    }
}

/// Lets the next client refresh the answer if the current refresh fails or is abandoned.
struct RefreshGuard(Arc<CachedAnswer>);

impl Drop for RefreshGuard {
    fn drop(&mut self) {
        self.0.is_refreshing.store(false, Ordering::Relaxed);
    }
}

impl AnswerCache {
    pub fn new(config: &config::Cache, clock: Arc<dyn Clock>, ids: Arc<IdGenerator>) -> Self {
        let kept = Cache::builder()
            .max_capacity(config.bytes_max.0)
            .weigher(|key: &Key, kept: &Arc<CachedAnswer>| {
                kept.bytes.saturating_add(u32::try_from(key.query_text.len()).unwrap_or(u32::MAX))
            })
            .expire_after(PerEntryTtl)
            .build();
        Self {
            kept,
            clock,
            ids,
            ttl: config.ttl.duration(),
            jitter: config.jitter.duration(),
            stats: CacheStats::default(),
        }
    }

    /// Number of cached answers, and their size in bytes.
    pub async fn size(&self) -> (u64, u64) {
        // Moka updates these numbers in its maintenance tasks only.
        self.kept.run_pending_tasks().await;
        (self.kept.entry_count(), self.kept.weighted_size())
    }

    /// Returns the cached answer, or evaluates the query. If the client that started the evaluation
    /// gives up, another one that waits continues it. Errors and partial answers go to all waiting
    /// clients and are not cached.
    ///
    /// # Errors
    /// Those of `evaluate`.
    pub async fn answer(
        &self,
        cache_key: CacheKey,
        late_changes: impl Fn(&[TimeRange]) -> u64,
        evaluate: impl Future<Output = Result<Answer, Problem>>,
    ) -> Result<Answer, Problem> {
        // Read the counters before the evaluation. Events that arrive during it may then invalidate
        // the answer unnecessarily, but are never missed.
        let changes = late_changes(&cache_key.ranges);
        let CacheKey { tenant, kind, text, agreed, is_closed, .. } = cache_key;
        let key = Key {
            tenant,
            kind,
            query_text: text,
            agreed,
            late_changes: is_closed.then_some(changes),
        };
        let is_outdated = |kept: &CachedAnswer| {
            kept.late_changes != changes && self.age(kept) >= LATE_CHANGE_AGE_MAX
        };
        match self.kept.get(&key).await {
            Some(kept) if is_outdated(&kept) => {
                self.kept.invalidate(&key).await;
                self.stats.invalidated.add(1);
            }
            Some(kept)
                if self.is_due(&kept, changes)
                    && !kept.is_refreshing.swap(true, Ordering::Relaxed) =>
            {
                return Ok(self.refresh(key, kept, changes, evaluate).await);
            }
            Some(_) | None => {}
        }
        let init = async {
            let began = self.clock.monotonic();
            match evaluate.await {
                Ok(answer) if !answer.receipt.is_cacheable() => {
                    Err(Uncacheable::Partial(answer.into()))
                }
                Ok(answer) => Ok(Arc::new(self.to_cached(answer, changes, began))),
                Err(problem) => Err(Uncacheable::Failed(problem.into())),
            }
        };
        match self.kept.entry(key).or_try_insert_with(init).await {
            Ok(entry) if entry.is_fresh() => {
                self.stats.misses.add(1);
                Ok(entry.into_value().answer.clone())
            }
            Ok(entry) => Ok(self.with_age(&entry.into_value())),
            Err(not_kept) => {
                self.stats.misses.add(1);
                match &*not_kept {
                    Uncacheable::Partial(answer) => Ok(Answer::clone(answer)),
                    Uncacheable::Failed(problem) => Err(Problem::clone(problem)),
                }
            }
        }
    }

    /// A cached answer, with its age in the receipt.
    fn with_age(&self, kept: &CachedAnswer) -> Answer {
        self.stats.hits.add(1);
        let age_ms = self.age(kept).as_millis() as u64;
        let mut answer = kept.answer.clone();
        answer.receipt.cache_age_ms = Some(age_ms);
        answer.receipt.freshness_ms = answer.receipt.freshness_ms.saturating_add(age_ms);
        answer
    }

    /// Whether the answer should be refreshed.
    fn is_due(&self, kept: &CachedAnswer, changes: u64) -> bool {
        let lives = if kept.late_changes == changes {
            kept.lives
        } else {
            kept.lives.min(LATE_CHANGE_AGE_MAX)
        };
        self.age(kept) >= lives * REFRESH_AFTER_QUARTERS / 4
    }

    /// Replaces an answer before it expires, so that no client has to wait for an evaluation. If
    /// that fails, the old answer is returned: it is still valid.
    async fn refresh(
        &self,
        key: Key,
        kept: Arc<CachedAnswer>,
        changes: u64,
        evaluate: impl Future<Output = Result<Answer, Problem>>,
    ) -> Answer {
        let guard = RefreshGuard(kept);
        let began = self.clock.monotonic();
        match evaluate.await {
            Ok(answer) if answer.receipt.is_cacheable() => {
                self.stats.misses.add(1);
                let next = Arc::new(self.to_cached(answer, changes, began));
                self.kept.insert(key, next.clone()).await;
                next.answer.clone()
            }
            Ok(_) | Err(_) => self.with_age(&guard.0),
        }
    }

    fn age(&self, kept: &CachedAnswer) -> Duration {
        self.clock.monotonic().saturating_sub(kept.began)
    }

    fn to_cached(&self, mut answer: Answer, late_changes: u64, began: Duration) -> CachedAnswer {
        if let Err(error) = answer.data.write_ahead() {
            tracing::warn!(%error, "cannot serialize an answer for the cache");
        }
        let took = self.clock.monotonic().saturating_sub(began);
        let lives = lifetime(self.ttl, self.jitter, self.ids.next()).saturating_sub(took);
        CachedAnswer {
            bytes: bytes_of(&answer),
            late_changes,
            began,
            lives,
            answer,
            is_refreshing: AtomicBool::new(false),
        }
    }
}

/// Draws a TTL between `ttl - jitter` and `ttl + jitter`.
fn lifetime(ttl: Duration, jitter: Duration, number: u128) -> Duration {
    // Fibonacci hashing (Knuth, TAOCP 3, 6.4) spreads successive numbers evenly.
    let share = (number as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) as f64 / 2f64.powi(64);
    (ttl + jitter.mul_f64(2.0 * share)).saturating_sub(jitter)
}

/// Approximate memory that an answer takes, in bytes.
fn bytes_of(answer: &Answer) -> u32 {
    const ROW: usize = 160;
    const ENTRY: usize = 64;
    let values = |values: &std::collections::BTreeMap<String, Option<f64>>| {
        values.keys().map(|label| label.len() + ENTRY).sum::<usize>()
    };
    let rows = answer.data.iter().map(|row| {
        let group = row
            .group
            .iter()
            .flatten()
            .map(|(name, value)| name.len() + value.as_ref().map_or(0, String::len) + ENTRY);
        let compared = row
            .compare
            .as_ref()
            .map_or(0, |c| c.time.as_ref().map_or(0, String::len) + values(&c.values));
        ROW + row.time.as_ref().map_or(0, String::len)
            + values(&row.values)
            + group.sum::<usize>()
            + compared
    });
    const RECEIPT: usize = 1_024;
    u32::try_from(RECEIPT + answer.data.written_bytes() + rows.sum::<usize>()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests;
