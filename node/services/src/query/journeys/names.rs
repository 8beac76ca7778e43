//! Checks the names in queries about people. A misspelt event or property would give zeros that
//! look like an answer. Only the parts of a query that found nothing are checked.

use tallymesh_protocol::cardinality::OTHER;
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::filter::Filter;
use tallymesh_protocol::query::journeys::{FunnelQuery, Gathering, Step};
use tallymesh_protocol::query::request::{MetricQuery, Period, TimeRange};

use crate::query::Run;

/// Maximum number of a step's events whose filters are checked. Each costs a few searches.
const CHECKED_EVENTS_MAX: usize = 2;

/// Returns those of the grouping fields for which no gathered event has a value.
pub(super) fn without_values(fields: &[String], gathered: &Gathering) -> Vec<String> {
    let groups = &gathered.found.groups;
    let has_value =
        |at: usize| groups.iter().any(|group| group.get(at).is_some_and(Option::is_some));
    fields.iter().enumerate().filter(|(at, _)| !has_value(*at)).map(|(_, it)| it.clone()).collect()
}

impl Run {
    /// Checks that the event names in these steps are known. `field` is their parameter.
    ///
    /// # Errors
    /// 404 for an event name that was never sent, with the most similar known one. Not while a
    /// shard is unavailable.
    pub(super) async fn check_steps(&self, field: &str, steps: &[&Step]) -> Result<(), Problem> {
        if steps.is_empty() {
            return Ok(());
        }
        let router = &self.service().shared.router;
        let Some(known) = router.all_event_names(&self.caller().tenant).await else {
            return Ok(());
        };
        let definitions = router.definitions_of(&self.caller().tenant);
        // Event names beyond the cardinality budget are counted as `__other__`.
        let is_known = |name: &str| {
            name == "*"
                || definitions.get(name).is_some()
                || known.iter().any(|known| known == name || known == OTHER)
        };
        match steps.iter().flat_map(|step| &step.events).find(|event| !is_known(&event.name)) {
            None => Ok(()),
            Some(event) => Err(self.unknown(&event.name).await.field(field)),
        }
    }

    /// Checks the properties of a funnel. `ungrouped` are its groups [without values](without_values).
    ///
    /// # Errors
    /// As [`Self::check_properties`].
    pub(super) async fn check_funnel_properties(
        &self,
        query: &FunnelQuery,
        unreached: &[&Step],
        ungrouped: Vec<String>,
        range: TimeRange,
    ) -> Result<(), Problem> {
        for step in unreached {
            self.check_step_filters("steps", step, range).await?;
        }
        let is_empty = unreached.len() == query.steps.len();
        let filters = if is_empty { &query.number.filters[..] } else { &[] };
        self.check_properties("*", filters, ungrouped, range).await
    }

    /// Checks the properties by which a step is filtered. `field` is its parameter.
    ///
    /// # Errors
    /// As [`Self::check_properties`], if that refuses the filters of each of its events.
    pub(super) async fn check_step_filters(
        &self,
        field: &str,
        step: &Step,
        range: TimeRange,
    ) -> Result<(), Problem> {
        if step.events.len() > CHECKED_EVENTS_MAX {
            return Ok(());
        }
        let mut first = None;
        for event in &step.events {
            match self.check_properties(&event.name, &event.filters, Vec::new(), range).await {
                Ok(()) => return Ok(()),
                Err(problem) => first = first.or(Some(problem.field(field))),
            }
        }
        first.map_or(Ok(()), Err)
    }

    /// Checks the properties by which events of a name are filtered and grouped.
    ///
    /// # Errors
    /// 422 for a property that they lack in and near the range, if it resembles one that they have.
    pub(super) async fn check_properties(
        &self,
        name: &str,
        filters: &[Filter],
        group_by: Vec<String>,
        range: TimeRange,
    ) -> Result<(), Problem> {
        if filters.is_empty() && group_by.is_empty() {
            return Ok(());
        }
        let all = MetricQuery::new(name, Period::Between(range));
        self.check_part(MetricQuery { filters: filters.to_vec(), group_by, ..all }).await
    }
}
