//! Parses the parameters of a metric query into a `MetricQuery`, in which every parameter has its
//! type and is within its limits. Names of dimensions are resolved later by `Resolved`, and
//! everything that depends on the current time by `PreparedQuery`, so a query can be used again and
//! again.

mod agg;

use std::slice::from_ref;
use std::sync::Arc;

use super::formula::{Formula, Part};
use super::moment::compare::Compare;
use super::moment::{Period, Zone, moment};
use super::params::{FORMAT, QueryParams, too_many_filters};
use super::split::{split_list, unescape};
use super::{Aggregate, Running, Step, StepWidth};
use crate::error::{ErrorCode, Problem, nearest};
use crate::filter::Filter;
use crate::limits::{
    FILTER_VALUES_MAX, FILTERS_MAX, GROUP_BY_MAX, GROUPS_APART_MAX, QUERY_TIMEOUT_MS_MAX,
    ROWS_DEFAULT, ROWS_MAX, RUNNING_STEPS_MAX,
};
use crate::query::token::WriteToken;
use agg::aggregates;

/// The parameter `order=`. Ties are resolved by time and group, so that the same query always has
/// the same answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Order {
    #[default]
    Time,
    TimeDescending,
    /// By the first aggregate. Null comes last.
    Value,
    ValueDescending,
}

/// The parameter `partial=`: what to do if a shard does not answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Partial {
    #[default]
    Fail,
    Allow,
}

/// The parameter `fill=`: what to return for steps without events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Fill {
    #[default]
    None,
    /// Counts and sums are 0, other values are null.
    Zero,
    Null,
}

/// The parameter `format=`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ResponseFormat {
    #[default]
    Json,
    Csv,
    /// CSV for spreadsheets.
    Sheet,
    /// Arrow IPC stream.
    Arrow,
}

#[derive(Clone, Debug, PartialEq)]
pub struct MetricQuery {
    pub metric: String,
    /// The requested aggregates: at least one, without duplicates.
    pub aggregates: Vec<Aggregate>,
    /// The event field to aggregate, if it is not the metric's own value field:
    /// `sum(properties.amount)`.
    pub value: Option<String>,
    /// The field that `users` counts, if it is not the user: `users(properties.account)`.
    pub users_of: Option<String>,
    /// The formula, if any. `metric` and `aggregates` then describe its first operand.
    pub formula: Option<Arc<Formula>>,
    pub period: Period,
    pub step: Step,
    pub running: Option<Running>,
    /// The dimensions to group by, in the order of the query and without duplicates.
    pub group_by: Vec<String>,
    /// Number of groups that are returned separately: those with the highest first aggregate over
    /// the whole range. All others are combined into one.
    pub top: Option<usize>,
    pub filters: Vec<Filter>,
    pub order: Order,
    pub limit: usize,
    pub zone: Zone,
    pub partial: Partial,
    /// Whether an archived file is an error instead of a gap, as with an explicit `partial=fail`,
    /// and by default in formats other than JSON.
    pub refuses_gaps: bool,
    pub fill: Fill,
    /// Whether to count distinct users exactly, from raw events.
    pub exact: bool,
    /// If set, only events that had arrived by this time are counted. In UTC milliseconds.
    pub as_of_ms: Option<i64>,
    pub compare: Option<Compare>,
    pub timeout_ms: Option<u64>,
    pub format: ResponseFormat,
    /// Token from a write that the answer must include.
    pub token: Option<WriteToken>,
    /// Whether a cached answer is acceptable. Such an answer reports its age.
    pub may_be_cached: bool,
    /// The cursor from the previous page. Later pages use the range of the first one.
    pub cursor: Option<String>,
}

impl MetricQuery {
    /// A query for the number of events, with default values for everything else.
    pub fn new(metric: impl Into<String>, period: Period) -> Self {
        Self {
            metric: metric.into(),
            aggregates: vec![Aggregate::Count],
            value: None,
            users_of: None,
            formula: None,
            period,
            step: Step::None,
            running: None,
            group_by: Vec::new(),
            top: None,
            filters: Vec::new(),
            order: Order::default(),
            limit: ROWS_DEFAULT,
            zone: Zone::utc(),
            partial: Partial::default(),
            refuses_gaps: false,
            fill: Fill::default(),
            exact: false,
            as_of_ms: None,
            compare: None,
            timeout_ms: None,
            format: ResponseFormat::default(),
            token: None,
            may_be_cached: false,
            cursor: None,
        }
    }

