//! Sessions, retention and paths. Each is computed person by person from all events of a time
//! range.

use std::fmt::Display;
use std::sync::Arc;

use tallymesh_journeys::{People, Stop};
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::query::journeys::{
    Gathering, JourneyReceipt, PathsAnswer, PathsQuery, RetentionAnswer, RetentionQuery,
    SessionsAnswer, SessionsQuery, ShardRowsQuery, Step,
};
use tallymesh_protocol::query::request::{MetricQuery, TimeRange};
use tokio::sync::OwnedSemaphorePermit;

use super::{QueryKind, QueryService, Run, names, timeout_of};
use crate::request::caller::Caller;

/// The rows that a journey query reads, and the details needed to report on it.
struct JourneyRequest {
    question: Arc<dyn Display + Send + Sync>,
    number: MetricQuery,
    rows: ShardRowsQuery,
    range: TimeRange,
    /// The events that it names, in the order of their bits, each with its parameter.
    steps: Vec<(&'static str, Step)>,
}

impl QueryService {
    /// Runs a sessions query.
    ///
    /// # Errors
    /// As [`Self::funnel`].
    pub async fn sessions(
        &self,
        caller: &Caller,
        mut query: SessionsQuery,
    ) -> Result<SessionsAnswer, Problem> {
        let started = self.shared.clock.monotonic();
        query.number = caller.narrowed(query.number)?;
        let prepared = query.prepare(caller.tenant.as_str(), self.now_ms())?;
        let question = Arc::new(query.to_string());
        let asked = JourneyRequest {
            question,
            number: query.number.clone(),
            rows: prepared.asked.clone(),
            range: prepared.range,
            steps: Vec::new(),
        };
        let work = move |people: &People, groups: &Gathering, receipt, should_stop: Stop<'_>| {
            query.answer(&prepared, people, groups, receipt, should_stop)
        };
        let mut answer = self.follow(caller, asked, work).await?;
        answer.receipt.took_ms = self.took_since(started);
        Ok(answer)
    }

    /// Runs a retention query.
    ///
    /// # Errors
    /// As [`Self::funnel`].
    pub async fn retention(
        &self,
        caller: &Caller,
        mut query: RetentionQuery,
    ) -> Result<RetentionAnswer, Problem> {
        let started = self.shared.clock.monotonic();
        query.number = caller.narrowed(query.number)?;
        let prepared = query.prepare(
            caller.tenant.as_str(),
            self.agreed().definitions_of(&caller.tenant),
            self.now_ms(),
        )?;
        let question = Arc::new(query.to_string());
        let steps = vec![("start", query.start.clone()), ("return", query.comes_back.clone())];
        let asked = JourneyRequest {
            question,
            number: query.number.clone(),
            rows: prepared.asked.clone(),
            range: prepared.range,
            steps,
        };
        let work = move |people: &People, _: &Gathering, receipt, should_stop: Stop<'_>| {
            query.answer(&prepared, people, receipt, should_stop)
        };
        let mut answer = self.follow(caller, asked, work).await?;
        answer.receipt.took_ms = self.took_since(started);
        Ok(answer)
    }

    /// Runs a paths query.
    ///
    /// # Errors
    /// As [`Self::funnel`].
    pub async fn paths(
        &self,
        caller: &Caller,
        mut query: PathsQuery,
    ) -> Result<PathsAnswer, Problem> {
        let started = self.shared.clock.monotonic();
        query.number = caller.narrowed(query.number)?;
        let prepared = query.prepare(
            caller.tenant.as_str(),
            self.agreed().definitions_of(&caller.tenant),
            self.now_ms(),
        )?;
        let (question, steps) = (Arc::new(query.to_string()), query.steps());
        let asked = JourneyRequest {
            question,
            number: query.number.clone(),
            rows: prepared.asked.clone(),
            range: prepared.range,
            steps,
        };
        let work = move |people: &People, groups: &Gathering, receipt, should_stop: Stop<'_>| {
            query.answer(&prepared, people, groups, receipt, should_stop)
        };
        let mut answer = self.follow(caller, asked, work).await?;
        answer.receipt.took_ms = self.took_since(started);
        Ok(answer)
    }

    /// Gathers rows by person and runs `work` on them.
    async fn follow<T: Send + 'static>(
        &self,
        caller: &Caller,
        asked: JourneyRequest,
        work: impl FnOnce(&People, &Gathering, JourneyReceipt, Stop<'_>) -> Option<T> + Send + 'static,
    ) -> Result<T, Problem> {
        let _own_place = self.admit(caller)?;
        let (place, timeout) = self.place(timeout_of(self, &asked.number)).await?;
        let question = (QueryKind::Metric, asked.question.clone());
        self.start(
            caller,
            question,
            timeout,
            |run| async move { run.follow(asked, place, work).await },
        )
        .await
    }
}

impl Run {
    async fn follow<T: Send + 'static>(
        &self,
        asked: JourneyRequest,
        place: OwnedSemaphorePermit,
        work: impl FnOnce(&People, &Gathering, JourneyReceipt, Stop<'_>) -> Option<T> + Send + 'static,
    ) -> Result<T, Problem> {
        let sampled = self.sampled(&asked.rows).await;
        let (mut gathered, _later) = self.gather(&asked.rows, asked.number.partial).await?;
        let (fits, range) = (gathered.all.fits(), asked.range);
        for (bit, (field, step)) in asked.steps.iter().enumerate() {
            if fits >> bit & 1 == 0 {
                self.check_steps(field, &[step]).await?;
                self.check_step_filters(field, step, range).await?;
            }
        }
        let filters = if fits == 0 { &asked.number.filters[..] } else { &[] };
        self.check_properties("*", filters, Vec::new(), range).await?;
        // Paths have their group in another parameter.
        let field = if asked.number.group_by.is_empty() { "by" } else { "group_by" };
        let ungrouped = names::without_values(&asked.rows.groups, &gathered.all);
        let checked = self.check_properties("*", &[], ungrouped, range).await;
        checked.map_err(|problem| problem.field(field))?;
        let work = move |should_stop: Stop<'_>| {
            let _place = place;
            let people = gathered.all.people(&asked.rows);
            let receipt = gathered.receipt(range);
            work(&people, &gathered.all, receipt.with_sampled(sampled), should_stop)
        };
        self.compute(work).await
    }
}
