//! Runs funnel queries, and has the code that they share with the other queries about people
//! (sessions, retention, paths and counts of people). These queries have the same limits as other
//! queries, and appear in the list of running queries.
//!
//! The rows of all people are gathered in this node's memory, so only [`CONCURRENCY`] such queries
//! run at once. The rest wait without taking a query slot, so the slots stay free for metric
//! queries. Clients that accept slightly older answers (`cache=on`) share cached answers.

mod by_person;
mod links;
mod merge_on_drop;
mod names;
mod people;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use moka::future::Cache;
use tallymesh_cluster::services::queries::QueryKind;
use tallymesh_journeys::{Blocks, Stop, ToJoin, person_of};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::query::journeys::{
    ExplainQuery, Explained, FunnelAnswer, FunnelQuery, GatheredRows, JourneyReceipt,
    PreparedFunnel, ShardRowsQuery, StoredAnswers, WantedLinks, Who, found_of, hashes_of, ids_of,
};
use tallymesh_protocol::query::request::{MetricQuery, Partial};
use tallymesh_protocol::tenant::Tenant;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use self::merge_on_drop::MergeOnDrop;
use super::{OVERTIME, QueryService, Run, late};
use crate::request::caller::Caller;

/// Maximum number of queries that may hold per-person rows in memory at once.
const CONCURRENCY: usize = 2;
/// Maximum age and maximum number of shared answers.
const SHARED_AGE_MAX: Duration = Duration::from_secs(10);
const SHARED_MAX: u64 = 200;
/// Maximum number of rounds for looking up all ids of a person: a device leads to a user, who leads
/// to other devices.
const ROUNDS_MAX: usize = 4;

/// An answer, and when it was computed, by the monotonic clock.
type Shared = Arc<(FunnelAnswer, Duration)>;

pub struct JourneyState {
    places: Arc<Semaphore>,
    shared: Cache<(Tenant, String), Shared>,
    blocks: Arc<Blocks>,
    /// The setting `query.login_reach`.
    login_reach: Duration,
}

impl JourneyState {
    pub fn new(login_reach: Duration) -> Self {
        let shared = Cache::builder().max_capacity(SHARED_MAX).time_to_live(SHARED_AGE_MAX).build();
        let places = Arc::new(Semaphore::new(CONCURRENCY));
        Self { places, shared, blocks: Arc::default(), login_reach }
    }
}

/// Stops the computation when nobody waits for it any more.
struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn timeout_of(service: &QueryService, number: &MetricQuery) -> Duration {
    number.timeout_ms.map_or(service.timeout(), Duration::from_millis)
}

impl QueryService {
    /// Runs a funnel query.
    ///
    /// # Errors
    /// Any problem with the query; 429 if the node is busy; 504 on timeout.
    pub async fn funnel(
        &self,
        caller: &Caller,
        query: FunnelQuery,
    ) -> Result<FunnelAnswer, Problem> {
        let _own_place = self.admit(caller)?;
        let started = self.shared.clock.monotonic();
        let query = query.narrowed(|number| caller.narrowed(number))?;
        let timeout = timeout_of(self, &query.number);
        let mut answer = if query.number.may_be_cached && !caller.is_narrowed() {
            let key = (caller.tenant.clone(), query.to_string());
            // Other clients may join this evaluation with longer timeouts.
            let longest = timeout.max(self.timeout());
            let work = async {
                Ok(Arc::new((
                    self.new_funnel(caller, query, longest).await?,
                    self.shared.clock.monotonic(),
                )))
            };
            let shared = tokio::time::timeout(
                timeout + OVERTIME,
                self.shared.journeys.shared.try_get_with(key, work),
            )
            .await;
            let shared = shared.map_err(|_| late())?;
            let (answer, made) = shared
                .map(Arc::unwrap_or_clone)
                .map_err(|problem: Arc<Problem>| Arc::unwrap_or_clone(problem))?;
            let age = (made < started).then(|| started.saturating_sub(made).as_millis() as u64);
            FunnelAnswer {
                receipt: JourneyReceipt { cache_age_ms: age, ..answer.receipt },
                ..answer
            }
        } else {
            self.new_funnel(caller, query, timeout).await?
        };
        answer.receipt.took_ms = self.took_since(started);
        Ok(answer)
    }

