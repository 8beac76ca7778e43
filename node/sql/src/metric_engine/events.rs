//! Answers aggregates over the table `events` from windows, without reading the events. Windows
//! store how many events there were, and the sum, minimum and maximum of their values.
//!
//! An aggregate over `events` is replaced by one over [`Tallies`]. This is the same table with
//! additional columns: how many events a row stands for, and the sums of their values. Its rows
//! come from windows if these contain exactly the right events; otherwise from files, with one row
//! per event.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Schema, SchemaRef};
use datafusion::catalog::{Session, TableProvider};
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Column, DFSchema, Result, internal_err, project_schema};
use datafusion::config::ConfigOptions;
use datafusion::datasource::{TableType, provider_as_source};
use datafusion::functions_aggregate::min_max::{max_udaf, min_udaf};
use datafusion::functions_aggregate::sum::sum_udaf;
use datafusion::logical_expr::expr::{AggregateFunction, AggregateFunctionParams};
use datafusion::logical_expr::{
    Aggregate, AggregateUDF, Expr, Filter, LogicalPlan, LogicalPlanBuilder, Projection,
    SubqueryAlias, TableProviderFilterPushDown, cast, col, lit, when,
};
use datafusion::optimizer::AnalyzerRule;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::projection::ProjectionExec;

use super::need::{ExprAnalysis, Need, resolved};
use super::{Windows, is_read_once, name_of, rows, table_of};
use crate::plan::settings::Settings;
use crate::table::columns::EVENTS;
use crate::table::files::Files;

/// The additional columns: the number of events, the number of those with a value, and the sum,
/// minimum and maximum of the values.
const TALLIED: [(&str, DataType); 5] = [
    ("tm_events", DataType::Int64),
    ("tm_values", DataType::Int64),
    ("tm_sum", DataType::Float64),
    ("tm_min", DataType::Float64),
    ("tm_max", DataType::Float64),
];
const VALUE: &str = "value";

/// The analyser rule that replaces aggregates over `events` with aggregates over tallies.
#[derive(Debug)]
pub struct Tally;

impl AnalyzerRule for Tally {
    fn name(&self) -> &'static str {
        "tally"
    }

    fn analyze(&self, plan: LogicalPlan, options: &ConfigOptions) -> Result<LogicalPlan> {
        if !Settings::of(options).metric_engine || !is_read_once(&plan, EVENTS)? {
            return Ok(plan);
        }
        let made = plan.transform_up_with_subqueries(|node| match &node {
            LogicalPlan::Aggregate(aggregate) => match tallied(aggregate) {
                Some(Ok(made)) => Ok(Transformed::yes(made)),
                // If the rewrite fails for any reason, the query can still be answered from files.
                Some(Err(_)) | None => Ok(Transformed::no(node)),
            },
            _ => Ok(Transformed::no(node)),
        })?;
        Ok(made.data)
    }
}

/// Rewrites an aggregate to run over tallies. `None` if it needs individual events.
fn tallied(aggregate: &Aggregate) -> Option<Result<LogicalPlan>> {
    let mut scan = &*aggregate.input;
    while !matches!(scan, LogicalPlan::TableScan(_)) {
        let [input] = scan.inputs()[..] else { return None };
        scan = input;
    }
    let table = table_of(scan).filter(|table| name_of(&**table) == EVENTS)?;
    let files = table.downcast_ref::<Files>().filter(|files| files.windows.is_some())?;
    let columns = files.columns.clone();
    let mut analysis = ExprAnalysis::of_events(&columns);
    let made = analysis.trace(&aggregate.input)?;
    for group in &aggregate.group_expr {
        if matches!(group, Expr::GroupingSet(_)) {
            return None;
        }
        analysis.look(&resolved(group, aggregate.input.schema(), &made)?)?;
    }
    let sum = |expr| Sum::of(expr, aggregate.input.schema(), &made, &mut analysis);
    let sums: Vec<Sum> = aggregate.aggr_expr.iter().map(sum).collect::<Option<_>>()?;
    let tallies = Arc::new(Tallies::new(table.clone(), analysis.need));
    Some(rebuilt(aggregate, &tallies, &sums))
}

/// The filter of an aggregate.
type Filtered = Option<Box<Expr>>;

