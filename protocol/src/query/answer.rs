//! Turns the answers of the shards into the answer for the client: `PartialAnswer -> Answer`, with
//! a [`Receipt`].

mod accuracy;
mod receipt;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;
use utoipa::ToSchema;

pub use self::accuracy::Accuracies;
pub(crate) use self::accuracy::Accuracy;
use self::receipt::SOURCES;
pub use self::receipt::{Covered, LateOpen, Lost, Receipt, ShardsAnswered, Uncounted};
use super::GroupKey;
use super::gap::Gap;
use super::request::ShardQuery;
use crate::aggregate::{Accumulator, Extra};
use crate::error::{ErrorCode, Problem};
use crate::hash::ShardId;

/// Names of the headers that carry the receipt and the cursor when an answer is not a JSON object.
pub const RECEIPT_HEADER: &str = "tallymesh-receipt";
pub const CURSOR_HEADER: &str = "tallymesh-cursor";

/// One cell of a shard's answer.
#[derive(Clone, Debug, PartialEq)]
pub struct Cell {
    /// Index into [`PartialAnswer::groups`].
    pub group: u32,
    /// Index of the step in the plan.
    pub bucket: u32,
    pub values: Accumulator,
}

/// Plain event counts by group and step, used instead of [`Cell`]s if nothing else is requested.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StepCounts {
    pub buckets: u32,
    /// Count at `group * buckets + bucket`; 0 if there is no cell.
    pub counts: Vec<u64>,
    /// Correction to each count for event weights, in millionths. Empty if there are none; see
    /// [`Extra`].
    pub extras: Vec<i128>,
}

impl StepCounts {
    /// The counts by step, for each group.
    pub fn by_group(&self) -> impl Iterator<Item = (u32, &[u64])> {
        (0..).zip(self.counts.chunks(self.buckets.max(1) as usize))
    }

    pub fn cells(&self) -> impl Iterator<Item = Cell> {
        let extra = |group: u32, bucket: u32| {
            let at = group as usize * self.buckets as usize + bucket as usize;
            self.extras
                .get(at)
                .filter(|events| **events != 0)
                .map(|&events| Box::new(Extra { events, values: 0 }))
        };
        let cell = move |group, bucket, count| Cell {
            group,
            bucket,
            values: Accumulator { count, extra: extra(group, bucket), ..Accumulator::default() },
        };
        let of_group = move |(group, counts): (u32, &[u64])| {
            let counted: Vec<Cell> = (0..)
                .zip(counts)
                .filter(|(_, count)| **count > 0)
                .map(|(bucket, count)| cell(group, bucket, *count))
                .collect();
            counted
        };
        self.by_group().flat_map(of_group)
    }
}

/// The answer of one shard. Several of them can be merged.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PartialAnswer {
    pub groups: Vec<GroupKey>,
    pub cells: Vec<Cell>,
    /// Additional cells for the same groups.
    pub counts: StepCounts,
    /// Whether the shard ever had a key of the metric, with any dimensions and at any time.
    pub metric_known: bool,
    /// Event time before which all windows are closed, UTC milliseconds.
    pub watermark_ms: i64,
    /// Log index of the last applied entry.
    pub applied_index: u64,
    /// Counts of the events affected by the cardinality budget.
    pub other: OtherEvents,
    /// Whether windows are missing because they were deleted.
    pub is_cut: bool,
    /// What was left out because it is archived. Empty unless the query allows gaps.
    pub gaps: Vec<Gap>,
    /// Where the windows were. Only set if history files were read; see [`Self::tiers_read`].
    pub tiers: Tiers,
}

/// The places from which windows were read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tiers {
    /// Memory and mapped files.
    pub hot: bool,
    /// History files beside the shards.
    pub warm: bool,
    /// History files in the store, whether or not the node had a cached copy.
    pub cold: bool,
}

impl Tiers {
    pub fn has_files(self) -> bool {
        self.warm || self.cold
    }

    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self {
            hot: self.hot || other.hot,
            warm: self.warm || other.warm,
            cold: self.cold || other.cold,
        }
    }

    /// The names for a receipt. An answer without any windows was looked for in memory.
    pub fn names(self) -> Vec<String> {
        let read = SOURCES.into_iter().zip([self.hot || !self.has_files(), self.warm, self.cold]);
        read.filter(|(_, is_read)| *is_read).map(|(name, _)| name.to_owned()).collect()
    }
}