    /// Parses the parameters.
    ///
    /// # Errors
    /// 422 with the invalid parameter, its limit, and a suggested correction.
    pub fn parse(params: &QueryParams) -> Result<Self, Problem> {
        let (metric, formula) = about(params)?.ok_or_else(|| {
            bad(
                "metric",
                "`metric` is missing: give an event name, a defined metric or `*` for every event",
            )
        })?;
        let zone = Zone::utc().told(params)?;
        let period = Period::parse(params, &zone)?.ok_or_else(Period::missing)?;
        Self { zone, formula, ..Self::new(metric, period) }.told(params)
    }

    /// Names of the metrics in the query.
    pub fn metrics(&self) -> impl Iterator<Item = &str> {
        let of_formula = self
            .formula
            .iter()
            .flat_map(|formula| &formula.operands)
            .map(|operand| operand.metric.as_str());
        std::iter::once(self.metric.as_str()).chain(of_formula)
    }

    /// Returns the subqueries of the formula, if there is one.
    pub(crate) fn parts(&self) -> impl Iterator<Item = Self> {
        self.formula.iter().flat_map(|formula| &formula.parts).map(move |part| self.of_part(part))
    }

    /// One query for each operand of a formula, in order. For other queries, the query itself.
    pub fn figures(&self) -> Vec<Self> {
        match &self.formula {
            None => vec![self.clone()],
            Some(formula) => {
                formula.operands.iter().map(|operand| self.of_part(&Part::of(operand))).collect()
            }
        }
    }

    fn of_part(&self, part: &Part) -> Self {
        Self {
            metric: part.metric.clone(),
            aggregates: part.aggregates.clone(),
            value: part.value.clone(),
            users_of: part.users_of.clone(),
            formula: None,
            filters: self.filters.iter().chain(&part.filters).cloned().collect(),
            order: Order::Time,
            limit: ROWS_MAX,
            // Missing steps count as 0 in a formula, unless they are unknown.
            fill: if self.fill == Fill::None || self.step == Step::None {
                self.fill
            } else {
                Fill::Zero
            },
            ..self.clone()
        }
    }

    /// Applies additional parameters to the query.
    ///
    /// # Errors
    /// As [`Self::parse`].
    pub fn with(mut self, params: &QueryParams) -> Result<Self, Problem> {
        if let Some(about) = about(params)? {
            (self.metric, self.formula) = about;
        }
        self.zone = self.zone.told(params)?;
        self.period = Period::parse(params, &self.zone)?.unwrap_or(self.period);
        self.told(params)
    }

    /// Applies all parameters except the metric, the time range and the time zone.
    fn told(self, params: &QueryParams) -> Result<Self, Problem> {
        let orders = [
            ("time", Order::Time),
            ("-time", Order::TimeDescending),
            ("value", Order::Value),
            ("-value", Order::ValueDescending),
        ];
        let formats = [
            ("json", ResponseFormat::Json),
            ("csv", ResponseFormat::Csv),
            ("sheet", ResponseFormat::Sheet),
            ("arrow", ResponseFormat::Arrow),
        ];
        let group_by = params.get("group_by").map_or(Ok(self.group_by), group_by)?;
        let top = number(params, "top", GROUPS_APART_MAX as u64)?.map(|n| n as usize).or(self.top);
        if top.is_some() && group_by.is_empty() {
            return Err(bad(
                "top",
                "`top` is the number of groups that are shown separately: also set `group_by`",
            ));
        }
        let cursor = params.get("cursor").map(str::to_owned).or(self.cursor);
        if (top.is_some() || self.formula.is_some()) && cursor.is_some() {
            return Err(bad(
                "cursor",
                "answers with `top` or to a `formula` are complete and have no pages",
            ));
        }
        let format = choice(params, FORMAT, &formats)?.unwrap_or(self.format);
        let exact = choice(params, "exact", &[("0", false), ("1", true)])?.unwrap_or(self.exact);
        // Raise the default limit where there are no pages: for downloads, formulas, exact counts,
        // and the few groups of `top`.
        let is_whole =
            top.is_some() || self.formula.is_some() || exact || format != ResponseFormat::Json;
        let limit = if is_whole && self.limit == ROWS_DEFAULT { ROWS_MAX } else { self.limit };
        let (aggregates, value, users_of) = params
            .get("agg")
            .map_or(Ok((self.aggregates, self.value, self.users_of)), aggregates)?;
        // A table has no receipt in its body that could name gaps.
        let hides_gaps = format != ResponseFormat::Json && self.partial == Partial::Fail;
        let told = Self {
            aggregates,
            value,
            users_of,
            formula: self.formula,
            step: params.get("step").map_or(Ok(self.step), step)?,
            running: params.get("running").map(running).transpose()?.or(self.running),
            group_by,
            top,
            filters: if params.filters().is_empty() {
                self.filters
            } else {
                parse_filters(params.filters())?
            },
            order: choice(params, "order", &orders)?.unwrap_or(self.order),
            limit: number(params, "limit", ROWS_MAX as u64)?.map_or(limit, |n| n as usize),
            partial: choice(
                params,
                "partial",
                &[("fail", Partial::Fail), ("allow", Partial::Allow)],
            )?
            .unwrap_or(self.partial),
            refuses_gaps: choice(params, "partial", &[("fail", true), ("allow", false)])?
                .unwrap_or(self.refuses_gaps || hides_gaps),
            fill: choice(
                params,
                "fill",
                &[("none", Fill::None), ("zero", Fill::Zero), ("null", Fill::Null)],
            )?
            .unwrap_or(self.fill),
            exact,
            compare: params
                .get("compare")
                .map(|text| Compare::parse(text, &self.zone))
                .transpose()?
                .or(self.compare),
            as_of_ms: params
                .get("as_of")
                .map(|text| moment("as_of", text, &self.zone))
                .transpose()?
                .or(self.as_of_ms),
            timeout_ms: number(params, "timeout_ms", QUERY_TIMEOUT_MS_MAX)?.or(self.timeout_ms),
            format,
            token: params.get("token").map(WriteToken::decode).transpose()?.or(self.token),
            may_be_cached: choice(params, "cache", &[("off", false), ("on", true)])?
                .unwrap_or(self.may_be_cached),
            cursor,
            metric: self.metric,
            period: self.period,
            zone: self.zone,
        };
        check_exact(&told)?;
        if told.running.is_some() && told.step == Step::None {
            return Err(bad("running", "`running` needs steps: also set `step`"));
        }
        let of_parts = told
            .formula
            .iter()
            .flat_map(|formula| &formula.parts)
            .map(|part| part.filters.len())
            .max();
        if of_parts.is_some_and(|own| own + told.filters.len() > FILTERS_MAX) {
            return Err(too_many_filters());
        }
        Ok(told)
    }
}

