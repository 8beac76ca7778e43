//! Removes the keys that have no window in memory any more. That frees their share of the budget,
//! and takes the dimension values of deleted and expired events off the disk.

use std::collections::HashMap;

use parking_lot::Mutex;
use tallymesh_actors::ShardRouter;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::time::DAY_MS;
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::shard::history::KeysInUse;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::lake::{History, RECHECK_MS, SHARD_TIMEOUT, apply, look};
use crate::node::pause;

/// Time between searches without a special reason. Each reads the key of every window in memory.
const SEARCH_INTERVAL_MS: i64 = DAY_MS;

/// When the next search is due. It is at once for a shard that is not listed, since the previous
/// leader may have left one unfinished.
#[derive(Default)]
pub(super) struct KeySearches(Mutex<HashMap<ShardId, Pause>>);

#[derive(Clone, Copy)]
struct Pause {
    until_ms: i64,
    /// [`ShardState::last_replay`]: a later deletion or replay ends the pause. Even one that
    /// failed leaves keys behind.
    last_replay: Option<u64>,
}

impl KeySearches {
    pub fn make_due(&self, shard: ShardId) {
        self.0.lock().remove(&shard);
    }

    pub fn keep_only(&self, led: &[ShardId]) {
        self.0.lock().retain(|shard, _| led.contains(shard));
    }

    /// Searches a shard if that is due. Returns whether it removed keys.
    pub async fn remove_unused(&self, router: &ShardRouter, shard: ShardId, now_ms: i64) -> bool {
        let paused = self.0.lock().get(&shard).copied();
        let paused = paused.filter(|it| pause::lasts(it.until_ms, SEARCH_INTERVAL_MS, now_ms));
        let due = look(router, shard, move |state| {
            let is_due = paused.is_none_or(|it| it.last_replay != state.last_replay());
            (is_due && state.can_remove_keys()).then(|| (state.last_replay(), state.keys_in_use()))
        });
        let Some((last_replay, keys)) = due.await.flatten() else { return false };
        let removed = remove(router, shard, keys).await;
        if removed.is_none() {
            tracing::info!(%shard, "cannot remove unused keys while the shard is busy; retrying later");
        }
        let pause_ms = if removed.is_some() { SEARCH_INTERVAL_MS } else { RECHECK_MS };
        let until_ms = now_ms.saturating_add(pause_ms);
        self.0.lock().insert(shard, Pause { until_ms, last_replay });
        removed == Some(true)
    }
}

impl History {
    /// Does a search that is due right away if the shard is short of keys, because none can be
    /// removed during a replay. Gives up if the shard stays busy with its files.
    pub(crate) async fn free_keys_for_replay(&self, router: &ShardRouter, shard: ShardId) {
        let is_short = look(router, shard, ShardState::is_short_of_keys).await == Some(true);
        if !is_short || !router.knows_history() {
            return;
        }
        let Ok(_moves) = timeout(SHARD_TIMEOUT, self.lock_moves(shard)).await else { return };
        let now_ms = router.clock().wall_ms();
        self.maintenance.key_searches.remove_unused(router, shard, now_ms).await;
    }
}

/// Returns whether there was anything to remove, or `None` if the attempt failed.
async fn remove(router: &ShardRouter, shard: ShardId, keys: KeysInUse) -> Option<bool> {
    let Some(first) = spawn_blocking(|| keys.first_entry()).await.ok()? else { return Some(false) };
    if !apply(router, shard, &first, &[]).await {
        return None;
    }
    let keys = look(router, shard, ShardState::keys_in_use).await?;
    let second = spawn_blocking(|| keys.second_entry()).await.ok()??;
    apply(router, shard, &second, &[]).await.then_some(true)
}
