//! Works out the time ranges over which the shards may add up windows: for example, whole days if a
//! query groups by day. The query's time expressions are evaluated for each window, and consecutive
//! windows with equal results form one range. So this works for `date_trunc`, time zones and any
//! other expression. For the table `events`, an expression must also be known to have the same
//! value for all events of a window.

use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, Int64Array, TimestampMicrosecondArray};
use datafusion::arrow::compute::kernels::cmp::not_distinct;
use datafusion::arrow::compute::{cast, filter, partition};
use datafusion::arrow::datatypes::{DataType, Field, Schema, TimeUnit, TimestampMicrosecondType};
use datafusion::arrow::record_batch::RecordBatch;
use datafusion::catalog::Session;
use datafusion::common::tree_node::{TreeNode, TreeNodeRecursion};
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::expr::Cast;
use datafusion::logical_expr::simplify::SimplifyContext;
use datafusion::logical_expr::utils::split_conjunction_owned;
use datafusion::logical_expr::{BinaryExpr, Expr, Operator};
use datafusion::optimizer::simplify_expressions::ExprSimplifier;
use tallymesh_protocol::sql::Windows;
use tallymesh_protocol::time::DAY_MS;

use super::need::Need;
use crate::table::columns::TIME;

/// Maximum number of windows for which expressions are evaluated: almost two years of minutes.
const WINDOWS_MAX: i64 = 1_000_000;
/// Maximum number of time ranges that the shards can distinguish in one request.
const STRETCHES_MAX: usize = 20_000;
/// The years 1 to 9998, in UTC milliseconds.
const CALENDAR_MS: (i64, i64) = (-62_135_596_800_000, 253_370_764_800_000);

/// Functions that change at certain moments only, and never back and forth within a window.
const STEPS: [&str; 3] = ["date_trunc", "date_bin", "date_part"];

/// Whether an expression is the time, or the time plus a constant. The time of day does not
/// qualify: it restarts at midnight, which may be within a window.
fn is_plain(expr: &Expr) -> bool {
    match expr {
        Expr::Column(column) => column.name == TIME,
        Expr::Cast(Cast { expr, field }) => {
            matches!(field.data_type(), DataType::Timestamp(..) | DataType::Date32)
                && is_plain(expr)
        }
        Expr::BinaryExpr(BinaryExpr { left, op: Operator::Plus | Operator::Minus, right }) => {
            is_plain(left) && is_fixed(right)
        }
        _ => false,
    }
}

fn is_fixed(expr: &Expr) -> bool {
    expr.column_refs().is_empty()
}

/// Whether a condition is a lower bound: if it is false for some time, it is false for all earlier
/// ones.
fn is_floor(when: &Expr) -> bool {
    let Expr::BinaryExpr(BinaryExpr { left, op: Operator::Gt | Operator::GtEq, right }) = when
    else {
        return false;
    };
    is_plain(left) && is_fixed(right)
}

/// Collects the expressions that must have the same value at the beginning and at the end of a
/// window, so that all its events look alike. `None` if that would not be sufficient.
fn steps(expr: &Expr, all: &mut Vec<Expr>) -> Option<()> {
    let is_step = match expr {
        Expr::Column(_) => return None,
        Expr::ScalarFunction(call) if STEPS.contains(&call.name()) => {
            call.args.iter().all(|arg| is_plain(arg) || is_fixed(arg))
        }
        Expr::BinaryExpr(BinaryExpr {
            left,
            op: Operator::Lt | Operator::LtEq | Operator::Gt | Operator::GtEq,
            right,
        }) => (is_plain(left) && is_fixed(right)) || (is_plain(right) && is_fixed(left)),
        Expr::Cast(Cast { expr, field }) => {
            *field.data_type() == DataType::Date32 && is_plain(expr)
        }
        _ => false,
    };
    if is_step {
        all.push(expr.clone());
        return Some(());
    }
    let mut are_steps = true;
    let looked = expr.apply_children(|part| {
        are_steps = steps(part, all).is_some();
        Ok(if are_steps { TreeNodeRecursion::Continue } else { TreeNodeRecursion::Stop })
    });
    (looked.is_ok() && are_steps).then_some(())
}

