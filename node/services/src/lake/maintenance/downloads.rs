//! Fetches stored files for maintenance, while the writers go on with other work.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tallymesh_actors::ShardRouter;
use tallymesh_protocol::hash::ShardId;
use tallymesh_storage::windows::KeptFile;
use tokio::time::Instant;

use super::Task;
use crate::lake::History;

/// The contents of files, by name. They are held here because a large query may empty the caches
/// before the writer's turn has come.
pub type Contents = HashMap<String, Bytes>;

/// The state of a shard's download.
#[derive(Clone)]
pub enum Download {
    None,
    /// Queued or running.
    Wanted(Task, Vec<Arc<KeptFile>>),
    Arrived(Task, Contents),
    /// The task sits out a turn, or its unreadable files could keep all others from a download.
    Failed {
        task: Task,
        goes_on: bool,
    },
}

impl Download {
    /// Takes the files that have arrived, if they are for this task.
    pub fn take_for(&mut self, task: Task) -> Option<Contents> {
        match std::mem::replace(self, Self::None) {
            Self::Arrived(owner, contents) if owner == task => return Some(contents),
            other => *self = other,
        }
        None
    }
}

/// The store has failed, and not just lacked a file.
pub struct StoreFailed;

#[derive(Default)]
pub struct Downloads {
    shards: Mutex<HashMap<ShardId, Download>>,
    /// Since when the store has failed every download, UTC milliseconds.
    outage_since_ms: Mutex<Option<i64>>,
}

impl Downloads {
    /// Returns the state of a shard's download. One that is over is handed out only once.
    pub fn take(&self, shard: ShardId) -> Download {
        let mut shards = self.shards.lock();
        match shards.get(&shard) {
            Some(wanted @ Download::Wanted(..)) => wanted.clone(),
            _ => shards.remove(&shard).unwrap_or(Download::None),
        }
    }

    pub fn request(&self, shard: ShardId, task: Task, files: Vec<Arc<KeptFile>>) -> Download {
        let wanted = Download::Wanted(task, files);
        self.shards.lock().insert(shard, wanted.clone());
        wanted
    }

    pub fn wanted(&self, shard: ShardId) -> Option<(Task, Vec<Arc<KeptFile>>)> {
        match self.shards.lock().get(&shard)? {
            Download::Wanted(task, files) => Some((*task, files.clone())),
            _ => None,
        }
    }

    pub fn keep_only(&self, led: &[ShardId]) {
        self.shards.lock().retain(|shard, _| led.contains(shard));
    }

    /// For how long the store has failed every download. `None` if it answered the last one.
    pub fn outage_ms(&self, now_ms: i64) -> Option<i64> {
        self.outage_since_ms.lock().map(|since_ms| now_ms.saturating_sub(since_ms))
    }

    fn note_answer(&self, has_store_failed: bool, now_ms: i64) {
        let mut since_ms = self.outage_since_ms.lock();
        *since_ms = has_store_failed.then(|| since_ms.unwrap_or(now_ms));
    }
}

impl History {
    /// Fetches the files that a task has asked for, up to the first that cannot be read.
    pub(in crate::lake) async fn download(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        began_ms: i64,
    ) -> Result<(), StoreFailed> {
        let downloads = &self.maintenance.downloads;
        let Some((task, files)) = downloads.wanted(shard) else { return Ok(()) };
        let (began, mut contents) = (Instant::now(), Contents::new());
        // Local files are taken along, because they may be uploaded before the task's next turn.
        for kept in files.iter().filter(|kept| !kept.is_stored()) {
            contents.extend(self.content(kept).await.map(|bytes| (kept.file.name.clone(), bytes)));
        }
        for kept in files.iter().filter(|kept| kept.is_stored()) {
            let room = self.job_room.hold(&kept.file).await;
            let content = self.stored_content(kept).await;
            drop(room);
            let (error, is_outage) = match content {
                Ok(Ok(content)) => {
                    contents.insert(kept.file.name.clone(), content);
                    continue;
                }
                Ok(Err(archived)) if archived.restore.is_some() => (archived, false),
                // A directory that is not mounted lacks all files.
                Ok(Err(lost)) => (lost, self.sees_store(router).await != Ok(true)),
                Err(why) => (why.into(), true),
            };
            let now_ms = began_ms + began.elapsed().as_millis() as i64;
            downloads.note_answer(is_outage, now_ms);
            let goes_on = self.maintenance.failed(shard, task, kept, &error, now_ms);
            downloads.shards.lock().insert(shard, Download::Failed { task, goes_on });
            return if is_outage { Err(StoreFailed) } else { Ok(()) };
        }
        downloads.note_answer(false, began_ms);
        downloads.shards.lock().insert(shard, Download::Arrived(task, contents));
        Ok(())
    }
}
