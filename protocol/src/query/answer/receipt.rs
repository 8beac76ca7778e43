//! The [`Receipt`] of an answer: what it covers, what it lacks, and how fresh and exact it is.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::query::gap::{self, GAPS_MAX, Gap};
use crate::query::request::TimeRange;
use crate::replay::Days;
use crate::time::{Grain, rfc3339};

/// The names of sources, in the order in which a receipt lists them.
pub(super) const SOURCES: [&str; 5] = ["hot", "warm", "cold", "rows", "raw"];

/// How many shards contributed to a result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ShardsAnswered {
    /// Number of shards that were queried.
    pub asked: u32,
    /// Number of shards that responded.
    pub answered: u32,
}

/// The time range that a value covers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Covered {
    /// Start of the range.
    #[schema(format = DateTime)]
    pub from: String,
    /// End of the range, exclusive.
    #[schema(format = DateTime)]
    pub to: String,
}

impl Covered {
    pub fn of(range: TimeRange) -> Self {
        Self { from: rfc3339(range.from_ms), to: rfc3339(range.to_ms) }
    }
}

/// Closed windows that late events have reopened.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LateOpen {
    /// Number of reopened one-minute windows.
    pub windows: u64,
    /// Start of the oldest reopened window.
    #[schema(format = DateTime)]
    pub oldest: String,
}

/// The causes that a receipt does not name. Older nodes do not name expiry either.
const UNEXPLAINED: &str = "INCOMPLETE: events exceed a limit or lack profiles, or their sampling \
                           is unknown, or --as-of cannot undo a deletion, a redefinition, a \
                           loss or a wrong clock, or data has expired";

/// What a result covers, and how fresh and accurate it is.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(description = "What a result covers, and how fresh and accurate it is.")]
pub struct Receipt {
    /// Whether every queried shard responded and included every acknowledged write in the range.
    pub complete: bool,
    /// Whether more is missing than steps that are `archived`: in the requested range, and in the
    /// earlier one. Only formulas need this, so it is not sent.
    #[serde(skip)]
    pub lacks_data: [bool; 2],
    /// Whether the weights behind `sampled` could not be read. The values do not depend on them.
    /// Clients only see that the result is not complete.
    #[serde(skip)]
    pub lacks_share: bool,
    /// Start of the time range that was read.
    #[schema(format = DateTime)]
    pub from: String,
    /// End of the time range, exclusive.
    #[schema(format = DateTime)]
    pub to: String,
    /// Whether the range that was read differs from the requested range. If no stored window
    /// boundary falls on the requested time, the nearest one is used, so days in a daily result may
    /// start at a different hour. Each row's `covers` field gives the time range it actually
    /// covers; display it alongside the value.
    #[serde(default)]
    pub rounded: bool,
    /// The earlier range used for the comparison (`compare`). It has the same length as the elapsed
    /// part of the requested range. Absent without `compare`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub compared: Option<Covered>,
    pub shards: ShardsAnswered,
    /// Time from which the data for this query is kept. Absent unless the range, or the compared
    /// one, begins earlier and the result is incomplete for that reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, format = DateTime)]
    pub kept_since: Option<String>,
    /// Times whose files were moved to an archive and could not be read, oldest first, in at most
    /// 64 entries (4 in a header). Steps that they touch have no values. A result without `step`
    /// counts everything else. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub archived: Vec<Gap>,
    /// Times that a metric has not counted, because their events arrived before it was defined.
    /// Values for these times may be too low, or 0. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub uncounted: Vec<Uncounted>,
    /// The time in which events may be missing, because data was lost for good
    /// (`/v1/cluster/losses`). Absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub lost: Option<Lost>,
    /// Whether the result was read from raw events or journey rows, and people were forgotten who
    /// may have had some in the range. Metrics still count those events, so their numbers can be
    /// higher. Absent if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub lacks_forgotten: bool,
    /// Event time up to which all on-time events have been counted. It never moves backwards. Null
    /// if no event has ever arrived.
    #[schema(required, format = DateTime)]
    pub watermark: Option<String>,
    /// Windows before the watermark that late events have reopened, as far as this node knows. Null
    /// if there are none.
    #[serde(default)]
    #[schema(required)]
    pub late_open: Option<LateOpen>,
    /// Age of the oldest shard state that was read, in milliseconds.
    pub freshness_ms: u64,
    /// Relative error by value name, such as 0.01 for 1%. 0 means exact, and 1 means 100% or more
    /// (percentiles near zero, formulas). It covers only the stored events: the error of sampling
    /// (`sampled`) comes on top.
    pub error: BTreeMap<String, f64>,
    /// Share of events kept by sampling (`sampling`), if it affects this query. 1 means that all
    /// events were kept. Counts and sums are scaled up to all events. The relative error of a count
    /// is about 2 / √n, for n stored events (`agg=events`), or with `sampling.people` for n stored
    /// people who are similarly active. Sums, averages and percentiles of skewed values can be off
    /// by much more. `users`, `people`, `sessions`, `min`, `max` and `last` describe only the
    /// stored events.
    pub sampled: f64,
    /// Share of the events in this result, or possibly missing from it, whose dimension values or
    /// names were not stored because they exceeded the cardinality budget. In a grouped result,
    /// they form the `__other__` group. Filters exclude them because it is unknown whether they
    /// match; only a filter on `__other__` itself selects them. If a filtered result counts c
    /// events (`agg=events`), their true number is between c and c / (1 - share). Weights are
    /// ignored, so this is no upper bound for the `count` of events with different weights. The
    /// share is 0 if the result does not depend on anything that was not stored: a metric's total
    /// is exact regardless of the budget, as long as its name was always stored. For a comparison,
    /// this is the larger share of the two ranges. Raw events with over 50,000 groups in a shard
    /// overflow, too. Named groups may lack some of these events; with `top`, raw events are only
    /// missing from the ranking.
    pub other_share: f64,
    /// Where the data was read from. Aggregated windows are `hot` (in memory), `warm` (in files
    /// beside the shards) or `cold` (in files of the store). `raw` stands for raw events, and
    /// `rows` for the journey rows from which people are counted.
    pub sources: Vec<String>,
    /// Width of the widest windows that were read.
    #[schema(value_type = crate::time::Grain)]
    pub grain: String,
    /// Age of the cached result, in milliseconds. Null if the result did not come from the cache.
    #[schema(required)]
    pub cache_age_ms: Option<u64>,
    /// Duration of the query, in milliseconds.
    pub took_ms: u64,
}