/// A metric name and, for a formula, the formula itself. The name is then that of its first metric.
type About = (String, Option<Arc<Formula>>);

/// Returns the requested metric, or the formula and the metric of its first operand.
fn about(params: &QueryParams) -> Result<Option<About>, Problem> {
    let formula = formula(params)?;
    let metric = match &formula {
        Some(formula) => formula.operands.first().map(|first| first.metric.clone()),
        None => params.get("metric").map(str::to_owned),
    };
    Ok(metric.map(|metric| (metric, formula)))
}

/// The requested formula, if any.
fn formula(params: &QueryParams) -> Result<Option<Arc<Formula>>, Problem> {
    let (name, unit) = (params.get("name"), params.get("unit"));
    let Some(text) = params.get("formula") else {
        return match [("name", name), ("unit", unit)].iter().find(|(_, said)| said.is_some()) {
            Some((field, _)) => Err(bad(field, format!("`{field}` is only for a `formula`"))),
            None => Ok(None),
        };
    };
    if let Some(field) = ["metric", "agg"].into_iter().find(|field| params.get(field).is_some()) {
        let detail = format!(
            "a `formula` contains the metrics and their aggregates, as in `users(signup) / \
             users(page_view)`: leave out `{field}`"
        );
        return Err(bad(field, detail));
    }
    Formula::parse(text, name, unit).map(Arc::new).map(Some)
}

fn running(text: &str) -> Result<Running, Problem> {
    match text.parse::<u16>() {
        _ if text == "total" => Ok(Running::Total),
        Ok(steps) if (2..=RUNNING_STEPS_MAX).contains(&steps.into()) => {
            Ok(Running::Average { steps })
        }
        _ => {
            let detail = format!(
                "`running={text}` must be `total`, or the number of steps for an average, from 2 \
                 to {RUNNING_STEPS_MAX}"
            );
            Err(bad("running", detail)
                .limit(RUNNING_STEPS_MAX)
                .did_you_mean(nearest(text, ["total"])))
        }
    }
}

fn bad(field: &str, detail: impl Into<String>) -> Problem {
    Problem::new(ErrorCode::BadParameter, detail).field(field)
}

fn choice<T: Copy>(
    params: &QueryParams,
    name: &str,
    choices: &[(&str, T)],
) -> Result<Option<T>, Problem> {
    let Some(text) = params.get(name) else { return Ok(None) };
    match choices.iter().find(|(c, _)| *c == text) {
        Some((_, value)) => Ok(Some(*value)),
        None => {
            let names: Vec<&str> = choices.iter().map(|(c, _)| *c).collect();
            Err(bad(name, format!("`{name}={text}` must be one of {}", names.join(", ")))
                .did_you_mean(nearest(text, names)))
        }
    }
}