/// An aggregate of the query, classified by how it is derived from tallies.
enum Sum {
    Events(Filtered),
    Values(Filtered),
    Total(Filtered),
    Mean(Filtered),
    Least(Filtered),
    Most(Filtered),
    /// An aggregate that depends only on key columns, and is left unchanged.
    Same(Expr),
}

impl Sum {
    fn of(
        expr: &Expr,
        schema: &DFSchema,
        made: &[Expr],
        analysis: &mut ExprAnalysis<'_>,
    ) -> Option<Self> {
        let plain = if let Expr::Alias(alias) = expr { &*alias.expr } else { expr };
        let Expr::AggregateFunction(AggregateFunction { func, params }) = plain else {
            return None;
        };
        let AggregateFunctionParams { args, distinct, filter, order_by, null_treatment } = params;
        let [of] = &args[..] else { return None };
        if !order_by.is_empty() || null_treatment.is_some() {
            return None;
        }
        if let Some(filter) = filter {
            analysis.look(&resolved(filter, schema, made)?)?;
        }
        let of = resolved(of, schema, made)?;
        let is_value = matches!(&of, Expr::Column(column) if column.name == VALUE);
        let filter = || filter.clone();
        let sum = match func.name() {
            "count" if !distinct && matches!(&of, Expr::Literal(value, _) if !value.is_null()) => {
                return Some(Self::Events(filter()));
            }
            "count" if !distinct && is_value => Self::Values(filter()),
            "sum" if !distinct && is_value => Self::Total(filter()),
            "avg" if !distinct && is_value => Self::Mean(filter()),
            "min" if is_value => Self::Least(filter()),
            "max" if is_value => Self::Most(filter()),
            "min" | "max" => return analysis.look(&of).map(|()| Self::Same(plain.clone())),
            "count" if *distinct => return analysis.look(&of).map(|()| Self::Same(plain.clone())),
            _ => return None,
        };
        analysis.need.sums.insert(VALUE.to_owned());
        Some(sum)
    }
}

/// Rebuilds a plan so that it scans `table` instead of the original table.
fn over(plan: &LogicalPlan, table: &Arc<Tallies>) -> Result<LogicalPlan> {
    match plan {
        LogicalPlan::TableScan(scan) => LogicalPlanBuilder::scan(
            scan.table_name.clone(),
            provider_as_source(table.clone()),
            None,
        )?
        .build(),
        LogicalPlan::Filter(filter) => Ok(LogicalPlan::Filter(Filter::try_new(
            filter.predicate.clone(),
            Arc::new(over(&filter.input, table)?),
        )?)),
        LogicalPlan::SubqueryAlias(alias) => Ok(LogicalPlan::SubqueryAlias(
            SubqueryAlias::try_new(Arc::new(over(&alias.input, table)?), alias.alias.clone())?,
        )),
        other => internal_err!("nobody counts events under {}", other.display()),
    }
}

/// The inner aggregate, while it is being built.
struct Inner {
    input: Arc<LogicalPlan>,
    sums: Vec<Expr>,
}

impl Inner {
    fn push(&mut self, sum: Expr) -> Expr {
        let name = format!("tm_{}", self.sums.len());
        self.sums.push(sum.alias(name.clone()));
        col(name)
    }

    fn add(
        &mut self,
        function: Arc<AggregateUDF>,
        column: &str,
        filter: &Filtered,
    ) -> Result<Expr> {
        let column = Expr::Column(Column::from(
            self.input.schema().qualified_field_with_unqualified_name(column)?,
        ));
        let sum = AggregateFunction::new_udf(
            function,
            vec![column],
            false,
            filter.clone(),
            Vec::new(),
            None,
        );
        Ok(self.push(Expr::AggregateFunction(sum)))
    }
}

