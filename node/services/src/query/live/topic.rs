//! A topic: one distinct query with its schedule, its last answer and its watchers.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tallymesh_cluster::services::queries::Query;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::query::answer::Answer;
use tallymesh_protocol::query::request::MetricQuery;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::MINUTE_MS;
use tokio::sync::Notify;

use super::versioned_answer::VersionedAnswer;
use crate::limits::{
    LIVE_PAUSE_FACTOR, LIVE_RETRY_PAUSE, LIVE_SPACING_MAX, LIVE_SPACING_PER_WATCHER,
    LIVE_TOPIC_GRACE,
};
use crate::request::caller::Caller;

/// Identifies the input of an evaluation. While it is unchanged, the answer would be unchanged too.
/// Steps and relative ranges only move in whole minutes, the finest grain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InputVersion {
    pub changes: u64,
    pub minute: i64,
}

impl InputVersion {
    pub fn new(changes: u64, now_ms: i64) -> Self {
        Self { changes, minute: now_ms.div_euclid(MINUTE_MS) }
    }
}

/// Decides when to evaluate a topic. Does no I/O.
#[derive(Debug, Default)]
pub struct Schedule {
    seen: Option<InputVersion>,
    /// Start of the last evaluation.
    begun: Option<Duration>,
    is_running: bool,
    rests_until: Duration,
    retry_at: Option<Duration>,
    unwatched_since: Option<Duration>,
}

impl Schedule {
    /// Returns whether to start an evaluation at the monotonic time `now`, and if so marks it as
    /// running. With more watchers the interval is longer, because each change has to be sent to
    /// all of them.
    pub fn begin(&mut self, moment: InputVersion, now: Duration, watchers: usize) -> bool {
        let spacing = LIVE_SPACING_PER_WATCHER
            .saturating_mul(u32::try_from(watchers).unwrap_or(u32::MAX))
            .min(LIVE_SPACING_MAX);
        let is_time = self.begun.is_none_or(|begun| now >= (begun + spacing).max(self.rests_until))
            && self.retry_at.is_none_or(|at| at <= now);
        let is_due = !self.is_running && self.seen != Some(moment) && is_time;
        if is_due {
            (self.is_running, self.begun) = (true, Some(now));
        }
        is_due
    }

    /// Records that an evaluation has ended, and schedules the pause or retry after it. `moment` is
    /// the input version from before the evaluation started.
    pub fn end(&mut self, moment: InputVersion, may_help_to_retry: bool, now: Duration) {
        self.is_running = false;
        self.rests_until = now
            + self.begun.map_or(Duration::ZERO, |begun| now.saturating_sub(begun))
                * LIVE_PAUSE_FACTOR;
        self.seen = (!may_help_to_retry).then_some(moment);
        self.retry_at = may_help_to_retry.then_some(now + LIVE_RETRY_PAUSE);
    }

    pub fn abort_evaluation(&mut self) {
        self.is_running = false;
    }

    fn is_new(&self) -> bool {
        self.seen.is_none() && self.retry_at.is_none() && !self.is_running
    }

    /// Whether the topic has been without watchers for long enough to be removed.
    fn is_over(&mut self, is_watched: bool, now: Duration) -> bool {
        if is_watched {
            self.unwatched_since = None;
            return false;
        }
        let since = *self.unwatched_since.get_or_insert(now);
        !self.is_running && now.saturating_sub(since) >= LIVE_TOPIC_GRACE
    }
}

/// Why there is no newer answer. It has a number, so that each watcher is informed only once.
struct Failure {
    number: u64,
    problem: Problem,
    body: Bytes,
}

#[derive(Default)]
struct State {
    schedule: Schedule,
    known: Option<VersionedAnswer>,
    failure: Option<Failure>,
    watchers: HashMap<u64, Arc<Notify>>,
}

/// The subject of a topic: a metric query, or a ready-made one that is based on it.
#[derive(Clone, Debug)]
pub struct Subject {
    pub ready_made: Option<&'static str>,
    pub query: MetricQuery,
    /// Who asks, if the key is restricted: see [`Caller::viewer`]. Error messages then only mention
    /// names that are in the query.
    pub viewer: Option<String>,
}

impl From<MetricQuery> for Subject {
    fn from(query: MetricQuery) -> Self {
        Self { ready_made: None, query, viewer: None }
    }
}

