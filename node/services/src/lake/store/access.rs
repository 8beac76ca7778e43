//! Tries the store from a node's start, and reports what it cannot do there. The first upload may
//! be weeks away, and by then nobody watches whether the new bucket works.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tallymesh_actors::ShardRouter;
use tallymesh_cluster::services::store_access::Operation;
use tokio::time::Instant;

use super::client::Store;
use super::fence;
use super::presence::{Verdict, sample};
use super::users::SIGN_EVERY;
use crate::lake::History;

/// How often the store is checked while nothing is written to it.
const CHECK_EVERY: Duration = Duration::from_secs(10);
/// Pause after a failure to sign. The attempt may have used up one of the signatures that a node
/// remembers, and those have to cover 15 minutes.
const SIGN_AGAIN: Duration = Duration::from_secs(15);
/// A name under which nothing is ever stored. A bucket checks the permission to list or delete
/// before it looks for objects.
pub(super) const PROBE: &str = "_probe";

/// Why each kind of request failed when it was last tried.
#[derive(Default)]
pub struct Access {
    reading: Mutex<Option<String>>,
    writing: Mutex<Option<String>>,
    fencing: Mutex<Option<String>>,
    sweeping: Mutex<Option<String>>,
    /// Once sweeps are known to work they are not probed again, because each probe leaves a delete
    /// marker in a bucket with versions.
    can_sweep: AtomicBool,
}

impl Access {
    /// Why no file can be uploaded.
    pub fn failure(&self) -> Option<String> {
        let reading = self.reading.lock().clone();
        reading.or_else(|| self.writing.lock().clone()).or_else(|| self.fencing.lock().clone())
    }

    /// What `/health` says if uploads work, but nothing can be deleted.
    pub fn warning(&self) -> Option<String> {
        let why = self.sweeping.lock().clone()?;
        Some(format!("unused files stay in the store, with any deleted events in them: {why}"))
    }

    /// Has the permissions for sweeps probed again, because one has failed.
    pub fn doubt_sweeps(&self) {
        self.can_sweep.store(false, Ordering::Relaxed);
    }

    async fn probe_sweeps(&self, store: &Store) {
        if !store.is_bucket() || self.can_sweep.load(Ordering::Relaxed) {
            return;
        }
        let failure = match store.find(PROBE).await {
            Err(why) => Some(format!("listing fails: {why}")),
            Ok(_) => store.delete(PROBE).await.err().map(|why| format!("deleting fails: {why}")),
        };
        self.can_sweep.store(failure.is_none(), Ordering::Relaxed);
        record(&self.sweeping, "sweep", failure);
    }
}

/// Records the outcome of a request, and logs when such requests begin or cease to fail.
fn record(last: &Mutex<Option<String>>, to: &str, failure: Option<String>) {
    let before = std::mem::replace(&mut *last.lock(), failure.clone());
    match (before, failure) {
        (None, Some(error)) => tracing::warn!(to, error, "no access to the history store"),
        (Some(_), None) => tracing::info!(to, "access to the history store is back"),
        _ => {}
    }
}

/// Begins a check. The returned function tells the other nodes whether it succeeded.
fn begin_check(router: &ShardRouter, operation: Operation) -> impl FnOnce(bool) + Send {
    let begun = router.cluster().map(|cluster| (cluster, cluster.begin_store_check(operation)));
    move |succeeded| {
        if let Some((cluster, check)) = begun {
            cluster.end_store_check(&check, succeeded);
        }
    }
}

/// A node without `lake.url` fails the check once its shards have files in a store, or most nodes
/// wait for it to let them upload.
fn check_without_store(router: &ShardRouter) {
    match router.cluster() {
        Some(cluster) if sample(router).is_empty() && !cluster.has_working_store() => {
            cluster.clear_store_checks()
        }
        _ => begin_check(router, Operation::Read)(false),
    }
}

impl History {
    /// Checks the store until the node stops, so that `/health` tells even if nothing is uploaded.
    pub(in crate::lake) async fn watch_store(&self, router: &ShardRouter) {
        let mut sign_at = Instant::now();
        loop {
            self.check_and_sign(router, &mut sign_at).await;
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }

    /// Signs only the right store, because other nodes trust one that has all signatures.
    pub(in crate::lake) async fn check_and_sign(
        &self,
        router: &ShardRouter,
        sign_at: &mut Instant,
    ) {
        let Some(store) = &self.store else {
            self.peers.note_their_store(router);
            return check_without_store(router);
        };
        let (access, now) = (&self.access, Instant::now());
        let end_check = begin_check(router, Operation::Read);
        let verdict = self.check_store(store, router).await;
        end_check(verdict == Ok(Verdict::Usable));
        self.peers.note_cut_off(router);
        record(&access.reading, "read", verdict.as_ref().err().cloned());
        if verdict == Ok(Verdict::Usable) {
            record(&access.fencing, "record a recovery", fence::raise(store, router).await.err());
        }
        match verdict {
            Ok(Verdict::Usable) if now >= *sign_at => {
                let end_check = begin_check(router, Operation::Write);
                let failure = self.users.sign(store, router).await.err();
                let has_signed = failure.is_none();
                end_check(has_signed);
                *sign_at = now + if has_signed { SIGN_EVERY } else { SIGN_AGAIN };
                record(&access.writing, "write", failure);
                if has_signed {
                    access.probe_sweeps(store).await;
                }
            }
            Ok(Verdict::StaleCopy) => self.users.give_notice(store, router).await,
            Ok(_) | Err(_) => {}
        }
        if verdict == Ok(Verdict::Usable) {
            // This keeps `/health` current. A store that cannot be read shows in the next check.
            let _ = self.peers.share_store(store, router, router.clock().wall_ms()).await;
            if let Err(error) = self.peers.acknowledge(store, router).await {
                tracing::debug!(error, "cannot record which nodes share the history store");
            }
        }
    }
}
