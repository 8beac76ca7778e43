//! A leaf of a planned expression: a selector, together with the operations that the shards can
//! apply to it. Each leaf is one query to the shards.

use std::collections::{BTreeMap, BTreeSet};

use promql_parser::label::{MatchOp, Matcher};
use promql_parser::parser::{Call, Expr, MatrixSelector, Offset, VectorSelector};
use regex::RegexBuilder;
use tallymesh_protocol::query::request::Aggregate;

use super::durations::{format_duration, whole_minutes};
use super::{Aggregation, Labels, excerpt, unsupported, without_parens};
use crate::Failure;
use crate::limits::PROMQL_RANGE_MS_MAX;

pub const NAME: &str = "__name__";
/// Label that selects the aggregate of the events. By default, this is their count.
const AGGREGATE: &str = "__agg__";
/// Label that selects by which labels events are grouped: a comma-separated list, or empty for
/// none.
const BY: &str = "__by__";

/// Functions that the shards can compute over a range.
const RANGE_FUNCTIONS: [&str; 11] = [
    "rate",
    "irate",
    "increase",
    "present_over_time",
    "count_over_time",
    "sum_over_time",
    "avg_over_time",
    "min_over_time",
    "max_over_time",
    "last_over_time",
    "quantile_over_time",
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeafMatcher {
    pub label: String,
    pub matcher: Matcher,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Leaf {
    /// The exact metric name. Lookups may use other matchers for it.
    pub metric: Option<String>,
    pub name_matchers: Vec<Matcher>,
    pub matchers: Vec<LeafMatcher>,
    pub aggregate: Aggregate,
    /// Whether the value is divided by the length of the range in seconds.
    pub is_rate: bool,
    /// Whether the value is 1 if there are events, and missing otherwise.
    pub is_presence: bool,
    /// The requested range, in milliseconds. If `None`, it is the step, or the lookback time of an
    /// instant query.
    pub range_ms: Option<i64>,
    /// How far back the range is shifted, in milliseconds.
    pub offset_ms: i64,
    /// The labels in `__by__`.
    pub by: Option<BTreeSet<String>>,
    /// The only labels that the surrounding expression uses, if that is known.
    pub needed: Option<BTreeSet<String>>,
    /// Whether the series keep the metric name.
    pub keeps_name: bool,
    pub text: String,
}

/// Lets `.` in a regular expression match a line break, too, as Prometheus 3 does.
fn with_line_breaks(matcher: &Matcher) -> Matcher {
    let mut matcher = matcher.clone();
    if let MatchOp::Re(regex) | MatchOp::NotRe(regex) = &mut matcher.op
        && matcher.value.contains('.')
        && let Ok(again) = RegexBuilder::new(regex.as_str()).dot_matches_new_line(true).build()
    {
        *regex = again;
    }
    matcher
}

impl Leaf {
    /// Creates a leaf for a selector that names exactly one metric.
    ///
    /// # Errors
    /// 400 or 422: a matcher or modifier is not supported.
    pub fn of_selector(selector: &VectorSelector) -> Result<Self, Failure> {
        let leaf = Self::of_lookup(selector)?;
        let Some(name) = &leaf.metric else {
            let instead = format!(
                ": name one metric, or select among all events by label: `{}`",
                leaf.event_selector()
            );
            return Err(unsupported(
                "a selector without one exact metric name",
                selector,
                &instead,
            ));
        };
        if name.is_empty() {
            return Err(Failure::bad_data(format!("the metric name is empty in `{}`", leaf.text)));
        }
        Ok(leaf)
    }

    /// Rewrites matchers on the metric name as an equivalent selector of all events.
    fn event_selector(&self) -> String {
        let named = self.name_matchers.iter().map(|m| format!("event{}{:?}", m.op, m.value));
        let others = self
            .matchers
            .iter()
            .map(|m| format!("{}{}{:?}", m.label, m.matcher.op, m.matcher.value));
        let matchers: Vec<String> =
            std::iter::once("__name__=\"*\"".to_owned()).chain(named).chain(others).collect();
        format!("{{{}}}", matchers.join(","))
    }

    /// Like [`Self::of_selector`], but accepts any matchers on the metric name.
    pub fn of_lookup(selector: &VectorSelector) -> Result<Self, Failure> {
        let text = excerpt(selector);
        if selector.at.is_some() {
            return Err(unsupported("the `@` modifier", selector, ""));
        }
        if !selector.matchers.or_matchers.is_empty() {
            return Err(unsupported("`or` between matchers", selector, ""));
        }
        let offset_ms = offset(selector.offset.as_ref(), &text)?;
        let mut leaf = Self {
            metric: selector.name.clone(),
            name_matchers: Vec::new(),
            matchers: Vec::new(),
            aggregate: Aggregate::Count,
            is_rate: false,
            is_presence: false,
            range_ms: None,
            offset_ms,
            by: None,
            needed: None,
            keeps_name: true,
            text,
        };
        let mut aggregates = 0;
        for matcher in &selector.matchers.matchers {
            let is_exact = matches!(matcher.op, MatchOp::Equal);
            match matcher.name.as_str() {
                NAME if is_exact && leaf.metric.is_none() => {
                    leaf.metric = Some(matcher.value.clone())
                }
                NAME => leaf.name_matchers.push(with_line_breaks(matcher)),
                AGGREGATE | BY if !is_exact => {
                    return Err(unsupported(
                        &format!("`{}` with anything but `=`", matcher.name),
                        selector,
                        "",
                    ));
                }
                AGGREGATE => {
                    leaf.aggregate = aggregate(&matcher.value, &leaf.text)?;
                    aggregates += 1;
                }
                BY => {
                    leaf.by = Some(
                        matcher
                            .value
                            .split(',')
                            .map(str::trim)
                            .filter(|l| !l.is_empty())
                            .map(str::to_owned)
                            .collect(),
                    )
                }
                label => leaf.matchers.push(LeafMatcher {
                    label: label.to_owned(),
                    matcher: with_line_breaks(matcher),
                }),
            }
        }
        if aggregates > 1 {
            return Err(Failure::bad_data(format!(
                "`{AGGREGATE}` is set twice in `{}`",
                leaf.text
            )));
        }
        if leaf.metric.is_some() && !leaf.name_matchers.is_empty() {
            let holds = leaf
                .name_matchers
                .iter()
                .all(|m| leaf.metric.as_deref().is_some_and(|name| m.is_match(name)));
            if !holds {
                return Err(unsupported(
                    "a second matcher that excludes the metric name",
                    selector,
                    "",
                ));
            }
        }
        Ok(leaf)
    }

    /// Creates a leaf for a selector with a range.
    ///
    /// # Errors
    /// Like [`Self::of_selector`].
    pub fn of_range(matrix: &MatrixSelector) -> Result<Self, Failure> {
        let mut leaf = Self::of_selector(&matrix.vs)?;
        leaf.text = excerpt(matrix);
        leaf.range_ms = Some(bounded(matrix.range.as_millis(), &leaf.text)?.max(1));
        Ok(leaf)
    }

    /// Creates a leaf for a function applied to a range selector, if the shards can compute it.
    ///
    /// # Errors
    /// Like [`Self::of_selector`].
    pub fn of_call(call: &Call, window_ms: i64) -> Result<Option<Self>, Failure> {
        let name = call.func.name;
        let of = match call.args.args.last().map(|arg| without_parens(arg)) {
            Some(Expr::MatrixSelector(matrix)) if RANGE_FUNCTIONS.contains(&name) => matrix,
            _ => return Ok(None),
        };
        let mut leaf = Self::of_range(of)?;
        leaf.text = excerpt(call);
        leaf.keeps_name = name == "last_over_time";
        if name == "irate" {
            // `irate` uses the last full window.
            leaf.range_ms = Some(window_ms);
        }
        let own = match name {
            "rate" | "irate" | "increase" => None,
            "count_over_time" | "present_over_time" => Some(Aggregate::Count),
            "sum_over_time" => Some(Aggregate::Sum),
            "avg_over_time" => Some(Aggregate::Avg),
            "min_over_time" => Some(Aggregate::Min),
            "max_over_time" => Some(Aggregate::Max),
            "last_over_time" => Some(Aggregate::Last),
            _ => Some(quantile(call)?),
        };
        if let Some(own) = own {
            if of.vs.matchers.matchers.iter().any(|m| m.name == AGGREGATE) {
                return Err(unsupported(
                    &format!("`{AGGREGATE}` together with `{name}`"),
                    call,
                    "; use increase",
                ));
            }
            leaf.aggregate = own;
        }
        leaf.is_presence = name == "present_over_time";
        leaf.is_rate = matches!(name, "rate" | "irate");
        if leaf.is_rate && !leaf.is_additive() {
            let why = format!("`{name}` of {}", leaf.aggregate.label());
            return Err(unsupported(
                &why,
                call,
                ": the value is not additive; `increase` returns it for the whole range",
            ));
        }
        Ok(Some(leaf))
    }

    /// Returns a leaf that only tells whether there are any events.
    pub fn any_event(self) -> Self {
        let (by, needed) = (None, Some(BTreeSet::new()));
        Self {
            aggregate: Aggregate::Count,
            is_rate: false,
            is_presence: true,
            by,
            needed,
            keeps_name: false,
            ..self
        }
    }

    /// Returns the labels that all matching series must have, according to the selector.
    pub fn exact_labels(&self) -> BTreeMap<String, String> {
        let of = |label: &str| self.matchers.iter().filter(|m| m.label == label).count();
        let exact = self
            .matchers
            .iter()
            .filter(|m| matches!(m.matcher.op, MatchOp::Equal) && of(&m.label) == 1);
        exact
            .filter(|m| !m.matcher.value.is_empty())
            .map(|m| (m.label.clone(), m.matcher.value.clone()))
            .collect()
    }

    /// Whether values can be added up over time and across series.
    fn is_additive(&self) -> bool {
        matches!(self.aggregate, Aggregate::Count | Aggregate::Events | Aggregate::Sum)
    }

    /// Leaves out labels that the surrounding aggregation does not need.
    ///
    /// # Errors
    /// The aggregation sums values that cannot be added up, and `__by__` does not select the
    /// series.
    pub fn push_down(&mut self, operation: Aggregation, by: &Labels) -> Result<(), String> {
        if operation == Aggregation::Sum && !self.is_additive() && self.by.is_none() {
            let by = match by {
                Labels::Only(labels) => {
                    labels.iter().map(String::as_str).collect::<Vec<_>>().join(",")
                }
                Labels::AllBut(_) => "...".to_owned(),
            };
            let label = self.aggregate.label();
            return Err(format!(
                "`{label}` of several series cannot be added up; instead of sum, set the labels \
                 in the selector: {{{BY}=\"{by}\"}}"
            ));
        }
        let same = match operation {
            _ if self.is_presence => false,
            Aggregation::Sum => self.is_additive(),
            // Dividing by the length of the range does not change the order of the values.
            Aggregation::Min => self.aggregate == Aggregate::Min,
            Aggregation::Max => self.aggregate == Aggregate::Max,
            _ => false,
        };
        if let (true, Labels::Only(labels), None) = (same, by, &self.by) {
            self.needed = Some(labels.clone());
        }
        Ok(())
    }

    /// Returns a note if the range was rounded up to whole minutes.
    pub fn rounding(&self) -> Option<String> {
        let asked = self.range_ms?;
        let read = whole_minutes(asked);
        (read != asked).then(|| {
            format!(
                "the range of {} in `{}` is rounded up to {}: events are counted per minute",
                format_duration(asked),
                self.text,
                format_duration(read)
            )
        })
    }

    /// Like [`Self::rounding`], for the step, which is the range of a plain selector.
    pub fn step_rounding(&self, step_ms: Option<i64>) -> Option<String> {
        let asked = step_ms.filter(|_| self.range_ms.is_none())?;
        let read = whole_minutes(asked);
        (read != asked).then(|| {
            format!(
                "the step of {} is rounded up to {} in `{}`: events are counted per minute. \
                 Adjacent points overlap, so do not add them up; use a step of whole minutes (in \
                 Grafana: Min step 1m)",
                format_duration(asked),
                format_duration(read),
                self.text
            )
        })
    }
}

pub fn bounded(ms: u128, text: &str) -> Result<i64, Failure> {
    match i64::try_from(ms) {
        Ok(ms) if ms <= PROMQL_RANGE_MS_MAX => Ok(ms),
        _ => Err(Failure::bad_data(format!(
            "a range or offset is over {} days in `{text}`",
            PROMQL_RANGE_MS_MAX / 86_400_000
        ))),
    }
}

/// Returns how far back an offset shifts, in milliseconds.
pub fn offset(offset: Option<&Offset>, text: &str) -> Result<i64, Failure> {
    match offset {
        None => Ok(0),
        Some(Offset::Pos(offset)) => bounded(offset.as_millis(), text),
        Some(Offset::Neg(offset)) => bounded(offset.as_millis(), text).map(|ms| -ms),
    }
}

fn aggregate(name: &str, text: &str) -> Result<Aggregate, Failure> {
    match name.trim() {
        "" => Err(Failure::bad_data(format!("`{AGGREGATE}` is empty in `{text}`"))),
        several if several.contains(',') => {
            Err(Failure::bad_data(format!("`{AGGREGATE}` names several aggregates in `{text}`")))
        }
        one => Aggregate::parse(one)
            .map_err(|problem| Failure::bad_data(format!("{} in `{text}`", problem.detail))),
    }
}

fn quantile(call: &Call) -> Result<Aggregate, Failure> {
    match call.args.args.first().map(|arg| without_parens(arg)) {
        Some(Expr::NumberLiteral(q)) if (0.0..=1.0).contains(&q.val) => {
            Ok(Aggregate::Quantile { q: q.val, label: format!("quantile {}", q.val) })
        }
        _ => Err(unsupported("a quantile that is not a number from 0 to 1", call, "")),
    }
}
