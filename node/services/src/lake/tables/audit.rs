//! Checks that the open tables contain the same data as the shards; audits report this as the layer
//! `tables`. The actor that publishes the tables does this itself, so that files and shard are
//! compared at the same log index.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde::Deserialize;
use tallymesh_lake::copies::is_copy;
use tallymesh_lake::digest;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::query::audit::{Difference, Differences, Layer, LayerAudit};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::rfc3339;
use tallymesh_storage::shard::audit::CopyAudit;
use tallymesh_storage::shard::held::HeldShard;
use tokio::sync::oneshot;

use super::part::ShardFiles;
use super::{Published, PublisherState, Tables};
use crate::config::tables::TableName;

/// Maximum number of bytes per shard that an audit reads back, starting with the newest files. For
/// older files it only checks that they exist.
const READ_BYTES_MAX: u64 = 256 << 20;

const ADVICE: &str = "The counts of this cluster are right, but programs that read this table \
                      fail or miss data. It is written again within two minutes: repeat the audit \
                      then. If it still differs, find out who else writes to the place of the \
                      tables, or deletes from it.";

/// A pending audit of one shard's data in all tables.
pub(super) struct Audit {
    shard: ShardId,
    should_stop: Arc<AtomicBool>,
    done: oneshot::Sender<Option<CopyAudit>>,
}

/// What a table's snapshot says about a shard.
#[derive(Debug, Deserialize)]
struct SnapshotSummary {
    applied_index: u64,
    events: u64,
    id_sum: String,
}

/// How much file data the audit has read so far.
#[derive(Default)]
struct FilesRead {
    files: u64,
    bytes: u64,
    /// Event time of the newest file that was not read, UTC milliseconds.
    from_ms: Option<i64>,
}

impl Tables {
    /// Whether the tables are on this node's disk, so that each node has its own.
    pub fn is_here(&self) -> bool {
        self.place.is_here()
    }

    /// Compares a shard with all published tables. `None` if there are none.
    pub async fn audit(&self, shard: ShardId, should_stop: &Arc<AtomicBool>) -> Option<CopyAudit> {
        if self.published().is_empty() {
            return None;
        }
        let (done, found) = oneshot::channel();
        self.audits.lock().push(Audit { shard, should_stop: should_stop.clone(), done });
        self.wake.notify_one();
        // The publisher may be shutting down.
        found.await.ok().flatten()
    }

    fn published(&self) -> Vec<(TableName, Arc<Published>)> {
        let known = self.known.lock();
        known
            .iter()
            .filter_map(|(name, known)| Some((name.clone(), known.published.clone()?)))
            .collect()
    }

    pub(super) fn next_audit(&self) -> Option<Audit> {
        self.audits.lock().pop()
    }

    pub(super) async fn run_audit(
        &self,
        work: &mut PublisherState,
        Audit { shard, should_stop, done }: Audit,
    ) {
        let found = self.compare(work, shard, &should_stop).await;
        // The caller may have stopped waiting.
        let _ = done.send(found);
    }

    pub(super) async fn compare(
        &self,
        work: &mut PublisherState,
        shard: ShardId,
        should_stop: &AtomicBool,
    ) -> Option<CopyAudit> {
        let (mut read, mut differences) = (FilesRead::default(), Differences::default());
        let (mut events, mut expected) = (None, None);
        // Tables of one tenant contain the same events, which are reported once.
        let mut told: BTreeSet<Tenant> = BTreeSet::new();
        for (name, published) in self.published() {
            let unknown = |why: String| {
                Some(CopyAudit {
                    layers: vec![LayerAudit::unknown(Layer::Tables, why)],
                    ..CopyAudit::default()
                })
            };
            let ShardFiles { held, mut files } = match self.gather(work, &name, shard).await {
                Ok(gathered) => gathered,
                Err(error) => return unknown(error.why),
            };
            let before = differences.total;
            if let Some(what) = snapshot_mismatch(&published, shard, &held) {
                differences.push(Difference::of_all(
                    Layer::Tables,
                    format!("{name}: {what}"),
                    ADVICE,
                ));
            }
            // The metadata is the same for all shards, and written where the first one is.
            if shard == ShardId(0) {
                match self.lost_metadata(work, &name).await {
                    Ok(None) => {}
                    Ok(Some(file)) => {
                        let what = format!("{name}: {file} is gone");
                        differences.push(Difference::of_all(Layer::Tables, what, ADVICE));
                    }
                    Err(why) => return unknown(why),
                }
            }
            files.sort_unstable_by_key(|file| Reverse(file.to_ms));
            let stored = self.left_to_cold(&held, &name.tenant);
            for file in &files {
                if should_stop.load(Ordering::Relaxed) {
                    return None;
                }
                if stored.contains(&file.name) {
                    continue;
                }
                match self.check_file(file, &mut read).await {
                    Ok(None) => {}
                    Ok(Some(what)) => differences.push(Difference {
                        window: Some(rfc3339(file.from_ms)),
                        grain: (!file.is_raw()).then_some(file.grain),
                        ..Difference::of_all(
                            Layer::Tables,
                            format!("{name}: {} {what}", file.name),
                            ADVICE,
                        )
                    }),
                    Err(why) => return unknown(why),
                }
            }
            let found: u64 = files.iter().map(|file| file.events).sum();
            let tenant = name.tenant.clone();
            let counted = tokio::task::spawn_blocking(move || held.events(tenant.as_str()))
                .await
                .ok()
                .flatten();
            if let Some(counted) = counted {
                if found != counted {
                    let what = format!("{name} does not have the events that the shard has");
                    let difference = Difference::of_all(Layer::Tables, what, ADVICE);
                    differences.push(Difference {
                        expected: Some(counted),
                        found: Some(found),
                        ..difference
                    });
                }
                if told.insert(name.tenant.clone()) {
                    (events, expected) =
                        (Some(events.unwrap_or(0) + found), Some(expected.unwrap_or(0) + counted));
                }
            }
            if differences.total > before {
                self.rebuild(work, &name);
            }
        }
        let layer = LayerAudit::compared(Layer::Tables, read.files, read.bytes, events, expected);
        Some(CopyAudit {
            layers: vec![LayerAudit { from: read.from_ms.map(rfc3339), ..layer }],
            differences,
        })
    }

