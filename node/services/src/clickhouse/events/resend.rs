//! Finds the events of one shard that ClickHouse has lost, and inserts only those.

use std::sync::Arc;

use futures::StreamExt;
use tallymesh_clickhouse::events::holes::Suspect;
use tallymesh_clickhouse::server::{Failure, Replicas};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::replay::deleted::Numbers;
use tallymesh_storage::raw::{FILE_ARRIVALS_MS_MAX, RawEvent, RawSince};
use tokio::time::timeout;

use super::INSERT_BYTES;
use super::batch::{Batch, Choice};
use crate::clickhouse::read::look;
use crate::clickhouse::{Export, HISTORY_TIMEOUT};
use crate::replay::forgotten::ForgottenPeople;

/// Older events are not sent again. UTC milliseconds.
#[derive(Clone, Copy)]
pub struct Cutoffs {
    pub arrived_ms: i64,
    pub time_ms: i64,
}

#[derive(Default)]
pub struct Outcome {
    pub sent: Numbers,
    /// The holes for which no event has been found, and that are not known to be deleted.
    pub left: Arc<Numbers>,
    unreadable: Vec<(HistoryFile, String)>,
    /// Why the search was cut short. What it has sent until then still counts.
    pub failure: Option<Failure>,
    /// Whether that was an insert, which would fail for other shards too.
    pub has_insert_failed: bool,
}

impl Outcome {
    /// Why events of a block may be missing although they were not found.
    pub fn doubt(&self, suspect: &Suspect) -> Option<Failure> {
        let unreadable = self.unreadable.iter().find(|(file, _)| may_have(file, suspect));
        let why = unreadable.map(|(_, why)| Failure::lasting(why.clone()));
        why.or(self.failure.clone()).filter(|_| self.lacks(suspect))
    }

    fn lacks(&self, suspect: &Suspect) -> bool {
        self.left.within(suspect.numbers.start, suspect.numbers.end) > 0
    }
}

fn may_have(file: &HistoryFile, Suspect { arrivals, .. }: &Suspect) -> bool {
    let last_ms = arrivals.end().saturating_add(FILE_ARRIVALS_MS_MAX);
    file.arrived_ms.is_some_and(|ms| (*arrivals.start()..=last_ms).contains(&ms))
}

/// Pins the events from a number onwards.
pub async fn pin(export: &Export, shard: ShardId, from: u64) -> Result<RawSince, Failure> {
    let events = look(&export.router, shard, move |state| state.raw_since(from)).await;
    events.ok_or_else(|| Failure::passing(format!("shard {shard} does not answer")))
}

pub struct Resender<'a> {
    export: &'a Export,
    replicas: &'a Replicas,
    shard: ShardId,
    cutoffs: Cutoffs,
    batch: Batch,
    /// The events in the batch.
    batched: Numbers,
    outcome: Outcome,
}

impl<'a> Resender<'a> {
    pub fn new(
        export: &'a Export,
        replicas: &'a Replicas,
        epoch: u32,
        shard: ShardId,
        cutoffs: Cutoffs,
        forgotten: Arc<ForgottenPeople>,
    ) -> Self {
        let (batch, batched) = (Batch::new(export.spreads(), epoch, forgotten), Numbers::default());
        Self { export, replicas, shard, cutoffs, batch, batched, outcome: Outcome::default() }
    }

    /// Sends the events that the shard has for the holes of these suspects.
    pub async fn send(mut self, holes: &Numbers, suspects: &[Suspect]) -> Outcome {
        self.outcome.left = Arc::new(holes.clone());
        if let Err(failure) = self.search(suspects).await {
            // Events that were found but not inserted are still missing.
            let left = Arc::new(holes.without(&self.outcome.sent));
            self.outcome = Outcome { left, failure: Some(failure), ..self.outcome };
        }
        self.outcome
    }

    async fn search(&mut self, suspects: &[Suspect]) -> Result<(), Failure> {
        self.outcome.left = Arc::new(self.outcome.left.without(&*self.deleted().await?));
        // Events may move to history files meanwhile, but never back.
        self.search_shard().await?;
        self.search_history(suspects).await?;
        self.insert().await
    }

