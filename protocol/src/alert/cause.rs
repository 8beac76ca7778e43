//! Looks for the cause of an incident: a property value whose share of the events suddenly changed,
//! while the other values continued as before.
//!
//! The time of an alert only says when the problem was noticed. A new rule, or one with a long time
//! window, notices it late, and the events just before the alert may already be affected. So this
//! module also looks for the moment of the change, by comparing each value's share before and after
//! every time step.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::Terms;
use super::condition::{Comparison, Condition, Way};

/// Minimum deviation of a share, in standard errors. Random variation stays below this even across
/// thousands of values and points in time.
const OFF_MIN: f64 = 5.0;
/// Minimum number of events that a value must have before or after the change, whichever is more.
/// With fewer, the statistics are not reliable.
const SEEN_MIN: f64 = 10.0;
/// Minimum relative change of a share at the change point itself.
const CHANGE_MIN: f64 = 0.33;
/// Minimum relative change while there is no previous day to compare with. It is higher because the
/// shares of countries change from hour to hour.
const CHANGE_MIN_AT_FIRST: f64 = 0.6;
/// Minimum number of steps for fitting a trend line. With fewer, their mean is used.
const LINE_STEPS_MIN: usize = 6;
/// Factor for the deviation at the change point itself. A fitted line is only half as certain at
/// its end as the mean is.
const AT_MOMENT: f64 = 2.0;
/// Factor for the deviation from the previous day, which is based on twice as many events.
const BY_DAY: f64 = 1.4;
/// The deviation, in standard errors, that random variation stays below nine times out of ten.
const USUAL: f64 = 1.65;

/// The result of the search. It is stored with the incident, so that everybody sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Cause {
    /// Time of the search, UTC milliseconds.
    pub at_ms: i64,
    /// The values that stand out, strongest first. Empty if all values changed alike.
    pub suspects: Vec<Suspect>,
    /// Properties that were examined.
    pub looked: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Suspect {
    pub dimension: String,
    pub value: Option<String>,
    /// Time at which the value's share changed.
    pub since_ms: i64,
    /// Number of events since the change, and the number expected if this value had changed like
    /// all others.
    pub now: f64,
    pub expected: f64,
}

/// The direction of an incident: fewer events than there should be, or more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    Less,
    More,
    Either,
}

impl Terms {
    pub fn side(&self) -> Side {
        // A formula may subtract or divide by a metric, so that more events lower its value.
        let is_plain = self.expression.is_none() && self.query.formula.is_none();
        match self.condition {
            _ if !is_plain => Side::Either,
            Condition::Absent
            | Condition::Compare { is: Comparison::Below | Comparison::AtMost, .. }
            | Condition::Change { way: Way::Dropped, .. } => Side::Less,
            Condition::Compare { .. } | Condition::Change { way: Way::Rose, .. } => Side::More,
            Condition::Change { way: Way::Changed, .. }
            | Condition::Unusual { .. }
            | Condition::Given => Side::Either,
        }
    }
}

/// Number of events per step, for each value of a property and for all together.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Shares {
    pub values: Vec<Vec<f64>>,
    pub all: Vec<f64>,
}

/// Search parameters: the number of steps on each side of a change point and, if steps are shorter
/// than a day, the number of steps in a day. The latter is used to compare with the same hours of
/// the previous day.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SearchSpan {
    pub width: usize,
    pub day: Option<usize>,
}

/// A value that stands out.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Outlier {
    /// Index of the value.
    pub value: usize,
    /// The first step with a changed share.
    pub step: usize,
    /// Deviation in standard errors.
    pub off: f64,
    /// The value's number of events since that step, and the number expected if it had changed like
    /// all other values.
    pub now: f64,
    pub expected: f64,
}

