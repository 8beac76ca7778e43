//! The running queries of this node. Each is an actor under one supervisor. It ends with its
//! answer, on cancellation, or when the client is gone, and then releases everything it holds:
//! permits, compute threads, requests to other nodes. A panic is reported to the client and affects
//! no other query.
//!
//! The caller passes the work as a future, including its deadline. The actors have no messages; the
//! only signal is the one that ends them.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use ractor::{Actor, ActorCell, ActorProcessingErr, ActorRef, ActorRuntime, SupervisionEvent};
use serde::{Deserialize, Serialize};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_storage::clock::Clock;
use tokio::sync::oneshot;

/// The running queries of this node. Cheap to clone; all clones share the same queries.
#[derive(Clone)]
pub struct Queries {
    shared: Arc<Shared>,
}

struct Shared {
    clock: Arc<dyn Clock>,
    /// The supervisor of all queries. `None` if the runtime was already shutting down.
    supervisor: Option<ActorCell>,
    is_closed: AtomicBool,
    /// The number of the next query.
    number: AtomicU64,
    listed: Mutex<BTreeMap<u64, Arc<Entry>>>,
}

/// Description of a query for the list of running queries.
#[derive(Clone)]
pub struct QueryInfo {
    pub tenant: Tenant,
    /// Address of the client; `None` if the node itself issued the query.
    pub client: Option<IpAddr>,
    pub kind: QueryKind,
    /// The query's description, formatted only when the list is requested.
    pub question: Arc<dyn Display + Send + Sync>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum QueryKind {
    Metric,
    PromQl,
    /// A live query: evaluated again after every change, as long as a client is subscribed.
    Live,
    Sql,
}

/// How many shards a query has sent requests to, and how many have answered. A shard that gets
/// several requests counts each time.
#[derive(Clone, Default)]
pub struct Progress {
    pub asked: Arc<AtomicU32>,
    pub answered: Arc<AtomicU32>,
}

struct Entry {
    about: QueryInfo,
    /// Start time, on the monotonic clock.
    began: Duration,
    progress: Progress,
    is_cancelled: AtomicBool,
    /// Set while the query runs.
    actor: Mutex<Option<ActorCell>>,
}

/// An entry of the list of running queries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueryStatus {
    pub number: u64,
    pub kind: QueryKind,
    pub question: String,
    pub client: Option<IpAddr>,
    pub age_ms: u64,
    pub asked: u32,
    pub answered: u32,
}

/// Why a query ended without an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Ended {
    #[error("the query was cancelled")]
    Cancelled,
    /// The query panicked because of a bug. The panic has been logged.
    #[error("the query failed because of a bug; the node's log has details")]
    Failed,
    #[error("the node is shutting down and accepts no queries")]
    Closed,
}

/// Handle to a query. The query stays in the list of running queries until this is dropped.
pub struct Query {
    queries: Queries,
    number: u64,
    entry: Arc<Entry>,
}

impl Queries {
    /// Starts the supervisor of queries. Must be called within a Tokio runtime.
    pub fn start(clock: Arc<dyn Clock>) -> Self {
        // The actor has no name, because names are global to the process and tests run several
        // nodes in one process.
        let supervisor = ActorRuntime::spawn_instant(None, Supervisor, ())
            .ok()
            .map(|(supervisor, _)| supervisor.get_cell());
        let is_closed = AtomicBool::new(supervisor.is_none());
        Self {
            shared: Arc::new(Shared {
                clock,
                supervisor,
                is_closed,
                number: AtomicU64::new(1),
                listed: Mutex::default(),
            }),
        }
    }

    /// Like [`Self::start`], but under a node's supervisor, so that the queries end when it does.
    pub fn start_under(above: &tallymesh_supervision::Supervisor, clock: Arc<dyn Clock>) -> Self {
        let this = Self::start(clock);
        this.shared.supervisor.iter().for_each(|supervisor| above.link(supervisor));
        this
    }

    /// The number of running and waiting queries.
    pub fn count(&self) -> usize {
        self.shared.listed.lock().len()
    }

    pub fn begin(&self, about: QueryInfo) -> Query {
        let number = self.shared.number.fetch_add(1, Ordering::Relaxed);
        let entry = Arc::new(Entry {
            about,
            began: self.shared.clock.monotonic(),
            progress: Progress::default(),
            is_cancelled: AtomicBool::new(false),
            actor: Mutex::new(None),
        });
        self.shared.listed.lock().insert(number, entry.clone());
        Query { queries: self.clone(), number, entry }
    }

    /// The queries of a tenant, oldest first.
    pub fn list(&self, tenant: &Tenant) -> Vec<QueryStatus> {
        let all: Vec<(u64, Arc<Entry>)> = self
            .shared
            .listed
            .lock()
            .iter()
            .map(|(number, entry)| (*number, entry.clone()))
            .collect();
        let now = self.shared.clock.monotonic();
        let one = |(number, entry): (u64, Arc<Entry>)| QueryStatus {
            number,
            kind: entry.about.kind,
            question: entry.about.question.to_string(),
            client: entry.about.client,
            age_ms: now.saturating_sub(entry.began).as_millis() as u64,
            asked: entry.progress.asked.load(Ordering::Relaxed),
            answered: entry.progress.answered.load(Ordering::Relaxed),
        };
        all.into_iter().filter(|(_, entry)| entry.about.tenant == *tenant).map(one).collect()
    }

