//! Whether a node is serving or draining.

use tokio_util::sync::CancellationToken;

/// Tracks whether the node is draining. Cheap to clone; clones share their state.
#[derive(Clone, Debug, Default)]
pub struct Life {
    draining: CancellationToken,
}

impl Life {
    /// Starts draining: from now on `/ready` returns 503, responses have `Connection: close`, and
    /// streams end.
    pub fn drain(&self) {
        self.draining.cancel();
    }

    pub fn is_draining(&self) -> bool {
        self.draining.is_cancelled()
    }

    /// Completes when the node starts to drain.
    pub async fn drained(&self) {
        self.draining.cancelled().await;
    }
}
