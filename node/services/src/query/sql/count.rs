//! Lets the shards aggregate windows for a SQL query, as they do for metric queries, so that no
//! file is read or written. This works if the query does not need individual windows. Counts over
//! the table `events` are also answered from windows, as long as all events that these windows
//! counted are still stored.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use tallymesh_protocol::aggregate::Wants;
use tallymesh_protocol::cardinality::OTHER;
use tallymesh_protocol::definition::DefinitionSet;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::key::DEFAULT_DIMENSIONS;
use tallymesh_protocol::limits::{FILTER_VALUES_MAX, GROUP_BY_MAX};
use tallymesh_protocol::query::GroupKey;
use tallymesh_protocol::query::answer::{Cell, PartialAnswer};
use tallymesh_protocol::query::events::{Place, ShardEventsQuery};
use tallymesh_protocol::query::gap::lost_in;
use tallymesh_protocol::query::merge::Merger;
use tallymesh_protocol::query::plan::plan_windows;
use tallymesh_protocol::query::request::{
    DimensionFilter, DimensionRef, MetricSelector, Partial, ScanPlan, ShardQuery, Slice, TimeRange,
};
use tallymesh_protocol::query::sql::{Count, short_name};
use tallymesh_protocol::query::wire::{ShardResult, encode_answers};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::Grain;
use tallymesh_storage::shard::held::TableOf;
use tokio::time::Instant;

use super::peers::PeerRequest;
use super::{EVENTS, Lease, Sql};
use crate::config::tables::TableName;
use crate::replay::days::ahead_ms;

/// Maximum number of cells in an answer. With more, files are read instead.
const CELLS_MAX: usize = 200_000;
/// Maximum number of defined metrics in a query. Each needs its own query to the shards, because it
/// has its own dimensions.
const DEFINED_MAX: usize = 32;

/// Describes the data that an answer from windows is based on.
#[derive(Clone, Copy, Debug, Default)]
pub struct CountReceipt {
    pub shards: u32,
    pub watermark_ms: Option<i64>,
}

/// Where a value in a group key comes from.
enum GroupValue {
    Fixed(Option<String>),
    /// Index among the dimensions by which the shards group.
    Group(usize),
}

/// One query to the shards.
struct Part {
    query: ShardQuery,
    values: Vec<GroupValue>,
    /// Set if this query only checks that no matching data exists: why files are needed if it does.
    unless_empty: Option<&'static str>,
}

/// Tells the process to read files instead, which always works.
fn needs_files(why: &str) -> Problem {
    Problem::new(ErrorCode::BadParameter, why)
}

impl Part {
    /// `names` selects metrics or events by name. If its flag is `true`, it selects all other names
    /// instead.
    fn new(
        plan: &ScanPlan,
        wants: Wants,
        tenant: &Tenant,
        metric: MetricSelector,
        names: Option<(Vec<String>, bool)>,
    ) -> Self {
        let named = |(names, negated): (Vec<String>, bool)| DimensionFilter {
            dimension: DimensionRef::EventName,
            negated,
            values: names.into_iter().map(Some).collect(),
            like: None,
        };
        let query = ShardQuery {
            tenant: tenant.as_str().to_owned(),
            metric,
            group_by: Vec::new(),
            filters: names.map(named).into_iter().collect(),
            plan: plan.clone(),
            wants,
            cells_max: CELLS_MAX,
            apart: None,
            allows_gaps: false,
        };
        Self { query, values: Vec::new(), unless_empty: None }
    }

    fn group_by(&mut self, dimension: DimensionRef) -> GroupValue {
        let groups = &mut self.query.group_by;
        GroupValue::Group(groups.iter().position(|known| *known == dimension).unwrap_or_else(
            || {
                groups.push(dimension);
                groups.len() - 1
            },
        ))
    }