impl Shares {
    /// The value that stands out most, if any does. `noticed` is the step of the incident.
    pub fn outlier(&self, side: Side, span: SearchSpan, noticed: usize) -> Option<Outlier> {
        let all = added_up(&self.all);
        let first = self.all.iter().position(|count| *count > 0.0)?;
        let signs: &[f64] = match side {
            Side::Less => &[-1.0],
            Side::More => &[1.0],
            Side::Either => &[-1.0, 1.0],
        };
        let mut found: Option<Outlier> = None;
        for (value, counts) in self.values.iter().enumerate() {
            let part = added_up(counts);
            if part.last().is_none_or(|sum| *sum < SEEN_MIN) {
                continue;
            }
            for sign in signs {
                let series = ShareSeries { part: &part, all: &all, sign: *sign, first };
                if let Some((step, off)) = series.step(span, noticed)
                    && found.is_none_or(|found| off > found.off)
                    && let Some((now, expected)) = series.since(step, noticed)
                {
                    found = Some(Outlier { value, step, off, now, expected });
                }
            }
        }
        found
    }
}

fn added_up(counts: &[f64]) -> Vec<f64> {
    let sums = counts.iter().scan(0.0, |sum, count| {
        *sum += count;
        Some(*sum)
    });
    std::iter::once(0.0).chain(sums).collect()
}

/// Cumulative sums for one value and for all events.
struct ShareSeries<'c> {
    part: &'c [f64],
    all: &'c [f64],
    /// 1 to search for an increase, -1 for a decrease.
    sign: f64,
    /// The first step that has events.
    first: usize,
}

impl ShareSeries<'_> {
    fn steps(&self) -> usize {
        self.all.len() - 1
    }

    fn within(&self, steps: &Range<usize>) -> (f64, f64) {
        (self.part[steps.end] - self.part[steps.start], self.all[steps.end] - self.all[steps.start])
    }

    /// Deviation of a later share from an earlier one, in standard errors, and the variance of a
    /// single event. `None` if all events have this value, which explains nothing.
    fn off(&self, earlier: &Range<usize>, later: &Range<usize>) -> Option<(f64, f64)> {
        let ((before, all_before), (after, all_after)) = (self.within(earlier), self.within(later));
        let most = if self.sign < 0.0 { before } else { after };
        if all_before - before <= 0.0 || all_after <= 0.0 || most < SEEN_MIN {
            return None;
        }
        let share = (before + after) / (all_before + all_after);
        let variance = share * (1.0 - share);
        let error = (variance * (1.0 / all_before + 1.0 / all_after)).sqrt();
        (variance > 0.0)
            .then(|| (self.sign * (after / all_after - before / all_before) / error, variance))
    }

    /// Estimates the share at `moment` from a line fitted to `steps`, which lie on one side of it.
    /// Returns the estimate and its uncertainty. If a share only drifts, as a country's does from
    /// hour to hour, the lines from both sides meet.
    fn edge(&self, steps: Range<usize>, moment: usize) -> Option<(f64, f64)> {
        let (mut weight, mut x, mut xx, mut y, mut xy, mut count) = (0.0, 0.0, 0.0, 0.0, 0.0, 0);
        for step in steps {
            let (part, all) = self.within(&(step..step + 1));
            if all > 0.0 {
                let away = (step as f64 + 0.5 - moment as f64).abs();
                weight += all;
                x += all * away;
                xx += all * away * away;
                y += part;
                xy += part * away;
                count += 1;
            }
        }
        let spread = weight * xx - x * x;
        if count >= LINE_STEPS_MIN && spread > 1e-9 {
            return Some(((xx * y - x * xy) / spread, xx / spread));
        }
        (weight > 0.0).then(|| (y / weight, 1.0 / weight))
    }

    /// The moment at which the share changed most, and how certain that is.
    fn step(&self, SearchSpan { width, day }: SearchSpan, noticed: usize) -> Option<(usize, f64)> {
        let steps = self.steps();
        let has_day = day.is_some_and(|day| noticed >= self.first + day + width);
        let earliest = if has_day { self.first + day.unwrap_or_default() } else { self.first };
        let change_min = if has_day || day.is_none() { CHANGE_MIN } else { CHANGE_MIN_AT_FIRST };
        let (mut moments, mut candidates) = (Vec::with_capacity(steps), Vec::new());
        for moment in self.first + 1..steps {
            let (before, after) = (
                moment.saturating_sub(width).max(self.first)..moment,
                moment..steps.min(moment + width),
            );
            let Some((off, variance)) = self.off(&before, &after) else { continue };
            let (Some((was, unsure_before)), Some((is, unsure_after))) =
                (self.edge(before, moment), self.edge(after.clone(), moment))
            else {
                continue;
            };
            let at_moment =
                self.sign * (is - was) / (variance * (unsure_before + unsure_after)).sqrt();
            moments.push((moment, at_moment.abs()));
            let is_much = if self.sign < 0.0 {
                is <= was * (1.0 - change_min)
            } else {
                is * (1.0 - change_min) >= was
            };
            if !is_much || moment < earliest || moment > noticed + 1 {
                continue;
            }
            let by_day = day
                .filter(|day| moment >= *day)
                .and_then(|day| self.off(&(after.start - day..after.end - day), &after));
            let off = off
                .min(at_moment * AT_MOMENT)
                .min(by_day.map_or(f64::INFINITY, |(off, _)| off * BY_DAY));
            if off >= OFF_MIN {
                candidates.push((moment, off));
            }
        }
        let sure = candidates
            .into_iter()
            .map(|(moment, off)| (moment, off / unrest(&moments, moment, width)));
        sure.filter(|(_, off)| *off >= OFF_MIN).max_by(|(_, a), (_, b)| a.total_cmp(b))
    }

    /// Returns the value's number of events since a step, and the number expected if it had changed
    /// like all other values. `None` if its share was back to normal before the incident, because
    /// then it is not the cause.
    fn since(&self, step: usize, noticed: usize) -> Option<(f64, f64)> {
        let steps = self.steps();
        let length = (steps - step).min(step - self.first);
        let (before, after) = (step - length..step, step..steps);
        let ((was, all_was), (is, all_is)) = (self.within(&before), self.within(&after));
        let (then, all_then) = self.within(&(noticed.clamp(step, steps - 1)..steps));
        let change = |part: f64, all: f64| self.sign * (part / all - was / all_was);
        if all_then > 0.0 && change(then, all_then) < change(is, all_is) / 2.0 {
            return None;
        }
        (all_was > was).then(|| (is, was * (all_is - is) / (all_was - was)))
    }
}

