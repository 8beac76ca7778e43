//! Remembers the files that were missing or damaged when this node last read them. `/health` warns
//! of them, and a search checks them, because a listing of the store does not show damage.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use tallymesh_actors::ShardRouter;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::HistoryFile;
use tokio::time::Instant;

use crate::lake::History;

/// Maximum number of files to remember.
const FILES_MAX: usize = 10_000;
/// For how long a failure is a warning. Somebody may have put the file back, unseen by this node.
const WARNING_TIME: Duration = Duration::from_secs(3_600);
/// How often to check that the shards still need these files.
const REVIEW_EVERY: Duration = Duration::from_secs(10);

/// When each file last failed, by name.
#[derive(Default)]
pub struct Suspects(Mutex<BTreeMap<String, Instant>>);

impl Suspects {
    pub fn add(&self, file: &HistoryFile) {
        let mut files = self.0.lock();
        files.insert(file.name.clone(), Instant::now());
        if files.len() > FILES_MAX {
            files.pop_first();
        }
    }

    pub fn remove(&self, name: &str) {
        self.0.lock().remove(name);
    }

    pub fn names(&self) -> BTreeSet<String> {
        self.0.lock().keys().cloned().collect()
    }

    pub fn warning(&self) -> Option<String> {
        let files = self.0.lock();
        let mut recent = files.iter().filter(|(_, failed)| failed.elapsed() < WARNING_TIME);
        let (first, _) = recent.next()?;
        let others = match recent.count() {
            0 => "was".to_owned(),
            more => format!("and {more} more were"),
        };
        Some(format!(
            "the history file {first} {others} missing or damaged within the last hour: tallymesh \
             lake repair"
        ))
    }
}

impl History {
    /// Ends the warnings about a file, because it is back or no longer needed.
    pub(in crate::lake) fn forget_failures(&self, name: &str) {
        self.suspects.remove(name);
        self.maintenance.forget_postponed(name);
        self.upload_retries.postponed.remove(name);
    }

    /// Forgets the suspects that have expired or were replaced, until the node stops.
    pub(in crate::lake) async fn keep_reviewing_suspects(&self, router: &ShardRouter) {
        loop {
            tokio::time::sleep(REVIEW_EVERY).await;
            self.review_suspects(router);
        }
    }

    fn review_suspects(&self, router: &ShardRouter) {
        let mut unused = self.suspects.names();
        for shard in (0..router.shards()).map(ShardId) {
            if unused.is_empty() {
                return;
            }
            router.local().glance(shard, |state| {
                state.kept_files().for_each(|kept| _ = unused.remove(&kept.file.name));
            });
        }
        unused.iter().for_each(|name| self.forget_failures(name));
    }
}
