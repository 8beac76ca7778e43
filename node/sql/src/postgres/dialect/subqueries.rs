//! Rewrites subqueries over the catalog that are used as values, such as `array(select …)`. They
//! become aggregates, which DataFusion can plan.

use datafusion::sql::sqlparser::ast::{Expr, GroupByExpr, Query, SelectItem, SetExpr, TableFactor};

use crate::plan::expressions::written;
use crate::postgres::empty;

/// Returns the single expression of a plain subquery over the catalog.
fn selected(query: &mut Query) -> Option<&mut Expr> {
    let is_plain = query.with.is_none() && query.limit_clause.is_none() && query.fetch.is_none();
    let SetExpr::Select(select) = &mut *query.body else { return None };
    let is_grouped = !matches!(&select.group_by, GroupByExpr::Expressions(by, _) if by.is_empty());
    if !is_plain
        || is_grouped
        || select.distinct.is_some()
        || !select.from.iter().any(|from| is_of_catalogue(&from.relation))
    {
        return None;
    }
    match &mut select.projection[..] {
        [SelectItem::UnnamedExpr(expr) | SelectItem::ExprWithAlias { expr, .. }] => Some(expr),
        _ => None,
    }
}

fn is_of_catalogue(factor: &TableFactor) -> bool {
    matches!(factor, TableFactor::Table { name, .. } if empty::relation(name).is_some())
}

/// Wraps a correlated scalar subquery in `max`: DataFusion only accepts aggregates there.
pub fn single(query: &Query) -> Option<Expr> {
    let mut query = query.clone();
    let expr = selected(&mut query)?;
    if ["max(", "min(", "count(", "array_agg(", "string_agg("]
        .iter()
        .any(|sum| expr.to_string().to_lowercase().starts_with(sum))
    {
        return None;
    }
    *expr = written("max($1)", &[&*expr])?;
    query.order_by = None;
    Some(Expr::Subquery(Box::new(query)))
}

/// Rewrites `array(select …)` as an aggregate.
pub fn gathered(query: &Query) -> Option<Expr> {
    let mut query = query.clone();
    let expr = selected(&mut query)?;
    *expr = written("array_agg($1)", &[&*expr])?;
    query.order_by = None;
    Some(Expr::Subquery(Box::new(query)))
}
