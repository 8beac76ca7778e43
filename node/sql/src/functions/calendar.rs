//! Calculates with days and months: multiplies intervals, which DataFusion cannot, and adds them to
//! times in a zone with clock changes. Where a local time is skipped or repeated, DataFusion's sum
//! fails.
//!
//! The zone's rules are Arrow's, because the results must match those of its `date_trunc`.

use std::sync::Arc;

use datafusion::arrow::array::timezone::Tz;
use datafusion::arrow::array::{AsArray, Int64Array, IntervalMonthDayNanoArray};
use datafusion::arrow::compute::{cast, try_binary};
use datafusion::arrow::datatypes::{
    DataType, Float64Type, Int64Type, IntervalMonthDayNano, IntervalMonthDayNanoType, IntervalUnit,
    TimeUnit, TimestampSecondType,
};
use datafusion::arrow::error::ArrowError;
use datafusion::arrow::temporal_conversions::as_datetime_with_timezone;
use datafusion::common::utils::take_function_args;
use datafusion::common::{DFSchema, Result, exec_err};
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::{
    ColumnarValue, Expr, ExprSchemable, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature,
    Volatility,
};
use datafusion::sql::sqlparser::ast::BinaryOperator;
use jiff::tz::Offset;
use jiff::{Span, Timestamp};

use crate::functions::zones::with_rules;

const SECOND_NANOS: i128 = 1_000_000_000;
const DAY_SECONDS: i64 = 86_400;
pub const INTERVAL: DataType = DataType::Interval(IntervalUnit::MonthDayNano);

/// The unit and zone of a time, if that zone has rules.
pub(super) fn zoned(of: &DataType) -> Option<(TimeUnit, Tz)> {
    let DataType::Timestamp(unit, Some(zone)) = of else { return None };
    with_rules(zone).and(zone.parse().ok()).map(|zone| (*unit, zone))
}

/// How far a zone is ahead of UTC at a second since 1970, in seconds.
fn offset(second: i64, zone: Tz) -> Option<i64> {
    let local = as_datetime_with_timezone::<TimestampSecondType>(second, zone)?.naive_local();
    Some(local.and_utc().timestamp() - second)
}

/// The instant of a wall-clock time. As in PostgreSQL, one that is repeated is the later one, and
/// one that is skipped has the offset from before. Times are nanoseconds since 1970.
pub(super) fn instant(local: i128, zone: Tz) -> Option<i128> {
    let second = i64::try_from(local.div_euclid(SECOND_NANOS)).ok()?;
    let after = offset(second + DAY_SECONDS, zone)?;
    let is_after = offset(second - after, zone)? == after;
    let offset = if is_after { after } else { offset(second - DAY_SECONDS, zone)? };
    Some(local - i128::from(offset) * SECOND_NANOS)
}

/// Adds months and days by the wall clock, and then the rest.
pub(super) fn add(mut time: i128, step: IntervalMonthDayNano, zone: Tz) -> Option<i128> {
    if (step.months, step.days) != (0, 0) {
        let offset = offset(i64::try_from(time.div_euclid(SECOND_NANOS)).ok()?, zone)?;
        let local = Timestamp::from_nanosecond(time + i128::from(offset) * SECOND_NANOS).ok()?;
        let local = Offset::UTC.to_datetime(local);
        let local = local.checked_add(Span::new().try_months(step.months).ok()?).ok()?;
        let local = local.checked_add(Span::new().try_days(step.days).ok()?).ok()?;
        time = instant(Offset::UTC.to_timestamp(local).ok()?.as_nanosecond(), zone)?;
    }
    Some(time + i128::from(step.nanoseconds))
}

/// Multiplies as PostgreSQL does: parts of months become days, 30 to a month, and parts of days
/// become hours. The result has whole microseconds.
fn multiply(interval: IntervalMonthDayNano, by: f64) -> Option<IntervalMonthDayNano> {
    let whole = |number: f64| (number.abs() < 9e15).then_some(number as i64);
    let (months, days) = (f64::from(interval.months) * by, f64::from(interval.days) * by);
    let days_of_months = (months.fract() * 30e6).round() / 1e6;
    let part = days.fract() + days_of_months.fract();
    let days = days.trunc() + days_of_months.trunc() + part.trunc();
    let micros = part.fract() * DAY_SECONDS as f64 * 1e6 + interval.nanoseconds as f64 / 1e3 * by;
    let [months, days] = [months, days].map(|number| i32::try_from(whole(number)?).ok());
    Some(IntervalMonthDayNano::new(months?, days?, whole(micros.round())? * 1_000))
}

