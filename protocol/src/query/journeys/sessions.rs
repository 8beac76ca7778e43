//! Sessions: how many there were, how long they lasted, and how many had a single event.

use std::collections::BTreeMap;

use hashbrown::HashMap;
use serde::{Deserialize, Serialize};
use tallymesh_journeys::sessions::{Visits, visits};
use tallymesh_journeys::{People, Stop};
use utoipa::ToSchema;

use super::duration::duration;
use super::funnel::{known_names, number, share, text_of, time_starts};
use super::gather::{Gathering, Pattern, ShardRowsQuery};
use super::receipt::JourneyReceipt;
use super::{bad, choice, take};
use crate::error::Problem;
use crate::query::request::{MetricQuery, TimeRange};
use crate::time::{DAY_MS, MINUTE_MS, SECOND_MS, rfc3339};

pub const SESSION_PARAMETERS: [&str; 13] = [
    "range",
    "from",
    "to",
    "tz",
    "week_start",
    "filter",
    "by",
    "gap",
    "group_by",
    "top",
    "step",
    "partial",
    "timeout_ms",
];
const GAP_MS_DEFAULT: i64 = 30 * MINUTE_MS;
const GROUPS_DEFAULT: usize = 20;
/// Stands for all groups beyond `top`. No group has this number.
const REST: u32 = u32::MAX;

/// A parsed sessions query.
#[derive(Clone, Debug, PartialEq)]
pub struct SessionsQuery {
    pub number: MetricQuery,
    /// The maximum pause within a session. `None` if sessions are defined by the ids that clients
    /// sent.
    gap_ms: Option<i64>,
    text: String,
}

/// Prints the query as a URL path with its query string.
impl std::fmt::Display for SessionsQuery {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "/v1/sessions?{}", self.text)
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct PreparedSessions {
    pub asked: ShardRowsQuery,
    pub range: TimeRange,
    starts: Vec<i64>,
}

/// Sessions for one group in one time step.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SessionsRow {
    /// Start of the step in which the sessions began. Absent without `step`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, format = DateTime)]
    pub time: Option<String>,
    /// Value of each `group_by` dimension, taken from the first event of each session. Absent
    /// without `group_by`, or if the row combines all groups beyond `top`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub group: Option<BTreeMap<String, Option<String>>>,
    /// Whether this row combines all groups beyond `top`. Absent if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub rest: bool,
    /// Number of sessions.
    pub sessions: u64,
    /// Number of people with sessions. Null with `by=id`.
    #[schema(required)]
    pub people: Option<u64>,
    /// Average number of events per session. Null if there are no sessions.
    #[schema(required)]
    pub events_per_session: Option<f64>,
    /// Median duration in seconds, from the first event to the last. Null if there are no sessions.
    #[schema(required)]
    pub median_duration_s: Option<f64>,
    /// Share of sessions with only one event, from 0 to 1. Null if there are no sessions.
    #[schema(required)]
    pub bounce_rate: Option<f64>,
    /// Number of sessions longer than 24 hours. These are usually automated clients or pages left
    /// open.
    pub long: u64,
}

/// Sessions by time and group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SessionsAnswer {
    /// Rows sorted by time, then by group size. Groups beyond `top` are combined into one, which
    /// comes last.
    pub data: Vec<SessionsRow>,
    pub receipt: JourneyReceipt,
}

impl SessionsQuery {
    /// Parses the parameters.
    ///
    /// # Errors
    /// 422 with the invalid parameter, its limit, and a suggested correction.
    pub fn parse(mut pairs: Vec<(String, String)>) -> Result<Self, Problem> {
        known_names(&pairs, &SESSION_PARAMETERS)?;
        let text = text_of(&pairs);
        let gap_ms = take(&mut pairs, "gap")?.map(|text| duration("gap", &text)).transpose()?;
        let by_id = choice("by", take(&mut pairs, "by")?, &[("gap", false), ("id", true)])?;
        let gap_ms = match (by_id, gap_ms) {
            (Some(true), Some(_)) => {
                return Err(bad("gap", "with `by=id` no pause ends a session: leave out `gap`"));
            }
            (Some(true), None) => None,
            (_, gap_ms) => Some(gap_ms.unwrap_or(GAP_MS_DEFAULT)),
        };
        Ok(Self { number: number(pairs)?, gap_ms, text })
    }

