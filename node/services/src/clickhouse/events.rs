//! Exports raw events to ClickHouse if configured, from the shards that this node leads and in the
//! order of their arrival. All replicas give an event the same number, so a new leader continues
//! after the last one that ClickHouse has, and duplicates are merged there. Deleted events are
//! deleted there, too.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tallymesh_clickhouse::events::{EVENTS, EventRow};
use tallymesh_clickhouse::rows::{epoch_of, index_of, version};
use tallymesh_clickhouse::server::{Failure, Replicas};
use tallymesh_cluster::meta::clickhouse::Spreads;
use tallymesh_protocol::hash::ShardId;
use tallymesh_storage::raw::{RawEvent, RawSince};
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::windows::KeptFile;
use tallymesh_supervision::Context;

use super::deletion_log::DeletionLog;
use super::read::look;
use super::{Export, HISTORY_TIMEOUT, set_back};

/// Interval between inserts, which combine all shards.
const SEND_EVERY: Duration = Duration::from_secs(2);
/// Initial and maximum pause after a failure. The pause doubles each time.
const RETRY: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);
/// Maximum amount of in-memory data to read from a shard per round, in bytes.
const READ_BYTES: u64 = 8 << 20;
/// Rows are inserted when they reach this size.
const INSERT_BYTES: usize = 16 << 20;

/// Number of the next event to export, by shard.
type NextNumbers = BTreeMap<ShardId, u64>;

/// Encoded rows, grouped by the ClickHouse shard that they go to.
struct Rows {
    bodies: BTreeMap<usize, Vec<u8>>,
    spreads: Spreads,
    epoch: u32,
    events: u64,
}

impl Rows {
    fn add(&mut self, shard: ShardId, tenant: &str, raw: &RawEvent<'_>) {
        let RawEvent { event, number, received_ms, is_cut } = raw;
        let place = self.spreads.place_of(shard.0, event.timestamp_ms.unwrap_or(*received_ms));
        let version = version(self.epoch, *number);
        let row = EventRow {
            event,
            tenant,
            received_ms: *received_ms,
            is_cut: *is_cut,
            shard,
            number: *number,
            version,
        };
        row.put(self.bodies.entry(place).or_default());
        self.events += 1;
    }

    fn bytes(&self) -> usize {
        self.bodies.values().map(Vec::len).sum()
    }
}

/// The rows are returned even if reading failed.
type ReadOutcome<T> = (Rows, Result<T, Failure>);

fn unread(text: String) -> Failure {
    Failure { passes: true, code: None, text }
}

impl Export {
    /// Exports events until the node stops.
    pub async fn send_events(self: Arc<Self>, mut context: Context) {
        let (mut next, mut deleted, mut wait, mut retry) =
            (NextNumbers::new(), DeletionLog::default(), SEND_EVERY, RETRY);
        loop {
            let round = async {
                tokio::time::sleep(wait).await;
                let sent = self.send_round(&mut next, &mut deleted).await;
                if let Err(failure) = &sent {
                    self.forget_after(failure).await;
                }
                sent
            };
            let Some(sent) = context.wait(round).await else { return };
            let failure = sent.as_ref().err().cloned();
            if failure.is_some() {
                // The tables may have been emptied.
                next.clear();
            }
            (wait, retry) = match sent {
                Ok(true) => (Duration::ZERO, RETRY),
                Ok(false) => (SEND_EVERY, RETRY),
                Err(_) => (retry, RETRY_MAX.min(2 * retry)),
            };
            let mut held = self.events_failure.lock();
            if *held != failure {
                match &failure {
                    Some(failure) => {
                        tracing::warn!(error = %failure, "cannot export raw events to ClickHouse")
                    }
                    None => tracing::info!("raw events are exported to ClickHouse again"),
                }
                *held = failure;
            }
        }
    }

    /// Exports the next events of all shards. Returns whether there are more.
    async fn send_round(
        &self,
        next: &mut NextNumbers,
        deleted: &mut DeletionLog,
    ) -> Result<bool, Failure> {
        let led = self.led();
        // While another node led a shard, it may have exported events.
        next.retain(|shard, _| led.contains(shard));
        deleted.keep_only(&led);
        if led.is_empty() {
            return Ok(false);
        }
        let replicas = self.prepare().await?;
        if led.len() > next.len() {
            self.ask_where_to_begin(&replicas, &led, next).await?;
        }
        let mut rows = Rows {
            bodies: BTreeMap::new(),
            spreads: self.spreads(),
            epoch: self.epoch(),
            events: 0,
        };
        let (mut sent, mut taken_back, mut is_behind, mut failure) =
            (Vec::new(), Vec::new(), false, None);
        for shard in led {
            let from = next.get(&shard).copied().unwrap_or_default();
            let pin = move |state: &ShardState| {
                (state.applied_index(), state.raw_since(from), state.taken().clone())
            };
            let Some((applied, since, taken)) = look(&self.router, shard, pin).await else {
                continue;
            };
            if from > since.next {
                return Err(set_back(shard, applied));
            }
            if let Some(due) = deleted.due(shard, &taken, self.now_ms()) {
                taken_back.push((shard, taken, due));
            }
            if from == since.next {
                continue;
            }
            let end;
            (rows, end) = self.read_shard(&replicas, shard, from, since, rows).await?;
            match end {
                Ok((number, has_more)) => {
                    is_behind |= has_more;
                    sent.push((shard, number));
                }
                // Carry on with the other shards.
                Err(why) => failure = Some(why),
            }
            self.insert_events(&replicas, &mut rows, INSERT_BYTES).await?;
        }
        self.insert_events(&replicas, &mut rows, 1).await?;
        if !sent.is_empty() {
            let versions: Vec<(ShardId, u64)> =
                sent.iter().map(|(shard, number)| (*shard, version(rows.epoch, *number))).collect();
            replicas.of(0).save_events_sent(self.router.cluster_id(), &versions).await?;
            next.extend(sent);
        }
        // Deletions come last, so that no insert of this round can follow them.
        for (shard, taken, due) in taken_back {
            deleted.carry_out(due, &replicas, shard, taken, self.now_ms()).await?;
        }
        failure.map_or(Ok(is_behind), Err)
    }

