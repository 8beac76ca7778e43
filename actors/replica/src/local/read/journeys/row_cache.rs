//! Caches the rows that shards have built from their raw events. The least recently used ones are
//! evicted. Remembers recent queries, so that their rows can be kept up to date.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use moka::policy::EvictionPolicy;
use moka::sync::Cache;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::query::journeys::{Pattern, ShardRowsQuery, StoredRuns, TheirRuns};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::DAY_MS;
use tallymesh_storage::journeys::KnownRows;
use tokio::sync::Mutex;

/// Rows that no query has used for this long are evicted.
const IDLE_MAX: Duration = Duration::from_secs(6 * 3_600);
/// Number of recent queries whose rows are kept up to date.
const RECENT_MAX: usize = 8;
/// Time range of the rows that are precomputed before any query arrives: seven whole days plus the
/// current day.
const EXPECTED_MS: i64 = 8 * DAY_MS;

/// Takes the place of the properties in the key for stored rows. No property has an empty name.
pub static STORED: [String; 1] = [String::new()];
/// The same for links from beyond a query's range, which must not push its rows out.
pub static LINKS: [String; 2] = [String::new(), String::new()];

/// The cache key: shard, tenant, and the properties that distinguish events.
type Key = (u16, String, Vec<String>);

/// The cached rows of one shard. They are locked while they are brought up to date.
pub struct CachedRows {
    pub rows: Arc<Mutex<KnownRows>>,
    /// Rows received from another node while it leads the shard.
    pub remote_runs: Arc<Mutex<TheirRuns>>,
    /// Stored rows that another node has sent. Only the entries for [`STORED`] and [`LINKS`] have
    /// any.
    pub stored_runs: Mutex<StoredRuns>,
    kib: AtomicU32,
}

/// A query that will probably be repeated.
#[derive(Clone, Debug)]
pub struct RecentQuery {
    pub asked: ShardRowsQuery,
    /// When the query was last run, in UTC milliseconds. `None` if it has not been run yet.
    pub asked_ms: Option<i64>,
}

impl RecentQuery {
    /// Returns the query that most users run first: all events of the last few days.
    fn expected(now_ms: i64) -> Self {
        let asked = ShardRowsQuery {
            tenant: Tenant::default().as_str().to_owned(),
            patterns: vec![Pattern { bit: 0, names: None, filters: Vec::new() }],
            from_ms: now_ms - EXPECTED_MS,
            to_ms: now_ms,
            ..ShardRowsQuery::default()
        };
        Self { asked, asked_ms: None }
    }

    fn needs_rows_of(&self, other: &ShardRowsQuery) -> bool {
        self.asked.tenant == other.tenant && self.asked.properties() == other.properties()
    }
}

pub struct RowCache {
    rows: Cache<Key, Arc<CachedRows>>,
    /// Recent queries, newest last.
    recent: parking_lot::Mutex<Vec<RecentQuery>>,
}

impl RowCache {
    pub fn new(bytes_max: u64) -> Self {
        let weigh = |_: &Key, cached: &Arc<CachedRows>| cached.kib.load(Ordering::Relaxed);
        let rows = Cache::builder()
            .max_capacity(bytes_max >> 10)
            .weigher(weigh)
            .eviction_policy(EvictionPolicy::lru())
            .time_to_idle(IDLE_MAX)
            .build();
        Self { rows, recent: Default::default() }
    }

    /// Returns the capacity of the cache, in bytes.
    pub fn bytes_max(&self) -> u64 {
        self.rows.policy().max_capacity().unwrap_or_default() << 10
    }

    /// Returns the memory used by all cached rows, in bytes.
    pub fn bytes(&self) -> u64 {
        self.rows.weighted_size() << 10
    }

    /// Returns the unused capacity of the cache, in bytes.
    pub fn free_bytes(&self) -> u64 {
        self.bytes_max().saturating_sub(self.bytes())
    }

    /// Whether the cache is so full that adding rows would soon evict others.
    pub fn is_crowded(&self) -> bool {
        self.free_bytes() <= self.bytes_max() / 4
    }

    /// Memory limit for one shard that another node leads, in bytes. Together, those shards may use
    /// half of the cache.
    pub fn remote_bytes_max(&self, shards: u16) -> u64 {
        self.bytes_max() / (2 * u64::from(shards.max(1)))
    }

