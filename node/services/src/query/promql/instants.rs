//! Evaluates PromQL for alerts, at the end of each minute.

use std::collections::BTreeMap;

use tallymesh_promql::evaluate::{Series, Value, leaf_grids};
use tallymesh_promql::expression::{Leaf, Plan, Root};
use tallymesh_promql::grid::Grid;
use tallymesh_promql::series::windows;
use tallymesh_protocol::alert::{Look, Part};
use tallymesh_protocol::error::{ErrorCode, Problem};

use super::{Outcome, evaluated, planned};
use crate::query::Run;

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
}

/// Evaluates an expression at several times, each as `query` would.
///
/// # Errors
/// The expression is invalid, or a shard does not answer: alerts are never evaluated on incomplete
/// data.
pub async fn promql_at(run: &Run, text: &str, times_ms: Vec<i64>) -> Result<Instants, Problem> {
    let (plan, grid) = (planned(text.to_owned()).await?, Grid { times_ms, step_ms: None });
    let reads = reads(&plan)?;
    let (outcome, notes) = evaluated(run, plan, grid).await?;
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
    Ok(Instants { series, warnings: notes.warnings, reads, reads_lost: notes.reads_lost })
}

/// Finds the time ranges for the time 0, so that they are the same in every round.
fn reads(plan: &Plan) -> Result<Vec<(String, Look)>, Problem> {
    let Root::Node(node) = &plan.root else { return Ok(Vec::new()) };
    let of_leaf = |(leaf, inner): (&Leaf, Grid)| {
        let windows = windows(leaf, &inner, i64::MAX);
        // The points of a subquery are multiples of its step, so its reach varies by up to a step.
        let step_ms = inner.step_ms.unwrap_or(0);
        let from_ms = step_ms - (*windows.first()?)?.from_ms;
        let to_ms = -step_ms - (*windows.last()?)?.to_ms;
        Some((leaf.metric.clone()?, Look { of: Part::Metric, from_ms, to_ms }))
    };
    let grids = leaf_grids(node, &Grid { times_ms: vec![0], step_ms: None }, plan.leaves.len())?;
    Ok(plan.leaves.iter().zip(grids).filter_map(of_leaf).collect())
}
