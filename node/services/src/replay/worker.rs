//! Carries out replay orders in the shards that this node leads, one order and one shard at a time,
//! so that ingest has priority.
//!
//! All state is in the shards and in the order. After a change of leader, the new one continues if
//! the shard has all rows, and otherwise starts that shard again. Entries that the old leader still
//! proposes belong to an earlier attempt and are ignored.

mod frequent_keys;
mod late;
mod outdated;
mod partial;
mod swap;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tallymesh_actors::ShardRouter;
use tallymesh_cluster::meta::documents::Documents;
use tallymesh_protocol::encode::recount::Recounter;
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::OfMetric;
use tallymesh_protocol::log_format::FORMAT_PASSES;
use tallymesh_protocol::query::events::{Place, ShardEventsQuery};
use tallymesh_protocol::replay::{Days, ReplayEntry, ReplayOf, ReplayStep};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::MINUTE_MS;
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::shard::replay::ReplayStatus;
use tallymesh_supervision::Context;
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::frequent_keys::SentKeys;
use self::partial::Cooldowns;
use super::days;
use super::files::{FilesSeen, files_of};
use super::holders::HoldersSeen;
use super::order::{self, LateEvents, Order, ShardProgress, Stage, UnreadableFile};
use super::read::{
    DeletionScan, FilesRead, IfUnreadable, PassLimits, Piece, ReplayError, ShardEvents,
};
use super::unreadable_files::next_order;
use super::{forgotten, overflow, uncounted};
use crate::documents::doubts;
use crate::lake::History;
use crate::lake::unreadable_files::BackupCopies;
use crate::node::ids::IdGenerator;

/// How often to check for work. Doubles after each failure, up to the maximum.
const TICK: Duration = Duration::from_millis(250);
const TICK_MAX: Duration = Duration::from_secs(10);
/// Maximum wait for a shard.
const SHARD_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to report progress.
const TELL_EVERY: Duration = Duration::from_secs(2);
/// Maximum memory for the new windows of one shard, in bytes. They stay in memory until the swap.
const MADE_BYTES_MAX: u64 = 256 << 20;
/// Maximum number of bytes of blocks that a swap may rewrite in one shard. Log entries behind such
/// a swap wait for about a second.
const REPLACED_BYTES_MAX: u64 = 256 << 20;

pub struct Replays {
    router: ShardRouter,
    history: Arc<History>,
    backups: Arc<dyn BackupCopies>,
    ids: Arc<IdGenerator>,
    files: FilesSeen,
    holders: HoldersSeen,
    cooldowns: Cooldowns,
}

impl From<Problem> for ReplayError {
    fn from(problem: Problem) -> Self {
        Self::Transient(problem.detail)
    }
}

impl Replays {
    pub fn new(
        router: ShardRouter,
        history: Arc<History>,
        backups: Arc<dyn BackupCopies>,
        ids: Arc<IdGenerator>,
    ) -> Arc<Self> {
        let (files, holders) = (FilesSeen::default(), HoldersSeen::default());
        Arc::new(Self {
            router,
            history,
            backups,
            ids,
            files,
            holders,
            cooldowns: Cooldowns::default(),
        })
    }

    /// Carries out orders, surveys new metrics, and notes a wrong clock, until the node stops.
    pub async fn run(self: Arc<Self>, context: Context) {
        tokio::select! {
            () = self.run_orders(context) => {}
            () = uncounted::keep_surveying(&self.router) => {}
            () = doubts::keep_noting_clock(&self.router) => {}
        }
    }

    async fn run_orders(&self, mut context: Context) {
        let mut pause = TICK;
        let (mut seen, mut running) = (Documents::default(), Vec::new());
        while context.pause(pause).await {
            // Finished orders can take megabytes, too much to copy at every tick.
            let state = self.router.agreed().state().clone();
            if state.documents != seen {
                (seen, running) = (state.documents.clone(), order::running(&state));
            }
            let Some(goes_on) = context.wait(self.run_next(&running)).await else { return };
            pause = if goes_on { TICK } else { TICK_MAX.min(2 * pause) };
        }
    }

