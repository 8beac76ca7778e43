//! Parses a funnel query (`FunnelQuery`), prepares it for the current time (`PreparedFunnel`), and
//! builds its answer (`FunnelAnswer`).

mod answer;

use std::ops::Range;

use tallymesh_journeys::funnel::{Count, EXCLUSIONS_MAX, Funnel, Order, STEPS_MAX, Touch};

pub use answer::FunnelAnswer;

use super::duration::duration;
use super::gather::{Gathering, Others, ShardRowsQuery};
use super::steps::{self, Step, check_dimension};
use super::{bad, choice, take};
use crate::definition::DefinitionSet;
use crate::error::{ErrorCode, Problem, nearest};
use crate::limits::AUTO_POINTS_MAX;
use crate::query::plan::step_starts;
use crate::query::request::{
    MetricQuery, QueryParams, Step as TimeStep, StepWidth, TimeRange, put,
};
use crate::time::{DAY_MS, MINUTE_MS, SECOND_MS};

pub const FUNNEL_PARAMETERS: [&str; 21] = [
    "steps",
    "range",
    "from",
    "to",
    "tz",
    "week_start",
    "filter",
    "window",
    "count",
    "step_window",
    "order",
    "exclude",
    "grace",
    "group_by",
    "touch",
    "top",
    "step",
    "partial",
    "sample",
    "cache",
    "timeout_ms",
];
/// Defaults for parameters that are missing.
const RANGE_DEFAULT: &str = "7d";
const WINDOW_MS_DEFAULT: i64 = 7 * DAY_MS;
const GRACE_MS_DEFAULT: i64 = SECOND_MS;
/// The value of `window` that requires all steps to be in one visit. A visit ends after half an
/// hour of inactivity, as in `/v1/sessions`.
const OF_SESSION: &str = "session";
const VISIT_GAP_MS: i64 = 30 * MINUTE_MS;
/// Maximum of `sample`.
const SAMPLE_MAX: u64 = 1_000;
const GROUPS_DEFAULT: usize = 20;
/// Time that events may take to arrive. Nobody counts as dropped out until it has passed.
const SETTLED_AFTER_MS: i64 = MINUTE_MS;
/// Maximum number of time steps in a series. People are tracked separately for each step in which
/// they entered.
const POINTS_MAX: usize = 1_000;
/// Maximum number of time steps summed over all groups.
const CELLS_MAX: usize = 20_000;

/// A parsed funnel query.
#[derive(Clone, Debug, PartialEq)]
pub struct FunnelQuery {
    /// Time range, time zone, filters, groups and time steps, as in a metric query.
    pub number: MetricQuery,
    pub steps: Vec<Step>,
    order: Order,
    count: Count,
    is_of_visits: bool,
    /// One in this many people is read.
    sample: u64,
    window_ms: i64,
    step_windows_ms: Vec<i64>,
    exclude: Vec<(Step, Range<usize>)>,
    grace_ms: i64,
    touch: Touch,
    /// See [`Self::sliding`].
    span: Option<usize>,
    /// The query string.
    text: String,
}

/// Prints the query string, without parameters that do not affect the answer.
impl std::fmt::Display for FunnelQuery {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

pub(super) fn text_of(pairs: &[(String, String)]) -> String {
    let mut text = String::new();
    for (name, value) in
        pairs.iter().filter(|(name, _)| !["cache", "timeout_ms"].contains(&name.as_str()))
    {
        put(&mut text, name, value);
    }
    text
}

impl FunnelQuery {
    /// Parses the parameters.
    ///
    /// # Errors
    /// 422 with the invalid parameter, its limit, and a suggested correction.
    pub fn parse(pairs: Vec<(String, String)>) -> Result<Self, Problem> {
        Self::parse_with(pairs, &[])
    }