impl Subject {
    /// Returns a text that identifies the subject: equal subjects have the same text.
    pub fn query_text(&self) -> String {
        match self.ready_made {
            None => self.query.query_text(),
            Some(name) => format!("{name}?{}", self.query.query_text()),
        }
    }
}

/// Tenant, text of the query, and whether it is for restricted keys.
pub type Key = (Tenant, String, bool);

pub struct Topic {
    pub key: Key,
    /// The node itself, on behalf of the topic's tenant.
    pub caller: Caller,
    pub query: MetricQuery,
    /// Name of the ready-made query, if it is one.
    pub ready_made: Option<&'static str>,
    /// The restricted caller who asked first, and against whose share the topic counts.
    pub viewer: Option<String>,
    /// The entry in the list of running queries.
    pub listed: Query,
    state: Mutex<State>,
}

/// How far a watcher has read a topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// Version of the answer that the watcher has; 0 for none.
    pub version: u64,
    /// Number of the last failure that the watcher was informed of; 0 for none.
    pub failure: u64,
    /// Whether the watcher has received anything on this connection. After a reconnect, a watcher
    /// always gets the current state.
    pub greeted: bool,
}

/// The next message for a watcher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Update {
    Snapshot(Bytes),
    Delta { body: Bytes, was_missed: bool },
    Problem(Bytes),
}

impl Topic {
    pub fn new(key: Key, subject: Subject, listed: Query) -> Self {
        let Subject { ready_made, query, viewer } = subject;
        Self {
            caller: Caller::node(key.0.clone()),
            key,
            query,
            ready_made,
            viewer,
            listed,
            state: Mutex::default(),
        }
    }

    pub fn join(&self, watcher: u64, notify: Arc<Notify>) {
        self.state.lock().watchers.insert(watcher, notify);
    }

    pub fn leave(&self, watcher: u64) {
        self.state.lock().watchers.remove(&watcher);
    }

    pub fn is_watched(&self) -> bool {
        !self.state.lock().watchers.is_empty()
    }

    pub fn is_new(&self) -> bool {
        self.state.lock().schedule.is_new()
    }

    pub fn begin(&self, moment: InputVersion, now: Duration) -> bool {
        let mut state = self.state.lock();
        let watchers = state.watchers.len();
        state.schedule.begin(moment, now, watchers)
    }

    pub fn abort_evaluation(&self) {
        self.state.lock().schedule.abort_evaluation();
    }

    pub fn is_over(&self, now: Duration) -> bool {
        let mut state = self.state.lock();
        let is_watched = !state.watchers.is_empty();
        state.schedule.is_over(is_watched, now)
    }

    /// Memory that the answer takes, in bytes.
    pub fn bytes(&self) -> usize {
        self.state.lock().known.as_ref().map_or(0, VersionedAnswer::bytes)
    }

    /// Publishes the result of an evaluation, and wakes the watchers if it is new. `room` is the
    /// memory that the answer may take, in bytes. `number` must be greater than any before.
    pub fn publish(
        &self,
        outcome: Result<Answer, Problem>,
        number: u64,
        moment: InputVersion,
        now: Duration,
        room: usize,
    ) {
        let mut state = self.state.lock();
        let may_help_to_retry = outcome.as_ref().is_err_and(|problem| problem.code.is_retryable());
        state.schedule.end(moment, may_help_to_retry, now);
        let is_news = match outcome.and_then(|answer| state.learn(answer, number, room)) {
            Ok(is_news) => state.failure.take().is_some() || is_news,
            Err(problem) => state.fail(problem, number),
        };
        if is_news {
            state.watchers.values().for_each(|notify| notify.notify_one());
        }
    }

    /// Returns the next message for a watcher at `position`, and advances the position.
    pub fn update_since(&self, position: &mut Position) -> Option<Update> {
        self.state.lock().update_since(position)
    }
}

impl State {
    fn learn(&mut self, answer: Answer, number: u64, room: usize) -> Result<bool, Problem> {
        let encoded = match &mut self.known {
            Some(known) => known.take(answer, number),
            slot => {
                VersionedAnswer::new(answer, number).map(|known| *slot = Some(known)).map(|()| true)
            }
        };
        let is_news = encoded.map_err(|e| {
            Problem::new(ErrorCode::Internal, format!("the answer cannot be encoded: {e}"))
        })?;
        if self.known.as_ref().is_some_and(|known| known.bytes() > room) {
            self.known = None;
            let detail =
                "live queries have reached the memory limit of this node; ask for fewer rows";
            return Err(Problem::new(ErrorCode::Overloaded, detail).limit(room as u64));
        }
        Ok(is_news)
    }

