//! Reads conversion rates for alert rules: for each minute, how many of the people who started
//! within its time range completed the last step. All minutes are read in one query. Somebody who
//! started several times counts once, as in `/v1/funnel`.

use tallymesh_protocol::alert::{Followed, Group, QUARTER_MS, Seen, Series};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::query::request::TimeRange;
use tallymesh_protocol::time::{MINUTE_MS, rfc3339};

use super::{Found, Minutes};
use crate::query::Run;

pub(super) async fn read(
    run: &Run,
    followed: &Followed,
    minutes: Minutes,
    now_ms: i64,
) -> Result<Found, Problem> {
    let began = |minute: usize| {
        followed.began(minutes.from_ms + MINUTE_MS + minute as i64 * minutes.step_ms)
    };
    let all = TimeRange {
        from_ms: began(0).from_ms,
        to_ms: began(minutes.count.saturating_sub(1)).to_ms,
    };
    let empty = |series, unknown| Found {
        batch: minutes.batch(series, Vec::new()),
        unknown,
        warning: None,
        expired: None,
    };
    let (answer, typo) = match run.follow_steps(followed.query(all)?, now_ms).await {
        Ok(found) => found,
        // An unknown step may be misspelt, or merely new.
        Err(problem) if problem.code == ErrorCode::UnknownMetric => {
            return Ok(empty(Vec::new(), Some(problem)));
        }
        Err(problem) => return Err(problem),
    };
    let points = answer.data.first().and_then(|group| group.series.as_deref()).unwrap_or_default();
    let kept_since = answer.receipt.kept_since.unwrap_or_default();
    let agreed = run.service().agreed();
    // People who began before a loss may have taken their later steps during it.
    let lost = |from_ms, to_ms| {
        agreed.losses().within(std::iter::once(from_ms..to_ms + followed.window_ms))
    };
    // The number of quarter hours so far whose events have expired or were lost.
    let mut unknown = vec![0];
    for from_ms in (all.from_ms..all.to_ms).step_by(QUARTER_MS as usize) {
        let is_unknown =
            rfc3339(from_ms) < kept_since || lost(from_ms, from_ms + QUARTER_MS).is_some();
        unknown.push(unknown.last().copied().unwrap_or(0) + usize::from(is_unknown));
    }
    let seen = |minute: usize| {
        let time = began(minute);
        let [from, to] =
            [time.from_ms, time.to_ms].map(|ms| ((ms - all.from_ms) / QUARTER_MS) as usize);
        if unknown.get(to) > unknown.get(from) {
            return [Seen::default(); 2];
        }
        let people = points.get(to - 1).map(|point| point.people.as_slice()).unwrap_or_default();
        [people.last(), people.first()].map(|people| {
            let number = people.copied().unwrap_or(0) as f64;
            Seen { value: Some(number), number, ..Seen::default() }
        })
    };
    let last = began(minutes.count.saturating_sub(1));
    let why = if rfc3339(last.from_ms) < kept_since {
        Some(format!(
            "the events of its steps are kept only since {kept_since}: choose a shorter `window` \
             or `over`, or keep them longer"
        ))
    } else {
        lost(last.from_ms, last.to_ms).map(|lost| lost.warning())
    };
    let expired = why.map(|why| Problem::new(ErrorCode::GrainUnavailable, why));
    let series = Series { group: Group::new(), seen: (0..minutes.count).flat_map(seen).collect() };
    Ok(Found { expired, ..empty(vec![series], typo) })
}
