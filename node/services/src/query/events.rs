//! Lists raw events, such as those that make up a count. These queries have the same limits as
//! other queries, and appear in the list of running queries.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use tallymesh_cluster::services::queries::QueryKind;
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::query::events::{EventsPage, EventsQuery};

use super::QueryService;
use super::property_names::is_likely_typo;
use crate::request::caller::Caller;

impl QueryService {
    /// Returns one page of the events that match a query.
    ///
    /// # Errors
    /// Any problem with the query, such as a misspelt filter; 403 for a metric that the key does not
    /// name; 429 if the node is busy; 504 on timeout.
    pub async fn events(&self, caller: &Caller, query: EventsQuery) -> Result<EventsPage, Problem> {
        let _own_place = self.admit(caller)?;
        let started = self.shared.clock.monotonic();
        // A person's events are polled while somebody waits for the first one.
        let is_checked = query.number.cursor.is_none() && query.user.is_none();
        let filtered =
            (is_checked && !query.number.filters.is_empty()).then(|| query.number.clone());
        let query = EventsQuery { number: caller.narrowed(query.number)?, ..query };
        let prepared = query.prepare(
            caller.tenant.as_str(),
            self.agreed().definitions_of(&caller.tenant),
            self.now_ms(),
        )?;
        let timeout = query.number.timeout_ms.map_or(self.timeout(), Duration::from_millis);
        let question = (QueryKind::Metric, Arc::new(query) as Arc<dyn Display + Send + Sync>);
        let mut page = self
            .start(caller, question, timeout, |run| async move { run.events(&prepared).await })
            .await?;
        if let Some(filtered) = filtered.filter(|_| page.data.is_empty())
            && let Err(problem) = self.check_all_names(caller, &filtered).await
            && is_likely_typo(&problem)
        {
            return Err(problem);
        }
        let now = self.shared.clock.monotonic();
        let took = now.saturating_sub(started);
        page.receipt.took_ms = took.as_millis() as u64;
        self.shared.metrics.queried(now, took);
        Ok(page)
    }
}
