//! Publishes history, including what is still in memory, as open tables for other programs
//! ([`tallymesh_lake::iceberg`]). A table is kept up to date as long as clients request it from the
//! catalogue, or always if `lake.tables` names it.
//!
//! Without a shared store, each node publishes tables of its own from its replicas. With one, there
//! is a single table for the cluster: each shard's leader writes its part, and the leader of the
//! first shard combines them.

mod audit;
mod busy;
pub(super) mod part;
mod shared;
pub mod storage;
mod sweep;
#[cfg(all(test, feature = "lake"))]
mod tests;
mod version;
mod warnings;
mod withdrawal;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tallymesh_actors::ShardRouter;
use tallymesh_lake::copies::Copies;
use tallymesh_lake::iceberg::Table;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::hash::ShardId;
use tallymesh_supervision::Context;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::{History, led};
use crate::config::tables::TableName;
use busy::Pulse;
use shared::{FileList, PartStamp};
use storage::TableStorage;
use sweep::Sweeper;

/// How often to check whether a table is due.
const TICK: Duration = Duration::from_secs(1);
/// How often a table is updated.
const PUBLISH_EVERY_MS: i64 = 60_000;
/// Updates are spaced out to take 1/N of the time, where N is this value.
const WORK_SHARE: i64 = 20;
/// Maximum time between the starts of two updates. An update copies what has arrived since the last
/// one, so at high rates a longer pause saves nothing, and only leads to a still longer one.
const PUBLISH_EVERY_MS_MAX: i64 = 2 * PUBLISH_EVERY_MS;
/// A table is kept up to date for this long after the last request.
const ASKED_MS: i64 = 3_600_000;
/// Pause after a failure.
const RETRY_MS: i64 = 10_000;
/// Pause before retrying when another node is about to write its part of the table.
const LATE_RETRY_MS: i64 = 2_000;
/// Failures that last this long are logged, and are warnings in `/health`. From then on, attempts
/// are as far apart as updates unless a client waits, because each of them uploads files.
const WARN_AFTER_MS: i64 = 100_000;
/// Maximum wait for a table that is being written for the first time. Clients give up after 30 s.
/// DuckDB retries three times, so it waits for two minutes altogether.
const LOAD_TIME_MAX: Duration = Duration::from_secs(27);
/// Maximum number of tables to remember. Beyond that, the least recently requested one is
/// forgotten.
const KNOWN_MAX: usize = 1_000;

/// A published table, as the catalogue presents it.
#[derive(Debug, Serialize, Deserialize)]
pub struct Published {
    /// Location of the metadata file, whose content is in `metadata`.
    pub location: String,
    pub metadata: Value,
    pub files: u64,
    pub rows: u64,
    /// When the parts were last combined, UTC milliseconds. It tells other nodes that the table is
    /// still being updated.
    pub checked_ms: i64,
    /// When the oldest part was gathered, UTC milliseconds. Older builds do not write this.
    #[serde(default)]
    pub oldest_part_ms: Option<i64>,
    /// The member that combined the parts. Only builds that accept parts as changes write this.
    #[serde(default)]
    pub combiner: Option<u64>,
    /// How recent the part of each shard is. Older builds do not write this.
    #[serde(default)]
    pub parts: Vec<PartStamp>,
}

/// State of a table, for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableStatus {
    pub name: TableName,
    pub files: u64,
    pub rows: u64,
    /// The table has everything that was counted until then, UTC milliseconds.
    pub checked_ms: Option<i64>,
    pub failure: Option<String>,
}

#[derive(Default)]
struct TableState {
    /// When the table was last requested from any node, in UTC milliseconds.
    asked_ms: i64,
    /// When a request for the table was last announced to the other nodes.
    told_ms: i64,
    /// When the table is due next.
    next_ms: i64,
    /// Until when the published version is recent enough.
    good_until_ms: i64,
    published: Option<Arc<Published>>,
    /// When a client last had to wait for the table, UTC milliseconds.
    awaited_ms: i64,
    /// When the last attempt failed, and why.
    failure: Option<(i64, PublishError)>,
    /// How long consecutive failures have taken, with the pauses after them.
    failing_ms: i64,
    /// When a failing table is withdrawn, in milliseconds of the monotonic clock.
    withdrawal_ms: Option<i64>,
}