    /// Cancels a query of a tenant. Returns whether it exists.
    pub fn cancel(&self, tenant: &Tenant, number: u64) -> bool {
        let entry = {
            let mut listed = self.shared.listed.lock();
            let is_theirs = listed.get(&number).is_some_and(|entry| entry.about.tenant == *tenant);
            if is_theirs { listed.remove(&number) } else { None }
        };
        if let Some(entry) = &entry {
            entry.is_cancelled.store(true, Ordering::Release);
            entry.kill();
        }
        entry.is_some()
    }

    /// Ends all queries and waits for them. No query can start afterwards.
    pub async fn shutdown(&self) {
        self.shared.is_closed.store(true, Ordering::Release);
        let Some(supervisor) = &self.shared.supervisor else { return };
        let running = supervisor.get_children();
        running.iter().for_each(ActorCell::kill);
        // Without a timeout, waiting cannot fail.
        join_all(running.iter().map(|query| query.wait(None))).await;
        // This only fails if the supervisor has already stopped.
        let _ = supervisor.stop_and_wait(None, None).await;
    }
}

impl Drop for Shared {
    /// Cleans up after a node that was dropped without [`Queries::shutdown`].
    fn drop(&mut self) {
        self.supervisor.iter().for_each(|supervisor| supervisor.stop(None));
    }
}

impl Entry {
    fn kill(&self) {
        if let Some(actor) = self.actor.lock().take() {
            actor.kill();
        }
    }
}

impl Query {
    pub fn progress(&self) -> &Progress {
        &self.entry.progress
    }

    pub fn is_cancelled(&self) -> bool {
        self.entry.is_cancelled.load(Ordering::Acquire)
    }

    /// Runs the work as an actor. Dropping the returned future ends it at once.
    ///
    /// # Errors
    /// See [`Ended`].
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Ended> {
        let (reply, answer) = oneshot::channel();
        let work: Work = Box::pin(async move {
            // The receiver may be gone.
            let _ = reply.send(work.await);
        });
        let Some(supervisor) = &self.queries.shared.supervisor else { return Err(Ended::Closed) };
        let running = KillOnDrop(&self.entry);
        let begun = supervisor.spawn_linked(None, QueryActor, (self.entry.clone(), work)).await;
        let answer = if begun.is_ok() { answer.await.ok() } else { None };
        if answer.is_some() {
            // The actor is stopping by itself, so there is nothing to kill.
            self.entry.actor.lock().take();
        }
        drop(running);
        answer.ok_or_else(|| match () {
            () if self.is_cancelled() => Ended::Cancelled,
            () if self.queries.shared.is_closed.load(Ordering::Acquire) => Ended::Closed,
            () => Ended::Failed,
        })
    }
}

impl Drop for Query {
    fn drop(&mut self) {
        self.queries.shared.listed.lock().remove(&self.number);
    }
}

struct KillOnDrop<'q>(&'q Entry);

impl Drop for KillOnDrop<'_> {
    fn drop(&mut self) {
        self.0.kill();
    }
}

type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

struct QueryActor;

/// These actors receive no messages.
enum Nothing {}

impl ractor::Message for Nothing {}

impl Actor for QueryActor {
    type Msg = Nothing;
    type State = Option<Work>;
    type Arguments = (Arc<Entry>, Work);

    async fn pre_start(
        &self,
        myself: ActorRef<Nothing>,
        (entry, work): Self::Arguments,
    ) -> Result<Option<Work>, ActorProcessingErr> {
        *entry.actor.lock() = Some(myself.get_cell());
        // The query may have been cancelled before the actor existed.
        if entry.is_cancelled.load(Ordering::Acquire) {
            Err(Ended::Cancelled.into())
        } else {
            Ok(Some(work))
        }
    }

    /// A kill signal interrupts this method and drops the work.
    async fn post_start(
        &self,
        myself: ActorRef<Nothing>,
        work: &mut Option<Work>,
    ) -> Result<(), ActorProcessingErr> {
        if let Some(work) = work.take() {
            work.await;
            // Lets the client's task run first. Notifying the supervisor would queue that task
            // behind others, on a thread that has to wake up.
            tokio::task::yield_now().await;
        }
        myself.stop(None);
        Ok(())
    }
}

struct Supervisor;

impl Actor for Supervisor {
    type Msg = Nothing;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Nothing>, (): ()) -> Result<(), ActorProcessingErr> {
        Ok(())
    }

    /// Queries are not restarted: the client gets an error and may retry.
    async fn handle_supervisor_evt(
        &self,
        _: ActorRef<Nothing>,
        event: SupervisionEvent,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        if let SupervisionEvent::ActorFailed(_, why) = event {
            tracing::error!(error = %why, "a query panicked: this is a bug, please report it");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
