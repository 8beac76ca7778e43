//! Backups of the whole cluster in a directory or bucket, from which [`restore`] creates another
//! cluster. A node makes them on request or on schedule. [`vault`] defines where the data is
//! stored, [`writer`] writes it, and [`record`] tells all nodes about it. `probe` checks
//! the configured place, [`copies`] finds single files for repairs, and [`erasures`] has the people
//! and keys that a restore must not bring back.

pub mod copies;
pub mod erasures;
pub mod hold;
mod keep;
pub mod manifest;
#[cfg_attr(not(feature = "lake"), path = "backup/without_place.rs")]
pub mod place;
mod probe;
pub mod record;
pub mod restore;
mod room;
pub mod rounds;
pub mod seal;
pub mod vault;
mod warning;
#[cfg(all(test, feature = "lake"))]
mod with_node;
pub mod writer;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use tallymesh_actors::ShardRouter;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_supervision::Context;
use tokio::sync::{Notify, oneshot};
use tokio_util::task::AbortOnDropHandle;

use crate::config;
use crate::config::backup::{as_path, check_url};
use crate::config::data_dir::resolved;
use crate::lake::History;
use crate::node::pause;
use copies::LastIndex;
use manifest::Manifest;
use probe::Opener;
use record::{Made, Record};
use rounds::{Round, Rounds};
use seal::Seal;
use vault::Vault;
use writer::{BackupWriter, Progress, Taken, take_all};

/// How often to check the schedule.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// Pause after a failed scheduled backup.
const RETRY_MS: i64 = 600_000;
/// How long a node that stops tries to release journey rows. It tries again at its next start.
const RELEASE_TIME_MAX: Duration = Duration::from_secs(2);
/// How long a request waits for the check of its place, whose file system may hang.
const CHECK_TIME_MAX: Duration = Duration::from_secs(5);
/// Name of the task for which one node is chosen to make the scheduled backups.
const DUTY: &str = "backups";

/// A request for a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Order {
    pub url: String,
    /// How many backups of the cluster to keep; 0 keeps all. `None` for a scheduled backup, which
    /// follows `backup.keep`.
    pub keep: Option<u32>,
    /// Whether to only compute the backup's size, without making it.
    pub dry_run: bool,
    /// Whether to go on without history files that are lost or archived.
    pub allow_missing: bool,
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    pub number: u64,
    pub dry_run: bool,
    /// The backup, or why it failed. Its id is empty for dry runs.
    pub made: Result<Made, String>,
    /// Number of old backups that were removed.
    pub removed: usize,
    /// A problem that occurred after the backup was complete.
    pub warning: Option<String>,
}

pub struct Running {
    pub number: u64,
    pub dry_run: bool,
    pub began_ms: i64,
    pub progress: Arc<Progress>,
    cancel: Option<oneshot::Sender<()>>,
}

#[derive(Default)]
struct JobState {
    /// Number of requests so far.
    asked: u64,
    waiting: Option<(Order, oneshot::Receiver<()>)>,
    running: Option<Running>,
    last: Option<Outcome>,
}

impl JobState {
    /// Forgets what an earlier run of the actor was doing. A request that is still waiting was
    /// accepted before this run started, and will be carried out.
    fn forget_interrupted(&mut self) {
        if self.waiting.is_none() {
            self.running = None;
        }
    }
}

/// The backup service of a node.
pub struct Backups {
    router: ShardRouter,
    history: Arc<History>,
    config: config::Backup,
    cluster: String,
    node: String,
    data_dir: PathBuf,
    /// When this node started, on the monotonic clock.
    started: Duration,
    jobs: Mutex<JobState>,
    wake: Notify,
    opener: Opener,
    last_index: LastIndex,
    /// Why this node cannot use the configured place.
    unusable: Mutex<Option<String>>,
    /// The [`Record::configured_ms`] of a backup that this node has not found at its `backup.url`.
    lacking_ms: Mutex<Option<i64>>,
    /// Why it cannot write the [`erasures`].
    erasures_failure: Mutex<Option<String>>,
    /// Where it has made its last backup, since it was started.
    last_url: Mutex<Option<String>>,
}

impl Backups {
    pub fn new(config: &config::Config, router: ShardRouter, history: Arc<History>) -> Self {
        Self {
            started: router.clock().monotonic(),
            router,
            history,
            config: config.backup.clone(),
            cluster: config.cluster.name.clone(),
            node: config.node.name.clone(),
            data_dir: PathBuf::from(&config.node.data_dir),
            jobs: Mutex::default(),
            wake: Notify::new(),
            opener: Opener::default(),
            last_index: LastIndex::default(),
            unusable: Mutex::default(),
            lacking_ms: Mutex::default(),
            erasures_failure: Mutex::default(),
            last_url: Mutex::default(),
        }
    }

