//! Replaces lost files or puts them back, and remembers the times that stay incomplete.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tallymesh_protocol::history::{HistoryFile, LostTimes};
use tallymesh_protocol::time::Grain;

use super::{Content, KeptFile};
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

    /// Whether a repair has staged files, which may be left from one that did not finish.
    pub fn has_staged(&self) -> bool {
        !self.history.staged.is_empty()
    }

    /// Returns `false` and changes nothing if a name is unknown.
    pub(super) fn replace_lost(
        &mut self,
        names: &[String],
        staged: &[String],
        last: &[HistoryFile],
        contents: &Bytes,
    ) -> bool {
        let history = &mut self.history;
        let (Some(lost), Some(staged)) =
            (named(&history.files, names), named(&history.staged, staged))
        else {
            return false;
        };
        let had: u64 = lost.iter().map(|kept| kept.file.events).sum();
        let rebuilt = staged.iter().map(|kept| &kept.file).chain(last);
        if had != rebuilt.map(|file| file.events).sum::<u64>() {
            let by_tenant = Arc::make_mut(&mut history.lost.0);
            for kept in lost {
                by_tenant.entry(kept.file.tenant.clone()).or_default().add(&kept.file);
            }
        }
        let names = BTreeSet::from_iter(names);
        history.files.retain(|kept| !names.contains(&kept.file.name));
        history.files.extend(staged);
        history.staged.clear();
        self.add_files(last, contents)
    }

    /// Changes nothing but the content, so what was deleted from the file stays deleted. Returns
    /// `false` if there is no such file beside the snapshots.
    pub(super) fn put_back(&mut self, file: &HistoryFile, content: &Bytes) -> bool {
        let files = if file.is_raw() { &mut self.history.raw } else { &mut self.history.files };
        let is_it = |kept: &&mut Arc<KeptFile>| {
            kept.file.name == file.name && kept.file.sha256 == file.sha256 && !kept.is_stored()
        };
        let Some(kept) = files.iter_mut().find(is_it) else { return false };
        Arc::make_mut(kept).content = Content::New(content.clone());
        true
    }
}

/// The files with these names. `None` unless all are there.
fn named(files: &[Arc<KeptFile>], names: &[String]) -> Option<Vec<Arc<KeptFile>>> {
    let wanted = BTreeSet::from_iter(names);
    let found = Vec::from_iter(files.iter().filter(|of| wanted.contains(&of.file.name)).cloned());
    (found.len() == names.len()).then_some(found)
}
