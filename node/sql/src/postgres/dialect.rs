//! Rewrites PostgreSQL's types, operators and functions that DataFusion lacks, mainly those in
//! catalog queries.

mod casts;
mod functions;
mod operators;
mod parameters;
mod patterns;
mod series;
mod subqueries;

use std::ops::ControlFlow;

use datafusion::common::{DataFusionError, Result, plan_datafusion_err};
use datafusion::sql::parser::Statement;
use datafusion::sql::sqlparser::ast::{
    Expr, Ident, LimitClause, ObjectName, ObjectNamePart, Query, Select, TableFactor, Value,
    VisitMut, VisitorMut,
};
use tallymesh_protocol::sql::PgClient;

use super::catalog::{INFORMATION, SYSTEM};
use super::names::{self, folded};
use super::{PUBLIC, UTC, empty, values};
use crate::functions::wall_clock::WALL_CLOCK;
use crate::plan::expressions::{array, boolean, literal, null, number, text, written};
pub use parameters::{ImpliedTypes, placeholders};

/// Maximum number of `LIKE ANY` patterns in a statement. Each becomes an operator, but only after
/// [`crate::limits::budget`] has counted the operators in the text.
const PATTERNS_MAX: usize = 100;

/// Rewrites a statement from PostgreSQL's dialect to DataFusion's, and inlines the parameter values
/// if they are given.
///
/// # Errors
/// Fails if a parameter has no value.
pub fn adapt(
    mut statement: Statement,
    client: &PgClient,
    parameters: Option<&[Expr]>,
    said: &mut ImpliedTypes,
) -> Result<Statement> {
    if let Statement::Statement(inner) = &mut statement {
        let mut dialect = Dialect { client, parameters, said, patterns: 0 };
        if let ControlFlow::Break(error) = inner.visit(&mut dialect) {
            return Err(error);
        }
        if let datafusion::sql::sqlparser::ast::Statement::Query(query) = &mut **inner {
            names::make_unique(&mut query.body);
        }
    }
    Ok(statement)
}

fn without_system(name: &mut ObjectName) {
    let is_system = |part: &ObjectNamePart| {
        part.as_ident().is_some_and(|ident| [SYSTEM, INFORMATION].contains(&folded(ident).as_str()))
    };
    if name.0.len() == 2 && is_system(&name.0[0]) {
        name.0.remove(0);
    }
}

struct Dialect<'a> {
    client: &'a PgClient,
    /// Values of parameters, or `None` to keep placeholders.
    parameters: Option<&'a [Expr]>,
    said: &'a mut ImpliedTypes,
    /// Number of `LIKE ANY` patterns seen so far.
    patterns: usize,
}

impl Dialect<'_> {
    /// Returns the replacement of an expression, if it needs one.
    fn replaced(&self, expr: &Expr) -> Result<Option<Expr>> {
        Ok(match expr {
            Expr::Value(value) => match (&value.value, self.parameters) {
                (Value::Placeholder(name), Some(parameters)) => {
                    let at: usize = name.trim_start_matches('$').parse().unwrap_or_default();
                    let found = at.checked_sub(1).and_then(|at| parameters.get(at));
                    Some(found.cloned().ok_or_else(|| {
                        plan_datafusion_err!("there is no value for the parameter {name}")
                    })?)
                }
                _ => None,
            },
            Expr::Identifier(name) if name.quote_style.is_none() => {
                match name.value.to_lowercase().as_str() {
                    "current_catalog" => Some(text(&self.client.database)),
                    "current_schema" => Some(text(PUBLIC)),
                    "current_role" => Some(text(&self.client.user)),
                    _ => None,
                }
            }
            Expr::Collate { expr, .. } => Some((**expr).clone()),
            // DataFusion accepts only a plain literal as the time zone.
            Expr::AtTimeZone { timestamp, time_zone } => literal(time_zone).map(|zone| {
                Expr::AtTimeZone { timestamp: timestamp.clone(), time_zone: Box::new(text(zone)) }
            }),
            // Drivers send a list of texts without its type: `event = any('{a,b}')`.
            Expr::AnyOp { right, .. } | Expr::AllOp { right, .. } => literal(right)
                .and_then(|list| values::list(list).ok())
                .map(|list| with_list(expr.clone(), list)),
            Expr::Function(function) => functions::replacement(function, self.client),
            Expr::Cast { expr, data_type, .. }
                if self.client.time_zone != UTC && casts::is_to_wall_clock(expr, data_type) =>
            {
                written(&format!("CAST({WALL_CLOCK}($1) AS {data_type})"), &[expr])
            }
            Expr::Cast { expr, data_type, .. } => casts::replacement(expr, data_type),
            Expr::TypedString(typed) => match &typed.value.value {
                Value::SingleQuotedString(given) => casts::of_time(given, &typed.data_type),
                _ => None,
            },
            // With a text in place of a position, it is a regular expression.
            Expr::Substring {
                expr, substring_from: Some(pattern), substring_for: None, ..
            } if literal(pattern).is_some_and(|text| text.trim().parse::<i64>().is_err()) => {
                written("(regexp_match($1, $2))[1]", &[expr, pattern])
            }
            Expr::BinaryOp { left, op, right } => operators::replacement(left, op, right),
            Expr::Like { negated, any, expr, pattern, escape_char: Some(escape) } => {
                match (literal(pattern), literal(escape)) {
                    (Some(pattern), Some(escape)) => Some(Expr::Like {
                        negated: *negated,
                        any: *any,
                        expr: expr.clone(),
                        pattern: Box::new(text(&patterns::escaped(pattern, escape))),
                        escape_char: None,
                    }),
                    _ => None,
                }
            }
            Expr::Exists { subquery, negated } if empty::is_nothing(subquery) => {
                Some(boolean(*negated))
            }
            Expr::InSubquery { subquery, negated, .. } if empty::is_nothing(subquery) => {
                Some(boolean(*negated))
            }
            Expr::Subquery(query) if empty::is_nothing(query) => Some(null()),
            Expr::Subquery(query) => subqueries::single(query),
            _ => None,
        })
    }
}