    /// The configured location.
    pub fn url(&self) -> &str {
        &self.config.url
    }

    /// Checks the place that a request names in `field`. One that does not answer passes, because
    /// the work itself then fails.
    ///
    /// # Errors
    /// 422 if that is no place for backups.
    pub async fn check_requested(&self, url: &str, field: &'static str) -> Result<(), Problem> {
        let checked = tokio::time::timeout(CHECK_TIME_MAX, self.check_place(url)).await;
        checked
            .unwrap_or(Ok(()))
            .map_err(|why| Problem::new(ErrorCode::BadParameter, why).field(field))
    }

    /// Starts a backup, and returns its number.
    ///
    /// # Errors
    /// 409 if this node is already making a backup.
    pub fn begin(&self, order: Order) -> Result<u64, Problem> {
        let mut jobs = self.jobs.lock();
        if jobs.running.is_some() {
            return Err(Problem::new(
                ErrorCode::Conflict,
                "this node is making a backup already: wait for it, or cancel it first",
            ));
        }
        jobs.asked += 1;
        let (number, (cancel, cancelled)) = (jobs.asked, oneshot::channel());
        let (dry_run, began_ms) = (order.dry_run, self.router.clock().wall_ms());
        jobs.running = Some(Running {
            number,
            dry_run,
            began_ms,
            progress: Arc::default(),
            cancel: Some(cancel),
        });
        jobs.waiting = Some((order, cancelled));
        self.wake.notify_one();
        Ok(number)
    }

    async fn check_place(&self, url: &str) -> Result<(), String> {
        check_url(url)?;
        let Some(path) = as_path(url) else { return Ok(()) };
        if !path.is_absolute() {
            let node = &self.node;
            return Err(format!(
                "write an absolute path: the node {node} opens it on its own machine"
            ));
        }
        let (path, data_dir) = (path.to_owned(), self.data_dir.clone());
        let is_inside = move |_: &str| Ok(resolved(&path).starts_with(resolved(&data_dir)));
        if self.opener.run(url, is_inside).await? {
            return Err(format!(
                "{url} is in the data directory of the node, and would be lost with it: choose \
                 another place"
            ));
        }
        Ok(())
    }

    /// Cancels the running backup. The next backup reuses the data that was already copied.
    pub fn cancel(&self) {
        let cancel = self.jobs.lock().running.as_mut().and_then(|running| running.cancel.take());
        // The backup may have just ended.
        let _ = cancel.map(|cancel| cancel.send(()));
    }

    /// Gives access to the running backup and the last result.
    pub fn with_status<T>(&self, read: impl FnOnce(Option<&Running>, Option<&Outcome>) -> T) -> T {
        let jobs = self.jobs.lock();
        read(jobs.running.as_ref(), jobs.last.as_ref())
    }