fn rebuilt(aggregate: &Aggregate, table: &Arc<Tallies>, sums: &[Sum]) -> Result<LogicalPlan> {
    let mut inner = Inner { input: Arc::new(over(&aggregate.input, table)?), sums: Vec::new() };
    // The sum over no rows is null, but their number is 0.
    let number = |of: Expr| when(of.clone().is_not_null(), of).otherwise(lit(0i64));
    let groups = aggregate.group_expr.len();
    let mut outer = Vec::with_capacity(sums.len());
    for (sum, field) in sums.iter().zip(aggregate.schema.fields().iter().skip(groups)) {
        let made = match sum {
            Sum::Events(filter) => number(inner.add(sum_udaf(), "tm_events", filter)?)?,
            Sum::Values(filter) => number(inner.add(sum_udaf(), "tm_values", filter)?)?,
            Sum::Total(filter) => inner.add(sum_udaf(), "tm_sum", filter)?,
            Sum::Mean(filter) => {
                let values = cast(inner.add(sum_udaf(), "tm_values", filter)?, DataType::Float64);
                inner.add(sum_udaf(), "tm_sum", filter)? / values
            }
            Sum::Least(filter) => inner.add(min_udaf(), "tm_min", filter)?,
            Sum::Most(filter) => inner.add(max_udaf(), "tm_max", filter)?,
            Sum::Same(expr) => inner.push(expr.clone()),
        };
        outer.push(made.alias(field.name()));
    }
    let made = Aggregate::try_new(inner.input, aggregate.group_expr.clone(), inner.sums)?;
    let keys: Vec<Expr> =
        made.schema.iter().take(groups).map(|field| Expr::Column(Column::from(field))).collect();
    let made = Arc::new(LogicalPlan::Aggregate(made));
    Ok(LogicalPlan::Projection(Projection::try_new(keys.into_iter().chain(outer).collect(), made)?))
}

/// The table of events with the additional columns.
struct Tallies {
    files: Arc<dyn TableProvider>,
    need: Need,
    schema: SchemaRef,
}

impl fmt::Debug for Tallies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Tallies({:?})", self.files)
    }
}

impl Tallies {
    fn new(files: Arc<dyn TableProvider>, need: Need) -> Self {
        let tallied = TALLIED.map(|(name, data_type)| Arc::new(Field::new(name, data_type, true)));
        let fields: Vec<FieldRef> =
            files.schema().fields().iter().cloned().chain(tallied).collect();
        Self { files, need, schema: Arc::new(Schema::new(fields)) }
    }

    /// Reads files, with one row per event.
    async fn one_by_one(
        &self,
        state: &dyn Session,
        wanted: &[usize],
        filters: &[Expr],
        limit: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let own = self.files.schema();
        let mut read: Vec<usize> =
            wanted.iter().copied().filter(|at| *at < own.fields().len()).collect();
        let value = own.index_of(VALUE)?;
        let has_values = wanted.iter().any(|at| *at > own.fields().len());
        if has_values && !read.contains(&value) {
            read.push(value);
        }
        let input = self.files.scan(state, Some(&read), filters, limit).await?;
        let schema = DFSchema::try_from(input.schema())?;
        let value = || Expr::Column(Column::new_unqualified(VALUE));
        let mut columns = Vec::with_capacity(wanted.len());
        for at in wanted {
            let name = self.schema.field(*at).name();
            let made = match name.as_str() {
                "tm_events" => lit(1i64),
                "tm_values" => when(value().is_null(), lit(0i64)).otherwise(lit(1i64))?,
                "tm_sum" | "tm_min" | "tm_max" => value(),
                own => Expr::Column(Column::new_unqualified(own)),
            };
            columns.push((state.create_physical_expr(made, &schema)?, name.clone()));
        }
        Ok(Arc::new(ProjectionExec::try_new(columns, input)?))
    }
}

#[async_trait]
impl TableProvider for Tallies {
    fn schema(&self) -> SchemaRef {
        self.schema.clone()
    }

    fn table_type(&self) -> TableType {
        TableType::Base
    }

    fn supports_filters_pushdown(
        &self,
        filters: &[&Expr],
    ) -> Result<Vec<TableProviderFilterPushDown>> {
        self.files.supports_filters_pushdown(filters)
    }

    async fn scan(
        &self,
        state: &dyn Session,
        projection: Option<&[usize]>,
        filters: &[Expr],
        limit: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let wanted =
            projection.map_or_else(|| (0..self.schema.fields().len()).collect(), <[usize]>::to_vec);
        if let Some(files) = self.files.downcast_ref::<Files>() {
            let schema = project_schema(&self.schema, Some(&wanted))?;
            if let Ok(Some((rows, said))) = rows::ask(files, &self.need, schema, state).await {
                return Ok(Windows::plan(rows, said));
            }
        }
        self.one_by_one(state, &wanted, filters, limit).await
    }
}
