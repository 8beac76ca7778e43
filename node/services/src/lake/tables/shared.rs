//! Coordinates nodes that publish open tables in a shared store. Through files there, they tell
//! each other which tables clients have requested, and hand over each shard's part of a table:
//!
//! ```text
//! _tables/default/rollups_1h/asked      written by the node that is asked
//!                            part-7     by the leader of shard 7
//!                            current    by the leader of the first shard, from all parts
//! ```

use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};
use tallymesh_lake::iceberg::ShardPart;
use tallymesh_protocol::hash::ShardId;

use super::{ASKED_MS, PUBLISH_EVERY_MS, PublishError, Published, TableState, Tables};
use crate::config::tables::TableName;

pub const FOLDER: &str = "_tables";
const ASKED: &str = "asked";
const CURRENT: &str = "current";
/// How often a node reads the other nodes' requests.
const EXCHANGE_EVERY_MS: i64 = 15_000;
/// A part or table is outdated if it was not confirmed for this long.
const OLD_MS: i64 = 5 * PUBLISH_EVERY_MS;

#[derive(Serialize, Deserialize)]
struct SubmittedPart {
    at_ms: i64,
    part: ShardPart,
}

fn place_of(name: &TableName, what: &str) -> String {
    format!("{FOLDER}/{}/{what}", name.folder())
}

fn part_of(shard: ShardId) -> String {
    format!("part-{}", shard.0)
}

fn old(name: &TableName, whose: &str) -> PublishError {
    PublishError {
        why: format!(
            "the node that leads {whose} has not written {name} yet: ask again in a minute"
        ),
        is_late: true,
    }
}

impl Tables {
    /// Whether several nodes publish one table together.
    pub(super) fn is_shared(&self) -> bool {
        !self.place.is_here() && self.router.agreed().state().present().count() > 1
    }

    /// Announces requests for tables to the other nodes, and reads theirs.
    pub(super) async fn exchange_requests(&self) {
        let now_ms = self.router.clock().wall_ms();
        if !self.is_shared() {
            return;
        }
        let untold: Vec<TableName> = {
            let mut known = self.known.lock();
            let is_untold = |(_, known): &(&TableName, &mut TableState)| {
                known.asked_ms.saturating_sub(known.told_ms) > ASKED_MS / 4
            };
            known
                .iter_mut()
                .filter(is_untold)
                .map(|(name, known)| {
                    known.told_ms = known.asked_ms;
                    name.clone()
                })
                .collect()
        };
        for name in untold {
            if let Err(why) = self.place.write(&place_of(&name, ASKED), Vec::new()).await {
                tracing::debug!("cannot notify other nodes that table {name} is in use: {why}");
            }
        }
        if now_ms.saturating_sub(self.exchanged_ms.load(Ordering::Relaxed)) < EXCHANGE_EVERY_MS {
            return;
        }
        self.exchanged_ms.store(now_ms, Ordering::Relaxed);
        // If the store cannot be read, the next update of a table reports it.
        for (name, asked_ms) in self.place.find(FOLDER).await.unwrap_or_default() {
            let of = name
                .strip_prefix(FOLDER)
                .and_then(|name| name.trim_start_matches('/').strip_suffix(ASKED));
            let Some(name) =
                of.and_then(|folder| TableName::from_folder(folder.trim_end_matches('/')))
            else {
                continue;
            };
            if now_ms.saturating_sub(asked_ms) < ASKED_MS {
                let mut known = self.known.lock();
                let known = known.entry(name).or_default();
                // Requests from other nodes are not announced again, or the nodes would pass them
                // back and forth forever.
                (known.asked_ms, known.told_ms) =
                    (known.asked_ms.max(asked_ms), known.told_ms.max(asked_ms));
            }
        }
    }

    /// Hands this node's parts to the node that combines them.
    pub(super) async fn submit_parts(
        &self,
        name: &TableName,
        parts: &[ShardPart],
        at_ms: i64,
    ) -> Result<(), String> {
        for part in parts {
            let text = serde_json::to_vec(&SubmittedPart { at_ms, part: part.clone() })
                .unwrap_or_default();
            self.place.write(&place_of(name, &part_of(ShardId(part.shard))), text).await?;
        }
        Ok(())
    }

    pub(super) async fn submitted_part(
        &self,
        name: &TableName,
        shard: ShardId,
        now_ms: i64,
    ) -> Result<ShardPart, PublishError> {
        let read = self.place.read(&place_of(name, &part_of(shard))).await?;
        let part: Option<SubmittedPart> = read.and_then(|text| serde_json::from_slice(&text).ok());
        let fresh = part.filter(|part| now_ms.saturating_sub(part.at_ms) < OLD_MS);
        fresh.map(|part| part.part).ok_or_else(|| old(name, &format!("shard {shard}")))
    }

    /// Announces a published table to the catalogues of other nodes.
    pub(super) async fn announce(
        &self,
        name: &TableName,
        published: &Published,
    ) -> Result<(), String> {
        if self.place.is_here() {
            return Ok(());
        }
        self.place
            .write(&place_of(name, CURRENT), serde_json::to_vec(published).unwrap_or_default())
            .await
    }

    pub(super) async fn published_elsewhere(
        &self,
        name: &TableName,
        now_ms: i64,
    ) -> Result<Published, PublishError> {
        let read = self.place.read(&place_of(name, CURRENT)).await?;
        let published: Option<Published> = read.and_then(|text| serde_json::from_slice(&text).ok());
        published
            .filter(|published| now_ms.saturating_sub(published.checked_ms) < OLD_MS)
            .ok_or_else(|| old(name, "the first shard"))
    }
}
