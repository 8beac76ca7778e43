//! Compares and subtracts dates and times in the time zone of a PostgreSQL session. DataFusion would
//! take a date for midnight in UTC.

use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::{BinaryExpr, Expr, ExprSchemable, Operator, cast};

use super::sides::compared;

/// The rule for a session in this time zone, which is not UTC.
#[derive(Debug)]
pub struct InSessionZone(pub String);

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
        let is_time =
            |of: &Expr| matches!(of.get_type(schema), Ok(DataType::Timestamp(_, Some(_))));
        let is_date = |of: &Expr| matches!(of.get_type(schema), Ok(DataType::Date32));
        let mut dates: Vec<&mut Expr> = match &mut expr {
            Expr::BinaryExpr(BinaryExpr { left, op: Operator::Minus, right }) => {
                // The left side may be a long chain of numbers.
                if is_date(right) || is_time(right) { vec![left, right] } else { Vec::new() }
            }
            other => compared(other),
        };
        let has_time = dates.iter().any(|side| is_time(side));
        dates.retain(|side| has_time && is_date(side));
        let is_changed = !dates.is_empty();
        for date in dates {
            let local = DataType::Timestamp(TimeUnit::Microsecond, Some(self.0.as_str().into()));
            *date = cast(std::mem::take(date), local);
        }
        Ok(Transformed::new_transformed(expr, is_changed))
    }
}