/// Plans products of intervals, and their sums with times in such zones.
#[derive(Debug)]
pub struct Arithmetic;

impl ExprPlanner for Arithmetic {
    fn plan_binary_op(
        &self,
        expr: RawBinaryExpr,
        schema: &DFSchema,
    ) -> Result<PlannerResult<RawBinaryExpr>> {
        use BinaryOperator::{Minus, Multiply, Plus};
        // The left side may be a long chain, whose type would be worked out anew for each link.
        let right = expr.right.get_type(schema).unwrap_or(DataType::Null);
        let may_apply = match expr.op {
            Plus | Minus => right == INTERVAL || zoned(&right).is_some(),
            Multiply => right == INTERVAL || !matches!(expr.left, Expr::BinaryExpr(_)),
            _ => false,
        };
        let Some(Ok(left)) = may_apply.then(|| expr.left.get_type(schema)) else {
            return Ok(PlannerResult::Original(expr));
        };
        let signature = Signature::any(2, Volatility::Immutable);
        let sum =
            |time, step| ScalarUDF::from(AddInterval(signature.clone())).call(vec![time, step]);
        let product = |step, by| ScalarUDF::from(Multiple(signature.clone())).call(vec![step, by]);
        let is_time = |of| zoned(of).is_some();
        // A parameter has no type yet while its statement is only described.
        let is_number = |of: &DataType| of.is_numeric() || of.is_null();
        Ok(PlannerResult::Planned(match (&expr.op, left == INTERVAL, right == INTERVAL) {
            (Plus, _, true) if is_time(&left) => sum(expr.left, expr.right),
            (Plus, true, _) if is_time(&right) => sum(expr.right, expr.left),
            (Minus, _, true) if is_time(&left) => sum(expr.left, -expr.right),
            (Multiply, true, _) if is_number(&right) => product(expr.left, expr.right),
            (Multiply, _, true) if is_number(&left) => product(expr.right, expr.left),
            _ => return Ok(PlannerResult::Original(expr)),
        }))
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct Multiple(Signature);

impl ScalarUDFImpl for Multiple {
    fn name(&self) -> &str {
        "multiple"
    }

    fn signature(&self) -> &Signature {
        &self.0
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(INTERVAL)
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let [steps, factors] = take_function_args(self.name(), &args.args)?;
        let factors = cast(&factors.to_array(args.number_rows)?, &DataType::Float64)?;
        let products: IntervalMonthDayNanoArray = try_binary(
            steps.to_array(args.number_rows)?.as_primitive::<IntervalMonthDayNanoType>(),
            factors.as_primitive::<Float64Type>(),
            |step, by| multiply(step, by).ok_or_else(|| out_of_range("an interval")),
        )?;
        Ok(ColumnarValue::Array(Arc::new(products)))
    }
}

fn out_of_range(what: &str) -> ArrowError {
    ArrowError::ComputeError(format!("{what} is out of range"))
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct AddInterval(Signature);

impl ScalarUDFImpl for AddInterval {
    fn name(&self) -> &str {
        "add_interval"
    }

    fn signature(&self) -> &Signature {
        &self.0
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        Ok(types.first().cloned().unwrap_or(DataType::Null))
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let [times, steps] = take_function_args(self.name(), &args.args)?;
        let Some((unit, zone)) = zoned(&times.data_type()) else {
            return exec_err!("an interval is added to something that is no time");
        };
        let unit_nanos: i128 = match unit {
            TimeUnit::Second => SECOND_NANOS,
            TimeUnit::Millisecond => 1_000_000,
            TimeUnit::Microsecond => 1_000,
            TimeUnit::Nanosecond => 1,
        };
        let times = cast(&times.to_array(args.number_rows)?, &DataType::Int64)?;
        let steps = steps.to_array(args.number_rows)?;
        let sums: Int64Array = try_binary(
            times.as_primitive::<Int64Type>(),
            steps.as_primitive::<IntervalMonthDayNanoType>(),
            |time, step| {
                add(i128::from(time) * unit_nanos, step, zone)
                    .and_then(|sum| i64::try_from(sum.div_euclid(unit_nanos)).ok())
                    .ok_or_else(|| out_of_range("a time"))
            },
        )?;
        Ok(ColumnarValue::Array(cast(&sums, args.return_type())?))
    }
}
