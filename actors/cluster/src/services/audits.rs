//! Queues the audits that this node is asked to run, and keeps their progress and the last result.
//! Other nodes query the results here.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tallymesh_protocol::query::audit::{AuditProgress, NodeAudit};
use tokio::sync::Notify;

/// An audit that runs on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditOrder {
    /// When it was requested, Unix time in milliseconds. Identifies the audit.
    pub run: u64,
    /// The range of event time to compare, in UTC milliseconds. It begins at the start of a day and
    /// ends at the start of an hour.
    pub from_ms: i64,
    pub to_ms: i64,
}

/// What a node reports about its audits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditState {
    pub running: Option<AuditProgress>,
    /// The last audit that completed.
    pub last: Option<Arc<NodeAudit>>,
}

#[derive(Default)]
pub struct AuditQueue {
    inner: Mutex<Inner>,
    asked: Notify,
}

#[derive(Default)]
struct Inner {
    /// A requested audit that has not started yet.
    order: Option<AuditOrder>,
    shown: AuditState,
    /// Set to cancel the running audit.
    should_stop: Arc<AtomicBool>,
}

impl AuditQueue {
    pub fn state(&self) -> AuditState {
        self.inner.lock().shown.clone()
    }

    /// Requests an audit, which replaces a running one.
    pub fn begin(&self, order: AuditOrder) -> AuditState {
        let mut inner = self.inner.lock();
        inner.should_stop.store(true, Ordering::Relaxed);
        inner.order = Some(order);
        inner.shown.running = Some(AuditProgress { run: order.run, ..AuditProgress::default() });
        self.asked.notify_one();
        inner.shown.clone()
    }

    /// Cancels this audit if it is running or pending.
    pub fn cancel(&self, run: u64) -> AuditState {
        let mut inner = self.inner.lock();
        if inner.shown.running.is_some_and(|running| running.run == run) {
            inner.should_stop.store(true, Ordering::Relaxed);
            (inner.order, inner.shown.running) = (None, None);
        }
        inner.shown.clone()
    }

    /// Waits for the next audit request. Also returns the flag that tells the audit to stop.
    pub async fn next(&self) -> (AuditOrder, Arc<AtomicBool>) {
        loop {
            let asked = self.asked.notified();
            {
                let mut inner = self.inner.lock();
                if let Some(order) = inner.order.take() {
                    inner.should_stop = Arc::default();
                    return (order, inner.should_stop.clone());
                }
            }
            asked.await;
        }
    }

    /// Reports the progress of the running audit.
    pub fn progress(&self, progress: AuditProgress) {
        let mut inner = self.inner.lock();
        if let Some(running) =
            inner.shown.running.as_mut().filter(|running| running.run == progress.run)
        {
            *running = progress;
        }
    }

    /// Stores the result of an audit. Returns false and drops the result if the audit was
    /// cancelled, because it is incomplete.
    pub fn done(&self, found: NodeAudit) -> bool {
        let mut inner = self.inner.lock();
        let is_kept = inner.shown.running.is_some_and(|running| running.run == found.run);
        if is_kept {
            inner.shown = AuditState { running: None, last: Some(Arc::new(found)) };
        }
        is_kept
    }

    /// Restores an audit result from before this node restarted, unless there is a newer one.
    /// Returns whether the result was used.
    pub fn remember(&self, found: NodeAudit) -> bool {
        let mut inner = self.inner.lock();
        let is_new = inner.shown.last.is_none();
        inner.shown.last.get_or_insert_with(|| Arc::new(found));
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(run: u64) -> AuditOrder {
        AuditOrder { run, from_ms: 0, to_ms: 1 }
    }

    fn found(run: u64) -> NodeAudit {
        NodeAudit { run, ..NodeAudit::default() }
    }

    #[tokio::test]
    async fn new_audit_replaces_the_running_one_and_keeps_the_last_result() {
        let queue = AuditQueue::default();
        let run_of = |state: AuditState| {
            (state.running.map(|running| running.run), state.last.map(|last| last.run))
        };
        assert_eq!(run_of(queue.begin(order(1))), (Some(1), None));
        let (first, is_first_over) = queue.next().await;
        queue.done(found(first.run));
        queue.begin(order(2));
        let (_, should_stop) = queue.next().await;
        assert!(!should_stop.load(Ordering::Relaxed) && is_first_over.load(Ordering::Relaxed));
        assert_eq!(run_of(queue.begin(order(3))), (Some(3), Some(1)));
        assert!(should_stop.load(Ordering::Relaxed));
        queue.done(found(2));
        assert_eq!(
            run_of(queue.state()),
            (Some(3), Some(1)),
            "the second one did not come to its end"
        );
        assert_eq!(run_of(queue.cancel(2)), (Some(3), Some(1)), "another one runs");
        assert_eq!(run_of(queue.cancel(3)), (None, Some(1)));
        let begins = tokio::time::timeout(std::time::Duration::from_millis(1), queue.next()).await;
        assert!(begins.is_err(), "it was never begun");
        assert!(
            !queue.remember(found(0)) && AuditQueue::default().remember(found(0)),
            "what is newer stays"
        );
    }
}
