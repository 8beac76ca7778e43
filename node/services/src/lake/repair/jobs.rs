//! Lets a repair outlast a request. A rebuild can take many minutes, and proxies end requests after
//! seconds. So the client repeats its request, and the repair runs for as long as it does.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared, WeakShared};
use parking_lot::Mutex;
use serde::Deserialize;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use utoipa::ToSchema;

use super::{RepairProgress, Repaired, unavailable};

/// Maximum number of repairs on a node. All but one of them wait for their turn.
const JOBS_MAX: usize = 16;
/// How long a repair continues without a request.
const LEASE: Duration = Duration::from_secs(30);
/// The same for one that may give files up. It stops at once if its client hangs up, but a proxy
/// may hide that.
const GIVE_UP_LEASE: Duration = Duration::from_secs(3);

/// Which file to repair.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RepairRequest {
    /// Name of the file, as `/v1/lake/lost`, an audit or an error reports it.
    pub file: String,
    /// Whether to continue without what cannot be repaired. Results that need it are incomplete
    /// from then on. This cannot be undone.
    #[serde(default)]
    pub give_up: bool,
    /// Directory or bucket with backups to take the file from; `""` for none. The default is
    /// `backup.url`, or else the directory of the last backup. While they cannot be read, nothing
    /// is given up.
    pub backup: Option<String>,
    /// Do not rebuild journey rows from raw events, so that they can be given up although those
    /// cannot be read now.
    #[serde(default)]
    pub skip_rebuild: bool,
}

/// What a request has seen of a repair.
#[derive(Debug)]
pub enum Followed {
    Ended(Repaired),
    Running(RepairProgress),
}

/// The task of a repair, which is aborted when the last handle to it is dropped.
type Task = BoxFuture<'static, Result<Repaired, Problem>>;

struct Job {
    task: WeakShared<Task>,
    progress: Arc<Mutex<RepairProgress>>,
    /// Holds the task between two requests.
    lease: Option<AbortOnDropHandle<()>>,
}

/// The repairs of a node, by the request that began each.
#[derive(Default)]
pub struct RepairJobs(Mutex<HashMap<RepairRequest, Job>>);

/// A request that waits for a repair, and leaves it a lease however it ends.
struct Follower<'a> {
    jobs: &'a RepairJobs,
    request: &'a RepairRequest,
    task: Shared<Task>,
    progress: Arc<Mutex<RepairProgress>>,
    lease: Option<Duration>,
}

impl RepairJobs {
    /// Waits for the repair that `request` asks for, and calls `start` unless it runs already.
    ///
    /// # Errors
    /// That of the repair, or 429 if there are too many.
    pub async fn follow<F>(
        &self,
        request: &RepairRequest,
        wait: Duration,
        start: impl FnOnce(Arc<Mutex<RepairProgress>>) -> F,
    ) -> Result<Followed, Problem>
    where
        F: Future<Output = Result<Repaired, Problem>> + Send + 'static,
    {
        let mut follower = self.join(request, start)?;
        if let Ok(ended) = timeout(wait, follower.task.clone()).await {
            follower.forget();
            return ended.map(Followed::Ended);
        }
        follower.lease = Some(if request.give_up { GIVE_UP_LEASE } else { LEASE });
        let progress = follower.progress.lock().clone();
        Ok(Followed::Running(progress))
    }

    /// Stops the repairs as soon as no request waits for them, because the node stops.
    pub fn abandon_all(&self) {
        self.0.lock().clear();
    }

    fn join<'a, F>(
        &'a self,
        request: &'a RepairRequest,
        start: impl FnOnce(Arc<Mutex<RepairProgress>>) -> F,
    ) -> Result<Follower<'a>, Problem>
    where
        F: Future<Output = Result<Repaired, Problem>> + Send + 'static,
    {
        let mut jobs = self.0.lock();
        jobs.retain(|_, job| job.task.upgrade().is_some());
        let running =
            jobs.get(request).and_then(|job| Some((job.task.upgrade()?, job.progress.clone())));
        let (task, progress) = match running {
            Some(running) => running,
            None if jobs.len() >= JOBS_MAX => {
                let why = format!("this node has {JOBS_MAX} repairs already: wait for one to end");
                return Err(Problem::new(ErrorCode::Overloaded, why));
            }
            None => {
                let progress: Arc<Mutex<RepairProgress>> = Arc::default();
                let task = AbortOnDropHandle::new(tokio::spawn(start(progress.clone())));
                let task =
                    task.map(|ended| ended.map_err(|panic| unavailable(panic.to_string()))?);
                (task.boxed().shared(), progress)
            }
        };
        let job =
            task.downgrade().map(|task| Job { task, progress: progress.clone(), lease: None });
        jobs.extend(job.map(|job| (request.clone(), job)));
        let lease = (!request.give_up).then_some(LEASE);
        Ok(Follower { jobs: self, request, task, progress, lease })
    }
}

