//! Verifies that no other cluster uses the store under this node's identity. For this, each node
//! regularly writes a signature there.
//!
//! Shards delete the files in the store that none of them needs. So a node started from a copy of
//! another node's data directory would delete files that the original has added since.
//!
//! Each signature is new, and is saved in the data directory first. So a directory that finds an
//! unknown one is a stale copy, even if it was taken from a running node. It leaves that signature
//! in place: then it stays stale across restarts, and the original does not become so.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rand::Rng;
use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};
use tallymesh_actors::ShardRouter;
use tallymesh_cluster::ONLY_NODE;
use tallymesh_protocol::time::DAY_MS;
use tallymesh_storage::disk::unless_missing;
use tallymesh_storage::guards::TopFiles;
use tokio::sync::OnceCell;

use super::client::Store;
use super::peers;

/// How often a node renews its signature.
pub(super) const SIGN_EVERY: Duration = Duration::from_secs(60);
/// After another process is found to use the store as this node, nothing is deleted from it for
/// this long.
const DUPLICATE_MS: i64 = DAY_MS;
/// The file in the data directory that has [`Saved`].
const SAVED_FILE: &str = "signatures.json";
/// The highest bits of every signature that was saved first. Other signatures, such as those of
/// older builds, do not tell which directory they came from.
const SAVED_TAG: u64 = 0xd1_5c_00;
/// Number of random bits below the tag.
const RANDOM_BITS: u32 = 40;
/// Maximum number of signatures in each list of [`Saved`]. That many take an hour, and S3 refuses
/// requests that are older than 15 minutes.
const KEPT_SIGNATURES_MAX: usize = 64;

pub struct StoreUsers {
    /// Identifies this process. It serves as the signature if none can be saved.
    run: u64,
    files: Arc<TopFiles>,
    saved: Mutex<Saved>,
    /// Set once `saved` has been read from the disk.
    loaded: OnceCell<()>,
    seen: Mutex<Seen>,
    /// Once this process has signed, an unknown signature does not mean that its disk was rolled
    /// back, and its peers cannot excuse it.
    has_signed: AtomicBool,
}

/// The signatures that this data directory may have left in the store.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Saved {
    /// It is still in the store if the node stopped before it could write the newest.
    previous: Option<u64>,
    newest: Option<u64>,
    /// Replaced ones, oldest first. A request that timed out may still bring one of them back.
    earlier: Vec<u64>,
    /// Those that were not found again. They may be in a store that is not mounted, or under the
    /// number that this node has with or without peers, so they do not go with time.
    elsewhere: Vec<u64>,
}

impl Saved {
    fn has(&self, signature: u64) -> bool {
        [self.previous, self.newest].contains(&Some(signature))
            || self.earlier.contains(&signature)
            || self.elsewhere.contains(&signature)
    }

    /// What has to be known before `newest` replaces `found` in the store.
    fn after(&self, found: Option<u64>, newest: u64) -> Self {
        let mut next = Self { previous: found, newest: Some(newest), ..self.clone() };
        let (list, lost) = if found == self.newest {
            (&mut next.earlier, None)
        } else {
            (&mut next.elsewhere, self.newest)
        };
        list.extend(self.previous.into_iter().chain(lost));
        let excess = list.len().saturating_sub(KEPT_SIGNATURES_MAX);
        list.drain(..excess);
        next
    }
}

#[derive(Default)]
struct Seen {
    /// When this process last signed, in milliseconds of the monotonic clock.
    signed_ms: Option<i64>,
    /// When this process last found that another process uses the store as this node.
    duplicate_ms: Option<i64>,
    /// What the notice of stale copies said when this process last signed.
    notice: Option<Vec<u8>>,
}

impl Seen {
    /// Records that this process has signed, and whether it replaced the signature of another one.
    fn record(&mut self, was_foreign: bool, notice: Option<Vec<u8>>, now_ms: i64) {
        let is_new_notice = notice.is_some() && notice != self.notice;
        self.notice = notice;
        // What is found the first time may come from a process that has long ended.
        if self.signed_ms.replace(now_ms).is_some() && (was_foreign || is_new_notice) {
            self.duplicate_ms = Some(now_ms);
        }
    }

    fn has_duplicate(&self) -> bool {
        self.duplicate_ms.zip(self.signed_ms).is_some_and(|(duplicate_ms, now_ms)| {
            now_ms.saturating_sub(duplicate_ms) < DUPLICATE_MS
        })
    }
}

/// A random number that never has [`SAVED_TAG`].
fn random() -> u64 {
    rand::make_rng::<SmallRng>().next_u64() >> (u64::BITS - RANDOM_BITS)
}

/// The number under which this node signs.
fn signer(router: &ShardRouter) -> u64 {
    router.cluster().map_or(0, |cluster| cluster.me())
}

/// The object that stale copies of this node keep changing, since they must not sign.
fn notice_name(router: &ShardRouter) -> String {
    format!("_copies/{:016x}", signer(router))
}

impl StoreUsers {
    pub fn open(files: Arc<TopFiles>) -> Self {
        let (saved, loaded, seen, has_signed) = Default::default();
        Self { run: random(), files, saved, loaded, seen, has_signed }
    }

    async fn load(&self) -> Result<(), String> {
        let (files, path) = (self.files.clone(), self.files.path(SAVED_FILE));
        let read = tokio::task::spawn_blocking(move || files.read(SAVED_FILE)).await;
        let json = unless_missing(read.map_err(|error| error.to_string())?)
            .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        // A file that is lost or damaged can only make this directory count as stale.
        let saved = json.and_then(|json| serde_json::from_slice::<Saved>(&json).ok());
        *self.saved.lock() = saved.unwrap_or_default();
        Ok(())
    }

