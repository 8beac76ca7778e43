//! Caches user profiles on this node, so that ingest need not ask a profile's shard for every
//! event.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use moka::sync::Cache;
use parking_lot::Mutex;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::profile::Profile;
use tallymesh_protocol::tenant::Tenant;
use tokio::time::Instant;

/// Maximum size of the cache in bytes, and how long an entry lives in case its invalidation message
/// is lost.
const CACHE_BYTES_MAX: u64 = 64 << 20;
const TIME_TO_LIVE: Duration = Duration::from_secs(60);
/// Memory overhead of an entry, excluding the profile itself.
const OVERHEAD_BYTES: usize = 160;
/// How long events wait for a profile: long enough to elect a new leader.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// Interval for probing a shard that did not answer in time. Each probe is one short request; no
/// other request waits for that shard.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Clone)]
struct Cached {
    /// When the profile was current, on the monotonic clock.
    since: Duration,
    profile: Option<Profile>,
}

/// Cached profiles, and the shards that did not answer.
pub struct ProfileCache {
    by_person: Cache<(Tenant, u64), Cached>,
    /// Incremented whenever a profile changes, to detect responses that may be outdated because
    /// they were requested before the change.
    changes: AtomicU64,
    /// Shards that did not answer, and when to probe them again.
    unresponsive: Mutex<BTreeMap<ShardId, Instant>>,
}

impl Default for ProfileCache {
    fn default() -> Self {
        let weight = |_: &(Tenant, u64), known: &Cached| {
            (OVERHEAD_BYTES + known.profile.as_ref().map_or(0, |profile| profile.bytes().len()))
                .try_into()
                .unwrap_or(u32::MAX)
        };
        let by_person = Cache::builder().max_capacity(CACHE_BYTES_MAX).weigher(weight).build();
        Self { by_person, changes: AtomicU64::new(0), unresponsive: Mutex::default() }
    }
}

impl ProfileCache {
    /// Returns a number that changes with every invalidation. A response requested at an earlier
    /// version is not cached.
    pub fn version(&self) -> u64 {
        self.changes.load(Ordering::SeqCst)
    }

    /// Caches a shard's response. `since` is when the profile was current, by the monotonic clock;
    /// `asked_at` is the [`Self::version`] at which it was requested.
    pub fn remember(
        &self,
        key: (Tenant, u64),
        profile: Option<Profile>,
        since: Duration,
        asked_at: u64,
    ) {
        self.by_person.insert(key.clone(), Cached { since, profile });
        if self.changes.load(Ordering::SeqCst) != asked_at {
            self.by_person.invalidate(&key);
        }
    }

    /// Drops profiles that have changed.
    pub fn forget(&self, tenant: &Tenant, people: &[u64]) {
        self.changes.fetch_add(1, Ordering::SeqCst);
        people.iter().for_each(|person| self.by_person.invalidate(&(tenant.clone(), *person)));
    }

    /// How long to wait for a shard's answer.
    pub fn wait_limit(&self, shard: ShardId) -> Duration {
        let mut unresponsive = self.unresponsive.lock();
        let Some(probe_at) = unresponsive.get_mut(&shard) else { return WAIT_MAX };
        let now = Instant::now();
        if now < *probe_at {
            return Duration::ZERO;
        }
        *probe_at = now + PROBE_INTERVAL;
        PROBE_TIMEOUT
    }

    /// Records whether a shard answered.
    pub fn record_answer(&self, shard: ShardId, has_answered: bool) {
        let mut unresponsive = self.unresponsive.lock();
        if has_answered {
            unresponsive.remove(&shard);
        } else {
            unresponsive.insert(shard, Instant::now() + PROBE_INTERVAL);
        }
    }

    /// The cached profile if it is recent; `None` if the shard has to be asked.
    pub fn get_fresh(
        &self,
        tenant: &Tenant,
        person: u64,
        now: Duration,
    ) -> Option<Option<Profile>> {
        let known = self.by_person.get(&(tenant.clone(), person))?;
        (now.saturating_sub(known.since) < TIME_TO_LIVE).then_some(known.profile)
    }

    /// Returns the last known profile, no matter how old it is.
    pub fn get_any(&self, tenant: &Tenant, person: u64) -> Option<Option<Profile>> {
        self.by_person.get(&(tenant.clone(), person)).map(|known| known.profile)
    }
}
