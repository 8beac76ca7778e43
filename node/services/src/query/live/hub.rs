//! Holds all topics (distinct live queries) of a node, and keeps them up to date in a single task.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tallymesh_cluster::meta::tenants::is_within_share;
use tallymesh_cluster::services::queries::{Queries, QueryInfo, QueryKind};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::query::answer::Answer;
use tallymesh_protocol::query::request::MetricQuery;
use tallymesh_protocol::tenant::Tenant;
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;
use tokio_util::task::TaskTracker;

use super::topic::{InputVersion, Key, Subject, Topic};
use crate::limits::{LIVE_EVALUATIONS_MAX, LIVE_INLINE_ROWS_MAX, RETRY_AFTER_MS};
use crate::node::life::Life;
use crate::node::metrics::Counter;
use crate::query::cancelled;
use watcher::Watcher;

/// The source of answers. Tests provide their own.
pub trait Source: Clone + Send + Sync + 'static {
    /// Changes whenever events were written or a shard became unavailable. If read before an
    /// evaluation, the answer is at least that recent.
    fn changes(&self) -> u64;
    /// Wall clock, UTC milliseconds.
    fn now_ms(&self) -> i64;
    fn monotonic(&self) -> Duration;
    fn evaluate(
        &self,
        topic: &Topic,
        now_ms: i64,
    ) -> impl Future<Output = Result<Answer, Problem>> + Send;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LiveLimits {
    /// Shortest interval between two evaluations of a query.
    pub interval: Duration,
    /// Maximum number of streams and sockets.
    pub watchers_max: usize,
    /// Maximum number of distinct queries.
    pub topics_max: usize,
    /// Memory for all answers.
    pub memory_bytes_max: usize,
}

/// Counters of the hub.
#[derive(Default)]
pub struct HubFigures {
    pub evaluations: Counter,
    pub snapshots: Counter,
    pub deltas: Counter,
    /// Deltas that combined several versions, because the watcher had not read them in time.
    pub conflated: Counter,
}

pub struct LiveHub {
    limits: LiveLimits,
    process: u64,
    numbers: AtomicU64,
    places: Arc<Semaphore>,
    topics: Mutex<HashMap<Key, Arc<Topic>>>,
    /// The list of running queries, where live queries can be cancelled.
    queries: Queries,
    /// Notified when a topic is added.
    wake: Notify,
    evaluating: Semaphore,
    sessions: TaskTracker,
    pub figures: HubFigures,
}

/// Marks a topic as being evaluated. If the evaluation is aborted, a new one may start.
struct Evaluating {
    topic: Arc<Topic>,
    is_over: bool,
}

impl Drop for Evaluating {
    fn drop(&mut self) {
        if !self.is_over {
            self.topic.abort_evaluation();
        }
    }
}

impl LiveHub {
    /// Creates a hub. `process` must be different for every run of the node.
    pub fn new(limits: LiveLimits, process: u64, queries: Queries) -> Self {
        Self {
            places: Arc::new(Semaphore::new(limits.watchers_max.min(Semaphore::MAX_PERMITS))),
            limits,
            process,
            // 0 means that a watcher has no version.
            numbers: AtomicU64::new(1),
            topics: Mutex::default(),
            queries,
            wake: Notify::new(),
            evaluating: Semaphore::new(LIVE_EVALUATIONS_MAX),
            sessions: TaskTracker::new(),
            figures: HubFigures::default(),
        }
    }

    pub fn process(&self) -> u64 {
        self.process
    }

    /// Tracks WebSocket sessions, which the HTTP server stops tracking after the upgrade. Shutdown
    /// waits for them.
    pub fn sessions(&self) -> &TaskTracker {
        &self.sessions
    }

    pub fn watchers(&self) -> usize {
        self.limits.watchers_max.min(Semaphore::MAX_PERMITS) - self.places.available_permits()
    }

    pub fn topics(&self) -> usize {
        self.topics.lock().len()
    }

    /// The queries that are being watched, with their tenant and text. Does not include ready-made
    /// ones.
    pub fn watched(&self) -> Vec<((Tenant, String), MetricQuery)> {
        let topics = self.topics.lock();
        let watched =
            topics.values().filter(|topic| topic.ready_made.is_none() && topic.is_watched());
        watched
            .map(|topic| ((topic.key.0.clone(), topic.key.1.clone()), topic.query.clone()))
            .collect()
    }

    /// Memory that all answers take, in bytes.
    pub fn bytes(&self) -> usize {
        let topics: Vec<Arc<Topic>> = self.topics.lock().values().cloned().collect();
        topics.iter().map(|topic| topic.bytes()).sum()
    }

    /// Admits a stream or socket.
    ///
    /// # Errors
    /// 429 if there are too many.
    pub fn watcher(self: &Arc<Self>) -> Result<Watcher, Problem> {
        match self.places.clone().try_acquire_owned() {
            Ok(place) => Ok(Watcher::new(self.clone(), place)),
            Err(_) => Err(full(
                format!("{} clients watch already", self.limits.watchers_max),
                self.limits.watchers_max,
            )),
        }
    }

