//! The supervision tree: everything that runs as long as the node does is an actor in it.
//!
//! An actor is a future, created anew for each run. It waits with its [`Context`], which also tells
//! it to stop. After a panic or an error the actor is restarted with fresh state. The delay before
//! a restart grows as long as it keeps failing, and the tree shows the reason. An actor that must
//! not be restarted returns [`PermanentFailure`]. State that has to survive a restart is kept
//! outside the actor, or on disk.
//!
//! Messages between nodes do not pass through this tree: they are frames with limits and deadlines
//! (`actors/peer`).

mod actor;
#[cfg(test)]
mod tests;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ractor::{ActorCell, ActorProcessingErr, ActorRef, ActorRuntime};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use actor::{Message, SupervisorActor};

/// Delay before the first restart after a failure. It doubles with each further failure, up to the
/// maximum.
const RESTART_DELAY_MIN: Duration = Duration::from_millis(20);
const RESTART_DELAY_MAX: Duration = Duration::from_secs(10);
/// An actor that has run for this long counts as healthy: its next restart has the shortest delay
/// again.
const HEALTHY_AFTER: Duration = Duration::from_secs(60);
/// An actor that fails this many times in a row is reported in the node's health.
const REPORT_FAILURES_FROM: u32 = 3;
/// An actor that takes longer than this to stop is named in the log.
const SLOW_STOP_AFTER: Duration = Duration::from_secs(5);

/// One run of an actor. If it returns, the actor has finished; an error or a panic is a failure.
type RunFuture = Pin<Box<dyn Future<Output = Result<(), ActorProcessingErr>> + Send>>;
type RunFactory = Arc<dyn Fn(Context) -> RunFuture + Send + Sync>;
type QueueDepthFn = Box<dyn Fn() -> QueueDepth + Send + Sync>;

/// Counts consecutive failures and derives the restart delay from them. Has no side effects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Failures(u32);

impl Failures {
    /// Counts one more failure, after a run of this length.
    #[must_use]
    pub fn after_run(self, ran: Duration) -> Self {
        Self(if ran >= HEALTHY_AFTER { 1 } else { self.0.saturating_add(1) })
    }

    /// Delay before the next run.
    pub fn restart_delay(self) -> Duration {
        let doublings = self.0.saturating_sub(1).min(u32::BITS - 1);
        if self.0 == 0 {
            Duration::ZERO
        } else {
            RESTART_DELAY_MIN.saturating_mul(1 << doublings).min(RESTART_DELAY_MAX)
        }
    }

    /// Returns the number of consecutive failures to report, given how long the current run has
    /// lasted.
    pub fn count_while_running(self, running: Duration) -> u32 {
        if running >= HEALTHY_AFTER { 0 } else { self.0 }
    }
}

/// An actor error that a restart would not fix. The tree shows the reason, and the actor stays down
/// until the node restarts.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct PermanentFailure(pub String);

/// The return type of a run: `()` or a `Result`. An error is treated like a panic.
pub trait RunResult {
    /// Converts the return value of a run to a `Result`.
    ///
    /// # Errors
    /// Returns the error of a run that failed.
    fn result(self) -> Result<(), ActorProcessingErr>;
}

impl RunResult for () {
    fn result(self) -> Result<(), ActorProcessingErr> {
        Ok(())
    }
}

