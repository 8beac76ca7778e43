//! Parses and answers queries about paths: what people do next. The answer has a column for each
//! step of the path, which divides all people by what they did at that step. It also says how many
//! went from each entry of a column to each entry of the next.

use std::collections::BTreeMap;

use hashbrown::HashMap;
use serde::{Deserialize, Serialize};
use tallymesh_journeys::paths::{Direction, END, Paths, START};
use tallymesh_journeys::{People, Stop};
use utoipa::ToSchema;

use super::duration::duration;
use super::funnel::{known_names, number, text_of};
use super::gather::{Gathering, Others, ShardRowsQuery};
use super::receipt::JourneyReceipt;
use super::steps::{self, Step, check_dimension};
use super::{bad, take};
use crate::cardinality::OTHER;
use crate::definition::DefinitionSet;
use crate::error::Problem;
use crate::query::request::{MetricQuery, TimeRange};
use crate::time::{DAY_MS, MINUTE_MS};

pub const PATH_PARAMETERS: [&str; 14] = [
    "start",
    "end",
    "by",
    "depth",
    "gap",
    "top",
    "range",
    "from",
    "to",
    "tz",
    "week_start",
    "filter",
    "partial",
    "timeout_ms",
];
const DEPTH_MAX: usize = 10;
const DEPTH_DEFAULT: usize = 5;
const TOP_MAX: usize = 50;
const TOP_DEFAULT: usize = 8;
const GAP_MS_DEFAULT: i64 = 30 * MINUTE_MS;

/// A parsed paths query.
#[derive(Clone, Debug, PartialEq)]
pub struct PathsQuery {
    pub number: MetricQuery,
    /// The event of the first column. If paths lead backward, it is the parameter `end`.
    start: Step,
    /// Only for [`Direction::ToEnd`].
    end: Option<Step>,
    direction: Direction,
    by: String,
    depth: usize,
    top: usize,
    gap_ms: i64,
    text: String,
}

/// Prints the query as a URL path with its query string.
impl std::fmt::Display for PathsQuery {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "/v1/paths?{}", self.text)
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct PreparedPaths {
    pub asked: ShardRowsQuery,
    pub range: TimeRange,
}

/// What people did at one step of their path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PathNode {
    /// The event name, or the value of the `by` field. Null for people whose path ended.
    /// `__other__` combines everything beyond `top`.
    #[schema(required)]
    pub name: Option<String>,
    /// Number of people.
    pub people: u64,
}

/// How many people went from one node to another in the next column.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PathLink {
    /// Zero-based column of the source node.
    pub column: usize,
    /// Name of the source node.
    #[schema(required)]
    pub from: Option<String>,
    /// Name of the target node in the next column. Null for people whose path ended.
    #[schema(required)]
    pub to: Option<String>,
    /// Number of people.
    pub people: u64,
}

/// The paths that people took, step by step.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PathsAnswer {
    /// One list of nodes per step, largest node first. The counts in each column add up to the
    /// total number of people. With only `end`, each column is one step further back in time.
    pub columns: Vec<Vec<PathNode>>,
    /// The connections between neighbouring columns.
    pub links: Vec<PathLink>,
    pub receipt: JourneyReceipt,
}

impl PathsQuery {
    /// Parses the parameters.
    ///
    /// # Errors
    /// 422 with the invalid parameter, its limit, and a suggested correction.
    pub fn parse(mut pairs: Vec<(String, String)>) -> Result<Self, Problem> {
        known_names(&pairs, &PATH_PARAMETERS)?;
        let text = text_of(&pairs);
        let mut event =
            |name| take(&mut pairs, name)?.map(|text| steps::step(name, &text)).transpose();
        let (start, end, direction) = match (event("start")?, event("end")?) {
            (None, None) => (steps::step("start", "*")?, None, Direction::Forward),
            (Some(start), None) => (start, None, Direction::Forward),
            (Some(start), Some(end)) => (start, Some(end), Direction::ToEnd),
            (None, Some(end)) => (end, None, Direction::Backward),
        };
        let by = take(&mut pairs, "by")?.unwrap_or_else(|| "event".to_owned());
        check_dimension("by", &by)?;
        let mut whole = |name: &str, max: usize, default: usize| {
            take(&mut pairs, name)?.map_or(Ok(default), |text| {
                let number = text.parse().ok().filter(|number| (1..=max).contains(number));
                number.ok_or_else(|| {
                    bad(name, format!("`{name}={text}` must be a whole number from 1 to {max}"))
                        .limit(max as u64)
                })
            })
        };
        let (depth, top) =
            (whole("depth", DEPTH_MAX, DEPTH_DEFAULT)?, whole("top", TOP_MAX, TOP_DEFAULT)?);
        let gap_ms = take(&mut pairs, "gap")?
            .map(|text| duration("gap", &text))
            .transpose()?
            .unwrap_or(GAP_MS_DEFAULT);
        Ok(Self { number: number(pairs)?, start, end, direction, by, depth, top, gap_ms, text })
    }

