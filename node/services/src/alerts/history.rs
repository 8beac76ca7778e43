//! Finds out from when a rule has enough history to be evaluated, if it compares with the past.
//! That depends on when the first events of its metrics occurred.

use tallymesh_protocol::alert::Terms;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::query::plan::nearest_kept;
use tallymesh_protocol::query::request::{MetricQuery, TimeRange};
use tallymesh_protocol::time::{Grain, MINUTE_MS};

use super::read::kept_of;
use crate::query::Run;

/// Returns the earliest time at which the rule can be judged; `None` if there have been no events
/// yet.
///
/// # Errors
/// As for a query.
pub async fn judged_from(
    run: &Run,
    terms: &Terms,
    to_ms: i64,
    now_ms: i64,
) -> Result<Option<i64>, Problem> {
    let mut first: Option<i64> = None;
    for figure in terms.query.figures() {
        let figure = MetricQuery { group_by: Vec::new(), ..figure };
        let all = TimeRange { from_ms: Grain::Hour.floor(to_ms - terms.history_ms()), to_ms };
        // Finds the hour first, then the minute within it.
        let Some(hour_ms) = first_of(run, terms, &figure, (all, Grain::Hour), now_ms).await? else {
            continue;
        };
        let hour = TimeRange { from_ms: hour_ms, to_ms: (hour_ms + Grain::Hour.ms()).min(to_ms) };
        let found_ms =
            first_of(run, terms, &figure, (hour, Grain::Minute), now_ms).await?.unwrap_or(hour_ms);
        first = Some(first.map_or(found_ms, |first_ms| first_ms.min(found_ms)));
    }
    Ok(first.map(|first_ms| first_ms + MINUTE_MS + terms.history_ms()))
}

/// Start of the first window with events.
async fn first_of(
    run: &Run,
    terms: &Terms,
    figure: &MetricQuery,
    (within, grain): (TimeRange, Grain),
    now_ms: i64,
) -> Result<Option<i64>, Problem> {
    let kept = kept_of(&run.service().agreed(), &run.caller().tenant, terms);
    let starts = (within.from_ms..within.to_ms).step_by(grain.ms() as usize);
    let windows = starts.map(|from_ms| {
        nearest_kept(
            TimeRange { from_ms, to_ms: (from_ms + grain.ms()).min(within.to_ms) },
            kept,
            now_ms,
        )
    });
    let windows: Vec<TimeRange> = windows.filter(|window| window.from_ms < window.to_ms).collect();
    if windows.is_empty() {
        return Ok(None);
    }
    let (prepared, gathered) = match run.windows(figure.clone(), &windows, now_ms).await {
        Ok(answered) => answered,
        // No shard has ever seen such an event.
        Err(problem) if problem.code == ErrorCode::UnknownMetric => return Ok(None),
        Err(problem) => return Err(problem),
    };
    let buckets = gathered
        .merged()
        .cells
        .iter()
        .filter(|cell| cell.values.count > 0)
        .map(|cell| cell.bucket as usize);
    Ok(buckets.min().and_then(|bucket| prepared.current.plan.starts.get(bucket).copied()))
}
