//! Writes batches of windows to ClickHouse. While it processes one insert, the rows for the next
//! are read.

use std::collections::BTreeMap;

use bytes::Bytes;
use tallymesh_clickhouse::flush::{LeftOut, Wanted};
use tallymesh_clickhouse::schema::ROLLUPS;
use tallymesh_clickhouse::server::{Failure, Replicas};
use tallymesh_protocol::hash::ShardId;
use tokio::sync::mpsc;

use super::Export;
use super::files::{BatchFiles, ReadError};
use super::read::{Appended, Bodies, RollupReader};
use crate::lake::FeedError;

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
    /// Writes a batch of windows, as far as they can be read.
    pub(super) async fn write(
        &self,
        requested: Vec<(ShardId, Vec<Wanted>)>,
    ) -> Result<LeftOut, Failure> {
        let replicas = self.prepare().await?;
        let (send, mut receive) = mpsc::channel(1);
        let insert = async {
            while let Some(batch) = receive.recv().await {
                self.insert(&replicas, batch).await?;
            }
            Ok::<(), Failure>(())
        };
        let (left_out, ()) = tokio::try_join!(self.read(requested, send), insert)?;
        Ok(left_out)
    }

    /// Reads the requested windows and passes their rows to `send`.
    async fn read(
        &self,
        requested: Vec<(ShardId, Vec<Wanted>)>,
        send: mpsc::Sender<InsertBatch>,
    ) -> Result<LeftOut, Failure> {
        let (mut left_out, mut files) = (LeftOut::default(), BatchFiles::new(self));
        let mut batch = InsertBatch::default();
        for (shard, wanted) in requested {
            let mut pages = Vec::from_iter(wanted.chunks(PAGE_HOURS).rev().map(<[_]>::to_vec));
            while let Some(page) = pages.pop().filter(|_| !left_out.shards.contains(&shard)) {
                let mut next = RollupReader::begin(self, shard, &page, &mut files).await;
                loop {
                    let mut reader = match next {
                        Ok(reader) => reader,
                        Err(error) => {
                            pages.extend(narrow(shard, page, error, &mut left_out));
                            break;
                        }
                    };
                    batch.written.insert(shard, reader.version());
                    let read = tokio::task::spawn_blocking(move || {
                        let appended = reader.append_rows(&mut batch.bodies, INSERT_BYTES);
                        (reader, batch, appended)
                    });
                    let appended;
                    (reader, batch, appended) = read.await.map_err(|e| Failure {
                        passes: true,
                        code: None,
                        text: format!("reading shard {shard} was aborted: {e}"),
                    })?;
                    self.rows.add(reader.take_rows());
                    next = match appended {
                        Appended::All => break,
                        Appended::UpToFiles => reader.read_files(&mut files).await,
                        Appended::Enough => {
                            // After a failed insert the receiver is gone, and this is cancelled.
                            let _ = send.send(std::mem::take(&mut batch)).await;
                            Ok(reader)
                        }
                    };
                }
            }
        }
        let _ = send.send(batch).await;
        Ok(left_out)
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
        replicas.on_first(|one| one.save_written(self.router.cluster_id(), &written)).await?;
        for ((place, grain), body) in bodies {
            self.bytes.add(body.len() as u64);
            replicas.insert(place, ROLLUPS[grain as usize], Bytes::from(body)).await?;
        }
        Ok(())
    }
}

/// Returns the parts of a failed page to try again, each of them shorter than the page. What is
/// known to be unreadable is added to `left_out`.
fn narrow(
    shard: ShardId,
    mut page: Vec<Wanted>,
    error: ReadError,
    left_out: &mut LeftOut,
) -> Vec<Vec<Wanted>> {
    let hours = page.len();
    match error {
        ReadError::NoAnswer => {
            left_out.shards.insert(shard);
            return Vec::new();
        }
        ReadError::Unopened(files) => {
            for file in files {
                for wanted in page.extract_if(.., |wanted| file.concerns(wanted.hour.hour_ms)) {
                    left_out.unreadable.insert((shard, wanted.hour), file.why.clone());
                }
            }
        }
        ReadError::Undecodable => {}
    }
    match page.as_slice() {
        [] => Vec::new(),
        rest if rest.len() < hours => vec![page],
        [only] => {
            let why = format!("shard {shard}: {}", FeedError::Undecodable);
            left_out.unreadable.insert((shard, only.hour), why.into());
            Vec::new()
        }
        // Halving finds a size that fits, or the hours that cannot be decoded.
        _ => vec![page.split_off(hours / 2), page],
    }
}

#[cfg(test)]
mod tests {
    use tallymesh_clickhouse::flush::MetricHour;

    use super::*;

    #[test]
    fn an_hour_that_cannot_be_decoded_is_left_out_alone() {
        let wanted = |metric| Wanted { hour: MetricHour { metric, hour_ms: 0 }, keys: None };
        let mut pages = vec![Vec::from_iter((0..100).map(wanted))];
        let (mut read, mut left_out) = (0, LeftOut::default());
        while let Some(page) = pages.pop() {
            if page.contains(&wanted(37)) {
                pages.extend(narrow(ShardId(0), page, ReadError::Undecodable, &mut left_out));
            } else {
                read += page.len();
            }
        }
        let unreadable = Vec::from_iter(left_out.unreadable.into_keys());
        assert_eq!((read, unreadable), (99, vec![(ShardId(0), wanted(37).hour)]));
    }
}
