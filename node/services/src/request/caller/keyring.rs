//! This node's copy of all API keys. Checking a key takes one lookup and one comparison; its digest
//! is only computed the first time.
//!
//! [`Keyring::follow`] applies every change. A revoked key is refused at once, and its open streams
//! end.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tallymesh_actors::ShardRouter;
use tallymesh_cluster::meta::keys::text::{KeyDigest, id_of, is_whole};
use tallymesh_cluster::meta::keys::{KeyRecord, Keys};
use tallymesh_protocol::access::{Narrowing, Scope, Scopes};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::event::{Event, RejectCode, Rejection};
use tallymesh_protocol::filter::Filter;
use tallymesh_protocol::query::request::MetricQuery;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::weight::Weight;
use tallymesh_storage::clock::Clock;
use tallymesh_supervision::Context;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::dashboard_scope::DashboardScope;
use super::signed_token;
use crate::request::clients::Bucket;

/// Ids of the configured key and of the node's own key.
pub const CONFIGURED: &str = "auth.admin_key";
const OWN: &str = "own";
/// Resolution of a key's last-used time, in milliseconds. Anything finer would write to shared
/// memory on every request.
const USE_STEP_MS: i64 = 60_000;
const UNKNOWN: &str = "this key is not known, or was revoked";
/// Maximum interval between checks for expired keys.
const LOOK_AGAIN_AFTER: Duration = Duration::from_secs(3_600);

/// A valid key, with what it allows.
pub struct Grant {
    id: String,
    record: KeyRecord,
    filters: Vec<Filter>,
    shown: Option<DashboardScope>,
    /// The key itself. Set once its digest has been verified.
    seen: OnceLock<Box<str>>,
    rate: Option<Mutex<Bucket>>,
    /// Last use, UTC milliseconds; 0 for never.
    used_ms: AtomicI64,
    ended: CancellationToken,
    /// When a signed token expires. The keyring ends the streams of expired keys, but does not
    /// track tokens.
    ends_at: Option<Instant>,
}

impl Grant {
    fn new(id: String, record: KeyRecord, router: &ShardRouter) -> Self {
        // Invalid filters were refused when the key was created.
        let filters =
            record.narrowing.filter.iter().filter_map(|text| Filter::parse(text).ok()).collect();
        let rate = record.narrowing.rate.map(|per_s| Mutex::new(Bucket::new(u64::from(per_s))));
        Self {
            shown: DashboardScope::new(router, &record),
            id,
            record,
            filters,
            seen: OnceLock::new(),
            rate,
            used_ms: AtomicI64::new(0),
            ended: CancellationToken::new(),
            ends_at: None,
        }
    }

    /// Returns a copy for evaluating a panel's PromQL expression. The queries that the expression
    /// generates match no panel, so the copy only checks the key's filters and metrics.
    pub fn of_expression(&self) -> Self {
        Self {
            id: self.id.clone(),
            record: self.record.clone(),
            filters: self.filters.clone(),
            shown: None,
            seen: OnceLock::new(),
            rate: None,
            used_ms: AtomicI64::new(0),
            ended: self.ended.clone(),
            ends_at: self.ends_at,
        }
    }

    pub fn id(&self) -> &str {
        &self.id
    }

    pub fn record(&self) -> &KeyRecord {
        &self.record
    }

    /// The dashboards that the key gives access to, if it belongs to a shared dashboard link.
    pub fn shown(&self) -> Option<&DashboardScope> {
        self.shown.as_ref()
    }

    /// When this node last received a request with this key, UTC milliseconds. `None` if it has not
    /// since its start.
    pub fn used_ms(&self) -> Option<i64> {
        Some(self.used_ms.load(Ordering::Relaxed)).filter(|ms| *ms > 0)
    }

    pub(super) async fn ended(&self) {
        match self.ends_at {
            None => self.ended.cancelled().await,
            Some(at) => drop(tokio::time::timeout_at(at, self.ended.cancelled()).await),
        }
    }