    /// Remembers a query. It replaces an earlier one that needs the same rows.
    pub fn note(&self, asked: &ShardRowsQuery, now_ms: i64) {
        // The next query may be about other events.
        let patterns = asked.patterns.iter().map(|part| Pattern { names: None, ..part.clone() });
        let asked = ShardRowsQuery { patterns: patterns.collect(), known: None, ..asked.clone() };
        let mut recent = self.recent.lock();
        recent.retain(|question| !question.needs_rows_of(&asked));
        if recent.len() == RECENT_MAX {
            recent.remove(0);
        }
        recent.push(RecentQuery { asked, asked_ms: Some(now_ms) });
    }

    /// Returns the queries whose rows should be kept up to date.
    pub fn recent(&self, now_ms: i64) -> Vec<RecentQuery> {
        let mut recent = self.recent.lock();
        let is_recent = |asked_ms: i64| now_ms - asked_ms < IDLE_MAX.as_millis() as i64;
        recent.retain(|question| question.asked_ms.is_some_and(is_recent));
        let mut questions = recent.clone();
        drop(recent);
        for RecentQuery { asked, asked_ms } in &mut questions {
            // The time range of a query about the last few days advances with time; that of a query
            // about last year does not.
            if asked_ms.is_some_and(|asked_ms| asked.to_ms >= asked_ms - DAY_MS) {
                asked.to_ms = asked.to_ms.max(now_ms);
            }
        }
        let expected = RecentQuery::expected(now_ms);
        if !questions.iter().any(|question| question.needs_rows_of(&expected.asked)) {
            questions.push(expected);
        }
        questions
    }

    pub fn get(&self, shard: ShardId, tenant: &str, properties: &[String]) -> Arc<CachedRows> {
        let new = || {
            let rows = Arc::new(Mutex::new(KnownRows::new(tenant, properties)));
            Arc::new(CachedRows {
                rows,
                remote_runs: Arc::default(),
                stored_runs: Mutex::default(),
                kib: AtomicU32::new(1),
            })
        };
        self.rows.get_with((shard.0, tenant.to_owned(), properties.to_vec()), new)
    }

    /// Tells the cache that the size of an entry has changed, which may evict others.
    pub fn update_weight(
        &self,
        shard: ShardId,
        tenant: &str,
        properties: &[String],
        cached: &Arc<CachedRows>,
        bytes: usize,
    ) {
        let kib = u32::try_from(bytes >> 10).unwrap_or(u32::MAX).max(1);
        if cached.kib.swap(kib, Ordering::Relaxed) != kib {
            self.rows.insert((shard.0, tenant.to_owned(), properties.to_vec()), cached.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: i64 = 1_767_225_600_000;
    const HOUR_MS: i64 = DAY_MS / 24;

    fn funnel(event: &str, groups: &[&str], from_ms: i64, to_ms: i64) -> ShardRowsQuery {
        let names = Some([event.to_owned()].into());
        ShardRowsQuery {
            tenant: "default".to_owned(),
            patterns: vec![Pattern { bit: 0, names, filters: Vec::new() }],
            groups: groups.iter().map(|&name| name.to_owned()).collect(),
            from_ms,
            to_ms,
            ..ShardRowsQuery::default()
        }
    }

    #[test]
    fn rows_of_recent_questions_are_kept_up_to_date_and_those_of_the_first_one_before_it() {
        let cache = RowCache::new(1 << 20);
        let ranges = |now_ms: i64| -> Vec<(usize, i64, i64)> {
            let recent = cache.recent(now_ms);
            recent.iter().map(|q| (q.asked.groups.len(), q.asked.from_ms, q.asked.to_ms)).collect()
        };
        assert_eq!(ranges(NOW_MS), [(0, NOW_MS - EXPECTED_MS, NOW_MS)], "expected, not asked");

        let last_year = (NOW_MS - 400 * DAY_MS, NOW_MS - 390 * DAY_MS);
        cache.note(&funnel("view", &["properties.plan"], last_year.0, last_year.1), NOW_MS);
        cache.note(&funnel("view", &[], NOW_MS - DAY_MS, NOW_MS), NOW_MS);
        cache.note(&funnel("buy", &[], NOW_MS - 2 * DAY_MS, NOW_MS), NOW_MS);
        let later_ms = NOW_MS + HOUR_MS;
        let asked = [(1, last_year.0, last_year.1), (0, NOW_MS - 2 * DAY_MS, later_ms)];
        assert_eq!(ranges(later_ms), asked);
        assert!(
            cache
                .recent(later_ms)
                .iter()
                .all(|question| question.asked.patterns[0].names.is_none())
        );

        let next_day_ms = NOW_MS + DAY_MS;
        assert_eq!(ranges(next_day_ms), [(0, next_day_ms - EXPECTED_MS, next_day_ms)]);
    }
}
