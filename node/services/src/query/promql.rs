//! Evaluates PromQL: plans an expression, queries the shards for each selector in it (a leaf of the
//! plan), and computes the result.

mod instants;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use tallymesh_cluster::services::queries::QueryKind;
use tallymesh_promql::evaluate::{
    EvalContext, LabelSet, Series, Value, checked, evaluate, leaf_grids, ordered,
};
use tallymesh_promql::expression::{self, Leaf, Plan, Root, whole_minutes};
use tallymesh_promql::grid::Grid;
use tallymesh_promql::limits::{PROMQL_LOOKUP_SERIES_MAX, PROMQL_SAMPLES_MAX};
use tallymesh_promql::series::{
    Fetch, Found, Presence, Resolved, StoredRange, dimensions, kept, presence, resolve, series,
    windows,
};
use tallymesh_promql::{Failure, Notes};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::limits::QUERY_TIMEOUT_MS_MAX;
use tallymesh_protocol::query::plan::{days_from, is_distorted, kept_around};
use tallymesh_protocol::query::prepared::{Gathered, PreparedQuery};
use tallymesh_protocol::query::request::{Aggregate, TimeRange};
use tallymesh_protocol::retention::Retention;
use tallymesh_protocol::time::{DAY_MS, Grain, MINUTE_MS, rfc3339};

use crate::query::{CellsQuery, Run};
use crate::request::caller::Caller;

use super::QueryService;
use super::sampled::share_kept;
pub use instants::{Instants, promql_at};

pub enum Outcome {
    Text(String),
    Value(Value),
    /// Result of a range selector: a sample for each minute, and the times at which these minutes
    /// end.
    Samples(Vec<Series>, Vec<i64>),
}

/// Data of a leaf, from the shards.
struct LeafData {
    leaf: Leaf,
    fetch: Fetch,
    windows: Vec<Option<TimeRange>>,
    prepared: Arc<PreparedQuery>,
    gathered: Gathered,
    presence: LeafPresence,
}

impl LeafData {
    /// Drops the windows that end before `kept_from_ms`, so that expired days are a gap and not 0.
    /// Older counts that are still there stay: among all events, some may be kept for longer.
    fn forget_before(&mut self, kept_from_ms: i64) {
        let starts = &self.prepared.current.plan.starts;
        let first = self.gathered.merged().cells.iter().map(|cell| cell.bucket as usize).min();
        let first_ms = first.and_then(|bucket| starts.get(bucket).copied());
        let known_from_ms = kept_from_ms.min(first_ms.unwrap_or(i64::MAX));
        for window in &mut self.windows {
            *window = window.filter(|window| window.to_ms > known_from_ms);
        }
    }
}

/// [`Presence`] with the data that it refers to.
enum LeafPresence {
    OfValue,
    SameCells,
    Cells(Arc<PreparedQuery>, Box<Gathered>),
}

/// Runs a PromQL query for a caller, subject to the caller's limits and the timeout.
///
/// # Errors
/// The expression is invalid, or shards do not answer.
pub async fn answer(
    queries: &QueryService,
    caller: &Caller,
    text: &str,
    grid: Grid,
    timeout_ms: Option<u64>,
) -> Result<(Outcome, Notes), Failure> {
    let caller = &caller.for_expression(text)?;
    let _own_place = queries.admit(caller)?;
    let started = queries.shared.clock.monotonic();
    let timeout = timeout_ms
        .map_or(queries.timeout(), |ms| Duration::from_millis(ms.min(QUERY_TIMEOUT_MS_MAX)));
    let text = text.to_owned();
    let question = (QueryKind::PromQl, Arc::new(text.clone()) as Arc<dyn Display + Send + Sync>);
    let outcome = queries
        .start(caller, question, timeout, |run| async move {
            evaluated(&run, planned(text).await?, grid, Asker::Client).await
        })
        .await?;
    let now = queries.shared.clock.monotonic();
    queries.shared.metrics.queried(now, now.saturating_sub(started));
    Ok(outcome)
}

