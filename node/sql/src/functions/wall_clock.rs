//! The wall clock of a PostgreSQL session, for `time::timestamp`. DataFusion would give that of UTC.

use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, Field, FieldRef, TimeUnit};
use datafusion::common::Result;
use datafusion::common::utils::take_function_args;
use datafusion::logical_expr::simplify::{ExprSimplifyResult, SimplifyContext};
use datafusion::logical_expr::{
    ColumnarValue, Expr, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDFImpl, Signature, Volatility,
};

use crate::functions::times::local;

pub const WALL_CLOCK: &str = "wall_clock";

/// Gives the local time of an instant, and leaves all other values as they are.
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct WallClock {
    signature: Signature,
    zone: Arc<str>,
}

impl WallClock {
    pub fn new(zone: &str) -> Self {
        Self { signature: Signature::any(1, Volatility::Immutable), zone: zone.into() }
    }
}

fn is_instant(of: &DataType) -> bool {
    matches!(of, DataType::Timestamp(_, Some(_)))
}

impl ScalarUDFImpl for WallClock {
    fn name(&self) -> &str {
        WALL_CLOCK
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        let [of] = take_function_args(WALL_CLOCK, types)?;
        Ok(if is_instant(of) {
            DataType::Timestamp(TimeUnit::Microsecond, None)
        } else {
            of.clone()
        })
    }

    /// The rule that adds this function to a plan must not change which columns can be null.
    fn return_field_from_args(&self, args: ReturnFieldArgs) -> Result<FieldRef> {
        let [of] = take_function_args(WALL_CLOCK, args.arg_fields)?;
        let made = self.return_type(std::slice::from_ref(of.data_type()))?;
        Ok(Arc::new(Field::new(WALL_CLOCK, made, of.is_nullable())))
    }

    fn simplify(&self, args: Vec<Expr>, context: &SimplifyContext) -> Result<ExprSimplifyResult> {
        let [value] = take_function_args(WALL_CLOCK, args)?;
        Ok(match is_instant(&context.get_data_type(&value)?) {
            true => ExprSimplifyResult::Original(vec![value]),
            false => ExprSimplifyResult::Simplified(value),
        })
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let [values] = take_function_args(WALL_CLOCK, args.args)?;
        if !is_instant(&values.data_type()) {
            return Ok(values);
        }
        let in_zone = DataType::Timestamp(TimeUnit::Microsecond, Some(self.zone.clone()));
        let times = local(&values.cast_to(&in_zone, None)?, args.number_rows)?;
        Ok(ColumnarValue::Array(Arc::new(times)))
    }
}
