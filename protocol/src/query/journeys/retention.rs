//! Retention queries: how many people come back in each period.

use serde::{Deserialize, Serialize};
use tallymesh_journeys::retention::{RETURN, Retention, START};
use tallymesh_journeys::{People, Stop};
use utoipa::ToSchema;

use super::funnel::{known_names, number, share, text_of};
use super::gather::ShardRowsQuery;
use super::receipt::JourneyReceipt;
use super::steps::{self, Step};
use super::{bad, choice, take};
use crate::definition::DefinitionSet;
use crate::error::Problem;
use crate::query::plan::step_starts;
use crate::query::request::{MetricQuery, StepWidth, TimeRange};
use crate::time::{DAY_MS, rfc3339};

pub const RETENTION_PARAMETERS: [&str; 15] = [
    "start",
    "return",
    "period",
    "periods",
    "cohort",
    "mode",
    "clock",
    "range",
    "from",
    "to",
    "tz",
    "week_start",
    "filter",
    "partial",
    "timeout_ms",
];
/// Maximum number of periods after the first one.
const PERIODS_MAX: usize = 60;
const PERIODS_DEFAULT: usize = 7;
/// Maximum number of cohorts in an answer.
const COHORTS_MAX: usize = 200;

/// A parsed retention query.
#[derive(Clone, Debug, PartialEq)]
pub struct RetentionQuery {
    pub number: MetricQuery,
    pub start: Step,
    pub comes_back: Step,
    width: StepWidth,
    periods: usize,
    is_every: bool,
    is_ever: bool,
    is_or_later: bool,
    is_rolling: bool,
    text: String,
}

/// Prints the query as a URL path with its query string.
impl std::fmt::Display for RetentionQuery {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "/v1/retention?{}", self.text)
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct PreparedRetention {
    pub asked: ShardRowsQuery,
    pub range: TimeRange,
    retention: Retention,
    now_ms: i64,
}

/// How many people in a cohort returned in one period.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RetentionCell {
    /// Number of people who returned.
    pub people: u64,
    /// Share of the cohort that returned, from 0 to 1. Null if the cohort is empty.
    #[schema(required)]
    pub share: Option<f64>,
    /// Whether the period has ended for everyone in the cohort. Until then, more people may return.
    pub complete: bool,
}

/// People who started in the same period.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Cohort {
    /// Start of the cohort's period.
    #[schema(format = DateTime)]
    pub from: String,
    /// Size of the cohort.
    pub people: u64,
    /// People who returned within the starting period, for example by signing up and making a
    /// purchase on the same day.
    #[serde(default)]
    #[schema(required)]
    pub same_period: RetentionCell,
    /// The subsequent periods.
    pub periods: Vec<RetentionCell>,
}

/// How many people returned, by cohort.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RetentionAnswer {
    /// The cohorts, in chronological order.
    pub data: Vec<Cohort>,
    /// Mean retention rate for each period, weighted by cohort size. Only cohorts for which the
    /// period has ended are included. Null if it has not ended for any cohort.
    pub mean: Vec<Option<f64>>,
    pub receipt: JourneyReceipt,
}

impl RetentionQuery {
    /// Parses the parameters.
    ///
    /// # Errors
    /// 422 with the invalid parameter, its limit, and a suggested correction.
    pub fn parse(mut pairs: Vec<(String, String)>) -> Result<Self, Problem> {
        known_names(&pairs, &RETENTION_PARAMETERS)?;
        let text = text_of(&pairs);
        let mut event = |name: &str, default: Option<&str>| {
            let said = take(&mut pairs, name)?.or_else(|| default.map(str::to_owned));
            let said = said.ok_or_else(|| {
                bad(
                    name,
                    format!(
                        "name the event with which a person enters a cohort: \
                         `{name}=signup_completed`"
                    ),
                )
            })?;
            steps::step(name, &said)
        };
        let (start, comes_back) = (event("start", None)?, event("return", Some("*"))?);
        let widths =
            [("day", StepWidth::Day), ("week", StepWidth::Week), ("month", StepWidth::Month)];
        let width =
            choice("period", take(&mut pairs, "period")?, &widths)?.unwrap_or(StepWidth::Day);
        let periods = take(&mut pairs, "periods")?.map_or(Ok(PERIODS_DEFAULT), |text| {
            let periods = text.parse().ok().filter(|periods| (1..=PERIODS_MAX).contains(periods));
            periods.ok_or_else(|| {
                bad(
                    "periods",
                    format!("`periods={text}` must be a whole number from 1 to {PERIODS_MAX}"),
                )
                .limit(PERIODS_MAX as u64)
            })
        })?;
        let cohorts =
            [("first", (false, false)), ("every", (true, false)), ("ever", (false, true))];
        let (is_every, is_ever) =
            choice("cohort", take(&mut pairs, "cohort")?, &cohorts)?.unwrap_or_default();
        let is_or_later =
            choice("mode", take(&mut pairs, "mode")?, &[("on", false), ("from", true)])?
                .unwrap_or(false);
        let is_rolling =
            choice("clock", take(&mut pairs, "clock")?, &[("calendar", false), ("rolling", true)])?
                .unwrap_or(false);
        if is_rolling && width == StepWidth::Month {
            return Err(bad(
                "clock",
                "months differ in length: for periods from each person's own start use \
                 `period=day` or `period=week`",
            ));
        }
        Ok(Self {
            number: number(pairs)?,
            start,
            comes_back,
            width,
            periods,
            is_every,
            is_ever,
            is_or_later,
            is_rolling,
            text,
        })
    }

