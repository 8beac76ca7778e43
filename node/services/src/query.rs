//! The query service, which answers `/v1/query`, `/v1/events`, PromQL, live queries, ready-made
//! queries and alerts. It is independent of HTTP: it gets a [`Caller`] and a [`MetricQuery`].
//!
//! A query first passes the client's limits and is planned ([`QueryService::prepare`]). If the
//! client allows it, a cached answer is returned (`cache`). Otherwise the query becomes an actor
//! (`actors/cluster/src/services/queries.rs`) that waits for its turn (`gate`), asks all shards
//! and merges their answers (`run`).
//!
//! [`promql`] and [`live`] queries are built on it. [`sql`] is answered by a process of its own,
//! and [`named`] queries are SQL.

mod cache;
mod coverage;
mod events;
mod expired_days;
mod gate;
mod journeys;
pub mod live;
pub mod named;
pub mod promql;
mod property_names;
mod run;
mod sampled;
pub mod sql;
mod write_token;

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use tallymesh_actors::{Agreed, ShardRouter};
pub use tallymesh_cluster::services::queries::Ended;
use tallymesh_cluster::services::queries::{Query, QueryInfo, QueryKind};
use tallymesh_protocol::definition::DEFAULT_URL;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::query::answer::Answer;
use tallymesh_protocol::query::prepared::{NoEvents, PreparedQuery};
use tallymesh_protocol::query::request::MetricQuery;
use tallymesh_protocol::retention::Retention;
use tallymesh_storage::clock::Clock;
use tallymesh_storage::shard::MetricMark;

pub use self::cache::AnswerCache;
use self::cache::CacheKey;
use self::coverage::CoverageCache;
pub use self::gate::Gate;
use self::property_names::has_short_name;
pub use self::run::{CellsQuery, Run};
use crate::config::Config;
use crate::limits::RETRY_AFTER_MS;
use crate::node::ids::IdGenerator;
use crate::node::metrics::Metrics;
use crate::replay;
use crate::request::caller::quota::{Gates, TenantQueryPermit};
use crate::request::caller::{Caller, Scope};
use crate::request::clients::ClientPermit;

/// Shards are given the query's timeout. If they exceed it, the query is aborted after this grace
/// period.
const OVERTIME: Duration = Duration::from_millis(500);
/// Cache kind of an answer to a single query. Composite answers have kinds of their own.
const SINGLE: &str = "query";

/// The query service of a node. Cheap to clone.
#[derive(Clone)]
pub struct QueryService {
    shared: Arc<Shared>,
}

struct Shared {
    router: ShardRouter,
    clock: Arc<dyn Clock>,
    gates: Gates,
    metrics: Arc<Metrics>,
    gate: Gate,
    cache: AnswerCache,
    coverage: CoverageCache,
    journeys: journeys::JourneyState,
    timeout: Duration,
    /// The result of [`Config::local_url`].
    url: Option<String>,
}

impl QueryService {
    pub fn new(
        config: &Config,
        clock: Arc<dyn Clock>,
        router: ShardRouter,
        gates: Gates,
        metrics: Arc<Metrics>,
        ids: Arc<IdGenerator>,
    ) -> Self {
        let shared = Shared {
            gate: Gate::new(config.query.concurrency, config.query.waiters_max),
            cache: AnswerCache::new(&config.cache, clock.clone(), ids),
            coverage: CoverageCache::default(),
            journeys: journeys::JourneyState::new(config.query.login_reach.duration()),
            timeout: config.query.timeout.duration(),
            url: config.local_url(),
            router,
            clock,
            gates,
            metrics,
        };
        Self { shared: Arc::new(shared) }
    }

    /// Wall clock, UTC milliseconds.
    pub fn now_ms(&self) -> i64 {
        self.shared.clock.wall_ms()
    }

    /// Timeout for queries that do not set one.
    pub fn timeout(&self) -> Duration {
        self.shared.timeout
    }

    pub(crate) fn router(&self) -> &ShardRouter {
        &self.shared.router
    }

    /// The agreed settings and metric definitions of the cluster.
    pub fn agreed(&self) -> Arc<Agreed> {
        self.shared.router.agreed()
    }

    pub fn cache(&self) -> &AnswerCache {
        &self.shared.cache
    }

