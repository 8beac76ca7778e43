//! Records what the scans of one query read, for its limits and its `EXPLAIN`. Also notes whether a
//! fragment failed, so that the engine can run the query again.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};

use datafusion::common::Result;
use datafusion::common::tree_node::{TreeNode, TreeNodeRecursion};
use datafusion::logical_expr::{Expr, LogicalPlan};

/// What a query reads from all its tables.
#[derive(Debug, Default)]
pub struct Scans {
    bytes: AtomicU64,
    read_at_ends: OnceLock<Vec<String>>,
    /// For each scan, its table and the number of files that the table has.
    pub found: Mutex<Vec<(String, usize)>>,
    /// The reasons why the metric engine could not replace a scan, by table.
    pub declined: Mutex<Vec<(String, String)>>,
    /// Whether another node did not deliver its fragment.
    pub has_failed_fragment: AtomicBool,
}

/// The table of which an expression over the rows of `plan` is the column `time`, row by row.
fn table_of_time<'p>(expr: &Expr, plan: &'p LogicalPlan) -> Option<&'p str> {
    let Expr::Column(column) = expr.clone().unalias() else { return None };
    let at = plan.schema().maybe_index_of_column(&column)?;
    match plan {
        LogicalPlan::TableScan(scan) => (column.name == "time").then(|| scan.table_name.table()),
        LogicalPlan::Filter(filter) => table_of_time(expr, &filter.input),
        LogicalPlan::Projection(chosen) => table_of_time(&chosen.expr[at], &chosen.input),
        LogicalPlan::SubqueryAlias(alias) => {
            table_of_time(&alias.input.schema().qualified_field(at).into(), &alias.input)
        }
        _ => None,
    }
}

/// The table of which a step needs only the first or last rows by time.
fn table_read_at_ends(step: &LogicalPlan) -> Option<&str> {
    match step {
        LogicalPlan::Sort(sort) if sort.fetch.is_some() => {
            table_of_time(&sort.expr.first()?.expr, &sort.input)
        }
        LogicalPlan::Aggregate(totals) if totals.group_expr.is_empty() => {
            let table = |total: &Expr| match total.clone().unalias() {
                Expr::AggregateFunction(of) if matches!(of.func.name(), "min" | "max") => {
                    table_of_time(of.params.args.first()?, &totals.input)
                }
                _ => None,
            };
            totals.aggr_expr.iter().map(table).reduce(Option::and)?
        }
        _ => None,
    }
}

impl Scans {
    /// Notes of which tables the query asks for the first or last rows by time.
    ///
    /// # Errors
    /// Those of walking the plan.
    pub fn note_plan(&self, plan: &LogicalPlan) -> Result<()> {
        let mut tables = Vec::new();
        plan.apply(|step| {
            tables.extend(table_read_at_ends(step).map(str::to_owned));
            Ok(TreeNodeRecursion::Continue)
        })?;
        self.read_at_ends.get_or_init(|| tables);
        Ok(())
    }

    /// Whether the oldest and newest files of a table may suffice.
    pub fn is_read_at_ends(&self, table: &str) -> bool {
        self.read_at_ends.get().is_some_and(|tables| tables.iter().any(|name| name == table))
    }

    /// Records that `bytes` more bytes will be read. Returns the new total.
    pub fn add(&self, bytes: u64) -> u64 {
        self.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes
    }

    /// Resets the number of bytes to read, before the query runs again.
    pub fn restart(&self) {
        self.bytes.store(0, Ordering::Relaxed);
    }
}