impl PartialAnswer {
    /// Where the windows were. They count as hot if the shard names no files, which older builds
    /// never do.
    pub fn tiers_read(&self) -> Tiers {
        if self.tiers.has_files() {
            return self.tiers;
        }
        let hot = !self.cells.is_empty() || self.counts.counts.iter().any(|count| *count > 0);
        Tiers { hot, ..Tiers::default() }
    }

    /// Converts all counts into cells, sorted by group and step.
    pub fn with_cells_only(mut self) -> Self {
        let counts = std::mem::take(&mut self.counts);
        self.cells.extend(counts.cells());
        self
    }

    /// Whether this can be an answer to the query: the groups have the right number of values, and
    /// the cells belong to its steps. Answers from other nodes must be checked.
    pub fn fits(&self, query: &ShardQuery) -> bool {
        self.groups.iter().all(|group| group.len() == query.group_by.len())
            && self.cells.iter().all(|cell| cell.bucket < query.plan.buckets)
            && self.counts.buckets <= query.plan.buckets
            && (query.allows_gaps || self.gaps.is_empty())
    }
}

/// Counts of events beyond the cardinality budget, for a query that needs dimension values that
/// were not stored for them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OtherEvents {
    /// Events that are included in the answer.
    pub counted: u64,
    /// Events that are not included but might belong in the answer: the cardinality budget
    /// discarded their name, or a dimension value that a filter needs.
    pub unjudged: u64,
    /// Whether the shard ever had events with names beyond the budget.
    pub names_beyond: bool,
}

impl OtherEvents {
    /// Adds the counts of another shard.
    pub fn add(&mut self, other: Self) {
        self.counted += other.counted;
        self.unjudged += other.unjudged;
        self.names_beyond |= other.names_beyond;
    }
}

/// One row of a query result.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Row {
    /// Start of the step. Absent without `step`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, format = DateTime)]
    pub time: Option<String>,
    /// Value of each `group_by` dimension, or null for events without that dimension. Absent
    /// without `group_by`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub group: Option<BTreeMap<String, Option<String>>>,
    /// Whether this row combines all groups beyond `top`. Its group is named `Other`, or another
    /// name if a real group has that one. Absent if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub rest: bool,
    /// Value of each requested aggregate; null if there is none.
    #[serde(serialize_with = "whole_as_integer")]
    pub values: BTreeMap<String, Option<f64>>,
    #[serde(skip)]
    pub accuracies: Accuracies,
    /// The time range that the values cover, if it differs from the requested range
    /// (`receipt.rounded`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub covers: Option<Box<Covered>>,
    /// Values of the same step and group in the earlier range. Absent without `compare`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub compare: Option<Compared>,
}

/// The largest relative error of one value in these rows and in their comparisons.
pub(crate) fn worst_error(rows: &[Row], at: usize) -> f64 {
    let earlier = rows.iter().filter_map(|row| row.compare.as_ref()).map(|row| &row.accuracies);
    let all = rows.iter().map(|row| &row.accuracies).chain(earlier);
    all.map(|accuracies| accuracies.get(at).error()).fold(0.0, f64::max)
}

/// The corresponding row of the earlier range.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Compared {
    /// Start of the step in the earlier range. Absent without `step`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, format = DateTime)]
    pub time: Option<String>,
    /// Value of each requested aggregate; null if there is none.
    #[serde(serialize_with = "whole_as_integer")]
    pub values: BTreeMap<String, Option<f64>>,
    #[serde(skip)]
    pub accuracies: Accuracies,
    /// The time range that the values cover, if it differs from the expected range
    /// (`receipt.rounded`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub covers: Option<Box<Covered>>,
    /// Whether the step exists and was read. Only formulas need this, so it is not sent.
    #[serde(skip)]
    pub is_read: bool,
}

/// The rows of an answer. They are cheap to clone, because an answer may be cached and used many
/// times.
#[derive(Clone, Debug, Default)]
pub struct Rows {
    rows: Arc<Vec<Row>>,
    /// The serialised rows, cached if they are used often.
    json: Option<Arc<RawValue>>,
}

impl Rows {
    /// Serialises the rows now, so that writing them later is only a copy.
    ///
    /// # Errors
    /// Errors of the serialiser.
    pub fn write_ahead(&mut self) -> serde_json::Result<()> {
        if self.json.is_none() {
            self.json = Some(serde_json::value::to_raw_value(&*self.rows)?.into());
        }
        Ok(())
    }

    /// Size of the cached text in bytes.
    pub fn written_bytes(&self) -> usize {
        self.json.as_ref().map_or(0, |json| json.get().len())
    }

    pub fn to_mut(&mut self) -> &mut Vec<Row> {
        self.json = None;
        Arc::make_mut(&mut self.rows)
    }
}

