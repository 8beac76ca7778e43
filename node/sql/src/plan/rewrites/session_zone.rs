//! Converts between times and dates in the time zone of a PostgreSQL session. DataFusion would take
//! a date for midnight in UTC, and `time::timestamp` for the time of day there.

use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::expr::Cast;
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::{Expr, ExprSchemable, cast, lit};

use super::sides::compared;
use crate::functions::zones;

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
        let zone_of = |time: &Expr| match time.get_type(schema) {
            Ok(DataType::Timestamp(_, zone)) => zone,
            _ => None,
        };
        if let Expr::Cast(Cast { expr: time, field }) = &mut expr {
            let is_wrong = zone_of(time).is_some_and(|own| match field.data_type() {
                DataType::Timestamp(_, None) => true,
                DataType::Date32 => *own != *self.0,
                _ => false,
            });
            if is_wrong {
                **time = zones::at_time_zone(vec![lit(&self.0), std::mem::take(time)]);
            }
            return Ok(Transformed::new_transformed(expr, is_wrong));
        }
        let mut dates = compared(&mut expr);
        let has_time = dates.iter().any(|side| zone_of(side).is_some());
        dates.retain(|side| has_time && matches!(side.get_type(schema), Ok(DataType::Date32)));
        let is_changed = !dates.is_empty();
        for date in dates {
            let local = DataType::Timestamp(TimeUnit::Microsecond, Some(self.0.as_str().into()));
            *date = cast(std::mem::take(date), local);
        }
        Ok(Transformed::new_transformed(expr, is_changed))
    }
}
