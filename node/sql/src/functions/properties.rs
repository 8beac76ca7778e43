//! Extends the planner with features of PostgreSQL: `properties['x']`, `properties->>'x'` and `->`,
//! time format patterns, case-insensitive time zones, and `date_trunc` with a time zone.

use std::collections::HashMap;
use std::sync::Arc;

use datafusion::arrow::array::{Array, AsArray, StringViewBuilder};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, TimeUnit};
use datafusion::common::{DFSchema, Result, ScalarValue, exec_err, plan_err};
use datafusion::functions::datetime::current_date;
use datafusion::logical_expr::planner::{
    ExprPlanner, PlannerResult, RawBinaryExpr, RawFieldAccessExpr, RawScalarExpr,
};
use datafusion::logical_expr::{
    ColumnarValue, Documentation, Expr, ExprSchemable, ExpressionPlacement, GetFieldAccess,
    ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
    cast as cast_to, lit,
};
use datafusion::sql::sqlparser::ast::BinaryOperator;

use crate::functions::json;
use crate::functions::times::{self, AGE, strftime};
use crate::functions::zones;
use crate::types::JSON;

/// The name of `->>` in plans.
pub const JSON_TEXT: &str = "json_get_text";

/// Returns a member of a JSON object, as text or as JSON.
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct JsonText {
    signature: Signature,
    is_json: bool,
}

impl JsonText {
    pub fn new(is_json: bool) -> Self {
        Self { signature: Signature::any(2, Volatility::Immutable), is_json }
    }
}

impl ScalarUDFImpl for JsonText {
    fn name(&self) -> &str {
        if self.is_json { "json_get" } else { JSON_TEXT }
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(DataType::Utf8View)
    }

    fn return_field_from_args(&self, _: ReturnFieldArgs) -> Result<FieldRef> {
        let field = Field::new(self.name(), DataType::Utf8View, true);
        let about = if self.is_json {
            HashMap::from([(JSON.to_owned(), "1".to_owned())])
        } else {
            HashMap::new()
        };
        Ok(Arc::new(field.with_metadata(about)))
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let [object, name] = &args.args[..] else {
            return exec_err!("{} takes an object and a name", self.name());
        };
        let name = match name {
            ColumnarValue::Scalar(name) => name.try_as_str().flatten().map(str::to_owned),
            ColumnarValue::Array(_) => None,
        };
        let Some(name) = name else {
            return exec_err!("the name of a property is a text, as in properties->>'page'");
        };
        let objects = cast(&object.to_array(args.number_rows)?, &DataType::Utf8View)?;
        let objects = objects.as_string_view();
        let mut found = StringViewBuilder::with_capacity(objects.len());
        for row in 0..objects.len() {
            let value =
                if objects.is_valid(row) { json::member(objects.value(row), &name) } else { None };
            match value {
                Some(value) if self.is_json => found.append_value(value.json()),
                Some(value) => found.append_value(json::text(value)),
                None => found.append_null(),
            }
        }
        Ok(ColumnarValue::Array(Arc::new(found.finish())))
    }

    /// Lets the optimiser move this function into the scan, so that only this property is read.
    fn placement(&self, args: &[ExpressionPlacement]) -> ExpressionPlacement {
        match args {
            [ExpressionPlacement::Column, ExpressionPlacement::Literal] if !self.is_json => {
                ExpressionPlacement::MoveTowardsLeafNodes
            }
            _ => ExpressionPlacement::KeepInPlace,
        }
    }

    fn documentation(&self) -> Option<&Documentation> {
        None
    }
}

/// The planner with these extensions.
#[derive(Debug)]
pub struct Planner {
    text: Arc<ScalarUDF>,
    json: Arc<ScalarUDF>,
}

impl Planner {
    pub fn new(text: Arc<ScalarUDF>, json: Arc<ScalarUDF>) -> Self {
        Self { text, json }
    }
}

pub fn is_text(expr: &Expr, schema: &DFSchema) -> bool {
    expr.get_type(schema)
        .is_ok_and(|of| matches!(of, DataType::Utf8View | DataType::Utf8 | DataType::LargeUtf8))
}

/// Returns the time zone that a literal names.
fn zone(name: &Expr) -> Option<String> {
    match name {
        Expr::Literal(name, _) => name.try_as_str().flatten().map(times::zone),
        _ => None,
    }
}

