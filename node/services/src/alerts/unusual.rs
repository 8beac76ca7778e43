//! Determines from a metric's history how large a deviation must be to count as unusual.

use tallymesh_protocol::alert::{Terms, unusual_from};
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::time::{DAY_MS, MINUTE_MS};

use super::read::{Minutes, minutes_per_read, read};
use crate::query::Run;

/// How much history to use, and the sampling interval, in milliseconds.
const PAST_MS: i64 = 28 * DAY_MS;
const STEP_MS: i64 = 5 * MINUTE_MS;

/// Fills in the limit in a rule's terms. The limit is computed once, and then cached in `known`.
///
/// # Errors
/// As [`read`].
pub async fn with_known_limit(
    run: &Run,
    terms: Terms,
    known: &mut Option<f64>,
    to_ms: i64,
    now_ms: i64,
) -> Result<Terms, Problem> {
    if !terms.finds_its_limit() {
        return Ok(terms);
    }
    let found = match *known {
        Some(limit) => limit,
        None => find(run, &terms, to_ms, now_ms).await?,
    };
    *known = Some(found);
    Ok(terms.with_limit(found))
}

async fn find(run: &Run, terms: &Terms, to_ms: i64, now_ms: i64) -> Result<f64, Problem> {
    let looks = terms.looks().len();
    let mut offs: Vec<f64> = Vec::with_capacity((PAST_MS / STEP_MS) as usize);
    let mut from_ms = to_ms - PAST_MS;
    while from_ms < to_ms {
        let count = ((to_ms - from_ms) / STEP_MS).min(minutes_per_read(terms));
        let minutes = Minutes { from_ms, count: count as usize, open: 0, step_ms: STEP_MS };
        let found = read(run, terms, minutes, now_ms).await?;
        // All groups belong to one incident, so only the greatest deviation counts.
        let mut furthest = vec![0.0f64; count as usize];
        let lacking: Vec<_> =
            (0..minutes.count).map(|nth| found.batch.lacking_at(minutes.end_ms(nth))).collect();
        for series in &found.batch.series {
            let steps = series.seen.chunks_exact(looks).zip(&lacking);
            for (furthest, (seen, lacking)) in furthest.iter_mut().zip(steps) {
                let off = terms.off_lacking(seen, lacking);
                *furthest = if off.abs() > furthest.abs() { off } else { *furthest };
            }
        }
        offs.extend(furthest);
        from_ms += count * STEP_MS;
    }
    Ok(unusual_from(&offs))
}
