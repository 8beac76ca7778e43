//! The alert condition `unusual`. It holds when there are far more or far fewer events than is
//! normal for that time of the week. Nobody has to configure a limit: `unusual_from` chooses one
//! from the rule's past.
//!
//! Events are counted in buckets of five minutes. What is normal comes from the bucket at the same
//! time, and its two neighbours, in each of up to six previous weeks. Their counts are scaled by
//! how much traffic has grown since then. With fewer than three such weeks, the two previous days
//! are used too. With less than a day of data, only a complete stop of events is detected.
//!
//! The last two buckets must both deviate in the same direction. An hour without any events also
//! counts as a deviation, the more so the more events were expected.
//!
//! Large counts vary more by chance than small ones. So each count is replaced by twice its square
//! root before it is compared (`steady`). The result has a standard deviation of about 1 whatever
//! the count, so one limit works for small and large numbers.

use std::ops::Range;

use jiff::Timestamp;

use super::{Condition, Finding, Look, Part, QUIET_MS_MAX, Seen, Verdict};
use crate::alert::Terms;
use crate::query::request::TimeRange;
use crate::time::{DAY_MS, HOUR_MS, MINUTE_MS, SECOND_MS};

pub(in crate::alert) const BUCKET_MS: i64 = 5 * MINUTE_MS;
const WEEK_MS: i64 = 7 * DAY_MS;
/// Offsets of the earlier periods. Before there are enough weeks, the previous days are used too.
const WEEKS_MS: [i64; 6] =
    [WEEK_MS, 2 * WEEK_MS, 3 * WEEK_MS, 4 * WEEK_MS, 5 * WEEK_MS, 6 * WEEK_MS];
const DAYS_MS: [i64; 2] = [DAY_MS, 2 * DAY_MS];
/// Periods for measuring growth. They end an hour ago, so that a current problem does not look like
/// growth.
const LEADS_MS: [i64; 3] = [3 * HOUR_MS, DAY_MS, WEEK_MS];
/// Growth is limited to this factor and its inverse.
const GROWTH_MAX: f64 = 10.0;

/// Lowest limit for `unusual`, in multiples of the usual deviation.
pub(in crate::alert) const LIMIT_MIN: f64 = 4.0;
/// Up to so many past deviations count as real incidents if they exceed all others by this factor.
/// A limit above them would hide the next outage.
const REAL_INCIDENTS_MAX: usize = 4;
const STANDS_OUT: f64 = 2.0;
/// With fewer earlier periods than this, the variance is uncertain. It is then assumed to be up to
/// twice that of independent events, because the events of a session arrive in bursts.
const TIMES_ENOUGH: usize = 3;
/// Lower bound for a usual deviation, relative to the expected value (halved, because of the square
/// root). At the lowest limit a difference of less than a fifth is therefore never unusual, however
/// regular large numbers are.
const DEVIATION_MIN: f64 = 0.05 / 2.0;
/// Number of expected events at which a period without any events reaches the lowest limit. If
/// events arrive in bursts of four, such a gap happens by chance once in a million periods.
const SILENT: f64 = 4.0 * 13.8;

/// Number of time ranges read for each earlier period: three buckets, the hour, a short and a long
/// growth period, and the days before, which show whether there were any events at all.
const EACH: usize = 7;
/// Number of time ranges read for the present: two buckets, the hour, and the growth periods.
const OWN: usize = 3 + LEADS_MS.len();
/// The positions of the two buckets and the hour.
pub(super) const PRESENT: Range<usize> = 0..3;

/// How a number compares with what is usual.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(in crate::alert) struct Deviation {
    /// The deviation in multiples of the usual deviation. Negative if the number is lower than
    /// usual.
    pub by: f64,
    pub expected: f64,
}

impl Deviation {
    /// The smaller of two deviations. 0 if they have different signs.
    fn less(self, other: Self) -> Self {
        let nearer = if self.by.abs() <= other.by.abs() { self } else { other };
        if self.by * other.by < 0.0 { Self { by: 0.0, ..nearer } } else { nearer }
    }
}

impl Terms {
    /// Whether the rule derives its limit from past data, as `unusual` does.
    pub fn finds_its_limit(&self) -> bool {
        matches!(self.condition, Condition::Unusual { .. })
    }

    /// Sets the limit.
    #[must_use]
    pub fn with_limit(self, limit: f64) -> Self {
        if self.finds_its_limit() {
            Self { condition: Condition::Unusual { limit }, ..self }
        } else {
            self
        }
    }

    /// The deviation of a group in multiples of the usual deviation. Negative if the number is
    /// lower than usual.
    pub fn off(&self, seen: &[Seen]) -> f64 {
        judge(seen).map_or(0.0, |off| off.by)
    }

