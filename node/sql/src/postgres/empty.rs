//! Removes the parts of a query that read catalog tables which are always empty, such as those of
//! indexes and constraints. These parts then need no plan, so it does not matter that DataFusion
//! could not plan many of them.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    Expr, GroupByExpr, Ident, JoinOperator, ObjectName, Query, Select, SelectItem,
    SelectItemQualifiedWildcardKind, SetExpr, SetOperator, TableFactor, TableWithJoins, Value,
    Visit, Visitor,
};

use super::catalog::Relation;
use super::names::{self, NUMBERED, folded};

/// Set-returning functions that would return nothing here.
const KEYWORDS: &str = "pg_get_keywords";
const EMPTY_FUNCTIONS: [&str; 3] = [KEYWORDS, "_pg_expandarray", "aclexplode"];
const AGGREGATES: [&str; 10] = [
    "count",
    "string_agg",
    "array_agg",
    "min",
    "max",
    "sum",
    "avg",
    "bool_and",
    "bool_or",
    "json_agg",
];

fn value(value: Value) -> Expr {
    Expr::Value(value.into())
}

/// Finds a catalog table by name.
pub fn relation(name: &ObjectName) -> Option<Relation> {
    let parts: Vec<String> =
        name.0.iter().map(|part| part.as_ident().map(folded)).collect::<Option<_>>()?;
    let (name, before) = parts.split_last()?;
    Relation::find(before.last().map(String::as_str), name)
}

/// Whether a query was reduced to one without rows.
pub fn is_nothing(query: &Query) -> bool {
    fn of(body: &SetExpr) -> bool {
        match body {
            SetExpr::Select(select) => {
                select.from.is_empty()
                    && matches!(
                        &select.selection,
                        Some(Expr::Value(no)) if no.value == Value::Boolean(false)
                    )
            }
            SetExpr::Query(query) => is_nothing(query),
            SetExpr::SetOperation { op: SetOperator::Union, left, right, .. } => {
                of(left) && of(right)
            }
            _ => false,
        }
    }
    of(&query.body)
}

fn is_empty(factor: &TableFactor) -> bool {
    match factor {
        TableFactor::Table { name, args: None, .. } => {
            relation(name).is_some_and(|relation| relation.is_empty())
        }
        TableFactor::Table { name, .. } => name
            .0
            .last()
            .and_then(|part| part.as_ident())
            .is_some_and(|name| EMPTY_FUNCTIONS.contains(&folded(name).as_str())),
        TableFactor::Derived { subquery, .. } => is_nothing(subquery),
        TableFactor::NestedJoin { table_with_joins, .. } => has_no_rows(table_with_joins),
        _ => false,
    }
}

fn has_no_rows(from: &TableWithJoins) -> bool {
    let mut is_nothing = is_empty(&from.relation);
    for join in &from.joins {
        is_nothing = match &join.join_operator {
            JoinOperator::Join(_) | JoinOperator::Inner(_) | JoinOperator::CrossJoin(_) => {
                is_nothing || is_empty(&join.relation)
            }
            JoinOperator::Left(_) | JoinOperator::LeftOuter(_) => is_nothing,
            JoinOperator::Right(_) | JoinOperator::RightOuter(_) => is_empty(&join.relation),
            JoinOperator::FullOuter(_) => is_nothing && is_empty(&join.relation),
            _ => return false,
        };
    }
    is_nothing
}

/// Returns the columns of a catalog table or subquery in `FROM`.
fn columns(factor: &TableFactor) -> Vec<String> {
    match factor {
        TableFactor::Table { name, .. } => relation(name)
            .map(|relation| relation.columns().map(|(name, ..)| name.to_owned()).collect())
            .unwrap_or_default(),
        TableFactor::Derived { subquery, .. } => {
            let items = names::first(subquery).unwrap_or_default().iter();
            let named = items.filter_map(|item| match item {
                SelectItem::UnnamedExpr(expr) => names::name(expr),
                SelectItem::ExprWithAlias { alias, .. } => Some(folded(alias)),
                _ => None,
            });
            named.collect()
        }
        _ => Vec::new(),
    }
}

