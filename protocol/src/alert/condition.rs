//! The condition of a rule (`when`): what counts as an incident, which data has to be read, and how
//! it is judged.

mod bounds;
mod change;
mod history;
pub(super) mod incomplete;
pub(super) mod unusual;

use std::fmt;

use super::Terms;
use crate::query::request::formula::Figure;
use crate::query::request::{Aggregate, MetricQuery};
use crate::time::{DAY_MS, HOUR_MS};

const WEEK_MS: i64 = 7 * DAY_MS;
/// A metric may have no events for this long without being new: a weekend, from Friday evening.
const QUIET_MS_MAX: i64 = 3 * DAY_MS;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    Above,
    AtLeast,
    Below,
    AtMost,
}

impl Comparison {
    /// Whether the threshold `clear`, at which an incident ends, equals `limit` or lies on its
    /// healthy side.
    pub(super) fn is_well_at(self, clear: f64, limit: f64) -> bool {
        match self {
            Self::Above | Self::AtLeast => clear <= limit,
            Self::Below | Self::AtMost => clear >= limit,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    Dropped,
    Rose,
    Changed,
}

/// The period of a change: the last hour, day or week is compared with the one before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Against {
    Hour,
    Day,
    Week,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Condition {
    /// A comparison with a limit, such as `> 100` or `< 2%`.
    Compare { is: Comparison, limit: f64 },
    /// A relative change, such as `dropped > 20% hour`.
    Change { way: Way, by: f64, against: Against },
    /// No events arrived, written as `absent`.
    Absent,
    /// `unusual`: the deviation exceeds this multiple of the usual deviation.
    Unusual { limit: f64 },
    /// Any value is an incident. Used for PromQL expressions with their own condition.
    Given,
}

/// The part of a rule's query that is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    Metric,
    /// The denominator of a share.
    Per,
}

/// A time range to read, relative to the end of the minute that is being evaluated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Look {
    pub of: Part,
    /// How long before the end of the minute the range begins and ends, in milliseconds.
    pub from_ms: i64,
    pub to_ms: i64,
}

/// The data read for one time range ([`Look`]). Only complete answers are used, because missing
/// data must not be mistaken for zero.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Seen {
    /// `None` if there is no value, like the mean of nothing.
    pub value: Option<f64>,
    /// Number of events behind the value, or of users if those are counted. For a formula, the
    /// largest of its operands.
    pub number: f64,
    /// Possible random error of a formula. 0 for everything else.
    pub error: f64,
}

impl Seen {
    /// Returns the number of events at which a total would be as certain as this value.
    fn sure(&self) -> f64 {
        if self.error > 0.0 {
            bounds::as_sure_as(self.value.unwrap_or_default(), self.error)
        } else {
            self.number
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Verdict {
    /// There is not enough data. The previous state stays.
    #[default]
    NotJudged,
    /// The condition does not hold, and an incident may end.
    Well,
    /// The condition does not hold, but an incident does not end yet.
    Between,
    Holds,
}

/// The result for one group at the end of one minute.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Finding {
    pub verdict: Verdict,
    pub value: Option<f64>,
    /// The expected value, if the rule is about a change.
    pub expected: Option<f64>,
}

const EXAMPLES: &str =
    "`> 100`, `< 2%`, `dropped > 20% hour`, `rose > 50% day`, `unusual` or `absent`";

impl Condition {
    /// Whether it compares with the same local time of earlier days.
    pub(super) fn follows_the_clock(self) -> bool {
        matches!(self, Self::Unusual { .. } | Self::Change { .. })
    }

    /// Parses a condition.
    ///
    /// # Errors
    /// A readable description of the problem.
    pub fn parse(text: &str) -> Result<Self, String> {
        let spaced =
            text.replace(">=", " ≥ ").replace("<=", " ≤ ").replace('>', " > ").replace('<', " < ");
        let words: Vec<&str> = spaced.split_whitespace().collect();
        let unknown = || format!("`{text}` is not a condition; write for example {EXAMPLES}");
        match words.as_slice() {
            ["absent"] => Ok(Self::Absent),
            ["unusual"] => Ok(Self::Unusual { limit: unusual::LIMIT_MIN }),
            [sign @ (">" | "<" | "≥" | "≤"), limit] => {
                let is = match *sign {
                    ">" => Comparison::Above,
                    "≥" => Comparison::AtLeast,
                    "<" => Comparison::Below,
                    _ => Comparison::AtMost,
                };
                Ok(Self::Compare { is, limit: number(limit).ok_or_else(unknown)? })
            }
            [way @ ("dropped" | "rose" | "changed"), rest @ ..] => {
                let way = match *way {
                    "dropped" => Way::Dropped,
                    "rose" => Way::Rose,
                    _ => Way::Changed,
                };
                let [">", by, against] = rest else {
                    return Err(format!(
                        "`{text}` is incomplete; write for example `dropped > 20% hour`, with \
                         hour, day or week"
                    ));
                };
                let by = by.ends_with('%').then(|| number(by)).flatten().filter(|by| *by > 0.0);
                let by = by.ok_or_else(|| {
                    format!("`{text}`: a change is compared with a percentage, such as 20%")
                })?;
                if way == Way::Dropped && by >= 1.0 {
                    return Err("a number cannot drop by more than 100 %; use `absent` to notice \
                                that there are no events"
                        .to_owned());
                }
                let against = match *against {
                    "hour" => Against::Hour,
                    "day" => Against::Day,
                    "week" => Against::Week,
                    other => {
                        return Err(format!(
                            "`{other}` is not a period to compare with; use hour, day or week"
                        ));
                    }
                };
                Ok(Self::Change { way, by, against })
            }
            _ => Err(unknown()),
        }
    }
}

/// Parses a number such as `100`, `2.5` or `2%`.
pub(super) fn number(text: &str) -> Option<f64> {
    let (digits, scale) = text.strip_suffix('%').map_or((text, 1.0), |digits| (digits, 100.0));
    let is_plain = !digits.is_empty()
        && digits.bytes().all(|b| b.is_ascii_digit() || matches!(b, b'.' | b'-' | b'_'));
    digits
        .replace('_', "")
        .parse::<f64>()
        .ok()
        .filter(|number| is_plain && number.is_finite())
        .map(|number| number / scale)
}

impl Against {
    pub(super) const fn ms(self) -> i64 {
        match self {
            Self::Hour => HOUR_MS,
            Self::Day => DAY_MS,
            Self::Week => WEEK_MS,
        }
    }

    /// The offsets of earlier periods with which a change is compared, to find out what is usual:
    /// every hour at night has fewer events than the one before, and every Saturday fewer than a
    /// Friday. The first period with enough data is used.
    pub(super) const fn usual(self) -> &'static [i64] {
        match self {
            Self::Hour => &[WEEK_MS, DAY_MS],
            Self::Day => &[WEEK_MS],
            Self::Week => &[],
        }
    }
}

impl fmt::Display for Against {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Hour => "hour",
            Self::Day => "day",
            Self::Week => "week",
        })
    }
}