    async fn new_funnel(
        &self,
        caller: &Caller,
        query: FunnelQuery,
        timeout: Duration,
    ) -> Result<FunnelAnswer, Problem> {
        let prepared = query.prepare(
            caller.tenant.as_str(),
            self.agreed().definitions_of(&caller.tenant),
            self.now_ms(),
        )?;
        let (place, timeout) = self.place(timeout).await?;
        let query = Arc::new(query);
        let question = (
            QueryKind::Metric,
            Arc::new(format!("/v1/funnel?{query}")) as Arc<dyn Display + Send + Sync>,
        );
        self.start(caller, question, timeout, |run| async move {
            let (answer, typo) = run.funnel(query, prepared, place).await?;
            typo.map_or(Ok(answer), Err)
        })
        .await
    }

    /// Runs a query that explains the result of a funnel.
    ///
    /// # Errors
    /// As [`Self::funnel`].
    pub async fn explain_funnel(
        &self,
        caller: &Caller,
        query: ExplainQuery,
    ) -> Result<Explained, Problem> {
        let _own_place = self.admit(caller)?;
        let started = self.shared.clock.monotonic();
        let ExplainQuery { funnel, who } = query;
        let funnel = funnel.narrowed(|number| caller.narrowed(number))?;
        let prepared = funnel.prepare(
            caller.tenant.as_str(),
            self.agreed().definitions_of(&caller.tenant),
            self.now_ms(),
        )?;
        let (place, timeout) = self.place(timeout_of(self, &funnel.number)).await?;
        let query = Arc::new(ExplainQuery { funnel, who });
        let question = (QueryKind::Metric, query.clone() as Arc<dyn Display + Send + Sync>);
        let mut answer = self
            .start(caller, question, timeout, |run| async move {
                run.explain(query, prepared, place).await
            })
            .await?;
        answer.receipt.took_ms = self.took_since(started);
        Ok(answer)
    }

    /// Waits for permission to hold rows in memory. Also returns what remains of the timeout.
    async fn place(&self, timeout: Duration) -> Result<(OwnedSemaphorePermit, Duration), Problem> {
        let began = self.shared.clock.monotonic();
        let place =
            tokio::time::timeout(timeout, self.shared.journeys.places.clone().acquire_owned())
                .await;
        let place = place.ok().and_then(Result::ok).ok_or_else(late)?;
        let waited = self.shared.clock.monotonic().saturating_sub(began);
        Ok((place, timeout.saturating_sub(waited)))
    }

    fn took_since(&self, started: Duration) -> u64 {
        let now = self.shared.clock.monotonic();
        let took = now.saturating_sub(started);
        self.shared.metrics.queried(now, took);
        took.as_millis() as u64
    }
}

impl Run {
    /// Computes a funnel within a running query, for an alert rule. A property that is probably
    /// misspelt is returned beside the answer, because a rule must still fire if nobody converts.
    ///
    /// # Errors
    /// As [`QueryService::funnel`].
    pub async fn follow_steps(
        &self,
        query: FunnelQuery,
        now_ms: i64,
    ) -> Result<(FunnelAnswer, Option<Problem>), Problem> {
        let query = query.narrowed(|number| self.caller().narrowed(number))?;
        let tenant = &self.caller().tenant;
        let prepared = query.prepare(
            tenant.as_str(),
            self.service().agreed().definitions_of(tenant),
            now_ms,
        )?;
        let (place, _) = self.service().place(self.left()).await?;
        self.funnel(Arc::new(query), prepared, place).await
    }

    /// Gathers rows from all shards. Keep the returned `MergeOnDrop` until the query is answered,
    /// because dropping it starts a background merge.
    async fn gather(
        &self,
        asked: &ShardRowsQuery,
        partial: Partial,
    ) -> Result<(GatheredRows, Option<MergeOnDrop>), Problem> {
        let (gathered, later) = self.gather_range(asked, partial).await?;
        let mut gathered = self.with_owners(gathered, asked).await?;
        let read = asked.from_ms..asked.to_ms.saturating_add(1);
        gathered.all.found.is_cut |= self.service().agreed().losses().within([read]).is_some();
        Ok((gathered, later))
    }

    /// Like [`Self::gather`], without the links from beyond the time range.
    async fn gather_range(
        &self,
        asked: &ShardRowsQuery,
        partial: Partial,
    ) -> Result<(GatheredRows, Option<MergeOnDrop>), Problem> {
        let raw = async |asked: &ShardRowsQuery| {
            let (gathered, later) = self.gather_raw(asked, partial).await?;
            Ok((gathered, Some(later)))
        };
        let Some((mut gathered, border_ms)) = self.gather_stored(asked, partial).await? else {
            return raw(asked).await;
        };
        // If rows were lost, the raw events may still be there.
        if gathered.all.found.is_cut
            && let Ok(whole) = raw(asked).await
            && whole.0.is_complete(asked.from_ms)
        {
            return Ok(whole);
        }
        if asked.from_ms >= border_ms {
            return Ok((gathered, None));
        }
        let (older, later) = raw(&ShardRowsQuery { to_ms: border_ms - 1, ..asked.clone() }).await?;
        gathered.add_older(older, border_ms);
        Ok((gathered, later))
    }

