//! Keeps the parts of numbers and dates that DataFusion would silently cut off.

use std::sync::Arc;

use datafusion::arrow::array::AsArray;
use datafusion::arrow::compute::cast as cast_array;
use datafusion::arrow::datatypes::{DataType, Float64Type, TimeUnit};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::utils::take_function_args;
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::logical_expr::expr::{Cast, TryCast};
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::{
    BinaryExpr, ColumnarValue, Expr, ExprSchemable, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl,
    Signature, Volatility, cast,
};
use datafusion::sql::sqlparser::ast::BinaryOperator;

/// Widens the left side of `extract(minute from time) / 60`, which DataFusion takes for an integer,
/// and of `current_date + interval '9 hours'`, which would stay a date.
#[derive(Debug)]
pub struct Widen;

impl ExprPlanner for Widen {
    fn plan_binary_op(
        &self,
        mut expr: RawBinaryExpr,
        schema: &DFSchema,
    ) -> Result<PlannerResult<RawBinaryExpr>> {
        let is = |side: &Expr, test: fn(&DataType) -> bool| {
            side.get_type(schema).is_ok_and(|of| test(&of))
        };
        let RawBinaryExpr { op, left, right } = &expr;
        let wider = match op {
            BinaryOperator::Divide
                if (has_date_part(left) || has_date_part(right))
                    && is(left, DataType::is_integer) =>
            {
                DataType::Float64
            }
            BinaryOperator::Plus | BinaryOperator::Minus
                if may_have_hours(right, schema) && is(left, |of| *of == DataType::Date32) =>
            {
                DataType::Timestamp(TimeUnit::Microsecond, None)
            }
            _ => return Ok(PlannerResult::Original(expr)),
        };
        expr.left = cast(expr.left, wider);
        Ok(PlannerResult::Original(expr))
    }
}

/// Whether a number is calculated from a part of a time, without a cast in between.
fn has_date_part(number: &Expr) -> bool {
    let mut terms = vec![number];
    while let Some(term) = terms.pop() {
        match term {
            Expr::ScalarFunction(call) if call.name() == "date_part" => return true,
            Expr::BinaryExpr(BinaryExpr { left, right, .. }) => terms.extend([&**left, &**right]),
            Expr::Negative(inner) => terms.push(inner),
            Expr::AggregateFunction(call) if call.func.name() != "count" => {
                terms.extend(&call.params.args);
            }
            _ => {}
        }
    }
    false
}

/// Whether this is a length of time that is not known to be whole days. Sums with those stay dates,
/// because comparisons of dates can be answered by the metric engine.
fn may_have_hours(length: &Expr, schema: &DFSchema) -> bool {
    match length.as_literal() {
        Some(ScalarValue::IntervalMonthDayNano(Some(interval))) => interval.nanoseconds != 0,
        _ => matches!(length.get_type(schema), Ok(DataType::Interval(_) | DataType::Duration(_))),
    }
}

/// Rounds numbers that are cast to integers, so that `(19.99 * 100)::bigint` is 1999.
#[derive(Debug)]
pub struct RoundingCasts;

impl FunctionRewrite for RoundingCasts {
    fn name(&self) -> &'static str {
        "rounding_casts"
    }

    fn rewrite(
        &self,
        mut expr: Expr,
        schema: &DFSchema,
        _: &ConfigOptions,
    ) -> Result<Transformed<Expr>> {
        let (Expr::Cast(Cast { expr: number, field })
        | Expr::TryCast(TryCast { expr: number, field })) = &mut expr
        else {
            return Ok(Transformed::no(expr));
        };
        let round = match number.get_type(schema) {
            _ if !field.data_type().is_integer() => return Ok(Transformed::no(expr)),
            Ok(DataType::Float32 | DataType::Float64) => |number| {
                ScalarUDF::from(Rounded(Signature::any(1, Volatility::Immutable)))
                    .call(vec![number])
            },
            // A cast to fewer decimals rounds.
            Ok(DataType::Decimal128(..)) => |number| cast(number, DataType::Decimal128(38, 0)),
            _ => return Ok(Transformed::no(expr)),
        };
        **number = round(std::mem::take(number));
        Ok(Transformed::yes(expr))
    }
}

/// The nearest integer, or the even one of two, as PostgreSQL has it for doubles.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Rounded(Signature);

impl ScalarUDFImpl for Rounded {
    fn name(&self) -> &str {
        "rounded"
    }

    /// `group by rollup(…)` finds its expressions by their names, so these must not change.
    fn schema_name(&self, args: &[Expr]) -> Result<String> {
        Ok(args.iter().map(|number| number.schema_name().to_string()).collect())
    }

    fn signature(&self) -> &Signature {
        &self.0
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(DataType::Float64)
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let [numbers] = take_function_args(self.name(), &args.args)?;
        let numbers = cast_array(&numbers.to_array(args.number_rows)?, &DataType::Float64)?;
        let numbers = numbers.as_primitive::<Float64Type>();
        Ok(ColumnarValue::Array(Arc::new(numbers.unary::<_, Float64Type>(f64::round_ties_even))))
    }
}