    /// Groups and filters by the requested columns. `dimensions` are those of the selected metrics.
    /// Returns `None` if a filter needs another dimension, because nothing can match then.
    fn grouped_by(
        mut self,
        asked: &Count,
        is_defined: bool,
        dimensions: &[String],
    ) -> Option<Self> {
        let name = name_column(&asked.table);
        let place = |column: &str| {
            dimensions
                .iter()
                .position(|name| short_name(name) == short_name(column))
                .map(DimensionRef::Index)
        };
        for column in &asked.columns {
            let value = match (column.as_str(), place(column)) {
                (column, _) if column == name => self.group_by(DimensionRef::EventName),
                ("defined", _) => GroupValue::Fixed(Some(is_defined.to_string())),
                (_, Some(dimension)) => self.group_by(dimension),
                (_, None) => GroupValue::Fixed(None),
            };
            self.values.push(value);
        }
        for (column, values) in &asked.only {
            let values = values.iter().cloned().map(Some).collect();
            self.query.filters.push(DimensionFilter {
                dimension: place(column)?,
                negated: false,
                values,
                like: None,
            });
        }
        Some(self)
    }

    /// Completes the group keys with fixed values.
    fn with_all_columns(&self, mut answer: PartialAnswer) -> PartialAnswer {
        for group in &mut answer.groups {
            let value = |value: &GroupValue| match value {
                GroupValue::Fixed(said) => said.clone(),
                GroupValue::Group(at) => group.get(*at).cloned().flatten(),
            };
            *group = self.values.iter().map(value).collect::<GroupKey>();
        }
        answer
    }
}

/// Column with the name of the metric or event.
fn name_column(table: &str) -> &'static str {
    if table == EVENTS { "event" } else { "metric" }
}

/// Queries to the shards whose merged answers are the requested aggregates. `had_more` says whether
/// a metric once had dimensions that it no longer has.
fn parts(
    asked: &Count,
    plan: &ScanPlan,
    tenant: &Tenant,
    definitions: &DefinitionSet,
    had_more: &dyn Fn(&str) -> bool,
) -> Result<Vec<Part>, Problem> {
    let wants = Wants {
        values: asked.parts.values,
        last: false,
        users: asked.parts.users,
        sessions: asked.parts.sessions,
        quantiles: asked.parts.quantiles,
    };
    let values = asked.names.iter().chain(asked.only.values()).map(Vec::len).max();
    if values > Some(FILTER_VALUES_MAX) || asked.columns.len() > GROUP_BY_MAX {
        return Err(needs_files(
            "it has more values or columns than a query to the shards may have",
        ));
    }
    let part = |metric, names| Part::new(plan, wants, tenant, metric, names);
    let names = || asked.names.clone().map(|names| (names, false));
    let mut parts = Vec::new();
    if asked.defined != Some(true) {
        let all = match asked.names.as_deref() {
            Some([name]) => part(MetricSelector::Event(name.clone()), None),
            _ => part(MetricSelector::All, names()),
        };
        parts.extend(all.grouped_by(asked, false, &DEFAULT_DIMENSIONS.map(str::to_owned)));
    }
    let check = |metric, names, why| Part {
        unless_empty: Some(why),
        ..Part::new(plan, Wants::default(), tenant, metric, names)
    };
    if asked.table == EVENTS && asked.names.is_none() {
        // Deleting such events leaves their counts.
        let why = "some event names are beyond the budget";
        parts.push(check(MetricSelector::Event(OTHER.to_owned()), None, why));
    }
    if asked.defined == Some(false) {
        return Ok(parts);
    }
    if !asked.columns.iter().any(|column| !["metric", "defined"].contains(&column.as_str())) {
        parts.extend(part(MetricSelector::AllDefined, names()).grouped_by(asked, true, &[]));
        return Ok(parts);
    }
    // Each metric has its own dimensions. Those of removed metrics are unknown, so windows can only
    // answer if there is no data of such metrics.
    let is_asked = |name: &String| asked.names.as_ref().is_none_or(|names| names.contains(name));
    let known: Vec<_> =
        definitions.iter().chain(definitions.ready_made()).map(|known| &known.definition).collect();
    let asked_for: Vec<_> = known.iter().filter(|definition| is_asked(&definition.name)).collect();
    if asked_for.len() > DEFINED_MAX {
        return Err(needs_files("it needs too many defined metrics"));
    }
    for definition in asked_for {
        if had_more(&definition.name) {
            return Err(needs_files("older files have dimensions that a metric no longer has"));
        }
        let metric = MetricSelector::Defined(definition.name.clone());
        parts.extend(part(metric, None).grouped_by(asked, true, &definition.dimensions));
    }
    let is_known = |name: &String| known.iter().any(|definition| definition.name == *name);
    let others = match &asked.names {
        Some(names) => {
            (names.iter().filter(|name| !is_known(name)).cloned().collect::<Vec<_>>(), false)
        }
        None => (known.iter().map(|definition| definition.name.clone()).collect(), true),
    };
    if others.1 || !others.0.is_empty() {
        let why = "some data belongs to a metric that is no longer defined";
        parts.push(check(MetricSelector::AllDefined, Some(others), why));
    }
    Ok(parts)
}