impl TableState {
    fn is_awaited(&self, now_ms: i64) -> bool {
        now_ms.saturating_sub(self.awaited_ms) < LOAD_TIME_MAX.as_millis() as i64
    }

    fn keeps_failing(&self) -> bool {
        self.failing_ms >= WARN_AFTER_MS
    }

    /// Makes the table due if its times are from before the clock was set back.
    fn follow_clock(&mut self, now_ms: i64) {
        if self.next_ms.saturating_sub(now_ms) > 2 * PUBLISH_EVERY_MS_MAX {
            (self.next_ms, self.good_until_ms, self.told_ms, self.awaited_ms) = (0, 0, 0, 0);
            self.asked_ms = self.asked_ms.min(now_ms);
            self.failure = self.failure.take().map(|(_, error)| (0, error));
        }
    }
}

/// Why a table was not updated.
#[derive(Clone, Debug)]
struct PublishError {
    why: String,
    /// Another node is about to write its part, so it is worth waiting.
    is_late: bool,
}

impl From<String> for PublishError {
    fn from(why: String) -> Self {
        Self { why, is_late: false }
    }
}

impl PublishError {
    fn retry_ms(&self) -> i64 {
        if self.is_late { LATE_RETRY_MS } else { RETRY_MS }
    }
}

/// Time from the start of an update that took `work_ms` to the start of the next.
fn interval_ms(work_ms: i64) -> i64 {
    work_ms.saturating_mul(WORK_SHARE).clamp(PUBLISH_EVERY_MS, PUBLISH_EVERY_MS_MAX)
}

/// State of the publisher. All of it can be rebuilt after a failure.
#[derive(Default)]
struct PublisherState {
    copies: BTreeMap<(TableName, ShardId), Copies>,
    tables: BTreeMap<TableName, Table>,
    /// The list that each shard's part was last written or read as a change to.
    lists: BTreeMap<(TableName, ShardId), FileList>,
    /// Files that belong to each table at present.
    needed: BTreeMap<TableName, BTreeSet<String>>,
    /// Other files that a version has named since the last sweep. Clients may be reading them.
    recently_named: BTreeSet<String>,
    /// Whether a client is waiting for the table that is being written. If so, the publisher does
    /// not pause.
    is_awaited: bool,
}

impl PublisherState {
    /// The metadata files of a table, if this node has written its current version.
    fn metadata_of(&self, name: &TableName) -> Vec<&str> {
        let folder = format!("{}/metadata/", name.folder());
        let needed = self.needed.get(name).filter(|_| self.tables.contains_key(name));
        let files = needed.into_iter().flatten().map(String::as_str);
        files.filter(|file| file.starts_with(&folder)).collect()
    }
}

/// The publisher and catalogue of the open-format tables that other programs read.
pub struct Tables {
    history: Arc<History>,
    router: ShardRouter,
    place: TableStorage,
    always: BTreeSet<TableName>,
    known: Mutex<BTreeMap<TableName, TableState>>,
    wake: Notify,
    /// When this node last read the other nodes' requests, UTC milliseconds.
    exchanged_ms: AtomicI64,
    /// Number of finished attempts, to wake clients that wait.
    tried: watch::Sender<u64>,
    /// Audits that wait for the publisher.
    audits: Mutex<Vec<audit::Audit>>,
    sweep_warning: Mutex<Option<String>>,
}

impl Tables {
    /// Creates the publisher. The tables in `always` are kept up to date even if nobody requests
    /// them.
    pub fn new(
        history: Arc<History>,
        router: ShardRouter,
        data_dir: &Path,
        always: impl IntoIterator<Item = TableName>,
    ) -> Arc<Self> {
        let place = TableStorage::new(history.clone(), data_dir);
        let (always, tried) = (always.into_iter().collect(), watch::Sender::default());
        Arc::new(Self {
            history,
            router,
            place,
            always,
            known: Mutex::default(),
            wake: Notify::new(),
            exchanged_ms: AtomicI64::new(0),
            tried,
            audits: Mutex::default(),
            sweep_warning: Mutex::default(),
        })
    }