impl RunResult for Result<(), ActorProcessingErr> {
    fn result(self) -> Self {
        self
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ActorState {
    Running,
    /// The actor failed, and will be restarted after a delay.
    Restarting,
    /// The actor failed permanently, and only runs again after the node is restarted.
    Failed,
    /// The actor has finished its work, or was stopped.
    Ended,
}

/// Amount of work in an actor's queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueDepth {
    pub count: u64,
    pub unit: Unit,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Unit {
    Bytes,
    Queries,
}

/// An actor as shown in the tree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActorStatus {
    pub name: String,
    /// Name of its supervisor.
    pub parent: String,
    pub state: ActorState,
    /// Number of restarts since the node started.
    pub restarts: u32,
    /// Reason of the last failure.
    pub failure: Option<String>,
    /// Number of failures since the actor last ran for a while without failing.
    #[serde(default, rename = "in_a_row")]
    pub consecutive_failures: u32,
    /// `None` for actors without a queue.
    pub waiting: Option<QueueDepth>,
}

impl ActorStatus {
    /// Problem to report to operators. `None` if the actor is healthy, or fails only now and then.
    pub fn trouble(&self) -> Option<String> {
        let (name, why) = (&self.name, self.failure.as_deref().unwrap_or("it gave no reason"));
        match self.state {
            ActorState::Failed => Some(format!(
                "{name} has failed and will not be restarted until the node is: {why}"
            )),
            ActorState::Running | ActorState::Restarting
                if self.consecutive_failures >= REPORT_FAILURES_FROM =>
            {
                Some(format!(
                    "{name} keeps failing ({} times in a row) and is restarted each time: {why}",
                    self.consecutive_failures
                ))
            }
            ActorState::Running | ActorState::Restarting | ActorState::Ended => None,
        }
    }
}

/// A supervisor and the actors below it. Clones share the same supervisor.
#[derive(Clone)]
pub struct Supervisor {
    shared: Arc<Shared>,
}

struct Shared {
    name: &'static str,
    /// `None` if the runtime was already shutting down.
    root: Option<ActorRef<Message>>,
    children: Arc<Children>,
}

/// The actors of a supervisor, in the order in which they were started.
#[derive(Default)]
struct Children {
    actors: Mutex<Vec<Arc<Child>>>,
    supervisors: Mutex<Vec<Supervisor>>,
}

/// One actor, across all its runs.
struct Child {
    name: &'static str,
    /// Dropped when the actor has finished, with everything that it captured.
    new_run: Mutex<Option<RunFactory>>,
    queue_depth: Option<QueueDepthFn>,
    lifecycle: watch::Sender<Lifecycle>,
    end: watch::Sender<bool>,
    /// Notified by [`Supervisor::panic`].
    panics: Arc<Notify>,
}

struct Lifecycle {
    state: ActorState,
    restarts: u32,
    failure: Option<String>,
    /// The `ractor` actor of the current run.
    run: Option<ActorCell>,
    began: Instant,
    failures: Failures,
}

/// Connects a run of an actor to its supervisor.
pub struct Context {
    name: &'static str,
    end: watch::Receiver<bool>,
    panics: Arc<Notify>,
}

impl Context {
    /// Waits for `event`. Returns `None` as soon as the actor is asked to stop.
    pub async fn wait<T>(&mut self, event: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            // An error means that the supervisor was dropped.
            _ = self.end.wait_for(|end| *end) => None,
            () = self.panics.notified() => std::panic::panic_any(
                format!("{} panics on request", self.name)
            ),
            event = event => Some(event),
        }
    }

    /// Sleeps for `time`. Returns false as soon as the actor is asked to stop.
    pub async fn pause(&mut self, time: Duration) -> bool {
        self.wait(tokio::time::sleep(time)).await.is_some()
    }
}

impl Supervisor {
    /// Starts the root of a tree. Must be called within a runtime.
    pub fn start(name: &'static str) -> Self {
        let children = Arc::new(Children::default());
        // Unnamed: `ractor` names are global to the process, and a process may run several nodes.
        let root = ActorRuntime::spawn_instant(None, SupervisorActor, children.clone())
            .ok()
            .map(|(root, _)| root);
        Self { shared: Arc::new(Shared { name, root, children }) }
    }