    /// Acquires a slot from the client's limit of concurrent queries, and one from its tenant's.
    ///
    /// # Errors
    /// 403 for callers that may not query, 429 with the limit that was reached.
    pub fn admit(
        &self,
        caller: &Caller,
    ) -> Result<(ClientPermit, Option<TenantQueryPermit>), Problem> {
        caller.may(Scope::Query)?;
        self.admit_client(caller)
    }

    /// Like [`Self::admit`], but only checks the client's and the tenant's limits, for callers that
    /// were authorized in another way.
    ///
    /// # Errors
    /// 429 with the limit that was reached.
    pub fn admit_client(
        &self,
        caller: &Caller,
    ) -> Result<(ClientPermit, Option<TenantQueryPermit>), Problem> {
        let Gates { clients, quotas } = &self.shared.gates;
        Ok((clients.admit_query(&caller.client)?, quotas.admit_query(&caller.tenant)?))
    }

    /// Plans and runs a metric query. Returns the plan and the answer.
    ///
    /// # Errors
    /// Any problem that `PreparedQuery` finds; 429 if the node is busy; 504 on timeout; 409 if the
    /// query was cancelled.
    pub async fn run(
        &self,
        caller: &Caller,
        query: MetricQuery,
    ) -> Result<(Arc<PreparedQuery>, Answer), Problem> {
        self.run_at(caller, query, self.now_ms()).await
    }

    /// Like [`Self::run`], at a given time: related queries must resolve relative ranges alike.
    ///
    /// # Errors
    /// As [`Self::run`].
    pub async fn run_at(
        &self,
        caller: &Caller,
        query: MetricQuery,
        now_ms: i64,
    ) -> Result<(Arc<PreparedQuery>, Answer), Problem> {
        let _own_place = self.admit(caller)?;
        let started = self.shared.clock.monotonic();
        // Read the settings before planning, so that an answer is never cached under settings newer
        // than those it was planned with.
        let agreed = self.agreed();
        let prepared = self.prepare(caller, query, now_ms)?;
        let timeout = self.timeout_of(&prepared);
        let answered = if self.may_be_cached(&prepared) {
            // Other clients may join this evaluation with longer timeouts.
            let evaluate =
                Box::pin(self.evaluate(caller, prepared.clone(), timeout.max(self.timeout())));
            self.cached(caller, SINGLE, &prepared, &agreed, now_ms, evaluate).await
        } else {
            Box::pin(self.evaluate(caller, prepared.clone(), timeout)).await
        };
        // The evaluation may have been started by another client that is allowed to see more names.
        let mut answer = answered.map_err(|problem| caller.redact(problem))?;
        self.record_latency(started, &mut answer);
        Ok((prepared, answer))
    }

    /// Answers a query that is composed of several others, and caches the answer as a whole, so
    /// that its parts are always of the same age. `query` has the time range and says whether
    /// caching is allowed. `evaluate` must not use the cache itself. `kind` names the composition.
    ///
    /// # Errors
    /// As [`Self::run`].
    pub async fn run_cached_composite(
        &self,
        caller: &Caller,
        kind: &'static str,
        query: MetricQuery,
        now_ms: i64,
        evaluate: impl Future<Output = Result<Answer, Problem>>,
    ) -> Result<Answer, Problem> {
        let started = self.shared.clock.monotonic();
        // Read the settings before planning, so that an answer is never cached under settings newer
        // than those it was planned with.
        let agreed = self.agreed();
        let prepared = self.prepare(caller, query, now_ms)?;
        if !self.may_be_cached(&prepared) {
            return evaluate.await;
        }
        // This only checks the limits. The component queries count against them when they run.
        drop(self.admit(caller)?);
        let answered = self.cached(caller, kind, &prepared, &agreed, now_ms, evaluate).await;
        let mut answer = answered.map_err(|problem| caller.redact(problem))?;
        answer.receipt.took_ms =
            self.shared.clock.monotonic().saturating_sub(started).as_millis() as u64;
        Ok(answer)
    }

