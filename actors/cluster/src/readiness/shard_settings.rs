//! Waits until the shards have applied a change of the settings, so that it holds for the events
//! that a client sends next.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;

use crate::messages::Ask;
use crate::{Cluster, REQUEST_TIMEOUT};

/// How often shards are checked for new settings.
const LOOK_EVERY: Duration = Duration::from_millis(20);

impl Cluster {
    /// Waits briefly until the leaders of all shards have applied the settings. The nodes must
    /// have them already.
    pub async fn await_settings_everywhere(&self) {
        let others = self.inner.leaders.heard_lately(self.now());
        let theirs =
            others.into_iter().map(|member| self.ask_for::<()>(member, Ask::AwaitSettings));
        tokio::join!(self.await_settings_here(), join_all(theirs));
    }

    /// Only waits for the rebalancer. With a second proposer, older settings could follow newer.
    pub(crate) async fn await_settings_here(&self) {
        let is_behind = || {
            let Some(mut wanted) = self.state().settings_for_shards() else { return false };
            let mut led = self.replicas().into_iter().filter(|(_, it)| it.leadership().leads);
            led.any(|(shard, replica)| {
                let differs = replica.shared().try_read().map(|applied| {
                    wanted.id_aging = applied.state.settings().id_aging;
                    applied.state.settings().would_change(&wanted)
                });
                differs != Some(false) && !self.is_down(shard)
            })
        };
        let until = Instant::now() + REQUEST_TIMEOUT;
        while Instant::now() < until && is_behind() {
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}
