//! Lets the large bodies of a tenant be parsed one after the other, a few at a time.
//!
//! If all of them advanced chunk by chunk in rotation, they would also end together: the disk would
//! have nothing to do while they are parsed, and the cores little while they are written. And the
//! columns of all of them would be in memory at once, where those of a few fit into the CPU cache.
//!
//! A turn is only held while there is something to parse. A body that has to wait, for its sender
//! or for memory, gives its turn to the next one.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Weak};

use futures::future::poll_immediate;
use parking_lot::Mutex;
use tallymesh_protocol::tenant::Tenant;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// This much of a body is parsed without a turn, so that small requests never queue. In bytes.
const FREE_BYTES: usize = 256 << 10;
/// After this many bytes a body queues again, so that a huge one does not hold up the others.
const TURN_BYTES_MAX: usize = 4 << 20;
/// Every chunk uses up at least this much of a turn, because tiny ones take time, too. In bytes.
const CHUNK_BYTES_MIN: usize = 16 << 10;
/// How often a body with a turn yields before it counts as waiting. Its connection only reads the
/// next chunk while it yields.
const YIELDS_MAX: usize = 2;

/// The queues of all tenants. Each has its own, so that none waits for the bodies of another.
pub struct Turns {
    at_once: usize,
    queues: Mutex<BTreeMap<Tenant, Weak<Semaphore>>>,
}

impl Turns {
    /// Each tenant gets `at_once` turns.
    pub fn new(at_once: usize) -> Self {
        Self { at_once, queues: Mutex::default() }
    }

    /// Begins a body, which has no turn yet.
    pub fn begin(&self, tenant: Tenant) -> Turn<'_> {
        Turn { turns: self, tenant, bytes: 0, held: None, used_bytes: 0 }
    }

    /// A queue exists for as long as a body has a turn in it or waits for one.
    fn queue_of(&self, tenant: &Tenant) -> Arc<Semaphore> {
        let mut queues = self.queues.lock();
        queues.get(tenant).and_then(Weak::upgrade).unwrap_or_else(|| {
            queues.retain(|_, queue| queue.strong_count() > 0);
            let queue = Arc::new(Semaphore::new(self.at_once));
            queues.insert(tenant.clone(), Arc::downgrade(&queue));
            queue
        })
    }
}

/// The place of one body among the others. Dropping it ends its turn.
pub struct Turn<'a> {
    turns: &'a Turns,
    tenant: Tenant,
    /// Size of the body so far.
    bytes: usize,
    held: Option<OwnedSemaphorePermit>,
    /// How much of the current turn is used up.
    used_bytes: usize,
}

impl Turn<'_> {
    /// Returns when a chunk of this size may be parsed, and says whether it had to wait. Those who
    /// wait hold admission permits, so their number is bounded.
    pub async fn take(&mut self, chunk_bytes: usize) -> bool {
        let is_free = self.bytes < FREE_BYTES;
        self.bytes += chunk_bytes;
        if is_free {
            return false;
        }
        let mut has_waited = false;
        if self.held.is_none() || self.used_bytes >= TURN_BYTES_MAX {
            (self.held, self.used_bytes) = (None, 0);
            let queue = self.turns.queue_of(&self.tenant);
            self.held = queue.clone().try_acquire_owned().ok();
            has_waited = self.held.is_none();
            if has_waited {
                // Queues are never closed.
                self.held = queue.acquire_owned().await.ok();
            }
        }
        self.used_bytes += chunk_bytes.max(CHUNK_BYTES_MIN);
        has_waited
    }

    /// Awaits `next`, and gives up the turn unless it is ready at once.
    pub async fn wait_for<T>(&mut self, next: impl Future<Output = T>) -> T {
        let mut next = pin!(next);
        if self.held.is_some() {
            for yields in 0..=YIELDS_MAX {
                if yields > 0 {
                    tokio::task::yield_now().await;
                }
                if let Some(done) = poll_immediate(next.as_mut()).await {
                    return done;
                }
            }
            self.held = None;
        }
        next.await
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures::FutureExt;
    use futures::future::join_all;

    use super::*;

    /// A body whose next chunk needs a turn.
    fn large<'a>(turns: &'a Turns, tenant: &str) -> Turn<'a> {
        let mut turn = turns.begin(Tenant::new(tenant));
        assert_eq!(turn.take(FREE_BYTES).now_or_never(), Some(false), "the beginning is free");
        turn
    }

    /// Parses bodies with these numbers of chunks at the same time. Returns whose chunks came when.
    async fn order(chunks: &[usize], chunk_bytes: usize) -> Vec<usize> {
        let (turns, order) = (&Turns::new(1), &Mutex::new(Vec::new()));
        let bodies = chunks.iter().enumerate().map(|(body, chunks)| async move {
            let mut turn = large(turns, "a");
            for _ in 0..*chunks {
                turn.wait_for(ready(())).await;
                turn.take(chunk_bytes).await;
                order.lock().push(body);
                tokio::task::yield_now().await;
            }
        });
        join_all(bodies).await;
        order.lock().clone()
    }

    #[tokio::test]
    async fn large_bodies_are_parsed_one_after_the_other_but_no_turn_lasts_long() {
        assert_eq!(order(&[3, 2, 2], 100_000).await, [0, 0, 0, 1, 1, 2, 2]);
        assert_eq!(order(&[4, 1], TURN_BYTES_MAX / 2).await, [0, 0, 1, 0, 0]);
        let tiny = TURN_BYTES_MAX / CHUNK_BYTES_MIN;
        assert_eq!(order(&[tiny + 1, 1], 1).await[tiny - 1..], [0, 1, 0]);
    }

    #[tokio::test]
    async fn a_body_that_waits_for_its_sender_holds_up_nobody() {
        let turns = Turns::new(1);
        let (mut slow, mut next) = (large(&turns, "a"), large(&turns, "a"));
        assert!(!slow.take(1).await);
        slow.wait_for(tokio::task::yield_now()).await;
        let mut queued = pin!(next.take(1));
        assert_eq!(poll_immediate(queued.as_mut()).await, None, "one yield is no wait");
        let mut stalled = pin!(slow.wait_for(pending::<()>()));
        for _ in 0..=YIELDS_MAX {
            assert_eq!(poll_immediate(stalled.as_mut()).await, None);
        }
        assert_eq!(poll_immediate(queued).await, Some(true));
    }

    #[tokio::test]
    async fn tenants_do_not_wait_for_each_other_and_leave_no_queue_behind() {
        let turns = Turns::new(1);
        let mut first = large(&turns, "a");
        assert!(!first.take(1).await);
        assert_eq!(large(&turns, "a").take(1).now_or_never(), None);
        assert_eq!(large(&turns, "b").take(1).now_or_never(), Some(false));
        drop(first);
        assert_eq!(large(&turns, "c").take(1).now_or_never(), Some(false));
        assert_eq!(turns.queues.lock().len(), 1);
    }
}
