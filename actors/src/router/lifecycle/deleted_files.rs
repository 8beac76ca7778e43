//! Keeps looking for files that another program has deleted from the data directory, and has them
//! written again from their [guards](tallymesh_storage::guards).

use std::sync::Arc;
use std::time::Duration;

use tallymesh_replica::LocalShards;

use crate::router::Inner;

/// Name of the actor in the supervision tree.
pub(super) const DELETED_FILES: &str = "deleted-files";
/// Pause between two checks, and what each file of history beside a shard adds to it. Listing years
/// of history then takes about a hundredth of the time.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_FOR_EACH_FILE: Duration = Duration::from_micros(200);
/// The files that say whose directory it is. They do not change once the node has started.
const IDENTITY: [&str; 4] = ["cluster.json", "node.json", "founding.json", "LOCK"];

/// Writes the deleted files at the top of the data directory again.
pub(super) async fn put_back_top_files(local: &LocalShards) {
    if let Some(files) = local.guards().map(|_| local.top_files().clone()) {
        // A panic has been logged.
        let _ = local.options().blocking.run(move || files.put_back_deleted()).await;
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
    inner.local.top_files().remember(&IDENTITY);
    let router = Arc::downgrade(inner);
    inner.services.supervisor.spawn(DELETED_FILES, move |mut context| {
        let router = router.clone();
        async move {
            let mut pause = Duration::ZERO;
            while context.pause(pause).await {
                // A check must not keep a router that was dropped from releasing its directory.
                let Some(local) = router.upgrade().map(|of| of.local.clone()) else { return };
                put_back_top_files(&local).await;
                put_back_log(&local).await;
                for shard in local.running() {
                    shard.parts.snapshots.put_back_deleted().await;
                }
                pause = pause_for(&local);
            }
        }
    });
}