    pub fn history(&self) -> &Arc<History> {
        &self.history
    }

    /// Returns the settings that clients need to access the files, and the common location of all
    /// tables.
    pub fn access(&self) -> Vec<(&'static str, String)> {
        let all = self.place.location("").trim_end_matches('/').to_owned();
        self.place.access().iter().cloned().chain([("tallymesh.location", all)]).collect()
    }

    /// All tables that are kept up to date.
    pub fn status(&self) -> Vec<TableStatus> {
        let of = |(name, known): (&TableName, &TableState)| TableStatus {
            name: name.clone(),
            files: known.published.as_ref().map_or(0, |published| published.files),
            rows: known.published.as_ref().map_or(0, |published| published.rows),
            checked_ms: known
                .published
                .as_ref()
                .map(|published| published.oldest_part_ms.unwrap_or(published.checked_ms)),
            failure: known.failure.as_ref().map(|(_, error)| error.why.clone()),
        };
        self.known.lock().iter().map(of).collect()
    }

    /// Returns a table with all events up to a minute or two ago. Writes it first if necessary.
    ///
    /// # Errors
    /// [`ErrorCode::ShardUnavailable`] if the table cannot be written or read in time.
    pub async fn load(&self, name: &TableName) -> Result<Arc<Published>, Problem> {
        let asked_ms = self.router.clock().wall_ms();
        let mut tried = self.tried.subscribe();
        let until = Instant::now() + LOAD_TIME_MAX;
        let unavailable = |why: String| {
            Problem::new(ErrorCode::ShardUnavailable, why)
                .retry_after_ms(PUBLISH_EVERY_MS as u64 / 2)
        };
        if let Some(known) = self.ask(name, asked_ms) {
            return self.newest(name, known, until).await.map_err(unavailable);
        }
        self.wake.notify_one();
        let written = async {
            loop {
                if let Some(outcome) = self.outcome(name, asked_ms) {
                    return outcome.map_err(unavailable);
                }
                if tried.changed().await.is_err() {
                    return Err(unavailable("this node shuts down".to_owned()));
                }
            }
        };
        let late = || {
            let why = self
                .known
                .lock()
                .get(name)
                .and_then(|known| known.failure.as_ref().map(|(_, error)| error.why.clone()));
            unavailable(why.unwrap_or_else(|| {
                format!(
                    "{name} is being written, which takes a while the first time: ask again in a \
                     minute"
                )
            }))
        };
        let known =
            tokio::time::timeout_at(until, written).await.unwrap_or_else(|_| Err(late()))?;
        // The update may have read this version before the client asked.
        self.newest(name, known, until).await.map_err(unavailable)
    }

    /// Registers a request for a table. Returns the table if it is recent enough.
    fn ask(&self, name: &TableName, now_ms: i64) -> Option<Arc<Published>> {
        let mut all = self.known.lock();
        if all.len() >= KNOWN_MAX && !all.contains_key(name) {
            let oldest =
                all.iter().min_by_key(|(_, known)| known.asked_ms).map(|(name, _)| name.clone());
            if let Some(oldest) = oldest {
                all.remove(&oldest);
            }
        }
        let known = all.entry(name.clone()).or_default();
        known.follow_clock(now_ms);
        known.asked_ms = now_ms;
        if now_ms < known.good_until_ms && self.has_room(now_ms) {
            return known.published.clone();
        }
        known.awaited_ms = now_ms;
        // Due at once, unless the last attempt has just failed.
        let retry_ms =
            known.failure.as_ref().map_or(0, |(since_ms, error)| since_ms + error.retry_ms());
        known.next_ms = known.next_ms.min(retry_ms.max(now_ms));
        None
    }

    fn has_room(&self, now_ms: i64) -> bool {
        !self.place.is_here() || self.history.disk_budget.has_room_for_tables(now_ms)
    }

