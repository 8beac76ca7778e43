//! Keeps looking for files that another program has deleted from the data directory, and has them
//! written again from their [guards](tallymesh_storage::guards).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tallymesh_cluster::meta::group::MetaGroup;
use tallymesh_replica::LocalShards;
use tallymesh_storage::guards::GuardedDir;

use crate::router::Inner;

/// Name of the actor in the supervision tree.
pub(super) const DELETED_FILES: &str = "deleted-files";
/// Pause between two checks, and what each file of history beside a shard adds to it. Listing years
/// of history then takes about a hundredth of the time.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_FOR_EACH_FILE: Duration = Duration::from_micros(200);
/// The files that say whose directory it is. They do not change once the node has started.
const IDENTITY: [&str; 4] = ["cluster.json", "node.json", "founding.json", "LOCK"];

/// The small files at the top of the data directory.
#[derive(Clone)]
pub(in crate::router) struct TopFiles {
    dir: Arc<GuardedDir>,
    identity: Arc<[(&'static str, Bytes)]>,
}

impl TopFiles {
    /// `None` on a simulated disk.
    pub(super) fn read(local: &LocalShards) -> Option<Self> {
        let (disk, dir) = (&local.options().disk, &local.options().data_dir);
        let guarded = local.guards()?.of_dir(dir)?;
        let read = |name: &'static str| Some((name, disk.read(&dir.join(name)).ok()?));
        Some(Self {
            dir: guarded.into(),
            identity: IDENTITY.into_iter().filter_map(read).collect(),
        })
    }

    /// Writes the missing ones again.
    pub(super) async fn put_back(&self, local: &LocalShards, meta: &MetaGroup) {
        let mut failures = Vec::from_iter(meta.put_back(self.dir.clone()).await.err());
        let (dir, identity) = (self.dir.clone(), self.identity.clone());
        let path = local.options().data_dir.clone();
        let write = move || {
            let failure = |(name, content): &(&str, Bytes)| {
                Some((path.join(name), dir.put_back_small(name, content).err()?))
            };
            Vec::from_iter(identity.iter().filter_map(failure))
        };
        failures.extend(local.options().blocking.run(write).await.unwrap_or_default());
        self.dir.note_missing(&failures);
    }
}

/// Writes the deleted segments of the log again.
pub(super) async fn put_back_log(local: &LocalShards) {
    if let Some(log) = local.guards().map(|_| local.log().clone()) {
        // A panic has been logged.
        let _ = local.options().blocking.run(move || log.put_back_deleted()).await;
    }
}

fn pause_for(local: &LocalShards) -> Duration {
    let histories = local.status(|_| None).into_iter().map(|shard| shard.history);
    let files: u64 = histories.map(|history| history.here.files + history.raw_here.files).sum();
    PAUSE_MIN + PAUSE_FOR_EACH_FILE * u32::try_from(files).unwrap_or(u32::MAX)
}

pub(super) fn start(inner: &Arc<Inner>) {
    let router = Arc::downgrade(inner);
    inner.services.supervisor.spawn(DELETED_FILES, move |mut context| {
        let router = router.clone();
        async move {
            // A check must not keep a router that was dropped from releasing its directory.
            let parts = |of: Arc<Inner>| (of.local.clone(), of.meta.clone(), of.top_files.clone());
            // The first check opens the guards of history.
            let mut pause = Duration::ZERO;
            while context.pause(pause).await {
                let Some((local, meta, top_files)) = router.upgrade().map(parts) else { return };
                if let Some(top_files) = top_files {
                    top_files.put_back(&local, &meta).await;
                }
                put_back_log(&local).await;
                for shard in local.running() {
                    shard.parts.snapshots.put_back_deleted().await;
                }
                pause = pause_for(&local);
            }
        }
    });
}