    /// Like `parse`, but also accepts the parameters in `others`, and ignores them.
    pub(super) fn parse_with(
        mut pairs: Vec<(String, String)>,
        others: &[&str],
    ) -> Result<Self, Problem> {
        known_names(&pairs, &[&FUNNEL_PARAMETERS[..], others].concat())?;
        let text = text_of(&pairs);
        let steps = take(&mut pairs, "steps")?.ok_or_else(|| {
            bad(
                "steps",
                "name the steps in their order: `steps=page_view,signup_started,signup_completed`",
            )
        })?;
        let steps = steps::parse("steps", &steps)?
            .into_iter()
            .map(|text| steps::step("steps", text))
            .collect::<Result<Vec<_>, _>>()?;
        if !(2..=STEPS_MAX).contains(&steps.len()) {
            return Err(bad(
                "steps",
                format!("a funnel has 2 to {STEPS_MAX} steps; this has {}", steps.len()),
            )
            .limit(STEPS_MAX as u64));
        }
        let orders = [("ordered", Order::Ordered), ("strict", Order::Strict), ("any", Order::Any)];
        let order = choice("order", take(&mut pairs, "order")?, &orders)?.unwrap_or_default();
        let touches = [("entry", Touch::Entry), ("first", Touch::First), ("last", Touch::Last)];
        let touch = choice("touch", take(&mut pairs, "touch")?, &touches)?;
        let counts =
            [("people", Count::People), ("entries", Count::Entries), ("sessions", Count::Visits)];
        let count = choice("count", take(&mut pairs, "count")?, &counts)?.unwrap_or_default();
        let sample = take(&mut pairs, "sample")?.map_or(Ok(1), |text| {
            let sample = text.parse().ok().filter(|sample| (1..=SAMPLE_MAX).contains(sample));
            sample.ok_or_else(|| {
                bad(
                    "sample",
                    format!("`sample={text}` must be a whole number from 1 to {SAMPLE_MAX}"),
                )
                .limit(SAMPLE_MAX)
            })
        })?;
        let is_session =
            |(name, text): &(String, String)| name == "window" && text.trim() == OF_SESSION;
        let is_of_visits =
            pairs.extract_if(.., |pair| is_session(pair)).count() > 0 || count == Count::Visits;
        let mut time =
            |name: &str| take(&mut pairs, name)?.map(|text| duration(name, &text)).transpose();
        let (window_ms, grace_ms) = (time("window")?, time("grace")?);
        let step_windows_ms = take(&mut pairs, "step_window")?
            .map(|text| step_windows(&text, steps.len()))
            .transpose()?
            .unwrap_or_default();
        let exclude = take(&mut pairs, "exclude")?
            .map(|text| exclusions(&text, steps.len()))
            .transpose()?
            .unwrap_or_default();
        if order == Order::Any && (!step_windows_ms.is_empty() || !exclude.is_empty()) {
            let field = if exclude.is_empty() { "step_window" } else { "exclude" };
            return Err(bad(
                field,
                format!(
                    "`{field}` is about the time between two steps, and `order=any` has no order \
                     of steps"
                ),
            ));
        }
        if count == Count::Entries
            && (order != Order::Ordered
                || is_of_visits
                || !step_windows_ms.is_empty()
                || !exclude.is_empty())
        {
            let detail = "`count=entries` follows the order of the steps within one window: leave \
                          out `order`, `step_window`, `exclude` and `window=session`, or count \
                          people";
            return Err(bad("count", detail));
        }
        let number = number(pairs)?;
        if touch.is_some() && number.group_by.is_empty() {
            return Err(bad(
                "touch",
                "`touch` selects the event that decides the group of a person: also set `group_by`",
            ));
        }
        Ok(Self {
            number,
            steps,
            order,
            count,
            is_of_visits,
            sample,
            window_ms: window_ms.unwrap_or(if is_of_visits { DAY_MS } else { WINDOW_MS_DEFAULT }),
            step_windows_ms,
            exclude,
            grace_ms: grace_ms.unwrap_or(GRACE_MS_DEFAULT),
            touch: touch.unwrap_or_default(),
            span: None,
            text,
        })
    }

    /// Makes each point of the series count the people who entered in the last `span` time steps,
    /// each once. For queries without groups.
    pub(crate) fn sliding(self, span: usize) -> Self {
        Self { span: Some(span), ..self }
    }

    /// Returns the sampling factor: one in this many people is read, and the counts are multiplied
    /// by it.
    pub fn sample(&self) -> usize {
        self.sample as usize
    }

    /// Restricts the query to the data that the caller may see.
    ///
    /// # Errors
    /// Any error that `narrow` returns.
    pub fn narrowed(
        mut self,
        narrow: impl FnOnce(MetricQuery) -> Result<MetricQuery, Problem>,
    ) -> Result<Self, Problem> {
        self.number = narrow(self.number)?;
        Ok(self)
    }

