//! Reads the values that an alert rule needs. The minutes to be evaluated and their time ranges are
//! read together, rather than with one query for each.

mod conversion;

use std::collections::{BTreeMap, BTreeSet};

use tallymesh_actors::Agreed;
use tallymesh_protocol::aggregate::Accumulator;
use tallymesh_protocol::alert::{Batch, Group, IncompleteLook, Look, Part, Seen, Series, Terms};
use tallymesh_protocol::cardinality::OTHER;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::query::ad_hoc::events_behind;
use tallymesh_protocol::query::merge::{Merged, value_of};
use tallymesh_protocol::query::plan::{days_from, is_distorted, nearest_kept};
use tallymesh_protocol::query::request::{
    Aggregate, MetricQuery, MetricSelector, Partial, ScanPlan, Slice, TimeRange,
};
use tallymesh_protocol::retention::Retention;
use tallymesh_protocol::sampling::WHOLE;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::{Grain, MINUTE_MS};
use tallymesh_protocol::weight::events_of;

use crate::limits::{ALERT_GROUPS_MAX, ALERT_MERGES_MAX, ALERT_TIMEOUT, ALERT_UNUSUAL_GROUPS_MAX};
use crate::query::Run;
use crate::query::promql::{Instants, promql_at};
use crate::replay::days::shard_query;

/// How many merges to do before yielding. Merging sets of many users takes microseconds each.
const MERGES_PER_YIELD: usize = 1_000;

/// A sequence of minutes, the last of which may still be open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Minutes {
    /// Start of the first minute.
    pub from_ms: i64,
    pub count: usize,
    pub open: usize,
    /// Distance between the ends of two minutes: one minute unless some are skipped.
    pub step_ms: i64,
}

impl Minutes {
    /// The end of the minute at this position, UTC milliseconds.
    pub fn end_ms(self, minute: usize) -> i64 {
        self.from_ms + MINUTE_MS + minute as i64 * self.step_ms
    }

    /// The runs of closed minutes for which the time range at the position `look` has expired.
    fn expired(self, look: usize, has_expired: impl Fn(usize) -> bool) -> Vec<IncompleteLook> {
        let mut runs: Vec<IncompleteLook> = Vec::new();
        let closed = 0..self.count.saturating_sub(self.open);
        for minute in closed.filter(|minute| has_expired(*minute)) {
            let ends = self.end_ms(minute)..self.end_ms(minute + 1);
            match runs.last_mut() {
                Some(run) if run.ends.end == ends.start => run.ends.end = ends.end,
                _ => runs.push(IncompleteLook { metric: None, look, ends }),
            }
        }
        runs
    }

    fn batch(self, series: Vec<Series>, incomplete: Vec<IncompleteLook>) -> Batch {
        Batch {
            from_ms: self.from_ms,
            minutes: self.count,
            open_minutes: self.open,
            series,
            incomplete,
        }
    }
}

/// Returns how many minutes to read at once: fewer for rules with groups, to limit memory, and more
/// for rules about people, because each query reads all their events. Changes of anything but counts
/// read fewer too: their ranges are long, so their merges grow with the square of the minutes.
pub fn minutes_per_read(terms: &Terms) -> i64 {
    let merges = |figure: &MetricQuery| {
        !matches!(figure.aggregates.first(), Some(Aggregate::Count | Aggregate::Events))
    };
    match terms.followed {
        Some(_) => 7 * 1_440,
        None if terms.history_ms() > 0 && terms.query.figures().iter().any(merges) => 60,
        None if terms.is_of_one() => 1_440,
        None => 240,
    }
}

/// The values read for a rule, and whether its events are known at all.
pub struct Found {
    pub batch: Batch,
    /// Set if no such event was ever seen. The problem lists the most similar names.
    pub unknown: Option<Problem>,
    /// Says why the values may lack events: these came before their metric was defined, were lost
    /// with nodes, or have dimensions that could not be kept.
    pub warning: Option<String>,
    /// Set if the events that the last minute needs have expired, or were lost.
    pub expired: Option<Problem>,
}

