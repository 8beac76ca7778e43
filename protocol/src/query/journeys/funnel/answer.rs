//! Counts the people of a funnel, and builds its answer.

use std::collections::BTreeMap;

use hashbrown::HashMap;
use serde::{Deserialize, Serialize};
use tallymesh_journeys::funnel::{Counts, Order, Series, sliding, tally};
use tallymesh_journeys::{People, Stop};
use utoipa::ToSchema;

use super::{FunnelQuery, GROUPS_DEFAULT, PreparedFunnel, share};
use crate::query::journeys::gather::Gathering;
use crate::query::journeys::receipt::JourneyReceipt;
use crate::query::journeys::steps::Step;
use crate::time::{SECOND_MS, rfc3339};

/// A funnel step. Everyone who reached the previous step either reached this one too or is counted
/// as `dropped`, `open` or `excluded`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FunnelStep {
    /// The step as given in the request. With `order=any`, the number of steps completed, such as
    /// `any 2 steps`.
    pub event: String,
    /// Number of people who reached this step or a later one. With `count=entries` or
    /// `count=sessions`, the number of entries or sessions.
    pub people: u64,
    /// Conversion rate from the previous step, from 0 to 1. Null for the first step, or if no one
    /// reached the previous step.
    #[schema(required)]
    pub from_previous: Option<f64>,
    /// Median time since the previous step, in seconds. Null if unknown.
    #[schema(required)]
    pub median_s: Option<f64>,
    /// Number of people who reached the previous step but did not reach this one in time.
    pub dropped: u64,
    /// Number of people who can still reach this step because their conversion window has not
    /// ended.
    pub open: u64,
    /// Number of people who did not reach this step because of an excluded event (`exclude`).
    pub excluded: u64,
}

/// People who entered the funnel in one time step.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FunnelPoint {
    /// Start of the time step.
    #[schema(format = DateTime)]
    pub time: String,
    /// Number of people who reached each step of the funnel.
    pub people: Vec<u64>,
    /// Number of people who can still reach a later step.
    pub open: u64,
    /// Share of people who reached the last step, from 0 to 1. Null if nobody entered.
    #[schema(required)]
    pub conversion: Option<f64>,
}

/// Funnel results for one group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FunnelGroup {
    /// Value of each `group_by` dimension. Absent without `group_by`, and if the row combines all
    /// groups beyond `top`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub group: Option<BTreeMap<String, Option<String>>>,
    /// Whether this row combines all groups beyond `top`. Absent if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub rest: bool,
    /// Share of people who reached the last step, from 0 to 1. Null if nobody entered.
    #[schema(required)]
    pub conversion: Option<f64>,
    /// Like `conversion`, but only for people whose conversion window has ended. Null if there are
    /// none.
    #[schema(required)]
    pub conversion_settled: Option<f64>,
    /// The steps, in order.
    pub steps: Vec<FunnelStep>,
    /// Counts by entry time. Present only with `step`. A person who entered in several time steps
    /// is counted in each.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub series: Option<Vec<FunnelPoint>>,
}

/// How many people reached each step of a funnel.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FunnelAnswer {
    /// The groups, largest first. Without `group_by`, there is a single group.
    pub data: Vec<FunnelGroup>,
    pub receipt: JourneyReceipt,
}