    /// Prepares the query for the current time.
    ///
    /// # Errors
    /// 422 for a time outside of the calendar, or for more time steps than a series may have.
    pub fn prepare(
        &self,
        tenant: &str,
        definitions: &DefinitionSet,
        now_ms: i64,
    ) -> Result<PreparedFunnel, Problem> {
        let number = &self.number;
        let range = number.period.at(now_ms, &number.zone)?;
        let starts = time_starts(number, range, GROUPS_DEFAULT)?;
        let steps =
            self.steps.iter().enumerate().flat_map(|(bit, step)| step.patterns(bit, definitions));
        let excluded = self
            .exclude
            .iter()
            .enumerate()
            .flat_map(|(kind, (step, _))| step.patterns(STEPS_MAX + kind, definitions));
        let others = match (self.order, self.touch) {
            (Order::Strict, _) => Others::All,
            // Any event extends a visit, so all events are needed.
            _ if self.is_of_visits => Others::All,
            (_, Touch::First | Touch::Last) => Others::Saying,
            (_, Touch::Entry) => Others::None,
        };
        let mut asked = ShardRowsQuery {
            tenant: tenant.to_owned(),
            patterns: steps.chain(excluded).collect(),
            filters: number.filters.clone(),
            groups: number.group_by.clone(),
            others,
            from_ms: range.from_ms.saturating_sub(self.grace_ms),
            to_ms: range.to_ms.saturating_add(self.window_ms),
            ..ShardRowsQuery::default()
        };
        if self.is_of_visits && self.order != Order::Strict {
            asked.keep_unmatched();
        }
        let funnel = Funnel {
            steps: self.steps.len(),
            order: self.order,
            window_ms: self.window_ms,
            step_windows_ms: self.step_windows_ms.clone(),
            exclusions: self.exclude.iter().map(|(_, ways)| ways.clone()).collect(),
            grace_ms: self.grace_ms,
            entries: range.from_ms..range.to_ms,
            settled_ms: now_ms.saturating_sub(SETTLED_AFTER_MS),
            count: self.count,
            visit_gap_ms: self.is_of_visits.then_some(VISIT_GAP_MS),
        };
        Ok(PreparedFunnel { asked, funnel, range, starts, touch: self.touch })
    }