    /// The result of an attempt that ended after `since_ms`.
    fn outcome(&self, name: &TableName, since_ms: i64) -> Option<Result<Arc<Published>, String>> {
        let all = self.known.lock();
        let known = all.get(name)?;
        match (&known.failure, &known.published) {
            (Some((failed_ms, error)), _) if *failed_ms >= since_ms && !error.is_late => {
                Some(Err(error.why.clone()))
            }
            (None, Some(published)) if since_ms < known.good_until_ms => {
                Some(Ok(published.clone()))
            }
            _ => None,
        }
    }

    /// Keeps tables up to date until the node stops.
    pub async fn run(self: Arc<Self>, mut context: Context) {
        let (mut work, mut sweeper) = (PublisherState::default(), Sweeper::default());
        let mut pulse = Pulse::default();
        loop {
            let pause = async {
                tokio::select! {
                    () = tokio::time::sleep(TICK) => {}
                    () = self.wake.notified() => {}
                }
            };
            if context.wait(pause).await.is_none()
                || context.wait(self.exchange_requests()).await.is_none()
            {
                return;
            }
            while let Some(audit) = self.next_audit() {
                let audit = Box::pin(self.run_audit(&mut work, audit));
                if context.wait(self.busy_with(&mut pulse, audit)).await.is_none() {
                    return;
                }
            }
            // One table at a time: at high rates there may always be one that is due, and requests
            // and sweeps need their turn.
            if let Some(name) = self.next_due(&mut work) {
                let (began_ms, began) = (self.router.clock().wall_ms(), Instant::now());
                let update = Box::pin(self.update(&mut work, &name, began_ms));
                let Some(outcome) = context.wait(self.busy_with(&mut pulse, update)).await else {
                    return;
                };
                self.record_outcome(&name, began_ms, began.elapsed(), outcome);
                self.wake.notify_one();
            } else {
                pulse.rest();
            }
            if context.wait(self.sweep(&mut sweeper, &mut work)).await.is_none() {
                return;
            }
        }
    }

    /// Selects the next table to update, and forgets those that nobody asks for any more.
    fn next_due(&self, work: &mut PublisherState) -> Option<TableName> {
        let now_ms = self.router.clock().wall_ms();
        let mut all = self.known.lock();
        for name in &self.always {
            all.entry(name.clone()).or_default().asked_ms = now_ms;
        }
        all.values_mut().for_each(|known| known.follow_clock(now_ms));
        all.retain(|_, known| now_ms.saturating_sub(known.asked_ms) < ASKED_MS);
        work.copies.retain(|(name, _), _| all.contains_key(name));
        work.tables.retain(|name, _| all.contains_key(name));
        work.needed.retain(|name, _| all.contains_key(name));
        work.lists.retain(|(name, _), _| all.contains_key(name));
        // Tables that clients wait for come first, then the one that has been due for longest.
        let due = all.iter().filter(|(_, known)| known.next_ms <= now_ms);
        let (name, known) = due.max_by_key(|(_, known)| {
            (known.is_awaited(now_ms).then_some(known.awaited_ms), Reverse(known.next_ms))
        })?;
        work.is_awaited = known.is_awaited(now_ms);
        Some(name.clone())
    }

    /// Schedules the whole table to be written again.
    fn rebuild(&self, work: &mut PublisherState, name: &TableName) {
        work.copies.retain(|(of, _), _| of != name);
        work.tables.remove(name);
        if let Some(known) = self.known.lock().get_mut(name) {
            known.next_ms = 0;
        }
    }

    fn record_outcome(
        &self,
        name: &TableName,
        began_ms: i64,
        took: Duration,
        outcome: Result<Published, PublishError>,
    ) {
        let now_ms = self.router.clock().wall_ms();
        if let Some(known) = self.known.lock().get_mut(name) {
            match outcome {
                Ok(published) => {
                    // The first update copies everything and later ones only new data, so the
                    // duration of the first is ignored.
                    let work_ms =
                        if known.published.is_some() { took.as_millis() as i64 } else { 0 };
                    let wait_ms = interval_ms(work_ms);
                    known.next_ms =
                        began_ms.saturating_add(wait_ms).max(now_ms + TICK.as_millis() as i64);
                    known.good_until_ms =
                        known.next_ms.saturating_add(took.as_millis() as i64 + PUBLISH_EVERY_MS);
                    (known.failure, known.failing_ms, known.withdrawal_ms) = (None, 0, None);
                    known.published = Some(Arc::new(published));
                }
                Err(error) => {
                    let has_warned = known.keeps_failing();
                    let pause_ms = match (has_warned, known.is_awaited(now_ms)) {
                        (false, _) => error.retry_ms(),
                        (true, true) => RETRY_MS,
                        (true, false) => PUBLISH_EVERY_MS,
                    };
                    known.failing_ms += took.as_millis() as i64 + pause_ms;
                    if known.keeps_failing() && !has_warned {
                        tracing::warn!(
                            table = %name,
                            error = %error.why,
                            "cannot update an open table"
                        );
                    }
                    (known.next_ms, known.good_until_ms) = (now_ms.saturating_add(pause_ms), 0);
                    known.failure = Some((now_ms, error));
                }
            }
        }
        self.tried.send_modify(|tried| *tried += 1);
    }

