//! Backups of the whole cluster in a directory or bucket, from which [`restore`] creates another
//! cluster. A node makes them on request or on schedule. [`vault`] defines where the data is
//! stored, [`make`] writes it, and [`record`] tells all nodes about it. `probe` checks
//! the configured place, [`copies`] finds single files for repairs, and [`erasures`] has the people
//! and keys that a restore must not bring back.

pub mod copies;
pub mod erasures;
pub mod make;
pub mod manifest;
#[cfg_attr(not(feature = "lake"), path = "backup/without_place.rs")]
pub mod place;
mod probe;
pub mod record;
pub mod restore;
mod room;
pub mod seal;
pub mod vault;
mod warning;
#[cfg(all(test, feature = "lake"))]
mod with_node;

use std::path::PathBuf;
use std::sync::Arc;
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
use make::hold;
use make::writer::Progress;
use probe::Opener;
use record::{Made, Record};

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
