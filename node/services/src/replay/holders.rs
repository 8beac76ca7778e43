//! Remembers which files of raw events hold the events that a replay deletes, and examines the
//! files that its reading has not seen: those written since, or all after a change of leader.

use std::collections::HashMap;
use std::sync::Arc;

use futures::StreamExt;
use parking_lot::Mutex;
use tallymesh_actors::ShardRouter;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::log_format::FORMAT_HOLDERS;
use tallymesh_replica::local::Unread;
use tallymesh_storage::raw::OpenRaw;
use tallymesh_storage::shard::replay::{Deletion, Holders};

use crate::lake::History;

/// Number of unreadable files after which the others are not examined, and so are rewritten. A
/// store that is down must not hold up a deletion for one timeout per file.
const UNREAD_FILES_MAX: usize = 3;

/// The findings for the shards that this node leads.
#[derive(Default)]
pub struct HoldersSeen(Mutex<HashMap<u16, Holders>>);

fn can_be_named(router: &ShardRouter) -> bool {
    router.agreed().state().all_read(FORMAT_HOLDERS)
}

impl HoldersSeen {
    pub fn set(&self, shard: ShardId, holders: Holders) {
        self.0.lock().insert(shard.0, holders);
    }

    pub fn clear(&self) {
        self.0.lock().clear();
    }

    /// Reads the files that may hold events of the deletion, and about which nothing is known.
    pub async fn examine(
        &self,
        router: &ShardRouter,
        history: &Arc<History>,
        shard: ShardId,
        deletion: Deletion,
    ) {
        if !can_be_named(router) {
            return;
        }
        let unknown = self.0.lock().entry(shard.0).or_default().unknown(&deletion);
        let (deletion, mut unread) = (Arc::new(deletion), 0);
        let mut files = history.events_in_order(router, unknown);
        while let Some((kept, opened)) = files.next().await {
            let holds = look(deletion.clone(), opened).await;
            unread += usize::from(holds.is_none());
            let (attempt, holds) = (deletion.attempt, holds.unwrap_or(true));
            self.0.lock().entry(shard.0).or_default().note(attempt, &kept.file, holds);
            if unread >= UNREAD_FILES_MAX {
                return;
            }
        }
    }

    /// The files that the swap names. `None` has it mark all files of the same days.
    pub fn names(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        deletion: &Deletion,
    ) -> Option<Vec<String>> {
        if !can_be_named(router) {
            return None;
        }
        self.0.lock().get(&shard.0)?.names(deletion)
    }
}

/// Whether a file holds events of the deletion. `None` if it cannot be read.
async fn look(deletion: Arc<Deletion>, opened: Result<Arc<dyn OpenRaw>, Unread>) -> Option<bool> {
    let open = opened.ok()?;
    tokio::task::spawn_blocking(move || deletion.is_in(&*open).ok()).await.ok()?
}
