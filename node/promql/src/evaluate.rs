//! Evaluates a planned expression for all points at once, given the series of its selectors. Free
//! of side effects.

mod aggregate;
mod binary;
mod functions;
mod labels;
mod matching;
mod numbers;
mod over_time;

use std::collections::BTreeMap;

use crate::Failure;
use crate::expression::{Aggregation, Function, Labels, Node};
use crate::grid::Grid;
use crate::limits::{PROMQL_LABELS_BYTES_MAX, PROMQL_SUBQUERY_SAMPLES_MAX};

pub type LabelSet = BTreeMap<String, String>;

const NAME: &str = "__name__";

/// One value per point, or `None` where the series has no sample.
#[derive(Clone, Debug, PartialEq)]
pub struct Series {
    pub labels: LabelSet,
    pub values: Vec<Option<f64>>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    Scalar(Vec<f64>),
    Vector(Vec<Series>),
}

impl Labels {
    /// Returns the labels by which series are grouped or matched.
    fn select(&self, labels: &LabelSet) -> LabelSet {
        let is_wanted = |name: &String| match self {
            Self::Only(names) => names.contains(name),
            Self::AllBut(names) => name != NAME && !names.contains(name),
        };
        labels
            .iter()
            .filter(|(name, _)| is_wanted(name))
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect()
    }
}

/// The series of the leaves, and what remains of the evaluation limits.
pub struct EvalContext {
    /// The series of each leaf. They are moved out when the leaf is evaluated, since each leaf
    /// occurs only once in the tree.
    leaves: Vec<Vec<Series>>,
    /// The current time. Nothing is known about later points.
    now_ms: i64,
    samples_left: usize,
    label_bytes_left: usize,
}

impl EvalContext {
    pub fn new(leaves: Vec<Vec<Series>>, now_ms: i64) -> Self {
        Self {
            leaves,
            now_ms,
            samples_left: PROMQL_SUBQUERY_SAMPLES_MAX,
            label_bytes_left: PROMQL_LABELS_BYTES_MAX,
        }
    }
}

/// Returns the points at which each leaf is needed. For leaves inside subqueries these differ from
/// the requested ones.
///
/// # Errors
/// 400: there are too many points.
pub fn leaf_grids(node: &Node, grid: &Grid, leaves: usize) -> Result<Vec<Grid>, Failure> {
    let mut grids = vec![grid.clone(); leaves];
    collect_grids(node, grid, &mut grids)?;
    Ok(grids)
}

fn collect_grids(node: &Node, grid: &Grid, grids: &mut [Grid]) -> Result<(), Failure> {
    match node {
        Node::Number(_) => Ok(()),
        Node::Leaf(at) => {
            grids[*at] = grid.clone();
            Ok(())
        }
        Node::Negate(of)
        | Node::CountValues { of, .. }
        | Node::Relabel { of, .. }
        | Node::Absent { of, .. } => collect_grids(of, grid, grids),
        Node::Aggregate { k, of, .. } => {
            k.iter().try_for_each(|k| collect_grids(k, grid, grids))?;
            collect_grids(of, grid, grids)
        }
        Node::Binary { left, right, .. } => {
            collect_grids(left, grid, grids)?;
            collect_grids(right, grid, grids)
        }
        Node::Call { arguments, .. } => {
            arguments.iter().try_for_each(|argument| collect_grids(argument, grid, grids))
        }
        Node::OverTime { parameters, span, of, .. } => {
            parameters.iter().try_for_each(|parameter| collect_grids(parameter, grid, grids))?;
            collect_grids(of, &grid.inside(*span)?, grids)
        }
    }
}