    async fn deleted(&self) -> Result<Arc<Numbers>, Failure> {
        Ok(pin(self.export, self.shard, u64::MAX).await?.taken().clone())
    }

    async fn search_shard(&mut self) -> Result<(), Failure> {
        let mut from = 0;
        while let Some(hole) = self.outcome.left.stretches().iter().find(|hole| hole.1 > from) {
            let events = pin(self.export, self.shard, hole.0.max(from)).await?;
            let (end, events) = (events.next, Arc::new(events.only_first_file()));
            let read = self.batch.add_held_events(self.shard, &events, self.chooser()).await;
            from = read.unwrap_or_else(|why| {
                self.outcome.failure = Some(Failure::lasting(why));
                events.next
            });
            self.note_found().await?;
            if from >= end {
                break;
            }
        }
        Ok(())
    }

    async fn search_history(&mut self, suspects: &[Suspect]) -> Result<(), Failure> {
        let events = Arc::new(pin(self.export, self.shard, 0).await?);
        let mut suspects = Vec::from_iter(suspects);
        suspects.retain(|of| of.numbers.start < events.first() && self.outcome.lacks(of));
        suspects.dedup_by_key(|suspect| suspect.arrivals.clone());
        let mut files = events.left.clone();
        files.retain(|kept| suspects.iter().any(|suspect| may_have(&kept.file, suspect)));
        files.sort_by_key(|kept| kept.file.arrived_ms);
        let mut opened = self.export.history.events_in_order(&self.export.router, files);
        while self.outcome.left.within(0, events.first()) > 0 {
            let Ok(next) = timeout(HISTORY_TIMEOUT, opened.next()).await else {
                let slow = Failure::passing("the history store does not answer in time");
                self.outcome.failure.get_or_insert(slow);
                break;
            };
            let Some((kept, open)) = next else { break };
            let (shard, file, choose) = (self.shard, &kept.file, self.chooser());
            let added = match open {
                Ok(open) => self.batch.add_file(shard, &events, file, open, choose).await,
                Err(unread) => Err(unread.why),
            };
            self.outcome.unreadable.extend(added.err().map(|why| (file.clone(), why)));
            self.note_found().await?;
        }
        Ok(())
    }

    fn chooser(&self) -> impl Fn(&str, &RawEvent<'_>) -> Choice + Send + use<> {
        let left = self.outcome.left.clone();
        let Cutoffs { arrived_ms, time_ms } = self.cutoffs;
        move |_, raw| {
            if !left.has(raw.number) {
                Choice::Skip
            } else if raw.received_ms < arrived_ms
                || raw.event.timestamp_ms.is_some_and(|ms| ms < time_ms)
            {
                Choice::Withhold
            } else {
                Choice::Send
            }
        }
    }

    async fn note_found(&mut self) -> Result<(), Failure> {
        let added = Numbers::of(std::mem::take(&mut self.batch.numbers));
        let withheld = Numbers::of(std::mem::take(&mut self.batch.withheld));
        for found in [&added, &withheld].into_iter().filter(|found| !found.is_empty()) {
            self.outcome.left = Arc::new(self.outcome.left.without(found));
        }
        self.batched.join(&added);
        if self.batch.bytes() >= INSERT_BYTES { self.insert().await } else { Ok(()) }
    }

    async fn insert(&mut self) -> Result<(), Failure> {
        let (export, events) = (self.export, std::mem::take(&mut self.batched));
        if events.is_empty() {
            return Ok(());
        }
        // A deletion is either seen here, or reaches ClickHouse after this insert.
        let _turn = export.deletions.turn.lock().await;
        if events.without(&*self.deleted().await?) != events {
            return Err(Failure::passing("events were deleted during their repair"));
        }
        if !export.led().contains(&self.shard) {
            return Err(Failure::passing(format!("shard {} has a new leader", self.shard)));
        }
        let inserted = self.batch.take().insert(export, self.replicas).await;
        self.outcome.has_insert_failed = inserted.is_err();
        inserted?;
        export.events.add(events.count());
        export.repaired_events.add(events.count());
        self.outcome.sent.join(&events);
        Ok(())
    }
}
