//! Adds days and months to times in a zone with clock changes, also in `generate_series`. Where a
//! local time is skipped or repeated, DataFusion's sum fails, and its series silently ends.

use std::sync::Arc;

use datafusion::arrow::array::{AsArray, Int64Array, RecordBatch, TimestampNanosecondArray};
use datafusion::arrow::compute::{cast, try_binary};
use datafusion::arrow::datatypes::{
    DataType, Field, Int64Type, IntervalMonthDayNano, IntervalMonthDayNanoType, IntervalUnit,
    Schema, TimeUnit,
};
use datafusion::arrow::error::ArrowError;
use datafusion::catalog::{MemTable, TableFunctionArgs, TableFunctionImpl, TableProvider};
use datafusion::common::utils::take_function_args;
use datafusion::common::{DFSchema, Result, ScalarValue, exec_err, plan_err};
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult, RawBinaryExpr};
use datafusion::logical_expr::{
    ColumnarValue, Expr, ExprSchemable, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature,
    Volatility,
};
use datafusion::sql::sqlparser::ast::BinaryOperator;
use jiff::tz::{Offset, TimeZone};
use jiff::{Span, Timestamp};

use crate::functions::zones::{wall_clock_offset, with_rules};

pub const SERIES: &str = "generate_series";
/// Maximum number of steps of a series in days or months: more than the days that times can span.
const STEPS_MAX: usize = 250_000;

/// The unit and zone of a time, if that zone has rules.
fn zoned(of: &DataType) -> Option<(TimeUnit, TimeZone)> {
    let DataType::Timestamp(unit, Some(zone)) = of else { return None };
    Some((*unit, with_rules(zone)?))
}

/// Adds months and days by the wall clock, and then the rest. Times are nanoseconds since 1970.
fn add(time: i128, step: IntervalMonthDayNano, zone: &TimeZone) -> Option<i128> {
    let mut time = Timestamp::from_nanosecond(time).ok()?;
    if (step.months, step.days) != (0, 0) {
        let local = zone.to_datetime(time);
        let local = local.checked_add(Span::new().try_months(step.months).ok()?).ok()?;
        let local = local.checked_add(Span::new().try_days(step.days).ok()?).ok()?;
        let offset = wall_clock_offset(zone, Offset::UTC.to_timestamp(local).ok()?);
        time = offset.to_timestamp(local).ok()?;
    }
    Some(time.as_nanosecond() + i128::from(step.nanoseconds))
}

/// Plans `time + interval` and `time - interval` in such zones.
#[derive(Debug)]
pub struct Sums;

impl ExprPlanner for Sums {
    fn plan_binary_op(
        &self,
        expr: RawBinaryExpr,
        schema: &DFSchema,
    ) -> Result<PlannerResult<RawBinaryExpr>> {
        let interval = DataType::Interval(IntervalUnit::MonthDayNano);
        if !matches!(expr.op, BinaryOperator::Plus | BinaryOperator::Minus)
            || !expr.right.get_type(schema).is_ok_and(|of| of == interval)
            || !expr.left.get_type(schema).is_ok_and(|of| zoned(&of).is_some())
        {
            return Ok(PlannerResult::Original(expr));
        }
        let step = if expr.op == BinaryOperator::Minus { -expr.right } else { expr.right };
        let sum = ScalarUDF::from(AddInterval(Signature::any(2, Volatility::Immutable)));
        Ok(PlannerResult::Planned(sum.call(vec![expr.left, step])))
    }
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
            TimeUnit::Second => 1_000_000_000,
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
                add(i128::from(time) * unit_nanos, step, &zone)
                    .and_then(|sum| i64::try_from(sum.div_euclid(unit_nanos)).ok())
                    .ok_or_else(|| ArrowError::ComputeError("a time is out of range".to_owned()))
            },
        )?;
        Ok(ColumnarValue::Array(cast(&sums, args.return_type())?))
    }
}

/// `generate_series` in days or months of such a zone. Other series are left to the function inside.
#[derive(Debug)]
pub struct Series(pub Arc<dyn TableFunctionImpl>);

impl TableFunctionImpl for Series {
    fn call_with_args(&self, args: TableFunctionArgs<'_, '_>) -> Result<Arc<dyn TableProvider>> {
        let nanos = |time: &ScalarValue| {
            let DataType::Timestamp(_, zone) = time.data_type() else { return None };
            match time.cast_to(&DataType::Timestamp(TimeUnit::Nanosecond, zone)).ok()? {
                ScalarValue::TimestampNanosecond(nanos, zone) => Some((nanos?, zone)),
                _ => None,
            }
        };
        if let [Expr::Literal(start, _), Expr::Literal(end, _), Expr::Literal(step, _)] =
            args.exprs()
            && let ScalarValue::IntervalMonthDayNano(Some(step)) = *step
            && (step.months, step.days) != (0, 0)
            && let Some((_, zone)) = zoned(&start.data_type())
            && let Some(((start, name), (end, _))) = nanos(start).zip(nanos(end))
        {
            let next = |time: &i64| i64::try_from(add(i128::from(*time), step, &zone)?).ok();
            let is_rising = next(&start).is_none_or(|second| second > start);
            let times: Vec<i64> = std::iter::successors(Some(start), next)
                .take_while(|time| if is_rising { *time <= end } else { *time >= end })
                .take(STEPS_MAX + 1)
                .collect();
            if times.len() > STEPS_MAX {
                return plan_err!("this series has more than {STEPS_MAX} steps");
            }
            let of = DataType::Timestamp(TimeUnit::Nanosecond, name.clone());
            let schema = Arc::new(Schema::new(vec![Field::new("value", of, false)]));
            let times = TimestampNanosecondArray::from(times).with_timezone_opt(name);
            let rows = RecordBatch::try_new(schema.clone(), vec![Arc::new(times)])?;
            return Ok(Arc::new(MemTable::try_new(schema, vec![vec![rows]])?));
        }
        self.0.call_with_args(args)
    }
}