impl VisitorMut for Dialect<'_> {
    type Break = DataFusionError;

    fn pre_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<DataFusionError> {
        if self.client.is_described {
            parameters::stand_in_for_names(expr);
        }
        // Grafana uses such a subquery to check whether a schema is in the search path.
        if let Expr::InSubquery { expr: of, subquery, negated } = expr
            && subquery.to_string().contains("'search_path'")
        {
            *expr = Expr::InList { expr: of.clone(), list: vec![text(PUBLIC)], negated: *negated };
        }
        ControlFlow::Continue(())
    }

    fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<DataFusionError> {
        if self.parameters.is_none() {
            self.said.learn(expr);
        }
        if let Some(patterns) = patterns::any_of(expr) {
            self.patterns += patterns.len();
            if self.patterns > PATTERNS_MAX {
                return ControlFlow::Break(plan_datafusion_err!(
                    "the statement has more than {PATTERNS_MAX} patterns in LIKE ANY"
                ));
            }
            *expr = patterns::spelled_out(expr, &patterns);
        }
        casts::drop_offsets(expr);
        match self.replaced(expr) {
            Ok(Some(other)) => *expr = other,
            Ok(None) => {
                if let Expr::Function(function) = expr {
                    without_system(&mut function.name);
                }
            }
            Err(error) => return ControlFlow::Break(error),
        }
        ControlFlow::Continue(())
    }

    fn post_visit_table_factor(
        &mut self,
        factor: &mut TableFactor,
    ) -> ControlFlow<DataFusionError> {
        if let TableFactor::Table { name, args, alias, .. } = factor {
            if let Some(args) = args {
                without_system(name);
                if name.to_string().eq_ignore_ascii_case(series::SERIES) {
                    series::as_table(&mut args.args, alias.as_mut());
                }
            } else if name.0.len() == 1 && empty::relation(name).is_some() {
                name.0.insert(0, ObjectNamePart::Identifier(Ident::new(SYSTEM)));
            }
        }
        ControlFlow::Continue(())
    }

    fn post_visit_select(&mut self, select: &mut Select) -> ControlFlow<DataFusionError> {
        empty::clear(select);
        select.projection.iter_mut().for_each(series::as_rows);
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, query: &mut Query) -> ControlFlow<DataFusionError> {
        if empty::is_nothing(query) {
            (query.order_by, query.limit_clause, query.fetch) = (None, None, None);
        }
        // SQLAlchemy and Hibernate write `LIMIT` as the standard does.
        if let Some(fetch) = query.fetch.take_if(|fetch| !fetch.with_ties && !fetch.percent) {
            let count = Some(fetch.quantity.unwrap_or_else(|| number(1)));
            match &mut query.limit_clause {
                Some(LimitClause::LimitOffset { limit, .. }) => *limit = count,
                clause => {
                    let limit_by = Vec::new();
                    *clause =
                        Some(LimitClause::LimitOffset { limit: count, offset: None, limit_by });
                }
            }
        }
        // Some drivers send all numbers as texts without a type.
        if let Some(LimitClause::LimitOffset { limit, offset, .. }) = &mut query.limit_clause {
            for count in limit.iter_mut().chain(offset.iter_mut().map(|offset| &mut offset.value)) {
                if let Some(whole) =
                    literal(count).and_then(|count| count.trim().parse::<i64>().ok())
                {
                    *count = number(whole);
                }
            }
        }
        ControlFlow::Continue(())
    }
}

/// Puts a list on the right of `any` or `all`.
fn with_list(mut expr: Expr, list: Vec<Option<String>>) -> Expr {
    if let Expr::AnyOp { right, .. } | Expr::AllOp { right, .. } = &mut expr {
        **right = array(
            list.into_iter().map(|value| value.map_or_else(null, |value| text(&value))).collect(),
        );
    }
    expr
}
