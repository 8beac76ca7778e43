//! Tells a member whose disk was rolled back from a member of a stale copy of the whole fleet. Both
//! find an unknown signature in the store. But the first gets all that it lacks from its peers, so
//! it needs no operator. Its peers are the very processes that have signed the store.

use std::collections::BTreeSet;

use tallymesh_actors::ShardRouter;

use super::client::Store;

/// The object that names the process which has signed as a member.
fn run_name(member: u64) -> String {
    format!("_runs/{member:016x}")
}

/// Records that this process has signed the store.
pub(super) async fn announce(store: &Store, router: &ShardRouter) -> Result<(), String> {
    let Some(cluster) = router.cluster() else { return Ok(()) };
    let run = cluster.peers().me().boot.to_string();
    store.write(&run_name(cluster.me()), run.into()).await
}

/// Whether connected peers that have signed the store are at least half of the members, and have at
/// least half of the replicas of each shard on this node.
pub(super) async fn is_vouched_for(store: &Store, router: &ShardRouter) -> Result<bool, String> {
    let Some(cluster) = router.cluster() else { return Ok(false) };
    let runs: Vec<(u64, String)> = {
        let table = cluster.peers().watch();
        let table = table.borrow();
        let peers = table.connected.values();
        peers.map(|peer| (peer.node.member(), peer.boot.to_string())).collect()
    };
    let (me, mut vouching) = (cluster.me(), BTreeSet::new());
    for (member, run) in runs {
        let signed = store.read(&run_name(member)).await?;
        if member != me && signed.as_deref() == Some(run.as_bytes()) {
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
