//! Moves raw events of the shards that this node leads to files.

use tallymesh_actors::ShardRouter;
use tallymesh_lake::events::columns::{Typing, Wanted};
use tallymesh_lake::events::write_events;
use tallymesh_lake::windows::write::Written;
use tallymesh_protocol::hash::{ShardId, named_shards};
use tallymesh_protocol::history::{ENTRY_FILES_BYTES_MAX, HistoryFile};
use tallymesh_protocol::retention::OwnRetention;
use tallymesh_replica::ShardStatus;
use tallymesh_storage::raw::LeavingRaw;

use super::{Check, due_times};
use crate::lake::{History, apply, columns, look};

/// Maximum amount of in-memory data to write at once, in bytes.
const UNPACKED_BYTES_MAX: u64 = 64 << 20;
/// Raw events beyond `lake.raw` from which `/health` warns, in bytes. Less than that is usual: they
/// only leave after a snapshot, and a file at a time.
const BACKLOG_BYTES_MIN: u64 = 1 << 30;

/// The warning for a node whose shards have these raw events, and should have at most `bytes_max`.
fn backlog_warning(bytes: u64, bytes_max: u64) -> Option<String> {
    let waiting = bytes.saturating_sub(bytes_max);
    (waiting >= BACKLOG_BYTES_MIN).then(|| {
        format!(
            "{} MiB of raw events beyond lake.raw wait to be written as Parquet, and take about \
             three times the disk space until then; if this keeps growing, add cores or nodes",
            waiting >> 20
        )
    })
}

/// Writes as many events to files as one log entry can hold; the rest are written next time. Also
/// returns the properties that should get their own columns.
fn write(
    mut leaving: LeavingRaw,
    shard: ShardId,
    mut typing: Typing,
    own: Option<&OwnRetention>,
) -> Result<(Vec<Written>, LeavingRaw, Wanted), String> {
    leaving.at_most(UNPACKED_BYTES_MAX).map_err(|error| error.to_string())?;
    let mut written = loop {
        let written =
            write_events(&leaving, shard, &mut typing).map_err(|error| error.to_string())?;
        let bytes: usize = written.iter().map(|written| written.bytes.len()).sum();
        if bytes <= ENTRY_FILES_BYTES_MAX {
            break written;
        }
        // Even one batch can be too much, since each of its months gets a file with all columns.
        if !leaving.halve() {
            return Err(format!("one event takes {bytes} bytes, more than a log entry holds"));
        }
    };
    if let Some(own) = own {
        written.iter_mut().for_each(|written| due_times::mark(written, own));
    }
    Ok((written, leaving, typing.wanted))
}

/// Like [`write`], but if the cluster agrees on new columns, writes the files again with them. That
/// is rare, because each column is added only once. Returns `None` after a panic, which has been
/// logged.
async fn write_with_columns(
    router: &ShardRouter,
    mut leaving: LeavingRaw,
    shard: ShardId,
) -> Option<Result<(Vec<Written>, LeavingRaw), String>> {
    let (mut is_again, own) = (false, due_times::shorter(router));
    loop {
        let (typing, own) = (columns::typing(router, None), own.clone());
        let written =
            tokio::task::spawn_blocking(move || write(leaving, shard, typing, own.as_deref()));
        let (written, left, wanted) = match written.await.ok()? {
            Ok(written) => written,
            Err(error) => return Some(Err(error)),
        };
        if is_again || wanted.is_empty() || !columns::agree(router, &wanted).await {
            return Some(Ok((written, left)));
        }
        (leaving, is_again) = (left, true);
    }
}

impl History {
    /// Warns if files are written more slowly than events arrive.
    pub(super) fn backlog(&self, led: &[ShardStatus]) -> Option<String> {
        let bytes = led.iter().map(|shard| shard.history.raw_bytes).sum();
        let bytes_max = self.shard_raw_bytes_max.saturating_mul(led.len() as u64);
        backlog_warning(bytes, bytes_max)
    }

    /// Warns if the raw events of some of these shards cannot be written at all.
    pub(super) fn failed_moves(&self, led: &[ShardId]) -> Option<String> {
        let mut failed = self.maintenance.failed_moves.lock();
        failed.retain(|shard, _| led.contains(shard));
        let why = failed.values().next()?;
        Some(format!(
            "raw events of {} cannot be written as Parquet, so they stay on this disk, deleted \
             ones too ({why}): `tallymesh audit` finds damaged files",
            named_shards(&Vec::from_iter(failed.keys().map(|shard| shard.0)))
        ))
    }

    pub(in crate::lake) fn forget_failed_move(&self, shard: ShardId) {
        self.maintenance.failed_moves.lock().remove(&shard);
    }

    /// Moves the oldest raw events of a shard to files, if that is due. Returns whether it did.
    pub(in crate::lake) async fn offload_raw_events(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        now_ms: i64,
    ) -> bool {
        // Nodes running older versions cannot apply raw-event log entries, and would stop at them.
        // After a failure, the next attempt is delayed.
        if !router.knows_raw() || self.maintenance.is_paused(shard, Check::MoveEvents, now_ms) {
            return false;
        }
        let bytes_max = self.shard_raw_bytes_max.min(self.disk_budget.bytes_max_of(router, shard));
        let leaving = look(router, shard, move |state| state.leaving_raw(bytes_max)).await;
        let Some(leaving) = leaving.flatten() else {
            self.forget_failed_move(shard);
            return false;
        };
        self.write_raw_events(router, shard, leaving, now_ms).await
    }

    /// Moves these events to files. Returns whether that succeeded.
    pub(in crate::lake) async fn write_raw_events(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        leaving: LeavingRaw,
        now_ms: i64,
    ) -> bool {
        let written = write_with_columns(router, leaving, shard).await;
        let (written, leaving) = match written.unwrap_or_else(|| Err("a panic".to_owned())) {
            Ok(written) => written,
            Err(error) => {
                tracing::error!(%shard, error, "cannot move raw events to files: writing failed");
                self.maintenance.pause(shard, Check::MoveEvents, now_ms);
                self.maintenance.failed_moves.lock().insert(shard, error);
                return false;
            }
        };
        self.forget_failed_move(shard);
        let bytes: u64 = written.iter().map(|written| written.file.bytes).sum();
        let (contents, files): (Vec<Vec<u8>>, Vec<HistoryFile>) =
            written.into_iter().map(|Written { bytes, file }| (bytes, file)).unzip();
        let events: u64 = files.iter().map(|file| file.events).sum();
        let has_left = apply(router, shard, &leaving.entry(files), &contents).await;
        if has_left {
            tracing::info!(%shard, events, bytes, "moved raw events to files");
        }
        has_left
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_backlog_is_reported() {
        assert_eq!([3, 4].map(|gib| backlog_warning((gib << 30) + 1, 4 << 30)), [None, None]);
        let warning = backlog_warning(6 << 30, 4 << 30).expect("a warning");
        assert!(warning.starts_with("2048 MiB of raw events"), "{warning}");
    }
}
