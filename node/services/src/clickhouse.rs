//! Exports rollups to ClickHouse. [`Flusher`] decides what to write next for the shards that this
//! node leads; this module performs the writes.

pub mod audit;
mod compare;
mod count;
mod deletions;
mod events;
mod expiry;
mod files;
pub mod fleet;
mod prepare;
mod read;
mod write;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tallymesh_actors::ShardRouter;
use tallymesh_clickhouse::flush::{Effect, Flusher, Input, Known, Options, Status};
use tallymesh_clickhouse::rows::version;
use tallymesh_clickhouse::server::{Failure, Replicas, Target};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::time::{Grain, MINUTE_MS};
use tallymesh_storage::clock::Clock;
use tallymesh_storage::shard::ShardState;
use tallymesh_supervision::Context;
use tokio::task::JoinSet;

use crate::config::{ClickHouse, ConfigError};
use crate::lake::History;
use crate::node::metrics::{Counter, Exposition, Kind};
use deletions::Deletions;
pub use deletions::erasures::queue_erasure;
use events::{EventsStatus, RepairStatus};
use expiry::Unexported;

/// How often to check for work.
const TICK: Duration = Duration::from_millis(500);
/// Maximum wait for a shard.
const SHARD_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum wait for one history file.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(60);

/// Leaves out the shards that have long been down. They cannot be read, and so would stop the
/// comparison of all others. Once they are back, their export resumes as it does on a new leader.
pub(crate) fn without_outages(router: &ShardRouter, mut shards: Vec<ShardId>) -> Vec<ShardId> {
    shards.retain(|shard| !router.has_long_been_down(*shard));
    shards
}

/// State of the export, for operators.
pub struct Progress {
    pub database: String,
    /// Number of changed hours, over all metrics, that are not written yet.
    pub waiting: usize,
    /// Age of the oldest change that could have been written.
    pub lag: Duration,
    /// Time of the last batch, UTC milliseconds.
    pub written_ms: Option<i64>,
    /// Start of the last complete comparison of the least recently compared shard, in UTC
    /// milliseconds.
    pub compared_ms: Option<i64>,
    pub trouble: Option<String>,
}

/// The export service of a node, shared as `Arc`.
pub struct Export {
    target: Target,
    router: ShardRouter,
    history: Arc<History>,
    clock: Arc<dyn Clock>,
    grains: Vec<Grain>,
    options: Options,
    flusher: Mutex<Flusher>,
    /// Servers to insert into. Set once the schema exists.
    prepared: tokio::sync::Mutex<Option<Arc<Replicas>>>,
    /// Why a server of ClickHouse lacks tables, while the export goes on without it.
    schema_failure: Mutex<Option<Failure>>,
    /// Epochs that an operator added with `take-over`, as last read from ClickHouse.
    taken_over: AtomicU32,
    rows: Counter,
    bytes: Counter,
    withdrawn: Counter,
    events: Counter,
    events_status: Mutex<EventsStatus>,
    exports_events: bool,
    unexported: Unexported,
    /// For how long after their arrival lost events are sent again.
    repair_within_ms: i64,
    repaired_events: Counter,
    repair_status: Mutex<RepairStatus>,
    deletions: Deletions,
}

impl Export {
    /// `None` if no ClickHouse is configured.
    ///
    /// # Errors
    /// The password cannot be read.
    pub fn new(
        config: &ClickHouse,
        router: ShardRouter,
        history: Arc<History>,
    ) -> Result<Option<Arc<Self>>, ConfigError> {
        let Some(target) = config.target()? else { return Ok(None) };
        let options = Options {
            open_every_ms: config.open_every.as_ms() as i64,
            compare_every_ms: config.compare_every.as_ms() as i64,
        };
        Ok(Some(Arc::new(Self {
            clock: router.clock(),
            deletions: Deletions::open(router.local().top_files().clone(), router.cluster_id()),
            router,
            history,
            grains: Grain::ALL
                .into_iter()
                .filter(|grain| *grain != Grain::Minute || config.minutes)
                .collect(),
            options,
            flusher: Mutex::new(Flusher::new(options)),
            prepared: tokio::sync::Mutex::default(),
            schema_failure: Mutex::default(),
            taken_over: AtomicU32::new(0),
            rows: Counter::default(),
            bytes: Counter::default(),
            withdrawn: Counter::default(),
            events: Counter::default(),
            events_status: Mutex::default(),
            exports_events: config.events,
            unexported: Unexported::default(),
            repair_within_ms: config
                .repair_events
                .as_ms()
                .and_then(|ms| ms.try_into().ok())
                .unwrap_or(i64::MAX),
            repaired_events: Counter::default(),
            repair_status: Mutex::default(),
            target,
        })))
    }