/// Plans an expression on another thread, because compiling a regular expression may take a while.
async fn planned(text: String) -> Result<Plan, Failure> {
    offload(move || expression::plan(&text)).await?
}

/// Who asks. Alerts find out by themselves which values are distorted by expired minutes, and take
/// warnings for faults.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Asker {
    Client,
    Alert,
}

/// Whether the value of a leaf grows with its range, as rates, means and percentiles do not.
fn grows_with_range(leaf: &Leaf) -> bool {
    !leaf.is_rate && !matches!(leaf.aggregate, Aggregate::Avg | Aggregate::Quantile { .. })
}

/// Evaluates an expression within a query that is already running.
async fn evaluated(
    run: &Run,
    plan: Plan,
    grid: Grid,
    asker: Asker,
) -> Result<(Outcome, Notes), Failure> {
    let Plan { root, leaves, mut notes } = plan;
    let is_range_query = grid.step_ms.is_some();
    let (node, grid, is_samples) = match root {
        Root::Text(text) => return Ok((Outcome::Text(text), notes)),
        Root::Node(node) => (node, grid, false),
        Root::Samples { node, span } => (node, grid.inside(span)?, true),
    };
    let grids = leaf_grids(&node, &grid, leaves.len())?;
    // All leaves are rounded alike, or a ratio would compare different times.
    let (now_ms, retention) = (run.service().now_ms(), retention_of(run, &leaves));
    let mut read: Vec<Option<LeafData>> = Vec::with_capacity(leaves.len());
    for (leaf, grid) in leaves.into_iter().zip(&grids) {
        notes.infos.extend(leaf.step_rounding(grid.step_ms));
        let windows = windows(&leaf, grid, now_ms);
        let is_total = asker == Asker::Client && grows_with_range(&leaf) && !leaf.is_presence;
        let is_tiled = grid.step_ms.is_some_and(|step_ms| {
            leaf.range_ms.is_none_or(|range_ms| {
                is_total && whole_minutes(range_ms) == whole_minutes(step_ms)
            })
        });
        let kinds = (is_tiled, is_total);
        let windows = in_kept_windows(&leaf, windows, kinds, retention, now_ms, &mut notes);
        let with_silent = !leaf.is_presence;
        let mut data = fetch(run, leaf, windows, with_silent, now_ms, &mut notes).await?;
        // Not in `fetch`, which also serves lookups: these apply one selector to many metrics.
        notes.warnings.extend(data.iter().flat_map(|data| &data.fetch.warnings).cloned());
        if is_range_query && let Some(data) = &mut data {
            let kept_from_ms = days_from(retention_of(run, [&data.leaf]), now_ms);
            data.forget_before(kept_from_ms);
        }
        read.push(data);
    }
    let outcome = offload(move || {
        let mut samples_left = PROMQL_SAMPLES_MAX;
        let one = |read: &Option<LeafData>| match read {
            None => Ok(Vec::new()),
            Some(read) => series_of(read, &mut samples_left),
        };
        let leaves: Vec<Vec<Series>> = read.iter().map(one).collect::<Result<_, _>>()?;
        let value = checked(evaluate(&node, &grid, &mut EvalContext::new(leaves, now_ms))?)?;
        Ok::<_, Failure>(match value {
            Value::Vector(series) if is_samples => Outcome::Samples(series, grid.times_ms),
            value if grid.step_ms.is_none() => Outcome::Value(ordered(&node, value)),
            value => Outcome::Value(value),
        })
    })
    .await??;
    Ok((outcome, notes))
}

