//! Building blocks of syntax trees: literals, casts, and expressions written as SQL.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    Array, CastKind, DataType, Expr, Function, FunctionArg, FunctionArgExpr, FunctionArguments,
    Value, visit_expressions_mut,
};
use datafusion::sql::sqlparser::dialect::PostgreSqlDialect;
use datafusion::sql::sqlparser::parser::Parser;

pub fn text(text: &str) -> Expr {
    Expr::Value(Value::SingleQuotedString(text.to_owned()).into())
}

pub fn boolean(is_true: bool) -> Expr {
    Expr::Value(Value::Boolean(is_true).into())
}

pub fn null() -> Expr {
    Expr::Value(Value::Null.into())
}

pub fn number(number: impl ToString) -> Expr {
    Expr::Value(Value::Number(number.to_string(), false).into())
}

pub fn array(elem: Vec<Expr>) -> Expr {
    Expr::Array(Array { elem, named: true })
}

pub fn cast(expr: Expr, data_type: DataType) -> Expr {
    Expr::Cast { kind: CastKind::Cast, expr: Box::new(expr), data_type, format: None }
}

pub fn null_text() -> Expr {
    cast(null(), DataType::Text)
}

/// Parses an expression, and substitutes `parts` for `$1`, `$2` and so on. The parts are never
/// converted to text, because values in them would then be parsed as SQL.
pub fn written(sql: &str, parts: &[&Expr]) -> Option<Expr> {
    let mut made = Parser::new(&PostgreSqlDialect {}).try_with_sql(sql).ok()?.parse_expr().ok()?;
    let _ = visit_expressions_mut(&mut made, |expr| {
        if let Some(part) = place(expr).and_then(|at| parts.get(at)) {
            *expr = (*part).clone();
        }
        ControlFlow::<()>::Continue(())
    });
    Some(made)
}

/// Returns the value of a text literal.
pub fn literal(expr: &Expr) -> Option<&str> {
    match expr {
        Expr::Value(value) => match &value.value {
            Value::SingleQuotedString(text) | Value::EscapedStringLiteral(text) => Some(text),
            _ => None,
        },
        Expr::Nested(inner) => literal(inner),
        Expr::Cast { expr, data_type: DataType::Text, .. } => literal(expr),
        _ => None,
    }
}

pub fn arguments(function: &Function) -> Vec<&Expr> {
    let FunctionArguments::List(list) = &function.args else { return Vec::new() };
    list.args
        .iter()
        .filter_map(|argument| match argument {
            FunctionArg::Unnamed(FunctionArgExpr::Expr(expr)) => Some(expr),
            _ => None,
        })
        .collect()
}

/// Returns the index of a parameter: 0 for `$1`.
pub fn place(expr: &Expr) -> Option<usize> {
    let Expr::Value(value) = expr else { return None };
    let Value::Placeholder(name) = &value.value else { return None };
    name.trim_start_matches('$').parse::<usize>().ok()?.checked_sub(1)
}
