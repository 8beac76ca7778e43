//! Evaluates PromQL for alerts, at the end of each minute.

use std::collections::BTreeMap;

use tallymesh_promql::evaluate::{Series, Value, leaf_grids};
use tallymesh_promql::expression::{Leaf, Plan, Root};
use tallymesh_promql::grid::Grid;
use tallymesh_promql::series::{StoredRange, kept, windows};
use tallymesh_protocol::alert::{Look, Part};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::query::plan::{days_from, is_distorted};
use tallymesh_protocol::query::request::{Aggregate, TimeRange};

use super::{Asker, Outcome, evaluated, grows_with_range, planned, retention_of};
use crate::query::expired_days::telltale_days;
use crate::query::{CellsQuery, Run};

/// Labels, and the values at the requested times, where there are any.
type LabeledValues = (BTreeMap<String, String>, Vec<Option<f64>>);

/// The result of an expression at several times.
pub struct Instants {
    pub series: Vec<LabeledValues>,
    /// Likely mistakes.
    pub warnings: Vec<String>,
    /// For each selector, its metric and the time range that one value depends on.
    pub reads: Vec<(String, Look)>,
    /// Whether some of the windows that were needed are lost.
    pub reads_lost: bool,
    /// For each time, whether its value depends on a range that whole hours or days distort.
    pub distorted: Vec<bool>,
    /// Set if counts that the last value needs have expired.
    pub expired: Option<Problem>,
}

/// Evaluates an expression at several times, each as `query` would.
///
/// # Errors
/// The expression is invalid, or a shard does not answer: alerts are never evaluated on incomplete
/// data.
pub async fn promql_at(run: &Run, text: &str, times_ms: Vec<i64>) -> Result<Instants, Problem> {
    let (plan, grid) = (planned(text.to_owned()).await?, Grid { times_ms, step_ms: None });
    let looks = looks(&plan)?;
    let distorted = distorted(run, &plan, &looks, &grid)?;
    let metrics = plan.leaves.iter().map(|leaf| leaf.metric.clone());
    let reads: Vec<(String, Look)> =
        metrics.zip(looks).filter_map(|(metric, look)| metric.zip(look)).collect();
    let last_ms = grid.times_ms.last().copied();
    let (outcome, notes) = evaluated(run, plan, grid, Asker::Alert).await?;
    let series = match outcome {
        Outcome::Value(Value::Vector(series)) => {
            series.into_iter().map(|Series { labels, values }| (labels, values)).collect()
        }
        Outcome::Value(Value::Scalar(values)) => {
            vec![(BTreeMap::new(), values.into_iter().map(Some).collect())]
        }
        Outcome::Text(_) | Outcome::Samples(..) => {
            let detail = "the result is not a number at each time: write for example \
                          `sum(rate(purchase[5m]))`";
            return Err(Problem::new(ErrorCode::BadParameter, detail).field("promql"));
        }
    };
    let expired = match last_ms {
        Some(last_ms) => expired_at(run, &reads, last_ms).await?,
        None => None,
    };
    let expired = expired.or_else(|| {
        let detail = "the expression needs counts by minute that have expired: use `rate` or a \
                      range of whole hours, or raise `retention.minute`";
        (distorted.last() == Some(&true)).then(|| Problem::new(ErrorCode::GrainUnavailable, detail))
    });
    let (warnings, reads_lost) = (notes.warnings, notes.reads_lost);
    Ok(Instants { series, warnings, reads, reads_lost, distorted, expired })
}

/// Finds the times whose value depends on a range that is read as a much longer or shorter one.
/// Rates, means and percentiles do not grow with the range, so they are left alone.
fn distorted(
    run: &Run,
    plan: &Plan,
    looks: &[Option<Look>],
    grid: &Grid,
) -> Result<Vec<bool>, Problem> {
    let mut found = vec![false; grid.times_ms.len()];
    let Root::Node(node) = &plan.root else { return Ok(found) };
    let (now_ms, retention) = (run.service().now_ms(), retention_of(run, &plan.leaves));
    let is_off = |asked: &TimeRange| {
        let (StoredRange::Whole(read) | StoredRange::Inside(read)) =
            kept(*asked, retention, now_ms);
        // Expired days are left to `expired_at`.
        read.to_ms > days_from(retention, now_ms) && is_distorted(read, asked.length_ms())
    };
    let grids = leaf_grids(node, grid, plan.leaves.len())?;
    for ((leaf, inner), look) in plan.leaves.iter().zip(&grids).zip(looks) {
        let Some(look) = look.filter(|_| grows_with_range(leaf)) else { continue };
        let off: Vec<TimeRange> =
            windows(leaf, inner, now_ms).into_iter().flatten().filter(is_off).collect();
        for (found, at_ms) in found.iter_mut().zip(&grid.times_ms) {
            let first = off.partition_point(|window| window.from_ms < at_ms - look.from_ms);
            *found |= off.get(first).is_some_and(|window| window.to_ms <= at_ms - look.to_ms);
        }
    }
    Ok(found)
}

/// Names a metric whose expired counts the value at `at_ms` depends on.
async fn expired_at(
    run: &Run,
    reads: &[(String, Look)],
    at_ms: i64,
) -> Result<Option<Problem>, Problem> {
    let now_ms = run.service().now_ms();
    for (metric, look) in reads {
        let metrics = std::iter::once((&run.caller().tenant, metric.as_str()));
        let retention = run.service().agreed().retention_of_each(metrics);
        let asked = TimeRange { from_ms: at_ms - look.from_ms, to_ms: at_ms - look.to_ms };
        let (StoredRange::Whole(read) | StoredRange::Inside(read)) = kept(asked, retention, now_ms);
        let Some(oldest) = telltale_days(read.from_ms, days_from(retention, now_ms)) else {
            continue;
        };
        let counts = CellsQuery {
            metric: metric.clone(),
            aggregate: Aggregate::Count,
            group_by: Vec::new(),
            filters: Vec::new(),
        };
        let is_old = match run.cells(counts, &[oldest], now_ms).await {
            Ok((_, gathered)) => !gathered.merged().cells.is_empty(),
            Err(problem) if problem.code == ErrorCode::UnknownMetric => false,
            Err(problem) => return Err(problem),
        };
        if is_old {
            let detail = format!(
                "the expression needs counts of `{metric}` that have expired: choose a shorter \
                 range or offset, or keep them longer"
            );
            return Ok(Some(Problem::new(ErrorCode::GrainUnavailable, detail)));
        }
    }
    Ok(None)
}

/// Finds the time range of each leaf for the time 0, so that it is the same in every round.
fn looks(plan: &Plan) -> Result<Vec<Option<Look>>, Problem> {
    let Root::Node(node) = &plan.root else { return Ok(Vec::new()) };
    let of_leaf = |(leaf, inner): (&Leaf, Grid)| {
        let windows = windows(leaf, &inner, i64::MAX);
        // The points of a subquery are multiples of its step, so its reach varies by up to a step.
        let step_ms = inner.step_ms.unwrap_or(0);
        let from_ms = step_ms - (*windows.first()?)?.from_ms;
        let to_ms = -step_ms - (*windows.last()?)?.to_ms;
        Some(Look { of: Part::Metric, from_ms, to_ms })
    };
    let grids = leaf_grids(node, &Grid { times_ms: vec![0], step_ms: None }, plan.leaves.len())?;
    Ok(plan.leaves.iter().zip(grids).map(of_leaf).collect())
}