    /// Appends events of a shard, starting with number `from`. Returns the next number, and whether
    /// there are more.
    async fn read_shard(
        &self,
        replicas: &Replicas,
        shard: ShardId,
        from: u64,
        since: RawSince,
        mut rows: Rows,
    ) -> Result<ReadOutcome<(u64, bool)>, Failure> {
        for kept in &since.left {
            let end;
            (rows, end) = self.read_file(shard, kept, from, &since, rows).await?;
            if let Err(why) = end {
                return Ok((rows, Err(why)));
            }
            self.insert_events(replicas, &mut rows, INSERT_BYTES).await?;
        }
        read(shard, since, rows).await
    }

    async fn ask_where_to_begin(
        &self,
        replicas: &Replicas,
        led: &[ShardId],
        next: &mut NextNumbers,
    ) -> Result<(), Failure> {
        let progress = replicas.of(0).progress(self.router.cluster_id()).await?;
        self.taken_over.store(progress.taken_over, Ordering::Relaxed);
        let (epoch, sent) = (self.epoch(), replicas.of(0).events_sent().await?);
        for shard in led {
            // Progress of an earlier epoch does not apply to this log.
            let known = sent.get(shard).filter(|sent| epoch_of(**sent) == epoch);
            next.entry(*shard).or_insert_with(|| known.map_or(0, |sent| index_of(*sent)));
        }
        Ok(())
    }

    /// Appends events of a file, starting with number `from`.
    async fn read_file(
        &self,
        shard: ShardId,
        kept: &Arc<KeptFile>,
        from: u64,
        since: &RawSince,
        mut rows: Rows,
    ) -> Result<ReadOutcome<()>, Failure> {
        let open = match self.router.open_events(kept, HISTORY_TIMEOUT).await {
            Ok(open) => open,
            Err(problem) => return Ok((rows, Err(unread(problem.detail)))),
        };
        let (kept, taken) = (kept.clone(), since.taken().clone());
        let read = tokio::task::spawn_blocking(move || {
            let mut each = |raw: &RawEvent<'_>| {
                if raw.number >= from && !taken.has(raw.number) {
                    rows.add(shard, &kept.file.tenant, raw);
                }
                Ok(())
            };
            let read = open.read(i64::MIN..i64::MAX, &|_| true, &mut each);
            (rows, read.map_err(|_| unread(format!("{} cannot be read", kept.file.name))))
        });
        read.await.map_err(|error| {
            unread(format!("reading events of shard {shard} was aborted: {error}"))
        })
    }

    /// Inserts the rows if they have at least `bytes_min` bytes.
    async fn insert_events(
        &self,
        replicas: &Replicas,
        rows: &mut Rows,
        bytes_min: usize,
    ) -> Result<(), Failure> {
        if rows.bytes() < bytes_min {
            return Ok(());
        }
        for (place, body) in std::mem::take(&mut rows.bodies) {
            self.bytes.add(body.len() as u64);
            replicas.insert(place, EVENTS, Bytes::from(body)).await?;
        }
        self.events.add(std::mem::take(&mut rows.events));
        Ok(())
    }
}

/// Appends events that are not in files of history. Returns the next number, and whether there are
/// more.
async fn read(
    shard: ShardId,
    since: RawSince,
    mut rows: Rows,
) -> Result<ReadOutcome<(u64, bool)>, Failure> {
    let read = tokio::task::spawn_blocking(move || {
        let end = since.read(READ_BYTES, &mut |key, raw| {
            rows.add(shard, key.tenant, raw);
            Ok(())
        });
        let end = end.map(|end| (end, end < since.next));
        (
            rows,
            end.map_err(|_| {
                unread(format!("events of shard {shard} are damaged on this node's disk"))
            }),
        )
    });
    read.await
        .map_err(|error| unread(format!("reading events of shard {shard} was aborted: {error}")))
}