/// Extends windows to whole hours or days where minutes are no longer kept, and says so in the
/// notes. If windows adjoin each other (`is_tiled`), only the one in which such an hour or day ends
/// gets a value, so that each event is counted once. Otherwise there is a warning if a value that
/// grows with its range (`is_total`) is that of a much longer or shorter one.
fn in_kept_windows(
    leaf: &Leaf,
    mut windows: Vec<Option<TimeRange>>,
    (is_tiled, is_total): (bool, bool),
    retention: Retention,
    now_ms: i64,
    notes: &mut Notes,
) -> Vec<Option<TimeRange>> {
    let (mut moved, mut is_short, mut is_off) = (None, false, false);
    for window in &mut windows {
        let Some(asked) = *window else { continue };
        let (read, is_inside) = match kept(asked, retention, now_ms) {
            StoredRange::Whole(read) => (read, false),
            StoredRange::Inside(read) => (read, true),
        };
        is_short |= is_inside && is_tiled;
        is_off |= is_total && !is_tiled && is_distorted(read, asked.length_ms());
        *window = (!is_inside || !is_tiled).then_some(read);
        if read != asked && moved.is_none() {
            moved = Some((asked, read));
        }
    }
    if let Some((asked, read)) = moved {
        let written =
            |range: TimeRange| format!("{} to {}", rfc3339(range.from_ms), rfc3339(range.to_ms));
        notes.infos.push(format!(
            "`{}` is evaluated over whole hours or days where minutes are no longer kept: {} as {}",
            leaf.text,
            written(asked),
            written(read)
        ));
    }
    if is_short {
        notes.warnings.push(format!(
            "`{}`: the step is shorter than the windows that are kept for that time, so only some \
             points have a value, each for a whole window; use a step of 1h or more",
            leaf.text
        ));
    } else if is_off {
        notes.warnings.push(format!(
            "`{}`: minutes are no longer kept for that time, so the value is that of a longer or \
             shorter range; use `rate`, or a range of whole hours",
            leaf.text
        ));
    }
    windows
}

fn series_of(read: &LeafData, samples_left: &mut usize) -> Result<Vec<Series>, Failure> {
    fn found<'a>(prepared: &'a PreparedQuery, gathered: &'a Gathered) -> Found<'a> {
        Found { merged: gathered.merged(), starts: &prepared.current.plan.starts }
    }
    let presence = match &read.presence {
        LeafPresence::OfValue => Presence::OfValue,
        LeafPresence::SameCells => Presence::SameCells,
        LeafPresence::Cells(prepared, gathered) => Presence::Cells(found(prepared, gathered)),
    };
    series(
        &read.leaf,
        &read.fetch,
        found(&read.prepared, &read.gathered),
        presence,
        &read.windows,
        samples_left,
    )
}

/// The retention that the metrics of all these leaves have.
fn retention_of<'a>(run: &'a Run, leaves: impl IntoIterator<Item = &'a Leaf>) -> Retention {
    let metrics = leaves.into_iter().map(|leaf| leaf.metric.as_deref().unwrap_or("*"));
    run.service().agreed().retention_of_each(metrics.map(|name| (&run.caller().tenant, name)))
}

/// Runs work outside of the threads that serve requests.
pub async fn offload<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|e| {
        Problem::new(ErrorCode::Internal, format!("the evaluation stopped: {e}")).into()
    })
}

/// Queries the shards for a leaf. Returns `None` if nothing can match, and says why in the notes.
/// With `with_silent`, a series is still included for some time after its last event.
async fn fetch(
    run: &Run,
    leaf: Leaf,
    windows: Vec<Option<TimeRange>>,
    with_silent: bool,
    now_ms: i64,
    notes: &mut Notes,
) -> Result<Option<LeafData>, Failure> {
    let agreed = run.service().agreed();
    let metric = leaf.metric.clone().unwrap_or_default();
    // Only callers who may query a metric may know its dimensions.
    run.caller().may_ask_for(&metric).map_err(|problem| at_leaf(problem, &leaf))?;
    let fetch = match resolve(
        &leaf,
        &metric,
        &dimensions(&metric, agreed.definitions_of(&run.caller().tenant)),
    )? {
        Resolved::Fetch(fetch) => fetch,
        Resolved::Nothing(why) => {
            notes.warnings.push(why);
            return Ok(None);
        }
    };
    let mut distinct: Vec<TimeRange> = windows.iter().flatten().copied().collect();
    distinct.dedup();
    if distinct.is_empty() {
        return Ok(None);
    }
    match ask_of_leaf(run, &leaf, &fetch, &distinct, with_silent, now_ms).await {
        Ok((prepared, gathered, presence)) => {
            let of_data = caveats(run, &leaf, &prepared, &gathered);
            notes.reads_lost |= of_data.reads_lost;
            notes.warnings.extend(of_data.warnings);
            notes.infos.extend(of_data.infos);
            Ok(Some(LeafData { leaf, fetch, windows, prepared, gathered, presence }))
        }
        Err(problem) if problem.code == ErrorCode::UnknownMetric => {
            let guess = problem
                .did_you_mean
                .map(|guess| format!("; did you mean `{guess}`?"))
                .unwrap_or_default();
            notes.warnings.push(format!("{}{guess}", problem.detail));
            Ok(None)
        }
        Err(problem) => Err(at_leaf(problem, &leaf)),
    }
}