impl std::ops::Deref for Rows {
    type Target = [Row];

    fn deref(&self) -> &[Row] {
        &self.rows
    }
}

impl From<Vec<Row>> for Rows {
    fn from(rows: Vec<Row>) -> Self {
        Self { rows: Arc::new(rows), json: None }
    }
}

impl PartialEq for Rows {
    fn eq(&self, other: &Self) -> bool {
        self.rows == other.rows
    }
}

impl Serialize for Rows {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match &self.json {
            Some(json) => json.serialize(serializer),
            None => self.rows.serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Rows {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::deserialize(deserializer).map(Self::from)
    }
}

/// Below this magnitude every integral `f64` can be printed exactly as an integer.
const WHOLE_MAX: f64 = 9_007_199_254_740_992.0;

/// Writes `1500` instead of `1500.0`, so that JSON readers see counts as integers.
fn whole_as_integer<S: Serializer>(
    values: &BTreeMap<String, Option<f64>>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    #[derive(Serialize)]
    #[serde(untagged)]
    enum Number {
        Whole(i64),
        Real(Option<f64>),
    }
    serializer.collect_map(values.iter().map(|(label, value)| {
        let number = match *value {
            Some(v) if v.fract() == 0.0 && v.abs() <= WHOLE_MAX => Number::Whole(v as i64),
            other => Number::Real(other),
        };
        (label, number)
    }))
}

/// Makes a text safe for spreadsheets: an apostrophe is inserted wherever a formula could begin
/// (CWE-1236). That is at the start, after leading white space that a spreadsheet ignores, and
/// after characters that some spreadsheets treat as the end of a cell: `;`, a tab, a line end.
pub fn no_formula(text: &str) -> Cow<'_, str> {
    // Spreadsheets also accept the full-width variants.
    let begins_formula = |c: char| matches!(c, '=' | '+' | '-' | '@' | '＝' | '＋' | '－' | '＠');
    if !text.contains(begins_formula) && !text.starts_with(['\t', '\r', '\n']) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len() + 4);
    if text.starts_with(['\t', '\r', '\n']) {
        out.push('\'');
    }
    let mut in_cell = false;
    for c in text.chars() {
        if !in_cell && begins_formula(c) {
            out.push('\'');
        }
        let ends_cell = matches!(c, ';' | '\t' | '\r' | '\n');
        let is_passed_over = c.is_whitespace() || c.is_control() || c == '\u{feff}';
        in_cell = !ends_cell && (in_cell || !is_passed_over);
        out.push(c);
    }
    Cow::Owned(out)
}

/// Begins a CSV file for spreadsheets. Excel does not read UTF-8 without it.
pub const BYTE_ORDER_MARK: &str = "\u{feff}";

/// A field of a CSV file (RFC 4180). It is quoted if any spreadsheet may need it, because not all
/// of them use commas.
pub fn csv_field(text: &str) -> Cow<'_, str> {
    if text.contains([',', ';', '\t', '"', '\r', '\n']) {
        Cow::Owned(format!("\"{}\"", text.replace('"', "\"\"")))
    } else {
        Cow::Borrowed(text)
    }
}

/// The result of a query.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Answer {
    #[schema(value_type = Vec<Row>)]
    pub data: Rows,
    /// Cursor for the next page. Null on the last page.
    #[schema(required)]
    pub cursor: Option<String>,
    pub receipt: Receipt,
}

pub(crate) fn incomplete(asked: u32, answered: u32, failed: &[(ShardId, Problem)]) -> Problem {
    let advice = if answered == 0 { "" } else { "; `partial=allow` answers from the others" };
    // An archived file outlasts whatever else has failed.
    if let Some((shard, problem)) = failed.iter().find(|(_, problem)| problem.is_archived()) {
        return Problem::unreadable(format!("shard {shard}: {}{advice}", problem.detail));
    }
    let timed_out = failed.iter().any(|(_, p)| p.code == ErrorCode::QueryTimeout);
    let code = if timed_out { ErrorCode::QueryTimeout } else { ErrorCode::ShardUnavailable };
    let why = failed
        .first()
        .map(|(shard, problem)| {
            let name = format!("shard {shard}: ");
            format!("; {name}{}", problem.detail.trim_start_matches(&name))
        })
        .unwrap_or_default();
    let retry_after_ms = failed.iter().filter_map(|(_, p)| p.retry_after_ms).max().unwrap_or(1_000);
    Problem::new(code, format!("{answered} of {asked} shards answered{why}{advice}"))
        .retry_after_ms(retry_after_ms)
}

#[cfg(test)]
mod tests;
