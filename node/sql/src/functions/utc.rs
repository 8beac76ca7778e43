//! `date_trunc` and `date_part` for times in UTC, which is the zone of all times in the tables.
//! DataFusion's versions look up the time zone for each row whenever one is set, even if it is UTC.

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray};
use datafusion::arrow::datatypes::{
    DataType, FieldRef, TimeUnit, TimestampMicrosecondType as Micros,
};
use datafusion::common::Result;
use datafusion::functions::datetime::{date_part, date_trunc};
use datafusion::logical_expr::planner::{ExprPlanner, PlannerResult};
use datafusion::logical_expr::preimage::PreimageResult;
use datafusion::logical_expr::simplify::SimplifyContext;
use datafusion::logical_expr::sort_properties::{ExprProperties, SortProperties};
use datafusion::logical_expr::{
    ColumnarValue, Expr, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature,
};

const UTC: &str = "UTC";

/// Wraps DataFusion's function, and delegates everything but the computation to it.
#[derive(Debug, PartialEq, Eq, Hash)]
struct InUtc(Arc<ScalarUDF>);

/// Returns our replacements for DataFusion's `date_trunc` and `date_part`.
pub fn functions() -> [Arc<ScalarUDF>; 2] {
    [date_trunc(), date_part()].map(|function| Arc::new(ScalarUDF::from(InUtc(function))))
}

/// Plans `extract(hour from time)` with our `date_part`. DataFusion would otherwise use its own.
#[derive(Debug)]
pub struct Extract;

impl ExprPlanner for Extract {
    fn plan_extract(&self, args: Vec<Expr>) -> Result<PlannerResult<Vec<Expr>>> {
        Ok(PlannerResult::Planned(ScalarUDF::from(InUtc(date_part())).call(args)))
    }
}

/// Whether the unit refers to the time zone itself, that is, its name contains `timezone`.
fn is_about_zone(unit: &ColumnarValue) -> bool {
    let ColumnarValue::Scalar(unit) = unit else { return false };
    unit.try_as_str().flatten().is_some_and(|unit| unit.to_lowercase().contains("timezone"))
}

/// The same times with another time zone.
fn with_zone(times: &ArrayRef, zone: Option<&str>) -> ArrayRef {
    Arc::new(times.as_primitive::<Micros>().clone().with_timezone_opt(zone))
}

impl ScalarUDFImpl for InUtc {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn aliases(&self) -> &[String] {
        self.0.aliases()
    }

    fn signature(&self) -> &Signature {
        self.0.signature()
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        self.0.return_type(types)
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs) -> Result<FieldRef> {
        self.0.return_field_from_args(args)
    }

    fn invoke_with_args(&self, mut args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let utc = DataType::Timestamp(TimeUnit::Microsecond, Some(UTC.into()));
        let times = match &mut args.args[..] {
            [unit, ColumnarValue::Array(times)]
                if *times.data_type() == utc && !is_about_zone(unit) =>
            {
                times
            }
            _ => return self.0.inner().invoke_with_args(args),
        };
        *times = with_zone(times, None);
        let (rows, is_time) = (args.number_rows, *args.return_type() == utc);
        let made = self.0.inner().invoke_with_args(args)?.into_array(rows)?;
        Ok(ColumnarValue::Array(if is_time { with_zone(&made, Some(UTC)) } else { made }))
    }

    fn preimage(
        &self,
        args: &[Expr],
        literal: &Expr,
        context: &SimplifyContext,
    ) -> Result<PreimageResult> {
        self.0.preimage(args, literal, context)
    }

    fn output_ordering(&self, inputs: &[ExprProperties]) -> Result<SortProperties> {
        self.0.output_ordering(inputs)
    }
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::array::TimestampMicrosecondArray;
    use datafusion::arrow::datatypes::Field;
    use datafusion::common::ScalarValue;
    use datafusion::config::ConfigOptions;

    use super::*;

    #[test]
    fn times_in_utc_have_the_beginnings_and_parts_that_datafusion_says() {
        let times: TimestampMicrosecondArray =
            (-40..40).map(|n: i64| (n % 7 != 0).then_some(n * 123_456_789_012_345)).collect();
        let times: ArrayRef = Arc::new(times.with_timezone(UTC));
        let field = Arc::new(Field::new("time", times.data_type().clone(), true));
        let units = ["second", "minute", "hour", "day", "week", "month", "quarter", "year"];
        let parts = units.into_iter().chain(["dow", "epoch", "timezone_hour"]);
        let number = Arc::new(Field::new("part", DataType::Int32, true));
        let beginnings = units.map(|unit| (date_trunc(), unit, &field));
        for (function, unit, returned) in
            beginnings.into_iter().chain(parts.map(|unit| (date_part(), unit, &number)))
        {
            let args = || ScalarFunctionArgs {
                args: vec![
                    ColumnarValue::Scalar(ScalarValue::from(unit)),
                    ColumnarValue::Array(times.clone()),
                ],
                arg_fields: vec![field.clone(), field.clone()],
                number_rows: times.len(),
                return_field: returned.clone(),
                config_options: Arc::new(ConfigOptions::default()),
            };
            let own = InUtc(function);
            let begins = |made: Result<ColumnarValue>| {
                made.and_then(|made| made.into_array(times.len())).expect("computes")
            };
            assert_eq!(
                &begins(own.invoke_with_args(args())),
                &begins(own.0.inner().invoke_with_args(args())),
                "{unit}"
            );
        }
    }
}