    /// Gathers the rows that shards store, and returns the time from which they have them. `None`
    /// if they are of no use for the query.
    async fn gather_stored(
        &self,
        asked: &ShardRowsQuery,
        partial: Partial,
    ) -> Result<Option<(GatheredRows, i64)>, Problem> {
        let router = &self.service().shared.router;
        let answers = router.gather_stored_rows(asked, self.left(), partial).await;
        let combined = answers.map(StoredAnswers::combine);
        let Some(combined) = combined.filter(|rows| rows.from_ms <= asked.to_ms) else {
            return Ok(None);
        };
        let border_ms = combined.from_ms;
        let gathered = GatheredRows::of_stored(combined, partial)?;
        self.progress.asked.fetch_add(gathered.shards.asked, Ordering::Relaxed);
        self.progress.answered.fetch_add(gathered.shards.answered, Ordering::Relaxed);
        Ok(Some((gathered, border_ms)))
    }

    /// Like [`Self::gather`], from raw events.
    async fn gather_raw(
        &self,
        asked: &ShardRowsQuery,
        partial: Partial,
    ) -> Result<(GatheredRows, MergeOnDrop), Problem> {
        let router = &self.service().shared.router;
        let shards = u32::from(router.shards());
        self.progress.asked.fetch_add(shards, Ordering::Relaxed);
        let answers = router.gather_rows(asked, self.left(), partial).await;
        self.progress.answered.fetch_add(
            answers.iter().filter(|(_, found)| found.is_ok()).count() as u32,
            Ordering::Relaxed,
        );
        let (asked, blocks, bytes_max) = (
            asked.clone(),
            self.service().shared.journeys.blocks.clone(),
            router.local().row_cache().free_bytes() as usize,
        );
        let work = move || -> Result<(GatheredRows, MergeOnDrop), Problem> {
            let mut gathered = GatheredRows::new(shards, answers, partial)?;
            let to_join = gathered.all.stand_in(&blocks, &asked);
            // Blocks are only reusable if they cover all shards.
            let to_join =
                if gathered.shards.answered == shards { to_join } else { ToJoin::default() };
            Ok((gathered, MergeOnDrop { blocks, to_join, bytes_max }))
        };
        // Off the async threads, as there may be millions of rows.
        let gathered = tokio::task::spawn_blocking(work).await;
        gathered.map_err(|error| {
            Problem::new(ErrorCode::Internal, format!("merging rows was aborted: {error}"))
        })?
    }

    /// Runs a computation off the async threads, until the timeout or until nobody waits for it.
    async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce(Stop<'_>) -> Option<T> + Send + 'static,
    ) -> Result<T, Problem> {
        let is_over = Arc::new(AtomicBool::new(false));
        let _cancel = CancelOnDrop(is_over.clone());
        let clock = self.service().shared.clock.clone();
        let deadline = clock.monotonic() + self.left();
        let work =
            move || work(&|| is_over.load(Ordering::Relaxed) || clock.monotonic() >= deadline);
        let done = tokio::task::spawn_blocking(work).await;
        done.map_err(|error| {
            Problem::new(ErrorCode::Internal, format!("computing journeys was aborted: {error}"))
        })?
        .ok_or_else(late)
    }

