//! Lets concurrent reads share one round of messages to the followers. A round serves all reads
//! that arrived before it started.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;

use crate::replicator::ReplicatorError;

type Barrier = Shared<BoxFuture<'static, Result<u64, ReplicatorError>>>;

#[derive(Clone, Default)]
pub(super) struct ReadBarriers {
    /// The round that has not started yet.
    next: Arc<Mutex<Option<Barrier>>>,
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl ReadBarriers {
    pub fn join(
        &self,
        round: impl FnOnce() -> BoxFuture<'static, Result<u64, ReplicatorError>> + Send + 'static,
    ) -> Barrier {
        let mut next = self.next.lock();
        if let Some(waiting) = &*next {
            return waiting.clone();
        }
        let (slot, turn) = (self.next.clone(), self.turn.clone());
        let barrier = async move {
            let _turn = turn.lock().await;
            // The round starts now. Later reads need another one, because this one may miss writes
            // that were acknowledged just before they arrived.
            slot.lock().take();
            round().await
        }
        .boxed()
        .shared();
        *next = Some(barrier.clone());
        barrier
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use tokio::sync::Semaphore;

    use super::*;

    /// Creates a test round that waits for a permit and returns its own number.
    fn round(
        rounds: &Arc<AtomicU64>,
        gate: &Arc<Semaphore>,
    ) -> impl FnOnce() -> BoxFuture<'static, Result<u64, ReplicatorError>> + Send + 'static {
        let (rounds, gate) = (rounds.clone(), gate.clone());
        move || {
            async move {
                let number = rounds.fetch_add(1, Ordering::SeqCst);
                gate.acquire().await.expect("gate").forget();
                Ok(number)
            }
            .boxed()
        }
    }

    #[tokio::test]
    async fn waiting_reads_share_a_round_that_started_after_them() {
        let (barriers, rounds, gate) =
            (ReadBarriers::default(), Arc::new(AtomicU64::new(0)), Arc::new(Semaphore::new(0)));
        let mut first = barriers.join(round(&rounds, &gate));
        assert!(futures::poll!(&mut first).is_pending(), "its round has begun");
        let late: Vec<Barrier> = (0..5).map(|_| barriers.join(round(&rounds, &gate))).collect();
        gate.add_permits(2);
        assert_eq!(first.await, Ok(0));
        for read in late {
            assert_eq!(read.await, Ok(1), "not the round that had begun before");
        }
        assert_eq!(rounds.load(Ordering::SeqCst), 2);
    }

    #[tokio::test]
    async fn dropped_read_does_not_block_others() {
        let (barriers, rounds, gate) =
            (ReadBarriers::default(), Arc::new(AtomicU64::new(0)), Arc::new(Semaphore::new(0)));
        let mut first = barriers.join(round(&rounds, &gate));
        assert!(futures::poll!(&mut first).is_pending());
        let second = barriers.join(round(&rounds, &gate));
        drop(first);
        gate.add_permits(1);
        assert_eq!(second.await, Ok(1));
    }
}