/// Returns, in order, the time ranges within which the query cannot distinguish windows. Two extra
/// ranges, which should be empty, come before the first window and after the last. `None` if there
/// are too many ranges, or if `is_of_events` is set and the query can distinguish events within one
/// window.
pub fn stretches(
    need: &Need,
    windows: Windows,
    is_of_events: bool,
    state: &dyn Session,
) -> Result<Option<Vec<(i64, i64)>>> {
    let Windows { width_ms, from_ms, to_ms } = windows;
    let count = (to_ms - from_ms) / width_ms;
    if !(1..=WINDOWS_MAX).contains(&count) || from_ms <= CALENDAR_MS.0 || to_ms >= CALENDAR_MS.1 {
        return Ok(None);
    }
    let time =
        Field::new(TIME, DataType::Timestamp(TimeUnit::Microsecond, Some("UTC".into())), false);
    let schema = Arc::new(Schema::new(vec![time]));
    let named = Arc::new(DFSchema::try_from(schema.clone())?);
    // Expressions over events have not been simplified yet. `now()` must become a constant, and
    // `between` must become two bounds, each of which may fall inside a window.
    let context = SimplifyContext::builder()
        .with_schema(named.clone())
        .with_config_options(state.config().options().clone())
        .with_query_execution_start_time(state.execution_props().query_execution_start_time)
        .build();
    let simplifier = ExprSimplifier::new(context);
    let simple = |exprs: &[Expr]| {
        exprs.iter().map(|expr| simplifier.simplify(expr.clone())).collect::<Result<Vec<Expr>>>()
    };
    let conditions: Vec<Expr> =
        simple(&need.when)?.into_iter().flat_map(split_conjunction_owned).collect();
    let times = simple(&need.times)?;
    let asked = |expr: &Expr, starts: &ArrayRef| -> Result<ArrayRef> {
        let expr = state.create_physical_expr(expr.clone(), &named)?;
        expr.evaluate(&RecordBatch::try_new(schema.clone(), vec![starts.clone()])?)?
            .into_array(starts.len())
    };
    let micros = (0..count).map(|at| (from_ms + at * width_ms) * 1_000);
    let mut starts: ArrayRef =
        Arc::new(TimestampMicrosecondArray::from_iter_values(micros).with_timezone("UTC"));
    if is_of_events {
        let mut all = Vec::new();
        if conditions.iter().chain(&times).any(|expr| steps(expr, &mut all).is_none()) {
            return Ok(None);
        }
        let micros = (1..=count).map(|at| (from_ms + at * width_ms) * 1_000 - 1);
        let ends: ArrayRef =
            Arc::new(TimestampMicrosecondArray::from_iter_values(micros).with_timezone("UTC"));
        for step in &all {
            if not_distinct(&asked(step, &starts)?, &asked(step, &ends)?)?.true_count()
                < starts.len()
            {
                return Ok(None);
            }
        }
    }
    for when in &conditions {
        starts = filter(&starts, cast(&asked(when, &starts)?, &DataType::Boolean)?.as_boolean())?;
    }
    // If the query has a lower bound, it does not matter what is before the first window.
    let before: ArrayRef = Arc::new(
        TimestampMicrosecondArray::from_iter_values([from_ms * 1_000 - 1]).with_timezone("UTC"),
    );
    let mut is_floored = false;
    for when in conditions.iter().filter(|when| is_floor(when)) {
        is_floored |=
            cast(&asked(when, &before)?, &DataType::Boolean)?.as_boolean().true_count() == 0;
    }
    let mut found =
        vec![(CALENDAR_MS.0, if is_floored { CALENDAR_MS.0 + DAY_MS } else { from_ms })];
    if !starts.is_empty() {
        let begins: Vec<i64> = starts
            .as_primitive::<TimestampMicrosecondType>()
            .values()
            .iter()
            .map(|micros| micros / 1_000)
            .collect();
        // This value changes after each gap between windows, so that no range spans a gap.
        let runs = begins.iter().zip(0..).map(|(begin, at)| (begin - from_ms) / width_ms - at);
        let mut looks: Vec<ArrayRef> = vec![Arc::new(Int64Array::from_iter_values(runs))];
        for of in &times {
            looks.push(asked(of, &starts)?);
        }
        found.extend(
            partition(&looks)?
                .ranges()
                .into_iter()
                .map(|range| (begins[range.start], begins[range.end - 1] + width_ms)),
        );
    }
    found.push((to_ms, CALENDAR_MS.1));
    Ok((found.len() <= STRETCHES_MAX).then_some(found))
}

#[cfg(test)]
mod tests {
    use datafusion::common::ScalarValue;
    use datafusion::logical_expr::{col, lit};
    use datafusion::prelude::SessionContext;

    use super::*;

    #[test]
    fn events_are_told_apart_where_a_border_is_within_a_minute() {
        let state = SessionContext::new().state();
        let windows = Windows { width_ms: 60_000, from_ms: 0, to_ms: 600_000 };
        let at = |second: i64| {
            lit(ScalarValue::TimestampMicrosecond(Some(second * 1_000_000), Some("UTC".into())))
        };
        let of = |when: Expr| {
            let need = Need { when: vec![when], ..Need::default() };
            stretches(&need, windows, true, &state).expect("a condition")
        };
        assert_eq!(
            of(col(TIME).between(at(70), at(80))),
            None,
            "it is false at the beginning of each minute, and at its end"
        );
        let first = (CALENDAR_MS.0, CALENDAR_MS.0 + DAY_MS);
        let whole = of(col(TIME).gt_eq(at(60)).and(col(TIME).lt(at(180))));
        assert_eq!(whole, Some(vec![first, (60_000, 180_000), (600_000, CALENDAR_MS.1)]));
    }
}