    /// Subscribes a watcher to a query, under a name that the watcher chooses.
    ///
    /// # Errors
    /// 429 if there are too many distinct queries.
    pub fn watch(
        &self,
        watcher: &mut Watcher,
        name: String,
        tenant: Tenant,
        subject: impl Into<Subject>,
    ) -> Result<(), Problem> {
        let subject = subject.into();
        let key = (tenant, subject.query_text(), subject.viewer.is_some());
        let mut topics = self.topics.lock();
        let topic = match topics.get(&key) {
            Some(topic) => topic.clone(),
            None if topics.len() >= self.limits.topics_max => {
                let limit = self.limits.topics_max;
                return Err(full(format!("{limit} different queries are watched already"), limit));
            }
            None if !self.has_room_for(&topics, &key.0, subject.viewer.as_deref()) => {
                let detail =
                    "keys like this one watch their share of the node's live queries already";
                return Err(full(detail.to_owned(), self.limits.topics_max));
            }
            None => {
                let question = Arc::new(key.1.clone());
                let listed = self.queries.begin(QueryInfo {
                    tenant: key.0.clone(),
                    client: None,
                    kind: QueryKind::Live,
                    question,
                });
                let topic = Arc::new(Topic::new(key.clone(), subject, listed));
                topics.insert(key, topic.clone());
                topic
            }
        };
        // Do this while holding the lock, so that the topic is not removed before it has a watcher.
        watcher.add(name, self.number(), topic);
        drop(topics);
        self.wake.notify_one();
        Ok(())
    }

    /// Whether a new topic is within the share of its tenant. Its restricted keys have a share of
    /// their own, because they are often public, and each viewer a share of that. Operators may use
    /// all.
    fn has_room_for(
        &self,
        topics: &HashMap<Key, Arc<Topic>>,
        tenant: &Tenant,
        viewer: Option<&str>,
    ) -> bool {
        let alike = topics
            .values()
            .filter(|topic| topic.key.0 == *tenant && topic.key.2 == viewer.is_some());
        let (held, free) = (alike.clone().count(), self.limits.topics_max - topics.len());
        if viewer.is_none() {
            return *tenant == Tenant::default() || is_within_share(held, free);
        }
        let room = (0..free).take_while(|more| is_within_share(held + more, free - more)).count();
        is_within_share(alike.filter(|topic| topic.viewer.as_deref() == viewer).count(), room)
    }

    fn number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }

    /// Evaluates topics when they are due, until the node shuts down.
    pub async fn run<S: Source>(self: Arc<Self>, source: S, life: Life) {
        let mut ticks = tokio::time::interval(self.limits.interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut running = JoinSet::new();
        loop {
            let is_idle = self.topics.lock().is_empty();
            let due = tokio::select! {
                () = life.drained() => break,
                _ = ticks.tick(), if !is_idle => self.due(&source, Topic::begin),
                // Evaluates new topics at once. All others keep to the interval.
                () = self.wake.notified() => self.due(
                    &source, |topic, moment, now| topic.is_new() && topic.begin(moment, now)
                ),
            };
            // Results have been published, and panics logged.
            while running.try_join_next().is_some() {}
            for topic in due {
                running.spawn(
                    self.clone().evaluate(source.clone(), Evaluating { topic, is_over: false }),
                );
            }
        }
        running.shutdown().await;
    }

    fn due<S: Source>(
        &self,
        source: &S,
        begin: impl Fn(&Topic, InputVersion, Duration) -> bool,
    ) -> Vec<Arc<Topic>> {
        let (moment, now) =
            (InputVersion::new(source.changes(), source.now_ms()), source.monotonic());
        let mut topics = self.topics.lock();
        for topic in topics.values().filter(|topic| topic.listed.is_cancelled()) {
            // Notify the topic's watchers. Anybody who watches the query later starts a new topic.
            topic.publish(Err(cancelled()), self.number(), moment, now, 0);
        }
        topics.retain(|_, topic| !topic.is_over(now) && !topic.listed.is_cancelled());
        topics.values().filter(|topic| begin(topic, moment, now)).cloned().collect()
    }

    async fn evaluate<S: Source>(self: Arc<Self>, source: S, mut evaluating: Evaluating) {
        // The semaphore is never closed.
        let _place = self.evaluating.acquire().await;
        let now_ms = source.now_ms();
        let moment = InputVersion::new(source.changes(), now_ms);
        self.figures.evaluations.add(1);
        let outcome = source.evaluate(&evaluating.topic, now_ms).await;
        let is_large =
            outcome.as_ref().is_ok_and(|answer| answer.data.len() > LIVE_INLINE_ROWS_MAX);
        let now = source.monotonic();
        let hub = self.clone();
        let publish = move || {
            evaluating.is_over = true;
            let topic = &evaluating.topic;
            let others = hub.bytes().saturating_sub(topic.bytes());
            topic.publish(
                outcome,
                hub.number(),
                moment,
                now,
                hub.limits.memory_bytes_max.saturating_sub(others),
            );
        };
        if is_large {
            // Can only fail through a panic, which has been logged.
            let _ = tokio::task::spawn_blocking(publish).await;
        } else {
            publish();
        }
    }
}

fn full(detail: String, limit: usize) -> Problem {
    Problem::new(ErrorCode::Overloaded, detail).limit(limit as u64).retry_after_ms(RETRY_AFTER_MS)
}

#[cfg(test)]
mod tests;
pub(super) mod watcher;
