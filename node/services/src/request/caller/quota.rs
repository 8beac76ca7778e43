//! Enforces the quotas of tenants: events per second, counted over all nodes, and concurrent
//! queries, counted on this node.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use dashmap::DashMap;
use parking_lot::Mutex;
use tallymesh_actors::{Agreed, ShardRouter};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_storage::clock::Clock;

use crate::limits::{RETRY_AFTER_MS, TENANT_BURST_S};
use crate::node::metrics::Counter;
use crate::request::clients::{Bucket, Clients};

/// The limits of clients and tenants, which every request has to pass.
#[derive(Clone)]
pub struct Gates {
    pub clients: Arc<Clients>,
    pub quotas: Arc<Quotas>,
}

/// Usage of all tenants that have quotas.
pub struct Quotas {
    router: ShardRouter,
    clock: Arc<dyn Clock>,
    table: DashMap<Tenant, Arc<Quota>>,
    pub refused_requests: Counter,
    pub refused_queries: Counter,
}

#[derive(Default)]
struct Quota {
    events: Mutex<Option<EventQuota>>,
    queries: AtomicU32,
}

struct EventQuota {
    per_s: u64,
    bucket: Bucket,
    /// How many events on other nodes have been charged to the bucket so far.
    elsewhere: u64,
}

/// Permission to run a query within the tenant's quota. Released on drop.
pub struct TenantQueryPermit(Arc<Quota>);

impl Drop for TenantQueryPermit {
    fn drop(&mut self) {
        self.0.queries.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Quotas {
    pub fn new(router: ShardRouter, clock: Arc<dyn Clock>) -> Self {
        Self {
            router,
            clock,
            table: DashMap::new(),
            refused_requests: Counter::default(),
            refused_queries: Counter::default(),
        }
    }

    fn of(&self, tenant: &Tenant) -> Arc<Quota> {
        match self.table.get(tenant) {
            Some(quota) => quota.clone(),
            // The table cannot grow beyond the number of tenants.
            None => self.table.entry(tenant.clone()).or_default().clone(),
        }
    }

    /// Admits a request with events. Their number is not known yet, so they are charged afterwards,
    /// which affects the requests that follow.
    ///
    /// # Errors
    /// 429 with the limit, and how to raise it.
    pub fn admit_events(&self, agreed: &Agreed, tenant: &Tenant) -> Result<(), Problem> {
        let Some(per_s) = agreed.limits_of(tenant).events_per_s else { return Ok(()) };
        self.with_events(tenant, per_s, |bucket, now| bucket.spend(now, 0)).map_err(|wait| {
            self.refused_requests.add(1);
            let detail = format!(
                "the tenant `{tenant}` sends over {per_s} events a second, which is its limit: \
                 `tallymesh tenants limits {tenant}` changes it"
            );
            Problem::new(ErrorCode::RateLimited, detail)
                .limit(per_s)
                .retry_after_ms((wait.as_millis() as u64).max(1))
        })
    }

    /// Charges the events of an admitted request to the tenant's quota.
    pub fn charge_events(&self, agreed: &Agreed, tenant: &Tenant, events: u64) {
        let Some(per_s) = agreed.limits_of(tenant).events_per_s else { return };
        self.with_events(tenant, per_s, |bucket, now| bucket.charge(now, events));
        self.router.record_ingested(tenant, events);
    }

    fn with_events<T>(
        &self,
        tenant: &Tenant,
        per_s: u64,
        act: impl FnOnce(&mut Bucket, std::time::Duration) -> T,
    ) -> T {
        let (now, elsewhere) = (self.clock.monotonic(), self.router.ingested_elsewhere(tenant));
        let quota = self.of(tenant);
        let mut events = quota.events.lock();
        // After a change of the quota, the bucket starts full.
        let events = match &mut *events {
            Some(events) if events.per_s == per_s => events,
            other => other.insert(EventQuota {
                per_s,
                bucket: Bucket::lasting(per_s, TENANT_BURST_S),
                elsewhere,
            }),
        };
        events.bucket.charge(now, elsewhere.saturating_sub(events.elsewhere));
        events.elsewhere = elsewhere;
        act(&mut events.bucket, now)
    }

    /// Admits a query. `None` if the tenant has no limit.
    ///
    /// # Errors
    /// 429 with the limit.
    pub fn admit_query(&self, tenant: &Tenant) -> Result<Option<TenantQueryPermit>, Problem> {
        let Some(max) = self.router.agreed().limits_of(tenant).queries_max else { return Ok(None) };
        let quota = self.of(tenant);
        let taken = quota
            .queries
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |n| (n < max).then_some(n + 1));
        if taken.is_ok() {
            return Ok(Some(TenantQueryPermit(quota)));
        }
        self.refused_queries.add(1);
        let detail = format!(
            "{max} queries of the tenant `{tenant}` run already, which is its limit: `tallymesh \
             tenants limits {tenant}` changes it"
        );
        Err(Problem::new(ErrorCode::RateLimited, detail)
            .limit(u64::from(max))
            .retry_after_ms(RETRY_AFTER_MS))
    }
}
