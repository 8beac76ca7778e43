//! Turns the request of a client into the query for the shards:
//! `QueryParams -> MetricQuery -> ShardQuery`.
//!
//! Time ranges, steps and time zones are planned in [`super::plan`].

pub mod formula;
mod metric_query;
mod moment;
mod params;
mod split;
mod text;

use std::fmt;

pub use metric_query::{
    Fill, MetricQuery, Order, Partial, ResponseFormat, check_single_filters, parse_filters,
};
pub use moment::{Period, TimeRange, Zone, moment};
pub use params::{PARAMETERS, QueryParams};
pub(crate) use split::split_list;
pub(crate) use text::put;

use super::GroupKey;
use super::ad_hoc::AdHocQuery;
use crate::aggregate::Wants;
use crate::filter::{Pattern, passes};
use crate::time::{DAY_MS, Grain, HOUR_MS, MINUTE_MS};
pub use moment::calendar::{CalendarRange, CalendarUnit};
pub use moment::compare::Compare;

/// One aggregate of `agg=`.
#[derive(Clone, Debug, PartialEq)]
pub enum Aggregate {
    /// Sum of the events' weights.
    Count,
    /// Number of events, regardless of weights.
    Events,
    Sum,
    Min,
    Max,
    Avg,
    Last,
    Users,
    /// Distinct values of some field, such as accounts or devices.
    Unique,
    Sessions,
    /// Distinct people, including those without a `user_id` (`people`).
    People,
    /// A quantile: `q` in 0..=1, `label` as requested (`p95`, `p99.9`).
    Quantile {
        q: f64,
        label: String,
    },
}

impl Aggregate {
    /// Name of the value in an answer.
    pub fn label(&self) -> &str {
        match self {
            Self::Count => "count",
            Self::Events => "events",
            Self::Sum => "sum",
            Self::Min => "min",
            Self::Max => "max",
            Self::Avg => "avg",
            Self::Last => "last",
            Self::Users => "users",
            Self::Unique => "unique",
            Self::Sessions => "sessions",
            Self::People => "people",
            Self::Quantile { label, .. } => label,
        }
    }

    /// Whether the value is 0, rather than unknown, if there are no events.
    pub(crate) fn has_zero(&self) -> bool {
        matches!(
            self,
            Self::Count
                | Self::Events
                | Self::Sum
                | Self::Users
                | Self::Unique
                | Self::Sessions
                | Self::People
        )
    }

    /// Whether it counts users, or distinct values of another field.
    pub(crate) fn is_of_users(&self) -> bool {
        matches!(self, Self::Users | Self::Unique)
    }

    /// Whether it aggregates values of events.
    pub(crate) fn is_of_values(&self) -> bool {
        !matches!(self, Self::Count | Self::Events | Self::Sessions | Self::People)
            && !self.is_of_users()
    }

    pub fn wants(aggregates: &[Self]) -> Wants {
        let mut wants = Wants::default();
        for aggregate in aggregates {
            match aggregate {
                Self::Count | Self::Events | Self::People => {}
                Self::Sum | Self::Min | Self::Max | Self::Avg => wants.values = true,
                Self::Last => wants.last = true,
                Self::Users | Self::Unique => wants.users = true,
                Self::Sessions => wants.sessions = true,
                Self::Quantile { .. } => wants.quantiles = true,
            }
        }
        wants
    }
}

/// Length of a step. Steps of a day or longer follow the time zone of the query: a day has 23 to 25
/// hours.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StepWidth {
    Minute,
    FiveMinutes,
    QuarterHour,
    Hour,
    Day,
    Week,
    Month,
}

/// Average length of a month in the Gregorian calendar, in milliseconds.
const MONTH_MS: i64 = 2_629_746_000;

impl StepWidth {
    pub const ALL: [Self; 7] = [
        Self::Minute,
        Self::FiveMinutes,
        Self::QuarterHour,
        Self::Hour,
        Self::Day,
        Self::Week,
        Self::Month,
    ];

