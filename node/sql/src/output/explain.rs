//! A short `EXPLAIN`: the steps of the plan, and the files that it reads. If the plan has run,
//! also how many rows each step returned, and how many row groups were read.

use std::fmt::Write;
use std::sync::Arc;

use datafusion::datasource::physical_plan::FileScanConfig;
use datafusion::datasource::source::DataSourceExec;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::display::DisplayableExecutionPlan;
use datafusion::physical_plan::metrics::{MetricValue, MetricsSet};

use crate::plan::leaf::Leaf;
use crate::plan::scans::Scans;
use crate::table::cache::CachedScan;

/// Maximum length of a line, in characters.
const LINE_CHARS_MAX: usize = 160;
/// Number of files listed for a scan.
const FILES_SHOWN_MAX: usize = 4;

/// One line for each step, beginning with the last one.
pub fn lines(plan: &Arc<dyn ExecutionPlan>, scans: &Scans) -> Vec<String> {
    let (mut lines, mut steps) = (Vec::new(), vec![(plan.clone(), 0)]);
    while let Some((step, depth)) = steps.pop() {
        let indent = "  ".repeat(depth);
        let (first, details) = match step
            .downcast_ref::<DataSourceExec>()
            .and_then(|source| source.data_source().downcast_ref::<FileScanConfig>())
        {
            Some(scan) => of_scan(scan, scans),
            None => {
                let said = DisplayableExecutionPlan::new(step.as_ref()).one_line().to_string();
                let cached = step.downcast_ref::<Leaf<CachedScan>>();
                let why = cached.and_then(|scan| declined(&scan.source.about.table, scans));
                (said.trim_end().to_owned(), why.into_iter().collect())
            }
        };
        let done = step.metrics().and_then(|metrics| done(&metrics)).unwrap_or_default();
        lines.push(cut(format!("{indent}{first}")) + &done);
        lines.extend(details.into_iter().map(|line| cut(format!("{indent}  {line}"))));
        // The stack is last in, first out, so push the children in reverse.
        steps.extend(step.children().into_iter().rev().map(|child| (child.clone(), depth + 1)));
    }
    lines
}

/// Describes what a step did. `None` if it has not run.
fn done(metrics: &MetricsSet) -> Option<String> {
    let rows = metrics.output_rows()?;
    Some(match metrics.sum_by_name("row_groups_pruned_statistics") {
        Some(MetricValue::PruningMetrics { pruning_metrics: groups, .. }) => {
            let (read, all) = (groups.matched(), groups.matched() + groups.pruned());
            format!(" -> {rows} rows, from {read} of {all} row groups")
        }
        _ => format!(" -> {rows} rows"),
    })
}

fn cut(line: String) -> String {
    match line.char_indices().nth(LINE_CHARS_MAX) {
        Some((at, _)) => format!("{}…", &line[..at]),
        None => line,
    }
}

/// Returns the reason why the metric engine could not replace a scan, if it was tried.
fn declined(table: &str, scans: &Scans) -> Option<String> {
    let declined = scans.declined.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
    let (_, why) = declined.iter().find(|(name, _)| name == table)?;
    Some(format!("not by the metric engine: {why}"))
}

/// Returns the line that describes a scan, and the lines below it.
fn of_scan(scan: &FileScanConfig, scans: &Scans) -> (String, Vec<String>) {
    let files = || scan.file_groups.iter().flat_map(|group| group.files());
    let name = files()
        .next()
        .and_then(|file| file.path().parts().next().map(|part| part.as_ref().to_owned()))
        .unwrap_or_default();
    let found = scans.found.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
    let of = found.iter().find(|(table, _)| *table == name).map_or(0, |(_, of)| *of);
    // A large file may be read in several parts.
    let mut paths: Vec<&str> = files().map(|file| file.path().as_ref()).collect();
    paths.sort_unstable();
    paths.dedup();
    let bytes: u64 = files().map(|file| file.effective_size()).sum();
    let columns = scan.file_source.projection().map(|projection| {
        projection.iter().map(|column| column.alias.clone()).collect::<Vec<_>>().join(", ")
    });
    let mut first =
        format!("Read {name}: {} of {of} files, {} KiB", paths.len(), bytes.div_ceil(1 << 10));
    if let Some(columns) = columns.filter(|columns| !columns.is_empty()) {
        // Writing to a `String` cannot fail.
        let _ = write!(first, "; columns {columns}");
    }
    let mut lines: Vec<String> = declined(&name, scans).into_iter().collect();
    lines.extend(scan.file_source.filter().map(|filter| format!("where {filter}")));
    lines.extend(paths.iter().take(FILES_SHOWN_MAX).map(|path| (*path).to_owned()));
    if paths.len() > FILES_SHOWN_MAX {
        lines.push(format!("and {} more", paths.len() - FILES_SHOWN_MAX));
    }
    (first, lines)
}
