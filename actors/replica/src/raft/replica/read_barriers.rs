//! Lets concurrent reads share one round of messages to the followers. A round serves all reads
//! that arrived before it started.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;

use super::HEARTBEAT_MS;
use crate::raft::peers::APPEND_TIME_MAX;
use crate::replicator::ReplicatorError;

/// Time for a majority to confirm the leader before a read, if its disks are quick: a heartbeat that
/// is under way, and the next one.
const CONFIRMATION_WAIT_MIN: Duration = Duration::from_millis(2 * HEARTBEAT_MS);

/// How long the leader's latest proposal took to be committed. Clones share it.
#[derive(Clone, Default)]
pub(super) struct CommitTime(Arc<AtomicU64>);

impl CommitTime {
    pub fn record(&self, time: Duration) {
        self.0.store(time.as_millis() as u64, Ordering::Relaxed);
    }

    /// Time for a majority to confirm the leader. Replicas answer no heartbeat while they sync, so
    /// that may take as long as the proposal under way and the next one. A fixed long wait would
    /// hold up the readers of a leader that is cut off.
    pub fn confirmation_wait(&self) -> Duration {
        let commit = Duration::from_millis(self.0.load(Ordering::Relaxed));
        APPEND_TIME_MAX.min(CONFIRMATION_WAIT_MIN + 2 * commit)
    }
}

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
