//! Exports raw events to ClickHouse if configured, from the shards that this node leads. All
//! replicas give an event the same number, so a new leader continues from the checkpoint that
//! ClickHouse has, and duplicates are merged there.
//!
//! Each round sends the new events of every shard, and a few of the history files that its
//! [`Cursor`] asks for. So neither years of history nor an unreadable file hold up new events.
//!
//! What ClickHouse loses afterwards is found by [`repair`].

mod batch;
mod repair;
mod resend;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt};
use tallymesh_clickhouse::backoff::Backoff;
use tallymesh_clickhouse::events::cursor::{Checkpoint, Cursor};
use tallymesh_clickhouse::rows::epoch_of;
use tallymesh_clickhouse::server::{Checkpoints, Failure, Replicas};
use tallymesh_protocol::hash::ShardId;
use tallymesh_replica::local::Unread;
use tallymesh_storage::raw::{OpenRaw, RawEvent, RawSince};
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::windows::KeptFile;
use tallymesh_supervision::Context;
use tokio::time::{Instant, timeout_at};

use super::read::look;
use super::{Export, set_back};
use crate::replay::forgotten::ForgottenPeople;
use batch::{Batch, Choice, Reading, Source};
pub(super) use repair::RepairStatus;

/// Interval between inserts, which combine all shards. A round waits as long for history files.
const SEND_EVERY: Duration = Duration::from_secs(2);
/// Maximum age of the checkpoints read from ClickHouse. Without new events, nothing else would show
/// that its tables were dropped or restored.
const RELOAD_EVERY: Duration = Duration::from_secs(60);
/// Rows are inserted when they reach this size.
const INSERT_BYTES: usize = 16 << 20;
/// Maximum number of history files that are queued for reading. Only a few are open at a time.
const QUEUED_FILES_MAX: usize = 1_024;

/// State of the export of events, for operators.
#[derive(Clone, Default)]
pub(super) struct EventsStatus {
    pub warning: Option<String>,
    pub files_left: usize,
}

/// A shard as a round found it.
struct Pinned {
    applied_index: u64,
    events: Arc<RawSince>,
    due_files: Vec<Arc<KeptFile>>,
}

type OpenedFile = (Arc<KeptFile>, Result<Arc<dyn OpenRaw>, Unread>);

/// What the export remembers between rounds.
struct Sender {
    export: Arc<Export>,
    cursors: BTreeMap<ShardId, Cursor>,
    /// The checkpoints in ClickHouse, as they were last read or written.
    saved: Checkpoints,
    /// Whether they have to be read again, because the tables may have been emptied or restored.
    doubts_saved: bool,
    saved_at: Instant,
    /// The epoch that the checkpoints refer to.
    epoch: u32,
    /// Files that are being fetched. A download may take many rounds.
    queue: Option<BoxStream<'static, (ShardId, OpenedFile)>>,
    /// Why the new events of a shard could not be read in the last round.
    damage: Option<String>,
}

impl Export {
    /// Exports events until the node stops.
    pub async fn send_events(self: Arc<Self>, mut context: Context) {
        let (mut sender, mut wait, mut failures) = (Sender::new(self.clone()), SEND_EVERY, 0);
        loop {
            let round = async {
                tokio::time::sleep(wait).await;
                let sent = sender.round().await;
                if let Err(failure) = &sent {
                    (sender.doubts_saved, sender.queue) = (true, None);
                    self.forget_after(failure).await;
                }
                sent
            };
            let Some(sent) = context.wait(round).await else { return };
            (wait, failures) = match sent {
                Ok(true) => (Duration::ZERO, 0),
                Ok(false) => (SEND_EVERY, 0),
                Err(_) => (Backoff::EVENTS.pause(failures + 1), failures + 1),
            };
            let status = sender.status(sent.err());
            let before = std::mem::replace(&mut *self.events_status.lock(), status.clone());
            match status.warning {
                warning if warning == before.warning => {}
                Some(error) => tracing::warn!(error, "the export of raw events has a problem"),
                None => tracing::info!("raw events are exported to ClickHouse again"),
            }
        }
    }
}

impl Sender {
    fn new(export: Arc<Export>) -> Self {
        Self {
            export,
            cursors: BTreeMap::new(),
            saved: Checkpoints::default(),
            doubts_saved: true,
            saved_at: Instant::now(),
            epoch: 0,
            queue: None,
            damage: None,
        }
    }

    fn status(&self, failure: Option<Failure>) -> EventsStatus {
        let mut unreadable = self.cursors.values().flat_map(Cursor::failures);
        let warning = if let Some(why) = failure.map(|failure| failure.text).or(self.damage.clone())
        {
            let deadline = self.export.events_deadline();
            Some(format!("cannot export raw events to ClickHouse (retrying{deadline}): {why}"))
        } else {
            unreadable.next().map(|why| {
                let files = 1 + unreadable.count();
                format!(
                    "ClickHouse may lack the events of history files that cannot be read ({files}, \
                     retrying): {why}"
                )
            })
        };
        EventsStatus { warning, files_left: self.cursors.values().map(Cursor::files_left).sum() }
    }