    fn is_own(&self, signature: u64) -> bool {
        // An older build keeps writing the same signature, which this one may have replaced before.
        signature == self.run
            || (signature >> RANDOM_BITS == SAVED_TAG && self.saved.lock().has(signature))
    }

    /// If `found` was signed from another copy of the data directory, returns the name of the
    /// missing object with which an operator accepts this one instead. The name includes the
    /// signature, so the object excuses no later copy.
    async fn unaccepted(
        &self,
        store: &Store,
        router: &ShardRouter,
        found: Option<u64>,
    ) -> Result<Option<String>, String> {
        self.loaded.get_or_try_init(|| self.load()).await?;
        let foreign =
            found.filter(|found| found >> RANDOM_BITS == SAVED_TAG && !self.is_own(*found));
        let Some(foreign) = foreign else { return Ok(None) };
        let name = format!("_accepted-{foreign:016x}");
        let is_starting = !self.has_signed.load(Ordering::Relaxed);
        let is_accepted = store.has(&name).await?
            || (is_starting && peers::is_vouched_for(store, router).await?);
        Ok((!is_accepted).then_some(name))
    }

    /// If this data directory is a stale copy, says so and what to do.
    ///
    /// # Errors
    /// The store or the saved signatures cannot be read.
    pub async fn staleness(
        &self,
        store: &Store,
        router: &ShardRouter,
    ) -> Result<Option<String>, String> {
        // The original of a single node may have become the first member of a fleet.
        let in_fleet = router.cluster().is_none().then_some(ONLY_NODE);
        for node in [Some(signer(router)), in_fleet].into_iter().flatten() {
            let found = store.signed_by(node).await?;
            if let Some(name) = self.unaccepted(store, router, found).await? {
                return Ok(Some(format!(
                    "this node's data directory is a clone or was rolled back: another copy of it \
                     has used the store since, and this one would delete its files; run that copy \
                     instead, or give this one another lake.url; to continue with this one and \
                     lose the other's files, stop the other and create the empty file {}",
                    store.location(&name)
                )));
            }
        }
        Ok(None)
    }

    /// Tells the original that this stale copy runs, so that it does not delete its files either.
    pub async fn give_notice(&self, store: &Store, router: &ShardRouter) {
        // Once this copy is accepted, it must not take its own notice for that of another.
        *self.seen.lock() = Seen::default();
        let text = format!("{:016x}", random());
        if let Err(error) = store.write(&notice_name(router), text.into()).await {
            tracing::debug!(error, "cannot leave a notice in the history store");
        }
    }

    /// Renews the signature.
    ///
    /// # Errors
    /// The store cannot be read or written.
    pub async fn sign(&self, store: &Store, router: &ShardRouter) -> Result<(), String> {
        let notice = store.read(&notice_name(router)).await?.map(|text| text.to_vec());
        let found = store.signed_by(signer(router)).await?;
        if self.unaccepted(store, router, found).await?.is_some() {
            return Ok(());
        }
        let own = found.filter(|found| self.is_own(*found));
        // On a full disk the node must remain able to sweep, and must not count as absent.
        let next = self.save_next(found).await.or(own).unwrap_or(self.run);
        store.sign(signer(router), next).await?;
        let now_ms = router.clock().monotonic().as_millis() as i64;
        self.seen.lock().record(found != own, notice, now_ms);
        self.has_signed.store(true, Ordering::Relaxed);
        peers::announce(store, router).await
    }

    /// Returns a signature to replace `found`, once both are safely on the disk.
    async fn save_next(&self, found: Option<u64>) -> Option<u64> {
        let saved = self.saved.lock().clone();
        // The last attempt to write the newest may still reach the store, so it must stay known.
        if saved.newest.is_some() && saved.previous == found {
            return saved.newest;
        }
        let newest = (SAVED_TAG << RANDOM_BITS) | random();
        let next = saved.after(found, newest);
        let json = serde_json::to_vec(&next).ok()?;
        let files = self.files.clone();
        let written = tokio::task::spawn_blocking(move || files.replace(SAVED_FILE, &json));
        if let Err(error) = written.await.ok()? {
            tracing::debug!(%error, "cannot save this node's next signature for the history store");
            return None;
        }
        *self.saved.lock() = next;
        Some(newest)
    }

    /// Whether another process uses the store as this node.
    pub fn have_duplicate(&self) -> bool {
        self.seen.lock().has_duplicate()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_is_forgotten_only_if_it_was_seen_to_be_replaced() {
        // The first is in a store that goes away.
        let mut saved = Saved::default().after(None, 1).after(None, 2);
        for newest in 3..=100 {
            saved = saved.after(saved.newest, newest);
        }
        assert_eq!(
            [1, 2, 40, 100].map(|signature| saved.has(signature)),
            [true, false, true, true]
        );
    }

    #[test]
    fn another_process_that_signs_as_this_node_is_a_duplicate_for_a_day() {
        let mut seen = Seen::default();
        seen.record(true, Some(vec![1]), 0);
        seen.record(false, Some(vec![1]), 60_000);
        seen.record(false, None, 120_000);
        assert!(!seen.has_duplicate(), "its own last process, an old notice, and nobody");
        seen.record(true, None, 180_000);
        seen.record(false, None, 240_000);
        assert!(seen.has_duplicate());
        seen.record(false, None, 180_000 + DUPLICATE_MS);
        assert!(!seen.has_duplicate());
    }
}
