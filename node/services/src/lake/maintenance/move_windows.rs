//! Moves windows of the shards that this node leads to files, and says when they take more memory
//! than they should.

use tallymesh_actors::ShardRouter;
use tallymesh_lake::windows::write::{Written, write_at_most};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::{ENTRY_FILES_BYTES_MAX, HistoryFile};
use tallymesh_protocol::log_format::FORMAT_EARLY;
use tallymesh_replica::ShardStatus;
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::shard::history::{EarlyStep, LeavingShard};
use tallymesh_storage::windows::EARLY_BYTES_MIN;

use super::Check;
use crate::lake::{History, apply, look, name_dimensions};

/// Windows beyond `lake.hot` from which `/health` warns, in bytes. Less than that is usual: they
/// leave a file at a time, and a whole hour becomes free to leave at once.
const EXCESS_BYTES_MIN: u64 = 1 << 30;

/// The warning for a node whose shards should have at most `bytes_max` of windows each. `shards`
/// has the size of their windows, and the part of it that cannot leave yet.
fn excess_warning(shards: impl Iterator<Item = (u64, u64)>, bytes_max: u64) -> Option<String> {
    let (mut excess, mut staying) = (0, 0);
    for (bytes, staying_bytes) in shards {
        excess += bytes.saturating_sub(bytes_max);
        staying += staying_bytes.saturating_sub(bytes_max);
    }
    (excess >= EXCESS_BYTES_MIN).then(|| {
        format!(
            "windows take {} MiB more than their shards' shares of lake.hot: {} MiB are still \
             being counted and cannot leave yet (raise lake.hot), and {} MiB wait to be written \
             as Parquet (if this keeps growing, add cores or nodes)",
            excess >> 20,
            staying >> 20,
            excess.saturating_sub(staying) >> 20
        )
    })
}

impl History {
    /// Warns if windows take far more than `lake.hot`, and says why.
    pub(super) fn excess(&self, led: &[ShardStatus]) -> Option<String> {
        let sizes = led.iter().map(|shard| (shard.window_bytes, shard.history.staying_bytes));
        excess_warning(sizes, self.shard_bytes_max)
    }

    /// Moves windows to files or frees keys, if that is due. Returns whether it did.
    pub(super) async fn relieve_memory(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        now_ms: i64,
    ) -> bool {
        let bytes_max = self.shard_bytes_max.min(self.disk_budget.bytes_max_of(router, shard));
        let has_moved = match look(router, shard, move |state| state.leaving(bytes_max)).await {
            Some(Some(leaving)) => self.write_windows(router, shard, leaving).await,
            Some(None) => self.offload_early(router, shard, bytes_max).await,
            None => false,
        };
        if has_moved {
            return true;
        }
        if !self.maintenance.is_paused(shard, Check::Keys, now_ms) {
            self.maintenance.pause(shard, Check::Keys, now_ms);
            // Move old windows to files first, so that the search for unused keys only has to run
            // once.
            let leaving = look(router, shard, ShardState::leaving_for_keys).await.flatten();
            if let Some(leaving) = leaving
                && self.write_windows(router, shard, leaving).await
            {
                self.maintenance.resume(shard, Check::Keys);
                return true;
            }
            let is_urgent =
                |state: &ShardState| state.is_short_of_keys() && !state.history_files().is_empty();
            if look(router, shard, is_urgent).await == Some(true) {
                self.maintenance.key_searches.make_due(shard);
            }
        }
        self.maintenance.key_searches.remove_unused(router, shard, now_ms).await
    }

    /// Takes a step towards moving windows whose hour, day or month is still written to, if memory
    /// is short. Returns whether it did.
    async fn offload_early(&self, router: &ShardRouter, shard: ShardId, bytes_max: u64) -> bool {
        // Nodes running older versions cannot apply these log entries, and would stop at them.
        if !router.agreed().state().all_read(FORMAT_EARLY) {
            return false;
        }
        let step =
            look(router, shard, move |state| state.leaving_early(bytes_max, EARLY_BYTES_MIN)).await;
        match step.flatten() {
            Some(EarlyStep::Leave(leaving)) => self.write_windows(router, shard, leaving).await,
            Some(EarlyStep::RollUp(entry)) => apply(router, shard, &entry, &[]).await,
            None => false,
        }
    }

    /// Moves these windows to files. Returns whether that succeeded.
    async fn write_windows(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        mut leaving: LeavingShard,
    ) -> bool {
        if let Err(error) = name_dimensions(router, shard, &mut leaving.dimensions).await {
            tracing::info!(%shard, error, "windows cannot move to files yet");
            return false;
        }
        let may_split = router.agreed().state().all_read(FORMAT_EARLY);
        let written = tokio::task::spawn_blocking(move || {
            let written = write_at_most(&mut leaving, shard, ENTRY_FILES_BYTES_MAX, may_split);
            (written, leaving)
        })
        .await;
        let (written, leaving) = match written {
            Ok((Ok(written), leaving)) => (written, leaving),
            Ok((Err(error), _)) => {
                tracing::error!(
                    %shard, %error, "cannot move windows to a history file: writing failed"
                );
                return false;
            }
            // The task panicked, and the panic has been logged.
            Err(_) => return false,
        };
        let bytes: u64 = written.iter().map(|written| written.file.bytes).sum();
        if bytes > ENTRY_FILES_BYTES_MAX as u64 {
            tracing::error!(
                %shard, bytes, "cannot move windows to a history file: the file would be too large"
            );
            return false;
        }
        let (contents, files): (Vec<Vec<u8>>, Vec<HistoryFile>) =
            written.into_iter().map(|Written { bytes, file }| (bytes, file)).unzip();
        let windows: u64 = files.iter().map(|file| file.windows).sum();
        let has_left = apply(router, shard, &leaving.entry(files), &contents).await;
        if has_left {
            tracing::info!(%shard, windows, bytes, "moved windows to a history file");
        }
        has_left
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_excess_is_reported_with_its_reasons() {
        let warning = |shards: &[(u64, u64)]| {
            excess_warning(shards.iter().map(|(all, stays)| (all << 20, stays << 20)), 256 << 20)
        };
        assert_eq!(warning(&[(1_200, 1_200), (256, 0)]), None);
        let text = warning(&[(1_256, 956), (356, 100), (10, 10)]).expect("a warning");
        for part in ["take 1100 MiB more", "700 MiB are still being counted", "400 MiB wait"] {
            assert!(text.contains(part), "{text}");
        }
    }
}