    /// Makes requested and scheduled backups until the node stops.
    pub async fn run(self: Arc<Self>, mut context: Context) {
        let _probe = AbortOnDropHandle::new(tokio::spawn(self.clone().probe_until_usable()));
        let _search = AbortOnDropHandle::new(tokio::spawn(self.clone().keep_finding_backups()));
        let _erasures = AbortOnDropHandle::new(tokio::spawn(self.clone().keep_writing_erasures()));
        self.jobs.lock().forget_interrupted();
        // The result of a backup that the record still shows as running.
        let mut unrecorded = hold::is_owner(&self.router, &self.node)
            .then(|| Err("its node stopped before the backup was complete".to_owned()));
        loop {
            // This may take several attempts, because shards have no leaders right after a start.
            if let Some(made) = &unrecorded {
                let ended = context.wait(hold::end_late(&self.router, &self.node, made)).await;
                match ended {
                    Some(Ok(())) => unrecorded = None,
                    Some(Err(why)) => {
                        tracing::warn!(error = why, "cannot record the end of a backup yet")
                    }
                    None => return,
                }
            }
            if context.wait(tokio::time::timeout(LOOK_EVERY, self.wake.notified())).await.is_none()
            {
                return;
            }
            self.last_index.drop_if_idle();
            if self.is_due() {
                // A requested backup may have started first.
                let _ = self.begin(Order {
                    url: self.config.url.clone(),
                    keep: None,
                    dry_run: false,
                    allow_missing: false,
                });
            }
            let (waiting, running) = {
                let mut jobs = self.jobs.lock();
                (
                    jobs.waiting.take(),
                    jobs.running.as_ref().map(|running| {
                        (running.number, running.progress.clone(), running.began_ms)
                    }),
                )
            };
            let (Some((order, cancelled)), Some((number, progress, began_ms))) = (waiting, running)
            else {
                continue;
            };
            let work = async {
                if !order.dry_run {
                    self.claim(began_ms).await?;
                }
                let mut cancelled = cancelled.fuse();
                let made = tokio::select! {
                    made = self.carry_out(&order, began_ms, &progress) => made,
                    Ok(()) = &mut cancelled => Err("it was cancelled".to_owned()),
                };
                hold::release(&self.router, &self.node).await;
                match made {
                    Ok(made) => Ok(made),
                    Err(why) => tokio::select! {
                        told = self.make_room(&order, began_ms, why.clone()) => Err(told),
                        Ok(()) = &mut cancelled => Err(why),
                    },
                }
            };
            let Some(made) = context.wait(work).await else {
                let release = hold::release(&self.router, &self.node);
                let _ = tokio::time::timeout(RELEASE_TIME_MAX, release).await;
                return;
            };
            let (made, removed, mut warning) = match made {
                Ok((made, removed, warning)) => (Ok(made), removed, warning),
                Err(why) => (Err(why), 0, None),
            };
            if !order.dry_run {
                match &made {
                    Ok(made) => {
                        tracing::info!(
                            id = made.id,
                            place = made.place,
                            bytes = made.bytes,
                            new_bytes = made.new_bytes,
                            "backup complete"
                        )
                    }
                    Err(why) => tracing::error!(error = why, "backup failed"),
                }
                let told = record::end(
                    &self.router,
                    &self.node,
                    self.router.clock().wall_ms(),
                    made.as_ref().map_err(String::as_str),
                );
                unrecorded = None;
                if let Some(Err(why)) = context.wait(told).await {
                    unrecorded = Some(made.clone());
                    warning.get_or_insert_with(|| {
                        format!("its result could not be recorded for other nodes: {why}")
                    });
                }
            }
            let mut jobs = self.jobs.lock();
            jobs.last = Some(Outcome { number, dry_run: order.dry_run, made, removed, warning });
            jobs.running = None;
        }
    }

    /// Whether a URL is `backup.url`. The command line rewrites paths.
    fn is_configured(&self, url: &str) -> bool {
        let whole = |url| as_path(url).and_then(|path| std::path::absolute(path).ok());
        url.trim_end_matches('/') == self.url().trim_end_matches('/')
            || whole(url).is_some_and(|path| Some(path) == whole(self.url()))
    }

    pub(crate) fn is_due(&self) -> bool {
        let every_ms = self.config.every.as_ms() as i64;
        if every_ms == 0
            || self.config.url.is_empty()
            || self.router.cluster().is_some_and(|cluster| !cluster.is_on_store_duty(DUTY))
            || self.jobs.lock().running.is_some()
            || self.record().running_elsewhere(&self.router, &self.node).is_some()
        {
            return false;
        }
        let (record, now_ms) =
            (Record::of(self.router.agreed().state()), self.router.clock().wall_ms());
        let lasts = |since_ms: i64, pause_ms| pause::lasts(since_ms + pause_ms, pause_ms, now_ms);
        let is_recent = record.configured_ms().is_some_and(|made_ms| lasts(made_ms, every_ms));
        let is_recent = is_recent && !self.has_new_place(&record);
        let has_rest =
            record.failure.is_some_and(|failure| lasts(failure.at_ms, RETRY_MS.min(every_ms)));
        !has_rest && !is_recent
    }

    /// Whether `backup.url` seems to have changed since the last backup, and so needs one at once.
    fn has_new_place(&self, record: &Record) -> bool {
        // The same directory is probably not mounted, and a backup would fill the disk below it.
        let is_same =
            |last: &Made| as_path(&last.place).is_some() && self.is_configured(&last.place);
        // Otherwise a place whose listings are late would get one backup after another.
        let has_written = self.last_url.lock().as_ref().is_some_and(|url| self.is_configured(url));
        self.lacking(record).is_some() && !has_written && !record.last.as_ref().is_some_and(is_same)
    }

    /// Makes this the cluster's only running backup.
    async fn claim(&self, began_ms: i64) -> Result<(), String> {
        self.history.check_fence()?;
        record::begin(&self.router, &self.node, began_ms).await
    }

