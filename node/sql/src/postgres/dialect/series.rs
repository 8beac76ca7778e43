//! Makes `generate_series` behave as in PostgreSQL. Tools use it to fill gaps in charts.

use datafusion::sql::sqlparser::ast::{
    Expr, FunctionArg, FunctionArgExpr, FunctionArguments, Ident, SelectItem, TableAlias,
    TableAliasColumnDef,
};

pub use crate::functions::series::SERIES;
use crate::plan::expressions::{literal, written};

/// Converts the step of a series from text to an interval, as in `generate_series(a, b, '1 day')`.
fn read_step(arguments: &mut [FunctionArg]) {
    if let [_, _, FunctionArg::Unnamed(FunctionArgExpr::Expr(step))] = arguments
        && literal(step).is_some()
        && let Some(interval) = written("CAST($1 AS INTERVAL)", &[&*step])
    {
        *step = interval;
    }
}

/// In `SELECT`, a series must yield one row for each value, but DataFusion returns a list.
pub fn as_rows(item: &mut SelectItem) {
    fn spread(expr: &mut Expr) -> bool {
        match expr {
            Expr::Cast { expr, .. } | Expr::Nested(expr) => spread(expr),
            Expr::Function(function) if function.name.to_string().eq_ignore_ascii_case(SERIES) => {
                if let FunctionArguments::List(list) = &mut function.args {
                    read_step(&mut list.args);
                }
                let Some(rows) = written("unnest($1)", &[&Expr::Function(function.clone())]) else {
                    return false;
                };
                *expr = rows;
                true
            }
            _ => false,
        }
    }
    let is_unnamed = matches!(item, SelectItem::UnnamedExpr(_));
    let (SelectItem::UnnamedExpr(expr) | SelectItem::ExprWithAlias { expr, .. }) = item else {
        return;
    };
    if spread(expr) && is_unnamed {
        *item = SelectItem::ExprWithAlias { expr: expr.clone(), alias: Ident::new(SERIES) };
    }
}

/// Adapts `generate_series(…) as day` in a `FROM` clause, where the alias names the column as well
/// as the table.
pub fn as_table(arguments: &mut [FunctionArg], alias: Option<&mut TableAlias>) {
    read_step(arguments);
    if let Some(alias) = alias
        && alias.columns.is_empty()
    {
        alias.columns = vec![TableAliasColumnDef { name: alias.name.clone(), data_type: None }];
    }
}
