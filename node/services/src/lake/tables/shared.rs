//! Coordinates nodes that publish open tables in a shared store. Through files there, they tell
//! each other which tables clients have requested, and hand over each shard's part of a table:
//!
//! ```text
//! _tables/default/rollups_1h/asked      written by the node that is asked
//!                            part-7     by the leader of shard 7
//!                            current    by the leader of the first shard, from all parts
//! _tables/busy-7                        by the leader of shard 7, during long updates
//! ```
//!
//! A part with many files only says how it differs from a list of files in the table's `metadata`
//! folder, which is written far less often.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};
use tallymesh_lake::digest;
use tallymesh_lake::iceberg::{DataFile, PartChanges, SNAPSHOTS_KEPT_MS, ShardPart};
use tallymesh_protocol::hash::ShardId;
use tokio::time::Instant;

use super::{ASKED_MS, PublishError, Published, PublisherState, RETRY_MS, TableState, Tables};
use crate::config::tables::TableName;
use crate::node::pause;

pub const FOLDER: &str = "_tables";
const ASKED: &str = "asked";
const CURRENT: &str = "current";
/// How often a node announces that a table is still being requested.
const TELL_EVERY_MS: i64 = ASKED_MS / 4;
/// How often a node reads the other nodes' requests.
const EXCHANGE_EVERY_MS: i64 = 15_000;
/// A part with at most this many files is written whole. A larger one gets a new list when more
/// files than this have changed.
pub(super) const PART_FILES_MAX: usize = 500;
/// A list of files is used for this long. No snapshot needs it, so the sweep deletes it when it is
/// twice as old.
const LIST_USED_MS: i64 = SNAPSHOTS_KEPT_MS;

#[derive(Serialize, Deserialize)]
struct SubmittedPart {
    at_ms: i64,
    part: ShardPart,
}

/// How recent a part is.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct PartStamp {
    shard: u16,
    applied_index: u64,
    /// When it was gathered, UTC milliseconds.
    pub(super) at_ms: i64,
}

impl PartStamp {
    pub(super) fn of(part: &ShardPart, at_ms: i64) -> Self {
        Self { shard: part.shard, applied_index: part.applied_index, at_ms }
    }

    /// Both have to be lower, because a recovery sets the index back, and a clock may go back, too.
    fn is_before(&self, other: &Self) -> bool {
        self.shard == other.shard
            && self.applied_index < other.applied_index
            && self.at_ms < other.at_ms
    }
}

/// A part as changes to a list of files. Older builds take it for a missing part.
#[derive(Serialize, Deserialize)]
struct SubmittedChanges {
    at_ms: i64,
    /// Name of the list in the store.
    list: String,
    changes: PartChanges,
}

/// The files that a shard had at one time.
#[derive(Serialize, Deserialize)]
pub(super) struct FileList {
    name: String,
    at_ms: i64,
    files: Vec<DataFile>,
}

impl FileList {
    /// Describes a part by this list, unless it is time for a new one.
    fn describe(&self, part: &ShardPart, at_ms: i64) -> Option<SubmittedChanges> {
        let changes = PartChanges::between(&self.files, part);
        (at_ms.saturating_sub(self.at_ms) < LIST_USED_MS && changes.files() <= PART_FILES_MAX)
            .then(|| SubmittedChanges { at_ms, list: self.name.clone(), changes })
    }
}

fn place_of(name: &TableName, what: &str) -> String {
    format!("{FOLDER}/{}/{what}", name.folder())
}