impl ExprPlanner for Planner {
    fn plan_binary_op(
        &self,
        expr: RawBinaryExpr,
        _: &DFSchema,
    ) -> Result<PlannerResult<RawBinaryExpr>> {
        let function = match expr.op {
            BinaryOperator::LongArrow => &self.text,
            BinaryOperator::Arrow => &self.json,
            _ => return Ok(PlannerResult::Original(expr)),
        };
        let RawBinaryExpr { op, left, right } = expr;
        if !matches!(&right, Expr::Literal(name, _) if name.try_as_str().is_some()) {
            return plan_err!(
                "{op} takes the name of a property in quotes, as in properties{op}'page'"
            );
        }
        Ok(PlannerResult::Planned(function.call(vec![left, right])))
    }

    fn plan_field_access(
        &self,
        expr: RawFieldAccessExpr,
        schema: &DFSchema,
    ) -> Result<PlannerResult<RawFieldAccessExpr>> {
        match &expr.field_access {
            GetFieldAccess::NamedStructField { name } if is_text(&expr.expr, schema) => {
                Ok(PlannerResult::Planned(self.text.call(vec![expr.expr, lit(name.clone())])))
            }
            _ => Ok(PlannerResult::Original(expr)),
        }
    }

    /// DataFusion only finds time zones that are written as `Europe/Berlin`.
    fn plan_at_time_zone(&self, mut args: Vec<Expr>) -> Result<PlannerResult<Vec<Expr>>> {
        if let Some(name) = args.first_mut()
            && let Some(zone) = zone(name)
        {
            *name = lit(zone);
        }
        Ok(PlannerResult::Planned(zones::at_time_zone(args)))
    }

    /// `date_trunc('day', time, 'Asia/Kathmandu')` is the beginning of the day in that time zone.
    fn plan_scalar(
        &self,
        mut expr: RawScalarExpr,
        schema: &DFSchema,
    ) -> Result<PlannerResult<RawScalarExpr>> {
        // With a single argument, `age` counts up to the beginning of today.
        if expr.func.name() == AGE && expr.args.len() == 1 {
            expr.args.insert(0, current_date().call(Vec::new()));
        }
        if expr.func.name() == "timezone" && expr.args.len() == 2 {
            if let Some(zone) = zone(&expr.args[0]) {
                expr.args[0] = lit(zone);
            }
            return Ok(PlannerResult::Planned(zones::at_time_zone(expr.args)));
        }
        if ["to_char", "to_date", "to_timestamp"].contains(&expr.func.name())
            && let [time, Expr::Literal(format, _)] = &expr.args[..]
            && let Some(Some(format)) = format
                .try_as_str()
                .filter(|format| format.is_some_and(|format| !format.contains('%')))
        {
            return Ok(PlannerResult::Planned(
                expr.func.call(vec![time.clone(), lit(strftime(format)?)]),
            ));
        }
        if expr.func.name() != "date_trunc" || expr.args.len() != 3 {
            return Ok(PlannerResult::Original(expr));
        }
        let Some(zone) = zone(&expr.args[2]).map(Arc::<str>::from) else {
            return plan_err!(
                "the time zone of date_trunc is a name in quotes, such as 'Asia/Kathmandu'"
            );
        };
        let of = |zone: Arc<str>| DataType::Timestamp(TimeUnit::Microsecond, Some(zone));
        // Times without a time zone are UTC.
        let utc = cast_to(expr.args[1].clone(), of("UTC".into()));
        utc.get_type(schema)?;
        if zones::with_rules(&zone).is_some() {
            let args = vec![expr.args[0].clone(), utc, lit(&*zone)];
            return Ok(PlannerResult::Planned(zones::date_trunc(args)));
        }
        let local = cast_to(utc, of(zone));
        let begin = expr.func.call(vec![expr.args[0].clone(), local]);
        Ok(PlannerResult::Planned(cast_to(begin, of("UTC".into()))))
    }
}

/// Converts a parameter to a literal.
pub fn literal(value: &serde_json::Value) -> Option<ScalarValue> {
    use serde_json::Value;
    Some(match value {
        Value::Null => ScalarValue::Null,
        Value::Bool(is_true) => ScalarValue::from(*is_true),
        Value::Number(number) => number
            .as_i64()
            .map(ScalarValue::from)
            .or_else(|| number.as_f64().map(ScalarValue::from))?,
        Value::String(text) => ScalarValue::from(text.as_str()),
        Value::Array(values) => {
            let values = values.iter().map(literal).collect::<Option<Vec<_>>>()?;
            let of = values
                .iter()
                .map(ScalarValue::data_type)
                .find(|of| !of.is_null())
                .unwrap_or(DataType::Utf8);
            let values =
                values.iter().map(|value| value.cast_to(&of).ok()).collect::<Option<Vec<_>>>()?;
            ScalarValue::List(ScalarValue::new_list_nullable(&values, &of))
        }
        Value::Object(_) => return None,
    })
}
