//! Operators that DataFusion lacks, or has for fewer types.

use datafusion::sql::sqlparser::ast::{BinaryOperator, Expr};

use crate::plan::expressions::{literal, text, written};

pub fn replacement(left: &Expr, op: &BinaryOperator, right: &Expr) -> Option<Expr> {
    match op {
        BinaryOperator::PGCustomBinaryOperator(name) => {
            written(&format!("$1 {} $2", name.last()?), &[left, right])
        }
        BinaryOperator::StringConcat => {
            Some(text(&format!("{}{}", literal(left)?, literal(right)?)))
        }
        // `interval '5 minutes' * n` becomes a duration, of which DataFusion can take averages.
        BinaryOperator::Multiply => {
            let ((Expr::Interval(interval), times) | (times, Expr::Interval(interval))) =
                (left, right)
            else {
                return None;
            };
            let micros = micros(literal(&interval.value)?)?;
            written(
                &format!("arrow_cast(CAST(($1) * {micros} AS BIGINT), 'Duration(Microsecond)')"),
                &[times],
            )
        }
        // The catalog here stores functions by name. In PostgreSQL, 0 means that there is no
        // function.
        BinaryOperator::NotEq
            if ["typreceive", "typsend"].contains(&left.to_string().as_str())
                && right.to_string() == "0" =>
        {
            written("$1 <> ''", &[left])
        }
        // Rewrite a JSON path as a chain of lookups, one per name.
        BinaryOperator::HashArrow | BinaryOperator::HashLongArrow => {
            let mut path = right;
            while let Expr::Nested(inner) | Expr::Cast { expr: inner, .. } = path {
                path = inner;
            }
            let Expr::Array(path) = path else { return None };
            let (last, before) = path.elem.split_last()?;
            let end = if *op == BinaryOperator::HashArrow { "->" } else { "->>" };
            let inner = before
                .iter()
                .try_fold(left.clone(), |inner, name| written("($1 -> $2)", &[&inner, name]))?;
            written(&format!("($1 {end} $2)"), &[&inner, last])
        }
        _ => None,
    }
}

/// Returns an interval such as `5 minutes` in microseconds. `None` for days and months, whose length
/// varies; [`crate::functions::calendar`] multiplies those.
fn micros(interval: &str) -> Option<i64> {
    let interval = interval.to_lowercase();
    let (number, unit) = interval.trim().split_once(' ')?;
    let seconds = match unit.trim().trim_end_matches('s') {
        "second" | "sec" => 1,
        "minute" | "min" => 60,
        "hour" => 3_600,
        _ => return None,
    };
    number.parse::<i64>().ok()?.checked_mul(seconds * 1_000_000)
}