    /// Exports the next events of all shards. Returns whether there are more.
    async fn round(&mut self) -> Result<bool, Failure> {
        let led = self.export.led();
        if led.is_empty() {
            *self = Self::new(self.export.clone());
            return Ok(false);
        }
        // While another node led a shard, it may have exported events.
        self.cursors.retain(|shard, _| led.contains(shard));
        let replicas = match self.connect(&led).await {
            Ok(replicas) => replicas,
            Err(failure) => {
                self.note_deletions(&led).await;
                return Err(failure);
            }
        };
        // This comes first: once a request has succeeded, the pinned shards lack its events.
        let forgotten = Arc::new(ForgottenPeople::not_deleted_yet(&self.export.router));
        let mut shards = BTreeMap::new();
        for shard in led {
            shards.extend(self.pin(shard).await?.map(|pinned| (shard, pinned)));
        }
        // The last round is over and this one leaves these events out, so no insert follows their
        // deletion.
        for (shard, pinned) in &shards {
            self.export.deletion_log().observe(*shard, pinned.events.taken());
        }
        let mut batch = Batch::new(self.export.spreads(), self.epoch, forgotten);
        let mut has_more = false;
        self.damage = None;
        for (&shard, pinned) in &shards {
            match batch.add_new_events(shard, &pinned.events, pinned.applied_index).await {
                Ok(is_behind) => has_more |= is_behind,
                Err(why) => self.damage = Some(why),
            }
            if batch.bytes() >= INSERT_BYTES {
                self.insert(&replicas, &mut batch).await?;
            }
        }
        has_more |= self.add_files(&shards, &mut batch).await;
        self.insert(&replicas, &mut batch).await?;
        self.save_checkpoints(&replicas).await?;
        Ok(has_more)
    }

    async fn connect(&mut self, led: &[ShardId]) -> Result<Arc<Replicas>, Failure> {
        let replicas = self.export.prepare().await?;
        self.doubts_saved |= self.saved_at.elapsed() >= RELOAD_EVERY;
        if self.doubts_saved || self.epoch != self.export.epoch() || led.len() > self.cursors.len()
        {
            self.load_checkpoints(&replicas, led).await?;
        }
        Ok(replicas)
    }

    /// Notes deleted events during an outage, which may last longer than the shards remember them.
    async fn note_deletions(&mut self, led: &[ShardId]) {
        for &shard in led {
            let deleted = look(&self.export.router, shard, |state| state.taken().clone()).await;
            if let Some(deleted) = deleted {
                self.export.deletion_log().observe(shard, &deleted);
            }
        }
    }

    /// Starts each shard at its checkpoint. A cursor that wrote this checkpoint knows more, and
    /// stays: otherwise an unreliable ClickHouse could be sent the same files for ever.
    async fn load_checkpoints(
        &mut self,
        replicas: &Replicas,
        led: &[ShardId],
    ) -> Result<(), Failure> {
        let cluster_id = self.export.router.cluster_id();
        let progress = replicas.on_first(|one| one.progress(cluster_id)).await?;
        self.export.taken_over.store(progress.taken_over, Ordering::Relaxed);
        self.epoch = self.export.epoch();
        // A later epoch would hide our checkpoints, and all events would be sent over and over.
        if let Some((&shard, _)) = progress.written.iter().find(|of| epoch_of(*of.1) > self.epoch) {
            return Err(set_back(shard, &format!("is in epoch {}", self.epoch)));
        }
        let saved = replicas.on_first(|one| one.checkpoints(self.epoch)).await?;
        for shard in led {
            let there = saved.by_shard.get(shard);
            let is_own = self.cursors.get(shard).zip(there).is_some_and(|(cursor, there)| {
                let is_there = |own: &Checkpoint| {
                    own == there || (!saved.are_detailed && own.gap.start == there.gap.start)
                };
                is_there(cursor.checkpoint())
                    || self.saved.by_shard.get(shard).is_some_and(is_there)
            });
            if !is_own {
                self.cursors.insert(*shard, Cursor::at(there.cloned().unwrap_or_default()));
            }
        }
        (self.saved, self.doubts_saved, self.saved_at) = (saved, false, Instant::now());
        Ok(())
    }

    async fn save_checkpoints(&mut self, replicas: &Replicas) -> Result<(), Failure> {
        let saved = &mut self.saved;
        let all = self.cursors.iter().map(|(shard, cursor)| (*shard, cursor.checkpoint().clone()));
        let by_shard = all.filter(|(shard, now)| saved.by_shard.get(shard) != Some(now)).collect();
        let changed = Checkpoints { by_shard, are_detailed: saved.are_detailed };
        if !changed.by_shard.is_empty() {
            // Somebody else may have recreated dropped tables, so that no insert of ours failed.
            let there = replicas.on_first(|one| one.checkpoints(self.epoch)).await?.by_shard;
            if saved.by_shard.keys().any(|shard| !there.contains_key(shard)) {
                (self.doubts_saved, self.queue) = (true, None);
                return Ok(());
            }
            let cluster_id = self.export.router.cluster_id();
            replicas.on_first(|one| one.save_checkpoints(cluster_id, self.epoch, &changed)).await?;
            saved.by_shard.extend(changed.by_shard);
            self.saved_at = Instant::now();
        }
        Ok(())
    }

