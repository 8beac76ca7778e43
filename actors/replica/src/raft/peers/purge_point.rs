//! Tells a leader's connections how far its log is about to be purged.
//!
//! openraft purges no entry that a follower lacks for as long as appends to that follower succeed,
//! so a slow one would make the log grow without a limit. A failed append lets the purge go ahead,
//! and the follower then gets a snapshot.

use openraft::async_runtime::watch::{Watch, WatchReceiver, WatchSender};

use crate::raft::runtime::watch::{OrderedWatch, Sender};

/// The last entry whose purge was requested. Clones share it.
#[derive(Clone)]
pub(in crate::raft) struct PurgePoint(Sender<u64>);

impl Default for PurgePoint {
    fn default() -> Self {
        Self(OrderedWatch::channel(0).0)
    }
}

impl PurgePoint {
    pub fn advance(&self, index: u64) {
        self.0.send_if_greater(index);
    }

    /// Waits until the entry after `index` is to be purged.
    pub async fn passes(&self, index: u64) {
        // The channel cannot close, because this is one of its senders.
        let _ = self.0.subscribe().wait_until(|point| *point > index).await;
    }
}