    /// Returns the absolute time range that `look` covers for the minute ending at `end_ms`.
    /// Earlier weeks follow the rule's time zone, because after a clock change people are active an
    /// hour earlier or later.
    pub fn window(&self, look: &Look, end_ms: i64) -> TimeRange {
        let (from_ms, to_ms) = (end_ms - look.from_ms, end_ms - look.to_ms);
        if !self.condition.follows_the_clock() || look.to_ms <= HOUR_MS {
            return TimeRange { from_ms, to_ms };
        }
        let zone = &self.query.zone.rules;
        let ahead_ms = |ms: i64| {
            Timestamp::from_millisecond(ms)
                .map_or(0, |at| i64::from(zone.to_offset(at).seconds()) * SECOND_MS)
        };
        let moved_ms = ahead_ms(end_ms) - ahead_ms(to_ms);
        TimeRange { from_ms: from_ms + moved_ms, to_ms: to_ms + moved_ms }
    }

    pub(in crate::alert) fn judge_unusual(&self, limit: f64, seen: &[Seen]) -> Finding {
        let value = seen.first().and_then(|now| now.value);
        let Some(Deviation { by, expected }) = judge(seen) else {
            return Finding { value, ..Finding::default() };
        };
        let is_silent = seen.get(2).is_some_and(|hour| hour.value == Some(0.0));
        let verdict = if expected.max(value.unwrap_or_default()) < self.min_events {
            Verdict::NotJudged
        } else if by.abs() > limit {
            Verdict::Holds
        } else if is_silent {
            // If no events are expected, as at night, their absence does not show that the problem
            // is over.
            Verdict::NotJudged
        } else if by.abs() > limit / 2.0 {
            Verdict::Between
        } else {
            Verdict::Well
        };
        Finding { verdict, value, expected: Some(expected) }
    }
}

pub(in crate::alert) fn looks() -> Vec<Look> {
    let look = |from_ms: i64, to_ms: i64| Look { of: Part::Metric, from_ms, to_ms };
    let lead = |ago: i64, lead: usize| look(ago + HOUR_MS + LEADS_MS[lead], ago + HOUR_MS);
    let mut looks = vec![look(BUCKET_MS, 0), look(2 * BUCKET_MS, BUCKET_MS), look(HOUR_MS, 0)];
    looks.extend((0..LEADS_MS.len()).map(|of| lead(0, of)));
    for (all, first) in [(WEEKS_MS.as_slice(), 1), (DAYS_MS.as_slice(), 0)] {
        for ago in all {
            looks.extend(
                [-1, 0, 1].map(|next| look(ago + (next + 1) * BUCKET_MS, ago + next * BUCKET_MS)),
            );
            let longer = lead(*ago, first + 1);
            looks.extend([
                look(ago + HOUR_MS, *ago),
                lead(*ago, first),
                longer,
                look(longer.from_ms + QUIET_MS_MAX, longer.from_ms),
            ]);
        }
    }
    looks
}

/// The positions in [`looks`] to leave out if those in `lacking` may lack events. An earlier period
/// is left out by its first position, also if the growth since then is not known.
pub(super) fn unusable(lacking: &[usize]) -> Vec<usize> {
    let lacks = |looks: Range<usize>| lacking.iter().any(|look| looks.contains(look));
    let periods = (0..WEEKS_MS.len() + DAYS_MS.len()).filter_map(|period| {
        let first = OWN + period * EACH;
        let leads = if period < WEEKS_MS.len() { 4..6 } else { 3..5 };
        // The last range only shows whether there were events.
        (lacks(leads) || lacks(first..first + EACH - 1)).then_some(first)
    });
    periods.chain(lacks(PRESENT).then_some(0)).collect()
}

/// Computes the deviation from the data for each range in [`looks`]. `None` if there is not enough
/// data.
pub(in crate::alert) fn judge(seen: &[Seen]) -> Option<Deviation> {
    // A sampled count varies as much as the number of its kept events. So all counts are scaled to
    // the lowest share of the last hours.
    let share_of = |seen: &Seen| Some(seen.number / seen.value?).filter(|share| *share > 0.0);
    let share = seen.get(..=PRESENT.end)?.iter().filter_map(share_of).fold(1.0, f64::min);
    if share == 1.0 {
        return judge_counts(seen);
    }
    let scaled = |seen: &Seen| Seen { value: seen.value.map(|count| count * share), ..*seen };
    let off = judge_counts(&Vec::from_iter(seen.iter().map(scaled)))?;
    Some(Deviation { expected: off.expected / share, ..off })
}

fn judge_counts(seen: &[Seen]) -> Option<Deviation> {
    let (own, then) = (seen.get(..OWN)?, seen.get(OWN..)?);
    let (weeks, days) = then.split_at_checked(WEEKS_MS.len() * EACH)?;
    let own: Vec<f64> = own.iter().map(|seen| seen.value).collect::<Option<_>>()?;
    let (by_weeks, weeks) = held_against(&own, &own[4..6], weeks).unzip();
    if weeks.is_some_and(|weeks| weeks >= TIMES_ENOUGH) {
        return by_weeks;
    }
    let by_days = held_against(&own, &own[3..5], days).map(|(off, _)| off);
    match (by_weeks, by_days) {
        (Some(by_weeks), Some(by_days)) => Some(by_weeks.less(by_days)),
        (one, other) => one.or(other).or_else(|| silence(&own)),
    }
}