    /// Returns the exclusions that none of the gathered events matches.
    pub fn unmatched_exclusions(&self, gathered: &Gathering) -> Vec<&Step> {
        // Most funnels exclude nothing, and there may be millions of rows to look at.
        let fits = if self.exclude.is_empty() { 0 } else { gathered.fits() >> STEPS_MAX };
        let all = self.exclude.iter().enumerate();
        all.filter(|(kind, _)| fits >> kind & 1 == 0).map(|(_, (step, _))| step).collect()
    }
}

/// Refuses unknown parameters.
pub(super) fn known_names(pairs: &[(String, String)], known: &[&str]) -> Result<(), Problem> {
    let Some((name, _)) = pairs.iter().find(|(name, _)| !known.contains(&name.as_str())) else {
        return Ok(());
    };
    let detail = format!("there is no parameter `{name}` here; there are {}", known.join(", "));
    Err(bad(name, detail).did_you_mean(nearest(name, known.iter().copied())))
}

/// Returns the start of each time step. Empty if the query has no `step`.
pub(super) fn time_starts(
    number: &MetricQuery,
    range: TimeRange,
    groups_default: usize,
) -> Result<Vec<i64>, Problem> {
    let points = |width: StepWidth| (range.length_ms() / width.ms()) as usize;
    let width = match number.step {
        TimeStep::None => return Ok(Vec::new()),
        TimeStep::Every(width) => width,
        TimeStep::Auto => StepWidth::ALL
            .into_iter()
            .find(|width| points(*width) <= AUTO_POINTS_MAX)
            .unwrap_or(StepWidth::Month),
    };
    if points(width) >= POINTS_MAX {
        let fits = StepWidth::ALL.into_iter().find(|width| points(*width) < POINTS_MAX);
        let detail = format!(
            "a step of {} gives more than {POINTS_MAX} points, and people are followed separately \
             for each; use a longer step",
            width.as_str()
        );
        let mut problem =
            Problem::new(ErrorCode::TooManyPoints, detail).field("step").limit(POINTS_MAX as u64);
        problem.suggested_step = fits.map(|width| width.as_str().to_owned());
        return Err(problem);
    }
    let starts = step_starts(range, width, &number.zone)?;
    let lines = if number.group_by.is_empty() { 1 } else { number.top.unwrap_or(groups_default) };
    if lines * starts.len() > CELLS_MAX {
        let detail = format!(
            "{lines} groups with {} steps of time each are more than {CELLS_MAX} points: use a \
             smaller `top`",
            starts.len()
        );
        return Err(Problem::new(ErrorCode::TooManyPoints, detail)
            .field("top")
            .limit(CELLS_MAX as u64));
    }
    Ok(starts)
}

/// Parses the parameters that are the same as in a metric query.
pub(super) fn number(pairs: Vec<(String, String)>) -> Result<MetricQuery, Problem> {
    let has_time = pairs
        .iter()
        .any(|(name, text)| ["range", "from", "to"].contains(&name.as_str()) && !text.is_empty());
    let defaults = [("metric", "*", true), ("range", RANGE_DEFAULT, !has_time)];
    let defaults = defaults
        .into_iter()
        .filter(|(.., is_missing)| *is_missing)
        .map(|(name, text, _)| (name.to_owned(), text.to_owned()));
    let number = MetricQuery::parse(&QueryParams::from_pairs(pairs.into_iter().chain(defaults))?)?;
    let filters = number.filters.iter().map(|filter| ("filter", &filter.dimension));
    for (field, name) in filters.chain(number.group_by.iter().map(|name| ("group_by", name))) {
        check_dimension(field, name)?;
    }
    Ok(number)
}

/// Parses `step_window`: one duration for all pairs of consecutive steps, or one for each pair.
fn step_windows(text: &str, steps: usize) -> Result<Vec<i64>, Problem> {
    let windows = text
        .split(',')
        .map(|text| duration("step_window", text))
        .collect::<Result<Vec<i64>, _>>()?;
    match windows.len() {
        1 => Ok(vec![windows[0]; steps - 1]),
        count if count == steps - 1 => Ok(windows),
        count => {
            let detail = format!(
                "{count} times for {} pairs of steps: give one for all of them, or one for each",
                steps - 1
            );
            Err(bad("step_window", detail))
        }
    }
}

/// Parses the exclusions: `refund@1-3` forbids a refund between the first and the third step, and
/// `refund` forbids it between any two steps.
fn exclusions(text: &str, steps: usize) -> Result<Vec<(Step, Range<usize>)>, Problem> {
    let one = |text: &str| {
        let between = text.rsplit_once('@').and_then(|(event, ways)| {
            let (from, to) = ways.split_once('-')?;
            Some((event, from.parse::<usize>().ok()?, to.parse::<usize>().ok()?))
        });
        let Some((event, from, to)) = between else {
            return Ok((steps::step("exclude", text)?, 0..steps - 1));
        };
        if from == 0 || from >= to || to > steps {
            return Err(bad(
                "exclude",
                format!("`@{from}-{to}` must name two steps in their order, from 1 to {steps}"),
            ));
        }
        Ok((steps::step("exclude", event)?, from - 1..to - 1))
    };
    let all = steps::parse("exclude", text)?.into_iter().map(one).collect::<Result<Vec<_>, _>>()?;
    if all.len() > EXCLUSIONS_MAX {
        return Err(bad("exclude", format!("more than {EXCLUSIONS_MAX}; join events as `a|b`"))
            .limit(EXCLUSIONS_MAX as u64));
    }
    Ok(all)
}

/// A query, prepared at a certain time.
#[derive(Clone, Debug, PartialEq)]
pub struct PreparedFunnel {
    pub asked: ShardRowsQuery,
    pub funnel: Funnel,
    /// Time range in which people enter the funnel.
    pub range: TimeRange,
    /// Start of each time step. Empty if no series is requested.
    pub starts: Vec<i64>,
    pub touch: Touch,
}

pub(super) fn share(part: u64, whole: u64) -> Option<f64> {
    (whole > 0).then(|| part as f64 / whole as f64)
}
