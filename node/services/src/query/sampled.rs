//! Computes what share of the events behind an answer was kept by sampling.

use std::time::Duration;

use tallymesh_actors::{Agreed, ShardRouter};
use tallymesh_protocol::definition::DefinitionSet;
use tallymesh_protocol::query::journeys::ShardRowsQuery;
use tallymesh_protocol::query::plan::kept_around;
use tallymesh_protocol::query::prepared::{Gathered, PreparedQuery};
use tallymesh_protocol::query::request::{MetricQuery, MetricSelector, Partial, Period, TimeRange};
use tallymesh_protocol::sampling::WHOLE;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::weight::WEIGHT_ONE;
use tokio::time::Instant;

use crate::request::caller::Caller;

/// Time for counting the weights of all sampled names behind an answer about people.
const COUNTING_TIME_MAX: Duration = Duration::from_secs(3);

/// The share of events that sampling has kept; 1 if nothing was sampled. It is derived from the
/// counted weights, because the sampling rate may have changed within the range.
pub fn share_kept<'g>(
    agreed: &Agreed,
    tenant: &Tenant,
    metric: &MetricSelector,
    gathered: impl IntoIterator<Item = &'g Gathered>,
) -> f64 {
    let sampling = &agreed.intake().sampling;
    if sampling.is_empty() {
        return 1.0;
    }
    let asked = match metric {
        MetricSelector::All | MetricSelector::AllDefined => sampling.least(),
        MetricSelector::Event(name) => sampling.share_of(name),
        MetricSelector::Events(read) => match &read.names {
            None => sampling.least(),
            Some(names) => names.iter().filter_map(|event| sampling.share_of(event)).min(),
        },
        MetricSelector::Defined(name) => {
            let definition = agreed.definitions_of(tenant).get(name);
            definition
                .into_iter()
                .flat_map(|defined| &defined.definition.event)
                .filter_map(|event| sampling.share_of(event))
                .min()
        }
    };
    let Some(asked) = asked else { return 1.0 };
    let cells = gathered.into_iter().flat_map(|gathered| &gathered.merged().cells);
    let (events, weights) = cells.fold((0, 0), |(events, weights): (i128, i128), cell| {
        (events + i128::from(cell.values.count), weights + cell.values.weight_millionths())
    });
    let unweighted = events as f64 * WEIGHT_ONE as f64;
    if weights == 0 || unweighted > weights as f64 {
        // With no events counted, or with clients' weights below 1 that hide those of sampling,
        // the configured rate is the best estimate.
        return f64::from(asked) / f64::from(WHOLE);
    }
    unweighted / weights as f64
}

/// Finds out what was sampled for a query about people.
pub(super) struct Weights<'a> {
    pub router: &'a ShardRouter,
    pub agreed: &'a Agreed,
    pub caller: &'a Caller,
    pub now_ms: i64,
}

impl Weights<'_> {
    /// The lowest share that was kept of any event name that a query about people reads. Their
    /// rows have no weights, so windows are read, but only for the names in the setting. For those
    /// that cannot be read in time, the setting is reported.
    pub(super) async fn least_share(&self, asked: &ShardRowsQuery, left: Duration) -> f64 {
        let sampling = &self.agreed.intake().sampling;
        let range = TimeRange { from_ms: asked.from_ms, to_ms: asked.to_ms.saturating_add(1) };
        let until = Instant::now() + COUNTING_TIME_MAX.min(left / 4);
        let mut least = 1.0_f64;
        for name in sampling.events.keys().chain(sampling.people.keys()) {
            let is_read = asked
                .patterns
                .iter()
                .any(|pattern| pattern.names.as_ref().is_none_or(|names| names.contains(name)));
            if is_read {
                let counted = Box::pin(self.count_around(name, range, until)).await;
                let metric = MetricSelector::Event(name.clone());
                least = least.min(share_kept(self.agreed, &self.caller.tenant, &metric, &counted));
            }
        }
        least
    }

    /// Counts the events of a name in the windows that contain a range.
    async fn count_around(&self, name: &str, range: TimeRange, until: Instant) -> Option<Gathered> {
        // A share gives away the counts that it was made from.
        if self.caller.is_narrowed() {
            return None;
        }
        let left = until.checked_duration_since(Instant::now())?;
        let (tenant, now_ms) = (&self.caller.tenant, self.now_ms);
        let kept = self.agreed.retention_of(tenant, name);
        let period = Period::Between(kept_around(range, kept, now_ms));
        let query = MetricQuery { partial: Partial::Allow, ..MetricQuery::new(name, period) };
        // A defined metric of the same name may count other events.
        let prepared =
            PreparedQuery::new(query, tenant.as_str(), &DefinitionSet::default(), kept, now_ms)
                .ok()?;
        let router = self.router;
        let told = router.query(prepared.current.shard_query.clone(), left, Partial::Allow).await;
        prepared.gather(router.shards().into(), told.answers).ok()
    }
}