    fn is(&self, text: &str) -> bool {
        if let Some(seen) = self.seen.get()
            && is_same(seen.as_bytes(), text.as_bytes())
        {
            return true;
        }
        let is_it = KeyDigest::of(text) == self.record.digest;
        if is_it {
            // Another thread may have set it.
            let _ = self.seen.set(text.into());
        }
        is_it
    }

    /// Records a request. If the key exceeds its rate, the error is the time to wait.
    fn used(&self, now_ms: i64, now: Duration) -> Result<(), Duration> {
        if now_ms - self.used_ms.load(Ordering::Relaxed) >= USE_STEP_MS {
            self.used_ms.store(now_ms, Ordering::Relaxed);
        }
        self.rate.as_ref().map_or(Ok(()), |rate| rate.lock().spend(now, 1))
    }

    /// Whether [`Self::refuses`] can refuse any event.
    pub fn may_refuse_events(&self) -> bool {
        let Narrowing { events, origins, .. } = &self.record.narrowing;
        !(events.is_empty() && origins.is_empty())
    }

    /// Returns the reason why the key may not send this event, if there is one. Keys of web pages
    /// are public, so they must not set weights, with which a single event could count as a
    /// million.
    pub fn refuses(&self, event: &Event<'_>) -> Option<Rejection> {
        let Narrowing { events, origins, .. } = &self.record.narrowing;
        if !events.is_empty() && !events.iter().any(|name| *name == event.name) {
            let detail = format!("the key may send {}, and no other events", events.join(", "));
            return Some(Rejection::new(RejectCode::NotAllowed, Some("event"), detail));
        }
        let is_weighted = !origins.is_empty() && event.weight != Weight::default();
        is_weighted.then(|| {
            Rejection::new(
                RejectCode::NotAllowed,
                Some("weight"),
                "a key of web pages sends no weights",
            )
        })
    }

    pub(super) fn may_ask_for(&self, metric: &str) -> Result<(), Problem> {
        let metrics = &self.record.narrowing.metrics;
        if metrics.is_empty() || metrics.iter().any(|named| named == metric) {
            return Ok(());
        }
        let detail = format!("this key may ask for {}, not for `{metric}`", metrics.join(", "));
        Err(Problem::new(ErrorCode::Forbidden, detail).field("metric"))
    }

    pub(super) fn narrowed(&self, mut query: MetricQuery) -> Result<MetricQuery, Problem> {
        query.metrics().try_for_each(|metric| self.may_ask_for(metric))?;
        for filter in &self.filters {
            if !query.filters.contains(filter) {
                query.filters.push(filter.clone());
            }
        }
        if let Some(shown) = self.shown.as_ref().filter(|shown| !shown.asks(&query, &self.filters))
        {
            let detail = format!(
                "this key shows {}, and may ask what the panels ask",
                shown.names.join(", ")
            );
            return Err(Problem::new(ErrorCode::Forbidden, detail));
        }
        Ok(query)
    }
}

/// Compares in constant time.
fn is_same(known: &[u8], given: &[u8]) -> bool {
    known.len() == given.len()
        && known.iter().zip(given).fold(0, |differ, (a, b)| differ | (a ^ b)) == 0
}

#[derive(Default)]
struct Ring {
    keys: Keys,
    grants: HashMap<String, Arc<Grant>>,
}

pub struct Keyring {
    router: ShardRouter,
    clock: Arc<dyn Clock>,
    /// The key from the node's configuration. It works before any other exists, and if all others
    /// are lost.
    configured: Option<Arc<Grant>>,
    /// See [`crate::config::Auth::own_key`].
    own: Option<Arc<Grant>>,
    ring: RwLock<Ring>,
    /// Whether any key exists, so that every request needs one.
    asks: AtomicBool,
}

impl Keyring {
    /// Creates a keyring. `configured` and `own` are keys with all permissions; either may be
    /// empty.
    pub fn new(router: ShardRouter, clock: Arc<dyn Clock>, configured: &str, own: &str) -> Self {
        let grant = |id: &str, name: &str, key: &str| {
            let record = KeyRecord {
                name: name.to_owned(),
                tenant: Tenant::default(),
                scopes: Scopes::of(&[Scope::Admin]),
                narrowing: Narrowing::default(),
                digest: KeyDigest::of(key),
                created_ms: 0,
                expires_ms: None,
                replaced: None,
                public_key: None,
            };
            (!key.is_empty()).then(|| Arc::new(Grant::new(id.to_owned(), record, &router)))
        };
        let configured = grant(CONFIGURED, "from the node's configuration", configured);
        let own = grant(OWN, "the node's own process", own);
        let this = Self {
            asks: AtomicBool::new(configured.is_some()),
            router,
            clock,
            configured,
            own,
            ring: RwLock::default(),
        };
        this.refresh();
        this
    }

