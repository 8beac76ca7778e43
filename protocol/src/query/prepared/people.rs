//! `agg=people`: the number of distinct people, including those without a `user_id`. Events from
//! before a login belong to the user who logged in on that device. Windows do not record this link,
//! so people are counted from journey rows ([`tallymesh_journeys`]).

use std::ops::Range;

use hashbrown::HashMap;
use tallymesh_journeys::distinct::Places;
use tallymesh_journeys::{People, Stop};

use crate::aggregate::Accumulator;
use crate::definition::FieldRef;
use crate::error::{ErrorCode, Problem};
use crate::query::GroupKey;
use crate::query::answer::{Cell, PartialAnswer};
use crate::query::journeys::{Gathering, Pattern, ShardRowsQuery};
use crate::query::request::{Aggregate, MetricQuery, MetricSelector, ScanPlan, ShardQuery};

fn bad(field: &str, detail: impl Into<String>) -> Problem {
    Problem::new(ErrorCode::BadParameter, detail).field(field)
}

/// Checks that the other parameters of a query can be used with `agg=people`.
///
/// # Errors
/// 422 for parameters that cannot be combined with `people`.
pub(crate) fn check(query: &MetricQuery) -> Result<(), Problem> {
    if !query.counts_people() {
        return Ok(());
    }
    if query.aggregates.len() > 1 {
        return Err(bad(
            "agg",
            "`people` cannot be combined with other aggregates: use a query of its own, or a \
             `formula`",
        ));
    }
    if query.running.is_some() {
        return Err(bad(
            "running",
            "the people of several steps cannot be added up: use a longer `step`, or `users`",
        ));
    }
    if query.as_of_ms.is_some() {
        return Err(bad(
            "as_of",
            "`people` uses what is known now about devices: leave out `as_of`, or use `users`",
        ));
    }
    let named = query
        .group_by
        .iter()
        .map(|name| ("group_by", name))
        .chain(query.filters.iter().map(|filter| ("filter", &filter.dimension)));
    match named.into_iter().find(|(_, name)| matches!(FieldRef::parse(name), FieldRef::Profile(_)))
    {
        Some((field, name)) => {
            Err(bad(field, format!("`{name}` is a property of profiles: use `users` with it")))
        }
        None => Ok(()),
    }
}

/// Returns the error for counting people when only windows, and no raw events, can be read.
pub(crate) fn not_there() -> Problem {
    bad(
        "agg",
        "`people` are counted from raw events, and there are none for this query: use `users`",
    )
}

impl MetricQuery {
    pub fn counts_people(&self) -> bool {
        self.aggregates.contains(&Aggregate::People)
    }
}

impl ShardQuery {
    /// Returns the shard query for the rows needed to count people. `None` if the query reads
    /// windows, or its range is empty.
    pub fn people_asked(&self) -> Option<ShardRowsQuery> {
        let MetricSelector::Events(read) = &self.metric else { return None };
        let slices = &self.plan.slices;
        let (from_ms, to_ms) =
            slices.first().zip(slices.last()).map(|(first, last)| (first.from_ms, last.to_ms))?;
        Some(ShardRowsQuery {
            tenant: self.tenant.clone(),
            patterns: vec![Pattern { bit: 0, names: read.names.clone(), filters: Vec::new() }],
            filters: read.filters.clone(),
            groups: read.fields.clone(),
            from_ms,
            to_ms: to_ms - 1,
            ..ShardRowsQuery::default()
        })
    }

    /// Returns this query with an empty time range, so that the answers contain only the state of
    /// the shards, such as their watermarks.
    pub fn about_shards(&self) -> Self {
        let names = match &self.metric {
            MetricSelector::Events(read) => {
                read.names.as_ref().filter(|names| names.len() == 1).and_then(|names| names.first())
            }
            _ => None,
        };
        Self {
            metric: names.map_or(MetricSelector::All, |name| MetricSelector::Event(name.clone())),
            group_by: Vec::new(),
            filters: Vec::new(),
            plan: ScanPlan { slices: Vec::new(), buckets: self.plan.buckets },
            apart: None,
            allows_gaps: false,
            ..self.clone()
        }
    }

    /// Counts people, and returns the result in the form of a shard's answer whose counts are
    /// numbers of people. `None` if the query was cancelled.
    pub fn people_in(
        &self,
        people: &People,
        gathered: &Gathering,
        should_stop: Stop<'_>,
    ) -> Option<PartialAnswer> {
        let times: Vec<(Range<i64>, u32)> = self
            .plan
            .slices
            .iter()
            .map(|slice| (slice.from_ms..slice.to_ms, slice.bucket))
            .collect();
        let nothing: GroupKey = vec![None; self.group_by.len()];
        let said = || std::iter::once(&nothing).chain(&gathered.found.groups);
        let (groups, lines) = match &self.apart {
            None => (
                said().cloned().collect(),
                (0..=gathered.found.groups.len() as u32).collect::<Vec<u32>>(),
            ),
            Some(apart) => {
                // The last group stands for all others.
                let places: HashMap<&GroupKey, u32> = apart.iter().zip(0..).collect();
                let line = |group| places.get(group).copied().unwrap_or(apart.len() as u32);
                (apart.iter().chain([&nothing]).cloned().collect(), said().map(line).collect())
            }
        };
        let counted = Places { times: &times, lines: &lines }.tally(people, should_stop)?;
        let cell = |((group, bucket), count)| Cell {
            group,
            bucket,
            values: Accumulator { count, ..Accumulator::default() },
        };
        Some(PartialAnswer {
            groups,
            cells: counted.into_iter().map(cell).collect(),
            ..PartialAnswer::default()
        })
    }
}
