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
        // A file with replaced windows is urgent: open-format tables cannot include it until it is
        // rewritten.
        let is_superseded =
            look(router, shard, |state| state.history_files().iter().any(|kept| !kept.is_whole()))
                .await;
        let may_write =
            (is_due || is_superseded == Some(true)) && !self.is_paused(shard, REWRITE, now_ms);
        let did =
            if may_write { self.write_without(router, shard, now_ms).await } else { Ok(false) };
        // After a failure, the next file has its turn.
        if is_due && did == Ok(false) && !keeps_alike {
            self.recheck_at(shard, OWN_RETENTION, now_ms.saturating_add(RECHECK_MS));
        }
        did == Ok(true)
    }

    /// Rewrites one file to remove windows that were replaced or have expired. Returns whether
    /// there was such a file, or why it cannot be rewritten. It is then not retried immediately.
    async fn write_without(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        now_ms: i64,
    ) -> Result<bool, Unread> {
        let postponed = self.postponed(now_ms);
        let found = look(router, shard, move |state| {
            let (number, kept, gone) = state.file_with_expired(|name| !postponed.contains(name))?;
            let applied_index = state.applied_index();
            Some(Rewriting { applied_index, number, kept, gone, from_ms: i64::MIN })
        });
        let Some(found) = found.await.flatten() else { return Ok(false) };
        let kept = found.kept.clone();
        self.rewrite_windows(router, shard, found).await.inspect_err(|why| {
            // The open tables wait for a file with replaced windows, so it is not put off for hours.
            if kept.is_whole() {
                self.postpone(
                    &kept,
                    format!("its expired windows cannot be removed: {why}"),
                    now_ms,
                );
            }
            let may_be_outage = kept.is_stored() && why.restore.is_none();
            if !kept.is_whole() || may_be_outage {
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
        let postponed = self.postponed(now_ms);
        let found = look(router, shard, move |state| {
            let (kept, from_ms) = state.file_to_trim(|name| !postponed.contains(name))?;
            let (applied_index, number) = (state.applied_index(), state.moves());
            Some(Rewriting { applied_index, number, kept, gone: state.own_gone().clone(), from_ms })
        });
        let Some(found) = found.await.flatten() else { return false };
        let kept = found.kept.clone();
        let did = self.rewrite_windows(router, shard, found).await;
        if let Err(why) = &did {
            self.postpone(&kept, format!("its expired windows cannot be removed: {why}"), now_ms);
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
    ) -> Result<bool, Unread> {
        let open = match self.read(router, &kept).await {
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
                return Err(error.to_string().into());
            }
            // The task panicked, and the panic has been logged.
            Err(_) => return Ok(false),
        };
        let entry = HistoryEntry { number, what: Move::Rewrite { name, file } };
        Ok(apply(router, shard, &entry, contents.as_slice()).await)
    }
}
