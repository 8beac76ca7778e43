//! Keeps journey rows from moving between shards, so that the snapshots of a backup have each of
//! them exactly once. Deletions cannot end meanwhile.
//!
//! A shard does not know whose hold it has, so only the node that the record names may set or end
//! it.

use std::time::Duration;

use tallymesh_actors::ShardRouter;
use tallymesh_protocol::parcel::Message;

use crate::backup::record::{self, Made, Record};
use crate::replay::order::{Order, Stage};

/// A hold ends by itself after this many milliseconds, in case its node never returns. It has to
/// outlast elections, during which it could not be renewed.
const HELD_MS: u32 = 600_000;
/// How often a hold that lasts is renewed.
pub(super) const RENEW_EVERY: Duration = Duration::from_secs(60);

/// Begins or renews the hold. A shard that misses this notices any loss after a restore.
pub(super) async fn set(router: &ShardRouter, node: &str) {
    if let Err(why) = tell(router, node, HELD_MS).await {
        tracing::info!(why, "a shard was not told to hold its journey rows");
    }
}

/// Ends a node's hold. It has none after a dry run, or once another node has taken over.
pub(in crate::backup) async fn release(router: &ShardRouter, node: &str) {
    if let Err(why) = tell(router, node, 0).await {
        tracing::info!(why, "a shard was not told to release its journey rows");
    }
}

/// Ends the hold of a backup that could not end properly, and then records its result.
pub(in crate::backup) async fn end_late(
    router: &ShardRouter,
    node: &str,
    made: &Result<Made, String>,
) -> Result<(), String> {
    // Another node may have taken over while this one was away.
    router.catch_up().await?;
    if !is_owner(router, node) {
        return Ok(());
    }
    tell(router, node, 0).await?;
    record::end(router, node, router.clock().wall_ms(), made.as_ref().map_err(String::as_str)).await
}

/// Says so if a backup keeps a deletion from ending.
pub fn waits(router: &ShardRouter, deletion: &Order) -> Option<String> {
    let agreed = router.agreed();
    let is_ending = deletion.is_running() && deletion.has_all(router.shards(), Stage::Ready);
    if !is_ending || agreed.settings().journeys.is_none() {
        return None;
    }
    let backup = Record::of(agreed.state()).running.filter(|backup| !backup.has_snapshots)?;
    Some(format!("waits for the backup on node {} to release the journey rows", backup.node))
}

pub(in crate::backup) fn is_owner(router: &ShardRouter, node: &str) -> bool {
    Record::of(router.agreed().state()).running.is_some_and(|running| running.node == node)
}

async fn tell(router: &ShardRouter, node: &str, for_ms: u32) -> Result<(), String> {
    if is_owner(router, node) {
        router.tell_about_rows(Message::Hold { for_ms }).await?;
    }
    Ok(())
}