impl FunnelQuery {
    /// Counts people and creates the answer. `None` if the query was cancelled.
    pub fn answer(
        &self,
        prepared: &PreparedFunnel,
        people: &People,
        groups: &Gathering,
        receipt: JourneyReceipt,
        should_stop: Stop<'_>,
    ) -> Option<FunnelAnswer> {
        let PreparedFunnel { funnel, starts, touch, .. } = prepared;
        let is_grouped = !self.number.group_by.is_empty();
        let mut counted: Vec<(u32, Counts)> =
            tally(people, funnel, *touch, should_stop)?.into_iter().collect();
        let sample = people.so_many();
        counted.iter_mut().for_each(|(_, counts)| counts.multiply(sample));
        counted.sort_by_cached_key(|(group, counts)| {
            (std::cmp::Reverse(counts.people[0]), groups.group(*group).cloned())
        });
        let apart = if is_grouped {
            self.number.top.unwrap_or(GROUPS_DEFAULT).min(counted.len())
        } else {
            0
        };
        let mut rest = Counts::new(funnel.steps);
        counted.drain(apart..).for_each(|(_, counts)| rest.merge(&counts));
        let lines: HashMap<u32, usize> =
            counted.iter().enumerate().map(|(line, (group, _))| (*group, line)).collect();
        let series = if starts.is_empty() {
            Vec::new()
        } else if let Some(span) = self.span {
            vec![sliding(people, funnel, starts, span, should_stop)?]
        } else {
            Series { starts, lines: &lines }.tally(people, funnel, *touch, should_stop)?
        };
        let multiplied = |mut line: Vec<Counts>| {
            line.iter_mut().for_each(|counts| counts.multiply(sample));
            line
        };
        let mut series = series.into_iter().map(multiplied);
        let mut data: Vec<FunnelGroup> = Vec::with_capacity(apart + 1);
        for (number, counts) in counted {
            let texts = groups
                .group(number)
                .cloned()
                .unwrap_or_else(|| vec![None; self.number.group_by.len()]);
            let group = self.number.group_by.iter().cloned().zip(texts).collect();
            data.push(self.group(Some(group), counts, starts, series.next()));
        }
        if !is_grouped || rest.people[0] > 0 {
            data.push(FunnelGroup {
                rest: is_grouped,
                ..self.group(None, rest, starts, series.next())
            });
        }
        Some(FunnelAnswer { data, receipt: receipt.of(people) })
    }

    /// Returns the name of a step in a funnel whose steps may come in any order, such as
    /// `any 2 steps`.
    fn any_of(&self, steps: usize) -> String {
        match steps {
            1 => "any step".to_owned(),
            all if all == self.steps.len() => format!("all {all} steps"),
            some => format!("any {some} steps"),
        }
    }

    /// Returns the steps that nobody reached in `answer`, for which there may be no events at all.
    pub fn unreached(&self, answer: &FunnelAnswer) -> Vec<&Step> {
        let is_empty = |step: usize| answer.data.iter().all(|group| group.steps[step].people == 0);
        let place = |at: usize| if self.order == Order::Any { self.steps.len() - 1 } else { at };
        let steps = self.steps.iter().enumerate();
        steps.filter(|(at, _)| is_empty(place(*at))).map(|(_, step)| step).collect()
    }

    fn group(
        &self,
        group: Option<BTreeMap<String, Option<String>>>,
        mut counts: Counts,
        starts: &[i64],
        by_time: Option<Vec<Counts>>,
    ) -> FunnelGroup {
        let steps = self.steps.iter().enumerate().map(|(at, step)| {
            let before = at.checked_sub(1);
            let of_before = |counts: &[u64]| before.map_or(0, |before| counts[before]);
            let (entered, open, excluded) =
                (of_before(&counts.people), of_before(&counts.open), of_before(&counts.excluded));
            let people = counts.people[at];
            FunnelStep {
                event: if self.order == Order::Any {
                    self.any_of(at + 1)
                } else {
                    step.to_string()
                },
                people,
                from_previous: share(people, entered),
                median_s: counts.median_ms(at).map(|ms| ms as f64 / SECOND_MS as f64),
                dropped: entered.saturating_sub(people + open + excluded),
                open,
                excluded,
            }
        });
        let steps: Vec<FunnelStep> = steps.collect();
        let last = self.steps.len() - 1;
        let point = |(start, counts): (&i64, Counts)| FunnelPoint {
            time: rfc3339(*start),
            conversion: share(counts.people[last], counts.people[0]),
            open: counts.open.iter().sum(),
            people: counts.people,
        };
        FunnelGroup {
            group,
            rest: false,
            conversion: share(counts.people[last], counts.people[0]),
            conversion_settled: share(counts.settled_converted, counts.settled),
            steps,
            series: by_time.map(|by_time| starts.iter().zip(by_time).map(point).collect()),
        }
    }
}