    async fn update(
        &self,
        work: &mut PublisherState,
        name: &TableName,
        now_ms: i64,
    ) -> Result<Published, PublishError> {
        if !self.has_room(now_ms) {
            // The files of the tables have been deleted to stay within the disk budget.
            *work = PublisherState::default();
            let why = "open tables pause for an hour: they took more than `lake.disk_max` allows, \
                       or this node's disk was nearly full (`disk.readonly_below`)";
            return Err(why.to_owned().into());
        }
        if let Some(why) = self.place.check(&self.router).await? {
            // The last update may have written its files to the wrong store.
            *work = PublisherState::default();
            return Err(why.into());
        }
        // The others sign the store within seconds of their start.
        if let Some(why) = self.history.unshared(&self.router).await? {
            return Err(PublishError { why, is_late: true });
        }
        let led: BTreeSet<ShardId> = led(&self.router).into_iter().collect();
        let is_shared = self.is_shared();
        let absent = self
            .router
            .status()
            .into_iter()
            .find(|shard| !shard.is_open && shard.stopped.is_none());
        if let Some(absent) = absent.filter(|_| !is_shared) {
            return Err(format!(
                "this node has no replica of shard {}: tables have the data of all shards only \
                 with a shared `lake.url`",
                absent.shard
            )
            .into());
        }
        // If another node led the shard for a while, it made copies of its own, and the older ones
        // may be deleted.
        work.copies.retain(|(_, shard), _| !is_shared || led.contains(shard));
        let is_combined_elsewhere = is_shared && !led.contains(&ShardId(0));
        if is_combined_elsewhere {
            // The other node deletes the manifests of this one, so they cannot be used again.
            work.tables.clear();
        }
        let (mut parts, mut elsewhere) = (Vec::new(), Vec::new());
        for shard in (0..self.router.shards()).map(ShardId) {
            if is_shared && !led.contains(&shard) {
                elsewhere.push(shard);
            } else {
                parts.push(self.part(work, name, shard).await?);
            }
        }
        if is_combined_elsewhere {
            let published = self.published_elsewhere(name, now_ms).await;
            // A node of an older build, which needs whole parts, may have taken over since.
            let combiner = published.as_ref().ok().and_then(|published| published.combiner);
            let accepts_changes = combiner.is_some() && combiner == self.combiner();
            for part in parts {
                self.submit_part(work, name, part, now_ms, accepts_changes).await?;
            }
            return published;
        }
        let mut stamps: Vec<_> = parts.iter().map(|part| PartStamp::of(part, now_ms)).collect();
        for shard in elsewhere {
            let (part, at_ms) = self.submitted_part(work, name, shard, now_ms).await?;
            stamps.push(PartStamp::of(&part, at_ms));
            parts.push(part);
        }
        if is_shared {
            self.check_advances(name, &stamps).await?;
        }
        parts.sort_unstable_by_key(|part| part.shard);
        // Clients refuse files with columns that the table does not have.
        if parts.iter().any(|part| part.own_columns > self.own_columns(name).len()) {
            let why = format!(
                "this node does not know yet which columns {name} has: ask again in a minute"
            );
            return Err(PublishError { why, is_late: true });
        }
        Ok(self.publish(work, name, &parts, stamps, now_ms).await?)
    }
}
