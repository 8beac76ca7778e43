//! Days that a defined metric keeps for longer than the names of its events do, because of an
//! exception in `retention.metrics`. The counts under those names have expired, so only raw events
//! can tell whether the metric has missed any.

use std::collections::BTreeSet;
use std::ops::Range;

use tallymesh_actors::ShardRouter;
use tallymesh_protocol::definition::MetricDefinition;
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::query::request::Partial;
use tallymesh_protocol::replay::Days;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::Grain;

use super::days::{ANSWER_TIME_MAX, ahead_ms, counted_since_ms, first_day_ms, latest_event};

/// Both ranges are whole days in UTC milliseconds, and mostly empty.
#[derive(Default)]
pub(super) struct Expired {
    /// Days that may have had events.
    pub with_events: Range<i64>,
    /// Those of them whose raw events may be gone too, so that no replay can make them complete.
    pub unknown: Range<i64>,
}

impl Expired {
    /// Asks the shards only if there is such an exception.
    ///
    /// # Errors
    /// A shard does not answer.
    pub async fn of(
        router: &ShardRouter,
        tenant: &Tenant,
        metric: &MetricDefinition,
    ) -> Result<Self, Problem> {
        let names: BTreeSet<String> = metric.event.iter().cloned().collect();
        let since_ms =
            |names: &BTreeSet<String>| counted_since_ms(router, tenant, names).unwrap_or(0).max(0);
        let (to_ms, from_ms) = (since_ms(&names), since_ms(&[metric.name.clone()].into()));
        if to_ms <= from_ms {
            return Ok(Self::default());
        }
        let days = Days { from_ms: Grain::Day.floor(from_ms), to_ms: Grain::Day.ceil(to_ms) };
        let search = latest_event(tenant, Some(names), days.from_ms..days.to_ms);
        let (mut has_events, mut gone_ms) = (false, None);
        for (_, found) in router.find_events(&search, ANSWER_TIME_MAX, Partial::Fail).await {
            let found = found?;
            has_events |= !found.events.is_empty() || found.rest.is_some();
            gone_ms = gone_ms.max(found.kept_since_ms);
        }
        let whole_ms = gone_ms.map_or(days.from_ms, |gone_ms| {
            Grain::Day.ceil(gone_ms.saturating_add(ahead_ms(router)).min(days.to_ms))
        });
        let unknown = days.from_ms..whole_ms;
        let with_events = match (has_events, unknown.is_empty()) {
            (false, _) => unknown.clone(),
            (true, false) => days.from_ms..days.to_ms,
            (true, true) => first_day_ms(router, tenant, days).await?..days.to_ms,
        };
        Ok(Self { with_events, unknown })
    }
}