    /// Whether every request needs a key.
    pub fn asks(&self) -> bool {
        self.asks.load(Ordering::Relaxed)
    }

    pub fn is_configured(&self) -> bool {
        self.configured.is_some()
    }

    pub fn get(&self, id: &str) -> Option<Arc<Grant>> {
        self.ring.read().grants.get(id).cloned()
    }

    /// Looks up a key, or verifies a signed token.
    ///
    /// # Errors
    /// 401 for an invalid key, 403 if it is not for this origin, 429 if it exceeds its rate.
    pub fn grant(&self, text: &str, origin: Option<&str>) -> Result<Arc<Grant>, Problem> {
        if let Some(grant) = self.find(text) {
            return self.admit(&grant, origin).map(|()| grant);
        }
        // The key may have been created a moment ago.
        self.refresh();
        if let Some(grant) = self.find(text) {
            return self.admit(&grant, origin).map(|()| grant);
        }
        if signed_token::is_token(text) {
            return self.of_token(text, origin);
        }
        let is_cut = text.starts_with("tm_") && !is_whole(text);
        let why = if is_cut {
            "this is not a valid key: a character is missing or wrong"
        } else {
            UNKNOWN
        };
        Err(Problem::new(ErrorCode::Unauthorized, why))
    }

    /// Whether a key that was accepted earlier still would be. One that was only rotated is.
    pub fn still_accepts(&self, grant: &Grant) -> bool {
        let now_ms = self.clock.wall_ms();
        let is_good = |grant: &Grant| grant.record.is_good(now_ms);
        is_good(grant)
            && (!grant.ended.is_cancelled() || self.get(&grant.id).is_some_and(|new| is_good(&new)))
    }

    fn admit(&self, grant: &Grant, origin: Option<&str>) -> Result<(), Problem> {
        let now_ms = self.clock.wall_ms();
        if !grant.record.is_good(now_ms) {
            return Err(Problem::new(
                ErrorCode::Unauthorized,
                "this key has expired: ask an admin for another one",
            ));
        }
        // This comes before the rate, which other pages must not use up.
        let narrowing = &grant.record.narrowing;
        if !narrowing.lets(origin) {
            let page = origin.map_or("programs without an `Origin`".to_owned(), |origin| {
                format!("pages of {origin}")
            });
            let detail = format!(
                "this key is for pages of {}, not for {page}",
                narrowing.origins.join(", ")
            );
            return Err(Problem::new(ErrorCode::Forbidden, detail).field("Origin"));
        }
        grant.used(now_ms, self.clock.monotonic()).map_err(|wait| {
            let limit = grant.record.narrowing.rate.unwrap_or_default();
            let detail = format!("this key is limited to {limit} requests a second");
            Problem::new(ErrorCode::RateLimited, detail)
                .limit(u64::from(limit))
                .retry_after_ms((wait.as_millis() as u64).max(1))
        })
    }

    /// Verifies a signed token. All tokens of a key share its rate limit, and are revoked with it.
    fn of_token(&self, text: &str, origin: Option<&str>) -> Result<Arc<Grant>, Problem> {
        let id = signed_token::key_id(text)?;
        let key = self.get(&id).ok_or_else(|| Problem::new(ErrorCode::Unauthorized, UNKNOWN))?;
        let now_ms = self.clock.wall_ms();
        let record = signed_token::record(&key.record, text, now_ms)?;
        self.admit(&key, origin)?;
        let ends_at = record
            .expires_ms
            .and_then(|ends_ms| u64::try_from(ends_ms - now_ms).ok())
            .map(|left_ms| Instant::now() + Duration::from_millis(left_ms));
        Ok(Arc::new(Grant {
            ended: key.ended.child_token(),
            ends_at,
            rate: None,
            ..Grant::new(id, record, &self.router)
        }))
    }

