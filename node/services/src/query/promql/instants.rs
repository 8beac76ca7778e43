//! Evaluates PromQL for alerts, at the end of each minute.

use std::collections::BTreeMap;

use tallymesh_promql::evaluate::{Series, Value};
use tallymesh_promql::grid::Grid;
use tallymesh_protocol::error::{ErrorCode, Problem};

use super::{Outcome, evaluated};
use crate::query::Run;

/// Labels, and the values at the requested times, where there are any.
type LabeledValues = (BTreeMap<String, String>, Vec<Option<f64>>);

/// Evaluates an expression at several times, each as `query` would. Also returns warnings about
/// likely mistakes.
///
/// # Errors
/// The expression is invalid, or a shard does not answer: alerts are never evaluated on incomplete
/// data.
pub async fn promql_at(
    run: &Run,
    text: &str,
    times_ms: Vec<i64>,
) -> Result<(Vec<LabeledValues>, Vec<String>), Problem> {
    let (outcome, notes) =
        evaluated(run, text.to_owned(), Grid { times_ms, step_ms: None }).await?;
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
    Ok((series, notes.warnings))
}
