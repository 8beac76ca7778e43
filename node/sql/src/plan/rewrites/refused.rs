//! Refuses statements for which DataFusion would return a wrong number.

use std::ops::ControlFlow;

use datafusion::arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result, plan_err};
use datafusion::logical_expr::expr_rewriter::FunctionRewrite;
use datafusion::logical_expr::{Expr, ExprSchemable};
use datafusion::sql::parser::Statement;
use datafusion::sql::sqlparser::ast::{Query, SetExpr, SetOperator, SetQuantifier, Visit, Visitor};

use crate::types::{IDENTITIES, is_sketch};

/// Checks that a statement has no `except all` or `intersect all`, which DataFusion answers without
/// regard to how often a row occurs (apache/datafusion#12955).
///
/// # Errors
/// It has one.
pub fn check_set_operations(statement: &Statement) -> Result<()> {
    if let Statement::Statement(statement) = statement
        && statement.visit(&mut CountedRows).is_break()
    {
        return plan_err!(
            "`except all` and `intersect all` are not available: leave out `all`, or count the \
             rows on both sides and join them"
        );
    }
    Ok(())
}

struct CountedRows;

impl Visitor for CountedRows {
    type Break = ();

    fn pre_visit_query(&mut self, query: &Query) -> ControlFlow<()> {
        let mut sets = vec![&*query.body];
        while let Some(set) = sets.pop() {
            let SetExpr::SetOperation { op, set_quantifier, left, right } = set else { continue };
            if *op != SetOperator::Union && *set_quantifier == SetQuantifier::All {
                return ControlFlow::Break(());
            }
            sets.extend([&**left, &**right]);
        }
        ControlFlow::Continue(())
    }
}

/// Refuses `count(distinct users)` on rollups, which would count sets of users.
#[derive(Debug)]
pub struct DistinctSketches;

impl FunctionRewrite for DistinctSketches {
    fn name(&self) -> &'static str {
        "distinct_sketches"
    }

    fn rewrite(
        &self,
        expr: Expr,
        schema: &DFSchema,
        _: &ConfigOptions,
    ) -> Result<Transformed<Expr>> {
        let is_set = |of: &Expr| match of.get_type(schema) {
            Ok(DataType::Struct(fields)) => is_sketch(&fields, &IDENTITIES),
            _ => false,
        };
        if let Expr::AggregateFunction(call) = &expr
            && call.func.name() == "count"
            && call.params.distinct
            && call.params.args.iter().any(is_set)
        {
            return plan_err!(
                "people are counted over any rows with `users(users)` and `users(sessions)`"
            );
        }
        Ok(Transformed::no(expr))
    }
}