/// Returns the name by which a query refers to a table.
fn called(factor: &TableFactor) -> Option<String> {
    match factor {
        TableFactor::Table { alias: Some(alias), .. }
        | TableFactor::Derived { alias: Some(alias), .. } => Some(folded(&alias.name)),
        TableFactor::Table { name, .. } => {
            name.0.last().and_then(|part| part.as_ident()).map(folded)
        }
        _ => None,
    }
}

/// Returns the column names of an item in `SELECT`.
fn named(item: &SelectItem, tables: &[&TableFactor]) -> Vec<String> {
    match item {
        SelectItem::UnnamedExpr(expr) => {
            vec![names::name(expr).unwrap_or_else(|| "?column?".to_owned())]
        }
        SelectItem::ExprWithAlias { alias, .. } => vec![folded(alias)],
        SelectItem::QualifiedWildcard(SelectItemQualifiedWildcardKind::ObjectName(of), _) => {
            let of = of.0.last().and_then(|part| part.as_ident()).map(folded);
            tables
                .iter()
                .filter(|table| called(table) == of)
                .flat_map(|table| columns(table))
                .collect()
        }
        SelectItem::Wildcard(_) => tables.iter().flat_map(|table| columns(table)).collect(),
        _ => Vec::new(),
    }
}

/// Whether an item has an aggregate of its own; aggregates in subqueries do not count.
fn adds_up(item: &SelectItem) -> bool {
    struct Sums(usize);
    impl Visitor for Sums {
        type Break = ();

        fn pre_visit_query(&mut self, _: &Query) -> ControlFlow<()> {
            self.0 += 1;
            ControlFlow::Continue(())
        }

        fn post_visit_query(&mut self, _: &Query) -> ControlFlow<()> {
            self.0 -= 1;
            ControlFlow::Continue(())
        }

        fn pre_visit_expr(&mut self, expr: &Expr) -> ControlFlow<()> {
            match expr {
                Expr::Function(function) if self.0 == 0 && function.over.is_none() => {
                    let name = function
                        .name
                        .0
                        .last()
                        .and_then(|part| part.as_ident())
                        .map(folded)
                        .unwrap_or_default();
                    if AGGREGATES.contains(&name.as_str()) {
                        ControlFlow::Break(())
                    } else {
                        ControlFlow::Continue(())
                    }
                }
                _ => ControlFlow::Continue(()),
            }
        }
    }
    item.visit(&mut Sums(0)).is_break()
}

/// If a query can have no input rows, strips it down to its column names.
pub fn clear(select: &mut Select) {
    if select.from.is_empty() || !select.from.iter().any(has_no_rows) {
        return;
    }
    let is_grouped = !matches!(&select.group_by, GroupByExpr::Expressions(by, _) if by.is_empty());
    // Aggregates without GROUP BY return one row even without input.
    let is_one_row = !is_grouped && select.projection.iter().any(adds_up);
    let tables: Vec<&TableFactor> = select
        .from
        .iter()
        .flat_map(|from| {
            std::iter::once(&from.relation).chain(from.joins.iter().map(|join| &join.relation))
        })
        .collect();
    let mut projection = Vec::new();
    for item in &select.projection {
        let is_count = is_one_row && item.to_string().to_lowercase().starts_with("count(");
        let nothing = match () {
            () if is_count => Value::Number("0".to_owned(), false),
            // The JDBC driver fails on a null here.
            () if is_one_row
                && tables.iter().any(|table| called(table).as_deref() == Some(KEYWORDS)) =>
            {
                Value::SingleQuotedString(String::new())
            }
            () => Value::Null,
        };
        for (at, name) in named(item, &tables).into_iter().enumerate() {
            let name =
                if at > 0 || !projection.is_empty() { unique(name, &projection) } else { name };
            projection.push(SelectItem::ExprWithAlias {
                expr: value(nothing.clone()),
                alias: Ident::with_quote('"', name),
            });
        }
    }
    select.projection = projection;
    select.distinct = None;
    select.from = Vec::new();
    select.selection = (!is_one_row).then(|| value(Value::Boolean(false)));
    select.group_by = GroupByExpr::Expressions(Vec::new(), Vec::new());
    select.having = None;
}

fn unique(name: String, before: &[SelectItem]) -> String {
    let is_there = before
        .iter()
        .any(|item| matches!(item, SelectItem::ExprWithAlias { alias, .. } if alias.value == name));
    if is_there { format!("{name}{NUMBERED}{}", before.len()) } else { name }
}