/// Returns the factor (at least 1) by which the share fluctuates more than chance would explain,
/// measured away from `moment`.
fn unrest(moments: &[(usize, f64)], moment: usize, width: usize) -> f64 {
    let mut others: Vec<f64> = moments
        .iter()
        .filter(|(other, _)| other.abs_diff(moment) >= width)
        .map(|(_, off)| *off)
        .collect();
    if others.len() < width {
        return 1.0;
    }
    others.sort_unstable_by(f64::total_cmp);
    others.get(others.len() * 9 / 10).map_or(1.0, |off| (off / USUAL).max(1.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUARTERS: SearchSpan = SearchSpan { width: 12, day: Some(96) };
    const HOURS: SearchSpan = SearchSpan { width: 24, day: None };

    /// Reproducible random numbers with the variance of counts.
    struct Counts(u64);

    impl Counts {
        fn around(&mut self, mean: f64) -> f64 {
            // The sum of twelve numbers from 0 to 1 has the variance 1.
            let sum: f64 = (0..12)
                .map(|_| {
                    self.0 = self
                        .0
                        .wrapping_mul(6_364_136_223_846_793_005)
                        .wrapping_add(1_442_695_040_888_963_407);
                    (self.0 >> 11) as f64 / (1u64 << 53) as f64
                })
                .sum();
            (mean + (sum - 6.0) * mean.sqrt()).round().max(0.0)
        }
    }

    /// Fewer events happen at night.
    fn by_hour(hour: f64) -> f64 {
        0.35 + 0.65 * ((hour - 7.0) / 24.0 * std::f64::consts::TAU).sin().max(0.0)
    }

    fn shares(steps: usize, mean: impl Fn(usize, usize) -> f64, values: usize) -> Shares {
        let mut counts = Counts(7);
        let values: Vec<Vec<f64>> = (0..values)
            .map(|value| (0..steps).map(|step| counts.around(mean(value, step))).collect())
            .collect();
        let all = (0..steps).map(|step| values.iter().map(|counts| counts[step]).sum()).collect();
        Shares { values, all }
    }

    const MAILBOXES: [f64; 5] = [42.0, 20.0, 14.0, 12.0, 12.0];

    #[test]
    fn a_loss_is_found_with_its_time_even_if_noticed_late() {
        let of = |steps: usize, each: f64, lost: usize| {
            shares(
                steps,
                move |value, step| {
                    if value == 0 && step >= lost {
                        0.0
                    } else {
                        MAILBOXES[value] * each * by_hour(12.0)
                    }
                },
                5,
            )
        };
        // The change happened three hours ago and was noticed two hours later. Test it with and
        // without a previous day of data.
        for steps in [204, 100] {
            let found = of(steps, 1.0, steps - 12)
                .outlier(Side::Less, QUARTERS, steps - 4)
                .expect("it stands out");
            assert!(
                found.value == 0 && found.step.abs_diff(steps - 12) <= 1 && found.now < 50.0,
                "{found:?}"
            );
            assert!(
                (found.expected / (42.0 * 12.0 * by_hour(12.0)) - 1.0).abs() < 0.2,
                "{found:?}"
            );
        }
        // The change happened five days ago, but the rule only covers the last day.
        let found = of(200, 0.5, 75).outlier(Side::Less, HOURS, 176).expect("it stands out");
        assert!(found.value == 0 && found.step.abs_diff(75) <= 1, "{found:?}");
    }

    #[test]
    fn properties_common_to_all_events_or_changing_every_hour_are_no_cause() {
        let halved =
            shares(204, |value, step| MAILBOXES[value] * if step >= 190 { 0.5 } else { 1.0 }, 5);
        assert_eq!(halved.outlier(Side::Less, QUARTERS, 196), None);
        // One of the first three events has a very rare value.
        let rare = shares(
            100,
            |value, step| {
                if step == 0 { 1.0 } else { MAILBOXES[value] * if value == 4 { 0.02 } else { 1.0 } }
            },
            5,
        );
        assert_eq!(rare.outlier(Side::Less, QUARTERS, 90), None);
        // Countries wake up one after the other.
        for (steps, each, span, hours) in
            [(204, 20.0, QUARTERS, 0.25), (204, 400.0, QUARTERS, 0.25), (200, 400.0, HOURS, 1.0)]
        {
            let woken = |value: usize, step: usize| {
                each * by_hour((step as f64 * hours + value as f64 * 5.0) % 24.0)
            };
            for side in [Side::Less, Side::Either] {
                assert_eq!(
                    shares(steps, woken, 5).outlier(side, span, steps - 8),
                    None,
                    "{each} {side:?}"
                );
            }
        }
    }

    #[test]
    fn one_kind_of_error_is_a_suspect_only_while_it_is_frequent() {
        let timeouts = |until: usize| {
            shares(
                204,
                move |value, step| {
                    if value == 1 && (180..until).contains(&step) { 90.0 } else { 9.0 }
                },
                4,
            )
        };
        let found = timeouts(204).outlier(Side::More, QUARTERS, 182).expect("it stands out");
        assert!(
            found.value == 1 && found.step == 180 && found.now > 5.0 * found.expected,
            "{found:?}"
        );
        assert_eq!(
            timeouts(190).outlier(Side::More, QUARTERS, 200),
            None,
            "it was over before the incident"
        );
        assert_eq!(Shares::default().outlier(Side::More, QUARTERS, 0), None);
    }
}