/// What a reader has to know about the data that was read for a leaf.
fn caveats(run: &Run, leaf: &Leaf, prepared: &Arc<PreparedQuery>, gathered: &Gathered) -> Notes {
    let reads_lost = run.lost(prepared).is_some();
    let mut notes = Notes { reads_lost, ..Notes::default() };
    if (gathered.is_cut() && !reads_lost) || prepared.current.plan.kept_since_ms.is_some() {
        notes.warnings.push(format!("`{}` begins before the data that is kept", leaf.text));
    }
    notes.warnings.extend(beyond_budget(leaf, gathered));
    notes.warnings.extend(run.warnings(prepared));
    // Not a warning, which alert rules would take for an unknown metric.
    let selector = &prepared.current.shard_query.metric;
    let share = share_kept(&run.service().agreed(), &run.caller().tenant, selector, Some(gathered));
    notes.infos.extend(sampling_note(leaf, share));
    notes
}

fn sampling_note(leaf: &Leaf, share: f64) -> Option<String> {
    let percent = (share * 1e6).round() / 1e4;
    (share < 1.0)
        .then(|| format!("`{}` is estimated: sampling kept {percent} % of the events", leaf.text))
}

fn beyond_budget(leaf: &Leaf, gathered: &Gathered) -> Option<String> {
    let percent = gathered.merged().other_share() * 100.0;
    (percent > 0.0).then(|| {
        format!(
            "`{}`: {percent:.2} % of the events are beyond the cardinality budget (`__other__`)",
            leaf.text
        )
    })
}

/// Queries the cells of the windows, and the cells that show which series exist although they have
/// no events in a window.
async fn ask_of_leaf(
    run: &Run,
    leaf: &Leaf,
    fetch: &Fetch,
    windows: &[TimeRange],
    with_silent: bool,
    now_ms: i64,
) -> Result<(Arc<PreparedQuery>, Gathered, LeafPresence), Problem> {
    let is_zero_without_events = matches!(
        leaf.aggregate,
        Aggregate::Count
            | Aggregate::Events
            | Aggregate::Sum
            | Aggregate::Users
            | Aggregate::Sessions
    );
    if !with_silent || !is_zero_without_events || !fetch.has_labels() {
        let (prepared, gathered) = ask(run, &leaf.aggregate, fetch, windows, now_ms).await?;
        return Ok((prepared, gathered, LeafPresence::OfValue));
    }
    let mut looked_at: Vec<TimeRange> = windows.iter().map(|window| presence(*window)).collect();
    if matches!(leaf.aggregate, Aggregate::Count | Aggregate::Events | Aggregate::Sum) {
        looked_at.extend(windows);
        let (seen, cells) = ask(run, &leaf.aggregate, fetch, &looked_at, now_ms).await?;
        if caveats(run, leaf, &seen, &cells) == Notes::default() {
            return Ok((seen, cells, LeafPresence::SameCells));
        }
        // The caveats have to describe the windows, not the days before them.
        let (prepared, gathered) = ask(run, &leaf.aggregate, fetch, windows, now_ms).await?;
        return Ok((prepared, gathered, LeafPresence::Cells(seen, Box::new(cells))));
    }
    // Sets of users are too large to read merely to check whether a series exists, so a second
    // query reads counts for that.
    let ((prepared, gathered), (seen, cells)) = tokio::try_join!(
        ask(run, &leaf.aggregate, fetch, windows, now_ms),
        ask(run, &Aggregate::Count, fetch, &looked_at, now_ms),
    )?;
    Ok((prepared, gathered, LeafPresence::Cells(seen, Box::new(cells))))
}