    pub fn name(&self) -> &'static str {
        self.shared.name
    }

    /// Adds a supervisor below this one. Its actors stop together.
    pub fn supervisor(&self, name: &'static str) -> Self {
        let below = Self::start(name);
        if let (Some(root), Some(above)) = (&below.shared.root, &self.shared.root) {
            root.link(above.get_cell());
        }
        self.shared.children.supervisors.lock().push(below.clone());
        below
    }

    /// Links a plain `ractor` actor to this supervisor, so that it stops when the supervisor does.
    pub fn link(&self, other: &ActorCell) {
        if let Some(root) = &self.shared.root {
            other.link(root.get_cell());
        }
    }

    /// Starts an actor and restarts it whenever it fails. `run` creates the future of each run, so
    /// nothing is left of an earlier one.
    pub fn spawn<F>(&self, name: &'static str, run: impl Fn(Context) -> F + Send + Sync + 'static)
    where
        F: Future<Output: RunResult> + Send + 'static,
    {
        self.spawn_child(name, None, run);
    }

    /// As [`Self::spawn`], for an actor with a queue whose length `queue_depth` reports.
    pub fn spawn_with_queue<F>(
        &self,
        name: &'static str,
        queue_depth: impl Fn() -> QueueDepth + Send + Sync + 'static,
        run: impl Fn(Context) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output: RunResult> + Send + 'static,
    {
        self.spawn_child(name, Some(Box::new(queue_depth)), run);
    }

    fn spawn_child<F>(
        &self,
        name: &'static str,
        queue_depth: Option<QueueDepthFn>,
        run: impl Fn(Context) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output: RunResult> + Send + 'static,
    {
        let new_run: RunFactory = Arc::new(move |context| -> RunFuture {
            let future = run(context);
            Box::pin(async move { future.await.result() })
        });
        let child = Arc::new(Child::new(name, queue_depth, new_run));
        self.shared.children.actors.lock().push(child.clone());
        let is_started = self
            .shared
            .root
            .as_ref()
            .is_some_and(|root| root.cast(Message::Start(child.clone())).is_ok());
        if !is_started {
            child.mark_finished(ActorState::Ended, None);
        }
    }

    /// Stops an actor after it has finished what it is doing. It is not restarted.
    pub async fn stop_actor(&self, name: &str) {
        let named: Vec<Arc<Child>> = self
            .shared
            .children
            .actors
            .lock()
            .iter()
            .filter(|child| child.name == name)
            .cloned()
            .collect();
        for child in named {
            child.end().await;
        }
    }

    /// Stops everything below this supervisor, in reverse order of start. Nothing can be started
    /// afterwards. Idempotent.
    pub async fn end(&self) {
        let below: Vec<Self> = self.shared.children.supervisors.lock().clone();
        for supervisor in below.iter().rev() {
            Box::pin(supervisor.end()).await;
        }
        let children: Vec<Arc<Child>> = self.shared.children.actors.lock().clone();
        for child in children.iter().rev() {
            child.end().await;
        }
        if let Some(root) = &self.shared.root {
            // Fails if it has already stopped, which is fine.
            let _ = root.stop_and_wait(None, None).await;
        }
        // Actors that were added meanwhile and will never run.
        let late: Vec<Arc<Child>> = self.shared.children.actors.lock().clone();
        late.iter()
            .filter(|child| !child.has_ended())
            .for_each(|child| child.mark_finished(ActorState::Ended, None));
    }

    /// All actors below this supervisor, in the order in which they were started.
    pub fn list(&self) -> Vec<ActorStatus> {
        let parent = self.shared.name;
        let mut listed: Vec<ActorStatus> =
            self.shared.children.actors.lock().iter().map(|child| child.status(parent)).collect();
        let below: Vec<Self> = self.shared.children.supervisors.lock().clone();
        listed.extend(below.iter().flat_map(Self::list));
        listed
    }

    /// Makes a waiting actor panic, for tests of restarts. Returns false if no running actor has
    /// this name.
    pub fn panic(&self, name: &str) -> bool {
        let is_here = self
            .shared
            .children
            .actors
            .lock()
            .iter()
            .filter(|child| child.name == name && child.is_running())
            .any(|child| {
                child.panics.notify_one();
                true
            });
        let below: Vec<Self> = self.shared.children.supervisors.lock().clone();
        is_here || below.iter().any(|supervisor| supervisor.panic(name))
    }
}

impl Drop for Shared {
    /// Handles a node that was dropped without a call to [`Supervisor::end`].
    fn drop(&mut self) {
        for child in &*self.children.actors.lock() {
            child.end.send_replace(true);
        }
        self.root.iter().for_each(|root| root.stop(None));
    }
}

impl Lifecycle {
    fn new() -> Self {
        Self {
            state: ActorState::Running,
            restarts: 0,
            failure: None,
            run: None,
            began: Instant::now(),
            failures: Failures::default(),
        }
    }
}

impl Child {
    fn new(name: &'static str, queue_depth: Option<QueueDepthFn>, new_run: RunFactory) -> Self {
        let (lifecycle, end) = (watch::Sender::new(Lifecycle::new()), watch::Sender::new(false));
        Self {
            name,
            new_run: Mutex::new(Some(new_run)),
            queue_depth,
            lifecycle,
            end,
            panics: Arc::default(),
        }
    }

    fn context(&self) -> Context {
        Context { name: self.name, end: self.end.subscribe(), panics: self.panics.clone() }
    }

    fn is_running(&self) -> bool {
        self.lifecycle.borrow().state == ActorState::Running
    }

    fn has_ended(&self) -> bool {
        matches!(self.lifecycle.borrow().state, ActorState::Ended | ActorState::Failed)
    }

    /// Returns the factory for the next run, or `None` if the actor has been asked to stop. From
    /// here on the actor counts as running, so that `end` waits for that run.
    fn claim_next_run(&self) -> Option<RunFactory> {
        let new_run = self.new_run.lock().clone()?;
        let mut starts = false;
        self.lifecycle.send_modify(|lifecycle| {
            // Checked under the lock, so either we see a concurrent `end` here, or `end` sees that
            // the actor is running.
            starts = !*self.end.borrow();
            lifecycle.state = if starts { ActorState::Running } else { ActorState::Ended };
        });
        starts.then_some(new_run)
    }

    fn status(&self, parent: &str) -> ActorStatus {
        let lifecycle = self.lifecycle.borrow();
        ActorStatus {
            name: self.name.to_owned(),
            parent: parent.to_owned(),
            state: lifecycle.state,
            restarts: lifecycle.restarts,
            failure: lifecycle.failure.clone(),
            consecutive_failures: lifecycle.failures.count_while_running(
                if lifecycle.state == ActorState::Running {
                    lifecycle.began.elapsed()
                } else {
                    Duration::ZERO
                },
            ),
            waiting: self.queue_depth.as_ref().map(|queue_depth| queue_depth()),
        }
    }

    fn mark_finished(&self, state: ActorState, failure: Option<String>) {
        drop(self.new_run.lock().take());
        self.lifecycle.send_modify(|lifecycle| {
            (lifecycle.state, lifecycle.run) = (state, None);
            lifecycle.failure = failure.or(lifecycle.failure.take());
        });
    }

    /// Records a failure and returns the delay before the restart, or `None` if the actor will not
    /// be restarted.
    fn record_failure(&self, why: &ActorProcessingErr) -> Option<Duration> {
        let text = why.to_string();
        if why.is::<PermanentFailure>() {
            tracing::error!(
                actor = self.name,
                error = text,
                "actor failed for good; restart the node to run it again"
            );
            self.mark_finished(ActorState::Failed, Some(text));
            return None;
        }
        let mut pause = None;
        self.lifecycle.send_modify(|lifecycle| {
            // Checked under the lock, so either we see a concurrent `end` here, or `end` sees that
            // a restart is due.
            if *self.end.borrow() {
                lifecycle.state = ActorState::Ended;
            } else {
                lifecycle.failures = lifecycle.failures.after_run(lifecycle.began.elapsed());
                (lifecycle.state, lifecycle.restarts) =
                    (ActorState::Restarting, lifecycle.restarts + 1);
                pause = Some(lifecycle.failures.restart_delay());
            }
            (lifecycle.run, lifecycle.failure) = (None, Some(text.clone()));
        });
        tracing::error!(
            actor = self.name,
            error = text,
            restart_in_ms = pause.map(|pause| pause.as_millis() as u64),
            "actor failed"
        );
        pause
    }

    async fn end(&self) {
        self.end.send_replace(true);
        self.lifecycle.send_if_modified(|lifecycle| {
            let is_paused = lifecycle.state == ActorState::Restarting;
            if is_paused {
                lifecycle.state = ActorState::Ended;
            }
            is_paused
        });
        let mut lifecycle = self.lifecycle.subscribe();
        let is_over = |of: &Lifecycle| matches!(of.state, ActorState::Ended | ActorState::Failed);
        // Neither wait can fail: the sender is in `self`.
        if tokio::time::timeout(SLOW_STOP_AFTER, lifecycle.wait_for(is_over)).await.is_err() {
            tracing::warn!(actor = self.name, "still waiting for an actor to finish its work");
            let _ = lifecycle.wait_for(is_over).await;
        }
        drop(self.new_run.lock().take());
    }
}
