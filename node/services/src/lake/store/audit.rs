//! Checks that the store still has the files that shards have moved to it. Each shard's leader does
//! this in an audit, which reports it as the layer `cold`, and a backup does it for the files that
//! it reads. Both put a lost file back if this node has it in its cache.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::StreamExt;
use tallymesh_actors::ShardRouter;
use tallymesh_lake::is_whole;
use tallymesh_lake::listing::{Listing, table_of};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::query::audit::{Difference, Differences, Layer, LayerAudit};
use tallymesh_protocol::time::{Grain, rfc3339};
use tallymesh_replica::local::Unread;
use tallymesh_storage::shard::audit::CopyAudit;
use tallymesh_storage::windows::KeptFile;

use super::client::Store;
use super::failures::Failures;
use super::read_ahead::at_once;
use crate::lake::{History, led, look};

/// Maximum number of bytes per shard that an audit reads back, starting with the newest files: of
/// windows, and as many again of raw events. For older files it only checks that they exist.
const READ_BYTES_MAX: u64 = 256 << 20;

const LOST: &str = "Queries that need this file fail. Check who may delete or change objects in \
                    the store. Restore the file from a copy of the bucket or an older version of \
                    the object: files are never changed once they are written. If there is no \
                    copy, run `tallymesh lake repair`.";
const STORE_UNUSED: &str = "This node does not use its store, and its /health says why. Check its \
                            `lake.url` first: the file may be intact elsewhere. Only if it is \
                            not, restore it from a copy, or run `tallymesh lake repair`.";
const PUT_BACK: &str = "The file was put back from this node's cache, so nothing is lost. Check \
                        who may delete or change objects in the store, such as a lifecycle rule.";

/// Decides which files an audit reads. Each field has one value for windows and one for raw events,
/// which are far larger and must not crowd them out.
#[derive(Default)]
struct ReadBudget {
    bytes: [u64; 2],
    /// End of the newest file for which the budget did not suffice, UTC milliseconds.
    read_from_ms: [Option<i64>; 2],
}

impl ReadBudget {
    /// Whether to read a file. Call it for the newest first. One that is not in the store's listing
    /// is always read, because it may have been uploaded since.
    fn admits(&mut self, file: &HistoryFile, period: &Range<i64>, is_listed: bool) -> bool {
        let kind = usize::from(file.is_raw());
        let (bytes, read_from_ms) = (&mut self.bytes[kind], &mut self.read_from_ms[kind]);
        let is_within = file.from_ms < period.end && file.to_ms > period.start;
        if is_within && *bytes + file.bytes > READ_BYTES_MAX {
            read_from_ms.get_or_insert(file.to_ms);
        }
        let is_read = (is_within && read_from_ms.is_none()) || !is_listed;
        *bytes += if is_read { file.bytes } else { 0 };
        is_read
    }
}

/// The files of each shard that were found in the store, with the right size. Shards share their
/// folders, so a listing goes through the whole store, and one has to serve all shards of an audit.
#[derive(Default)]
pub struct StoreListing(Listing);

/// One shard's part of a [`StoreListing`].
pub(in crate::lake) struct ShardListing<'a> {
    names: BTreeSet<String>,
    whole: &'a Listing,
}

impl ShardListing<'_> {
    /// Whether a file was found. An error means that its table could not be listed.
    pub fn has(&self, name: &str) -> Result<bool, String> {
        if self.names.contains(name) {
            return Ok(true);
        }
        self.whole.doubt_about(name).cloned().map_or(Ok(false), Err)
    }
}

impl StoreListing {
    /// Takes the names of a shard, whose log has the files `stored`. If they are not here, the
    /// store is listed for all shards that this node leads.
    pub(in crate::lake) async fn take(
        &mut self,
        store: &Store,
        router: &ShardRouter,
        shard: ShardId,
        stored: &[Arc<KeptFile>],
    ) -> Result<ShardListing<'_>, String> {
        if !self.0.names.contains_key(&shard) {
            let mut wanted = BTreeMap::from([(shard, stored.to_vec())]);
            for other in led(router).into_iter().filter(|other| *other != shard) {
                wanted.extend(stored_files(router, other).await.map(|files| (other, files)));
            }
            let files = wanted.values().flatten().map(|kept| (&*kept.file.name, kept.file.bytes));
            let sizes = BTreeMap::from_iter(files);
            let is_there = |_, name: &str, bytes| sizes.get(name) == Some(&bytes);
            let tables: BTreeSet<String> =
                sizes.keys().copied().filter_map(table_of).map(str::to_owned).collect();
            self.0 = store.list_tables(&tables, &is_there, sizes.len()).await?;
            for shard in wanted.into_keys() {
                self.0.names.entry(shard).or_default();
            }
        }
        let names = self.0.names.remove(&shard).into_iter().flatten().collect();
        Ok(ShardListing { names, whole: &self.0 })
    }
}

/// The files that a shard has moved to the store. `None` if it is not led here, or does not answer.
async fn stored_files(router: &ShardRouter, shard: ShardId) -> Option<Vec<Arc<KeptFile>>> {
    look(router, shard, |state| {
        state.kept_files().filter(|kept| kept.is_stored()).cloned().collect()
    })
    .await
}