fn at_leaf(problem: Problem, leaf: &Leaf) -> Failure {
    let mut failure = Failure::from(problem);
    failure.detail = format!("{}, in `{}`", failure.detail, leaf.text);
    failure
}

/// Sends one query to every shard.
async fn ask(
    run: &Run,
    aggregate: &Aggregate,
    fetch: &Fetch,
    windows: &[TimeRange],
    now_ms: i64,
) -> Result<(Arc<PreparedQuery>, Gathered), Problem> {
    let cells = CellsQuery {
        metric: fetch.metric.clone(),
        aggregate: aggregate.clone(),
        group_by: fetch.group_by.iter().map(|d| d.name.clone()).collect(),
        filters: fetch.filters.clone(),
    };
    run.cells(cells, windows, now_ms).await
}

/// Returns the labels of all series of a selector that have events in a time range, including the
/// current minute. `until` is a time on the monotonic clock.
///
/// # Errors
/// As [`answer`].
pub async fn found(
    queries: &QueryService,
    caller: &Caller,
    leaf: Leaf,
    span_ms: (i64, i64),
    until: Duration,
) -> Result<(BTreeSet<LabelSet>, Notes), Failure> {
    let left = until.saturating_sub(queries.shared.clock.monotonic());
    let question =
        (QueryKind::PromQl, Arc::new(leaf.text.clone()) as Arc<dyn Display + Send + Sync>);
    queries
        .start(
            caller,
            question,
            left,
            move |run| async move { labels_found(&run, leaf, span_ms).await },
        )
        .await
}

async fn labels_found(
    run: &Run,
    leaf: Leaf,
    span_ms: (i64, i64),
) -> Result<(BTreeSet<LabelSet>, Notes), Failure> {
    let mut notes = Notes::default();
    let now_ms = run.service().now_ms();
    let window = kept_around(lookup_window(span_ms), retention_of(run, [&leaf]), now_ms);
    let leaf = Leaf { aggregate: Aggregate::Count, ..leaf };
    let read = fetch(run, leaf, vec![Some(window)], false, now_ms, &mut notes).await?;
    let Some(read) = read else { return Ok((BTreeSet::new(), notes)) };
    let labels = offload(move || {
        let groups = &read.gathered.merged().groups;
        let is_cut = groups.len() > PROMQL_LOOKUP_SERIES_MAX;
        let labels: BTreeSet<LabelSet> = groups
            .iter()
            .take(PROMQL_LOOKUP_SERIES_MAX)
            .filter_map(|group| read.fetch.labels(group))
            .collect();
        (
            labels,
            is_cut.then(|| {
                format!(
                    "`{}` has more than {PROMQL_LOOKUP_SERIES_MAX} series; the others are left out",
                    read.leaf.text
                )
            }),
        )
    });
    let (labels, cut) = labels.await?;
    notes.warnings.extend(cut);
    Ok((labels, notes))
}

/// Rounds a range outwards to whole minutes, or to whole days if it is longer than two days,
/// because day windows are kept for longer.
fn lookup_window((start_ms, end_ms): (i64, i64)) -> TimeRange {
    let grain = if end_ms - start_ms > 2 * DAY_MS { Grain::Day } else { Grain::Minute };
    TimeRange {
        from_ms: grain.floor(start_ms),
        to_ms: grain.floor(end_ms) + if grain == Grain::Day { DAY_MS } else { MINUTE_MS },
    }
}