    /// Usual length in milliseconds.
    pub const fn ms(self) -> i64 {
        match self {
            Self::Minute => MINUTE_MS,
            Self::FiveMinutes => 5 * MINUTE_MS,
            Self::QuarterHour => 15 * MINUTE_MS,
            Self::Hour => HOUR_MS,
            Self::Day => DAY_MS,
            Self::Week => 7 * DAY_MS,
            Self::Month => MONTH_MS,
        }
    }

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Minute => "1m",
            Self::FiveMinutes => "5m",
            Self::QuarterHour => "15m",
            Self::Hour => "1h",
            Self::Day => "1d",
            Self::Week => "1w",
            Self::Month => "1mo",
        }
    }

    /// Whether `text` is a common alias for this step width.
    fn is_called(self, text: &str) -> bool {
        let name = match self {
            Self::Minute => "minute",
            Self::FiveMinutes | Self::QuarterHour => return false,
            Self::Hour => "hour",
            Self::Day => "day",
            Self::Week => "week",
            Self::Month => "month",
        };
        text == name || (self == Self::Month && text == "1M")
    }
}

/// The parameter `step=`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Step {
    /// One value for the whole range.
    #[default]
    None,
    /// The finest step that stays within [`crate::limits::AUTO_POINTS_MAX`] and that the stored
    /// windows can provide.
    Auto,
    Every(StepWidth),
}

/// The keys that a query reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MetricSelector {
    /// `*`: the default metrics of all event names.
    All,
    /// The default metric of an event name.
    Event(String),
    /// A defined metric.
    Defined(String),
    /// All defined metrics, also those whose definition was removed.
    AllDefined,
    /// No metric has the requested dimensions, so raw events are read instead of keys.
    Events(Box<AdHocQuery>),
}

/// A dimension of the selected metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DimensionRef {
    /// The event name itself. Only for default metrics.
    EventName,
    /// Position in the metric key.
    Index(usize),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DimensionFilter {
    pub dimension: DimensionRef,
    pub negated: bool,
    /// The values to match. `None` stands for null.
    pub values: Vec<Option<String>>,
    /// A text pattern, used instead of values.
    pub like: Option<Pattern>,
}

impl DimensionFilter {
    /// Whether a value of the dimension passes the filter.
    pub fn matches(&self, value: Option<&str>) -> bool {
        passes(self.negated, &self.values, self.like.as_ref(), value)
    }
}

/// Windows of `grain` with a start in `[from_ms, to_ms)`, which count for step `bucket`.
///
/// Reading a slice at a grain includes the finer windows and open rows that are not rolled up into
/// that grain yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slice {
    pub from_ms: i64,
    pub to_ms: i64,
    pub grain: Grain,
    pub bucket: u32,
}

/// Non-overlapping slices in order of time, aligned to their grain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanPlan {
    pub slices: Vec<Slice>,
    pub buckets: u32,
}

/// The query for one shard.
#[derive(Clone, Debug, PartialEq)]
pub struct ShardQuery {
    pub tenant: String,
    pub metric: MetricSelector,
    pub group_by: Vec<DimensionRef>,
    pub filters: Vec<DimensionFilter>,
    pub plan: ScanPlan,
    pub wants: Wants,
    /// Maximum number of cells (group x bucket). Exceeding it is an error; the answer is never
    /// truncated.
    pub cells_max: usize,
    /// If set, only these groups are returned separately, in this order, and then one group for all
    /// others.
    pub apart: Option<Vec<GroupKey>>,
    /// Whether archived files are left out and reported as gaps. Otherwise they are an error. Set
    /// it only if whoever reads the answer looks at its gaps.
    pub allows_gaps: bool,
}

/// The parameter `running=`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Running {
    /// The running total of the step and all steps before it. A user who appears in several steps
    /// counts once.
    Total,
    /// The average over this many steps, ending with the current one.
    Average { steps: u16 },
}

/// Prints the parameter.
impl fmt::Display for Running {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Total => f.write_str("total"),
            Self::Average { steps } => write!(f, "{steps}"),
        }
    }
}
