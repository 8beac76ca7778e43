//! Writes batches of windows to ClickHouse. While it processes one insert, the rows for the next
//! are read.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tallymesh_clickhouse::flush::Wanted;
use tallymesh_clickhouse::schema::ROLLUPS;
use tallymesh_clickhouse::server::{Failure, Replicas};
use tallymesh_protocol::hash::ShardId;
use tokio::sync::mpsc;

use super::Export;
use super::read::{Bodies, RollupReader};

/// How many hours, over all metrics, to pin at once. The shard is blocked meanwhile.
const PAGE_HOURS: usize = 256;
/// Rows are inserted when they reach this size. Up to three times as much is in memory: being read,
/// queued and sent.
const INSERT_BYTES: usize = 16 << 20;

/// Rows for one insert per table.
#[derive(Default)]
struct InsertBatch {
    bodies: Bodies,
    /// Version of the newest row, by shard.
    written: BTreeMap<ShardId, u64>,
}

impl Export {
    /// Writes a batch of windows. Returns the shards that could not be read.
    pub(super) async fn write(
        &self,
        requested: Vec<(ShardId, Vec<Wanted>)>,
    ) -> Result<BTreeSet<ShardId>, Failure> {
        let replicas = self.prepare().await?;
        let (send, mut receive) = mpsc::channel(1);
        let insert = async {
            while let Some(batch) = receive.recv().await {
                self.insert(&replicas, batch).await?;
            }
            Ok::<(), Failure>(())
        };
        let ((unread, failure), ()) = tokio::try_join!(self.read(requested, send), insert)?;
        // The whole batch is retried later, which does no harm to the rows already written.
        failure.map_or(Ok(unread), Err)
    }

    /// Reads the requested windows and passes their rows to `send`. Returns the shards that could
    /// not be read, and a failure if some windows are partly in unreadable files.
    async fn read(
        &self,
        requested: Vec<(ShardId, Vec<Wanted>)>,
        send: mpsc::Sender<InsertBatch>,
    ) -> Result<(BTreeSet<ShardId>, Option<Failure>), Failure> {
        let (mut unread, mut failure) = (BTreeSet::new(), None);
        let mut batch = InsertBatch::default();
        for (shard, wanted) in requested {
            for page in wanted.chunks(PAGE_HOURS) {
                let mut reader = match RollupReader::begin(self, shard, page).await {
                    Some(Ok(reader)) => reader,
                    Some(Err(text)) => {
                        failure = Some(Failure { passes: true, code: None, text });
                        continue;
                    }
                    None => {
                        unread.insert(shard);
                        break;
                    }
                };
                loop {
                    batch.written.insert(shard, reader.version());
                    let read = tokio::task::spawn_blocking(move || {
                        let is_done = reader.append_rows(&mut batch.bodies, INSERT_BYTES);
                        (reader, batch, is_done)
                    });
                    let is_done;
                    (reader, batch, is_done) = read.await.map_err(|e| Failure {
                        passes: true,
                        code: None,
                        text: format!("reading shard {shard} was aborted: {e}"),
                    })?;
                    self.rows.add(reader.take_rows());
                    if is_done {
                        break;
                    }
                    // After a failed insert the receiver is gone, and this function is cancelled.
                    let _ = send.send(std::mem::take(&mut batch)).await;
                }
            }
        }
        let _ = send.send(batch).await;
        Ok((unread, failure))
    }

    async fn insert(
        &self,
        replicas: &Replicas,
        InsertBatch { bodies, written }: InsertBatch,
    ) -> Result<(), Failure> {
        if bodies.is_empty() {
            return Ok(());
        }
        // The versions are written before the rows, so that a restored shard can tell that
        // ClickHouse has newer rows.
        let written: Vec<(ShardId, u64)> = written.into_iter().collect();
        replicas.of(0).save_written(self.router.cluster_id(), &written).await?;
        for ((place, grain), body) in bodies {
            self.bytes.add(body.len() as u64);
            replicas.insert(place, ROLLUPS[grain as usize], Bytes::from(body)).await?;
        }
        Ok(())
    }
}
