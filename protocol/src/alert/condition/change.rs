//! Judges conditions such as `dropped > 20% hour`. The last period is expected to differ from the
//! one before it as much as it did a week or a day ago.
//!
//! That expectation rests on three counts, so it is too uncertain to judge small totals. Two cases
//! need no such precision: all events stop, or there are several times as many as in any of them.

use super::{Against, Finding, Seen, Verdict, Way, bounds};
use crate::alert::Terms;

/// Number of events from which a stop or a surge is no chance, even if they come in bursts of eight.
const MANY: f64 = 100.0;
/// The factor by which a surge exceeds what the rule allows.
const SURGE: f64 = 5.0;

/// An earlier period: the counterparts of the last period and of the one before it, and a range
/// that shows whether there were events before them.
type Period = [Seen; 3];

/// The expected value, and the numbers of events that it is based on.
fn grown(before: &Seen, [later, first, older]: &Period) -> Option<(f64, Vec<f64>)> {
    let growth = later.value? / first.value.filter(|first| *first != 0.0)?;
    let is_known = [before, later, first, older].iter().all(|of| of.number > 0.0);
    let expected = before.value? * growth;
    is_known.then(|| (expected, vec![before.sure(), later.sure(), first.sure()]))
}

impl Terms {
    pub(super) fn judge_change(
        &self,
        way: Way,
        by: f64,
        against: Against,
        seen: &[Seen],
    ) -> Finding {
        let Some(([now, before], rest)) = seen.split_first_chunk() else {
            return Finding::default();
        };
        let (Some(value), Some(earlier)) = (now.value, before.value) else {
            return Finding::default();
        };
        let periods: &[Period] =
            rest.as_chunks().0.get(..against.usual().len()).unwrap_or_default();
        let usual = if against.usual().is_empty() {
            rest.first().filter(|older| older.number > 0.0).map(|_| (earlier, vec![before.sure()]))
        } else {
            periods.iter().find_map(|then| grown(before, then))
        };
        let most = periods.iter().filter_map(|[later, ..]| later.value).fold(earlier, f64::max);
        let is_surge =
            |expected: f64| now.sure() >= MANY && value > SURGE * (1.0 + by) * most.max(expected);
        let Some((expected, numbers)) = usual.filter(|(expected, _)| *expected > 0.0) else {
            return self.judge_without_ratio(way, by, now, periods, is_surge(0.0));
        };
        let found = |verdict| Finding { verdict, value: Some(value), expected: Some(expected) };
        if before.number < self.min_events {
            return found(Verdict::NotJudged);
        }
        let clear = self.clear.unwrap_or(by);
        let events_in = |total: f64| total / (earlier / before.sure());
        // Totals are subject to random variation, but the mean of given events is not.
        let by_chance = |total: f64| {
            if self.is_total {
                bounds::of_change(&[numbers.as_slice(), &[events_in(total)]].concat())
            } else {
                0.0
            }
        };
        let (floor, ceiling) = (expected * (1.0 - by), expected * (1.0 + by));
        let has_stopped = now.number == 0.0 && events_in(expected.min(earlier)) >= MANY;
        let has_dropped = has_stopped || value < floor * (1.0 - by_chance(floor));
        // Chance multiplies: a count that happened to be half its usual size halves the expectation.
        let has_risen = is_surge(expected) || value > ceiling * by_chance(ceiling).exp();
        let (is_low, is_high) =
            (value < expected * (1.0 - clear), value > expected * (1.0 + clear));
        let (holds, is_off) = match way {
            Way::Dropped => (has_dropped, is_low),
            Way::Rose => (has_risen, is_high),
            Way::Changed => (has_dropped || has_risen, is_low || is_high),
        };
        found(match (holds, is_off) {
            (true, _) => Verdict::Holds,
            (false, true) => Verdict::Between,
            (false, false) => Verdict::Well,
        })
    }

    /// Judges a total when one of the periods had no events, as with rare errors, or before a Monday
    /// in an office. The same period of last week is then all that is expected.
    fn judge_without_ratio(
        &self,
        way: Way,
        by: f64,
        now: &Seen,
        periods: &[Period],
        is_surge: bool,
    ) -> Finding {
        let unknown = Finding { value: now.value, ..Finding::default() };
        let Some([last_week, _, older]) = periods.first() else { return unknown };
        if !self.is_total || last_week.value.is_none() || older.number == 0.0 {
            return unknown;
        }
        let has_stopped = now.number == 0.0 && last_week.sure() >= MANY.max(self.min_events);
        let least = last_week.value.map(|then| then * (1.0 - self.clear.unwrap_or(by)));
        let is_back = last_week.number > 0.0 && now.value >= least;
        let verdict = match way {
            Way::Rose if is_surge && now.number >= self.min_events => Verdict::Holds,
            Way::Rose => Verdict::Well,
            Way::Dropped | Way::Changed if has_stopped => Verdict::Holds,
            Way::Dropped | Way::Changed if is_back => Verdict::Well,
            Way::Dropped | Way::Changed => return unknown,
        };
        Finding { verdict, value: now.value, expected: last_week.value }
    }
}
