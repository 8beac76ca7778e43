//! Fair queueing of tenants for a resource that is granted in order of arrival, such as a
//! semaphore. Only one request of each tenant waits for the resource itself, so tenants take turns
//! however many requests they have. The other requests of a tenant wait behind it, in a bounded
//! queue of their own.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tallymesh_protocol::tenant::Tenant;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Handle to the queues. Clones share them.
#[derive(Clone, Debug)]
pub struct TenantQueues {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    /// One queue for each tenant with a waiting request.
    queues: Mutex<HashMap<Tenant, Arc<Queue>>>,
    waiting: AtomicUsize,
    /// Maximum number of waiting requests per tenant.
    waiters_max: usize,
}

#[derive(Debug)]
struct Queue {
    /// A semaphore with one permit. The request that holds it may wait for the resource.
    turn: Semaphore,
    waiting: AtomicUsize,
}

/// A waiting request. It leaves the queue when it is dropped, for example because the client has
/// gone.
#[derive(Debug)]
pub struct Waiter {
    shared: Arc<Shared>,
    tenant: Tenant,
    queue: Arc<Queue>,
}

impl TenantQueues {
    /// Creates the queues. `waiters_max` is the maximum number of waiting requests per tenant.
    pub fn new(waiters_max: usize) -> Self {
        Self {
            shared: Arc::new(Shared {
                queues: Mutex::default(),
                waiting: AtomicUsize::new(0),
                waiters_max,
            }),
        }
    }

    /// Number of waiting requests of all tenants.
    pub fn waiting(&self) -> usize {
        self.shared.waiting.load(Ordering::Relaxed)
    }

    /// Joins the tenant's queue. `None` if it is full.
    pub fn enter(&self, tenant: &Tenant) -> Option<Waiter> {
        let shared = &self.shared;
        let mut queues = shared.queues.lock();
        let queue = match queues.get(tenant) {
            Some(queue) if queue.waiting.load(Ordering::Relaxed) >= shared.waiters_max => {
                return None;
            }
            Some(queue) => queue.clone(),
            None if shared.waiters_max == 0 => return None,
            None => {
                let queue =
                    Arc::new(Queue { turn: Semaphore::new(1), waiting: AtomicUsize::new(0) });
                queues.insert(tenant.clone(), queue.clone());
                queue
            }
        };
        queue.waiting.fetch_add(1, Ordering::Relaxed);
        shared.waiting.fetch_add(1, Ordering::Relaxed);
        Some(Waiter { shared: shared.clone(), tenant: tenant.clone(), queue })
    }
}

impl Waiter {
    /// Waits until this request is first in its tenant's queue. The request may wait for the
    /// resource while it holds the returned permit.
    pub async fn turn(&self) -> Option<SemaphorePermit<'_>> {
        // The semaphore is never closed.
        self.queue.turn.acquire().await.ok()
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        let mut queues = self.shared.queues.lock();
        self.shared.waiting.fetch_sub(1, Ordering::Relaxed);
        if self.queue.waiting.fetch_sub(1, Ordering::Relaxed) == 1 {
            queues.remove(&self.tenant);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn tenants_take_turns_however_many_requests_they_have() {
        let (queues, served) = (TenantQueues::new(100), Arc::new(Semaphore::new(0)));
        let (told, mut order) = tokio::sync::mpsc::unbounded_channel();
        let wait = |tenant: &'static str| {
            let (waiter, served, told) = (
                queues.enter(&Tenant::new(tenant)).expect("a place"),
                served.clone(),
                told.clone(),
            );
            tokio::spawn(async move {
                let _turn = waiter.turn().await;
                served.acquire().await.expect("open").forget();
                told.send(tenant).expect("somebody listens");
            })
        };
        let all: Vec<_> =
            std::iter::repeat_n("busy", 9).chain(["quiet", "quiet"]).map(wait).collect();
        tokio::task::yield_now().await;
        assert_eq!(queues.waiting(), 11);
        let mut got = Vec::new();
        for _ in 0..11 {
            served.add_permits(1);
            got.push(order.recv().await.expect("served"));
        }
        assert_eq!(got[..5], ["busy", "quiet", "busy", "quiet", "busy"], "{got:?}");
        for one in all {
            one.await.expect("no panic");
        }
        assert_eq!((queues.waiting(), queues.shared.queues.lock().len()), (0, 0));
    }

    #[test]
    fn full_queue_only_affects_its_tenant() {
        let queues = TenantQueues::new(1);
        let first = queues.enter(&Tenant::new("a")).expect("a place");
        assert!(
            queues.enter(&Tenant::new("a")).is_none() && queues.enter(&Tenant::new("b")).is_some()
        );
        drop(first);
        assert!(
            queues.enter(&Tenant::new("a")).is_some()
                && TenantQueues::new(0).enter(&Tenant::new("a")).is_none()
        );
    }
}