/// The cells of a group by bucket, with cumulative counts.
struct Cells<'a> {
    cells: Vec<(u32, &'a Accumulator)>,
    /// Running totals of events and of their weights. Weights are in millionths.
    before: Vec<(u64, i128)>,
}

/// Values of each group: for each minute, one per time range.
type Groups = BTreeMap<Group, Vec<Seen>>;

/// Reads the values that a rule needs for the given minutes.
///
/// # Errors
/// Any error of a query, including an incomplete result; 422 for too many groups, or too many
/// values to merge.
pub async fn read(
    run: &Run,
    terms: &Terms,
    minutes: Minutes,
    now_ms: i64,
) -> Result<Found, Problem> {
    if let Some(expression) = &terms.expression {
        return read_expression(run, expression, minutes).await;
    }
    if let Some(followed) = &terms.followed {
        return conversion::read(run, followed, minutes, now_ms).await;
    }
    let before = run.service().agreed();
    let kept = kept_of(&before, &run.caller().tenant, terms);
    let mut reader = Reader {
        run,
        terms,
        looks: terms.looks(),
        minutes,
        kept,
        now_ms,
        merges_left: ALERT_MERGES_MAX,
        unknown: None,
        warning: None,
    };
    let (figures, mut each) = (terms.query.figures(), Vec::new());
    for figure in &figures {
        each.push(reader.groups(figure, Part::Metric).await?);
    }
    let mut seen = combine_figures(terms, &figures, each);
    if let Some(per) = &terms.per {
        let looks = reader.looks.len();
        for (group, wholes) in reader.groups(per, Part::Per).await? {
            let of_group =
                seen.entry(group).or_insert_with(|| vec![terms.nothing(); minutes.count * looks]);
            for (at, whole) in wholes
                .into_iter()
                .enumerate()
                .filter(|(at, _)| reader.looks[at % looks].of == Part::Per)
            {
                of_group[at] = whole;
            }
        }
    }
    let series = seen.into_iter().map(|(group, seen)| Series { group, seen }).collect();
    let reads = reader.looks.iter().enumerate().flat_map(|(at, look)| {
        let queries = if look.of == Part::Per { terms.per.as_slice() } else { &figures[..] };
        queries.iter().map(move |query| (query.metric.as_str(), at, *look))
    });
    let mut incomplete = incomplete(run, &before, reads);
    for look in 0..reader.looks.len() {
        incomplete.extend(minutes.expired(look, |minute| reader.expiry(look, minute).is_some()));
    }
    let last = minutes.count.checked_sub(minutes.open + 1);
    let why = (0..reader.looks.len()).find_map(|look| reader.expiry(look, last?));
    let expired = why.map(|why| Problem::new(ErrorCode::GrainUnavailable, why));
    let batch = minutes.batch(series, incomplete);
    Ok(Found { batch, unknown: reader.unknown, warning: reader.warning, expired })
}

/// Finds the minutes for which time ranges (metric, position, range) read uncounted or lost time.
/// The states from `before` and after the reading both count, because a replay may have ended in
/// between, or a definition may have taken the name of an event.
fn incomplete<'a>(
    run: &Run,
    before: &Agreed,
    reads: impl Iterator<Item = (&'a str, usize, Look)>,
) -> Vec<IncompleteLook> {
    let (after, tenant, mut found) = (run.service().agreed(), &run.caller().tenant, Vec::new());
    let losses = after.losses();
    for (metric, at, look) in reads {
        let lost = losses.values().map(|loss| look.ends_that_read(&loss.times()));
        found.extend(lost.map(|ends| IncompleteLook { metric: None, look: at, ends }));
        let before = before.state().uncounted.of(tenant, metric);
        let missed = before.or_else(|| after.state().uncounted.of(tenant, metric));
        found.extend(missed.iter().flat_map(|missed| &missed.times).map(|times| IncompleteLook {
            metric: Some(metric.to_owned()),
            look: at,
            ends: look.ends_that_read(times),
        }));
    }
    found
}

