//! Verifies that all nodes use the same store, and that no other cluster uses it under their
//! identities. For this, each node regularly writes a signature to the store: a marker that
//! identifies its process.
//!
//! Both checks matter because shards rely on the store, and delete files there that none of them
//! needs. If `lake.url` were a separate directory on each machine, only one copy of each file would
//! exist. And a node started from a copy of another node's data directory would delete files that
//! the original has added since.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngCore, SeedableRng};
use tallymesh_actors::ShardRouter;
use tallymesh_protocol::time::DAY_MS;

use super::store::Store;

/// How often a node renews its signature.
const SIGN_EVERY: Duration = Duration::from_secs(60);
/// After another process is found to have signed as this node, nothing is deleted from the store
/// for this long.
const DUPLICATE_MS: i64 = DAY_MS;

pub struct StoreUsers {
    /// Identifies this process.
    run: u64,
    seen: Mutex<Seen>,
}

#[derive(Default)]
struct Seen {
    /// When this process last signed, UTC milliseconds.
    signed_ms: Option<i64>,
    /// When this process last found that another process had signed as this node.
    duplicate_ms: Option<i64>,
    /// Other nodes whose signatures were found.
    others: BTreeSet<u64>,
}

impl Default for StoreUsers {
    fn default() -> Self {
        Self { run: SmallRng::from_os_rng().next_u64(), seen: Mutex::default() }
    }
}

impl Seen {
    /// Records that the process `run` has signed. `before` is the process whose signature it
    /// replaced.
    fn record(&mut self, before: Option<u64>, run: u64, now_ms: i64) {
        // The first signature that is replaced comes from this node's previous process, so it is no
        // duplicate.
        if self.signed_ms.replace(now_ms).is_some() && before.is_some_and(|before| before != run) {
            self.duplicate_ms = Some(now_ms);
        }
    }

    fn has_duplicate(&self) -> bool {
        self.duplicate_ms.zip(self.signed_ms).is_some_and(|(duplicate_ms, now_ms)| {
            now_ms.saturating_sub(duplicate_ms) < DUPLICATE_MS
        })
    }
}

impl StoreUsers {
    /// Renews the signature until the node stops.
    pub async fn sign_periodically(&self, store: &Store, router: &ShardRouter) {
        let me = router.cluster().map_or(0, |cluster| cluster.me());
        loop {
            match store.sign(me, self.run).await {
                Ok(before) => self.seen.lock().record(before, self.run, router.clock().wall_ms()),
                // The task that moves history to the store already reports write failures.
                Err(error) => tracing::debug!(
                    error,
                    "cannot renew this node's signature in the history store"
                ),
            }
            tokio::time::sleep(SIGN_EVERY).await;
        }
    }

    /// Whether another process is signing as this node.
    pub fn have_duplicate(&self) -> bool {
        self.seen.lock().has_duplicate()
    }

    /// Returns the name of a node that has never written a signature, and so apparently does not
    /// see this store.
    ///
    /// # Errors
    /// The store cannot be read.
    pub async fn absent(
        &self,
        store: &Store,
        router: &ShardRouter,
    ) -> Result<Option<String>, String> {
        let Some(cluster) = router.cluster() else { return Ok(None) };
        let unseen: Vec<(u64, String)> = {
            let (agreed, seen) = (router.agreed(), self.seen.lock());
            let others = agreed
                .state()
                .present()
                .filter(|(member, _)| *member != cluster.me() && !seen.others.contains(member));
            others.map(|(member, about)| (member, about.name.clone())).collect()
        };
        for (member, name) in unseen {
            if store.signed_by(member).await?.is_none() {
                return Ok(Some(name));
            }
            self.seen.lock().others.insert(member);
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_process_that_signs_as_this_node_is_a_duplicate_for_a_day() {
        let mut seen = Seen::default();
        seen.record(Some(7), 1, 0);
        seen.record(Some(1), 1, 60_000);
        seen.record(None, 1, 120_000);
        assert!(!seen.has_duplicate(), "its own last process, itself, and nobody");
        seen.record(Some(8), 1, 180_000);
        seen.record(Some(1), 1, 240_000);
        assert!(seen.has_duplicate());
        seen.record(Some(1), 1, 180_000 + DUPLICATE_MS);
        assert!(!seen.has_duplicate());
    }
}
