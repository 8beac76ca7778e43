//! A short `EXPLAIN`: the steps of the plan, and the files that it reads.

use std::fmt::Write;
use std::sync::Arc;

use datafusion::datasource::physical_plan::FileScanConfig;
use datafusion::datasource::source::DataSourceExec;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::display::DisplayableExecutionPlan;

use crate::table::files::Scans;

/// Longest line, in characters.
const LINE_CHARS_MAX: usize = 160;
/// Number of files listed for a scan.
const FILES_SHOWN_MAX: usize = 4;

/// One line for each step, beginning with the last one.
pub fn lines(plan: &Arc<dyn ExecutionPlan>, scans: &Scans) -> Vec<String> {
    let (mut lines, mut steps) = (Vec::new(), vec![(plan.clone(), 0)]);
    while let Some((step, depth)) = steps.pop() {
        let indent = "  ".repeat(depth);
        match step
            .downcast_ref::<DataSourceExec>()
            .and_then(|source| source.data_source().downcast_ref::<FileScanConfig>())
        {
            Some(scan) => {
                lines.extend(of_scan(scan, scans).into_iter().map(|line| format!("{indent}{line}")))
            }
            None => {
                let said = DisplayableExecutionPlan::new(step.as_ref()).one_line().to_string();
                lines.push(cut(format!("{indent}{}", said.trim_end())));
            }
        }
        // The stack returns the last child first, so they are reversed.
        steps.extend(step.children().into_iter().rev().map(|child| (child.clone(), depth + 1)));
    }
    lines
}

fn cut(line: String) -> String {
    match line.char_indices().nth(LINE_CHARS_MAX) {
        Some((at, _)) => format!("{}…", &line[..at]),
        None => line,
    }
}

fn of_scan(scan: &FileScanConfig, scans: &Scans) -> Vec<String> {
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
    let mut lines = vec![cut(first)];
    let declined = scans.declined.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
    if let Some((_, why)) = declined.iter().find(|(table, _)| *table == name) {
        lines.push(cut(format!("  not by the metric engine: {why}")));
    }
    if let Some(filter) = scan.file_source.filter() {
        lines.push(cut(format!("  where {filter}")));
    }
    lines.extend(paths.iter().take(FILES_SHOWN_MAX).map(|path| format!("  {path}")));
    if paths.len() > FILES_SHOWN_MAX {
        lines.push(format!("  and {} more", paths.len() - FILES_SHOWN_MAX));
    }
    lines
}