pub(super) fn place_of_part(name: &TableName, shard: ShardId) -> String {
    place_of(name, &format!("part-{}", shard.0))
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
                known.asked_ms.saturating_sub(known.told_ms) > TELL_EVERY_MS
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
                // A request that comes this much later is announced again.
                if let Some(known) = self.known.lock().get_mut(&name) {
                    known.told_ms += RETRY_MS - TELL_EVERY_MS;
                }
            }
        }
        let next_ms = self.exchanged_ms.load(Ordering::Relaxed).saturating_add(EXCHANGE_EVERY_MS);
        if pause::lasts(next_ms, EXCHANGE_EVERY_MS, now_ms) {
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

    /// The member that combines the parts: the leader of the first shard.
    pub(super) fn combiner(&self) -> Option<u64> {
        self.router.status().iter().find(|status| status.shard == 0)?.leader
    }

    /// Hands one of this node's parts to the node that combines them.
    pub(super) async fn submit_part(
        &self,
        work: &mut PublisherState,
        name: &TableName,
        part: ShardPart,
        at_ms: i64,
        accepts_changes: bool,
    ) -> Result<(), String> {
        let shard = ShardId(part.shard);
        let text = if accepts_changes && part.files.len() > PART_FILES_MAX {
            serde_json::to_vec(&self.as_changes(work, name, &part, at_ms).await?)
        } else {
            serde_json::to_vec(&SubmittedPart { at_ms, part })
        };
        self.place.write(&place_of_part(name, shard), text.unwrap_or_default()).await
    }

    /// Describes a part as changes to a list of files, which is written first if necessary.
    async fn as_changes(
        &self,
        work: &mut PublisherState,
        name: &TableName,
        part: &ShardPart,
        at_ms: i64,
    ) -> Result<SubmittedChanges, String> {
        let key = (name.clone(), ShardId(part.shard));
        let described = work.lists.get(&key).and_then(|list| list.describe(part, at_ms));
        if let Some(described) = described
            && self.place.has(&described.list).await?
        {
            return Ok(described);
        }
        // A former leader may write a list at the same time.
        let id = digest(&serde_json::to_vec(&part.files).unwrap_or_default());
        let place = format!("{}/metadata/files-{}-{at_ms}-{id:.16}", name.folder(), part.shard);
        let list = FileList { name: place.clone(), at_ms, files: part.files.clone() };
        self.place.write(&place, serde_json::to_vec(&list).unwrap_or_default()).await?;
        let changes = PartChanges::between(&list.files, part);
        work.lists.insert(key, list);
        Ok(SubmittedChanges { at_ms, list: place, changes })
    }

    /// Reads another node's part, with the time at which it was gathered, UTC milliseconds.
    pub(super) async fn submitted_part(
        &self,
        work: &mut PublisherState,
        name: &TableName,
        shard: ShardId,
        now_ms: i64,
    ) -> Result<(ShardPart, i64), PublishError> {
        let late = || old(name, &format!("shard {shard}"));
        let text = self.place.read(&place_of_part(name, shard)).await?.ok_or_else(late)?;
        if let Ok(SubmittedPart { at_ms, part }) = serde_json::from_slice(&text) {
            let is_recent = self.is_recent(shard, at_ms, now_ms).await?;
            return is_recent.then_some((part, at_ms)).ok_or_else(late);
        }
        let submitted: SubmittedChanges = serde_json::from_slice(&text).map_err(|_| late())?;
        if !self.is_recent(shard, submitted.at_ms, now_ms).await? {
            return Err(late());
        }
        let key = (name.clone(), shard);
        let list = match work.lists.remove(&key).filter(|list| list.name == submitted.list) {
            Some(list) => list,
            None => {
                let text = self.place.read(&submitted.list).await?.ok_or_else(late)?;
                serde_json::from_slice::<FileList>(&text).map_err(|_| late())?
            }
        };
        let part = submitted.changes.apply(&list.files);
        work.lists.insert(key, list);
        Ok((part, submitted.at_ms))
    }

    /// Checks that no part is older than the one that clients have seen. After a change of leader,
    /// the store may still have the part of an earlier one, with events that were deleted since.
    pub(super) async fn check_advances(
        &self,
        name: &TableName,
        stamps: &[PartStamp],
    ) -> Result<(), PublishError> {
        let seen = self.announced(name).await?.map(|table| table.parts).unwrap_or_default();
        let outdated = stamps.iter().find(|stamp| seen.iter().any(|seen| stamp.is_before(seen)));
        outdated.map_or(Ok(()), |stamp| Err(old(name, &format!("shard {}", stamp.shard))))
    }

    /// The version in the store, if it is newer than `known`. Behind a load balancer, the client
    /// may have got it from another node already, and must not go back in time.
    ///
    /// Fails if the store does not tell, because `known` may have people who were forgotten since.
    /// Clients lose little by that: the table's files are in the same store.
    pub(super) async fn newest(
        &self,
        name: &TableName,
        known: Arc<Published>,
        until: Instant,
    ) -> Result<Arc<Published>, String> {
        if !self.is_shared() {
            return Ok(known);
        }
        let why = match tokio::time::timeout_at(until, self.announced(name)).await {
            Ok(Ok(Some(stored))) if stored.checked_ms > known.checked_ms => {
                return Ok(Arc::new(stored));
            }
            Ok(Ok(Some(_))) => return Ok(known),
            Ok(Ok(None)) => "it is missing or damaged".to_owned(),
            Ok(Err(why)) => why,
            Err(_) => "no answer in time".to_owned(),
        };
        Err(format!("cannot read the newest version of {name} ({why}): ask again in a minute"))
    }

    pub(super) async fn announced(&self, name: &TableName) -> Result<Option<Published>, String> {
        let read = self.place.read(&place_of(name, CURRENT)).await?;
        Ok(read.and_then(|text| serde_json::from_slice(&text).ok()))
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
        let late = || old(name, "the first shard");
        let published = self.announced(name).await?.ok_or_else(late)?;
        let is_recent = self.is_recent(ShardId(0), published.checked_ms, now_ms).await?;
        is_recent.then_some(published).ok_or_else(late)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(files: std::ops::Range<usize>) -> ShardPart {
        let file = |number: usize| DataFile {
            path: format!("{number:05}"),
            bytes: 1,
            rows: 1,
            from_ms: 0,
            to_ms: 1,
        };
        ShardPart {
            shard: 1,
            applied_index: 1,
            watermark_ms: 0,
            events: 1,
            id_sum: 1,
            files: files.map(file).collect(),
            own_columns: 0,
        }
    }

    #[test]
    fn a_large_part_is_sent_as_changes_to_a_recent_and_similar_list() {
        let list = FileList { name: "list".to_owned(), at_ms: 0, files: part(0..2_000).files };
        let text = serde_json::to_vec(&list.describe(&part(1..2_001), 1).unwrap()).unwrap();
        assert!(text.len() < 500, "{}", text.len());
        assert!(
            serde_json::from_slice::<SubmittedPart>(&text).is_err(),
            "older builds must not take the changes for all files"
        );
        let read: SubmittedChanges = serde_json::from_slice(&text).unwrap();
        assert_eq!(read.changes.apply(&list.files), part(1..2_001));
        assert!(list.describe(&part(1..2_001), LIST_USED_MS).is_none(), "it will be swept");
        assert!(list.describe(&part(0..2_001 + PART_FILES_MAX), 1).is_none());
    }

    #[test]
    fn a_table_of_an_older_build_names_neither_a_combiner_nor_its_oldest_part() {
        let text = r#"{"location":"","metadata":{},"files":0,"rows":0,"checked_ms":0}"#;
        let published: Published = serde_json::from_str(text).unwrap();
        assert_eq!((published.combiner, published.oldest_part_ms), (None, None));
    }
}