    /// Records a failure. Returns whether it differs from the last one.
    fn fail(&mut self, problem: Problem, number: u64) -> bool {
        if self.failure.as_ref().is_some_and(|last| last.problem.code == problem.code) {
            return false;
        }
        let json = serde_json::to_string(&problem).unwrap_or_else(|_| "null".to_owned());
        self.failure =
            Some(Failure { number, problem, body: format!("\"problem\":{json}}}").into() });
        true
    }

    fn update_since(&mut self, position: &mut Position) -> Option<Update> {
        if let Some(failure) = &self.failure {
            if position.failure == failure.number {
                return None;
            }
            position.failure = failure.number;
            return Some(Update::Problem(failure.body.clone()));
        }
        let known = self.known.as_mut()?;
        let is_current =
            position.greeted && position.failure == 0 && position.version == known.version();
        if is_current {
            return None;
        }
        let was_missed = position.greeted && known.was_missed(position.version);
        let news = match known.since(position.version) {
            Some(body) => Update::Delta { body, was_missed },
            None => Update::Snapshot(known.snapshot()),
        };
        *position = Position { version: known.version(), failure: 0, greeted: true };
        Some(news)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn evaluates_after_changes_and_at_each_minute_but_never_concurrently() {
        let mut schedule = Schedule::default();
        let moment = |changes, now_ms| InputVersion::new(changes, now_ms);
        assert!(schedule.is_new() && schedule.begin(moment(1, 59_999), SECOND, 0));
        assert!(!schedule.begin(moment(2, 59_999), SECOND, 0), "it runs");
        schedule.end(moment(1, 59_999), false, SECOND);
        assert!(!schedule.begin(moment(1, 59_000), SECOND, 0), "nothing is new");
        assert!(schedule.begin(moment(1, 60_000), SECOND, 0), "a minute began");
        schedule.end(moment(1, 60_000), false, SECOND);
        assert!(schedule.begin(moment(2, 60_000), SECOND, 0), "something was written");
    }

    #[test]
    fn transient_failures_are_retried_after_a_pause() {
        let mut schedule = Schedule::default();
        let moment = InputVersion::new(1, 0);
        assert!(schedule.begin(moment, SECOND, 1));
        schedule.end(moment, true, SECOND);
        assert!(!schedule.begin(moment, SECOND + LIVE_RETRY_PAUSE / 2, 1));
        assert!(schedule.begin(moment, SECOND + LIVE_RETRY_PAUSE, 1));
    }

    #[test]
    fn spacing_grows_with_watchers_up_to_a_limit() {
        for (watchers, spacing) in [
            (0, Duration::ZERO),
            (1, LIVE_SPACING_PER_WATCHER),
            (100, LIVE_SPACING_PER_WATCHER * 100),
            (1_000_000, LIVE_SPACING_MAX),
        ] {
            let mut schedule = Schedule::default();
            let moment = |changes| InputVersion::new(changes, 0);
            assert!(schedule.begin(moment(1), SECOND, watchers), "the first one waits for nothing");
            schedule.end(moment(1), false, SECOND);
            if !spacing.is_zero() {
                assert!(
                    !schedule.begin(
                        moment(2),
                        SECOND + spacing - Duration::from_nanos(1),
                        watchers
                    ),
                    "{watchers}"
                );
            }
            assert!(schedule.begin(moment(2), SECOND + spacing, watchers), "{watchers}");
        }
        assert!(LIVE_SPACING_MAX < SECOND, "within a second of the event");
    }

    #[test]
    fn an_unwatched_query_is_removed_after_a_while() {
        let mut schedule = Schedule::default();
        assert!(!schedule.is_over(true, SECOND) && !schedule.is_over(false, 2 * SECOND));
        assert!(!schedule.is_over(false, LIVE_TOPIC_GRACE + SECOND));
        assert!(!schedule.is_over(true, LIVE_TOPIC_GRACE + 2 * SECOND), "somebody came again");
        assert!(!schedule.is_over(false, LIVE_TOPIC_GRACE + 3 * SECOND));
        assert!(schedule.is_over(false, 2 * LIVE_TOPIC_GRACE + 3 * SECOND));
    }
}