/// Evaluates an expression tree at every point of the grid.
///
/// # Errors
/// 422: series cannot be matched or told apart, or a limit is exceeded.
pub fn evaluate(node: &Node, grid: &Grid, context: &mut EvalContext) -> Result<Value, Failure> {
    let points = grid.times_ms.len();
    Ok(match node {
        Node::Number(number) => Value::Scalar(vec![*number; points]),
        Node::Leaf(at) => {
            Value::Vector(context.leaves.get_mut(*at).map(std::mem::take).unwrap_or_default())
        }
        Node::Negate(of) => map(evaluate(of, grid, context)?, |v| -v),
        Node::Aggregate { operation, k, by, of } => {
            let k = k.as_ref().map(|k| scalar(evaluate(k, grid, context)?)).transpose()?;
            let of = vector(evaluate(of, grid, context)?)?;
            Value::Vector(match (operation, &k) {
                (Aggregation::TopK, Some(k)) => aggregate::extremes(of, by, k, true),
                (Aggregation::BottomK, Some(k)) => aggregate::extremes(of, by, k, false),
                (operation, k) => aggregate::aggregate(*operation, of, by, k.as_deref(), points),
            })
        }
        Node::CountValues { label, by, of } => {
            let of = vector(evaluate(of, grid, context)?)?;
            Value::Vector(aggregate::count_values(label, by, &of, points)?)
        }
        Node::Binary { operator, matching, left, right } => {
            let (left, right) = (evaluate(left, grid, context)?, evaluate(right, grid, context)?);
            binary::binary(*operator, matching, left, right)?
        }
        Node::Call { function, arguments } => {
            let mut values = Vec::with_capacity(arguments.len());
            for argument in arguments {
                values.push(evaluate(argument, grid, context)?);
            }
            functions::call(*function, values, grid)?
        }
        Node::Relabel { relabel, of } => {
            let of = vector(evaluate(of, grid, context)?)?;
            checked(Value::Vector(labels::relabel(relabel, of, &mut context.label_bytes_left)?))?
        }
        Node::Absent { labels, offset_ms, of } => {
            let of = vector(evaluate(of, grid, context)?)?;
            let value = |(point, time_ms): (usize, &i64)| {
                let is_known = time_ms - offset_ms <= context.now_ms;
                (is_known && of.iter().all(|one| one.values[point].is_none())).then_some(1.0)
            };
            let values = grid.times_ms.iter().enumerate().map(value).collect();
            Value::Vector(vec![Series { labels: labels.clone(), values }])
        }
        Node::OverTime { function, parameters, span, of } => {
            let mut numbers = Vec::with_capacity(parameters.len());
            for parameter in parameters {
                numbers.push(scalar(evaluate(parameter, grid, context)?)?);
            }
            let inner = grid.inside(*span)?;
            let of = vector(evaluate(of, &inner, context)?)?;
            let over = over_time::OverTimeCall {
                function: *function,
                parameters: &numbers,
                span: *span,
                inner: &inner,
                outer: grid,
            };
            Value::Vector(over.series(of, &mut context.samples_left)?)
        }
    })
}

/// Merges series with equal labels, which arise when the metric name is dropped. This is only
/// possible if they never have values at the same point.
///
/// # Errors
/// 422: two series with equal labels have a value at the same point.
pub fn checked(value: Value) -> Result<Value, Failure> {
    let Value::Vector(series) = value else { return Ok(value) };
    let mut places: BTreeMap<LabelSet, usize> = BTreeMap::new();
    let mut out: Vec<Series> = Vec::with_capacity(series.len());
    for one in series {
        match places.get(&one.labels) {
            Some(at) if out[*at].merge(&one) => {}
            Some(_) => {
                return Err(Failure::execution(format!(
                    "the result has two series with the labels {}",
                    format_labels(&one.labels)
                )));
            }
            None => {
                places.insert(one.labels.clone(), out.len());
                out.push(one);
            }
        }
    }
    Ok(Value::Vector(out))
}

/// Sorts the result of an instant query if the outermost operation defines an order, such as `topk`
/// or `sort`.
pub fn ordered(node: &Node, value: Value) -> Value {
    let largest_first = match node {
        Node::Aggregate { operation: Aggregation::TopK, .. }
        | Node::Call { function: Function::SortDescending, .. } => true,
        Node::Aggregate { operation: Aggregation::BottomK, .. }
        | Node::Call { function: Function::Sort, .. } => false,
        _ => return value,
    };
    let Value::Vector(mut series) = value else { return value };
    let rank = |s: &Series| {
        s.values
            .first()
            .copied()
            .flatten()
            .filter(|v| !v.is_nan())
            .map(|v| if largest_first { -v } else { v })
    };
    series.sort_by(|a, b| match (rank(a), rank(b)) {
        (Some(a), Some(b)) => a.total_cmp(&b),
        (a, b) => a.is_none().cmp(&b.is_none()),
    });
    Value::Vector(series)
}

impl Series {
    /// Adds the values of another series. Returns false if both have a value at the same point.
    fn merge(&mut self, other: &Self) -> bool {
        let apart = self.values.iter().zip(&other.values).all(|(a, b)| a.is_none() || b.is_none());
        if apart {
            self.values
                .iter_mut()
                .zip(&other.values)
                .for_each(|(value, other)| *value = value.or(*other));
        }
        apart
    }
}

/// Formats labels for messages, as in `{a="b"}`.
fn format_labels(labels: &LabelSet) -> String {
    let pairs: Vec<String> =
        labels.iter().map(|(name, value)| format!("{name}={value:?}")).collect();
    format!("{{{}}}", pairs.join(","))
}

/// Applies a function to every value. Series lose their metric name.
fn map(value: Value, f: impl Fn(f64) -> f64) -> Value {
    match value {
        Value::Scalar(values) => Value::Scalar(values.into_iter().map(f).collect()),
        Value::Vector(mut series) => {
            for one in &mut series {
                one.labels.remove(NAME);
                one.values.iter_mut().flatten().for_each(|v| *v = f(*v));
            }
            Value::Vector(series)
        }
    }
}

fn vector(value: Value) -> Result<Vec<Series>, Failure> {
    match value {
        Value::Vector(series) => Ok(series),
        Value::Scalar(_) => Err(Failure::bad_data("expected a vector, found a scalar")),
    }
}

fn scalar(value: Value) -> Result<Vec<f64>, Failure> {
    match value {
        Value::Scalar(values) => Ok(values),
        Value::Vector(_) => Err(Failure::bad_data("expected a scalar, found a vector")),
    }
}

#[cfg(test)]
mod tests;