impl Terms {
    /// Returns the time ranges that have to be read to evaluate the rule at the end of a minute.
    pub fn looks(&self) -> Vec<Look> {
        let metric = |from_ms, to_ms| Look { of: Part::Metric, from_ms, to_ms };
        let mut looks = match self.condition {
            Condition::Compare { .. } | Condition::Absent | Condition::Given => {
                let per = self.per.as_ref().map(|_| Look {
                    of: Part::Per,
                    from_ms: self.over_ms,
                    to_ms: 0,
                });
                std::iter::once(metric(self.over_ms, 0)).chain(per).collect()
            }
            Condition::Change { against, .. } => {
                let span = against.ms();
                let mut looks = vec![metric(span, 0), metric(2 * span, span)];
                for ago in against.usual() {
                    // Read the same two ranges in the earlier period, and the days before them.
                    // If those have no events, the data may begin partway through the older range,
                    // and no comparison is possible.
                    looks.extend([
                        metric(ago + span, *ago),
                        metric(ago + 2 * span, ago + span),
                        metric(ago + 2 * span + QUIET_MS_MAX, ago + 2 * span),
                    ]);
                }
                if against.usual().is_empty() {
                    looks.push(metric(2 * span + QUIET_MS_MAX, 2 * span));
                }
                looks
            }
            Condition::Unusual { .. } => unusual::looks(),
        };
        if !self.group_by.is_empty() {
            // A group exists for a day after its last event.
            let from_ms = looks.first().map_or(0, |first| first.from_ms);
            looks.push(metric(from_ms + DAY_MS, from_ms));
        }
        looks
    }

    /// Evaluates the rule for one group. `seen` holds the data for each range in [`Self::looks`].
    pub fn judge(&self, seen: &[Seen]) -> Finding {
        let at = |look: usize| seen.get(look).copied().unwrap_or_default();
        let now = at(0);
        if self.expression.is_some() {
            return self.judge_expression(now);
        }
        // A group in which every attempt fails has only the denominator to show that it exists.
        let is_tried = self.per.is_some() && self.is_about_less() && at(1).number > 0.0;
        if !self.group_by.is_empty()
            && !is_tried
            && now.number == 0.0
            && seen.last().is_none_or(|there| there.number == 0.0)
        {
            return Finding { verdict: Verdict::Well, ..Finding::default() };
        }
        match self.condition {
            Condition::Absent => Finding {
                verdict: if now.number == 0.0 { Verdict::Holds } else { Verdict::Well },
                value: Some(now.number),
                expected: None,
            },
            Condition::Compare { is, limit } => match self.per {
                Some(_) => self.judge_share(is, limit, now, at(1)),
                None if now.number < self.min_events => {
                    Finding { value: now.value, ..Finding::default() }
                }
                None => now.value.map_or_else(Finding::default, |value| {
                    self.compare(is, limit, value, (value - now.error, value + now.error))
                }),
            },
            Condition::Given => Finding::default(),
            Condition::Change { way, by, against } => self.judge_change(way, by, against, seen),
            Condition::Unusual { limit } => self.judge_unusual(limit, seen),
        }
    }