/// The retention that all metrics of a rule have in common.
pub fn kept_of(agreed: &Agreed, tenant: &Tenant, terms: &Terms) -> Retention {
    let figures = terms.query.figures();
    agreed.retention_of_each(
        figures.iter().chain(&terms.per).map(|query| (tenant, query.metric.as_str())),
    )
}

/// Evaluates the rule's formula over the results of its parts. Without a formula, returns the
/// query's result unchanged.
fn combine_figures(terms: &Terms, figures: &[MetricQuery], mut each: Vec<Groups>) -> Groups {
    if terms.query.formula.is_none() {
        return each.pop().unwrap_or_default();
    }
    let nothings: Vec<Seen> = figures.iter().map(nothing).collect();
    let groups: BTreeSet<&Group> = each.iter().flat_map(Groups::keys).collect();
    let of_group = |group: &Group| {
        let seen: Vec<Option<&Vec<Seen>>> = each.iter().map(|groups| groups.get(group)).collect();
        let places = seen.iter().flatten().map(|seen| seen.len()).max().unwrap_or(0);
        let at = |place: usize| {
            let figures = seen
                .iter()
                .zip(&nothings)
                .map(|(seen, nothing)| seen.and_then(|seen| seen.get(place)).unwrap_or(nothing));
            terms.reckoned(&figures.copied().collect::<Vec<_>>())
        };
        (0..places).map(at).collect()
    };
    groups.into_iter().map(|group| (group.clone(), of_group(group))).collect()
}

/// PromQL expressions contain their own time ranges, so they are evaluated once per minute.
async fn read_expression(run: &Run, expression: &str, minutes: Minutes) -> Result<Found, Problem> {
    let end_ms = |minute: usize| minutes.end_ms(minute);
    let before = run.service().agreed();
    let Instants { series: found, warnings, reads, reads_lost, distorted, expired } =
        promql_at(run, expression, (0..minutes.count).map(end_ms).collect()).await?;
    let bad = |detail: String| Problem::new(ErrorCode::BadParameter, detail).field("promql");
    if found.len() > ALERT_GROUPS_MAX {
        let detail = format!(
            "the expression has more than {ALERT_GROUPS_MAX} series: put `sum by (...)` around \
             it, or filter more"
        );
        return Err(bad(detail).limit(ALERT_GROUPS_MAX as u64));
    }
    let mut seen = Groups::new();
    for (mut labels, values) in found {
        // Prometheus omits the metric name from alerts, too.
        labels.remove("__name__");
        let group: Group = labels.into_iter().map(|(name, value)| (name, Some(value))).collect();
        let one = |value: Option<f64>| Seen {
            value: value.filter(|value| !value.is_nan()),
            number: if value.is_some() { 1.0 } else { 0.0 },
            ..Seen::default()
        };
        if seen.insert(group, values.into_iter().map(one).collect()).is_some() {
            return Err(bad("two series of the expression have the same labels apart from their \
                            names: ask for one metric, or use `sum by (...)`"
                .to_owned()));
        }
    }
    let series = seen.into_iter().map(|(group, seen)| Series { group, seen }).collect();
    let of_metrics = reads.iter().map(|(metric, look)| (metric.as_str(), 0, *look));
    let mut incomplete = incomplete(run, &before, of_metrics);
    incomplete.extend(minutes.expired(0, |minute| distorted[minute]));
    // Other rules fail if they read windows that were given up. An expression only warns.
    let after = run.service().agreed();
    for (_, times) in after.losses().windows_of(&run.caller().tenant).iter().filter(|_| reads_lost)
    {
        let ends = reads.iter().map(|(_, look)| look.ends_that_read(&times));
        incomplete.extend(ends.map(|ends| IncompleteLook { metric: None, look: 0, ends }));
    }
    let batch = minutes.batch(series, incomplete);
    let unknown =
        (!warnings.is_empty()).then(|| Problem::new(ErrorCode::UnknownMetric, warnings.join("; ")));
    Ok(Found { batch, unknown, warning: None, expired })
}