    async fn look<T: Send + 'static>(
        &self,
        shard: ShardId,
        look: impl FnOnce(&ShardState) -> T + Send + 'static,
    ) -> Result<T, Problem> {
        self.router.look(shard, Instant::now() + SHARD_TIMEOUT, look).await
    }

    /// Does the work that is due. Returns `false` after a failure that may be temporary.
    async fn run_next(&self, running: &[(Tenant, Order)]) -> bool {
        let agreed = self.router.agreed();
        if running.is_empty() {
            self.holders.clear();
        }
        if agreed.state().documents.is_empty() || !self.router.knows_replays() {
            return true;
        }
        let led = self
            .router
            .status()
            .into_iter()
            .filter(|shard| shard.leads && shard.stopped.is_none())
            .map(|shard| ShardId(shard.shard));
        let led: Vec<ShardId> = led.collect();
        self.give_up_others(&led, running).await;
        // A shard can only build windows for one order at a time.
        let Some(next @ (tenant, order)) = next_order(running, self.router.shards()) else {
            return true;
        };
        if order.is_paused(self.router.clock().wall_ms()) {
            self.pass_partially(running, &led).await;
            return true;
        }
        // With many orders that wait, the next one may never be paused. But those that can end
        // are not held up.
        if running.iter().all(|(_, order)| order.waits.is_some()) {
            self.pass_partially(std::slice::from_ref(next), &led).await;
        }
        self.advance(tenant, order, led).await
    }

    /// Takes an order one stage further. Returns `false` after a failure that may be temporary.
    async fn advance(&self, tenant: &Tenant, order: &Order, led: Vec<ShardId>) -> bool {
        if let Some(LateEvents::Seeking(answers)) = &order.late
            && order.has_all(self.router.shards(), Stage::Done)
        {
            let due: Vec<ShardId> =
                led.into_iter().filter(|shard| !answers.contains_key(&shard.0)).collect();
            return self.seek_late_events(tenant, order, &due).await;
        }
        let due: Vec<ShardId> =
            led.into_iter().filter(|shard| order.stage(shard.0) < Stage::Done).collect();
        if order.has_all(self.router.shards(), Stage::Ready) {
            self.swap_all(tenant, order, &due).await;
            return true;
        }
        for shard in due.into_iter().filter(|shard| order.needs_reading(shard.0)) {
            match self.make(tenant, order, shard).await {
                Ok(share) => self.record_progress(tenant, order, shard, share).await,
                Err(ReplayError::Transient(why)) => {
                    tracing::info!(
                        %shard,
                        metric = order.definition.name,
                        why,
                        "the replay of a shard failed; retrying"
                    );
                    return false;
                }
                Err(ReplayError::Unreadable(unread)) => {
                    self.wait(tenant, order, shard, &unread).await;
                    return true;
                }
                Err(ReplayError::Permanent(why)) => {
                    let now_ms = self.router.clock().wall_ms();
                    let end = |order: &mut Order| {
                        (order.failure, order.ended_ms) = (Some(why.clone()), Some(now_ms))
                    };
                    order::update(&self.router, tenant, order, end).await;
                    return true;
                }
            }
        }
        true
    }

    /// Lets other orders go first until a file is tried again.
    async fn wait(&self, tenant: &Tenant, order: &Order, shard: ShardId, unread: &UnreadableFile) {
        let UnreadableFile { file, why, .. } = unread;
        tracing::warn!(
            %shard,
            order = order.definition.name,
            file,
            error = why,
            "cannot read a file for this replay; others go first until the next attempt"
        );
        let now_ms = self.router.clock().wall_ms();
        order::update(&self.router, tenant, order, |order| order.wait(shard, unread, now_ms)).await;
    }

    async fn record_progress(
        &self,
        tenant: &Tenant,
        order: &Order,
        shard: ShardId,
        share: ShardProgress,
    ) {
        let (shards, now_ms) = (self.router.shards(), self.router.clock().wall_ms());
        let next_number = self.ids.next() as u64;
        let change = |order: &mut Order| {
            let stage = match &order.waits {
                // While this order waits, another one may replace the windows of the shard.
                Some(waits) if waits.shard != shard.0 && share.stage == Stage::Ready => {
                    Stage::Reading
                }
                _ => share.stage,
            };
            if stage > Stage::Reading {
                order.waits.take_if(|waits| waits.shard == shard.0);
            }
            order.note(shard.0, ShardProgress { stage, ..share });
            order.conclude(shards, now_ms, next_number);
        };
        order::update(&self.router, tenant, order, change).await;
    }

    /// Aborts replays in shards whose order was cancelled.
    async fn give_up_others(&self, led: &[ShardId], running: &[(Tenant, Order)]) {
        let is_known = |running: &[(Tenant, Order)], number: u64| {
            running.iter().any(|(_, order)| order.number == number)
        };
        let mut unknown = Vec::new();
        for shard in led {
            // Shards that are busy are checked next time.
            let Ok(Some(ReplayStatus { number, attempt, .. })) =
                self.look(*shard, ShardState::replay_status).await
            else {
                continue;
            };
            if !is_known(running, number) {
                unknown.push((*shard, number, attempt));
            }
        }
        if unknown.is_empty() {
            return;
        }
        // This node may lead a shard before it has learned of an order. An aborted replay could not
        // be started again, so this first makes sure that the order is really gone.
        let Ok(running) = order::running_by_now(&self.router).await else { return };
        for (shard, number, attempt) in unknown {
            if !is_known(&running, number) {
                let entry = ReplayEntry { attempt, step: ReplayStep::GiveUp { number } };
                // If this fails, the next check repeats it.
                let _ = self.router.local().replay(shard, &entry, &[]).await;
            }
        }
    }

    /// Builds the new windows of a shard. Returns its progress.
    async fn make(
        &self,
        tenant: &Tenant,
        order: &Order,
        shard: ShardId,
    ) -> Result<ShardProgress, ReplayError> {
        let number = order.number;
        let (has_replayed, status) = self
            .look(shard, move |state| (state.has_replayed(number), state.replay_status()))
            .await?;
        if has_replayed {
            // The shard had already finished in the backup that this cluster was restored from; see
            // `order::resume`.
            let taken = order.shards.get(&shard.0).map_or(0, |share| share.taken);
            return Ok(ShardProgress { stage: Stage::Done, read: 0, taken });
        }
        forgotten::forget_profiles(&self.router, tenant, order, shard, SHARD_TIMEOUT)
            .await
            .map_err(ReplayError::Transient)?;
        self.look_for_files(order, shard).await?;
        if let Some(status) = status.filter(|status| status.number == number && status.is_whole) {
            // An earlier leader finished the shard but could not report it.
            return Ok(ShardProgress { stage: Stage::Ready, read: 0, taken: status.taken });
        }
        outdated::check(self.router.agreed().state(), tenant, order)
            .map_err(ReplayError::Permanent)?;
        Ok(self.build(tenant, order, shard, number, IfUnreadable::Stop).await?.0)
    }

    /// Reads the events of a shard into the replay with this number, which is then ready for its
    /// swap. Also returns how many files were skipped.
    async fn build(
        &self,
        tenant: &Tenant,
        order: &Order,
        shard: ShardId,
        number: u64,
        if_unreadable: IfUnreadable,
    ) -> Result<(ShardProgress, u64), ReplayError> {
        self.history.free_keys_for_replay(&self.router, shard).await;
        let attempt = self.ids.next() as u64;
        let has_passes = self.router.agreed().state().all_read(FORMAT_PASSES);
        if has_passes && order.back.is_some() {
            let release = ReplayEntry { attempt, step: ReplayStep::Release };
            self.router.local().replay(shard, &release, &[]).await?;
        }
        let (of_tenant, metric, metrics) = named(tenant, order);
        let (definitions_version, days) = (order.definitions_version, order.days.clone());
        let of = ReplayOf { number, tenant: of_tenant, metric, definitions_version, days, metrics };
        self.router
            .local()
            .replay(shard, &ReplayEntry { attempt, step: ReplayStep::Begin(of) }, &[])
            .await?;
        let _reading = self.history.reading();
        let source = self.source(tenant, order, shard, attempt, has_passes).await?;
        let source = ShardEvents { if_unreadable, ..source };
        let identities = self
            .router
            .agreed()
            .identities(tenant)
            .ok_or_else(|| ReplayError::Permanent("its tenant was removed".to_owned()))?;
        let again = match &order.back {
            Some(back) if !back.people.is_empty() => Ok(None),
            Some(back) => {
                let of_kind = |is_defined| {
                    back.metrics
                        .iter()
                        .filter(move |of| of.is_defined == is_defined)
                        .map(|of| of.metric.clone())
                        .collect()
                };
                Recounter::by_all(
                    tenant.clone(),
                    back.definitions.clone(),
                    of_kind(true),
                    of_kind(false),
                    identities,
                )
                .map(Some)
            }
            None => Recounter::new(tenant.clone(), order.definition.clone(), identities).map(Some),
        };
        let again = again.map_err(|error| ReplayError::Permanent(error.to_string()))?;
        let (sender, mut pieces) = mpsc::channel::<Piece>(1);
        let (history, read) = (self.history.clone(), Arc::new(AtomicU64::new(0)));
        let reading = {
            let read = read.clone();
            let router = self.router.clone();
            tokio::task::spawn_blocking(move || {
                source.read(again, &identities, &router, &history, &sender, &read)
            })
        };
        let (mut sent, mut told) = (0, Instant::now());
        let mut keys = SentKeys::new(self.room_for_keys(tenant, order, shard).await?);
        while let Some(piece) = pieces.recv().await {
            if matches!(&piece, Piece::Rows(rows) if keys.become_scarce_with(rows)) {
                let events = self.source(tenant, order, shard, attempt, has_passes).await?;
                for batch in self.frequent_keys(tenant, order, events, identities).await? {
                    let entry = ReplayEntry { attempt, step: ReplayStep::Count { piece: sent } };
                    self.router.local().replay(shard, &entry, &batch).await?;
                    sent += 1;
                }
            }
            let (step, bytes): (_, &[u8]) = match &piece {
                Piece::Rows(rows) => (ReplayStep::Count { piece: sent }, rows),
                Piece::Taken(taken, days) => {
                    (ReplayStep::Take { piece: sent, days: days.clone() }, taken)
                }
                Piece::TakenRows(rows, generation) => {
                    (ReplayStep::TakeRows { piece: sent, generation: *generation }, rows)
                }
            };
            self.router.local().replay(shard, &ReplayEntry { attempt, step }, bytes).await?;
            sent += 1;
            if told.elapsed() >= TELL_EVERY {
                told = Instant::now();
                self.check_size(shard).await?;
                self.check_not_cancelled(tenant, order)?;
                let share = ShardProgress {
                    stage: Stage::Reading,
                    read: read.load(Ordering::Relaxed),
                    taken: 0,
                };
                self.record_progress(tenant, order, shard, share).await;
            }
        }
        let FilesRead { holders, skipped } =
            reading.await.map_err(|error| ReplayError::Transient(error.to_string()))??;
        self.holders.set(shard, holders);
        self.check_size(shard).await?;
        let beyond =
            overflow::check(&self.router, &self.history, &self.files, tenant, shard, order).await?;
        if beyond > 0 {
            let note = |order: &mut Order| _ = order.overflow.insert(shard.0, beyond);
            order::update(&self.router, tenant, order, note).await;
        }
        self.router
            .local()
            .replay(shard, &ReplayEntry { attempt, step: ReplayStep::Whole { pieces: sent } }, &[])
            .await?;
        let status = self.look(shard, ShardState::replay_status).await?;
        match status.filter(|status| status.attempt == attempt && status.is_whole) {
            Some(ReplayStatus { taken, .. }) => {
                let read = read.load(Ordering::Relaxed);
                Ok((ShardProgress { stage: Stage::Ready, read, taken }, skipped))
            }
            None => Err(ReplayError::Transient(
                "another node has started to replay the shard, too".to_owned(),
            )),
        }
    }

    /// Makes the shard forget files that an operator declared lost. Also checks the file that the
    /// order waited for, before everything is read again.
    async fn look_for_files(&self, order: &Order, shard: ShardId) -> Result<(), ReplayError> {
        for file in &order.lost_files {
            let unread = |why| {
                ReplayError::Unreadable(UnreadableFile { file: file.clone(), why, is_raw: true })
            };
            self.history
                .give_up(&self.router, shard, file, &*self.backups)
                .await
                .map_err(unread)?;
        }
        let Some(waits) = order.waits.as_ref().filter(|waits| waits.shard == shard.0) else {
            return Ok(());
        };
        let unread = |why| ReplayError::Unreadable(UnreadableFile { why, ..waits.unread.clone() });
        self.history.try_file(&self.router, shard, &waits.unread.file).await.map_err(unread)
    }

    fn check_not_cancelled(&self, tenant: &Tenant, order: &Order) -> Result<(), ReplayError> {
        let now = order::find(self.router.agreed().state(), tenant, &order.definition.name);
        let same = now.filter(|now| now.number == order.number);
        same.map(drop).ok_or_else(|| ReplayError::Transient("it was cancelled".to_owned()))
    }

    async fn check_size(&self, shard: ShardId) -> Result<(), ReplayError> {
        let Some(status) = self.look(shard, ShardState::replay_status).await? else {
            return Ok(());
        };
        let why = if status.bytes > MADE_BYTES_MAX {
            "they take more memory than a shard has for them"
        } else if status.bytes_replaced > REPLACED_BYTES_MAX {
            "too many windows would change at once"
        } else {
            return Ok(());
        };
        Err(ReplayError::Permanent(format!(
            "{why}: replay fewer days at a time, or leave out a dimension with many values"
        )))
    }

    /// Pins the events of a shard as they are at the start of this attempt.
    async fn source(
        &self,
        tenant: &Tenant,
        order: &Order,
        shard: ShardId,
        attempt: u64,
        has_passes: bool,
    ) -> Result<ShardEvents, ReplayError> {
        let (Some(first), Some(last)) = (order.days.first(), order.days.last()) else {
            return Err(ReplayError::Permanent("there are no days".to_owned()));
        };
        let (names, all) = (
            order.definition.event.iter().cloned().collect(),
            Days { from_ms: first.from_ms, to_ms: last.to_ms },
        );
        let by_day = days::counted(tenant, &names, all);
        // To forget a person, all events have to be searched, whatever their time.
        let is_of_people = order.back.as_ref().is_some_and(|back| !back.people.is_empty());
        let times = if is_of_people { i64::MIN..i64::MAX } else { all.from_ms..all.to_ms };
        let asked = ShardEventsQuery {
            tenant: tenant.as_str().to_owned(),
            names: (!is_of_people).then_some(names),
            filters: Vec::new(),
            user: None,
            search: None,
            from_ms: times.start,
            before: Place { time_ms: times.end, shard: 0, number: 0 },
            limit: 0,
        };
        let (pinned, of, days) = (asked.clone(), tenant.clone(), order.days.clone());
        let take = move |state: &ShardState| {
            let kept = files_of(state, &of, &days);
            (
                state.replay_status(),
                state.pin_raw(&pinned),
                state.prepare(&by_day),
                kept,
                (state.forgets_more(), state.id_expiry().clock.known_from_ms()),
                state.with_rows(),
                state.forgot_ms(),
                state.taken().stretches().len(),
            )
        };
        let (status, raw, counted, kept, (ids_max, known_ms), with_rows, forgot_ms, remembered) =
            self.look(shard, take).await?;
        let Some(status) = status.filter(|status| status.attempt == attempt) else {
            return Err(ReplayError::Transient(
                "the shard does not know the definition yet".to_owned(),
            ));
        };
        // Examine the files in advance, so that the swap is quick.
        self.files
            .with_old(&self.router, &self.history, order, &order.metrics(tenant), &kept)
            .await?;
        let (days, ahead_ms) = (order.days.clone(), days::ahead_ms(&self.router));
        // An event's time of arrival is a little earlier than the log time of its id.
        let known_ms = known_ms - MINUTE_MS;
        let takes = order.back.as_ref().map(|back| {
            // Events with other names may have arrived since the plan was made. They are not
            // deleted, because the metrics that counted them are not recomputed.
            let names = back
                .metrics
                .iter()
                .filter(|of| !of.is_defined)
                .map(|of| of.metric.clone())
                .collect();
            let which = ShardEventsQuery { names: Some(names), ..back.which.clone() };
            let limits =
                if has_passes { PassLimits::of(order, remembered) } else { PassLimits::NONE };
            DeletionScan {
                which,
                arrived_by_ms: back.arrived_by_ms,
                people: back.people.clone(),
                each_by_ms: back.each_by_ms.clone(),
                ids_max,
                known_ms,
                with_rows,
                erases_rows: order.late != Some(LateEvents::Deleting),
                limits,
            }
        });
        Ok(ShardEvents {
            shard,
            attempt,
            raw,
            asked,
            counted,
            first_ms: all.from_ms,
            border: status.border,
            days,
            ahead_ms,
            forgot_ms,
            takes,
            if_unreadable: IfUnreadable::Stop,
        })
    }
}

/// Returns the names that a replay's log entries carry: the tenant, the metric to recompute (empty
/// for a deletion), and the metrics to recompute after a deletion (otherwise empty).
fn named(tenant: &Tenant, order: &Order) -> (String, String, Vec<OfMetric>) {
    let tenant = tenant.as_str().to_owned();
    match &order.back {
        Some(back) => (tenant, String::new(), back.metrics.clone()),
        None => (tenant, order.definition.name.clone(), Vec::new()),
    }
}
