//! Combines dates and times in the time zone of a PostgreSQL session. DataFusion would take a date
//! for midnight in UTC.

use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TransformedResult, TreeNode};
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::expr::{Case, Cast};
use datafusion::logical_expr::expr_rewriter::{FunctionRewrite, NamePreserver};
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{
    BinaryExpr, Expr, ExprSchemable, LogicalPlan, Operator, Projection, ScalarUDF, Union, cast,
};
use datafusion::optimizer::AnalyzerRule;

use super::sides::compared;
use crate::functions::wall_clock::WallClock;

/// Functions that return one of their arguments.
const CHOOSING: [&str; 6] = ["coalesce", "greatest", "least", "nullif", "nvl", "ifnull"];

/// The rules for a session in this time zone.
#[derive(Debug)]
pub struct InSessionZone(pub String);

/// Gives the session's zone to dates that meet a time, before DataFusion brings them to one type.
impl FunctionRewrite for InSessionZone {
    fn name(&self) -> &'static str {
        "in_session_zone"
    }

    fn rewrite(
        &self,
        mut expr: Expr,
        schema: &DFSchema,
        _: &ConfigOptions,
    ) -> Result<Transformed<Expr>> {
        let type_of = |of: &Expr| of.get_type(schema).unwrap_or(DataType::Null);
        let is_time = |of: &Expr| matches!(type_of(of), DataType::Timestamp(_, Some(_)));
        let is_date = |of: &Expr| type_of(of) == DataType::Date32;
        let beside_a_time = |sides: &mut Vec<&mut Expr>| {
            let has_time = sides.iter().any(|side| is_time(side));
            sides.retain(|side| has_time && is_date(side));
        };
        let mut locals: Vec<&mut Expr> = Vec::new();
        match &mut expr {
            Expr::BinaryExpr(BinaryExpr { left, op: Operator::Minus, right }) => {
                // The left side may be a long chain of numbers.
                if is_date(right) || is_time(right) {
                    locals = vec![left, right];
                    beside_a_time(&mut locals);
                }
            }
            Expr::ScalarFunction(call) => {
                if let ("date_bin", [_, time, origin]) = (call.name(), &call.args[..]) {
                    let is_local = is_time(time) && !is_time(origin);
                    locals.extend(call.args.last_mut().filter(|_| is_local));
                } else if CHOOSING.contains(&call.name()) {
                    locals.extend(&mut call.args);
                    beside_a_time(&mut locals);
                }
            }
            Expr::Case(Case { when_then_expr, else_expr, .. }) => {
                let results = when_then_expr.iter_mut().map(|(_, then)| then).chain(else_expr);
                locals.extend(results.map(|result| &mut **result));
                beside_a_time(&mut locals);
            }
            other => {
                locals = compared(other);
                beside_a_time(&mut locals);
            }
        }
        let is_changed = !locals.is_empty();
        for local in locals {
            *local = self.zoned(std::mem::take(local));
        }
        Ok(Transformed::new_transformed(expr, is_changed))
    }
}

impl InSessionZone {
    fn zoned(&self, local: Expr) -> Expr {
        cast(local, DataType::Timestamp(TimeUnit::Microsecond, Some(self.0.as_str().into())))
    }

    /// Gives the session's zone to the dates and local times that are in a union with times.
    ///
    /// # Errors
    /// The plan is invalid.
    pub fn in_unions(&self, plan: LogicalPlan) -> Result<LogicalPlan> {
        let in_node = |node: LogicalPlan| {
            let LogicalPlan::Union(Union { inputs, .. }) = &node else {
                return Ok(Transformed::no(node));
            };
            let type_of = |input: &LogicalPlan, at: usize| {
                input.schema().fields().get(at).map(|field| field.data_type().clone())
            };
            let needs_zone = |input: &LogicalPlan, at: usize| {
                matches!(type_of(input, at), Some(DataType::Date32 | DataType::Timestamp(_, None)))
                    && inputs.iter().any(|other| {
                        matches!(type_of(other, at), Some(DataType::Timestamp(_, Some(_))))
                    })
            };
            let changes = |input: &LogicalPlan| {
                (0..input.schema().fields().len()).any(|at| needs_zone(input, at))
            };
            if !inputs.iter().any(|input| changes(input)) {
                return Ok(Transformed::no(node));
            }
            let with_zones = |input: &Arc<LogicalPlan>| {
                let columns =
                    input.schema().columns().into_iter().enumerate().map(|(at, column)| {
                        let (relation, name) = (column.relation.clone(), column.name.clone());
                        match needs_zone(input, at) {
                            true => {
                                self.zoned(Expr::Column(column)).alias_qualified(relation, name)
                            }
                            false => Expr::Column(column),
                        }
                    });
                let projection = Projection::try_new(columns.collect(), input.clone())?;
                Ok(Arc::new(LogicalPlan::Projection(projection)))
            };
            let inputs = inputs.iter().map(with_zones).collect::<Result<_>>()?;
            Ok(Transformed::yes(LogicalPlan::Union(Union::try_new_with_loose_types(inputs)?)))
        };
        plan.transform_up_with_subqueries(in_node).data()
    }
}

/// Runs after types were brought together. Wherever a time has lost its zone for that, as in a
/// join with dates or beside a subquery of them, it gets the session's wall clock instead of UTC's.
impl AnalyzerRule for InSessionZone {
    fn name(&self) -> &'static str {
        "session_wall_clock"
    }

    fn analyze(&self, plan: LogicalPlan, _: &ConfigOptions) -> Result<LogicalPlan> {
        let wall_clock = Arc::new(ScalarUDF::from(WallClock::new(&self.0)));
        let in_node = |node: LogicalPlan| {
            let (schema, names) = (merge_schema(&node.inputs()), NamePreserver::new(&node));
            let in_cast = |mut expr: Expr| {
                if let Expr::Cast(Cast { expr: time, field }) = &mut expr
                    && matches!(field.data_type(), DataType::Timestamp(_, None))
                    && let Ok(DataType::Timestamp(_, Some(zone))) = time.get_type(&schema)
                    && *zone == *self.0
                {
                    **time = wall_clock.call(vec![std::mem::take(time)]);
                    return Ok(Transformed::yes(expr));
                }
                Ok(Transformed::no(expr))
            };
            node.map_expressions(|expr| {
                let name = names.save(&expr);
                Ok(expr.transform_up(in_cast)?.update_data(|expr| name.restore(expr)))
            })
        };
        plan.transform_up_with_subqueries(in_node).data()
    }
}