/// The part of a query's range in which a metric may lack events from before its definition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
pub struct Uncounted {
    /// Name of the metric.
    pub metric: String,
    /// Start of the first such time.
    #[schema(format = DateTime)]
    pub from: String,
    /// End of the last such time. The rest of the range is counted.
    #[schema(format = DateTime)]
    pub to: String,
    /// The shell command that counts the past, as far as its raw events are kept.
    pub backfill: String,
}

impl Uncounted {
    pub fn new(metric: &str, from_ms: i64, to_ms: i64, now_ms: i64) -> Self {
        let is_plain = metric.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c));
        let word = if is_plain {
            metric.to_owned()
        } else {
            format!("'{}'", metric.replace('\'', r"'\''"))
        };
        // The command covers the newest days that are missing. Once they are counted, the next
        // receipt names older ones.
        let range = if to_ms > Days::latest(now_ms).from_ms {
            String::new()
        } else {
            let days = Days::longest_until(Grain::Day.ceil(to_ms));
            format!(" --from {} --to {}", rfc3339(from_ms.max(days.from_ms)), rfc3339(to_ms))
        };
        Self {
            metric: metric.to_owned(),
            from: rfc3339(from_ms),
            to: rfc3339(to_ms),
            backfill: format!("tallymesh replay --metric {word}{range}"),
        }
    }

    /// A sentence for those who do not see the receipt.
    pub fn warning(&self) -> String {
        let Self { metric, to, backfill, .. } = self;
        format!(
            "`{metric}` may be too low before {to}, because events arrived before it was defined; \
             to count those that are kept: {backfill}"
        )
    }
}

/// A time in which acknowledged events may be missing, because data was lost for good.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Lost {
    /// Start of the first such time.
    #[schema(format = DateTime)]
    pub from: String,
    /// End of the last such time.
    #[schema(format = DateTime)]
    pub to: String,
}

