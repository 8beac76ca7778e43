//! Names result columns without an alias as PostgreSQL does: `count` rather than DataFusion's
//! `count(*)`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use datafusion::sql::parser::Statement;
use datafusion::sql::sqlparser::ast::{
    Expr, Ident, Query, SelectItem, SetExpr, Statement as Inner, Value, visit_expressions_mut,
};
use datafusion::sql::sqlparser::dialect::PostgreSqlDialect;
use datafusion::sql::sqlparser::parser::Parser;

use crate::plan::expressions::written;

/// Separates a column name from a suffix that makes it unique. Clients only see the name.
pub const NUMBERED: char = '\u{1f}';

/// Returns the names that PostgreSQL would give to the result columns. `None` if the statement is
/// not a query, or selects `*`.
pub fn of(statement: &Statement) -> Option<Vec<String>> {
    let Statement::Statement(statement) = statement else { return None };
    let Inner::Query(query) = &**statement else { return None };
    first(query)?
        .iter()
        .map(|item| match item {
            SelectItem::UnnamedExpr(expr) => {
                Some(name(expr).unwrap_or_else(|| "?column?".to_owned()))
            }
            SelectItem::ExprWithAlias { alias, .. } => Some(folded(alias)),
            _ => None,
        })
        .collect()
}

/// Returns the `SELECT` list that names the columns of a query.
pub fn first(query: &Query) -> Option<&[SelectItem]> {
    let mut body = &query.body;
    loop {
        match &**body {
            SetExpr::Select(select) => return Some(&select.projection),
            SetExpr::Query(query) => body = &query.body,
            SetExpr::SetOperation { left, .. } => body = left,
            _ => return None,
        }
    }
}

/// Returns an identifier, converted to lower case unless it is quoted.
pub fn folded(name: &Ident) -> String {
    if name.quote_style.is_some() { name.value.clone() } else { name.value.to_lowercase() }
}

pub fn name(expr: &Expr) -> Option<String> {
    let of_type = |of: &dyn std::fmt::Display| {
        super::types::named(&of.to_string().to_lowercase()).map(|of| of.name.to_owned())
    };
    match expr {
        Expr::Identifier(name) => Some(folded(name)),
        Expr::CompoundIdentifier(names) => names.last().map(folded),
        Expr::Function(function) => {
            function.name.0.last().and_then(|part| part.as_ident()).map(folded)
        }
        Expr::Nested(inner) | Expr::Collate { expr: inner, .. } => name(inner),
        Expr::CompoundFieldAccess { root, .. } => name(root),
        Expr::Cast { expr, data_type, .. } => name(expr).or_else(|| of_type(data_type)),
        Expr::TypedString(typed) => of_type(&typed.data_type),
        Expr::Value(value) if matches!(value.value, Value::Boolean(_)) => Some("bool".to_owned()),
        Expr::Subquery(query) => match first(query)? {
            [SelectItem::ExprWithAlias { alias, .. }] => Some(folded(alias)),
            [SelectItem::UnnamedExpr(expr)] => name(expr),
            _ => None,
        },
        Expr::Case { .. } => Some("case".to_owned()),
        Expr::Array(_) => Some("array".to_owned()),
        Expr::Exists { .. } => Some("exists".to_owned()),
        Expr::Extract { .. } => Some("extract".to_owned()),
        Expr::AtTimeZone { .. } => Some("timezone".to_owned()),
        Expr::Substring { .. } => Some("substring".to_owned()),
        Expr::Trim { .. } => Some("btrim".to_owned()),
        Expr::Interval(_) => Some("interval".to_owned()),
        _ => None,
    }
}

/// Splits a qualified name such as `"a"."b"`.
pub fn parts(name: &str) -> Vec<String> {
    let parsed = Parser::new(&PostgreSqlDialect {})
        .try_with_sql(name)
        .and_then(|mut parser| parser.parse_object_name(false));
    parsed
        .map(|name| name.0.iter().filter_map(|part| part.as_ident().map(folded)).collect())
        .unwrap_or_default()
}

/// Gives duplicate columns unique names, which DataFusion requires.
pub fn make_unique(body: &mut SetExpr) {
    let select = match body {
        SetExpr::Select(select) => select,
        SetExpr::Query(query) => return make_unique(&mut query.body),
        SetExpr::SetOperation { left, .. } => return make_unique(left),
        _ => return,
    };
    let is_star = |item: &SelectItem| {
        matches!(item, SelectItem::Wildcard(_) | SelectItem::QualifiedWildcard(..))
    };
    let has_star = select.projection.iter().any(is_star);
    let mut planned_names = BTreeMap::new();
    for item in &select.projection {
        if let SelectItem::UnnamedExpr(expr) = item {
            *planned_names.entry(planned_name(expr)).or_insert(0) += 1;
        }
    }
    let mut seen = BTreeSet::new();
    for (at, item) in select.projection.iter_mut().enumerate() {
        let (expr, name) = match item {
            SelectItem::UnnamedExpr(expr) => (expr, None),
            SelectItem::ExprWithAlias { expr, alias } => (expr, Some(alias.value.clone())),
            _ => continue,
        };
        let is_column = matches!(expr, Expr::Identifier(_) | Expr::CompoundIdentifier(_));
        let is_new = seen.insert(name.clone().unwrap_or_else(|| expr.to_string()));
        let is_shared =
            || !is_column && planned_names.get(&planned_name(expr)).is_some_and(|count| *count > 1);
        if !is_new || (name.is_none() && (has_star || is_shared())) {
            let name = name.or_else(|| self::name(expr)).unwrap_or_else(|| "?column?".to_owned());
            let alias = Ident::with_quote('"', format!("{name}{NUMBERED}{at}"));
            *item = SelectItem::ExprWithAlias { expr: expr.clone(), alias };
        }
    }
}

/// Returns approximately the name that DataFusion gives an unnamed expression. Casts and table
/// names are not part of it, so `time` and `time::date` share a name.
fn planned_name(expr: &Expr) -> String {
    let mut expr = expr.clone();
    let _ = visit_expressions_mut(&mut expr, |expr| {
        let inner = match expr {
            Expr::Cast { expr, .. } | Expr::Nested(expr) => Some((**expr).clone()),
            Expr::TypedString(typed) => Some(Expr::Value(typed.value.clone())),
            Expr::AtTimeZone { timestamp, time_zone } => {
                written("timezone($1, $2)", &[time_zone, timestamp])
            }
            Expr::CompoundIdentifier(names) => names.last().cloned().map(Expr::Identifier),
            _ => None,
        };
        if let Some(inner) = inner {
            *expr = inner;
        }
        ControlFlow::<()>::Continue(())
    });
    expr.to_string().to_lowercase()
}
