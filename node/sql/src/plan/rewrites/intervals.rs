//! Compares lengths of time and takes them apart as PostgreSQL does. Arrow compares the months, days
//! and hours of intervals one after the other, so that 25 hours would be less than a day. And the
//! difference of two times has only hours.

use std::sync::Arc;

use datafusion::arrow::array::AsArray;
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{
    DataType, DurationMicrosecondType, IntervalMonthDayNano, IntervalMonthDayNanoType, TimeUnit,
};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::utils::take_function_args;
use datafusion::common::{DFSchema, Result, exec_datafusion_err};
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::{
    BinaryExpr, ColumnarValue, Expr, ExprSchemable, Operator, ScalarFunctionArgs, ScalarUDF,
    ScalarUDFImpl, Signature, Volatility,
};
use tallymesh_protocol::time::DAY_MS;

use super::sides::compared;
use crate::functions::calendar::INTERVAL;

const DAY_NANOS: i128 = DAY_MS as i128 * 1_000_000;
/// The length of a month in comparisons, in days.
const MONTH_DAYS: i128 = 30;

/// The rule; see the module documentation.
#[derive(Debug)]
pub struct IntervalsByLength;

impl FunctionRewrite for IntervalsByLength {
    fn name(&self) -> &'static str {
        "intervals_by_length"
    }

    fn rewrite(
        &self,
        mut expr: Expr,
        schema: &DFSchema,
        _: &ConfigOptions,
    ) -> Result<Transformed<Expr>> {
        let is_duration = |of: &Expr| matches!(of.get_type(schema), Ok(DataType::Duration(_)));
        let is_interval = |of: &Expr| matches!(of.get_type(schema), Ok(DataType::Interval(_)));
        let lengths: Vec<&mut Expr> = match &mut expr {
            Expr::ScalarFunction(call) if call.name() == "date_part" => {
                call.args.iter_mut().filter(|of| is_duration(of)).collect()
            }
            // Days are taken from the days of a difference, not from its hours.
            Expr::BinaryExpr(BinaryExpr { left, op: Operator::Plus | Operator::Minus, right }) => {
                // The right side comes first, because the left one may be a long chain.
                if is_interval(right) && is_duration(left) {
                    vec![left]
                } else if is_duration(right) && is_interval(left) {
                    vec![right]
                } else {
                    Vec::new()
                }
            }
            other => {
                let mut sides = match other {
                    Expr::ScalarFunction(call) if ["least", "greatest"].contains(&call.name()) => {
                        call.args.iter_mut().collect()
                    }
                    other => compared(other),
                };
                let has_interval = sides.iter().any(|side| is_interval(side));
                sides.retain(|side| has_interval && (is_interval(side) || is_duration(side)));
                sides
            }
        };
        let is_changed = !lengths.is_empty();
        let in_days = ScalarUDF::from(InDays(Signature::any(1, Volatility::Immutable)));
        for length in lengths {
            *length = in_days.call(vec![std::mem::take(length)]);
        }
        Ok(Transformed::new_transformed(expr, is_changed))
    }
}

/// A length of time as whole days and less than a day, both with the same sign.
#[derive(Debug, PartialEq, Eq, Hash)]
struct InDays(Signature);

impl ScalarUDFImpl for InDays {
    fn name(&self) -> &str {
        "in_days"
    }

    /// `group by rollup(…)` finds its expressions by their names, so these must not change.
    fn schema_name(&self, args: &[Expr]) -> Result<String> {
        Ok(args.iter().map(|length| length.schema_name().to_string()).collect())
    }

    fn signature(&self) -> &Signature {
        &self.0
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(INTERVAL)
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let [lengths] = take_function_args(self.name(), &args.args)?;
        let lengths = lengths.to_array(args.number_rows)?;
        let made = if matches!(lengths.data_type(), DataType::Duration(_)) {
            cast(&lengths, &DataType::Duration(TimeUnit::Microsecond))?
                .as_primitive::<DurationMicrosecondType>()
                .try_unary::<_, IntervalMonthDayNanoType, _>(|micros| {
                    in_days(i128::from(micros) * 1_000)
                })?
        } else {
            cast(&lengths, &INTERVAL)?.as_primitive::<IntervalMonthDayNanoType>().try_unary(
                |IntervalMonthDayNano { months, days, nanoseconds }| {
                    let days = i128::from(months) * MONTH_DAYS + i128::from(days);
                    in_days(days * DAY_NANOS + i128::from(nanoseconds))
                },
            )?
        };
        Ok(ColumnarValue::Array(Arc::new(made)))
    }
}

fn in_days(nanos: i128) -> Result<IntervalMonthDayNano> {
    let days = i32::try_from(nanos / DAY_NANOS)
        .map_err(|_| exec_datafusion_err!("an interval is out of range"))?;
    Ok(IntervalMonthDayNano::new(0, days, (nanos % DAY_NANOS) as i64))
}
