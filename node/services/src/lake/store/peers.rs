//! Verifies that this node's peers use the same store. If `lake.url` were a separate directory on
//! each machine, only one copy of each file would exist.
//!
//! A peer's signature shows that it has seen the store, but survives when a store or a data
//! directory is copied. So each process also records its own id there, which its peers compare with
//! the process that they are connected to. That shows two more things:
//!
//! - A peer uses another copy of the store. Uploads would then split history between the two.
//! - A member that finds an unknown signature was only rolled back, and is not part of a stale copy
//!   of the whole fleet. It gets all that it lacks from its peers, so it needs no operator.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use tallymesh_actors::ShardRouter;
use tallymesh_cluster::Cluster;
use tallymesh_cluster::services::store_access::StoreHealth;

use super::client::Store;
use crate::lake::History;

/// Time for a peer that has started to sign, with two retries, in milliseconds.
const SIGN_TIME_MAX_MS: i64 = 45_000;

/// Which of its peers a node has found in the store.
#[derive(Default)]
pub struct StorePeers {
    /// The members that were found, each with its process if it was connected then.
    found: Mutex<BTreeMap<u64, Option<String>>>,
    /// Members for which uploads wait, and since when.
    awaited_since_ms: Mutex<BTreeMap<u64, i64>>,
    failure: Mutex<Option<String>>,
    /// Names of the connected peers that are cut off from the store.
    cut_off: Mutex<Vec<String>>,
    /// If this node has no `lake.url`: the name of a member that uses a store.
    with_store: Mutex<Option<String>>,
}

impl StorePeers {
    /// Which peer has not signed in time, as of the last check.
    pub fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    pub(super) fn note_cut_off(&self, router: &ShardRouter) {
        let Some(cluster) = router.cluster() else { return };
        let cut_off = cluster.cut_off_from_store();
        let peers = connected_runs(cluster).into_keys().filter(|peer| cut_off.contains(peer));
        *self.cut_off.lock() = peers.map(|peer| cluster.name_of(peer)).collect();
    }

    /// Notes, on a node without `lake.url`, whether a peer has one that works.
    pub(super) fn note_their_store(&self, router: &ShardRouter) {
        let Some(cluster) = router.cluster() else { return };
        let mut all = cluster.store_health().into_iter();
        let peer = all.find(|(member, of)| *member != cluster.me() && *of == StoreHealth::Working);
        *self.with_store.lock() = peer.map(|(member, _)| cluster.name_of(member));
    }

    /// Who lacks the store that others have, as of the last check.
    pub fn warning(&self) -> Option<String> {
        if let Some(name) = &*self.with_store.lock() {
            return Some(format!(
                "{name} has a history store, but this node has no `lake.url`: give all nodes the \
                 same setting"
            ));
        }
        let names = self.cut_off.lock().join(", ");
        (!names.is_empty()).then(|| {
            format!(
                "{names} cannot use the history store, so other nodes lead the shards where they \
                 can; /health there says why"
            )
        })
    }

    /// Whether the peers use this very store, so that files may be moved there.
    ///
    /// # Errors
    /// The store cannot be read.
    pub(super) async fn share_store(
        &self,
        store: &Store,
        router: &ShardRouter,
        now_ms: i64,
    ) -> Result<bool, String> {
        let Some(cluster) = router.cluster() else { return Ok(true) };
        // Until a node has the cluster's time, it may not have met its peers.
        let has_met = cluster.has_cluster_time();
        let mut awaited = self.missing(store, cluster).await?;
        let (state, runs) = (cluster.state(), connected_runs(cluster));
        // A peer that is cut off uploads nowhere, and waiting for it would fill the disks. But
        // without a majority here, it may be this node that has the wrong store.
        let sharing = runs.iter().filter(|(member, run)| self.has_found(**member, Some(run)));
        if 2 * (1 + sharing.count()) > state.present().count() {
            let cut_off = cluster.cut_off_from_store();
            awaited.retain(|member| !cut_off.contains(member));
        }
        *self.failure.lock() = self.overdue(&awaited, now_ms).map(|member| {
            let why = if runs.contains_key(&member) {
                "has not written to this store since it started: it has another `lake.url`, or its \
                 own /health says why; uploads continue once it has"
            } else {
                "is away, and has never written to this store; start it with the same `lake.url`, \
                 or remove it from the cluster"
            };
            format!("{} {why}", state.name_of(member))
        });
        Ok(has_met && awaited.is_empty())
    }

    /// Records in a directory which processes this node has found there.
    pub(super) async fn acknowledge(
        &self,
        store: &Store,
        router: &ShardRouter,
    ) -> Result<(), String> {
        let Some(cluster) = router.cluster().filter(|_| !store.is_bucket()) else { return Ok(()) };
        let runs: Vec<String> = self.found.lock().values().flatten().cloned().collect();
        let (name, text) = (found_name(cluster.me()), runs.join("\n"));
        if store.read(&name).await?.unwrap_or_default() == text.as_bytes() {
            return Ok(());
        }
        store.write(&name, text.into()).await
    }

    /// Whether a member and this process have found each other in this directory. A copy of the
    /// member's directory has its signature too, but the member never sees what is written there.
    pub(super) async fn is_shared_with(
        &self,
        store: &Store,
        router: &ShardRouter,
        member: u64,
    ) -> Result<bool, String> {
        let Some(cluster) = router.cluster() else { return Ok(false) };
        let own = cluster.peers().me().boot.to_string();
        let runs = store.read(&found_name(member)).await?.unwrap_or_default();
        let is_found = String::from_utf8_lossy(&runs).lines().any(|run| run == own);
        Ok(is_found && !self.missing(store, cluster).await?.contains(&member))
    }