    /// Prepares the query for the current time.
    ///
    /// # Errors
    /// 422 for a time outside of the calendar, or too many time steps.
    pub fn prepare(&self, tenant: &str, now_ms: i64) -> Result<PreparedSessions, Problem> {
        let range = self.number.period.at(now_ms, &self.number.zone)?;
        let gap_ms = self.gap_ms.unwrap_or(DAY_MS);
        let mut asked = ShardRowsQuery {
            tenant: tenant.to_owned(),
            patterns: vec![Pattern { bit: 0, names: None, filters: Vec::new() }],
            filters: self.number.filters.clone(),
            groups: self.number.group_by.clone(),
            // Read beyond both ends of the range, to recognise sessions that began before it (which
            // do not count) and sessions that began in it but end after it.
            from_ms: range.from_ms.saturating_sub(gap_ms),
            to_ms: range.to_ms.saturating_add(DAY_MS.max(gap_ms)),
            is_by_session: self.gap_ms.is_none(),
            ..ShardRowsQuery::default()
        };
        asked.keep_unmatched();
        Ok(PreparedSessions {
            asked,
            range,
            starts: time_starts(&self.number, range, GROUPS_DEFAULT)?,
        })
    }

    /// Counts the sessions and creates the answer. Returns `None` if the query was cancelled.
    pub fn answer(
        &self,
        prepared: &PreparedSessions,
        people: &People,
        groups: &Gathering,
        receipt: JourneyReceipt,
        should_stop: Stop<'_>,
    ) -> Option<SessionsAnswer> {
        let range = prepared.range.from_ms..prepared.range.to_ms;
        let gap_ms = self.gap_ms.unwrap_or(i64::MAX);
        let count = |line_of: &(dyn Fn(u32) -> u32 + Sync)| {
            visits(people, gap_ms, &range, &prepared.starts, line_of, should_stop)
        };
        let mut counted = count(&|group| group)?;
        let mut sizes: HashMap<u32, u64> = HashMap::new();
        counted
            .iter()
            .for_each(|((group, _), visits)| *sizes.entry(*group).or_insert(0) += visits.sessions);
        let mut order: Vec<(u32, u64)> = sizes.into_iter().collect();
        order.sort_by_cached_key(|(group, sessions)| {
            (std::cmp::Reverse(*sessions), groups.group(*group).cloned())
        });
        let (groups_found, top) = (order.len(), self.number.top.unwrap_or(GROUPS_DEFAULT));
        order.truncate(top);
        let places: HashMap<u32, usize> =
            order.iter().enumerate().map(|(place, (group, _))| (*group, place)).collect();
        if groups_found > top {
            // Count again, so that somebody with sessions in several of the remaining groups counts
            // as one person.
            counted = count(&|group| if places.contains_key(&group) { group } else { REST })?;
        }
        let place_of = |group: u32| places.get(&group).copied().unwrap_or(places.len());
        let mut rows: Vec<(u32, usize, u32, Visits)> = counted
            .into_iter()
            .map(|((group, step), visits)| (step, place_of(group), group, visits))
            .collect();
        rows.sort_unstable_by_key(|(step, place, ..)| (*step, *place));
        let row = |(step, _, group, mut visits): (u32, usize, u32, Visits)| {
            let fields = &self.number.group_by;
            let texts = groups.group(group).cloned().unwrap_or_else(|| vec![None; fields.len()]);
            SessionsRow {
                time: prepared.starts.get(step as usize).map(|start| rfc3339(*start)),
                group: (!fields.is_empty() && group != REST)
                    .then(|| fields.iter().cloned().zip(texts).collect()),
                rest: group == REST,
                median_duration_s: visits.median_ms().map(|ms| ms as f64 / SECOND_MS as f64),
                sessions: visits.sessions,
                people: self.gap_ms.map(|_| visits.people),
                events_per_session: share(visits.events, visits.sessions),
                bounce_rate: share(visits.bounced, visits.sessions),
                long: visits.long,
            }
        };
        Some(SessionsAnswer {
            data: rows.into_iter().map(row).collect(),
            receipt: receipt.of(people),
        })
    }
}
