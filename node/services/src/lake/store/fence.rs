//! Keeps nodes out of the store that a recovery has left behind. If enough of them return, they
//! elect leaders among themselves, and would take all newer files for orphans. They may never reach
//! a member that tells them, but they do reach the store.

use serde::{Deserialize, Serialize};
use tallymesh_actors::ShardRouter;
use tallymesh_cluster::meta::MemberState;

use super::client::Store;

/// The object that has the [`Fence`]. No tenant's folder has this name.
const NAME: &str = "_recovery.json";

/// The cluster after its latest recovery.
#[derive(Default, Serialize, Deserialize)]
struct Fence {
    epoch: u32,
    /// A cluster with one of these members stays out, even after recoveries of its own.
    removed: Vec<u64>,
}

impl Fence {
    /// A damaged fence counts as none, and so is written again.
    async fn read(store: &Store) -> Result<Self, String> {
        let json = store.read(NAME).await?;
        Ok(json.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default())
    }
}

/// If the cluster has continued without this node, says so and what to do.
///
/// # Errors
/// The store cannot be read.
pub async fn exclusion(store: &Store, router: &ShardRouter) -> Result<Option<String>, String> {
    let Some(cluster) = router.cluster() else { return Ok(None) };
    if let Some(notice) = cluster.removed() {
        return Ok(Some(notice.to_owned()));
    }
    let Fence { epoch, removed } = Fence::read(store).await?;
    let state = router.agreed().state().clone();
    let has_removed = state.present().any(|(member, _)| removed.contains(&member));
    Ok((epoch > state.epoch || has_removed).then(|| {
        format!(
            "the cluster was recovered, and this node is not part of that or has not heard of it \
             yet; if this lasts, stop it; to continue with it instead and lose the files of the \
             recovered nodes, stop those and delete {}",
            store.location(NAME)
        )
    }))
}

/// Records the latest recovery in the store, unless it is there.
///
/// # Errors
/// The store cannot be read or written.
pub async fn raise(store: &Store, router: &ShardRouter) -> Result<(), String> {
    let state = router.agreed().state().clone();
    if state.epoch == 0
        || router.cluster().is_none()
        || Fence::read(store).await?.epoch >= state.epoch
    {
        return Ok(());
    }
    let removed = state.members.iter().filter(|(_, member)| member.state == MemberState::Removed);
    let fence = Fence { epoch: state.epoch, removed: removed.map(|(number, _)| *number).collect() };
    store.write(NAME, serde_json::json!(fence).to_string().into()).await
}