    /// Pins what a shard has to send. `None` if it does not answer, or cannot tell yet which events
    /// are kept.
    async fn pin(&mut self, shard: ShardId) -> Result<Option<Pinned>, Failure> {
        let cursor = self.cursors.entry(shard).or_default();
        let Checkpoint { gap, next, files_below } = cursor.checkpoint().clone();
        let own = self.export.router.agreed().state().own_retention();
        let pin = move |state: &ShardState| {
            // A shard learns of exceptions a moment later, and until then takes all for kept.
            let is_unsure = own.others.raw == 0 && state.keeping_raw(&own).is_some();
            (!is_unsure).then(|| {
                (state.applied_index(), state.raw_since(next), state.raw_since(gap.start).left)
            })
        };
        let pinned = look(&self.export.router, shard, pin).await.flatten();
        let Some((applied_index, events, files)) = pinned else {
            return Ok(None);
        };
        if next > events.next || files_below > applied_index + 1 {
            return Err(set_back(shard, &format!("ends at entry {applied_index}")));
        }
        let listed = Vec::from_iter(files.iter().map(|kept| &kept.file));
        let expired =
            cursor.count_expired(events.first(), &listed, events.gone_ms(), events.taken());
        self.export.note_expired(shard, expired);
        let due = cursor.plan(events.first(), &listed, self.export.now_ms());
        let due_files = due.into_iter().map(|at| files[at].clone()).collect();
        Ok(Some(Pinned { applied_index, events: Arc::new(events), due_files }))
    }

    /// Begins to fetch the next files. Those that have failed before come last.
    fn queue_files(&mut self, shards: &BTreeMap<ShardId, Pinned>) {
        let mut due = Vec::new();
        for (shard, pinned) in shards {
            due.extend(pinned.due_files.iter().map(|kept| (*shard, kept.clone())));
        }
        due.sort_by_cached_key(|(shard, kept)| self.cursors[shard].has_failed(&kept.file.name));
        let (owners, files): (Vec<_>, Vec<_>) = due.into_iter().take(QUEUED_FILES_MAX).unzip();
        if !files.is_empty() {
            let opened = self.export.history.events_in_order(&self.export.router, files);
            self.queue = Some(stream::iter(owners).zip(opened).boxed());
        }
    }

    /// Adds files until the batch is full or the round's time is up. Returns whether any were due.
    async fn add_files(&mut self, shards: &BTreeMap<ShardId, Pinned>, batch: &mut Batch) -> bool {
        if self.queue.is_none() {
            self.queue_files(shards);
        }
        let Some(queue) = &mut self.queue else { return false };
        let until = Instant::now() + SEND_EVERY;
        while batch.bytes() < INSERT_BYTES && Instant::now() < until {
            let Ok(next) = timeout_at(until, queue.next()).await else { break };
            let Some((shard, (kept, opened))) = next else {
                self.queue = None;
                break;
            };
            let Some((pinned, cursor)) = shards.get(&shard).zip(self.cursors.get_mut(&shard))
            else {
                continue;
            };
            // The file may have been replaced since an earlier round queued it.
            if !pinned.due_files.iter().any(|due| due.file.name == kept.file.name) {
                continue;
            }
            let gap = cursor.checkpoint().gap.clone();
            let in_gap = move |_: &str, raw: &RawEvent<'_>| {
                if gap.contains(&raw.number) { Choice::Send } else { Choice::Skip }
            };
            let added = match opened {
                Ok(open) => batch.add_file(shard, &pinned.events, &kept.file, open, in_gap).await,
                Err(unread) => Err(unread.why),
            };
            if let Err(why) = added {
                cursor.file_failed(kept.file.name.clone(), why, self.export.now_ms());
            }
        }
        true
    }

    /// Inserts and empties a batch. Only then do the cursors advance.
    async fn insert(&mut self, replicas: &Replicas, batch: &mut Batch) -> Result<(), Failure> {
        let events = batch.numbers.len() as u64;
        let readings = batch.take().insert(&self.export, replicas).await?;
        self.export.events.add(events);
        for Reading { shard, source, expired } in readings {
            let cursor = self.cursors.entry(shard).or_default();
            let are_missed = match source {
                Source::NewEvents { .. } => cursor.misses_new_events(),
                Source::File(_) => cursor.misses_files(),
            };
            if are_missed {
                self.export.note_expired(shard, expired);
            }
            match source {
                Source::NewEvents { end, complete_at } => cursor.events_sent(end, complete_at),
                Source::File(name) => cursor.file_sent(name),
            }
        }
        Ok(())
    }
}
