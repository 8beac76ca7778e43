//! Finds the period that a scan asks for, so that the node can tell whether some of it has expired.

use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::array::StringViewArray;
use datafusion::arrow::datatypes::{DataType, SchemaRef};
use datafusion::common::ScalarValue;
use datafusion::logical_expr::expr::Cast;
use datafusion::logical_expr::{BinaryExpr, Expr, Operator};
use datafusion::physical_expr::PhysicalExpr;
use tallymesh_protocol::sql::Period;
use tallymesh_protocol::time::DAY_MS;

use crate::functions::wall_clock::WALL_CLOCK;
use crate::table::bounds::Bounds;
use crate::table::columns::{EVENTS, METRIC, TIME};
use crate::table::files::{EVENT, values_in};

const ALL_TIME: Range<i64> = i64::MIN..i64::MAX;
/// A time in the 22nd century, which still fits a timestamp in nanoseconds.
const FAR_MS: i64 = 5_000_000_000_000;

/// The times that pass all filters, or `None` if they have no plain lower bound.
pub fn times(filters: &[Expr]) -> Option<Range<i64>> {
    let times = filters.iter().map(passing).fold(ALL_TIME, common);
    (times.start > i64::MIN && !times.is_empty()).then_some(times)
}

/// Adds what the filter says about names. `exceptions` are those with a retention of their own.
pub fn of(
    table: &str,
    times: Range<i64>,
    schema: &SchemaRef,
    filter: Option<&Arc<dyn PhysicalExpr>>,
    exceptions: &[String],
) -> Period {
    let column = if table == EVENTS { EVENT } else { METRIC };
    let names = filter.and_then(|filter| values_in(filter, column)).map(Arc::unwrap_or_clone);
    let exceptions = if exceptions.is_empty() {
        Vec::new()
    } else {
        Bounds::of_times(std::iter::repeat_n([0, FAR_MS], exceptions.len()))
            .with_constant(column, Arc::new(StringViewArray::from_iter_values(exceptions)))
            .matching(exceptions.iter().cloned(), schema, filter)
    };
    Period { table: table.to_owned(), times, names, exceptions }
}

fn common(one: Range<i64>, other: Range<i64>) -> Range<i64> {
    one.start.max(other.start)..one.end.min(other.end)
}

/// A range that includes the times for which a condition holds.
fn passing(condition: &Expr) -> Range<i64> {
    let Expr::BinaryExpr(BinaryExpr { left, op, right }) = condition else { return ALL_TIME };
    match op {
        Operator::And => common(passing(left), passing(right)),
        Operator::Or => {
            let (one, other) = (passing(left), passing(right));
            one.start.min(other.start)..one.end.max(other.end)
        }
        _ => compared(left, *op, right)
            .or_else(|| compared(right, op.swap()?, left))
            .unwrap_or(ALL_TIME),
    }
}

fn compared(time: &Expr, op: Operator, constant: &Expr) -> Option<Range<i64>> {
    let Expr::Literal(value, _) = constant else { return None };
    let at_ms = match value {
        ScalarValue::TimestampSecond(Some(at), _) => at.saturating_mul(1_000),
        ScalarValue::TimestampMillisecond(Some(at), _) => *at,
        ScalarValue::TimestampMicrosecond(Some(at), _) => *at / 1_000,
        ScalarValue::TimestampNanosecond(Some(at), _) => *at / 1_000_000,
        ScalarValue::Date32(Some(day)) => i64::from(*day) * DAY_MS,
        _ => return None,
    };
    let end_ms = at_ms.saturating_add(width_ms(time)?);
    match op {
        Operator::Gt if matches!(value, ScalarValue::Date32(_)) => Some(at_ms + DAY_MS..i64::MAX),
        Operator::Gt | Operator::GtEq => Some(at_ms..i64::MAX),
        Operator::Eq => Some(at_ms..end_ms),
        Operator::Lt if matches!(value, ScalarValue::Date32(_)) => Some(i64::MIN..at_ms),
        Operator::Lt => Some(i64::MIN..end_ms - 1),
        Operator::LtEq => Some(i64::MIN..end_ms),
        _ => None,
    }
}

/// If an expression is the time, perhaps rounded down: at most how long it has the same value.
fn width_ms(expr: &Expr) -> Option<i64> {
    match expr {
        Expr::Column(column) => (column.name == TIME).then_some(1),
        Expr::Cast(Cast { expr, field }) => match field.data_type() {
            DataType::Timestamp(..) => width_ms(expr),
            DataType::Date32 => Some(width_ms(expr)?.max(DAY_MS)),
            _ => None,
        },
        Expr::ScalarFunction(call) if call.name() == WALL_CLOCK => width_ms(call.args.first()?),
        Expr::ScalarFunction(call) if call.name() == "date_trunc" => {
            let days = match call.args.first()?.as_literal()?.try_as_str()?? {
                "second" | "minute" | "hour" | "day" => 1,
                "week" => 7,
                "month" => 31,
                _ => 366,
            };
            Some(width_ms(call.args.get(1)?)?.max(days * DAY_MS))
        }
        _ => None,
    }
}