/// Merges the answers of the shards. `complete_since` is set for the table of events. It holds the
/// time since which all counted events are kept, and the requested time ranges. Counts in windows
/// equal the number of rows only from that time on.
fn merge(
    parts: &[Part],
    all: Vec<Vec<(ShardId, ShardResult)>>,
    complete_since: Option<(i64, &[(i64, i64)])>,
) -> Result<(Bytes, CountReceipt), Problem> {
    let (mut merger, mut answered) = (Merger::new(CELLS_MAX), CountReceipt::default());
    for (part, answers) in parts.iter().zip(all) {
        answered.shards = answers.len() as u32;
        for (_, answer) in answers {
            let answer = answer?;
            if let Some(why) = part.unless_empty {
                if answer.with_cells_only().cells.iter().any(|cell| cell.values.count > 0) {
                    return Err(needs_files(why));
                }
                continue;
            }
            if complete_since.is_some() && answer.other.counted + answer.other.unjudged > 0 {
                return Err(needs_files("some properties of events were not counted"));
            }
            merger.push(part.with_all_columns(answer))?;
        }
    }
    let merged = merger.finish(None)?;
    answered.watermark_ms = merged.watermark_ms;
    let last = parts.first().map_or(0, |part| part.query.plan.buckets.saturating_sub(1));
    if merged.cells.iter().any(|cell| cell.bucket == 0 || cell.bucket >= last) {
        return Err(needs_files("there are windows outside of the expected time range"));
    }
    if let Some((since_ms, stretches)) = complete_since {
        let is_past = |cell: &Cell| {
            stretches.get(cell.bucket as usize).is_none_or(|stretch| stretch.0 < since_ms)
        };
        let has_other = merged.groups.iter().flatten().flatten().any(|value| value == OTHER);
        // Windows multiply values by the weights of their events; rows do not.
        let has_values = parts.iter().any(|part| part.query.wants.values);
        if has_values && merged.cells.iter().any(|cell| cell.values.extra.is_some()) {
            return Err(needs_files("some values have a weight"));
        }
        if has_other || merged.cells.iter().any(is_past) {
            return Err(needs_files(
                "some counted events are not stored, or not with all their values",
            ));
        }
    }
    let answer = PartialAnswer {
        groups: merged.groups,
        cells: merged.cells,
        watermark_ms: merged.watermark_ms.unwrap_or(i64::MIN),
        ..PartialAnswer::default()
    };
    let bytes = encode_answers(&[(ShardId(0), Ok(answer))])
        .map_err(|error| needs_files(&error.to_string()))?;
    Ok((bytes, answered))
}

