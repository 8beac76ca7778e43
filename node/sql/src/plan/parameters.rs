//! What a plan has to know of parameters before their values are bound: the types of times, and the
//! names of properties and time zones.

use std::convert::Infallible;
use std::ops::ControlFlow;

use datafusion::sql::parser::Statement;
use datafusion::sql::sqlparser::ast::{
    BinaryOperator, DataType, Expr, Function, FunctionArg, FunctionArgExpr, FunctionArguments,
    TimezoneInfo, Value, VisitMut, VisitorMut,
};
use tallymesh_protocol::sql::{SqlStatement, TimeType};

use crate::plan::expressions::{cast, text};

/// Prepares the parameters of a statement for planning. It changes the syntax tree, so no value is
/// ever parsed as SQL.
pub fn prepare(statement: &mut Statement, asked: &SqlStatement) {
    match statement {
        Statement::Statement(inner) => {
            let ControlFlow::Continue(()) = inner.visit(&mut Preparing { asked, has_cast: false });
        }
        Statement::Explain(explain) => prepare(&mut explain.statement, asked),
        _ => {}
    }
}

struct Preparing<'a> {
    asked: &'a SqlStatement,
    /// Whether the author has written a cast for the expression that is visited. It replaces ours,
    /// so that `$day::text` is the value as it was given.
    has_cast: bool,
}

impl VisitorMut for Preparing<'_> {
    type Break = Infallible;

    fn pre_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<Infallible> {
        let is_passed_on = matches!(expr, Expr::Nested(_) | Expr::Value(_));
        self.has_cast = matches!(expr, Expr::Cast { .. }) || (self.has_cast && is_passed_on);
        for_each_name(expr, &|name| {
            let value = name_of(name).and_then(|name| self.asked.parameters.get(name)?.as_str());
            if let Some(value) = value {
                *name = text(value);
            }
        });
        ControlFlow::Continue(())
    }

    fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<Infallible> {
        if !std::mem::take(&mut self.has_cast)
            && let Some(of) = name_of(expr).and_then(|name| self.asked.types.get(name))
        {
            *expr = cast(expr.clone(), data_type(*of));
        }
        ControlFlow::Continue(())
    }
}

fn data_type(of: TimeType) -> DataType {
    match of {
        // The unit of the columns, so that they are compared without a cast.
        TimeType::Timestamp => DataType::Timestamp(Some(6), TimezoneInfo::Tz),
        TimeType::Date => DataType::Date,
        TimeType::Interval => DataType::Interval { fields: None, precision: None },
    }
}

/// The name of a parameter, without the `$`. `None` for any other expression.
fn name_of(expr: &Expr) -> Option<&str> {
    let Expr::Value(value) = expr else { return None };
    let Value::Placeholder(name) = &value.value else { return None };
    name.strip_prefix('$')
}

/// Passes the operands of an expression that name a property or a time zone to `each`.
pub fn for_each_name(expr: &mut Expr, each: &dyn Fn(&mut Expr)) {
    use BinaryOperator::{Arrow, HashArrow, HashLongArrow, LongArrow};
    use FunctionArg::Unnamed;
    let name = match expr {
        Expr::AtTimeZone { time_zone, .. } => time_zone,
        Expr::BinaryOp { op: Arrow | LongArrow | HashArrow | HashLongArrow, right, .. } => right,
        Expr::Function(Function { name, args: FunctionArguments::List(list), .. }) => {
            let name = name.0.last().and_then(|part| part.as_ident());
            match (name.map(|name| name.value.to_lowercase()).as_deref(), &mut list.args[..]) {
                (Some("timezone"), [Unnamed(FunctionArgExpr::Expr(zone)), _])
                | (Some("date_trunc"), [_, _, Unnamed(FunctionArgExpr::Expr(zone))]) => zone,
                _ => return,
            }
        }
        _ => return,
    };
    unwrapped(name, each);
}

fn unwrapped(name: &mut Expr, each: &dyn Fn(&mut Expr)) {
    match name {
        Expr::Nested(inner) | Expr::Cast { expr: inner, .. } => unwrapped(inner, each),
        Expr::Array(path) => path.elem.iter_mut().for_each(|part| unwrapped(part, each)),
        name => each(name),
    }
}