struct Reader<'a> {
    run: &'a Run,
    terms: &'a Terms,
    looks: Vec<Look>,
    minutes: Minutes,
    kept: Retention,
    now_ms: i64,
    merges_left: usize,
    /// Set if some metric is unknown. The problem lists the most similar names.
    unknown: Option<Problem>,
    warning: Option<String>,
}

impl Reader<'_> {
    /// Warns if events of a metric are sampled, and the rule cannot allow for that.
    fn sampling_warning(&self, metric: &str) -> Option<String> {
        let (effect, agreed) = (self.terms.under_sampling()?, self.run.service().agreed());
        let names = events_behind(metric, agreed.definitions_of(&self.run.caller().tenant)).0?;
        let sampling = &agreed.state().intake.sampling;
        let is_sampled = |name: &&String| sampling.share_of(name).is_some_and(|it| it < WHOLE);
        Some(format!("`{}` is sampled: {effect}", names.iter().find(is_sampled)?))
    }

    /// The time range at the position `look`. If its minute windows have expired, it is rounded to
    /// whole hours or days.
    fn rounded(&self, look: usize, minute: usize) -> TimeRange {
        let asked = self.terms.window(&self.looks[look], self.minutes.end_ms(minute));
        nearest_kept(asked, self.kept, self.now_ms)
    }

    /// Says what has expired, if the rule needs this time range and the stored windows cannot
    /// provide it.
    fn expiry(&self, look: usize, minute: usize) -> Option<&'static str> {
        if !self.terms.needs(look) {
            return None;
        }
        let window = self.rounded(look, minute);
        if window.from_ms < days_from(self.kept, self.now_ms) {
            return Some(
                "the rule needs counts that have expired: look back less far, or raise \
                 `retention.day`",
            );
        }
        // A mean or a percentile does not grow with the range, and to wait would hide faults.
        let query = &self.terms.query;
        let is_average = query.formula.is_none()
            && matches!(
                query.aggregates.first(),
                Some(Aggregate::Avg | Aggregate::Quantile { .. })
            );
        if is_average && window.from_ms < window.to_ms {
            return None;
        }
        // A rule about a change leaves distorted ranges out, and may have another period to use.
        let Look { from_ms, to_ms, .. } = self.looks[look];
        (self.terms.history_ms() == 0 && is_distorted(window, from_ms - to_ms)).then_some(
            "the rule needs counts by minute that have expired: raise `retention.minute`, or \
             lower `windows.lateness`",
        )
    }

    /// Returns the time range to read. It is empty if it has expired, because too high a count
    /// would be taken for certain.
    fn window(&self, look: usize, minute: usize) -> TimeRange {
        let window = self.rounded(look, minute);
        match self.expiry(look, minute) {
            Some(_) => TimeRange { to_ms: window.from_ms, ..window },
            None => window,
        }
    }

    /// Fails if the shards have counted a metric that is no longer defined. Its events may still
    /// arrive, so its value is unknown, not zero.
    async fn check_not_removed(&self, metric: &str) -> Result<(), Problem> {
        let from_ms = Grain::Minute.floor(self.now_ms);
        let slice = Slice { from_ms, to_ms: from_ms + MINUTE_MS, grain: Grain::Minute, bucket: 0 };
        let query = shard_query(
            &self.run.caller().tenant,
            MetricSelector::Defined(metric.to_owned()),
            Vec::new(),
            ScanPlan { slices: vec![slice], buckets: 1 },
        );
        let router = self.run.service().router();
        for (_, answer) in router.query(query.into(), ALERT_TIMEOUT, Partial::Fail).await.answers {
            if answer?.metric_known {
                let detail = format!(
                    "the metric `{metric}` was removed: define it again, or change the rule"
                );
                return Err(Problem::new(ErrorCode::UnknownMetric, detail).field("metric"));
            }
        }
        Ok(())
    }

    /// Runs a query for the time ranges of one part of the rule. The time ranges of other parts get
    /// no values.
    async fn groups(&mut self, query: &MetricQuery, part: Part) -> Result<Groups, Problem> {
        let (terms, minutes) = (self.terms, self.minutes);
        let Some(aggregate) = query.aggregates.first() else { return Ok(Groups::new()) };
        // Rules that derive their own limit read many time ranges, so they allow fewer groups.
        let groups_max =
            if terms.finds_its_limit() { ALERT_UNUSUAL_GROUPS_MAX } else { ALERT_GROUPS_MAX };
        let of_part: Vec<usize> =
            (0..self.looks.len()).filter(|look| self.looks[*look].of == part).collect();
        let this = &*self;
        // Ordered by time range, then by minute.
        let looked: Vec<TimeRange> = of_part
            .iter()
            .flat_map(|look| (0..minutes.count).map(|minute| this.window(*look, minute)))
            .collect();
        // Expired days count as empty, like the time before a metric's first event. Rules only
        // compare with a period if there were events before it, so none is used in part.
        let kept_from_ms = days_from(self.kept, self.now_ms);
        let windows: Vec<TimeRange> = looked
            .iter()
            .map(|window| TimeRange { from_ms: window.from_ms.max(kept_from_ms), ..*window })
            .filter(|window| window.from_ms < window.to_ms)
            .collect();
        if windows.is_empty() {
            return Ok(Groups::new());
        }
        let (prepared, gathered) =
            match self.run.windows(query.clone(), &windows, self.now_ms).await {
                Ok(answered) => answered,
                // If no shard has ever seen such an event, the empty result still counts as
                // complete.
                Err(problem) if problem.code == ErrorCode::UnknownMetric => {
                    self.check_not_removed(&query.metric).await?;
                    self.unknown = self.unknown.take().or(Some(problem));
                    return Ok(Groups::new());
                }
                Err(problem) => return Err(problem),
            };
        if gathered.is_cut() {
            return Err(Problem::new(
                ErrorCode::GrainUnavailable,
                "some of the data for this rule was lost, or deleted to free disk space",
            ));
        }
        self.warning = self.warning.take().or_else(|| self.run.warnings(&prepared).pop());
        self.warning = self.warning.take().or_else(|| self.sampling_warning(&query.metric));
        if gathered.merged().other_share() > 0.0 {
            self.warning.get_or_insert_with(|| {
                format!(
                    "some events of `{}` were beyond its budget or had too long a value, and count \
                     as `{OTHER}`, so the rule misses them in its filters and groups: raise the \
                     budget, or send shorter values",
                    query.metric
                )
            });
        }
        let starts = &prepared.current.plan.starts;
        let (mut seen, mut merges) = (Groups::new(), 0);
        for (group, cells) in by_group(gathered.merged(), &terms.group_by) {
            if seen.len() >= groups_max {
                let detail = format!(
                    "the rule has more than {groups_max} groups: group by less, or filter more"
                );
                return Err(Problem::new(ErrorCode::TooManyCells, detail)
                    .field("group_by")
                    .limit(groups_max as u64));
            }
            let mut of_group = vec![nothing(query); minutes.count * self.looks.len()];
            for (place, window) in looked.iter().enumerate() {
                let (look, minute) = (of_part[place / minutes.count], place % minutes.count);
                let asked_ms = self.looks[look].from_ms - self.looks[look].to_ms;
                let at = minute * self.looks.len() + look;
                let is_distorted = is_distorted(*window, asked_ms);
                if terms.finds_its_limit() && is_distorted {
                    // The minute windows have expired, so the value is unknown, not zero.
                    of_group[at] = Seen::default();
                    continue;
                }
                let bucket = |ms: i64| starts.partition_point(|start| *start < ms) as u32;
                let run = cells.run(bucket(window.from_ms), bucket(window.to_ms));
                let merges_left = self.merges_left;
                of_group[at] = cells.seen(aggregate, run, &mut self.merges_left)?;
                if terms.history_ms() > 0 && is_distorted {
                    // It cannot be compared with other ranges, but still shows that there were
                    // events.
                    of_group[at].value = None;
                }
                merges += merges_left - self.merges_left;
                if merges >= MERGES_PER_YIELD {
                    merges = 0;
                    tokio::task::yield_now().await;
                }
            }
            seen.insert(group, of_group);
        }
        Ok(seen)
    }
}