    /// Time for the flusher. Monotonic, because a wall clock that is set back by hours would delay
    /// all writes for as long.
    fn now_ms(&self) -> i64 {
        self.clock.monotonic().as_millis() as i64
    }

    fn status(&self) -> Status {
        self.flusher.lock().status(self.now_ms())
    }

    pub fn progress_now(&self) -> Progress {
        let (status, now_ms) = (self.status(), self.now_ms());
        let wall_ms = |ms: i64| self.clock.wall_ms() - (now_ms - ms);
        Progress {
            database: self.target.place.database.clone(),
            waiting: status.waiting,
            lag: Duration::from_millis(
                status
                    .due_since_ms
                    .map_or(0, |since_ms| now_ms.saturating_sub(since_ms).max(0).unsigned_abs()),
            ),
            written_ms: status.written_ms.map(wall_ms),
            compared_ms: status.compared_ms.map(wall_ms),
            trouble: Some(self.warnings().join(". ")).filter(|all| !all.is_empty()),
        }
    }

    /// Exports until the node stops. If a write is cut off, the next leader of the shard repeats
    /// it.
    pub async fn run(self: Arc<Self>, context: Context) {
        tokio::select! {
            () = self.clone().send_rollups(context) => {}
            // Deletions are still due if the export of events has been turned off since.
            () = self.keep_deleting() => {}
            () = self.keep_checking_schema() => {}
            () = self.keep_repairing() => {}
        }
    }

