//! Turns whole numbers into text without a fraction. Properties are doubles, and DataFusion would
//! make `5.0` of 5, so that `status::text = '404'` matched nothing.

use std::sync::Arc;

use datafusion::arrow::array::{AsArray, StringViewArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::utils::take_function_args;
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::expr::{Cast, TryCast};
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::{
    BinaryExpr, ColumnarValue, Expr, ExprSchemable, Operator, ScalarFunctionArgs, ScalarUDF,
    ScalarUDFImpl, Signature, Volatility, lit,
};

/// The rule; see the module documentation.
#[derive(Debug)]
pub struct NumberAsText;

impl FunctionRewrite for NumberAsText {
    fn name(&self) -> &'static str {
        "number_as_text"
    }

    fn rewrite(
        &self,
        mut expr: Expr,
        schema: &DFSchema,
        _: &ConfigOptions,
    ) -> Result<Transformed<Expr>> {
        let is =
            |of: &Expr, test: fn(&DataType) -> bool| of.get_type(schema).is_ok_and(|of| test(&of));
        // The left side of `||` may be a long chain, whose type would be worked out for each link.
        let is_chain = |of: &Expr| {
            matches!(of, Expr::BinaryExpr(BinaryExpr { op: Operator::StringConcat, .. }))
        };
        let mut numbers: Vec<&mut Expr> = match &mut expr {
            Expr::Cast(Cast { expr, field }) | Expr::TryCast(TryCast { expr, field })
                if field.data_type().is_string() =>
            {
                vec![expr]
            }
            Expr::ScalarFunction(call) if ["concat", "concat_ws"].contains(&call.name()) => {
                call.args.iter_mut().collect()
            }
            // `||` also appends numbers to lists.
            Expr::BinaryExpr(BinaryExpr { left, op: Operator::StringConcat, right }) => {
                let is_text = |of: &Expr| is_chain(of) || is(of, DataType::is_string);
                if is_text(left) || is_text(right) { vec![left, right] } else { Vec::new() }
            }
            _ => Vec::new(),
        };
        numbers.retain(|of| !is_chain(of) && !has_decimals(of) && is(of, DataType::is_floating));
        let is_changed = !numbers.is_empty();
        let digits = ScalarUDF::from(Digits(Signature::any(1, Volatility::Immutable)));
        for number in numbers {
            *number = digits.call(vec![std::mem::take(number)]);
        }
        Ok(Transformed::new_transformed(expr, is_changed))
    }
}

/// Whether PostgreSQL would have this as a `numeric` with decimals, which it prints: `1.0`, or
/// `round(share, 1)`.
fn has_decimals(number: &Expr) -> bool {
    match number {
        Expr::Literal(..) => true,
        Expr::ScalarFunction(call) if call.name() == "round" => {
            call.args.get(1).is_some_and(|places| *places != lit(0_i64))
        }
        _ => false,
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct Digits(Signature);

impl ScalarUDFImpl for Digits {
    fn name(&self) -> &str {
        "digits"
    }

    /// `group by rollup(…)` finds its expressions by their names, so these must not change.
    fn schema_name(&self, args: &[Expr]) -> Result<String> {
        Ok(args.iter().map(|number| number.schema_name().to_string()).collect())
    }

    fn signature(&self) -> &Signature {
        &self.0
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(DataType::Utf8View)
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let [numbers] = take_function_args(self.name(), &args.args)?;
        let texts = cast(&numbers.to_array(args.number_rows)?, &DataType::Utf8)?;
        let texts = texts.as_string::<i32>().iter();
        let texts = texts.map(|text| text.map(|text| text.strip_suffix(".0").unwrap_or(text)));
        Ok(ColumnarValue::Array(Arc::new(texts.collect::<StringViewArray>())))
    }
}