/// Compares the present with the earlier periods. Returns the deviation and the number of periods
/// used, or `None` if none is usable.
fn held_against(own: &[f64], leads: &[f64], earlier: &[Seen]) -> Option<(Deviation, usize)> {
    let known =
        |then: &[Seen; EACH]| then.iter().map(|seen| seen.value).collect::<Option<Vec<f64>>>();
    let (periods, _) = earlier.as_chunks();
    let then: Vec<Vec<f64>> = periods
        .iter()
        .filter_map(known)
        .filter(|then| then[5..].iter().all(|count| *count > 0.0))
        .collect();
    if then.is_empty() {
        return None;
    }
    let unsure = if then.len() < TIMES_ENOUGH { 2.0 } else { 1.0 };
    // Growth is measured over both a short and a long period. After an outage yesterday, today
    // looks like growth by one measure but hardly by the other.
    let by = |lead: usize| {
        let growth = |then: &[f64]| {
            // The short period may be a weekend without events.
            let lead = if then[4] > 0.0 { lead } else { 1 };
            (leads[lead] / then[4 + lead]).clamp(1.0 / GROWTH_MAX, GROWTH_MAX)
        };
        let mut usual: Vec<f64> = then
            .iter()
            .flat_map(|then| then[..3].iter().map(|count| steady(count * growth(then))))
            .collect();
        let centre = median(&mut usual);
        usual.iter_mut().for_each(|value| *value = (*value - centre).abs());
        // For a normal distribution, 1.4826 times the median absolute deviation is the standard
        // deviation.
        let scale = (1.4826 * median(&mut usual)).max(DEVIATION_MIN * centre).max(1.0) * unsure;
        let mut hours: Vec<f64> = then.iter().map(|then| then[3] * growth(then)).collect();
        let expected = ((centre / 2.0).powi(2) - 0.375).max(0.0);
        let [now, before] =
            [0, 1].map(|bucket| Deviation { by: (steady(own[bucket]) - centre) / scale, expected });
        let both = now.less(before);
        let by = if own[2] == 0.0 {
            both.by.min(-LIMIT_MIN * median(&mut hours) / SILENT)
        } else {
            both.by
        };
        Deviation { by, expected }
    };
    Some((by(0).less(by(1)), then.len()))
}

/// Detects a complete stop of events, which is all that can be detected with less than a day of
/// data.
fn silence(own: &[f64]) -> Option<Deviation> {
    let an_hour = (own[3] / 3.0).min(own[4] / 24.0);
    let hours = match own {
        [_, _, 0.0, ..] => 1.0,
        [0.0, 0.0, ..] => 2.0 * BUCKET_MS as f64 / HOUR_MS as f64,
        _ => 0.0,
    };
    let expected = an_hour * BUCKET_MS as f64 / HOUR_MS as f64;
    (an_hour > 0.0).then_some(Deviation { by: -LIMIT_MIN * an_hour * hours / SILENT, expected })
}

/// Transforms a count so that its standard deviation is about 1, whatever its size (Anscombe,
/// 1948).
fn steady(count: f64) -> f64 {
    2.0 * (count.max(0.0) + 0.375).sqrt()
}

/// The median. 0 for an empty list.
fn median(values: &mut [f64]) -> f64 {
    values.sort_unstable_by(f64::total_cmp);
    let middle = values.len() / 2;
    match (values.get(middle.wrapping_sub(1)), values.get(middle)) {
        (Some(lower), Some(upper)) if values.len().is_multiple_of(2) => {
            f64::midpoint(*lower, *upper)
        }
        (_, Some(middle)) => *middle,
        (_, None) => 0.0,
    }
}

/// Chooses a rule's limit from its past deviations ([`Terms::off`]): the lowest limit that would
/// have caused at most one incident. A few that stand far above all others are taken to be real.
pub fn unusual_from(offs: &[f64]) -> f64 {
    let incidents = |limit: f64| {
        let (mut count, mut is_open) = (0, false);
        for off in offs {
            let is_off = off.abs() > if is_open { limit / 2.0 } else { limit };
            count += usize::from(is_off && !is_open);
            is_open = is_off;
        }
        count
    };
    let steps = std::iter::successors(Some(LIMIT_MIN), |limit| Some(limit * 1.1)).take(100);
    let lowest = |most| steps.clone().find(|limit| incidents(*limit) <= most).unwrap_or(f64::MAX);
    lowest(1).min(STANDS_OUT * lowest(REAL_INCIDENTS_MAX))
}

#[cfg(test)]
mod tests;