    async fn send_rollups(self: Arc<Self>, mut context: Context) {
        // Work that an earlier run had started is planned again from scratch.
        *self.flusher.lock() = Flusher::new(self.options);
        let mut begun: JoinSet<Input> = JoinSet::new();
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut failure, mut unreadable) = (None, None);
        loop {
            let next = async {
                tokio::select! {
                    _ = ticks.tick() => {
                        self.note_expired_rollups();
                        Some(Input::LedShards(without_outages(&self.router, self.led())))
                    }
                    Some(done) = begun.join_next() => done.ok(),
                }
            };
            let Some(input) = context.wait(next).await else { return };
            let now_ms = self.now_ms();
            let Some(input) = input else {
                // The task panicked, which has been logged. The work is planned again from scratch.
                begun = JoinSet::new();
                *self.flusher.lock() = Flusher::new(self.options);
                continue;
            };
            let has_read = matches!(input, Input::Written(_) | Input::Compared(_));
            let (effects, status) = {
                let mut flusher = self.flusher.lock();
                (flusher.step(input, now_ms), flusher.failure().cloned())
            };
            if has_read {
                let before = std::mem::replace(&mut unreadable, self.flusher.lock().unreadable());
                if let (None, Some(error)) = (before, &unreadable) {
                    tracing::warn!(error, "some rollups cannot be read for ClickHouse");
                }
            }
            if status != failure {
                match &status {
                    Some(failure) => {
                        tracing::warn!(error = %failure, "cannot export rollups to ClickHouse")
                    }
                    None => tracing::info!("rollups are exported to ClickHouse again"),
                }
                failure = status;
            }
            for effect in effects {
                let export = self.clone();
                begun.spawn(async move { export.perform(effect).await });
            }
        }
    }

    fn led(&self) -> Vec<ShardId> {
        self.router
            .status()
            .iter()
            .filter(|shard| shard.leads && shard.stopped.is_none())
            .map(|shard| ShardId(shard.shard))
            .collect()
    }

    async fn perform(&self, effect: Effect) -> Input {
        let input = match effect {
            Effect::AskProgress(shards) => Input::Progress(self.progress(shards).await),
            Effect::AskChanges { shard, since } => {
                let of = move |state: &ShardState| read::changes(state, since);
                let changes = read::look(&self.router, shard, of).await;
                Input::Changed { shard, since, changes }
            }
            Effect::Write(batch) => Input::Written(self.write(batch).await),
            Effect::Save(further) => {
                let epoch = self.epoch();
                let versions: Vec<(ShardId, u64)> = further
                    .into_iter()
                    .map(|(shard, index)| (shard, version(epoch, index)))
                    .collect();
                Input::Saved(match self.prepare().await {
                    Ok(replicas) => {
                        replicas
                            .on_first(|one| one.save_flushed(self.router.cluster_id(), &versions))
                            .await
                    }
                    Err(failure) => Err(failure),
                })
            }
            Effect::Survey(shards) => {
                Input::Surveyed(self.survey(shards).await.map_err(|failure| failure.text))
            }
            Effect::Compare { shards, stretch } => {
                Input::Compared(self.compare(shards, stretch).await)
            }
        };
        if let Input::Progress(Err(failure))
        | Input::Written(Err(failure))
        | Input::Saved(Err(failure)) = &input
        {
            self.forget_after(failure).await;
        }
        input
    }

    /// Returns the epoch for rows that are read from the shards from now on.
    fn epoch(&self) -> u32 {
        self.router.agreed().state().epoch.saturating_add(self.taken_over.load(Ordering::Relaxed))
    }

    async fn progress(&self, shards: Vec<ShardId>) -> Result<Vec<(ShardId, Known)>, Failure> {
        let progress =
            self.prepare().await?.on_first(|one| one.progress(self.router.cluster_id())).await?;
        self.taken_over.store(progress.taken_over, Ordering::Relaxed);
        let (epoch, mut known) = (self.epoch(), Vec::with_capacity(shards.len()));
        let first = version(epoch, 0);
        for shard in shards {
            if let Some(newest) = progress.written.get(&shard).filter(|written| **written >= first)
            {
                let Some(applied) =
                    read::look(&self.router, shard, |state| state.applied_index()).await
                else {
                    continue;
                };
                if newest - first > applied {
                    return Err(set_back(shard, &format!("ends at entry {applied}")));
                }
            }
            let from = match progress.flushed.get(&shard) {
                None => Known::UpTo(0),
                // The recorded position refers to the log of an earlier epoch.
                Some(flushed) if *flushed < first => Known::Outdated,
                Some(flushed) => Known::UpTo(flushed - first),
            };
            known.push((shard, from));
        }
        Ok(known)
    }

    /// Why ClickHouse is behind, for `/health`. Empty if it is not.
    pub fn warnings(&self) -> Vec<String> {
        let events = self.events_status.lock().warning.clone();
        let repair = self.repair_status.lock().warning.clone();
        [self.rollup_warning(), events, repair, self.schema_warning()]
            .into_iter()
            .flatten()
            .chain(self.deletion_warnings())
            .chain(self.retention_warning())
            .chain(self.expired_warning())
            .chain(self.expired_rollups_warning())
            .collect()
    }

    fn rollup_warning(&self) -> Option<String> {
        let status = self.status();
        if let Some(failure) = status.failure {
            return Some(format!(
                "cannot export rollups to ClickHouse {}. {} hourly rollups are waiting",
                explain(&failure),
                status.waiting
            ));
        }
        if let Some(why) = status.unreadable {
            return Some(format!(
                "ClickHouse may lack rollups whose history cannot be read (retrying): {why}"
            ));
        }
        let minutes = (self.now_ms() - status.compared_ms?) / MINUTE_MS;
        let why = status.overdue?;
        Some(format!(
            "the data in ClickHouse was last compared with this cluster's {minutes} minutes ago: \
             {why}. {} time ranges are left",
            status.compare_left
        ))
    }

    pub fn expose(&self, out: &mut Exposition) {
        use Kind::{Counter, Gauge};
        let (status, progress) = (self.status(), self.progress_now());
        let events = self.events_status.lock().clone();
        let repair = self.repair_status.lock().clone();
        let is_up = status.failure.is_none()
            && status.unreadable.is_none()
            && events.warning.is_none()
            && repair.warning.is_none()
            && self.schema_warning().is_none()
            && self.retention_warning().is_none()
            && !fleet::databases_differ(&self.router)
            && self.deletion_warnings().is_empty();
        out.single(
            "tallymesh_clickhouse_up",
            Gauge,
            "1 while all rollups and events can be exported. If it is 0, `/health` says why.",
            f64::from(u8::from(is_up)),
        );
        out.single(
            "tallymesh_clickhouse_pending_event_files",
            Gauge,
            "History files whose raw events have yet to be exported to ClickHouse.",
            events.files_left as f64,
        );
        out.single(
            "tallymesh_clickhouse_pending_deleted_events",
            Gauge,
            "Deleted events that this node has yet to delete from ClickHouse.",
            self.pending_deleted_events() as f64,
        );
        out.single(
            "tallymesh_clickhouse_pending_erasures",
            Gauge,
            "Requests to forget people that ClickHouse has yet to carry out, in the whole cluster.",
            self.pending_erasures() as f64,
        );
        out.single(
            "tallymesh_clickhouse_pending_changes",
            Gauge,
            "Changed hours that are not in ClickHouse yet, counted for each metric.",
            status.waiting as f64,
        );
        out.single(
            "tallymesh_clickhouse_lag_seconds",
            Gauge,
            "How long the oldest change that is due has been waiting to be written to ClickHouse.",
            progress.lag.as_secs_f64(),
        );
        let unix_s = |of: Option<i64>| of.map_or(0.0, |ms| ms as f64 / 1e3);
        out.single(
            "tallymesh_clickhouse_last_write_timestamp_seconds",
            Gauge,
            "When this node last wrote to ClickHouse; 0 if it has not since the export started.",
            unix_s(progress.written_ms),
        );
        let help = "Start of the oldest of the shards' last complete comparisons. Until a shard has \
                    had one, the time when this node began to export it. 0 if it leads none.";
        out.single(
            "tallymesh_clickhouse_last_comparison_timestamp_seconds",
            Gauge,
            help,
            unix_s(progress.compared_ms),
        );
        out.single(
            "tallymesh_clickhouse_events_compared_timestamp_seconds",
            Gauge,
            "When a comparison last found no raw events missing; 0 if none has since the start.",
            unix_s(repair.complete_ms),
        );
        out.single(
            "tallymesh_clickhouse_repaired_events_total",
            Counter,
            "Raw events that were missing in ClickHouse and were sent again.",
            self.repaired_events.get() as f64,
        );
        out.single(
            "tallymesh_clickhouse_comparison_left",
            Gauge,
            "Time ranges that the current comparison with ClickHouse still has to check.",
            status.compare_left as f64,
        );
        out.single(
            "tallymesh_clickhouse_rows_total",
            Counter,
            "Rows prepared for ClickHouse, including those of failed and repeated inserts.",
            self.rows.get() as f64,
        );
        out.single(
            "tallymesh_clickhouse_events_total",
            Counter,
            "Raw events written to ClickHouse.",
            self.events.get() as f64,
        );
        out.single(
            "tallymesh_clickhouse_expired_events_total",
            Counter,
            "Raw events that expired before they could be exported to ClickHouse; an estimate.",
            self.unexported.events.get() as f64,
        );
        out.single(
            "tallymesh_clickhouse_bytes_total",
            Counter,
            "Bytes prepared for ClickHouse, including those of failed and repeated inserts.",
            self.bytes.get() as f64,
        );
        let help = "Hours that were missing or different in ClickHouse and were written again, \
                    counted for each metric.";
        out.single(
            "tallymesh_clickhouse_repaired_hours_total",
            Counter,
            help,
            status.repaired as f64,
        );
        let help = "Rows marked as gone in ClickHouse, because their windows no longer exist after \
                    a restore, a replay or a deletion.";
        out.single(
            "tallymesh_clickhouse_withdrawn_rows_total",
            Counter,
            help,
            self.withdrawn.get() as f64,
        );
    }
}

/// Says whether a failure needs somebody's help, and what it is.
fn explain(failure: &Failure) -> String {
    format!("({}): {failure}", if failure.passes { "retrying" } else { "needs a manual fix" })
}

/// Explains that ClickHouse has newer rows than the shard, which would override whatever the shard
/// writes.
fn set_back(shard: ShardId, position: &str) -> Failure {
    let text = format!(
        "ClickHouse has rows of this cluster that are newer than its own log (shard {shard} \
         {position}). Either the cluster was restored from a copy: then `tallymesh \
         clickhouse take-over` replaces the newer rows. Or this is a copy of a cluster that still \
         runs: then give it a database of its own (clickhouse.database)"
    );
    Failure::lasting(text)
}