    /// Computes a funnel. Also returns the error for a property that is probably misspelt.
    async fn funnel(
        &self,
        query: Arc<FunnelQuery>,
        prepared: PreparedFunnel,
        place: OwnedSemaphorePermit,
    ) -> Result<(FunnelAnswer, Option<Problem>), Problem> {
        let sampled = self.sampled(&prepared.asked).await;
        let asked = query.clone();
        let (mut gathered, _later) = self.gather(&prepared.asked, query.number.partial).await?;
        // It makes sense to exclude what has not happened yet, so only a likely typo is refused.
        let checked = self.check_steps("exclude", &asked.unmatched_exclusions(&gathered.all)).await;
        if let Some(typo) = checked.err().filter(|problem| problem.did_you_mean.is_some()) {
            return Err(typo);
        }
        let (range, ungrouped) =
            (prepared.range, names::without_values(&prepared.asked.groups, &gathered.all));
        let work = move |should_stop: Stop<'_>| {
            let _place = place;
            let people = gathered.all.people(&prepared.asked).one_of(query.sample());
            let receipt = gathered.receipt(prepared.range);
            let receipt = receipt.with_sampled(sampled);
            query.answer(&prepared, &people, &gathered.all, receipt, should_stop)
        };
        let answer = self.compute(work).await?;
        let unreached = asked.unreached(&answer);
        self.check_steps("steps", &unreached).await?;
        let typo = self.check_funnel_properties(&asked, &unreached, ungrouped, range).await.err();
        Ok((answer, typo))
    }

    /// Gathers all events of some people. Raw events come first, because they have the ids as they
    /// were sent. Where they are gone, stored rows are read.
    async fn gather_people(
        &self,
        prepared: &PreparedFunnel,
        mut ids: BTreeSet<u64>,
        partial: Partial,
    ) -> Result<GatheredRows, Problem> {
        let mut rounds = 0;
        let of_raw = loop {
            let mut gathered =
                match self.gather_raw(&prepared.of_people(ids.clone()), partial).await {
                    Ok((gathered, _)) => gathered,
                    Err(problem) => break Err(problem),
                };
            self.add_links(&mut gathered, WantedLinks::around(&ids, &prepared.asked)).await;
            let all = ids_of(&ids, &gathered.all.found.links);
            rounds += 1;
            if all.len() == ids.len() || rounds == ROUNDS_MAX {
                break Ok(gathered);
            }
            ids = all;
        };
        let everybody = ShardRowsQuery { people: None, ..prepared.of_people(BTreeSet::new()) };
        let is_enough = match &of_raw {
            Ok(gathered) => gathered.all.found.kept_since_ms <= Some(everybody.from_ms),
            Err(problem) => problem.code != ErrorCode::BadRange,
        };
        if is_enough || !everybody.fits_stored_rows() {
            return of_raw;
        }
        let (mut gathered, _later) = self.gather(&everybody, partial).await?;
        let names = of_raw.map(|raw| raw.all.found.names).unwrap_or_default();
        let work = move |_: Stop<'_>| {
            gathered.all.keep_only(&ids, &everybody);
            gathered.all.found.names = names;
            Some(gathered)
        };
        self.compute(work).await
    }

    async fn explain(
        &self,
        query: Arc<ExplainQuery>,
        prepared: PreparedFunnel,
        place: OwnedSemaphorePermit,
    ) -> Result<Explained, Problem> {
        let place = Arc::new(place);
        // As in the funnel, one of several events need not have been sent yet.
        let steps = Vec::from_iter(query.funnel.steps.iter().filter(|it| it.events.len() == 1));
        self.check_steps("steps", &steps).await?;
        let partial = query.funnel.number.partial;
        let (ids, mut order, named) = match &query.who {
            Who::Person(id) => {
                let tenant = &self.caller().tenant;
                let keys = self.service().agreed().identities(tenant);
                let keys = keys.ok_or_else(|| {
                    Problem::new(
                        ErrorCode::ShardUnavailable,
                        "this node does not know the tenant yet",
                    )
                })?;
                let named = hashes_of(id, &keys);
                (named.clone(), vec![person_of(keys.user(id))], Some(named))
            }
            Who::Those { .. } => {
                let (mut gathered, _later) = self.gather(&prepared.asked, partial).await?;
                let (query, prepared, place) = (query.clone(), prepared.clone(), place.clone());
                let work = move |should_stop: Stop<'_>| {
                    let _place = place;
                    let people = gathered.all.people(&prepared.asked);
                    let order = query.who.among(&prepared, &people, should_stop)?;
                    Some((
                        ids_of(&order.iter().copied().collect(), &gathered.all.found.links),
                        order,
                    ))
                };
                let (ids, order) = self.compute(work).await?;
                (ids, order, None)
            }
        };
        let mut gathered = self.gather_people(&prepared, ids, partial).await?;
        let sampled = self.sampled(&prepared.asked).await;
        let work = move |should_stop: Stop<'_>| {
            let _place = place;
            let people = gathered.all.people(&prepared.asked);
            if let Some(named) = named {
                let found = found_of(&named, &people, &gathered.all.found.links);
                if !found.is_empty() {
                    order = found;
                }
            }
            let receipt = gathered.receipt(prepared.range).seen(&people, should_stop)?;
            let data = query.explain(&prepared, &people, &order, &gathered.all);
            Some(Explained { data, receipt: receipt.with_sampled(sampled) })
        };
        self.compute(work).await
    }
}
