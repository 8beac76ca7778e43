//! Finds out whether a statement reads rollups of a time that their metric has not counted. Such a
//! time may have no rows at all, so this goes by the filters. In doubt, a time counts as read.

use std::collections::BTreeSet;
use std::sync::Arc;

use datafusion::arrow::array::{BooleanArray, StringViewArray};
use datafusion::catalog::Session;
use datafusion::common::Result;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::logical_expr::LogicalPlan;
use datafusion::logical_expr::expr_rewriter::unnormalize_cols;
use datafusion::physical_expr::conjunction_opt;
use tallymesh_protocol::sql::{SqlStatement, UncountedTime};

use crate::table::bounds::Bounds;
use crate::table::columns::{DEFINED, EVENTS, METRIC};
use crate::table::files::compile;

/// The uncounted times of a statement that its optimised plan may read.
pub fn read_by(
    plan: &LogicalPlan,
    asked: &SqlStatement,
    state: &dyn Session,
) -> Result<Vec<UncountedTime>> {
    let mut read = BTreeSet::new();
    let rollups = |name: &str| {
        asked.tables.iter().find(|table| table.name == name && name != EVENTS)?.windows
    };
    plan.apply_with_subqueries(|step| {
        if !asked.uncounted.is_empty()
            && let LogicalPlan::TableScan(scan) = step
            && let Some(windows) = rollups(scan.table_name.table())
        {
            let (schema, filters) = (scan.source.schema(), unnormalize_cols(scan.filters.clone()));
            let filters = filters.into_iter().filter_map(|one| compile(state, one, &schema).ok());
            let bounds = bounds(&asked.uncounted, windows.width_ms);
            read.extend(bounds.matching(
                &asked.uncounted,
                &schema,
                conjunction_opt(filters).as_ref(),
            ));
        }
        Ok(TreeNodeRecursion::Continue)
    })?;
    Ok(read.into_iter().cloned().collect())
}

/// For each time, the bounds of the windows of this width that it touches.
fn bounds(times: &[UncountedTime], width_ms: i64) -> Bounds {
    let start = |at_ms: i64| at_ms - at_ms.rem_euclid(width_ms);
    let metrics = StringViewArray::from_iter_values(times.iter().map(|time| &time.metric));
    Bounds::of_times(times.iter().map(|time| [start(time.from_ms), start(time.to_ms - 1)]))
        .with_constant(METRIC, Arc::new(metrics))
        .with_constant(DEFINED, Arc::new(BooleanArray::from(vec![true; times.len()])))
}
