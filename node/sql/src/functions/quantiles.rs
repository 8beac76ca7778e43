//! Computes several quantiles of the same values from one sketch. Queries for percentiles nearly
//! always ask for two or three, and sorting the values into bins is most of their work.
//!
//! ```text
//! quantile(value, 0.5), quantile(value, 0.99)   =>   q[1], q[2] of quantiles(value, 0.5, 0.99)
//! ```

use std::sync::Arc;

use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TransformedResult};
use datafusion::common::{Column, DFSchema, Result};
use datafusion::functions_nested::expr_fn::array_element;
use datafusion::logical_expr::expr::{AggregateFunction, AggregateFunctionParams};
use datafusion::logical_expr::{
    Aggregate, AggregateUDF, Expr, ExprSchemable, LogicalPlan, Projection, lit,
};
use datafusion::optimizer::AnalyzerRule;

use super::sketches::Quantile;

/// The analyser rule that makes several quantiles share one sketch.
#[derive(Debug)]
pub struct ShareSketches;

impl AnalyzerRule for ShareSketches {
    fn name(&self) -> &'static str {
        "share_sketches"
    }

    fn analyze(&self, plan: LogicalPlan, _: &ConfigOptions) -> Result<LogicalPlan> {
        let shared = plan.transform_up_with_subqueries(|node| match &node {
            LogicalPlan::Aggregate(aggregate) => {
                Ok(shared(aggregate)?.map_or(Transformed::no(node), Transformed::yes))
            }
            _ => Ok(Transformed::no(node)),
        });
        shared.data()
    }
}

/// If the expression is a `quantile` of plain numbers, returns its values and rank arguments.
/// Quantiles of window sketches are left to the metric engine.
fn as_quantile<'e>(expr: &'e Expr, schema: &DFSchema) -> Option<(&'e Expr, &'e Expr)> {
    let plain = if let Expr::Alias(alias) = expr { &*alias.expr } else { expr };
    let Expr::AggregateFunction(AggregateFunction { func, params }) = plain else { return None };
    let AggregateFunctionParams { args, distinct: false, filter: None, order_by, .. } = params
    else {
        return None;
    };
    let [values, rank] = &args[..] else { return None };
    let is_plain = func.name() == "quantile" && order_by.is_empty() && !values.is_volatile();
    (is_plain && values.get_type(schema).ok()?.is_numeric()).then_some((values, rank))
}

/// Rewrites an aggregate to use one sketch for all quantiles of the same values. `None` if it does
/// so already.
fn shared(aggregate: &Aggregate) -> Result<Option<LogicalPlan>> {
    let Aggregate { input, group_expr, aggr_expr, schema, .. } = aggregate;
    let quantiles = || aggr_expr.iter().map(|expr| as_quantile(expr, input.schema()));
    let ranks_of = |values: &Expr| -> Vec<Expr> {
        let same = quantiles().flatten().filter(|(other, _)| *other == values);
        same.map(|(_, rank)| rank.clone()).collect()
    };
    let mut outer: Vec<Expr> = schema.columns().into_iter().map(Expr::Column).collect();
    let (keys, mut inner) = (outer.len() - aggr_expr.len(), Vec::new());
    let mut sketched: Vec<&Expr> = Vec::new();
    for ((expr, quantile), column) in aggr_expr.iter().zip(quantiles()).zip(&mut outer[keys..]) {
        let ranks = quantile.map(|(values, _)| ranks_of(values)).unwrap_or_default();
        let Some((values, rank)) = quantile.filter(|_| ranks.len() > 1) else {
            inner.push(expr.clone());
            continue;
        };
        let place = ranks.iter().position(|other| other == rank).unwrap_or_default() as i64;
        let known = sketched.iter().position(|other| *other == values);
        let name = format!("tm_quantiles_{}", known.unwrap_or(sketched.len()));
        if known.is_none() {
            sketched.push(values);
            let args = std::iter::once(values.clone()).chain(ranks).collect();
            inner.push(AggregateUDF::from(Quantile::several()).call(args).alias(&name));
        }
        let element = array_element(Expr::Column(Column::new_unqualified(name)), lit(place + 1));
        let shown = column.schema_name().to_string();
        *column = element.alias(shown);
    }
    if sketched.is_empty() {
        return Ok(None);
    }
    let inner = Aggregate::try_new(input.clone(), group_expr.clone(), inner)?;
    let outer = Projection::try_new(outer, Arc::new(LogicalPlan::Aggregate(inner)))?;
    Ok(Some(LogicalPlan::Projection(outer)))
}
