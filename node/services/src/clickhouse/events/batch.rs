//! Reads raw events, and encodes them as the rows of one insert.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use tallymesh_clickhouse::events::{EVENTS, EventRow};
use tallymesh_clickhouse::rows::version;
use tallymesh_clickhouse::server::{Failure, Replicas};
use tallymesh_cluster::meta::clickhouse::Spreads;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_storage::raw::{OpenRaw, RawEvent, RawSince};
use tallymesh_storage::windows::ScanStopped;

use crate::clickhouse::Export;
use crate::replay::forgotten::ForgottenPeople;

/// Maximum amount of new events to read from a shard per round, in bytes.
const READ_BYTES: u64 = 8 << 20;

/// Where rows were read, which the shard's cursor learns once they are inserted.
pub enum Source {
    NewEvents { end: u64, complete_at: Option<u64> },
    File(String),
}

/// What was read from one [`Source`].
pub struct Reading {
    pub shard: ShardId,
    pub source: Source,
    /// Number of events that were due, but have expired.
    pub expired: u64,
}

/// What to do with an event that has been read.
pub enum Choice {
    Send,
    /// Leave it out, but note its number.
    Withhold,
    Skip,
}

pub struct Batch {
    /// Encoded rows, by the ClickHouse shard that they go to.
    bodies: BTreeMap<usize, Vec<u8>>,
    /// The number of each event.
    pub numbers: Vec<u64>,
    /// The numbers of the events that were withheld, or are no longer kept.
    pub withheld: Vec<u64>,
    /// Number of events that were chosen, but have expired.
    expired: u64,
    readings: Vec<Reading>,
    spreads: Spreads,
    epoch: u32,
    /// They leave ClickHouse before the shards have deleted their events, and even if that fails.
    forgotten: Arc<ForgottenPeople>,
}

impl Batch {
    pub fn new(spreads: Spreads, epoch: u32, forgotten: Arc<ForgottenPeople>) -> Self {
        Self {
            bodies: BTreeMap::new(),
            numbers: Vec::new(),
            withheld: Vec::new(),
            expired: 0,
            readings: Vec::new(),
            spreads,
            epoch,
            forgotten,
        }
    }

    fn empty(&self) -> Self {
        Self::new(self.spreads.clone(), self.epoch, self.forgotten.clone())
    }

    /// Returns this batch, and leaves an empty one.
    pub fn take(&mut self) -> Self {
        std::mem::replace(self, self.empty())
    }

    pub fn bytes(&self) -> usize {
        self.bodies.values().map(Vec::len).sum()
    }

    /// Number of events that were read and not skipped.
    fn read(&self) -> u64 {
        (self.numbers.len() + self.withheld.len()) as u64
    }

    /// Inserts the rows, and returns where they were read.
    pub async fn insert(
        self,
        export: &Export,
        replicas: &Replicas,
    ) -> Result<Vec<Reading>, Failure> {
        for (place, body) in self.bodies {
            export.bytes.add(body.len() as u64);
            replicas.insert(place, EVENTS, Bytes::from(body)).await?;
        }
        Ok(self.readings)
    }

    /// Adds the next new events. Returns whether there are more.
    pub async fn add_new_events(
        &mut self,
        shard: ShardId,
        events: &Arc<RawSince>,
        applied_index: u64,
    ) -> Result<bool, String> {
        if events.first() == events.next {
            return Ok(false);
        }
        let (first, read_before, expired_before) = (events.first(), self.read(), self.expired);
        let end = self.add_held_events(shard, events, |_, _| Choice::Send).await?;
        let complete_at = (end == events.next).then_some(applied_index);
        // Batches that have expired as a whole are not read.
        let due = end - first - events.taken().within(first, end);
        let unread = due.saturating_sub(self.read() - read_before);
        self.readings.push(Reading {
            shard,
            source: Source::NewEvents { end, complete_at },
            expired: unread + self.expired - expired_before,
        });
        Ok(complete_at.is_none())
    }

    /// Adds chosen events that are not in history files. Returns the number to continue from.
    pub async fn add_held_events(
        &mut self,
        shard: ShardId,
        events: &Arc<RawSince>,
        choose: impl Fn(&str, &RawEvent<'_>) -> Choice + Send + 'static,
    ) -> Result<u64, String> {
        let pinned = events.clone();
        let read = self.add_all_or_none(move |rows| {
            pinned.read(READ_BYTES, &mut |key, raw| {
                rows.add(shard, &pinned, key.tenant, raw, choose(key.tenant, raw));
                Ok(())
            })
        });
        read.await.ok_or_else(|| format!("events of shard {shard} are damaged on this node's disk"))
    }

    /// Adds the chosen events of a history file.
    pub async fn add_file(
        &mut self,
        shard: ShardId,
        events: &Arc<RawSince>,
        file: &HistoryFile,
        open: Arc<dyn OpenRaw>,
        choose: impl Fn(&str, &RawEvent<'_>) -> Choice + Send + 'static,
    ) -> Result<(), String> {
        let (pinned, tenant, expired_before) = (events.clone(), file.tenant.clone(), self.expired);
        let read = self.add_all_or_none(move |rows| {
            open.read(i64::MIN..i64::MAX, &|_| true, &mut |raw| {
                rows.add(shard, &pinned, &tenant, raw, choose(&tenant, raw));
                Ok(())
            })
        });
        read.await.ok_or_else(|| format!("{} cannot be decoded", file.name))?;
        let (source, expired) = (Source::File(file.name.clone()), self.expired - expired_before);
        self.readings.push(Reading { shard, source, expired });
        Ok(())
    }

    /// Runs `read` off the async threads. If it fails its rows are dropped, because every further
    /// attempt would insert them again.
    async fn add_all_or_none<T: Send + 'static>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, ScanStopped> + Send + 'static,
    ) -> Option<T> {
        let mut rows = self.empty();
        let task = tokio::task::spawn_blocking(move || Some((read(&mut rows).ok()?, rows)));
        let (outcome, rows) = task.await.ok()??;
        self.numbers.extend(rows.numbers);
        self.withheld.extend(rows.withheld);
        self.expired += rows.expired;
        for (place, mut body) in rows.bodies {
            let held = self.bodies.entry(place).or_default();
            // The order does not matter, and a file may have hundreds of megabytes of rows.
            if held.len() < body.len() {
                std::mem::swap(held, &mut body);
            }
            held.append(&mut body);
        }
        Some(outcome)
    }

    fn add(
        &mut self,
        shard: ShardId,
        pinned: &RawSince,
        tenant: &str,
        raw: &RawEvent<'_>,
        choice: Choice,
    ) {
        match choice {
            // A deletion does not find expired events, so they may be those of a forgotten person.
            Choice::Send if !pinned.is_kept(tenant, raw) => {
                self.expired +=
                    u64::from(pinned.is_missed(tenant, raw) && !pinned.taken().has(raw.number));
                return self.withheld.push(raw.number);
            }
            Choice::Send if !self.forgotten.have_sent(tenant, &raw.event, raw.received_ms) => {}
            Choice::Send | Choice::Withhold => return self.withheld.push(raw.number),
            Choice::Skip => return,
        }
        let &RawEvent { ref event, number, received_ms, is_cut } = raw;
        let place = self.spreads.place_of(shard.0, event.timestamp_ms.unwrap_or(received_ms));
        let version = version(self.epoch, number);
        let row = EventRow { event, tenant, received_ms, is_cut, shard, number, version };
        row.put(self.bodies.entry(place).or_default());
        self.numbers.push(number);
    }
}
