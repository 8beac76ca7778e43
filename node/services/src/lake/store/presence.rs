//! Verifies that the store is the one to which the shards have moved their files. A directory that
//! is not mounted, or another `lake.url`, looks like an empty store and takes uploads. History
//! would then be in two places, and neither would have all of it.
//!
//! The store is recognised by the files themselves, so a copy at another address passes. One of
//! them is enough, so that a lost object holds up nothing. An audit checks them all.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::{join, join_all};
use parking_lot::Mutex;
use tallymesh_actors::ShardRouter;
use tallymesh_protocol::hash::ShardId;
use tallymesh_storage::shard::ShardState;

use super::client::Store;
use super::fence;
use crate::lake::{History, SHARD_TIMEOUT};

/// Maximum number of files that are looked for.
const SAMPLE_FILES_MAX: usize = 16;
/// The object with which an operator accepts a store that lacks the files. Unlike a setting, it is
/// gone whenever this store is. No tenant's folder has this name.
const ACCEPTED: &str = "_accepted";

#[derive(PartialEq, Eq)]
pub(super) enum Verdict {
    Usable,
    WrongStore,
    /// Another copy of this node's data directory has used the store since this one did.
    StaleCopy,
    /// The cluster has continued without this node.
    Fenced,
}

#[derive(Default)]
pub struct Presence {
    /// The object by which the store was last recognised. While it is there, one request is enough.
    witness: Mutex<Option<String>>,
    failure: Mutex<Option<String>>,
    is_fenced: AtomicBool,
}

impl Presence {
    /// What is wrong and what to do, if the last check found that the store must not be changed.
    pub fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// Returns the name of a missing file if the store is not the right one.
    async fn search(&self, store: &Store, router: &ShardRouter) -> Result<Option<String>, String> {
        let witness = self.witness.lock().clone();
        if let Some(witness) = witness {
            let found = store.has(&witness).await;
            if found == Ok(true) {
                return Ok(None);
            }
            *self.witness.lock() = None;
            found?;
        }
        let names = sample(router);
        if names.is_empty() {
            return Ok(None);
        }
        // All at once, so that a store that does not answer takes only one timeout.
        let asked: Vec<_> = names.iter().map(|name| store.has(name)).collect();
        let (found, accepted) = join(join_all(asked), store.read(ACCEPTED)).await;
        let witness = if let Some(position) = found.iter().position(|found| *found == Ok(true)) {
            names[position].clone()
        } else if accepted?.is_some() {
            ACCEPTED.to_owned()
        } else {
            // An error of `accepted` came first, because a bucket gives no reasons for these.
            let error = found.into_iter().find_map(Result::err);
            return error.map_or(Ok(names.first().cloned()), Err);
        };
        *self.witness.lock() = Some(witness);
        Ok(None)
    }
}

impl History {
    /// Whether the store may be changed: it is the right one, and this node is neither a stale copy
    /// nor fenced. Any store is right as long as the replicas on this node have no files in one.
    ///
    /// # Errors
    /// The store does not say.
    pub(in crate::lake) async fn sees_store(&self, router: &ShardRouter) -> Result<bool, String> {
        let Some(store) = &self.store else { return Ok(true) };
        Ok(self.check_store(store, router).await? == Verdict::Usable)
    }

    pub(super) async fn check_store(
        &self,
        store: &Store,
        router: &ShardRouter,
    ) -> Result<Verdict, String> {
        // The files come last, because others may have replaced all that an outdated node knows.
        let (verdict, failure) = if let Some(why) = self.users.staleness(store, router).await? {
            (Verdict::StaleCopy, Some(why))
        } else if let Some(why) = fence::exclusion(store, router).await? {
            (Verdict::Fenced, Some(why))
        } else if let Some(name) = self.presence.search(store, router).await? {
            let elsewhere = match router.cluster().filter(|_| !store.is_bucket()) {
                Some(_) => " (another node may have them, if this directory is not shared)",
                None => "",
            };
            let why = format!(
                "the store lacks the files that were moved there, such as {name}; mount it, or set \
                 lake.url to where they are{elsewhere}; if they are lost for good, create the \
                 empty file {} to continue without them",
                store.location(ACCEPTED)
            );
            (Verdict::WrongStore, Some(why))
        } else {
            (Verdict::Usable, None)
        };
        self.presence.is_fenced.store(verdict == Verdict::Fenced, Ordering::Relaxed);
        let before = std::mem::replace(&mut *self.presence.failure.lock(), failure.clone());
        match (before, &failure) {
            (None, Some(error)) => tracing::error!(%error, "the history store is not used"),
            (Some(_), None) => tracing::info!("the history store is used again"),
            _ => {}
        }
        Ok(verdict)
    }