    /// Returns the id of the newest backup in a place, if it is newer than any that this cluster
    /// has made. A copy of its data directories may then be writing there, too.
    ///
    /// # Errors
    /// The place cannot be read, or that backup is ahead of this cluster, and must stay the newest.
    /// Or the newest backup is encrypted, and this node has no key.
    async fn foreign(&self, vault: &Vault<'_>, taken: &[Taken]) -> Result<Option<String>, String> {
        let Some(newest) = vault.backups().await?.pop() else { return Ok(None) };
        let fetched = vault.fetch(&newest).await;
        let own = self.record().last.filter(|last| last.id == newest);
        let needs_key = match &fetched {
            Ok(Some(bytes)) => seal::is_encrypted(bytes),
            _ => own.as_ref().is_some_and(|own| own.is_encrypted),
        };
        if needs_key && vault.seal().is_none() {
            return Err(format!(
                "the backup {newest} there is encrypted, but node {} has no key: set \
                 `backup.key_file` on it, or write unencrypted backups to another place",
                self.node
            ));
        }
        let bytes = match fetched {
            Ok(bytes) => bytes,
            Err(_) if own.is_some() => return Ok(None),
            Err(why) => return Err(format!("cannot check whether a clone made {newest}: {why}")),
        };
        // A backup that is damaged, or has another key, must not prevent new ones.
        let Ok(theirs) = vault.decode(&newest, bytes) else { return Ok(None) };
        let epoch = self.router.agreed().state().epoch;
        if theirs.epoch > Some(epoch) {
            return Err(format!(
                "the backup {newest} there is from after a recovery that this node is not part \
                 of: stop whichever nodes were left behind, or write backups to another place"
            ));
        }
        if self.record().last.is_some_and(|last| last.made_ms >= theirs.made_ms) {
            return Ok(None);
        }
        // A recovery has given those events up, and may have left a single copy of the rest.
        if theirs.predates(epoch) {
            return Ok(Some(newest));
        }
        let both =
            || theirs.shards.iter().zip(taken).map(|(theirs, ours)| (theirs.events, ours.1.events));
        if both().all(|(theirs, ours)| theirs >= ours) && both().any(|(theirs, ours)| theirs > ours)
        {
            return Err(format!(
                "the backup {newest} there has events that this cluster lacks, so this one is a \
                 clone or was rolled back: restore that backup, or write backups to another place"
            ));
        }
        Ok(Some(newest))
    }

    /// Makes a backup. Returns it, the number of old backups that were removed, and any problem
    /// with removing them.
    async fn carry_out(
        &self,
        order: &Order,
        began_ms: i64,
        progress: &Progress,
    ) -> Result<(Made, usize, Option<String>), String> {
        let clock = self.router.clock();
        let began = clock.monotonic();
        self.check_place(&order.url).await?;
        let place = self.opener.open(&order.url).await?;
        let seal = Seal::read(&self.config.key_file)?;
        let is_encrypted = seal.is_some();
        let vault = Vault::new(&place, self.router.cluster_id()).with_key(seal);
        let _reading = self.history.reading();
        let made = |id: String, events: u64, bytes: u64, new_bytes: u64| Made {
            id,
            made_ms: began_ms,
            took_ms: clock.monotonic().saturating_sub(began).as_millis() as u64,
            place: place.name().to_owned(),
            is_elsewhere: !self.is_configured(&order.url),
            node: self.node.clone(),
            events,
            bytes,
            new_bytes,
            is_encrypted,
            ..Made::default()
        };
        if order.dry_run {
            let taken = take_all(&self.router).await?;
            let events: u64 = taken.iter().map(|(_, contents)| contents.events).sum();
            let (bytes, new_bytes) =
                BackupWriter::new(&self.router, &self.history, &vault, progress)
                    .await?
                    .sizes(&taken);
            return Ok((made(String::new(), events, bytes, new_bytes), 0, None));
        }
        let rounds = Rounds { router: &self.router, node: &self.node, began_ms };
        let first = rounds.first().await?;
        let foreign = self.foreign(&vault, &first.shards).await?;
        let writer = BackupWriter::new(&self.router, &self.history, &vault, progress).await?;
        let writer = writer.allowing_missing(order.allow_missing);
        let Round { shards, state, ended_orders } = rounds.copy(&writer, first).await?;
        let others = vault.backups().await?;
        let mut ids = (began_ms..).step_by(1_000).map(vault::id_of);
        // If the id is taken, use the next free second. Only tests or scripts make several backups
        // within a second.
        let id = ids.find(|id| !others.contains(id)).unwrap_or_default();
        let scheduled_keep = match order.keep {
            Some(_) => None,
            None => keep::scheduled(self.config.keep, self.record().keep, others.len()),
        };
        record::confirm(&self.router, &self.node, began_ms, scheduled_keep).await?;
        let metadata = writer
            .copy_metadata(serde_json::to_vec(&*state).map_err(|e| e.to_string())?.into())
            .await?;
        let manifest = Manifest {
            id,
            made_ms: began_ms,
            cluster_id: self.router.cluster_id().to_owned(),
            cluster: self.cluster.clone(),
            node: self.node.clone(),
            new_bytes: progress.new.load(Ordering::Relaxed),
            metadata,
            shards,
            ended_orders,
            epoch: Some(self.router.agreed().state().epoch),
        };
        vault.write(&manifest).await?;
        *self.last_url.lock() = Some(order.url.clone());
        let (removed, warning) = match (order.keep.or(scheduled_keep), foreign) {
            (Some(0), _) => (0, None),
            (_, Some(id)) => {
                let warning = format!(
                    "old backups were not deleted this time, because this cluster does not know of \
                     {id}: that is normal after a recovery, but if a clone made it, give that \
                     another place"
                );
                tracing::warn!(
                    warning,
                    "another cluster may be writing backups under this one's id"
                );
                (0, Some(warning))
            }
            (None, None) => {
                let warning = format!(
                    "old backups were not deleted, because node {} lacks `backup.keep` and found \
                     more than it would keep by default: set it on every node",
                    self.node
                );
                tracing::warn!(warning, "it is unknown how many backups to keep");
                (0, Some(warning))
            }
            (Some(keep), None) => match self.prune(&vault, keep as usize, &manifest).await {
                (removed, Ok(())) => (removed, None),
                (removed, Err(why)) => {
                    tracing::warn!(error = why, "cannot delete old backups");
                    (removed, Some(format!("old backups could not be deleted: {why}")))
                }
            },
        };
        let archived = vault.archive_warning(&manifest, &writer.into_pieces()).await;
        let of_erasures = self.tidy_erasures(&place, removed > 0).await;
        let join = |one: String, other: String| format!("{one}; {other}");
        let lasting = archived.into_iter().chain(warning).chain(of_erasures).reduce(join);
        let gone = self.warn_if_last_is_gone(place.name(), &others);
        let warning = gone.into_iter().chain(lasting.clone()).reduce(join);
        Ok((
            Made {
                missing_files: manifest.missing().count() as u64,
                lacks_rows: manifest.lost_row_times().is_some(),
                // Backups in any other place may have been moved away on purpose.
                warning: if self.is_configured(&order.url) { warning.clone() } else { lasting },
                ..made(manifest.id.clone(), manifest.events(), manifest.bytes(), manifest.new_bytes)
            },
            removed,
            warning,
        ))
    }

