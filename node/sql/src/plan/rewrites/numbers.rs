//! Lets queries compare text with a number, by the text's numeric value. Properties are text, so
//! `price > 2` needs a cast. DataFusion would cast to the type of the number, and fail the whole
//! query at the first `2.5` or `n/a`. Here, text that is not a number is null, and so matches
//! nothing.

use datafusion::arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, ScalarValue};
use datafusion::logical_expr::expr::{Between, Case, InList};
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::{BinaryExpr, Expr, ExprSchemable, Operator, lit, try_cast};

use crate::functions::properties::is_text;

/// Integers up to this size are exact as 64-bit floats.
const EXACT_MAX: u64 = 1 << 53;

/// The rule; see the module documentation.
#[derive(Debug)]
pub struct TextAsNumber;

impl FunctionRewrite for TextAsNumber {
    fn name(&self) -> &'static str {
        "text_as_number"
    }

    fn rewrite(
        &self,
        mut expr: Expr,
        schema: &DFSchema,
        _: &ConfigOptions,
    ) -> Result<Transformed<Expr>> {
        use Operator::{Eq, Gt, GtEq, Lt, LtEq, NotEq};
        let is_changed = match &mut expr {
            Expr::BinaryExpr(BinaryExpr {
                left,
                op: Eq | NotEq | Lt | LtEq | Gt | GtEq,
                right,
            }) => cast(left, &[right], schema) || cast(right, &[left], schema),
            Expr::Between(Between { expr, low, high, .. }) => cast(expr, &[low, high], schema),
            Expr::InList(InList { expr, list, .. }) => {
                cast(expr, &list.iter().collect::<Vec<_>>(), schema)
            }
            _ => false,
        };
        Ok(Transformed::new_transformed(expr, is_changed))
    }
}

/// Casts `text` if it is text and all of `others` are numbers. Returns whether it did. A literal is
/// left alone: if it is not a number, the statement has a mistake.
fn cast(text: &mut Expr, others: &[&Expr], schema: &DFSchema) -> bool {
    let is_number = |other: &&Expr| other.get_type(schema).is_ok_and(|of| of.is_numeric());
    if matches!(text, Expr::Literal(..)) || !is_text(text, schema) || !others.iter().all(is_number)
    {
        return false;
    }
    // Long numeric ids can differ in digits that are beyond the precision of a float.
    let is_long = |other: &&Expr| match other {
        Expr::Literal(ScalarValue::Int64(Some(number)), _) => number.unsigned_abs() >= EXACT_MAX,
        Expr::Literal(ScalarValue::UInt64(Some(number)), _) => *number >= EXACT_MAX,
        _ => false,
    };
    *text = if others.iter().any(is_long) {
        try_cast(std::mem::take(text), DataType::Decimal128(38, 9))
    } else {
        // The cast also accepts `NaN` and `inf`, which would be greater than every number.
        let number = try_cast(std::mem::take(text), DataType::Float64);
        let is_finite = number.clone().between(lit(f64::MIN), lit(f64::MAX));
        Expr::Case(Case::new(None, vec![(Box::new(is_finite), Box::new(number))], None))
    };
    true
}