impl Sql {
    /// Has the shards compute the aggregates that the SQL process requested, and returns the
    /// encoded result.
    ///
    /// # Errors
    /// Fails if files have to be read instead, or a shard does not answer.
    pub(super) async fn count(&self, lease: &Lease, asked: &Count) -> Result<Bytes, Problem> {
        let name = TableName::new(&lease.tenant, &asked.table);
        let (plan, complete_since_ms) = match name.map(|name| name.of) {
            Some(TableOf::Windows(grain)) => {
                let slice = |(&(from_ms, to_ms), bucket)| Slice { from_ms, to_ms, grain, bucket };
                let slices: Vec<Slice> = asked.stretches.iter().zip(0..).map(slice).collect();
                (ScanPlan { buckets: slices.len() as u32, slices }, None)
            }
            Some(TableOf::Events) => {
                let plan = self.plan_for_events(lease, &asked.stretches)?;
                let (complete_since_ms, oldest_ms) = self.complete_since_ms(lease).await?;
                // Windows before the expected range may have expired, so they cannot show that
                // there were no events.
                if asked.stretches.first().is_some_and(|before| oldest_ms < before.1) {
                    return Err(needs_files("some events are older than the windows"));
                }
                (plan, Some(complete_since_ms))
            }
            None => return Err(needs_files("there is no such table")),
        };
        let agreed = self.router.agreed();
        let had_more = |name: &str| agreed.state().had_more_dimensions(&lease.tenant, name);
        let definitions = agreed.definitions_of(&lease.tenant);
        let parts = parts(asked, &plan, &lease.tenant, definitions, &had_more)?;
        let left = lease.until.saturating_duration_since(Instant::now());
        let queries: Vec<Arc<ShardQuery>> =
            parts.iter().map(|part| Arc::new(part.query.clone())).collect();
        let gathered = join_all(
            queries.into_iter().map(|query| self.router.query(query, left, Partial::Fail)),
        )
        .await;
        let answers = gathered.into_iter().map(|gathered| gathered.answers).collect();
        // Merging large sets takes a while.
        let stretches = asked.stretches.clone();
        let merge = move || {
            merge(&parts, answers, complete_since_ms.map(|since_ms| (since_ms, &stretches[..])))
        };
        let merged = tokio::task::spawn_blocking(merge).await;
        let (bytes, answered) =
            merged.map_err(|error| Problem::new(ErrorCode::Internal, error.to_string()))??;
        lease.counted.lock().insert(asked.table.clone(), answered);
        Ok(bytes)
    }

    /// Adds up the events that windows of a grain have counted for the metrics in a table. `names`
    /// are as for [`Part::new`].
    pub(super) async fn events_in_windows(
        &self,
        tenant: &Tenant,
        table: TableOf,
        names: Option<(Vec<String>, bool)>,
        grain: Grain,
        times: Range<i64>,
        until: Instant,
    ) -> Result<u64, Problem> {
        let slice = Slice { from_ms: times.start, to_ms: times.end, grain, bucket: 0 };
        let plan = ScanPlan { slices: vec![slice], buckets: 1 };
        let defined = (table != TableOf::Events).then_some(MetricSelector::AllDefined);
        let mut events = 0;
        for metric in std::iter::once(MetricSelector::All).chain(defined) {
            let part = Part::new(&plan, Wants::default(), tenant, metric, names.clone());
            let left = until.saturating_duration_since(Instant::now());
            let gathered = self.router.query(Arc::new(part.query), left, Partial::Fail).await;
            for (_, answer) in gathered.answers {
                let answer = answer?.with_cells_only();
                events += answer.cells.iter().map(|cell| cell.values.count).sum::<u64>();
            }
        }
        Ok(events)
    }

    /// Plans a count of events over the time ranges in `stretches`. Windows of any size will do,
    /// because they all give the same event counts.
    fn plan_for_events(
        &self,
        lease: &Lease,
        stretches: &[(i64, i64)],
    ) -> Result<ScanPlan, Problem> {
        let (retention, now_ms) =
            (self.router.agreed().retention_of(&lease.tenant, "*"), self.router.clock().wall_ms());
        let ranges: Vec<TimeRange> =
            stretches.iter().map(|&(from_ms, to_ms)| TimeRange { from_ms, to_ms }).collect();
        let plan = plan_windows(&ranges, retention, now_ms)?.scan;
        // The first range is before all known events, and only checks that there are none.
        let asked =
            ranges.get(1..).map(|asked| plan_windows(asked, retention, now_ms)).transpose()?;
        if plan.buckets as usize != stretches.len()
            || asked.is_none_or(|asked| asked.kept_since_ms.is_some())
        {
            return Err(needs_files("some windows have expired whose events still exist"));
        }
        if lost_in(&plan, self.router.agreed().losses().windows_of(&lease.tenant)).next().is_some()
        {
            return Err(needs_files("some windows were given up whose events may still exist"));
        }
        Ok(plan)
    }

