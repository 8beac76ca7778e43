//! Replaces lost files of windows, and remembers the times that stay incomplete.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tallymesh_protocol::history::{HistoryFile, LostTimes};
use tallymesh_protocol::time::Grain;

use super::KeptFile;
use crate::windows::WindowStore;

/// The times of the files that a shard has given up, by tenant. Part of the replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostWindows(Arc<BTreeMap<String, LostTimes>>);

impl LostWindows {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn of(&self, tenant: &str) -> &LostTimes {
        self.0.get(tenant).unwrap_or(LostTimes::NONE)
    }

    /// Whether any tenant lacks windows of a grain at these times.
    pub fn touch(&self, grain: Grain, times: &Range<i64>) -> bool {
        self.0.values().any(|lost| lost.touch(grain, times.clone()))
    }

    pub(in crate::windows) fn checksum_words(&self) -> impl Iterator<Item = u64> {
        let all = self.0.values().flat_map(LostTimes::iter);
        all.flat_map(|(grain, times)| [grain as u64, times.start as u64, times.end as u64])
    }
}

impl WindowStore {
    pub fn lost(&self) -> &LostWindows {
        &self.history.lost
    }

    /// Returns `false` and changes nothing if a name is unknown.
    pub(super) fn replace_lost(
        &mut self,
        names: &[String],
        rebuilt: &[HistoryFile],
        contents: &Bytes,
    ) -> bool {
        let is_lost = |kept: &Arc<KeptFile>| names.contains(&kept.file.name);
        let lost = Vec::from_iter(self.history.files.iter().filter(|of| is_lost(of)).cloned());
        if lost.len() != names.len() {
            return false;
        }
        let events: u64 = lost.iter().map(|kept| kept.file.events).sum();
        if events != rebuilt.iter().map(|file| file.events).sum::<u64>() {
            let by_tenant = Arc::make_mut(&mut self.history.lost.0);
            for kept in lost {
                by_tenant.entry(kept.file.tenant.clone()).or_default().add(&kept.file);
            }
        }
        self.history.files.retain(|kept| !is_lost(kept));
        self.add_files(rebuilt, contents)
    }
}