    /// Names of the files that the shard has moved to the store. The layer `cold` of the same audit
    /// checks them with one listing. A request for each would stop all updates for minutes, and
    /// writing the table again would not bring one back.
    fn left_to_cold(&self, held: &HeldShard, tenant: &Tenant) -> BTreeSet<String> {
        let kept = if self.is_here() { Vec::new() } else { held.files(tenant.as_str()) };
        kept.iter().filter(|kept| kept.is_stored()).map(|kept| kept.file.name.clone()).collect()
    }

    /// Checks a published file, and returns what is wrong with it, if anything. An error means that
    /// the file could not be checked.
    async fn check_file(
        &self,
        file: &HistoryFile,
        read: &mut FilesRead,
    ) -> Result<Option<&'static str>, String> {
        read.files += 1;
        if !self.is_here() && !is_copy(&file.name) {
            // The layer `cold` verifies its content once the shard has moved it to the store.
            return Ok((!self.place.has(&file.name).await?).then_some("is gone"));
        }
        if read.from_ms.is_some() || read.bytes + file.bytes > READ_BYTES_MAX {
            read.from_ms = read.from_ms.max(Some(file.to_ms));
            return Ok((!self.place.has(&file.name).await?).then_some("is gone"));
        }
        read.bytes += file.bytes;
        let Some(content) = self.place.read(&file.name).await? else { return Ok(Some("is gone")) };
        let right = file.sha256.clone();
        let is_same = tokio::task::spawn_blocking(move || digest(&content) == right)
            .await
            .map_err(|error| error.to_string())?;
        Ok((!is_same).then_some("was changed after it was written"))
    }

    /// Returns a metadata file of the table that is gone, if any.
    async fn lost_metadata(
        &self,
        work: &PublisherState,
        name: &TableName,
    ) -> Result<Option<String>, String> {
        let found = self.place.find(&format!("{}/metadata", name.folder())).await?;
        let listed = found.into_iter().map(|(file, _)| file).collect();
        self.place.first_missing(&work.metadata_of(name), &listed).await
    }
}

/// Compares the table's newest snapshot with the shard. The snapshot may be older, but never newer.
fn snapshot_mismatch(published: &Published, shard: ShardId, held: &HeldShard) -> Option<String> {
    let snapshot = published.metadata["snapshots"].as_array()?.last()?;
    let said = snapshot["summary"][format!("tallymesh.shard.{}", shard.0)].as_str();
    let Some(said) = said.and_then(|said| serde_json::from_str::<SnapshotSummary>(said).ok())
    else {
        return Some(format!("its snapshot does not mention shard {shard}"));
    };
    let counters = held.counters;
    let is_same =
        said.events == counters.events && said.id_sum == format!("{:016x}", counters.id_sum);
    let agrees = match said.applied_index.cmp(&held.applied_index) {
        std::cmp::Ordering::Less => said.events <= counters.events,
        std::cmp::Ordering::Equal => is_same,
        std::cmp::Ordering::Greater => false,
    };
    (!agrees).then(|| {
        let (said, index) = (said.events, said.applied_index);
        format!(
            "its snapshot has {said} events at entry {index}, the shard {} at entry {}",
            counters.events, held.applied_index
        )
    })
}