impl Follower<'_> {
    /// Whether this is its repair, rather than a later one for the same request.
    fn follows(&self, job: &Job) -> bool {
        Arc::ptr_eq(&job.progress, &self.progress)
    }

    /// Has the next request begin anew, because this one has got the result.
    fn forget(&self) {
        self.jobs.0.lock().retain(|_, job| !self.follows(job));
    }
}

impl Drop for Follower<'_> {
    fn drop(&mut self) {
        let mut jobs = self.jobs.0.lock();
        let Some(job) = jobs.get_mut(self.request).filter(|job| self.follows(job)) else { return };
        job.lease = self.lease.map(|lease| {
            let task = self.task.clone();
            AbortOnDropHandle::new(tokio::spawn(sleep(lease).map(move |()| drop(task))))
        });
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;
    use crate::lake::repair::RepairOutcome;

    const SECOND: Duration = Duration::from_secs(1);

    /// Asks for a repair, and hangs up after a second if `wait` is longer. If that starts one, it
    /// ends with a message to the returned sender, which is closed if it is aborted.
    async fn ask(
        jobs: &RepairJobs,
        request: &RepairRequest,
        wait: Duration,
    ) -> (Option<Result<Followed, Problem>>, Option<oneshot::Sender<()>>) {
        let mut started = None;
        let start = |progress: Arc<Mutex<RepairProgress>>| {
            let (end, ended) = oneshot::channel();
            (started, progress.lock().rebuilt) = (Some(end), 7);
            ended.map(|_| Ok(RepairOutcome::Rebuilt.of("a", "")))
        };
        let answer = timeout(SECOND, jobs.follow(request, wait, start)).await.ok();
        (answer, started)
    }

    #[tokio::test(start_paused = true)]
    async fn a_repair_outlasts_its_requests_and_its_result_is_told_once() {
        let (jobs, request) = (RepairJobs::default(), RepairRequest::default());
        let (answer, end) = ask(&jobs, &request, Duration::ZERO).await;
        assert!(matches!(answer, Some(Ok(Followed::Running(RepairProgress { rebuilt: 7, .. })))));
        for wait in [Duration::MAX, Duration::ZERO, Duration::MAX] {
            sleep(LEASE - SECOND).await;
            assert!(ask(&jobs, &request, wait).await.1.is_none(), "it began again");
        }
        end.expect("was started").send(()).expect("still runs");
        sleep(LEASE - SECOND).await;
        let ended = ask(&jobs, &request, Duration::MAX).await;
        assert!(matches!(ended, (Some(Ok(Followed::Ended(_))), None)));
        assert!(ask(&jobs, &request, Duration::ZERO).await.1.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_repair_stops_without_requests_and_sooner_if_it_may_give_up() {
        let (answered, hangs_up) = (Duration::ZERO, Duration::MAX);
        for (give_up, wait, seconds) in
            [(false, answered, 30), (false, hangs_up, 30), (true, answered, 3), (true, hangs_up, 0)]
        {
            let jobs = RepairJobs::default();
            let request = RepairRequest { give_up, ..RepairRequest::default() };
            let mut end = ask(&jobs, &request, answered).await.1.expect("was started");
            ask(&jobs, &request, wait).await;
            let left = tokio::time::Instant::now();
            timeout(2 * LEASE, end.closed()).await.expect("stops");
            assert_eq!(left.elapsed().as_secs(), seconds, "{give_up}, {wait:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_has_few_repairs_and_none_once_it_stops() {
        let (jobs, mut ends) = (RepairJobs::default(), Vec::new());
        for file in 0..=JOBS_MAX {
            let request = RepairRequest { file: file.to_string(), ..RepairRequest::default() };
            let (answer, end) = ask(&jobs, &request, Duration::ZERO).await;
            assert_eq!(answer.map(|answer| answer.is_ok()), Some(file < JOBS_MAX));
            ends.extend(end);
        }
        jobs.abandon_all();
        sleep(SECOND).await;
        assert!(ends.iter().all(oneshot::Sender::is_closed));
    }
}
