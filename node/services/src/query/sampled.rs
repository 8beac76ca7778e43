//! Computes what share of the events behind an answer was kept by sampling.

use std::time::Duration;

use futures::future::join_all;
use tallymesh_actors::{Agreed, ShardRouter};
use tallymesh_protocol::definition::DefinitionSet;
use tallymesh_protocol::error::ErrorCode;
use tallymesh_protocol::query::journeys::{Others, ShardRowsQuery};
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
/// Number of names whose weights are counted at once.
const CONCURRENT_NAMES_MAX: usize = 4;

/// The share of events that sampling has kept; 1 if nothing was sampled. It is derived from the
/// counted weights, because the sampling rate may have changed within the range.
pub fn share_kept(
    agreed: &Agreed,
    tenant: &Tenant,
    metric: &MetricSelector,
    gathered: Option<&Gathered>,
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
    /// rows have no weights, so windows are read, but only for the names in the setting. `None` if
    /// it cannot be told whether anything was sampled.
    pub(super) async fn least_share(&self, asked: &ShardRowsQuery, left: Duration) -> Option<f64> {
        let sampling = &self.agreed.intake().sampling;
        let range = TimeRange { from_ms: asked.from_ms, to_ms: asked.to_ms.saturating_add(1) };
        let until = Instant::now() + COUNTING_TIME_MAX.min(left / 4);
        let mut names: Vec<&str> = Vec::new();
        for name in sampling.events.keys().chain(sampling.people.keys()) {
            // Other events make paths, break strict funnels, and keep sessions going.
            let is_read = asked.others != Others::None
                || asked
                    .patterns
                    .iter()
                    .any(|pattern| pattern.names.as_ref().is_none_or(|names| names.contains(name)));
            if is_read {
                names.push(name);
            }
        }
        let mut shares = Vec::new();
        for names in names.chunks(CONCURRENT_NAMES_MAX) {
            let counting: Vec<_> =
                names.iter().map(|name| self.share_of(name, range, until)).collect();
            shares.extend(join_all(counting).await);
        }
        least_of(&shares)
    }

    /// The share of one name, or its setting if nothing was counted. `None` instead of a 1 that
    /// unread weights could disprove: sampling may have been stopped since.
    async fn share_of(&self, name: &str, range: TimeRange, until: Instant) -> Option<f64> {
        // A share gives away the counts that it was made from. Links to dashboards get here,
        // through panels that count people.
        let (counted, has_read_all) = if self.caller.is_narrowed() {
            (None, true)
        } else {
            self.count_around(name, range, until).await.unwrap_or((None, false))
        };
        let metric = MetricSelector::Event(name.to_owned());
        let share = share_kept(self.agreed, &self.caller.tenant, &metric, counted.as_ref());
        (has_read_all || share < 1.0).then_some(share)
    }

    /// Counts the events of a name in the windows that contain a range, if it was ever sent, and
    /// says whether all windows were read. `None` if that fails.
    async fn count_around(
        &self,
        name: &str,
        range: TimeRange,
        until: Instant,
    ) -> Option<(Option<Gathered>, bool)> {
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
        let answers = told.answers.iter().filter_map(|(_, answer)| answer.as_ref().ok());
        let whole = answers.filter(|answer| !answer.is_cut && answer.gaps.is_empty()).count();
        match prepared.gather(router.shards().into(), told.answers) {
            Ok(counted) => Some((Some(counted), whole == usize::from(router.shards()))),
            Err(problem) => (problem.code == ErrorCode::UnknownMetric).then_some((None, true)),
        }
    }
}

/// The lowest known share. It is only 1 if all are known.
fn least_of(shares: &[Option<f64>]) -> Option<f64> {
    let least = shares.iter().flatten().copied().fold(1.0, f64::min);
    (least < 1.0 || !shares.contains(&None)).then_some(least)
}

#[cfg(test)]
mod tests {
    use super::least_of;

    #[test]
    fn unread_weights_never_pass_for_no_sampling() {
        assert_eq!(least_of(&[]), Some(1.0));
        assert_eq!(least_of(&[Some(1.0), None]), None);
        assert_eq!(least_of(&[Some(0.5), None, Some(0.1)]), Some(0.1));
    }
}