    /// Returns two event times: the one from which every counted event is still stored, and that of
    /// the oldest event that may exist.
    async fn complete_since_ms(&self, lease: &Lease) -> Result<(i64, i64), Problem> {
        let times = async |shard| match self.router.who_has(shard) {
            None => self.kept_times(&lease.tenant, shard, lease.until).await,
            Some(member) => {
                let asked =
                    PeerRequest::KeptTimes { tenant: lease.tenant.to_string(), shard: shard.0 };
                self.ask_peer_for(member, &asked, lease.until).await
            }
        };
        let all = join_all((0..self.router.shards()).map(|shard| times(ShardId(shard)))).await;
        // Shards learn of a shorter retention with a delay, so check the settings as well.
        let kept = self.kept(&lease.tenant);
        let (mut latest_ms, mut oldest_ms) =
            (kept.events.into_values().fold(kept.since_ms, i64::max), i64::MAX);
        for times in all {
            let (since_ms, first_ms) = times?;
            latest_ms = latest_ms.max(since_ms.unwrap_or(i64::MIN));
            oldest_ms = oldest_ms.min(first_ms.unwrap_or(i64::MAX));
        }
        // An event may arrive shortly before its own timestamp.
        Ok((latest_ms.saturating_add(ahead_ms(&self.router)), oldest_ms))
    }

    /// Returns two times for a shard on this node: the arrival time from which it still stores
    /// every counted event, and the time of its oldest event.
    pub(super) async fn kept_times(
        &self,
        tenant: &Tenant,
        shard: ShardId,
        until: Instant,
    ) -> Result<(Option<i64>, Option<i64>), Problem> {
        let nothing = ShardEventsQuery {
            tenant: tenant.as_str().to_owned(),
            names: None,
            filters: Vec::new(),
            user: None,
            search: None,
            from_ms: i64::MAX,
            before: Place { time_ms: i64::MIN, shard: 0, number: 0 },
            limit: 0,
        };
        let times = self.router.look_here(shard, until, move |state| {
            // Forgotten people stay in the counts, although their events are deleted.
            let since_ms = state.pin_raw(&nothing).kept_since_ms().max(state.forgot_ms());
            (since_ms, state.oldest_raw_event_ms(&nothing.tenant))
        });
        times.await
    }
}

#[cfg(test)]
mod tests {
    use tallymesh_protocol::definition::MetricDefinition;

    use super::*;

    fn asked(
        columns: &[&str],
        names: Option<&[&str]>,
        defined: Option<bool>,
    ) -> Vec<(MetricSelector, usize, bool)> {
        let definition = MetricDefinition {
            name: "signups".to_owned(),
            event: vec!["signup".to_owned()],
            dimensions: vec!["plan".to_owned(), "country_code".to_owned()],
            value: "value".to_owned(),
            filter: Vec::new(),
            description: String::new(),
        };
        let definitions = DefinitionSet::compile(1, vec![definition]).expect("valid");
        let count = Count {
            columns: columns.iter().map(|column| (*column).to_owned()).collect(),
            names: names.map(|names| names.iter().map(|name| (*name).to_owned()).collect()),
            defined,
            ..Count::default()
        };
        let parts =
            parts(&count, &ScanPlan::default(), &Tenant::default(), &definitions, &|_| false)
                .expect("parts");
        parts
            .into_iter()
            .map(|part| (part.query.metric, part.query.group_by.len(), part.unless_empty.is_some()))
            .collect()
    }

    #[test]
    fn queries_every_kind_of_metric_that_may_have_the_name() {
        let (event, defined) = (
            |name: &str| MetricSelector::Event(name.to_owned()),
            |name: &str| MetricSelector::Defined(name.to_owned()),
        );
        assert_eq!(
            asked(&["metric"], None, None),
            [(MetricSelector::All, 1, false), (MetricSelector::AllDefined, 1, false)]
        );
        assert_eq!(
            asked(&["plan"], Some(&["signups"]), None),
            [(event("signups"), 0, false), (defined("signups"), 1, false)]
        );
        assert_eq!(
            asked(&["source"], Some(&["signup"]), None),
            [(event("signup"), 1, false), (MetricSelector::AllDefined, 0, true)]
        );
        assert_eq!(asked(&["source"], None, Some(false)), [(MetricSelector::All, 1, false)]);
        let all = asked(&["plan", "country_code"], None, Some(true));
        assert_eq!(
            all,
            [
                (defined("signups"), 2, false),
                (defined("feature_usage"), 0, false),
                (MetricSelector::AllDefined, 0, true)
            ]
        );
    }
}
