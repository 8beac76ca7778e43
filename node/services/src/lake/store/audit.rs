//! Checks that the store still has the files that shards have moved to it. Each shard's leader does
//! this in an audit, which reports it as the layer `cold`, and a backup does it for the files that
//! it reads. Both put a lost file back if this node has it in its cache.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::StreamExt;
use tallymesh_actors::ShardRouter;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::query::audit::{Difference, Differences, Layer, LayerAudit};
use tallymesh_protocol::time::{Grain, rfc3339};
use tallymesh_storage::shard::audit::CopyAudit;
use tallymesh_storage::windows::KeptFile;

use super::client::Store;
use crate::lake::damage::is_whole;
use crate::lake::{History, look};

/// Maximum number of bytes per shard that an audit reads back, starting with the newest files: of
/// windows, and as many again of raw events. For older files it only checks that they exist.
const READ_BYTES_MAX: u64 = 256 << 20;

/// Number of files that an audit reads at once. The store's client makes four downloads at a time,
/// so a query still gets one without waiting.
const READS_AT_ONCE: usize = 3;

const LOST: &str = "Queries that need this file fail. Check who may delete or change objects in \
                    the store. Restore the file from a copy of the bucket or an older version of \
                    the object: files are never changed once they are written.";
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

impl History {
    /// Reads a file that only the store has, for a backup. It is not added to the local cache. The
    /// inner error means that this node has no way to get the file, however often it tries.
    pub async fn stored(
        &self,
        router: &ShardRouter,
        file: &HistoryFile,
    ) -> Result<Result<Bytes, String>, String> {
        let name = &file.name;
        let Some(store) = &self.store else {
            return Ok(Err(format!(
                "{name} is in a store that is not configured on this node: set `lake.url` as on \
                 the others"
            )));
        };
        let why = match store.read(name).await? {
            Some(bytes) if is_whole(file, &bytes) => return Ok(Ok(bytes)),
            Some(_) => format!("{name} in {} is damaged", store.place()),
            None => format!("{name} is missing in {}", store.place()),
        };
        // The copy serves the backup even if the store does not take it. If the file was deleted
        // because its shard no longer needs it, a later sweep deletes it again.
        Ok(self.put_back(store, router, file).await.map(|(copy, _)| copy).ok_or(why))
    }

    /// Like [`Store::put_back`], but only to the right store. With files from the cache, any other
    /// one would pass for it from then on.
    async fn put_back(
        &self,
        store: &Store,
        router: &ShardRouter,
        file: &HistoryFile,
    ) -> Option<(Bytes, Result<(), String>)> {
        let copy = store.kept(file).filter(|bytes| is_whole(file, bytes))?;
        let why = match self.sees_store(router).await {
            Ok(true) => return store.put_back(file).await,
            Ok(false) => "this node does not use the store, and /health says why".to_owned(),
            Err(why) => why,
        };
        Some((copy, Err(why)))
    }

    /// Compares the store with what the shard's log says, reading files with data of `period`
    /// (UTC milliseconds). `None` if the shard has no files in the store.
    pub async fn audit(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        period: &Range<i64>,
        should_stop: &AtomicBool,
    ) -> Option<CopyAudit> {
        let unknown = |why: String| {
            Some(CopyAudit {
                layers: vec![LayerAudit::unknown(Layer::Cold, why)],
                ..CopyAudit::default()
            })
        };
        let stored = look(router, shard, |state| {
            let stored = state.kept_files().filter(|kept| kept.is_stored());
            stored.cloned().collect::<Vec<Arc<KeptFile>>>()
        });
        let Some(mut stored) = stored.await else {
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
        let named: BTreeSet<String> = stored.iter().map(|kept| kept.file.name.clone()).collect();
        let is_named = |_: ShardId, name: &str| named.contains(name);
        let listed: BTreeSet<String> = match store.list_where(&is_named, named.len()).await {
            Ok(names) => names.into_values().flatten().collect(),
            Err(why) => return unknown(why),
        };
        stored.sort_unstable_by_key(|kept| std::cmp::Reverse(kept.file.to_ms));
        let (mut files, mut events, mut expected) = (0, 0, 0);
        let (mut differences, mut silence) = (Differences::default(), None);
        let mut budget = ReadBudget::default();
        let mut checks = futures::stream::iter(0..stored.len())
            .map(|at| {
                let file = &stored[at].file;
                let is_read = budget.admits(file, period, listed.contains(&file.name));
                async move { (file, if is_read { store.check(file).await } else { Ok(Ok(())) }) }
            })
            .buffered(READS_AT_ONCE);
        // Repairs come afterwards, because reads under way would not be polled meanwhile.
        let mut checked = Vec::with_capacity(stored.len());
        while let Some((file, found)) = checks.next().await {
            if should_stop.load(Ordering::Relaxed) {
                return None;
            }
            match found {
                Ok(found) => checked.push((file, found)),
                Err(why) => {
                    silence = Some(why);
                    break;
                }
            }
        }
        drop(checks);
        for (file, found) in checked {
            if should_stop.load(Ordering::Relaxed) {
                return None;
            }
            let is_right = match found {
                Ok(()) => true,
                Err(what) => {
                    let (what, advice) = match self.put_back(store, router, file).await {
                        Some((_, Ok(()))) => (what, PUT_BACK),
                        Some((_, Err(why))) => {
                            (format!("{what}; the cached copy cannot be put back: {why}"), LOST)
                        }
                        None => (what, LOST),
                    };
                    differences.push(Difference {
                        window: Some(rfc3339(file.from_ms)),
                        grain: (!file.is_raw()).then_some(file.grain),
                        expected: Some(file.events),
                        found: Some(0),
                        ..Difference::of_all(Layer::Cold, what, advice)
                    });
                    false
                }
            };
            files += 1;
            if file.grain == Grain::Hour && !file.is_raw() {
                (events, expected) =
                    (events + if is_right { file.events } else { 0 }, expected + file.events);
            }
        }
        let bytes = budget.bytes.iter().sum();
        let from = budget.read_from_ms.into_iter().flatten().max().map(rfc3339);
        let layer = match silence {
            Some(why) => LayerAudit::unknown(Layer::Cold, why),
            None => LayerAudit {
                from,
                ..LayerAudit::compared(Layer::Cold, files, bytes, Some(events), Some(expected))
            },
        };
        Some(CopyAudit { layers: vec![layer], differences })
    }
}
