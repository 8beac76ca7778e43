//! Answers metric queries with `agg=people`. People are counted from the same rows as in funnels,
//! instead of from windows. Everything else works as in any other metric query.

use std::sync::Arc;
use std::time::Duration;

use tallymesh_journeys::Stop;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::query::answer::PartialAnswer;
use tallymesh_protocol::query::prepared::{Gathered, PreparedQuery, QueryRange};

use super::Run;

impl Run {
    /// Counts people by group and step, in place of the counts from the shards.
    ///
    /// # Errors
    /// As [`Run::answer`]; 422 if the range has too many events.
    pub(in crate::query) async fn people(
        &self,
        prepared: &PreparedQuery,
        range: &QueryRange,
    ) -> Result<(Gathered, Duration), Problem> {
        let (query, partial) = (range.shard_query.clone(), prepared.query.partial);
        let router = &self.service().shared.router;
        // Shards are still asked for their watermarks, and whether they know the event name.
        let mut told = router.query(Arc::new(query.about_shards()), self.left(), partial).await;
        let (mut sources, mut kept_since_ms) = (Vec::new(), None);
        // A comparison with the previous month has no rows to read for the 31st if that month is
        // shorter.
        if let Some(asked) = query.people_asked() {
            let (place, _) = self.service().place(self.left()).await?;
            let (mut gathered, _later) = self.gather(&asked, partial).await?;
            sources = gathered.sources();
            let found = &gathered.all.found;
            kept_since_ms = found.kept_since_ms;
            let lacks_events =
                kept_since_ms.is_some_and(|since_ms| since_ms > asked.from_ms) || found.is_cut;
            let is_cut = lacks_events || gathered.shards.answered < gathered.shards.asked;
            let work = move |should_stop: Stop<'_>| {
                let _place = place;
                let people = gathered.all.people(&asked);
                query.people_in(&people, &gathered.all, should_stop)
            };
            let PartialAnswer { groups, cells, .. } = self.compute(work).await?;
            if let Some(first) =
                told.answers.iter_mut().find_map(|(_, answer)| answer.as_mut().ok())
            {
                (first.groups, first.cells, first.is_cut) = (groups, cells, is_cut);
            }
        }
        let merged = prepared.gather(router.shards().into(), told.answers);
        match merged {
            Err(problem) if problem.code == ErrorCode::UnknownMetric => {
                Err(self.unknown(&prepared.query.metric).await)
            }
            merged => Ok((
                merged?.with_row_sources(sources).with_kept_since(kept_since_ms, range),
                told.freshness,
            )),
        }
    }
}