    /// Whether there are other members, and none of them has been found in this store.
    async fn is_alone(&self, store: &Store, router: &ShardRouter) -> Result<bool, String> {
        let Some(cluster) = router.cluster().filter(|_| self.found.lock().is_empty()) else {
            return Ok(false);
        };
        Ok(!self.missing(store, cluster).await?.is_empty() && self.found.lock().is_empty())
    }

    /// Whether all other members have signed this store, the connected ones since their start.
    pub(super) async fn have_signed(
        &self,
        store: &Store,
        router: &ShardRouter,
    ) -> Result<bool, String> {
        let Some(cluster) = router.cluster() else { return Ok(true) };
        Ok(self.missing(store, cluster).await?.is_empty())
    }

    /// The other members that have never signed this store, or are connected and have not signed it
    /// since their start.
    async fn missing(&self, store: &Store, cluster: &Cluster) -> Result<BTreeSet<u64>, String> {
        let mut missing = BTreeSet::new();
        let mut runs = connected_runs(cluster);
        for member in other_members(cluster) {
            let run = runs.remove(&member);
            if self.has_found(member, run.as_deref()) {
                continue;
            }
            let is_there = match (&run, store.read(&run_name(member)).await?) {
                (Some(run), Some(recorded)) => recorded == run.as_bytes(),
                // Older builds leave no record of their process.
                _ => store.signed_by(member).await?.is_some(),
            };
            if is_there {
                self.found.lock().insert(member, run);
            } else {
                missing.insert(member);
            }
        }
        Ok(missing)
    }

    /// Without `run`, any process of the member counts.
    fn has_found(&self, member: u64, run: Option<&str>) -> bool {
        self.found.lock().get(&member).is_some_and(|found| run.is_none() || found.as_deref() == run)
    }

    /// Notes for which members uploads wait, and returns one that has had time enough to sign.
    fn overdue(&self, awaited: &BTreeSet<u64>, now_ms: i64) -> Option<u64> {
        let mut since = self.awaited_since_ms.lock();
        *since = awaited.iter().map(|of| (*of, *since.get(of).unwrap_or(&now_ms))).collect();
        awaited.iter().copied().find(|of| now_ms.saturating_sub(since[of]) >= SIGN_TIME_MAX_MS)
    }
}

impl History {
    /// Why the store may be one that only this node of a fleet uses. Nothing personal is written to
    /// such a store: once `lake.url` is corrected, no deletion would reach it.
    ///
    /// # Errors
    /// The store cannot be read.
    pub(in crate::lake) async fn unshared(
        &self,
        router: &ShardRouter,
    ) -> Result<Option<String>, String> {
        let Some(store) = &self.store else { return Ok(None) };
        let why = "no other node has written to this node's history store yet: all need the same \
                   `lake.url`, and a directory has to be shared between them";
        Ok(self.peers.is_alone(store, router).await?.then(|| why.to_owned()))
    }
}

fn other_members(cluster: &Cluster) -> BTreeSet<u64> {
    let state = cluster.state();
    state.present().map(|(member, _)| member).filter(|member| *member != cluster.me()).collect()
}

/// The processes of the other members to which this node is connected.
fn connected_runs(cluster: &Cluster) -> BTreeMap<u64, String> {
    let members = other_members(cluster);
    let table = cluster.peers().watch();
    let table = table.borrow();
    let runs = table.connected.values().map(|peer| (peer.node.member(), peer.boot.to_string()));
    runs.filter(|(member, _)| members.contains(member)).collect()
}

/// The object that names the process which has signed as a member.
fn run_name(member: u64) -> String {
    format!("_runs/{member:016x}")
}

/// The object that lists the processes which a member has found, one on each line.
fn found_name(member: u64) -> String {
    format!("{}-found", run_name(member))
}

/// Records that this process has signed the store, unless the store says so already. It may have
/// been set back, or have got a late write of an earlier process.
pub(super) async fn announce(store: &Store, router: &ShardRouter) -> Result<(), String> {
    let Some(cluster) = router.cluster() else { return Ok(()) };
    let (name, run) = (run_name(cluster.me()), cluster.peers().me().boot.to_string());
    if store.read(&name).await?.is_some_and(|signed| signed == run.as_bytes()) {
        return Ok(());
    }
    store.write(&name, run.into()).await
}

/// Whether connected peers that have signed the store are at least half of the members, and have at
/// least half of the replicas of each shard on this node.
pub(super) async fn is_vouched_for(store: &Store, router: &ShardRouter) -> Result<bool, String> {
    let Some(cluster) = router.cluster() else { return Ok(false) };
    let (me, mut vouching) = (cluster.me(), BTreeSet::new());
    for (member, run) in connected_runs(cluster) {
        let signed = store.read(&run_name(member)).await?;
        if signed.as_deref() == Some(run.as_bytes()) {
            vouching.insert(member);
        }
    }
    let has_half = |group: &[u64]| {
        let count = group.iter().filter(|member| vouching.contains(*member)).count();
        count > 0 && 2 * count >= group.len()
    };
    let state = cluster.state();
    let members: Vec<u64> = state.present().map(|(member, _)| member).collect();
    let groups = state.placement.iter().map(|placement| placement.replicas.as_slice());
    let has_shards = groups.filter(|group| group.contains(&me)).all(has_half);
    Ok(has_shards && has_half(members.as_slice()))
}