    /// The events that the query names, in the order of their bits, each with its parameter.
    pub fn steps(&self) -> Vec<(&'static str, Step)> {
        let first = if self.direction == Direction::Backward { "end" } else { "start" };
        let end = self.end.iter().map(|end| ("end", end.clone()));
        std::iter::once((first, self.start.clone())).chain(end).collect()
    }

    /// Prepares the query for the current time.
    ///
    /// # Errors
    /// 422 for a time outside of the calendar.
    pub fn prepare(
        &self,
        tenant: &str,
        definitions: &DefinitionSet,
        now_ms: i64,
    ) -> Result<PreparedPaths, Problem> {
        let range = self.number.period.at(now_ms, &self.number.zone)?;
        // Read beyond the range, to allow for the pause before each step.
        let beyond_ms = DAY_MS.max(self.gap_ms.saturating_mul(self.depth as i64));
        let before_ms = if self.direction == Direction::Backward { beyond_ms } else { 0 };
        let end = self.end.iter().flat_map(|end| end.patterns(END, definitions));
        let asked = ShardRowsQuery {
            tenant: tenant.to_owned(),
            patterns: self.start.patterns(START, definitions).chain(end).collect(),
            filters: self.number.filters.clone(),
            groups: vec![self.by.clone()],
            // Events without the property are in no path, but they are no pause either.
            others: Others::All,
            from_ms: range.from_ms.saturating_sub(before_ms),
            to_ms: range.to_ms.saturating_add(beyond_ms),
            ..ShardRowsQuery::default()
        };
        Ok(PreparedPaths { asked, range })
    }

    /// Counts the paths and creates the answer. Returns `None` if the query was cancelled.
    pub fn answer(
        &self,
        prepared: &PreparedPaths,
        people: &People,
        groups: &Gathering,
        receipt: JourneyReceipt,
        should_stop: Stop<'_>,
    ) -> Option<PathsAnswer> {
        let range = prepared.range.from_ms..prepared.range.to_ms;
        let Self { direction, depth, gap_ms, .. } = *self;
        let found = Paths { direction, depth, gap_ms, range }.tally(people, should_stop)?;
        let text =
            |context: &u32| groups.group(*context).and_then(|group| group.first().cloned()?);
        // For each column, the names that get an entry of their own.
        let apart: Vec<HashMap<u32, String>> = (0..self.depth)
            .map(|column| {
                let mut sizes: HashMap<u32, u64> = HashMap::new();
                for (path, people) in &found {
                    path.get(column)
                        .into_iter()
                        .for_each(|context| *sizes.entry(*context).or_insert(0) += people);
                }
                let mut sizes: Vec<(u32, u64)> = sizes.into_iter().collect();
                sizes.sort_by_cached_key(|(context, people)| {
                    (std::cmp::Reverse(*people), text(context))
                });
                sizes.truncate(self.top);
                sizes
                    .into_iter()
                    .filter_map(|(context, _)| Some((context, text(&context)?)))
                    .collect()
            })
            .collect();
        let name = |path: &[u32], column: usize| -> Option<String> {
            path.get(column).map(|context| {
                apart[column].get(context).cloned().unwrap_or_else(|| OTHER.to_owned())
            })
        };
        let mut columns: Vec<BTreeMap<Option<String>, u64>> = vec![BTreeMap::new(); self.depth];
        let mut links: BTreeMap<(usize, Option<String>, Option<String>), u64> = BTreeMap::new();
        for (path, people) in &found {
            for (column, nodes) in columns.iter_mut().enumerate() {
                let here = name(path, column);
                *nodes.entry(here.clone()).or_default() += people;
                // People whose path has ended have no link to the next column.
                if column + 1 < self.depth && here.is_some() {
                    *links.entry((column, here, name(path, column + 1))).or_default() += people;
                }
            }
        }
        let sorted = |nodes: BTreeMap<Option<String>, u64>| {
            let mut nodes: Vec<PathNode> =
                nodes.into_iter().map(|(name, people)| PathNode { name, people }).collect();
            nodes.sort_by_key(|node| std::cmp::Reverse(node.people));
            nodes
        };
        let mut links: Vec<PathLink> = links
            .into_iter()
            .map(|((column, from, to), people)| PathLink { column, from, to, people })
            .collect();
        links.sort_by_key(|link| (link.column, std::cmp::Reverse(link.people)));
        Some(PathsAnswer {
            columns: columns.into_iter().map(sorted).collect(),
            links,
            receipt: receipt.of(people),
        })
    }
}
