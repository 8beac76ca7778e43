//! Each process of a fleet records in the store that it has signed. A signature survives when a
//! store or a data directory is copied, but this record names a process, which its peers can
//! compare with the one that they are connected to. That shows two things:
//!
//! - A peer uses another copy of the store. Uploads would then split history between the two.
//! - A member that finds an unknown signature was only rolled back, and is not part of a stale copy
//!   of the whole fleet. It gets all that it lacks from its peers, so it needs no operator.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use tallymesh_actors::ShardRouter;
use tallymesh_cluster::Cluster;

use super::client::Store;

/// Time for a peer that has started to sign, with two retries, in milliseconds.
const SIGN_TIME_MAX_MS: i64 = 45_000;

/// Which processes of its peers a node has found in the store.
#[derive(Default)]
pub struct PeerRuns {
    /// The last process of each member that was found.
    found: Mutex<BTreeMap<u64, String>>,
    /// Members whose process is missing, and since when.
    missing_since_ms: Mutex<BTreeMap<u64, i64>>,
    failure: Mutex<Option<String>>,
}

impl PeerRuns {
    /// Which peer has not signed in time, as of the last check.
    pub fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// Whether all connected peers use this very store.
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
        let (mut is_shared, runs) = (cluster.has_cluster_time(), connected_runs(cluster));
        self.missing_since_ms.lock().retain(|member, _| runs.contains_key(member));
        let mut failure = None;
        for (member, run) in runs {
            if self.found.lock().get(&member) == Some(&run) {
                continue;
            }
            // Older builds leave no record.
            if store.read(&run_name(member)).await?.is_none_or(|signed| signed == run.as_bytes()) {
                self.found.lock().insert(member, run);
                self.missing_since_ms.lock().remove(&member);
                continue;
            }
            let since_ms = *self.missing_since_ms.lock().entry(member).or_insert(now_ms);
            if now_ms.saturating_sub(since_ms) >= SIGN_TIME_MAX_MS {
                failure = Some(format!(
                    "{} has not written to this store since it started: it has another `lake.url`, \
                     or its own /health says why; uploads continue once it has, or is stopped",
                    cluster.state().name_of(member)
                ));
            }
            is_shared = false;
        }
        *self.failure.lock() = failure;
        Ok(is_shared)
    }
}

/// The processes of the other members to which this node is connected.
fn connected_runs(cluster: &Cluster) -> BTreeMap<u64, String> {
    let members: BTreeSet<u64> = cluster.state().present().map(|(member, _)| member).collect();
    let table = cluster.peers().watch();
    let table = table.borrow();
    let runs = table.connected.values().map(|peer| (peer.node.member(), peer.boot.to_string()));
    runs.filter(|(member, _)| *member != cluster.me() && members.contains(member)).collect()
}

/// The object that names the process which has signed as a member.
fn run_name(member: u64) -> String {
    format!("_runs/{member:016x}")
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