/// Parses an integer in `1..=max`.
fn number(params: &QueryParams, name: &str, max: u64) -> Result<Option<u64>, Problem> {
    let Some(text) = params.get(name) else { return Ok(None) };
    match text.parse::<u64>() {
        Ok(n) if (1..=max).contains(&n) => Ok(Some(n)),
        _ => {
            Err(bad(name, format!("`{name}={text}` must be a whole number from 1 to {max}"))
                .limit(max))
        }
    }
}

fn step(text: &str) -> Result<Step, Problem> {
    let names = || StepWidth::ALL.iter().map(|w| w.as_str()).chain(["auto", "none"]);
    match text {
        "none" => Ok(Step::None),
        "auto" => Ok(Step::Auto),
        text => StepWidth::ALL
            .into_iter()
            .find(|w| w.as_str() == text || w.is_called(text))
            .map(Step::Every)
            .ok_or_else(|| {
                let list = names().collect::<Vec<_>>().join(", ");
                bad("step", format!("`step={text}` must be one of {list}"))
                    .did_you_mean(nearest(text, names()))
            }),
    }
}

fn group_by(text: &str) -> Result<Vec<String>, Problem> {
    let mut out: Vec<String> = Vec::new();
    for item in split_list(text) {
        let name = unescape(item.trim());
        if name.is_empty() {
            return Err(bad(
                "group_by",
                "an empty dimension in `group_by`; write `group_by=country_code,device_type`",
            ));
        }
        if !out.contains(&name) {
            out.push(name);
        }
        if out.len() > GROUP_BY_MAX {
            return Err(bad("group_by", format!("more than {GROUP_BY_MAX} dimensions"))
                .limit(GROUP_BY_MAX as u64));
        }
    }
    Ok(out)
}

/// Parses the `filter` parameters of a request. Each may hold several filters, separated by commas.
///
/// # Errors
/// 422 for a filter that is not valid, or for too many filters or values.
pub fn parse_filters(texts: &[String]) -> Result<Vec<Filter>, Problem> {
    let mut out = Vec::new();
    for text in texts.iter().flat_map(|t| split_list(t)) {
        let filter = Filter::parse(text).map_err(|e| bad("filter", format!("`{text}`: {e}")))?;
        if filter.values.len() > FILTER_VALUES_MAX {
            return Err(bad(
                "filter",
                format!("more than {FILTER_VALUES_MAX} values of `{}`", filter.dimension),
            )
            .limit(FILTER_VALUES_MAX as u64));
        }
        if out.len() == FILTERS_MAX {
            return Err(too_many_filters());
        }
        out.push(filter);
    }
    Ok(out)
}

/// Checks filters that are stored one by one, as in keys and metric definitions. As one filter,
/// `!plan:free,source:web` excludes only a plan of that name, and so matches everything.
///
/// # Errors
/// 422 for a text that a query would read as several filters.
pub fn check_single_filters(texts: &[String]) -> Result<(), Problem> {
    let are_several =
        |text: &&String| parse_filters(from_ref(*text)).is_ok_and(|all| all.len() > 1);
    texts.iter().find(are_several).map_or(Ok(()), |text| {
        let detail = format!(
            "`{text}` looks like several filters: give each by itself, or write `\\,` for a comma \
             in a value"
        );
        Err(bad("filter", detail))
    })
}

/// Checks that a query with `exact` only requests values that can be added up.
///
/// # Errors
/// 422 for aggregates that cannot be added up.
fn check_exact(query: &MetricQuery) -> Result<(), Problem> {
    let bad = |detail: &str| Err(Problem::new(ErrorCode::BadParameter, detail).field("exact"));
    let adds_up = |aggregate: &Aggregate| {
        matches!(
            aggregate,
            Aggregate::Count
                | Aggregate::Events
                | Aggregate::Sum
                | Aggregate::Users
                | Aggregate::Unique
        )
    };
    if !query.exact {
        return Ok(());
    }
    if !query.aggregates.iter().all(adds_up) {
        return bad("`exact=1` only supports `users`, `count`, `events` and `sum`: query the \
                    others without it");
    }
    if query.formula.is_some() || query.running.is_some() {
        return bad("`exact=1` cannot be combined with `formula` or `running`");
    }
    if query.top.is_some() || query.compare.is_some() || query.cursor.is_some() {
        return bad("`exact=1` cannot be combined with `top`, `compare` or `cursor`");
    }
    if query.group_by.len() >= GROUP_BY_MAX {
        return bad(&format!("`exact=1` groups by at most {} dimensions", GROUP_BY_MAX - 1));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
