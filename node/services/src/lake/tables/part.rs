//! Gathers one shard's part of an open table: its history files, and copies of the data that is not
//! in files yet.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tallymesh_actors::ShardRouter;
use tallymesh_lake::Packing;
use tallymesh_lake::copies::write_copy;
use tallymesh_lake::events::columns::{PropertyColumns, Typing};
use tallymesh_lake::iceberg::{DataFile, ShardPart};
use tallymesh_lake::windows::write::Written;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_storage::shard::held::{HeldShard, TableOf};
use tokio::time::Instant;

use super::{PublishError, PublisherState, Tables};
use crate::config::tables::TableName;
use crate::lake::low_priority::at_low_priority;
use crate::lake::{SHARD_TIMEOUT, columns, name_dimensions};

/// If writing takes longer than this, the publisher pauses for an equal time to leave the CPU to
/// other work, unless a client is waiting.
const WORK_TIME_MAX: Duration = Duration::from_millis(200);

/// The state of a shard at one log index, with files that contain all of it.
pub(super) struct ShardFiles {
    pub held: Arc<HeldShard>,
    pub files: Vec<HistoryFile>,
}

impl Tables {
    /// Collects the shard's files, copying the data that is not in files yet.
    pub(super) async fn gather(
        &self,
        work: &mut PublisherState,
        name: &TableName,
        shard: ShardId,
    ) -> Result<ShardFiles, PublishError> {
        let (until, of, rests) = (Instant::now() + SHARD_TIMEOUT, name.of, !work.is_awaited);
        let looked = if self.is_shared() {
            self.router.look(shard, until, move |state| state.held(of)).await
        } else {
            self.router.look_here(shard, until, move |state| state.held(of)).await
        };
        let mut held = looked.map_err(|problem| problem.detail)?;
        name_dimensions(&self.router, shard, &mut held.dimensions).await?;
        let kept = held.files(name.tenant.as_str());
        if kept.iter().any(|kept| !kept.is_whole()) {
            // Until the files are rewritten, clients would read the replaced windows as well.
            let why = format!(
                "windows of {name} were recomputed, and its files are being rewritten: ask again \
                 in a moment"
            );
            return Err(PublishError { why, is_late: true });
        }
        let held = Arc::new(held);
        let copies = work.copies.entry((name.clone(), shard)).or_default();
        for due in copies.due(&held.pieces()) {
            let files = self.copy(&held, shard, name, Some(due.pieces.clone()), rests).await?;
            copies.add(due, files);
        }
        let mark = held.rest_mark();
        if copies.is_rest_due(mark) {
            copies.set_rest(mark, self.copy(&held, shard, name, None, rests).await?);
        }
        self.place.publish_files(&self.router, shard, &kept).await?;
        let files = kept.iter().map(|kept| &kept.file).chain(copies.files()).cloned().collect();
        Ok(ShardFiles { held, files })
    }

    pub(super) async fn part(
        &self,
        work: &mut PublisherState,
        name: &TableName,
        shard: ShardId,
    ) -> Result<ShardPart, PublishError> {
        let ShardFiles { held, files } = self.gather(work, name, shard).await?;
        let file = |file: &HistoryFile| DataFile {
            path: self.place.location(&file.name),
            bytes: file.bytes,
            rows: if file.is_raw() { file.events } else { file.windows },
            from_ms: file.from_ms,
            to_ms: file.to_ms,
        };
        let mut files: Vec<DataFile> = files.iter().map(file).collect();
        files.sort_unstable_by(|one, other| one.path.cmp(&other.path));
        let counters = held.counters;
        Ok(ShardPart {
            shard: shard.0,
            applied_index: held.applied_index,
            watermark_ms: held.watermark_ms,
            events: counters.events,
            id_sum: counters.id_sum,
            files,
            own_columns: self.own_columns(name).len(),
        })
    }

    /// Columns for event properties.
    pub(super) fn own_columns(&self, name: &TableName) -> PropertyColumns {
        if name.of == TableOf::Events {
            columns::of(self.router.agreed().state(), name.tenant.as_str())
        } else {
            PropertyColumns::default()
        }
    }

    /// Copies some of the blocks that a shard has in memory.
    async fn copy(
        &self,
        held: &Arc<HeldShard>,
        shard: ShardId,
        name: &TableName,
        pieces: Option<BTreeSet<u64>>,
        rests: bool,
    ) -> Result<Vec<HistoryFile>, String> {
        let began = Instant::now();
        let written = written(&self.router, held, shard, name, pieces, Packing::Small).await?;
        let mut files = Vec::with_capacity(written.len());
        for Written { bytes, file } in written {
            self.place.write(&file.name, bytes).await?;
            files.push(file);
        }
        if rests && began.elapsed() > WORK_TIME_MAX {
            tokio::time::sleep(began.elapsed()).await;
        }
        Ok(files)
    }
}

/// Encodes the given in-memory blocks of a shard. If `pieces` is `None`, encodes the data that is
/// not in any block yet.
pub async fn written(
    router: &ShardRouter,
    held: &Arc<HeldShard>,
    shard: ShardId,
    name: &TableName,
    pieces: Option<BTreeSet<u64>>,
    packing: Packing,
) -> Result<Vec<Written>, String> {
    let mut is_again = false;
    loop {
        let (held, tenant, pieces) = (held.clone(), name.tenant.clone(), pieces.clone());
        let mut typing = if name.of == TableOf::Events {
            columns::typing(router, Some(&tenant))
        } else {
            Typing::default()
        };
        let written = at_low_priority(move || {
            let written =
                write_copy(&held, shard, tenant.as_str(), pieces.as_ref(), &mut typing, packing);
            written.map(|written| (written, typing.wanted))
        });
        let (written, wanted) =
            written.await?.map_err(|error| format!("shard {shard}: {error}"))?;
        // If new columns are agreed on, encode once more, so that a new table has columns for all
        // common properties from the start.
        if is_again || wanted.is_empty() || !columns::agree(router, &wanted).await {
            return Ok(written);
        }
        is_again = true;
    }
}