    fn find(&self, text: &str) -> Option<Arc<Grant>> {
        let known = id_of(text).and_then(|id| self.get(id));
        [known.as_ref(), self.configured.as_ref(), self.own.as_ref()]
            .into_iter()
            .flatten()
            .find(|grant| grant.is(text))
            .cloned()
    }

    /// Whether [`Self::catch_up`] may lift a refusal. Rate limits are enforced at once, because
    /// an overloaded node must not hold on to the requests that it sheds.
    pub fn may_be_outdated(&self, refusal: &Problem) -> bool {
        refusal.code != ErrorCode::RateLimited && !self.router.has_current_metadata()
    }

    /// Whether the cluster may have got its first keys without this node's knowledge.
    pub(super) fn may_have_missed_the_first(&self) -> bool {
        !self.asks() && !self.router.has_current_metadata()
    }

    /// Waits briefly until this node has the cluster's current metadata, and applies its keys.
    pub async fn catch_up(&self) {
        self.router.await_current_metadata().await;
        self.refresh();
    }

    /// Applies the keys that the cluster has agreed on.
    pub fn refresh(&self) {
        let newest = || self.router.agreed().state().keys.clone();
        if Arc::ptr_eq(&self.ring.read().keys, &newest()) {
            return;
        }
        let mut ring = self.ring.write();
        // Read again under the lock: otherwise an older set, with a revoked key, could replace a
        // newer one.
        let newest = newest();
        let mut before = std::mem::take(&mut ring.grants);
        for (id, record) in newest.iter() {
            let grant = match before.remove(id) {
                // An unchanged key keeps its open streams and the state of its rate limit.
                Some(grant) if grant.record == *record => grant,
                changed => {
                    if let Some(changed) = changed {
                        changed.ended.cancel();
                    }
                    Arc::new(Grant::new(id.clone(), record.clone(), &self.router))
                }
            };
            ring.grants.insert(id.clone(), grant);
        }
        before.values().for_each(|revoked| revoked.ended.cancel());
        ring.keys = newest;
        self.asks.store(self.configured.is_some() || !ring.grants.is_empty(), Ordering::Relaxed);
    }

    /// Ends the streams of expired keys. Returns the time until the next one expires.
    fn end_expired(&self) -> Option<Duration> {
        let now_ms = self.clock.wall_ms();
        let ring = self.ring.read();
        let left = ring.grants.values().filter_map(|grant| {
            let left_ms = grant.record.expires_ms?.saturating_sub(now_ms);
            if left_ms <= 0 {
                grant.ended.cancel();
            }
            u64::try_from(left_ms).ok().filter(|ms| *ms > 0).map(Duration::from_millis)
        });
        left.min()
    }

    /// Ends the streams of links whose dashboards have changed, because their queries were checked
    /// against the old panels. Clients connect again, and are checked against the new ones.
    fn renew_links(&self) {
        for (id, grant) in &mut self.ring.write().grants {
            if grant.shown.as_ref().is_some_and(DashboardScope::has_changed) {
                let used_ms = AtomicI64::new(grant.used_ms.load(Ordering::Relaxed));
                let new = Grant::new(id.clone(), grant.record.clone(), &self.router);
                std::mem::replace(grant, Arc::new(Grant { used_ms, ..new })).ended.cancel();
            }
        }
    }

    /// Applies changes of keys until the node stops.
    pub async fn follow(self: Arc<Self>, mut context: Context) {
        let mut changes = self.router.agreed_changes();
        loop {
            changes.mark_unchanged();
            self.refresh();
            self.renew_links();
            let next = self.end_expired().unwrap_or(LOOK_AGAIN_AFTER).min(LOOK_AGAIN_AFTER);
            match context.wait(tokio::time::timeout(next, changes.changed())).await {
                Some(Ok(Ok(())) | Err(_)) => {}
                // The node is shutting down.
                Some(Ok(Err(_))) | None => return,
            }
        }
    }
}
