//! Finds out whether a statement reads rollups of a time that their metric has not counted, or a
//! time whose events were lost with nodes. Such a time may have no rows at all, so this goes by the
//! filters. In doubt, a time counts as read.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::array::{BooleanArray, StringViewArray};
use datafusion::catalog::Session;
use datafusion::common::Result;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::logical_expr::LogicalPlan;
use datafusion::logical_expr::expr_rewriter::unnormalize_cols;
use datafusion::physical_expr::conjunction_opt;
use tallymesh_protocol::sql::{NoteIncomplete, SqlStatement, UncountedTime};

use crate::table::bounds::Bounds;
use crate::table::columns::{DEFINED, EVENTS, METRIC};
use crate::table::files::compile;
use crate::table::period;

/// The uncounted and lost times that the optimised plan of a statement may read, and the periods
/// that it asks for, if there are any.
pub fn read_by(
    plan: &LogicalPlan,
    asked: &SqlStatement,
    state: &dyn Session,
) -> Result<Option<NoteIncomplete>> {
    let lost_nothing = [None, Some(0)].into_iter().all(|of| lost_in(asked, of).is_empty());
    let lacks_nothing = asked.uncounted.is_empty() && lost_nothing;
    let has_receipt =
        asked.fragment.is_none() && asked.client.as_ref().is_none_or(|client| !client.is_described);
    let mut periods = Vec::new();
    let (mut uncounted, mut lost) = (BTreeSet::new(), BTreeSet::new());
    let width_of = |name: &str| {
        let table = asked.tables.iter().find(|table| table.name == name)?;
        if name == EVENTS { Some(1) } else { Some(table.windows?.width_ms) }
    };
    plan.apply_with_subqueries(|step| {
        if let LogicalPlan::TableScan(scan) = step
            && let Some(width_ms) = width_of(scan.table_name.table())
        {
            let bounded = period::times(&scan.filters).filter(|_| has_receipt);
            if lacks_nothing && bounded.is_none() {
                return Ok(TreeNodeRecursion::Continue);
            }
            let (schema, filters) = (scan.source.schema(), unnormalize_cols(scan.filters.clone()));
            let filters = filters.into_iter().filter_map(|one| compile(state, one, &schema).ok());
            let filter = conjunction_opt(filters);
            if let Some(times) = bounded {
                let (table, exceptions) = (scan.table_name.table(), &asked.retention_exceptions);
                periods.push(period::of(table, times, &schema, filter.as_ref(), exceptions));
            }
            if lacks_nothing {
                return Ok(TreeNodeRecursion::Continue);
            }
            let has_windows = scan.table_name.table() != EVENTS;
            let times = lost_in(asked, has_windows.then_some(width_ms));
            let of_lost = windows_in(times.iter().cloned(), width_ms);
            let ends = times.iter().map(|time| (time.start, time.end));
            lost.extend(of_lost.matching(ends, &schema, filter.as_ref()));
            if has_windows {
                let bounds = bounds(&asked.uncounted, width_ms);
                uncounted.extend(bounds.matching(&asked.uncounted, &schema, filter.as_ref()));
            }
        }
        Ok(TreeNodeRecursion::Continue)
    })?;
    periods.dedup();
    Ok((!uncounted.is_empty() || !lost.is_empty() || !periods.is_empty()).then(|| NoteIncomplete {
        number: asked.number,
        uncounted: uncounted.into_iter().cloned().collect(),
        lost: lost.into_iter().map(|(from_ms, to_ms)| from_ms..to_ms).collect(),
        periods,
    }))
}

/// The lost times that concern raw events, or windows of a width. Wider windows count too, because
/// the metric engine may read them instead.
fn lost_in(asked: &SqlStatement, width_ms: Option<i64>) -> Vec<Range<i64>> {
    let windows = asked.lost_windows.iter();
    let read = windows.filter(|(grain, _)| width_ms.is_some_and(|width_ms| grain.ms() >= width_ms));
    let events = asked.lost_events_before_ms.filter(|_| width_ms.is_none()).map(|ms| 0..ms);
    asked.lost.iter().cloned().chain(read.map(|(_, times)| times)).chain(events).collect()
}

/// For each time, the bounds of the windows of this width that it touches.
fn windows_in(times: impl Iterator<Item = Range<i64>> + Clone, width_ms: i64) -> Bounds {
    let start = |at_ms: i64| at_ms - at_ms.rem_euclid(width_ms);
    Bounds::of_times(times.map(|time| [start(time.start), start(time.end - 1)]))
}

/// Like [`windows_in`], for the metric of each time.
fn bounds(times: &[UncountedTime], width_ms: i64) -> Bounds {
    let metrics = StringViewArray::from_iter_values(times.iter().map(|time| &time.metric));
    windows_in(times.iter().map(|time| time.from_ms..time.to_ms), width_ms)
        .with_constant(METRIC, Arc::new(metrics))
        .with_constant(DEFINED, Arc::new(BooleanArray::from(vec![true; times.len()])))
}
