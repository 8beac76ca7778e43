//! Finds the history files that contain windows which a replay will replace.

use std::collections::HashMap;
use std::sync::Arc;

use futures::StreamExt;
use parking_lot::Mutex;
use tallymesh_actors::ShardRouter;
use tallymesh_protocol::history::OfMetric;
use tallymesh_protocol::key::{KeyView, MetricKind};
use tallymesh_protocol::log_format::FORMAT_ANEW;
use tallymesh_protocol::replay::Days;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::windows::{KeptFile, OpenHistory};

use super::order::{Order, UnreadableFile};
use super::read::ReplayError;
use crate::lake::History;

/// Maximum number of files that one log entry may name. That many names take a few hundred KiB.
const FILES_MAX: usize = 8_192;

/// Files with windows of these days.
pub fn files_of(state: &ShardState, tenant: &Tenant, days: &[Days]) -> Vec<Arc<KeptFile>> {
    let has_any = |kept: &&Arc<KeptFile>| {
        kept.file.tenant == tenant.as_str()
            && days
                .iter()
                .any(|days| kept.file.to_ms > days.from_ms && kept.file.from_ms < days.to_ms)
    };
    state.history_files().iter().filter(has_any).cloned().collect()
}

/// How much of a file belongs to the metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Contents {
    Nothing,
    Part,
    /// The file contains only windows of this metric.
    All,
}

/// Names of files with windows that will be replaced.
#[derive(Debug, Default)]
pub struct StaleFiles {
    /// Files that contain only such windows.
    pub files: Vec<String>,
    pub parts: Vec<String>,
}

/// Caches, for one replay, what each examined file contains. The `u64` is the number of the replay.
/// Entries stay valid because files never change.
#[derive(Default)]
pub struct FilesSeen(Mutex<(u64, HashMap<String, Contents>)>);

impl FilesSeen {
    /// Examines the keys of files that are not in the cache yet.
    ///
    /// # Errors
    /// A file cannot be read at present; there are too many files; or some nodes would continue to
    /// count the old windows.
    pub async fn with_old(
        &self,
        router: &ShardRouter,
        history: &Arc<History>,
        order: &Order,
        metrics: &[OfMetric],
        kept: &[Arc<KeptFile>],
    ) -> Result<StaleFiles, ReplayError> {
        let mut old = StaleFiles::default();
        if metrics.is_empty() {
            return Ok(old);
        }
        let (mut known, mut unknown) = (Vec::new(), Vec::new());
        {
            let mut seen = self.0.lock();
            if seen.0 != order.number {
                *seen = (order.number, HashMap::new());
            }
            for kept in kept.iter().cloned() {
                match seen.1.get(&kept.file.name) {
                    Some(has) => known.push((kept, *has)),
                    None => unknown.push(kept),
                }
            }
        }
        let mut files = history.windows_in_order(router, unknown);
        while let Some((kept, opened)) = files.next().await {
            let open = opened.map_err(|unread| {
                let file = kept.file.name.clone();
                ReplayError::Unreadable(UnreadableFile { file, why: unread.why, is_raw: false })
            })?;
            let has = contents(&*open, metrics);
            self.0.lock().1.insert(kept.file.name.clone(), has);
            known.push((kept, has));
        }
        for (kept, has) in known {
            let is_within = order
                .days
                .iter()
                .any(|days| days.from_ms <= kept.file.from_ms && kept.file.to_ms <= days.to_ms);
            match has {
                Contents::Nothing => {}
                Contents::All if is_within => old.files.push(kept.file.name.clone()),
                Contents::Part | Contents::All => old.parts.push(kept.file.name.clone()),
            }
        }
        let count = old.files.len() + old.parts.len();
        if count > FILES_MAX {
            let why = format!(
                "older windows of the metric are in {count} files, and {FILES_MAX} can change at \
                 once: take fewer days at a time"
            );
            return Err(ReplayError::Permanent(why));
        }
        if count > 0 && !router.agreed().state().all_read(FORMAT_ANEW) {
            let why = "older windows of the metric are in files, and some nodes run a version \
                       that cannot replace these: upgrade them first";
            return Err(ReplayError::Permanent(why.to_owned()));
        }
        Ok(old)
    }
}

fn contents(open: &dyn OpenHistory, metrics: &[OfMetric]) -> Contents {
    let keys = open.keys();
    let is_one = |key: KeyView<'_>| {
        metrics
            .iter()
            .any(|of| of.is_defined == (key.kind == MetricKind::Defined) && of.metric == key.metric)
    };
    let is_of = |place: &u32| keys.get(*place).is_some_and(is_one);
    let of = (0..keys.len() as u32).filter(is_of).count();
    match of {
        0 => Contents::Nothing,
        all if all == keys.len() => Contents::All,
        _ => Contents::Part,
    }
}