impl Lost {
    /// The span of some times in UTC milliseconds. `None` if they are all empty.
    pub fn spanning(times: impl Iterator<Item = Range<i64>>) -> Option<Self> {
        let all = times
            .filter(|time| !time.is_empty())
            .reduce(|all, time| all.start.min(time.start)..all.end.max(time.end))?;
        Some(Self { from: rfc3339(all.start), to: rfc3339(all.end) })
    }

    /// A sentence for those who do not see the receipt.
    pub fn warning(&self) -> String {
        let Self { from, to } = self;
        // In SQL's receipts, a loss of all time begins in 1970.
        let time = if *from == rfc3339(0) {
            format!("before {to}")
        } else {
            format!("from {from} to {to}")
        };
        format!("events {time} may be missing, because data was lost: tallymesh cluster losses")
    }
}

impl Receipt {
    /// Why the result is incomplete, for those who do not see the receipt. `None` if it is
    /// complete.
    pub fn warning(&self) -> Option<String> {
        let shards = self.shards;
        Some(match (self.complete, shards.asked == shards.answered) {
            (true, _) => return None,
            (false, true) if !self.archived.is_empty() => {
                "INCOMPLETE: files are archived".to_owned()
            }
            (false, true) if self.lost.is_some() => "INCOMPLETE: data was lost".to_owned(),
            (false, true) if !self.uncounted.is_empty() => {
                "INCOMPLETE: events arrived before the metric was defined".to_owned()
            }
            (false, true) => match &self.kept_since {
                Some(since) => format!("INCOMPLETE: the data for this is only kept since {since}"),
                None => UNEXPLAINED.to_owned(),
            },
            (false, false) => {
                format!("INCOMPLETE: {} of {} shards answered", shards.answered, shards.asked)
            }
        })
    }

    /// Whether every shard answered and could read all its files. If not, the same query may give
    /// more later, and the values must not be combined with those of another answer.
    pub fn has_read_all(&self) -> bool {
        self.shards.answered == self.shards.asked && self.archived.is_empty()
    }

    /// Whether nothing is missing that the next attempt might be able to read.
    pub fn is_cacheable(&self) -> bool {
        self.has_read_all() && !self.lacks_share
    }

    /// Combines the receipts of two answers for the same range, where `second` was read later. The
    /// result gives the weaker guarantee of the two.
    pub fn then(self, second: Self) -> Self {
        let width = |grain: &str| ["1m", "1h", "1d"].iter().position(|known| *known == grain);
        let (mut error, mut sources) = (self.error, self.sources);
        error.extend(second.error);
        sources.extend(second.sources);
        sources.sort_unstable();
        sources.dedup();
        sources.sort_by_key(|source| SOURCES.iter().position(|known| known == source));
        let uncounted: BTreeSet<_> = self.uncounted.into_iter().chain(second.uncounted).collect();
        Self {
            uncounted: uncounted.into_iter().collect(),
            kept_since: self.kept_since.max(second.kept_since),
            lost: self.lost.or(second.lost),
            complete: self.complete && second.complete,
            lacks_data: [0, 1].map(|range| self.lacks_data[range] || second.lacks_data[range]),
            lacks_share: self.lacks_share || second.lacks_share,
            lacks_forgotten: self.lacks_forgotten || second.lacks_forgotten,
            rounded: self.rounded || second.rounded,
            shards: if self.shards.answered < second.shards.answered {
                self.shards
            } else {
                second.shards
            },
            archived: gap::bounded([self.archived, second.archived].concat(), GAPS_MAX),
            // Watermarks only advance, so the first one is the lower.
            watermark: self.watermark,
            freshness_ms: (self.freshness_ms + second.took_ms).max(second.freshness_ms),
            error,
            sampled: self.sampled.min(second.sampled),
            other_share: self.other_share.max(second.other_share),
            sources,
            grain: if width(&self.grain) > width(&second.grain) {
                self.grain
            } else {
                second.grain
            },
            took_ms: self.took_ms + second.took_ms,
            ..second
        }
    }
}
