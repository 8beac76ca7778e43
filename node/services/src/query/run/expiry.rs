//! Finds out whether an answer from raw events is incomplete because they have expired.

use std::sync::Arc;
use std::time::Duration;

use tallymesh_protocol::error::Problem;
use tallymesh_protocol::query::events::{Place, ShardEventsQuery};
use tallymesh_protocol::query::prepared::{Gathered, PreparedQuery, QueryRange};
use tallymesh_protocol::query::request::{MetricSelector, Partial};

use super::Run;

/// Maximum time for which an answer waits for the reason why it is incomplete.
const REASON_WAIT_MAX: Duration = Duration::from_secs(2);

impl Run {
    /// Like [`Self::ask`], for an answer with a receipt. With their counts, shards only say that
    /// something is missing. A search that reads nothing has them say since when they keep events.
    pub(super) async fn ask_with_expiry(
        &self,
        prepared: &Arc<PreparedQuery>,
        range: &QueryRange,
    ) -> Result<(Gathered, Duration), Problem> {
        let (mut gathered, freshness) = self.ask(prepared, range).await?;
        if let MetricSelector::Events(read) = &range.shard_query.metric
            && gathered.is_cut()
            && gathered.has_all_shards()
            && !prepared.query.counts_people()
        {
            let nothing = ShardEventsQuery {
                names: read.names.clone(),
                from_ms: 0,
                before: Place { time_ms: 0, shard: 0, number: 0 },
                limit: 1,
                ..ShardEventsQuery::all(self.caller.tenant.as_str())
            };
            let (router, wait) =
                (&self.service.shared.router, REASON_WAIT_MAX.min(self.left() / 4));
            let answers = Box::pin(router.find_events(&nothing, wait, Partial::Allow)).await;
            let since_ms =
                answers.into_iter().filter_map(|(_, found)| found.ok()?.kept_since_ms).max();
            gathered = gathered.with_kept_since(since_ms, range);
        }
        Ok((gathered, freshness))
    }
}
