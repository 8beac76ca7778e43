//! Applies the retention of metrics and event names that are kept for less time than the rest:
//! deletes their expired windows and raw events in the shards that this node leads. Also removes
//! from files the windows that a replay has replaced.

use tallymesh_actors::ShardRouter;
use tallymesh_lake::rewrite::rewrite;
use tallymesh_lake::write::Written;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::{HistoryEntry, Move};
use tallymesh_protocol::log_format::FORMAT_OWN_RETENTION;

use super::{History, OWN_RETENTION, RECHECK_MS, REWRITE, apply, look};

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
        let (keeps_alike, is_due) =
            (own.is_none(), now_ms >= self.next_check(shard, OWN_RETENTION));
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
            (is_due || is_superseded == Some(true)) && now_ms >= self.next_check(shard, REWRITE);
        let did = may_write && self.write_without(router, shard, now_ms).await;
        if is_due && !did && !keeps_alike {
            self.recheck_at(shard, OWN_RETENTION, now_ms.saturating_add(RECHECK_MS));
        }
        did
    }

    /// Rewrites one file to remove windows that were replaced or have expired. Returns whether
    /// there was such a file. An unreadable file is not retried immediately.
    async fn write_without(&self, router: &ShardRouter, shard: ShardId, now_ms: i64) -> bool {
        let found =
            look(router, shard, |state| Some((state.applied_index(), state.file_with_expired()?)))
                .await
                .flatten();
        let Some((applied_index, (number, kept, gone))) = found else { return false };
        let open = match self.read(router, &kept).await {
            Ok(open) => open,
            Err(error) => {
                tracing::warn!(
                    %shard,
                    %error,
                    "cannot read a history file to remove replaced or expired windows; retrying \
                     later"
                );
                self.recheck_at(shard, REWRITE, now_ms.saturating_add(RECHECK_MS));
                return false;
            }
        };
        let name = kept.file.name.clone();
        let written =
            tokio::task::spawn_blocking(move || rewrite(&open, &kept, shard, applied_index, &gone))
                .await;
        let (contents, file) = match written {
            Ok(Ok(written)) => written.map(|Written { bytes, file }| (bytes, file)).unzip(),
            Ok(Err(error)) => {
                tracing::error!(
                    %shard,
                    %error,
                    name,
                    "cannot rewrite a history file without replaced or expired windows; retrying \
                     later"
                );
                self.recheck_at(shard, REWRITE, now_ms.saturating_add(RECHECK_MS));
                return false;
            }
            // The task panicked, and the panic has been logged.
            Err(_) => return false,
        };
        apply(
            router,
            shard,
            &HistoryEntry { number, what: Move::Rewrite { name, file } },
            contents.as_slice(),
        )
        .await
    }
}