/// The value for a time range without events.
fn nothing(query: &MetricQuery) -> Seen {
    let adds_up = query
        .aggregates
        .first()
        .is_some_and(|aggregate| value_of(aggregate, &Accumulator::default()) == Some(0.0));
    Seen {
        value: (adds_up || query.aggregates.first() == Some(&Aggregate::Sum)).then_some(0.0),
        ..Seen::default()
    }
}

fn by_group<'a>(merged: &'a Merged, names: &[String]) -> BTreeMap<Group, Cells<'a>> {
    let named = |values: &Vec<Option<String>>| -> Group {
        names.iter().cloned().zip(values.iter().cloned()).collect()
    };
    let groups: Vec<Group> = merged.groups.iter().map(named).collect();
    let mut cells: BTreeMap<Group, Cells<'a>> = BTreeMap::new();
    // The cells are ordered by step, then by group.
    for cell in &merged.cells {
        let Some(group) = groups.get(cell.group as usize) else { continue };
        match cells.get_mut(group) {
            Some(of_group) => of_group.push(cell.bucket, &cell.values),
            None => {
                let mut first = Cells { cells: Vec::new(), before: vec![(0, 0)] };
                first.push(cell.bucket, &cell.values);
                cells.insert(group.clone(), first);
            }
        }
    }
    cells
}

