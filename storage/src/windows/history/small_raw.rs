//! Selects small files of raw events to be merged, and replaces them by the result.
//!
//! A file is deleted when its last event expires. So files are only merged if their last events
//! arrived within the same period, which is short compared to the retention. The periods are fixed:
//! however often an event is merged, it stays on disk for less than one period longer.

use std::collections::BTreeMap;
use std::sync::Arc;

use tallymesh_protocol::history::HistoryFile;
use tallymesh_protocol::time::{DAY_MS, HOUR_MS, MINUTE_MS, month_of};

use super::{KeptFile, MERGE_FILES_MIN, MERGED_BYTES_MAX};
use crate::windows::WindowStore;
use crate::windows::partition::pick_tier;

/// Maximum size of a small file, in bytes. Writing larger ones again costs more than it saves.
const SMALL_BYTES_MAX: usize = 1 << 20;
/// Every event counts as at least this many bytes, which limits the events in one merge.
const EVENT_BYTES_MIN: u64 = 64;
/// Every file counts as at least this many bytes, which limits the files in one merge.
const FILE_BYTES_MIN: u64 = 64 << 10;
/// Minimum number of periods within the retention.
const PERIODS_MIN: u64 = 8;

/// Length of a period in milliseconds. `kept_ms` is `None` if events are kept for ever: a day is
/// the limit even then, because the retention may be shortened later.
fn period_ms(kept_ms: Option<u64>) -> i64 {
    let fits = |ms: &i64| kept_ms.is_none_or(|kept_ms| *ms as u64 * PERIODS_MIN <= kept_ms);
    [DAY_MS, HOUR_MS].into_iter().find(fits).unwrap_or(MINUTE_MS)
}

fn size_of_file(file: &HistoryFile) -> usize {
    file.bytes.max(file.events.saturating_mul(EVENT_BYTES_MIN)).max(FILE_BYTES_MIN) as usize
}

impl WindowStore {
    /// Files of raw events that should be merged, among those that `can_merge` accepts. `kept_ms`
    /// is their retention. Events that arrived before `moved_ms` are all in files already.
    pub fn mergeable_raw(
        &self,
        kept_ms: Option<u64>,
        moved_ms: i64,
        can_merge: impl Fn(&str) -> bool,
    ) -> Option<Vec<Arc<KeptFile>>> {
        let period_ms = period_ms(kept_ms);
        let mut periods: BTreeMap<_, Vec<&Arc<KeptFile>>> = BTreeMap::new();
        for kept in &self.history.raw {
            let file = &kept.file;
            // A file with deleted events is rewritten first: the merged one would lose that mark.
            if size_of_file(file) <= SMALL_BYTES_MAX && kept.is_whole() && can_merge(&file.name) {
                let period = file.arrived_ms.unwrap_or_default().div_euclid(period_ms);
                let place = (period, file.tenant.as_str(), month_of(file.from_ms));
                periods.entry(place).or_default().push(kept);
            }
        }
        // Old periods come last, because they expire first.
        periods.into_iter().rev().find_map(|((period, ..), files)| {
            // It is no use waiting for more files once none can come.
            let is_over = period < moved_ms.div_euclid(period_ms);
            let files_min = if is_over { 2 } else { MERGE_FILES_MIN };
            let sizes = files.iter().map(|kept| size_of_file(&kept.file)).zip(0..).collect();
            let picked = pick_tier(sizes, files_min, SMALL_BYTES_MAX, MERGED_BYTES_MAX)?;
            Some(picked.into_iter().map(|at| files[at].clone()).collect())
        })
    }

    /// Replaces files of raw events by `file`. Returns `false` and changes nothing if one of them
    /// has expired or has deleted events by now, or if `file` has another number of events.
    pub(super) fn merge_raw(
        &mut self,
        names: &[String],
        file: &HistoryFile,
        content: &bytes::Bytes,
    ) -> bool {
        let is_merged = |kept: &Arc<KeptFile>| names.contains(&kept.file.name);
        let found = self.history.raw.iter().filter(|kept| is_merged(kept) && kept.is_whole());
        let events: Vec<u64> = found.map(|kept| kept.file.events).collect();
        if events.len() != names.len() || events.iter().sum::<u64>() != file.events {
            return false;
        }
        self.history.raw.retain(|kept| !is_merged(kept));
        self.add_files(std::slice::from_ref(file), content)
    }
}