    /// Checks that the cluster has not continued without this node, as far as the store last said.
    ///
    /// # Errors
    /// What has happened, and what to do.
    pub fn check_fence(&self) -> Result<(), String> {
        let is_fenced = self.presence.is_fenced.load(Ordering::Relaxed);
        self.presence.failure().filter(|_| is_fenced).map_or(Ok(()), Err)
    }

    /// Checks that the directory with the history files does not go away with a member.
    ///
    /// # Errors
    /// It may be on that member's machine only.
    pub async fn check_outlasts(&self, router: &ShardRouter, member: u64) -> Result<(), String> {
        let is_me = router.cluster().is_some_and(|cluster| cluster.me() == member);
        let outlasts = match &self.store {
            None => is_me || sample(router).is_empty(),
            Some(store) if store.is_bucket() => true,
            // The directory may have files of shards that have moved to other nodes.
            Some(store) if is_me => {
                self.peers.have_signed(store, router).await?
                    || store.list_where(&|_, _, _| true, 1).await?.is_empty()
            }
            Some(store) => {
                self.peers.is_shared_with(store, router, member).await?
                    || has_all_files(store, router).await?
            }
        };
        let why = if is_me {
            "not all nodes see the history files, and this one may have the only copy: first copy \
             them to a place that all nodes share, and set `lake.url` to it"
        } else {
            "that node may have the only copy of history files, as it is not known to share \
             `lake.url` with the one that was asked: if that has a copy of the directory, bring it \
             up to date; otherwise send this request to the node itself, or remove it if it is gone"
        };
        if outlasts { Ok(()) } else { Err(why.to_owned()) }
    }

    /// Whether a file that has just been uploaded is in the right store. A directory may have been
    /// unmounted meanwhile, or mounted again.
    pub(in crate::lake) async fn has_arrived(
        &self,
        router: &ShardRouter,
        name: &str,
    ) -> Result<bool, String> {
        let Some(store) = &self.store else { return Ok(false) };
        Ok(store.is_bucket() || (self.sees_store(router).await? && store.has(name).await?))
    }
}

/// Whether the store is known to have every file that was moved to a store, with the right size.
/// That takes one listing, and an answer from every shard.
async fn has_all_files(store: &Store, router: &ShardRouter) -> Result<bool, String> {
    let mut sizes: BTreeMap<String, u64> = BTreeMap::new();
    for shard in 0..router.shards() {
        let Ok(files) = router.stored_sizes(ShardId(shard), SHARD_TIMEOUT).await else {
            return Ok(false);
        };
        sizes.extend(files);
    }
    let is_wanted = |_: ShardId, name: &str, bytes: u64| sizes.get(name) == Some(&bytes);
    let found = store.list_where(&is_wanted, sizes.len()).await?;
    Ok(found.values().map(Vec::len).sum::<usize>() == sizes.len())
}

/// Names of some files that the replicas on this node have in the store, old ones and new ones.
pub(super) fn sample(router: &ShardRouter) -> Vec<String> {
    let of_shard = |state: &ShardState| -> Vec<String> {
        let stored: Vec<_> = state.kept_files().filter(|kept| kept.is_stored()).collect();
        spread(&stored).map(|kept| kept.file.name.clone()).collect()
    };
    let shards = (0..router.shards()).map(ShardId);
    let names: Vec<String> =
        shards.filter_map(|shard| router.local().glance(shard, of_shard)).flatten().collect();
    spread(&names).cloned().collect()
}

/// Up to [`SAMPLE_FILES_MAX`] items at even distances, from the first to the last.
fn spread<T>(all: &[T]) -> impl Iterator<Item = &T> {
    let count = all.len().min(SAMPLE_FILES_MAX);
    (0..count).map(move |nth| &all[nth * (all.len() - 1) / (count - 1).max(1)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_reaches_from_the_oldest_file_to_the_newest() {
        let of = |files: usize| {
            let all: Vec<usize> = (0..files).collect();
            spread(&all).copied().collect::<Vec<usize>>()
        };
        assert_eq!([0, 1, 3].map(of), [vec![], vec![0], vec![0, 1, 2]]);
        assert_eq!(of(151), (0..=150).step_by(10).collect::<Vec<usize>>());
    }
}