impl<'a> Cells<'a> {
    fn push(&mut self, bucket: u32, values: &'a Accumulator) {
        let (events, weights) = self.before.last().copied().unwrap_or_default();
        self.cells.push((bucket, values));
        self.before.push((events + values.count, weights + values.weight_millionths()));
    }

    fn run(&self, from: u32, to: u32) -> std::ops::Range<usize> {
        let at = |bucket: u32| self.cells.partition_point(|(of, _)| *of < bucket);
        at(from)..at(to).max(at(from))
    }

    fn seen(
        &self,
        aggregate: &Aggregate,
        run: std::ops::Range<usize>,
        merges_left: &mut usize,
    ) -> Result<Seen, Problem> {
        let (events, weights) = (
            self.before[run.end].0 - self.before[run.start].0,
            self.before[run.end].1 - self.before[run.start].1,
        );
        let number = events as f64;
        match aggregate {
            Aggregate::Count => {
                return Ok(Seen { value: Some(events_of(weights)), number, ..Seen::default() });
            }
            Aggregate::Events => {
                return Ok(Seen { value: Some(number), number, ..Seen::default() });
            }
            _ => {}
        }
        *merges_left = merges_left.checked_sub(run.len()).ok_or_else(|| {
            let detail = format!(
                "`{}` over so many minutes takes too long to compute: choose a shorter range",
                aggregate.label()
            );
            Problem::new(ErrorCode::TooManyCells, detail).field("range")
        })?;
        let value = match &self.cells[run] {
            [(_, only)] => value_of(aggregate, only),
            several => {
                let mut all = Accumulator::default();
                several.iter().for_each(|(_, cell)| all.merge(cell));
                all.materialize();
                value_of(aggregate, &all)
            }
        };
        let value = if *aggregate == Aggregate::Sum && events == 0 { Some(0.0) } else { value };
        // For aggregates that count people, the sample size is the number of people.
        let is_of_people =
            matches!(aggregate, Aggregate::Users | Aggregate::Unique | Aggregate::Sessions);
        Ok(Seen {
            value,
            number: value.filter(|_| is_of_people).unwrap_or(number),
            ..Seen::default()
        })
    }
}
