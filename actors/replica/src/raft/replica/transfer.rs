//! The old leader's part in a leadership transfer: nothing may be added to its log. A target that
//! lacks even one entry loses its election, and its higher term still deposes the leader.

use parking_lot::{RwLock, RwLockReadGuard};
use tokio::sync::{Mutex, MutexGuard};

use super::RaftReplica;

#[derive(Default)]
pub(super) struct Transfers {
    turn: Mutex<()>,
    is_log_closed: RwLock<bool>,
}

impl Transfers {
    /// Keeps the log open until the result is dropped. `None` if it is closed.
    pub fn keep_log_open(&self) -> Option<RwLockReadGuard<'_, bool>> {
        // The lock is only written to close the log or to open it again, so there is no need to wait.
        self.is_log_closed.try_read().filter(|is_closed| !**is_closed)
    }
}

/// A leadership transfer that is under way. Dropping it opens the log again.
pub struct Transfer<'a> {
    replica: &'a RaftReplica,
    _turn: MutexGuard<'a, ()>,
}

impl RaftReplica {
    /// Waits until no other transfer is under way, because two targets would split the vote.
    pub async fn begin_transfer(&self) -> Transfer<'_> {
        Transfer { replica: self, _turn: self.transfers.turn.lock().await }
    }
}

impl Transfer<'_> {
    /// Refuses all further proposals, and returns the index of the last entry. `None` if the
    /// replica has stopped.
    pub async fn close_log(&self) -> Option<u64> {
        *self.replica.transfers.is_log_closed.write() = true;
        // openraft answers this after it has logged all earlier proposals. Its metrics lag.
        self.replica.raft.with_raft_state(|_| ()).await.ok()?;
        Some(self.replica.end.last().ok()??.index)
    }
}

impl Drop for Transfer<'_> {
    fn drop(&mut self) {
        *self.replica.transfers.is_log_closed.write() = false;
    }
}
