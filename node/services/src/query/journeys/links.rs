//! Adds the links that were reported before or after the time range of a query ([`WantedLinks`]).

use tallymesh_journeys::Stop;
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::query::journeys::{GatheredRows, ShardRowsQuery, WantedLinks};
use tallymesh_protocol::query::request::Partial;

use crate::query::Run;

impl Run {
    /// Adds the links that say whose the anonymous rows are.
    pub(super) async fn with_owners(
        &self,
        gathered: GatheredRows,
        asked: &ShardRowsQuery,
    ) -> Result<GatheredRows, Problem> {
        if asked.is_by_session || !self.looks_for_links(&gathered) {
            return Ok(gathered);
        }
        let asked = asked.clone();
        let work =
            move |_: Stop<'_>| Some((WantedLinks::of_rows(&gathered.all.found, &asked), gathered));
        let (wanted, mut gathered) = self.compute(work).await?;
        if let Some(wanted) = wanted {
            self.add_links(&mut gathered, wanted).await;
        }
        Ok(gathered)
    }

    /// Marks the answer as incomplete if links may be missing. Shards get half of the remaining
    /// time, so that the rest can be used to count without those that do not answer.
    pub(super) async fn add_links(&self, gathered: &mut GatheredRows, wanted: WantedLinks) {
        if !self.looks_for_links(gathered) {
            return;
        }
        let shared = &self.service().shared;
        let reach_ms = i64::try_from(shared.journeys.login_reach.as_millis()).unwrap_or(i64::MAX);
        let asked = wanted.query(self.caller().tenant.as_str(), reach_ms);
        let answers = shared.router.gather_stored_rows(&asked, self.left() / 2, Partial::Fail);
        // While rows are damaged or still being made, only links within the range are known.
        let Some(answers) = answers.await else {
            gathered.all.found.is_cut = true;
            return;
        };
        match tokio::task::spawn_blocking(move || answers.links(&asked)).await {
            Ok(links) => gathered.all.add(links),
            Err(_) => gathered.all.found.is_cut = true,
        }
    }

    /// A shard that has just failed to answer is not waited for again: the answer is marked as
    /// incomplete anyway.
    fn looks_for_links(&self, gathered: &GatheredRows) -> bool {
        let shared = &self.service().shared;
        !shared.journeys.login_reach.is_zero()
            && shared.router.agreed().settings().journeys.is_some()
            && gathered.shards.answered == gathered.shards.asked
    }
}
