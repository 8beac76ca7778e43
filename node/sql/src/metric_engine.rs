//! Lets the shards compute aggregates over rollups or events, instead of scanning files. The shards
//! add up their windows as for a metric query (hence "metric engine"), and the plan reads the few
//! resulting rows. `need` works out the grouping; `rows` returns the sums; `events` does the same
//! for the table of events.
//!
//! ```text
//! Aggregate <- Filter <- rollups_1h    before: scans the files
//! Aggregate <- Filter <- Counted       after: reads the sums from the shards
//! ```
//!
//! The rest of the plan stays the same. So names, types, nulls and empty groups are the same as
//! with files. Queries that are not recognised, or that the shards cannot answer, read files.

mod events;
mod need;
mod rows;
mod times;

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::arrow::record_batch::RecordBatch;
use datafusion::catalog::{Session, TableProvider};
use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::common::{Result, project_schema};
use datafusion::datasource::{TableType, provider_as_source, source_as_provider};
use datafusion::execution::TaskContext;
use datafusion::execution::context::QueryPlanner;
use datafusion::logical_expr::{Expr, LogicalPlan, TableProviderFilterPushDown};
use datafusion::physical_plan::memory::MemoryStream;
use datafusion::physical_plan::{ExecutionPlan, SendableRecordBatchStream};

use crate::plan::leaf::{Source, leaf};
use crate::plan::settings::Settings;
use crate::table::files::Files;
pub use events::Tally;
use need::Need;

/// Plans like the inner planner, but first looks for parts that the metric engine can answer.
#[derive(Debug)]
pub struct Planner(pub Arc<dyn QueryPlanner + Send + Sync>);

#[async_trait]
impl QueryPlanner for Planner {
    async fn create_physical_plan(
        &self,
        plan: &LogicalPlan,
        session: &dyn Session,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        if !Settings::of(session.config_options()).metric_engine {
            return self.0.create_physical_plan(plan, session).await;
        }
        // If the rewrite fails for any reason, the query can still be answered from files.
        match counted(plan) {
            Ok(made) if made.transformed => {
                match self.0.create_physical_plan(&made.data, session).await {
                    Ok(made) => Ok(made),
                    Err(_) => self.0.create_physical_plan(plan, session).await,
                }
            }
            _ => self.0.create_physical_plan(plan, session).await,
        }
    }
}

/// Returns the table that a scan reads, if that table consists of files.
fn table_of(plan: &LogicalPlan) -> Option<Arc<dyn TableProvider>> {
    let LogicalPlan::TableScan(scan) = plan else { return None };
    source_as_provider(&scan.source).ok().filter(|table| table.is::<Files>())
}

fn name_of(table: &dyn TableProvider) -> String {
    table.downcast_ref::<Files>().map(|files| files.name.clone()).unwrap_or_default()
}

/// Whether a plan reads a table only once. Several reads must all see the same snapshot, which only
/// files guarantee.
fn is_read_once(plan: &LogicalPlan, name: &str) -> Result<bool> {
    let mut scans = 0;
    plan.apply_with_subqueries(|node| {
        scans += usize::from(table_of(node).is_some_and(|table| name_of(&*table) == name));
        Ok(TreeNodeRecursion::Continue)
    })?;
    Ok(scans == 1)
}

/// Rewrites a plan so that tables that are only aggregated are read through the metric engine.
fn counted(plan: &LogicalPlan) -> Result<Transformed<LogicalPlan>> {
    plan.clone().transform_down_with_subqueries(|node| {
        let LogicalPlan::Aggregate(aggregate) = &node else { return Ok(Transformed::no(node)) };
        let Some((table, need)) = Need::of(aggregate) else { return Ok(Transformed::no(node)) };
        if !is_read_once(plan, &name_of(&*table))? {
            return Ok(Transformed::no(node));
        }
        let source = provider_as_source(Arc::new(Counted { files: table, need }));
        let input = LogicalPlan::clone(&aggregate.input).transform_down(|node| match node {
            LogicalPlan::TableScan(mut scan) => {
                scan.source = source.clone();
                Ok(Transformed::yes(LogicalPlan::TableScan(scan)))
            }
            other => Ok(Transformed::no(other)),
        })?;
        let mut aggregate = aggregate.clone();
        aggregate.input = Arc::new(input.data);
        Ok(Transformed::new(LogicalPlan::Aggregate(aggregate), true, TreeNodeRecursion::Jump))
    })
}

/// A table that a query only aggregates, so that the shards can compute the sums.
struct Counted {
    files: Arc<dyn TableProvider>,
    need: Need,
}

impl fmt::Debug for Counted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Counted({:?})", self.files)
    }
}

#[async_trait]
impl TableProvider for Counted {
    fn schema(&self) -> SchemaRef {
        self.files.schema()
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

    /// Falls back to files if the shards cannot answer this, or have too many rows.
    async fn scan(
        &self,
        state: &dyn Session,
        projection: Option<&[usize]>,
        filters: &[Expr],
        limit: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let schema =
            project_schema(&self.files.schema(), projection.map(<[usize]>::to_vec).as_ref())?;
        let files = self.files.downcast_ref::<Files>();
        let rows = match files {
            Some(files) => rows::ask(files, &self.need, schema, state).await.unwrap_or_default(),
            None => None,
        };
        match rows {
            Some((rows, said)) => Ok(Windows::plan(rows, said)),
            None => self.files.scan(state, projection, filters, limit).await,
        }
    }
}

/// Summed windows, as input of a plan.
#[derive(Debug)]
struct Windows {
    rows: RecordBatch,
    /// Description for `EXPLAIN`.
    said: String,
}

impl Windows {
    fn plan(rows: RecordBatch, said: String) -> Arc<dyn ExecutionPlan> {
        let schema = rows.schema();
        leaf(Self { rows, said }, schema)
    }
}

impl fmt::Display for Windows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.said)
    }
}

impl Source for Windows {
    fn rows(
        &self,
        schema: SchemaRef,
        _: usize,
        _: Arc<TaskContext>,
    ) -> Result<SendableRecordBatchStream> {
        Ok(Box::pin(MemoryStream::try_new(vec![self.rows.clone()], schema, None)?))
    }
}