    /// Prepares the query for the current time.
    ///
    /// # Errors
    /// 422 for a time outside of the calendar, or too many cohorts.
    pub fn prepare(
        &self,
        tenant: &str,
        definitions: &DefinitionSet,
        now_ms: i64,
    ) -> Result<PreparedRetention, Problem> {
        let range = self.number.period.at(now_ms, &self.number.zone)?;
        // This check avoids iterating day by day over a range of up to ten thousand years.
        let is_short = range.length_ms() / self.width.ms() <= 2 * COHORTS_MAX as i64;
        let cohorts = if is_short {
            step_starts(range, self.width, &self.number.zone)?.len()
        } else {
            usize::MAX
        };
        if cohorts > COHORTS_MAX {
            let detail = format!(
                "the range has more than {COHORTS_MAX} cohorts: use a shorter range, or a longer \
                 `period`"
            );
            return Err(bad("range", detail).limit(COHORTS_MAX as u64));
        }
        // Extend the range to include the end of the last period. Some months, and days on which
        // clocks change, are longer than average.
        let longest_ms = self.width.ms() + self.width.ms() / 10 + DAY_MS / 12;
        let to_ms = range.to_ms.saturating_add(longest_ms.saturating_mul(self.periods as i64 + 2));
        let mut borders = step_starts(TimeRange { to_ms, ..range }, self.width, &self.number.zone)?;
        borders.truncate(cohorts + self.periods + 1);
        let end_ms = borders.last().copied().unwrap_or(range.to_ms);
        let end_ms = if self.is_rolling { end_ms.saturating_add(self.width.ms()) } else { end_ms };
        let asked = ShardRowsQuery {
            tenant: tenant.to_owned(),
            patterns: self
                .start
                .patterns(START, definitions)
                .chain(self.comes_back.patterns(RETURN, definitions))
                .collect(),
            filters: self.number.filters.clone(),
            from_ms: if self.is_ever {
                0
            } else {
                borders.first().copied().unwrap_or(range.from_ms)
            },
            // A person who comes back at any later time counts for all earlier periods.
            to_ms: if self.is_or_later { end_ms.max(now_ms) } else { end_ms },
            ..ShardRowsQuery::default()
        };
        // Cohorts cover their whole periods, and the receipt has to say so. The answer is only
        // complete if all events of the first period are still stored.
        let last_ms = borders.get(cohorts).map_or(range.to_ms, |end_ms| now_ms.min(*end_ms));
        let range = TimeRange {
            from_ms: borders.first().copied().unwrap_or(range.from_ms),
            to_ms: last_ms.max(range.to_ms),
        };
        let retention = Retention {
            borders,
            cohorts,
            periods: self.periods,
            own_clock_ms: self.is_rolling.then(|| self.width.ms()),
            is_every: self.is_every,
            is_ever: self.is_ever,
            is_or_later: self.is_or_later,
        };
        Ok(PreparedRetention { asked, range, retention, now_ms })
    }

    /// Counts the cohorts and creates the answer. Returns `None` if the query was cancelled.
    pub fn answer(
        &self,
        prepared: &PreparedRetention,
        people: &People,
        receipt: JourneyReceipt,
        should_stop: Stop<'_>,
    ) -> Option<RetentionAnswer> {
        let PreparedRetention { retention, now_ms, .. } = prepared;
        let counted = retention.tally(people, should_stop)?;
        let mut sums = vec![(0, 0); self.periods];
        let mut data = Vec::with_capacity(counted.len());
        for (cohort, (counted, start)) in counted.iter().zip(&retention.borders).enumerate() {
            let all = counted[0];
            let cell = |(period, people): (usize, &u64)| RetentionCell {
                people: *people,
                share: share(*people, all),
                complete: retention.is_over(cohort, period, *now_ms),
            };
            let periods: Vec<RetentionCell> =
                counted.iter().enumerate().take(self.periods + 1).skip(1).map(cell).collect();
            let same_period = cell((0, &counted[self.periods + 1]));
            for (sum, cell) in sums.iter_mut().zip(&periods).filter(|(_, cell)| cell.complete) {
                *sum = (sum.0 + cell.people, sum.1 + all);
            }
            data.push(Cohort { from: rfc3339(*start), people: all, same_period, periods });
        }
        Some(RetentionAnswer {
            data,
            mean: sums.into_iter().map(|(part, whole)| share(part, whole)).collect(),
            receipt: receipt.of(people),
        })
    }
}