impl History {
    /// Reads a file that only the store has, for a backup. It is not added to the local cache. The
    /// inner error means that this node has no way to get the file, however often it tries.
    pub async fn stored(
        &self,
        router: &ShardRouter,
        file: &HistoryFile,
    ) -> Result<Result<Bytes, Unread>, String> {
        let name = &file.name;
        let Some(store) = &self.store else {
            return Ok(Err(format!(
                "{name} is in a store that is not configured on this node: set `lake.url` as on \
                 the others"
            )
            .into()));
        };
        let why = match store.read_unless_lost(name).await? {
            Ok(bytes) if is_whole(file, &bytes) => return Ok(Ok(bytes)),
            Ok(_) => Unread::from(format!("{name} in {} is damaged", store.place())),
            // It is not lost, and putting it back would take it out of its storage class.
            Err(archived) if archived.restore.is_some() => {
                return Ok(store.kept(file).filter(|copy| is_whole(file, copy)).ok_or(archived));
            }
            Err(missing) => missing,
        };
        // The copy serves the backup even if the store does not take it. If the file was deleted
        // because its shard no longer needs it, a later sweep deletes it again.
        Ok(self.put_back(store, router, file).await.map(|(copy, _)| copy).ok_or(why))
    }

    /// Like [`Store::put_back`], but only to the right store. With files from the cache, any other
    /// one would pass for it from then on.
    pub(in crate::lake) async fn put_back(
        &self,
        store: &Store,
        router: &ShardRouter,
        file: &HistoryFile,
    ) -> Option<(Bytes, Result<(), String>)> {
        self.suspects.add(file);
        store.spare(&file.name);
        let copy = store.kept(file).filter(|bytes| is_whole(file, bytes))?;
        let why = match self.sees_store(router).await {
            Ok(true) => {
                let (copy, put) = store.put_back(file).await?;
                return Some((copy, put.inspect(|()| self.forget_failures(&file.name))));
            }
            Ok(false) => "this node does not use the store, and /health says why".to_owned(),
            Err(why) => why,
        };
        Some((copy, Err(why)))
    }

    /// Reads a file from the store, and tries to put it back if it is missing or damaged there.
    /// An error means that the store did not say.
    async fn check_and_repair(
        &self,
        store: &Store,
        router: &ShardRouter,
        file: &HistoryFile,
    ) -> Result<Option<Difference>, String> {
        let room = self.job_room.hold(file).await;
        let checked = store.check(file).await?;
        drop(room);
        let Err(what) = checked else {
            self.suspects.remove(&file.name);
            return Ok(None);
        };
        let put = self.put_back(store, router, file).await;
        let lost = if self.presence.failure().is_some() { STORE_UNUSED } else { LOST };
        let (what, advice) = match put {
            Some((_, Ok(()))) => (what, PUT_BACK),
            Some((_, Err(why))) => {
                (format!("{what}; the cached copy cannot be put back: {why}"), lost)
            }
            None => (what, lost),
        };
        Ok(Some(Difference {
            window: Some(rfc3339(file.from_ms)),
            grain: (!file.is_raw()).then_some(file.grain),
            expected: Some(file.events),
            found: Some(0),
            ..Difference::of_all(Layer::Cold, what, advice)
        }))
    }

    /// Compares the store with what the shard's log says, reading files with data of `period`
    /// (UTC milliseconds). `None` if the shard has no files in the store.
    pub async fn audit(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        period: &Range<i64>,
        listing: &mut StoreListing,
        should_stop: &AtomicBool,
    ) -> Option<CopyAudit> {
        let unknown = |why: String| {
            Some(CopyAudit {
                layers: vec![LayerAudit::unknown(Layer::Cold, why)],
                ..CopyAudit::default()
            })
        };
        let Some(mut stored) = stored_files(router, shard).await else {
            return unknown(format!(
                "shard {shard} is led by another node now, or does not answer"
            ));
        };
        if stored.is_empty() {
            return None;
        }
        let Some(store) = &self.store else {
            return unknown(
                "the store is not configured on this node: set `lake.url` as on the others"
                    .to_owned(),
            );
        };
        let listed = match listing.take(store, router, shard, &stored).await {
            Ok(listed) => listed,
            Err(why) => return unknown(why),
        };
        stored.sort_unstable_by_key(|kept| std::cmp::Reverse(kept.file.to_ms));
        let (mut files, mut events, mut expected) = (0, 0, 0);
        let (mut differences, failures) = (Differences::default(), &Failures::default());
        let mut budget = ReadBudget::default();
        let mut checks = futures::stream::iter(0..stored.len())
            .map(|at| {
                let file = &stored[at].file;
                let is_listed = listed.has(&file.name);
                // A table that cannot be listed may be far too large to read instead.
                let is_read = budget.admits(file, period, is_listed != Ok(false));
                if !is_read && let Err(why) = is_listed {
                    failures.note(why);
                }
                async move {
                    if !is_read {
                        return (file, Some(None));
                    }
                    let check = Box::pin(self.check_and_repair(store, router, file));
                    (file, failures.attempt(store, check).await)
                }
            })
            .buffered(at_once(&stored));
        while let Some((file, found)) = checks.next().await {
            if should_stop.load(Ordering::Relaxed) {
                return None;
            }
            let Some(difference) = found else { continue };
            let is_right = difference.is_none();
            if let Some(difference) = difference {
                differences.push(difference);
            }
            files += 1;
            if file.grain == Grain::Hour && !file.is_raw() {
                (events, expected) =
                    (events + if is_right { file.events } else { 0 }, expected + file.events);
            }
        }
        drop(checks);
        let bytes = budget.bytes.iter().sum();
        let from = budget.read_from_ms.into_iter().flatten().max().map(rfc3339);
        let layer = match failures.first() {
            Some(why) => LayerAudit::unknown(Layer::Cold, why),
            None => LayerAudit {
                from,
                ..LayerAudit::compared(Layer::Cold, files, bytes, Some(events), Some(expected))
            },
        };
        Some(CopyAudit { layers: vec![layer], differences })
    }
}
