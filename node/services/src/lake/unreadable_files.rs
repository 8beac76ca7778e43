//! Handles files that cannot be read. Operations that need such a file wait until it is readable
//! again, or until an operator declares it lost. The shard then forgets the file, but keeps the
//! counts derived from its events.

use tallymesh_actors::ShardRouter;
use tallymesh_cluster::meta::losses::Losses;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::Move;
use tallymesh_protocol::log_format::FORMAT_LOST;
use tallymesh_storage::shard::ShardState;

use super::{History, apply, look};

/// Returns the name shown to operators for a raw-event file in a shard's own directory. Other
/// shards may have files of the same name.
pub fn own_file(shard: ShardId, name: &str) -> String {
    format!("shards/{shard}/{name}")
}

/// Explains why a file of windows is not given up like one of raw events.
pub fn has_windows(file: &str) -> String {
    format!(
        "{file} has windows: put it back from a copy of the bucket or a backup, or run `tallymesh \
         lake repair`"
    )
}

/// Has receipts say that raw events were lost. This comes before the shard drops them.
async fn record_loss(router: &ShardRouter, shard: ShardId, arrived_ms: i64) -> Result<(), String> {
    let dated = look(router, shard, move |state| state.raw_dated_before_ms(arrived_ms)).await;
    let before_ms = dated.ok_or_else(|| format!("shard {shard} does not answer"))?;
    let now_ms = router.clock().wall_ms();
    let adding = Losses::adding_events(router.agreed().state(), before_ms, now_ms);
    if let Some(command) = adding {
        router.decide(command).await?;
        router.has_heard(|state| Losses::adding_events(state, before_ms, now_ms).is_none()).await;
    }
    Ok(())
}

impl History {
    /// Checks whether a file of history can be read now. A file that the shard does not have counts
    /// as readable, so that nobody waits for it.
    ///
    /// # Errors
    /// Why it cannot be read, as a message for operators.
    pub async fn try_file(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        name: &str,
    ) -> Result<(), String> {
        let of_name = name.to_owned();
        let find = move |state: &ShardState| {
            state.kept_files().find(|kept| kept.file.name == of_name).cloned()
        };
        let Some(kept) = look(router, shard, find).await.flatten() else { return Ok(()) };
        if kept.file.is_raw() {
            self.read_events(router, &kept).await.map(drop).map_err(String::from)
        } else {
            self.read(router, &kept).await.map(drop).map_err(String::from)
        }
    }

    /// Makes a shard that this node leads forget a file of raw events, if the file is unreadable.
    ///
    /// # Errors
    /// The file was not removed. The message tells operators why.
    pub async fn give_up(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        name: &str,
    ) -> Result<(), String> {
        let own = own_file(shard, "");
        let name = name.strip_prefix(own.as_str()).unwrap_or(name);
        loop {
            let of_name = name.to_owned();
            let losing =
                look(router, shard, move |state: &ShardState| state.losing_raw(&of_name)).await;
            let Some(losing) = losing.ok_or_else(|| format!("shard {shard} does not answer"))?
            else {
                return Ok(());
            };
            if !router.agreed().state().all_read(FORMAT_LOST) {
                return Err("some nodes of the cluster are of an older version, which cannot \
                            give it up: upgrade them first"
                    .to_owned());
            }
            let has_moved = match losing {
                Ok(entry) => {
                    if matches!(entry.what, Move::LoseRaw { below: None, .. })
                        && self.try_file(router, shard, name).await.is_ok()
                    {
                        return Ok(());
                    }
                    if let Move::LoseRaw { arrived_ms, .. } = entry.what {
                        record_loss(router, shard, arrived_ms).await?;
                    }
                    let is_lost = apply(router, shard, &entry, &[]).await;
                    if is_lost {
                        self.forget_failed_move(shard);
                        tracing::warn!(
                            %shard,
                            file = name,
                            "gave up an unreadable file of raw events, as requested"
                        );
                    }
                    is_lost
                }
                // Older events have to be moved to files of history first.
                Err(older) => {
                    self.write_raw_events(router, shard, *older, router.clock().wall_ms()).await
                }
            };
            if !has_moved {
                return Err(format!("shard {shard} cannot drop it yet"));
            }
        }
    }
}