    /// Evaluates a live query again for all its watchers. `query` is its entry in the list of
    /// running queries.
    ///
    /// # Errors
    /// As [`Self::run`].
    pub async fn run_live(
        &self,
        query: &Query,
        asked: &MetricQuery,
        caller: &Caller,
        now_ms: i64,
    ) -> Result<Answer, Problem> {
        self.shared.router.await_current_metadata().await;
        let prepared = self.prepare(caller, asked.clone(), now_ms)?;
        let timeout = self.timeout_of(&prepared);
        self.run_as(query, caller, timeout, |run| async move { run.answer(&prepared).await }).await
    }

    /// Plans a query.
    ///
    /// # Errors
    /// Any problem of the query that can be found without asking the shards.
    pub fn prepare(
        &self,
        caller: &Caller,
        query: MetricQuery,
        now_ms: i64,
    ) -> Result<Arc<PreparedQuery>, Problem> {
        if let Some(token) = &query.token {
            write_token::check_origin(&self.shared.router, token)?;
        }
        let (agreed, query) = (self.agreed(), caller.narrowed(query)?);
        let definitions = agreed.definitions_of(&caller.tenant);
        // Raw events reveal who the users are, so a key that is restricted to part of the data only
        // gets results from metrics. Dashboards are exempt, because their author has chosen what
        // they show.
        let may_read_events = !caller.is_narrowed() || caller.shows_dashboards();
        let kept = match &query.formula {
            None => agreed.retention_of(&caller.tenant, &query.metric),
            Some(formula) => agreed.retention_of_each(
                formula.operands.iter().map(|operand| (&caller.tenant, operand.metric.as_str())),
            ),
        };
        // People are counted from journey rows, which need no raw events.
        let has_rows = query.counts_people() && agreed.settings().journeys.is_some();
        let has_events = agreed.settings().keeps_raw() || has_rows;
        let retention = Retention { events: has_events && may_read_events, ..kept };
        let is_being_replayed =
            |metric: &str| replay::order::is_incomplete(agreed.state(), &caller.tenant, metric);
        let prepared = PreparedQuery::with_replays(
            query,
            caller.tenant.as_str(),
            definitions,
            retention,
            if may_read_events { NoEvents::NotStored } else { NoEvents::Restricted },
            now_ms,
            &is_being_replayed,
        );
        prepared.map(Arc::new).map_err(|problem| caller.redact(self.at_this_node(problem)))
    }

    /// Replaces the default address in suggested shell commands by that of this node.
    pub fn at_this_node(&self, mut problem: Problem) -> Problem {
        if let Some(url) = &self.shared.url {
            problem.detail = problem.detail.replace(DEFAULT_URL, url);
        }
        problem
    }

    /// Runs work that asks the shards once or several times, as one query: it takes one slot,
    /// appears as one entry in the list of running queries, and has one timeout. The caller has to
    /// check the client's limits ([`Self::admit`]). Dropping the future cancels the query,
    /// including the scans in the shards.
    ///
    /// # Errors
    /// Those of `work`, and as [`Self::run`].
    pub async fn start<T, E, F>(
        &self,
        caller: &Caller,
        (kind, question): (QueryKind, Arc<dyn Display + Send + Sync>),
        timeout: Duration,
        work: impl FnOnce(Run) -> F + Send + 'static,
    ) -> Result<T, E>
    where
        T: Send + 'static,
        E: From<Problem> + Send + 'static,
        F: Future<Output = Result<T, E>> + Send + 'static,
    {
        let about = QueryInfo {
            tenant: caller.tenant.clone(),
            client: caller.client.address(),
            kind,
            question,
        };
        let query = self.shared.router.queries().begin(about);
        self.run_as(&query, caller, timeout, work).await
    }

    async fn run_as<T, E, F>(
        &self,
        query: &Query,
        caller: &Caller,
        timeout: Duration,
        work: impl FnOnce(Run) -> F + Send + 'static,
    ) -> Result<T, E>
    where
        T: Send + 'static,
        E: From<Problem> + Send + 'static,
        F: Future<Output = Result<T, E>> + Send + 'static,
    {
        let ticket = self.shared.gate.enter(&caller.tenant)?;
        let run = Run::new(self.clone(), caller.clone(), timeout, query.progress().clone());
        // Boxed, like the futures above: queries nest, and together they could overflow a worker's
        // stack.
        let working = Box::pin(async move {
            let _place = ticket.wait(timeout).await?;
            let until_the_end = run.left() + OVERTIME;
            tokio::time::timeout(until_the_end, work(run))
                .await
                .unwrap_or_else(|_| Err(late().into()))
        });
        match query.run(working).await {
            Ok(outcome) => outcome,
            Err(ended) => Err(self.problem(ended).into()),
        }
    }