    fn judge_expression(&self, now: Seen) -> Finding {
        match (now.value, self.condition) {
            // As in Prometheus, a missing series means that all is well.
            (None, _) if now.number == 0.0 => {
                Finding { verdict: Verdict::Well, ..Finding::default() }
            }
            // A division of zero by zero is not judged.
            (None, _) => Finding::default(),
            (Some(value), Condition::Compare { is, limit }) => {
                self.compare(is, limit, value, (value, value))
            }
            (value, _) => Finding { verdict: Verdict::Holds, value, expected: None },
        }
    }

    /// Computes the value of the formula from the data for each operand. If the rule has no
    /// formula, returns the data unchanged.
    pub fn reckoned(&self, figures: &[Seen]) -> Seen {
        let Some(formula) = &self.query.formula else {
            return figures.first().copied().unwrap_or_default();
        };
        let figure = |at: usize| {
            let Seen { value, number, .. } = *figures.get(at)?;
            let is_total =
                formula.operands.get(at).is_some_and(|operand| operand.aggregate.has_zero());
            value.map(|value| Figure {
                value,
                error: if is_total { bounds::of_total(value, number) } else { 0.0 },
            })
        };
        let reckoned = formula.expression.evaluate(&figure);
        Seen {
            value: reckoned.map(|figure| figure.value),
            number: figures.iter().map(|seen| seen.number).fold(0.0, f64::max),
            error: reckoned.map_or(0.0, |figure| figure.error),
        }
    }

    /// The data of a group without events.
    pub fn nothing(&self) -> Seen {
        if self.expression.is_some() {
            return Seen::default();
        }
        let of_figure = |figure: &MetricQuery| {
            let is_total = figure.aggregates.first().is_some_and(Aggregate::has_zero);
            Seen { value: is_total.then_some(0.0), ..Seen::default() }
        };
        self.reckoned(&self.query.figures().iter().map(of_figure).collect::<Vec<_>>())
    }

    /// Whether there is always exactly one group, even without events.
    pub fn is_of_one(&self) -> bool {
        self.group_by.is_empty() && self.expression.is_none()
    }

    fn judge_share(&self, is: Comparison, limit: f64, part: Seen, whole: Seen) -> Finding {
        let (Some(a), Some(b)) = (part.value, whole.value) else { return Finding::default() };
        if b <= 0.0 || whole.number < self.min_events {
            return Finding::default();
        }
        let share = a / b;
        if !self.is_count {
            return self.compare(is, limit, share, (share, share));
        }
        // If events were sampled, only the stored ones contribute to the certainty.
        let kept = if a > 0.0 { (part.number / a).min(1.0) } else { (whole.number / b).min(1.0) };
        self.compare(is, limit, share, bounds::of_share(a * kept, b * kept, limit))
    }

    /// Compares a value with the limit. It is an incident only if the whole confidence interval is
    /// beyond the limit.
    fn compare(&self, is: Comparison, limit: f64, value: f64, (low, high): (f64, f64)) -> Finding {
        let clear = self.clear.unwrap_or(limit);
        let (holds, well) = match is {
            Comparison::Above => (low > limit, value <= clear),
            Comparison::AtLeast => (low >= limit, value < clear),
            Comparison::Below => (high < limit, value >= clear),
            Comparison::AtMost => (high <= limit, value > clear),
        };
        let verdict = match (holds, well) {
            (true, _) => Verdict::Holds,
            (false, true) => Verdict::Well,
            (false, false) => Verdict::Between,
        };
        Finding { verdict, value: Some(value), expected: None }
    }

    /// Whether the current minute can be evaluated before it is over, because more events can only
    /// confirm the condition.
    pub fn can_only_rise(&self) -> bool {
        let rises = matches!(
            self.condition,
            Condition::Compare { is: Comparison::Above | Comparison::AtLeast, .. }
        );
        rises && self.per.is_none() && self.is_count
    }

    /// For rules that fire on low values, the time after the first event during which a total is
    /// too low to be judged: half an hour has fewer events than an hour.
    pub(super) fn grows_for_ms(&self) -> i64 {
        let is_less = matches!(
            self.condition,
            Condition::Compare { is: Comparison::Below | Comparison::AtMost, .. }
        );
        if is_less && self.per.is_none() && self.expression.is_none() { self.over_ms } else { 0 }
    }

    /// What sampling does to the rule, in words. `None` if the rule allows for it.
    pub fn under_sampling(&self) -> Option<&'static str> {
        match self.condition {
            Condition::Absent => Some("`absent` also holds if no event happens to be kept"),
            Condition::Compare { .. } if self.min_events > 1.0 => {
                Some("`min_events` counts only the kept events, and with fewer nothing is judged")
            }
            _ => None,
        }
    }

    /// Whether lower values are worse.
    pub fn is_about_less(&self) -> bool {
        matches!(
            self.condition,
            Condition::Absent
                | Condition::Compare { is: Comparison::Below | Comparison::AtMost, .. }
        )
    }
}
