//! Binary operators on scalars and vectors.

use std::collections::BTreeMap;

use super::matching::{many_to_one, one_to_one};
use super::{LabelSet, NAME, Series, Value};
use crate::Failure;
use crate::expression::{Arithmetic, Comparison, Labels, Matching, Operator, SetOperation};

impl Arithmetic {
    fn apply(self, a: f64, b: f64) -> f64 {
        match self {
            Self::Add => a + b,
            Self::Sub => a - b,
            Self::Mul => a * b,
            Self::Div => a / b,
            Self::Mod => a % b,
            Self::Pow => a.powf(b),
            Self::Atan2 => a.atan2(b),
        }
    }
}

impl Comparison {
    fn holds(self, a: f64, b: f64) -> bool {
        match self {
            Self::Equal => a == b,
            Self::NotEqual => a != b,
            Self::Greater => a > b,
            Self::Less => a < b,
            Self::GreaterOrEqual => a >= b,
            Self::LessOrEqual => a <= b,
        }
    }
}

impl Operator {
    /// Applies the operator to two values. A comparison that acts as a filter returns `kept` if it
    /// holds.
    pub fn apply(self, a: f64, b: f64, kept: f64) -> Option<f64> {
        match self {
            Self::Arithmetic(arithmetic) => Some(arithmetic.apply(a, b)),
            Self::Comparison(comparison, true) => Some(f64::from(u8::from(comparison.holds(a, b)))),
            Self::Comparison(comparison, false) => comparison.holds(a, b).then_some(kept),
            Self::Set(_) => None,
        }
    }

    /// Whether the result keeps the metric name.
    pub fn keeps_name(self) -> bool {
        matches!(self, Self::Comparison(_, false) | Self::Set(_))
    }
}

/// Applies a binary operator to two operands.
///
/// # Errors
/// 400 or 422: the operator does not support these operands, or a series matches several others.
pub fn binary(
    operator: Operator,
    matching: &Matching,
    left: Value,
    right: Value,
) -> Result<Value, Failure> {
    match (operator, left, right) {
        (Operator::Set(set), Value::Vector(left), Value::Vector(right)) => {
            Ok(Value::Vector(set_operation(set, &matching.on, left, right)))
        }
        (Operator::Set(_), ..) => {
            Err(Failure::bad_data("and, or and unless need a vector on both sides"))
        }
        (Operator::Comparison(_, false), Value::Scalar(_), Value::Scalar(_)) => {
            Err(Failure::bad_data("comparisons between scalars must use the BOOL modifier"))
        }
        (_, Value::Scalar(left), Value::Scalar(right)) => {
            let value = |(a, b): (f64, f64)| operator.apply(a, b, a).unwrap_or(f64::NAN);
            Ok(Value::Scalar(left.into_iter().zip(right).map(value).collect()))
        }
        (_, Value::Vector(left), Value::Scalar(right)) => {
            Ok(Value::Vector(with_numbers(operator, left, &right, |v, n| operator.apply(v, n, v))))
        }
        (_, Value::Scalar(left), Value::Vector(right)) => {
            Ok(Value::Vector(with_numbers(operator, right, &left, |v, n| operator.apply(n, v, v))))
        }
        (_, Value::Vector(left), Value::Vector(right)) => {
            let series = match &matching.many {
                None => one_to_one(operator, &matching.on, left, right),
                Some(many) if many.is_left => {
                    many_to_one(operator, &matching.on, many, left, right)
                }
                Some(many) => many_to_one(operator, &matching.on, many, right, left),
            };
            series.map(Value::Vector)
        }
    }
}

fn with_numbers(
    operator: Operator,
    mut series: Vec<Series>,
    numbers: &[f64],
    apply: impl Fn(f64, f64) -> Option<f64>,
) -> Vec<Series> {
    for one in &mut series {
        if !operator.keeps_name() {
            one.labels.remove(NAME);
        }
        for (value, number) in one.values.iter_mut().zip(numbers) {
            *value = value.and_then(|v| apply(v, *number));
        }
    }
    series
}

/// Set operators work point by point: a series only counts where it has a value.
fn set_operation(
    operation: SetOperation,
    on: &Labels,
    mut left: Vec<Series>,
    mut right: Vec<Series>,
) -> Vec<Series> {
    let present = |series: &[Series]| -> BTreeMap<LabelSet, Vec<bool>> {
        let mut out: BTreeMap<LabelSet, Vec<bool>> = BTreeMap::new();
        for one in series {
            let points =
                out.entry(on.select(&one.labels)).or_insert_with(|| vec![false; one.values.len()]);
            points
                .iter_mut()
                .zip(&one.values)
                .for_each(|(present, value)| *present |= value.is_some());
        }
        out
    };
    let keep =
        |series: &mut Vec<Series>, other: &BTreeMap<LabelSet, Vec<bool>>, if_present: bool| {
            for one in series.iter_mut() {
                let points = other.get(&on.select(&one.labels));
                for (at, value) in one.values.iter_mut().enumerate() {
                    if points.is_some_and(|points| points[at]) != if_present {
                        *value = None;
                    }
                }
            }
            series.retain(|s| s.values.iter().any(Option::is_some));
        };
    match operation {
        SetOperation::And => keep(&mut left, &present(&right), true),
        SetOperation::Unless => keep(&mut left, &present(&right), false),
        SetOperation::Or => {
            keep(&mut right, &present(&left), false);
            // Both sides may have the same series, with values at different points.
            let places: BTreeMap<LabelSet, usize> =
                left.iter().enumerate().map(|(at, one)| (one.labels.clone(), at)).collect();
            for one in right {
                match places.get(&one.labels) {
                    Some(at) => left[*at]
                        .values
                        .iter_mut()
                        .zip(one.values)
                        .for_each(|(value, other)| *value = value.or(other)),
                    None => left.push(one),
                }
            }
        }
    }
    left
}
