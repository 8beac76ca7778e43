//! Limits how many queries run and how many wait. Waiting tenants take turns.

use std::sync::Arc;
use std::time::Duration;

use tallymesh_actors::admission::tenant_queues::{TenantQueues, Waiter};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::tenant::Tenant;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const RETRY_AFTER_MS: u64 = 1_000;

/// The slots for running queries and the queue for them. Cheap to clone.
#[derive(Clone)]
pub struct Gate {
    running: Arc<Semaphore>,
    lines: TenantQueues,
    concurrency: usize,
    waiters_max: usize,
}

/// Permission to run a query. Released when the answer is complete or the client disconnects.
#[derive(Debug)]
pub struct QueryPermit {
    _place: OwnedSemaphorePermit,
}

impl Gate {
    pub fn new(concurrency: usize, waiters_max: usize) -> Self {
        let running = Arc::new(Semaphore::new(concurrency.min(Semaphore::MAX_PERMITS)));
        Self { running, lines: TenantQueues::new(waiters_max), concurrency, waiters_max }
    }

    /// Takes a slot, or joins the queue for one. If the queue is full, the query is refused at
    /// once.
    ///
    /// # Errors
    /// 429 if too many queries of the tenant are waiting.
    pub fn enter(&self, tenant: &Tenant) -> Result<Reservation, Problem> {
        if let Ok(place) = self.running.clone().try_acquire_owned() {
            return Ok(Reservation::Ready(QueryPermit { _place: place }));
        }
        match self.lines.enter(tenant) {
            Some(waits) => Ok(Reservation::Queued(self.clone(), waits)),
            None => Err(busy(
                format!("{} queries run and {} wait", self.concurrency, self.waiters_max),
                self.waiters_max,
            )),
        }
    }
}

/// A slot, or a position in the queue.
pub enum Reservation {
    Ready(QueryPermit),
    Queued(Gate, Waiter),
}

impl Reservation {
    /// Waits up to `patience` for a slot.
    ///
    /// # Errors
    /// 429 if no slot became free in time.
    pub async fn wait(self, patience: Duration) -> Result<QueryPermit, Problem> {
        let (gate, waits) = match self {
            Self::Ready(admitted) => return Ok(admitted),
            Self::Queued(gate, waits) => (gate, waits),
        };
        let in_turn = async {
            let _turn = waits.turn().await;
            gate.running.clone().acquire_owned().await
        };
        match tokio::time::timeout(patience, in_turn).await {
            Ok(Ok(place)) => Ok(QueryPermit { _place: place }),
            Ok(Err(_)) => {
                Err(Problem::new(ErrorCode::ShuttingDown, "this node accepts no more queries")
                    .retry_after_ms(RETRY_AFTER_MS))
            }
            Err(_) => Err(busy(
                format!(
                    "none of {} slots became free within {} ms",
                    gate.concurrency,
                    patience.as_millis()
                ),
                gate.concurrency,
            )),
        }
    }
}

fn busy(detail: String, limit: usize) -> Problem {
    Problem::new(ErrorCode::Overloaded, detail).limit(limit as u64).retry_after_ms(RETRY_AFTER_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn queries_beyond_the_slots_and_the_queue_are_refused() {
        let gate = Gate::new(1, 1);
        let first =
            gate.enter(&Tenant::default()).expect("free").wait(Duration::ZERO).await.expect("now");
        let waiting = gate.enter(&Tenant::default()).expect("a place to wait");
        let refused = gate.enter(&Tenant::default()).err().expect("no place to wait");
        assert_eq!((refused.status, refused.retry_after_ms), (429, Some(RETRY_AFTER_MS)));
        drop(first);
        assert_eq!(waiting.wait(Duration::from_secs(5)).await.map(drop), Ok(()));
        assert_eq!(gate.running.available_permits(), 1, "every place is given back");
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_a_slot_times_out() {
        let gate = Gate::new(1, 1);
        let _held = gate.enter(&Tenant::default()).expect("free");
        let waited = gate
            .enter(&Tenant::default())
            .expect("a place to wait")
            .wait(Duration::from_millis(50))
            .await;
        assert_eq!(waited.expect_err("still held").code, ErrorCode::Overloaded);
    }
}
