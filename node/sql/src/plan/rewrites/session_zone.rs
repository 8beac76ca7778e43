//! Combines dates and times in the time zone of a PostgreSQL session. DataFusion would take a date
//! for midnight in UTC.

use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TransformedResult, TreeNode};
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::logical_expr::expr::{Case, Cast};
use datafusion::logical_expr::expr_rewriter::{FunctionRewrite, NamePreserver};
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{
    BinaryExpr, Expr, ExprSchemable, LogicalPlan, Operator, ScalarUDF, cast,
};
use datafusion::optimizer::AnalyzerRule;

use super::sides::compared;
use crate::functions::times::without_offset;
use crate::functions::wall_clock::WallClock;

/// Functions that return one of their arguments.
const CHOOSING: [&str; 6] = ["coalesce", "greatest", "least", "nullif", "nvl", "ifnull"];

/// The rules for a session in this time zone.
#[derive(Debug)]
pub struct InSessionZone(pub String);

/// Gives the session's zone to dates that meet a time, before DataFusion brings them to one type.
impl FunctionRewrite for InSessionZone {
    fn name(&self) -> &'static str {
        "in_session_zone"
    }

    fn rewrite(
        &self,
        mut expr: Expr,
        schema: &DFSchema,
        _: &ConfigOptions,
    ) -> Result<Transformed<Expr>> {
        let type_of = |of: &Expr| of.get_type(schema).unwrap_or(DataType::Null);
        let is_time = |of: &Expr| matches!(type_of(of), DataType::Timestamp(_, Some(_)));
        let is_date = |of: &Expr| type_of(of) == DataType::Date32;
        let is_local =
            |of: &Expr| matches!(type_of(of), DataType::Date32 | DataType::Timestamp(_, None));
        let beside_a_time = |sides: &mut Vec<&mut Expr>| {
            let has_time = sides.iter().any(|side| is_time(side));
            sides.retain(|side| has_time && is_date(side));
        };
        let mut is_changed = false;
        let mut locals: Vec<&mut Expr> = Vec::new();
        match &mut expr {
            Expr::BinaryExpr(BinaryExpr { left, op: Operator::Minus, right }) => {
                // The left side may be a long chain of numbers.
                if is_date(right) || is_time(right) {
                    locals = vec![left, right];
                    beside_a_time(&mut locals);
                }
            }
            Expr::ScalarFunction(call) => {
                let is_last_local = match (call.name(), &call.args[..]) {
                    ("date_trunc", [_, date]) => is_date(date),
                    ("date_bin", [_, time, origin]) => is_time(time) && !is_time(origin),
                    _ => false,
                };
                if is_last_local {
                    locals.extend(call.args.last_mut());
                } else if CHOOSING.contains(&call.name()) {
                    locals.extend(&mut call.args);
                    beside_a_time(&mut locals);
                }
            }
            Expr::Case(Case { when_then_expr, else_expr, .. }) => {
                let results = when_then_expr.iter_mut().map(|(_, then)| then).chain(else_expr);
                locals.extend(results.map(|result| &mut **result));
                beside_a_time(&mut locals);
            }
            other => {
                locals = compared(other);
                if locals.iter().any(|side| is_local(side))
                    && !locals.iter().any(|side| is_time(side))
                {
                    locals.iter_mut().for_each(|side| is_changed |= drop_offset(side));
                }
                beside_a_time(&mut locals);
            }
        }
        is_changed |= !locals.is_empty();
        for local in locals {
            let zoned = DataType::Timestamp(TimeUnit::Microsecond, Some(self.0.as_str().into()));
            *local = cast(std::mem::take(local), zoned);
        }
        Ok(Transformed::new_transformed(expr, is_changed))
    }
}

/// Removes the offset from a text that is read as a local time. Returns whether it had one.
fn drop_offset(side: &mut Expr) -> bool {
    let Expr::Literal(ScalarValue::Utf8(Some(text)), _) = side else { return false };
    let (length, local) = (text.len(), without_offset(text).len());
    text.truncate(local);
    local < length
}

/// Runs after types were brought together. Wherever a time has lost its zone for that, as in a union
/// with dates or beside a subquery of them, it gets the session's wall clock instead of UTC's.
impl AnalyzerRule for InSessionZone {
    fn name(&self) -> &'static str {
        "session_wall_clock"
    }

    fn analyze(&self, plan: LogicalPlan, _: &ConfigOptions) -> Result<LogicalPlan> {
        let wall_clock = Arc::new(ScalarUDF::from(WallClock::new(&self.0)));
        let in_node = |node: LogicalPlan| {
            let (schema, names) = (merge_schema(&node.inputs()), NamePreserver::new(&node));
            let in_cast = |mut expr: Expr| {
                if let Expr::Cast(Cast { expr: time, field }) = &mut expr
                    && matches!(field.data_type(), DataType::Timestamp(_, None))
                    && let Ok(DataType::Timestamp(_, Some(zone))) = time.get_type(&schema)
                    && *zone == *self.0
                {
                    **time = wall_clock.call(vec![std::mem::take(time)]);
                    return Ok(Transformed::yes(expr));
                }
                Ok(Transformed::no(expr))
            };
            node.map_expressions(|expr| {
                let name = names.save(&expr);
                Ok(expr.transform_up(in_cast)?.update_data(|expr| name.restore(expr)))
            })
        };
        plan.transform_up_with_subqueries(in_node).data()
    }
}