    /// Warns if the previous backup went to this place, and is not among its `ids`. A directory
    /// whose volume is not mounted takes a backup like any other.
    fn warn_if_last_is_gone(&self, place: &str, ids: &[String]) -> Option<String> {
        let last = self.record().last.filter(|last| last.place == place && !ids.contains(&last.id));
        let Made { id, node, .. } = last?;
        let warning = format!(
            "the previous backup, {id} of node {node}, is no longer in {place}: check that the \
             place is mounted, and that all nodes share it"
        );
        tracing::warn!(warning, "a backup may have gone to the wrong disk");
        Some(warning)
    }

    /// Like [`Vault::prune`], unless that might delete the last intact backup.
    async fn prune(
        &self,
        vault: &Vault<'_>,
        keep: usize,
        last: &Manifest,
    ) -> (usize, Result<(), String>) {
        let losses: Vec<u32> = self.router.agreed().losses().keys().copied().collect();
        if let Err(why) = vault.check_survivor(keep, &last.id, &losses).await {
            return (0, Err(why));
        }
        // The check may have taken long enough for another node to take over.
        match record::confirm(&self.router, &self.node, last.made_ms, None).await {
            Ok(()) => vault.prune(keep, &last.id, &losses).await,
            Err(why) => (0, Err(why)),
        }
    }

    pub fn record(&self) -> Record {
        Record::of(self.router.agreed().state())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_was_accepted_before_the_actor_runs_is_carried_out() {
        let order =
            Order { url: "/backups".to_owned(), keep: None, dry_run: false, allow_missing: false };
        let running = || Running {
            number: 1,
            dry_run: false,
            began_ms: 0,
            progress: Arc::default(),
            cancel: None,
        };
        let mut jobs = JobState {
            waiting: Some((order, oneshot::channel().1)),
            running: Some(running()),
            ..JobState::default()
        };
        jobs.forget_interrupted();
        assert!(jobs.waiting.is_some() && jobs.running.is_some());

        let mut interrupted = JobState { running: Some(running()), ..JobState::default() };
        interrupted.forget_interrupted();
        assert!(interrupted.running.is_none());
    }
}