    /// Explains why a query ended without an answer.
    pub fn problem(&self, ended: Ended) -> Problem {
        match ended {
            Ended::Cancelled => cancelled(),
            Ended::Failed => {
                self.shared.metrics.panics.add(1);
                Problem::new(
                    ErrorCode::Internal,
                    "this is a bug; the request id finds it in the node's log",
                )
            }
            Ended::Closed => Problem::new(ErrorCode::ShuttingDown, ended.to_string())
                .retry_after_ms(RETRY_AFTER_MS),
        }
    }

    async fn evaluate(
        &self,
        caller: &Caller,
        prepared: Arc<PreparedQuery>,
        timeout: Duration,
    ) -> Result<Answer, Problem> {
        let question = (QueryKind::Metric, prepared.clone() as Arc<dyn Display + Send + Sync>);
        self.start(caller, question, timeout, |run| async move { run.answer(&prepared).await })
            .await
    }

    async fn cached(
        &self,
        caller: &Caller,
        kind: &'static str,
        prepared: &PreparedQuery,
        agreed: &Agreed,
        now_ms: i64,
        evaluate: impl Future<Output = Result<Answer, Problem>>,
    ) -> Result<Answer, Problem> {
        // Restricted keys are told less about the sampling behind a count of people, and nothing
        // about properties that a short name hides.
        let tells_less = |query: &MetricQuery| query.counts_people() || has_short_name(query);
        let is_apart = kind == SINGLE
            && caller.is_narrowed()
            && (tells_less(&prepared.query)
                || prepared.parts().iter().any(|it| tells_less(&it.query)));
        let kind_of_key = if is_apart { "restricted" } else { kind };
        let cache_key = CacheKey::new(caller.tenant.clone(), kind_of_key, prepared, agreed, now_ms);
        // A composite answer covers more metrics than `prepared` names.
        let metrics = match kind {
            SINGLE if prepared.parts().is_empty() => marks_of(prepared),
            SINGLE => prepared.parts().iter().flat_map(|part| marks_of(part)).collect(),
            _ => vec![MetricMark::every(caller.tenant.as_str())],
        };
        let answer = self.shared.cache.answer(
            cache_key,
            |ranges| self.shared.router.late_changes(ranges, &metrics),
            evaluate,
        );
        tokio::time::timeout(self.timeout_of(prepared) + OVERTIME, answer)
            .await
            .map_err(|_| late())?
    }

    /// Whether the answer may come from the cache. A query with a token must include a certain
    /// write, which only a fresh answer is sure to do. A node that is cut off may have missed
    /// deletions.
    fn may_be_cached(&self, prepared: &PreparedQuery) -> bool {
        let query = &prepared.query;
        query.may_be_cached && query.token.is_none() && self.shared.router.has_current_metadata()
    }

    fn timeout_of(&self, prepared: &PreparedQuery) -> Duration {
        prepared.query.timeout_ms.map_or(self.timeout(), Duration::from_millis)
    }

    /// Records the latency of an answered query, cached or not.
    fn record_latency(&self, started: Duration, answer: &mut Answer) {
        let now = self.shared.clock.monotonic();
        let took = now.saturating_sub(started);
        answer.receipt.took_ms = took.as_millis() as u64;
        self.shared.metrics.queried(now, took);
    }
}

/// Returns the metrics whose late events can change the answer. For counts of people this is every
/// metric, as any event may link a device to a user.
fn marks_of(prepared: &PreparedQuery) -> Vec<MetricMark> {
    let query = &prepared.current.shard_query;
    if prepared.query.counts_people() {
        vec![MetricMark::every(&query.tenant)]
    } else {
        MetricMark::all_of(query)
    }
}

fn late() -> Problem {
    Problem::new(
        ErrorCode::QueryTimeout,
        "the shards did not answer in time; ask for less, or set `timeout_ms`",
    )
}

pub fn cancelled() -> Problem {
    Problem::new(
        ErrorCode::QueryCancelled,
        "somebody cancelled this query; nothing is wrong with it",
    )
}
