//! Applies the retention of metrics and event names that are kept for less time than the rest:
//! deletes their expired windows and raw events in the shards that this node leads. Also removes
//! from files the windows that a replay has replaced, or that are past the general retention.

use std::sync::Arc;

use tallymesh_actors::ShardRouter;
use tallymesh_lake::windows::rewrite::rewrite;
use tallymesh_lake::windows::write::Written;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::{HistoryEntry, Move};
use tallymesh_protocol::log_format::FORMAT_OWN_RETENTION;
use tallymesh_replica::local::Unread;
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::windows::{KeptFile, OwnGone};

use super::{FILES, History, OWN_RETENTION, RECHECK_MS, REWRITE, apply, look};

/// A file of windows to rewrite, and what to leave out besides replaced windows.
struct Rewriting {
    applied_index: u64,
    /// Number of the history entry.
    number: u64,
    kept: Arc<KeptFile>,
    gone: Arc<OwnGone>,
    /// The windows of all metrics before this time are left out, UTC milliseconds.
    from_ms: i64,
}

impl Rewriting {
    fn of(state: &ShardState, kept: Arc<KeptFile>, from_ms: i64) -> Self {
        let (applied_index, number) = (state.applied_index(), state.moves());
        Self { applied_index, number, kept, gone: state.own_gone().clone(), from_ms }
    }
}

impl History {
    /// Does the most urgent retention work on a shard. Returns whether there was any.
    pub(super) async fn apply_own_retention(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        now_ms: i64,
    ) -> bool {
        // Nodes running older versions cannot apply these retention log entries, and would stop at
        // them.
        if !router.agreed().state().all_read(FORMAT_OWN_RETENTION) {
            return false;
        }
        let own = router.agreed().state().own_retention();
        // While no custom retention is set, the check is not postponed, so that the first one takes
        // effect soon.
        let (keeps_alike, is_due) = (own.is_none(), !self.is_paused(shard, OWN_RETENTION, now_ms));
        let entry = look(router, shard, move |state| {
            let expiring = || state.expiring(&|tenant, metric| own.of(tenant, metric));
            state
                .keeping_raw(&own)
                .or_else(|| if keeps_alike || !is_due { None } else { expiring() })
        });
        if let Some(entry) = entry.await.flatten() {
            return apply(router, shard, &entry, &[]).await;
        }
        if self.rewrite_replaced(router, shard, now_ms).await {
            return true;
        }
        let may_write = is_due && !self.is_paused(shard, REWRITE, now_ms);
        let did =
            if may_write { self.write_without(router, shard, now_ms).await } else { Ok(false) };
        // After a failure, the next file has its turn.
        if is_due && did == Ok(false) && !keeps_alike {
            self.recheck_at(shard, OWN_RETENTION, now_ms.saturating_add(RECHECK_MS));
        }
        did == Ok(true)
    }

    /// Rewrites one file without the windows that were replaced. Returns whether to go on at once.
    async fn rewrite_replaced(&self, router: &ShardRouter, shard: ShardId, now_ms: i64) -> bool {
        let retries = self.retries.clone();
        let found = look(router, shard, move |state| {
            let kept = retries.next_urgent(shard, state, |kept| !kept.file.is_raw(), now_ms)?;
            Some(Rewriting::of(state, kept, i64::MIN))
        });
        let Some(found) = found.await.flatten() else { return false };
        let name = found.kept.file.name.clone();
        let did = self.rewrite_windows(router, shard, found, now_ms).await;
        did.unwrap_or_else(|why| self.retries.urgent_failed(shard, &name, &why, now_ms))
    }

    /// Rewrites one file without the windows of metrics that have expired. Returns whether
    /// there was such a file, or why it cannot be rewritten. It is then not retried immediately.
    async fn write_without(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        now_ms: i64,
    ) -> Result<bool, Unread> {
        let retries = self.retries.clone();
        let found = look(router, shard, move |state| {
            let passed_over = retries.passed_over(state, now_ms);
            let kept = state.file_with_expired(|name| !passed_over.contains(name))?;
            Some(Rewriting::of(state, kept, i64::MIN))
        });
        let Some(found) = found.await.flatten() else { return Ok(false) };
        let kept = found.kept.clone();
        self.rewrite_windows(router, shard, found, now_ms).await.inspect_err(|why| {
            self.retries.postpone(
                &kept,
                format!("its expired windows cannot be removed: {why}"),
                now_ms,
            );
            let may_be_outage = kept.is_stored() && why.restore.is_none();
            if may_be_outage {
                self.recheck_at(shard, REWRITE, now_ms.saturating_add(RECHECK_MS));
            }
        })
    }

    /// Rewrites one file without its first days, which are past the general retention. Returns
    /// whether it did. An unreadable file, such as an archived one, does not hold up the others.
    pub(super) async fn trim_file(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        now_ms: i64,
    ) -> bool {
        // Nodes running older versions cannot apply this log entry, and would stop at it.
        if !router.agreed().state().all_read(FORMAT_OWN_RETENTION) {
            return false;
        }
        let retries = self.retries.clone();
        let found = look(router, shard, move |state| {
            let passed_over = retries.passed_over(state, now_ms);
            let (kept, from_ms) = state.file_to_trim(|name| !passed_over.contains(name))?;
            Some(Rewriting::of(state, kept, from_ms))
        });
        let Some(found) = found.await.flatten() else { return false };
        let kept = found.kept.clone();
        let did = self.rewrite_windows(router, shard, found, now_ms).await;
        if let Err(why) = &did {
            self.retries.postpone(
                &kept,
                format!("its expired windows cannot be removed: {why}"),
                now_ms,
            );
        }
        if did != Ok(false) {
            self.recheck_at(shard, FILES, 0);
        }
        did == Ok(true)
    }

    /// Returns whether the file was replaced, or why it cannot be rewritten, which is logged.
    async fn rewrite_windows(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        Rewriting { applied_index, number, kept, gone, from_ms }: Rewriting,
        now_ms: i64,
    ) -> Result<bool, Unread> {
        let open = match self.retries.timed(&kept, now_ms, self.read(router, &kept)).await {
            Ok(open) => open,
            Err(error) => {
                tracing::warn!(
                    %shard,
                    %error,
                    "cannot read a history file to remove replaced or expired windows; retrying \
                     later"
                );
                return Err(error);
            }
        };
        let name = kept.file.name.clone();
        let written = tokio::task::spawn_blocking(move || {
            rewrite(&open, &kept, shard, applied_index, &gone, from_ms)
        });
        let (contents, file) = match written.await {
            Ok(Ok(written)) => written.map(|Written { bytes, file }| (bytes, file)).unzip(),
            Ok(Err(error)) => {
                tracing::error!(
                    %shard,
                    %error,
                    name,
                    "cannot rewrite a history file without replaced or expired windows; retrying \
                     later"
                );
                return Err(format!("{name}: {error}").into());
            }
            Err(panic) => return Err(format!("{name}: {panic}").into()),
        };
        let entry = HistoryEntry { number, what: Move::Rewrite { name, file } };
        Ok(apply(router, shard, &entry, contents.as_slice()).await)
    }
}
