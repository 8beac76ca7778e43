//! Superseded windows: windows in history files that were replaced by a log entry and do not count
//! any more. Readers skip them until the file has been rewritten.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::history::OfMetric;
use tallymesh_protocol::key::MetricKind;
use tallymesh_protocol::replay::{Days, is_within};

use super::{FileKeys, KeptFile};
use crate::checksum;
use crate::windows::WindowStore;

/// Identifies the superseded windows by metrics and days. Part of the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Superseded {
    pub metrics: Vec<OfMetric>,
    pub days: Vec<Days>,
}

impl Superseded {
    pub fn checksum(&self) -> u64 {
        let metrics = self.metrics.iter().flat_map(|of| {
            of.tenant
                .bytes()
                .chain(of.metric.bytes())
                .map(u64::from)
                .chain([u64::from(of.is_defined)])
        });
        checksum::of(
            metrics
                .chain(self.days.iter().flat_map(|days| [days.from_ms as u64, days.to_ms as u64])),
        )
    }
}

/// Tells which windows of one file are superseded.
pub struct NotCounted<'a>(Vec<(Vec<bool>, &'a [Days])>);

impl NotCounted<'_> {
    /// Whether a window is superseded, by the position of its key in the file and its start.
    #[inline]
    pub fn has(&self, place: u32, start_ms: i64) -> bool {
        self.0.iter().any(|(keys, days)| {
            keys.get(place as usize).is_some_and(|is_of| *is_of) && is_within(days, start_ms)
        })
    }
}

impl KeptFile {
    /// Whether the file has no superseded windows.
    pub fn is_whole(&self) -> bool {
        self.superseded.is_empty()
    }

    /// What replays have superseded in the file.
    pub fn superseded(&self) -> &[Arc<Superseded>] {
        &self.superseded
    }

    /// Whether the file belongs to the tenant, and its time range overlaps one of the days.
    pub fn is_of_days(&self, tenant: &str, days: &[Days]) -> bool {
        let file = &self.file;
        file.tenant == tenant
            && days.iter().any(|days| file.from_ms < days.to_ms && file.to_ms > days.from_ms)
    }

    /// The superseded windows of a file with these keys.
    pub fn not_counted(&self, keys: &FileKeys) -> NotCounted<'_> {
        let of = |superseded: &Superseded| {
            let is_of = |place: u32| {
                keys.get(place).is_some_and(|key| {
                    let is_defined = key.kind == MetricKind::Defined;
                    superseded.metrics.iter().any(|of| {
                        (of.is_defined, of.metric.as_str(), of.tenant.as_str())
                            == (is_defined, key.metric, key.tenant)
                    })
                })
            };
            (0..keys.len() as u32).map(is_of).collect()
        };
        NotCounted(
            self.superseded
                .iter()
                .map(|superseded| (of(superseded), superseded.days.as_slice()))
                .collect(),
        )
    }
}

impl WindowStore {
    /// Marks files of raw events of a tenant and some days as containing deleted events, so that
    /// they are rewritten. If `holders` is given, only files with these names are marked.
    pub fn supersede_raw(&mut self, tenant: &str, days: &[Days], holders: Option<&[String]>) {
        let superseded = Arc::new(Superseded { metrics: Vec::new(), days: days.to_vec() });
        let holders: Option<BTreeSet<&String>> = holders.map(|names| names.iter().collect());
        let has_any = |kept: &&mut Arc<KeptFile>| {
            kept.is_of_days(tenant, days)
                && holders.as_ref().is_none_or(|names| names.contains(&kept.file.name))
        };
        self.history
            .raw
            .iter_mut()
            .filter(has_any)
            .for_each(|kept| Arc::make_mut(kept).superseded.push(superseded.clone()));
    }

    /// Drops `files`, and marks the windows of `parts` as superseded. Returns `false` and changes
    /// nothing if a file is unknown.
    pub fn supersede(
        &mut self,
        files: &[String],
        parts: &[String],
        superseded: Superseded,
    ) -> bool {
        let there: BTreeSet<&String> =
            self.history.files.iter().map(|kept| &kept.file.name).collect();
        if !files.iter().chain(parts).all(|name| there.contains(name)) {
            return false;
        }
        let [files, parts] =
            [files, parts].map(|names| names.iter().collect::<BTreeSet<&String>>());
        self.history.files.retain(|kept| !files.contains(&kept.file.name));
        let superseded = Arc::new(superseded);
        for kept in self.history.files.iter_mut().filter(|kept| parts.contains(&kept.file.name)) {
            Arc::make_mut(kept).superseded.push(superseded.clone());
        }
        true
    }
}
