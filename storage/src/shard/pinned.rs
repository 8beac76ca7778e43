//! Reads complete windows at one log index, for exporters that copy them to other systems. The data
//! is pinned under the shard's lock, and read without the lock while the shard continues to change.
//! [`ShardState::changes_since`] tells an exporter what to read.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use hashbrown::HashMap;
use tallymesh_protocol::aggregate::Wants;
use tallymesh_protocol::hash::key_hash;
use tallymesh_protocol::key::{KeyView, MetricKind};
use tallymesh_protocol::query::request::{ScanPlan, Slice};
use tallymesh_protocol::time::{Grain, HOUR_MS};

use super::ShardState;
use super::changes::ChangedHour;
use super::keys::KeyId;
use super::late::MetricMark;
use crate::windows::{
    ALL, HistoryView, KeptFile, KeyClass, KeyGroups, Opener, ScanStopped, WindowRow, WindowView,
};

/// Selects a metric's windows in the hour that contains a given time, or in its day if daily
/// windows are read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WindowsOf {
    /// Number of the metric, as in [`super::changes::ChangedMetric`].
    pub metric: u32,
    pub time_ms: i64,
    /// The keys to read; `None` for all.
    pub keys: Option<Vec<KeyId>>,
}

impl From<&ChangedHour> for WindowsOf {
    fn from(hour: &ChangedHour) -> Self {
        Self {
            metric: hour.metric,
            time_ms: hour.hour_ms,
            keys: hour.keys().map(<[KeyId]>::to_vec),
        }
    }
}

/// Windows as they were at one log index.
pub struct PinnedWindows {
    applied_index: u64,
    views: Vec<PinnedView>,
    /// Maps key hashes to ids, for the keys that the shard knows and that history files may
    /// contain. Empty if no file is read.
    numbers: HashMap<u128, KeyId>,
    /// Keys that only history files have, with ids above those of the shard.
    extra: ExtraKeys,
}

struct PinnedView {
    view: WindowView,
    history: HistoryView,
    /// Numbers of the metrics whose keys are all read, including keys that the shard has removed.
    whole: HashMap<MetricMark, u32>,
}

/// Keys that the shard has removed but history files still have.
#[derive(Clone, Default)]
pub struct ExtraKeys {
    first: KeyId,
    numbers: BTreeMap<Arc<[u8]>, KeyId>,
    /// Each key with the number of its metric.
    keys: Vec<(Arc<[u8]>, u32)>,
}

impl ExtraKeys {
    /// The encoded key with this id, and the number of its metric.
    pub fn get(&self, id: KeyId) -> Option<(&[u8], u32)> {
        self.keys.get(id.checked_sub(self.first)? as usize).map(|(key, metric)| (&**key, *metric))
    }

    fn number(&mut self, key: &[u8], metric: u32) -> KeyId {
        if let Some(number) = self.numbers.get(key) {
            return *number;
        }
        let (key, number): (Arc<[u8]>, KeyId) = (key.into(), self.first + self.keys.len() as KeyId);
        self.numbers.insert(key.clone(), number);
        self.keys.push((key, metric));
        number
    }
}

/// Sentinel for a key that is not wanted.
const UNWANTED: KeyId = KeyId::MAX;

impl PinnedWindows {
    /// The last log entry that these windows include. It serves as their version: replicas that
    /// read at the same index get the same events, values and identities. Sums may differ in their
    /// last bits, because they depend on the order of additions.
    pub fn applied_index(&self) -> u64 {
        self.applied_index
    }

    /// Opens the history files that are needed, and returns those that are not on this machine.
    pub fn open_history(&mut self, open: Opener<'_>) -> Vec<Arc<KeptFile>> {
        self.views.iter_mut().flat_map(|pinned| pinned.history.open(open)).collect()
    }

    /// Returns each window once, and the keys that only history files have. It fails if a file was
    /// not opened or cannot be read, because an incomplete window would be wrong.
    ///
    /// # Errors
    /// [`ScanStopped::History`].
    pub fn read(self) -> Result<(impl Iterator<Item = WindowRow> + Send, ExtraKeys), ScanStopped> {
        self.read_only(ALL)
    }

    /// Like [`Self::read`], but reads only event counts and what `wants` asks for.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn read_only(
        self,
        wants: Wants,
    ) -> Result<(impl Iterator<Item = WindowRow> + Send, ExtraKeys), ScanStopped> {
        let Self { views, numbers, mut extra, .. } = self;
        let mut read = Vec::with_capacity(views.len());
        for PinnedView { view, history, whole } in views {
            let mut left = Vec::new();
            for part in history.parts() {
                let part = part?;
                let mut number = |key: &[u8]| match numbers.get(&key_hash(key)) {
                    Some(number) => view.selects(*number).then_some(*number),
                    None => {
                        let texts = KeyView::parse(key)?;
                        let metric =
                            whole.get(&MetricMark::new(texts.kind, texts.tenant, texts.metric))?;
                        Some(extra.number(key, *metric))
                    }
                };
                let numbered: Vec<KeyId> =
                    part.keys().iter().map(|key| number(key).unwrap_or(UNWANTED)).collect();
                let is_wanted = |place: u32| {
                    numbered.get(place as usize).is_some_and(|number| *number != UNWANTED)
                };
                part.read(wants, &is_wanted, &|| false, &mut |_, window| {
                    let row = window.into_row()?;
                    left.push(WindowRow { key: numbered[row.key as usize], ..row });
                    Ok(())
                })?;
            }
            read.push((view, left));
        }
        Ok((read.into_iter().flat_map(move |(view, left)| view.into_rows(left, wants)), extra))
    }
}

/// Metric keys by id, for windows that are read after the shard may have changed.
#[derive(Default)]
pub struct PinnedKeys {
    bytes: Vec<u8>,
    places: HashMap<KeyId, Range<usize>>,
}

impl PinnedKeys {
    pub fn get(&self, id: KeyId) -> Option<KeyView<'_>> {
        KeyView::parse(&self.bytes[self.places.get(&id)?.clone()])
    }
}

/// Result of [`ShardState::row_keys`].
pub struct RowKeys {
    /// Value of [`ShardState::key_changes`] for which the ids are valid.
    pub changes: u64,
    pub keys: Vec<(u64, u32)>,
}

/// The keys and metrics to read in one range of time.
#[derive(Default)]
struct Wanted {
    metrics: BTreeSet<u32>,
    keys: BTreeSet<KeyId>,
}

impl ShardState {
    /// Pins windows of one grain. Each hour takes as long as preparing a query, so request only a
    /// few hundred at a time.
    pub fn pin_windows(&self, grain: Grain, wanted: &[WindowsOf]) -> PinnedWindows {
        let mut stretches: BTreeMap<i64, Wanted> = BTreeMap::new();
        for WindowsOf { metric, time_ms, keys } in wanted {
            let stretch = stretches.entry(grain.max(Grain::Hour).floor(*time_ms)).or_default();
            match keys {
                Some(keys) => stretch.keys.extend(keys),
                None => drop(stretch.metrics.insert(*metric)),
            }
        }
        let metric_of = self.keys.metric_of();
        let mut views: Vec<PinnedView> = Vec::new();
        for (start_ms, Wanted { metrics, mut keys }) in stretches {
            let plan = plan_of(grain, start_ms, start_ms + grain.max(Grain::Hour).ms());
            keys.retain(|&key| {
                metric_of.get(key as usize).is_some_and(|metric| !metrics.contains(metric))
            });
            if !metrics.is_empty() {
                let groups: Vec<(u32, u32)> = metrics.iter().map(|metric| (*metric, 0)).collect();
                let view = self.windows.view(
                    &plan,
                    KeyGroups::classes(KeyClass::Metric, metric_of.clone(), Vec::new(), &groups),
                );
                let history = self.windows.view_history(None, &plan.slices);
                let whole =
                    if history.is_empty() { HashMap::new() } else { self.marks_of(&metrics) };
                views.push(PinnedView { view, history, whole });
            }
            if !keys.is_empty() {
                let view = self
                    .windows
                    .view(&plan, KeyGroups::pairs(keys.into_iter().map(|key| (key, 0)).collect()));
                views.push(PinnedView {
                    view,
                    history: self.windows.view_history(None, &plan.slices),
                    whole: HashMap::new(),
                });
            }
        }
        self.pinned(views, || self.wanted_keys(wanted))
    }

    /// Pins the windows of some views. `keys` returns the keys that they may contain.
    fn pinned(&self, views: Vec<PinnedView>, keys: impl FnOnce() -> Vec<KeyId>) -> PinnedWindows {
        let reads_files = views.iter().any(|pinned| !pinned.history.is_empty());
        let numbers = if reads_files {
            keys().into_iter().map(|id| (self.keys.hash(id), id)).collect()
        } else {
            HashMap::new()
        };
        let extra = ExtraKeys { first: self.keys.len() as KeyId, ..ExtraKeys::default() };
        PinnedWindows { applied_index: self.applied_index, views, numbers, extra }
    }

    fn marks_of(&self, metrics: &BTreeSet<u32>) -> HashMap<MetricMark, u32> {
        let named = metrics.iter().filter_map(|number| self.keys.metrics().get(*number as usize));
        named
            .map(|metric| {
                (MetricMark::new(metric.kind, &metric.tenant, &metric.metric), metric.number)
            })
            .collect()
    }

    /// Returns the known keys of these metrics and windows, possibly with duplicates.
    fn wanted_keys(&self, wanted: &[WindowsOf]) -> Vec<KeyId> {
        let metrics: BTreeSet<u32> =
            wanted.iter().filter(|of| of.keys.is_none()).map(|of| of.metric).collect();
        let whole = metrics
            .into_iter()
            .filter_map(|metric| self.keys.metrics().get(metric as usize))
            .flat_map(|metric| metric.ids.iter().chain(&metric.others));
        let keys = whole.chain(wanted.iter().flat_map(|of| of.keys.iter().flatten())).copied();
        keys.filter(|id| self.keys.key(*id).is_some()).collect()
    }

    /// Copies the keys of all windows that [`Self::pin_windows`] may return.
    pub fn pin_keys(&self, wanted: &[WindowsOf]) -> PinnedKeys {
        let mut pinned = PinnedKeys::default();
        for id in self.wanted_keys(wanted) {
            pinned.places.entry(id).or_insert_with(|| {
                let start = pinned.bytes.len();
                pinned.bytes.extend_from_slice(self.keys.key_bytes(id));
                start..pinned.bytes.len()
            });
        }
        pinned
    }

    /// Pins all windows of one grain that begin in a range of whole hours, or of whole days for
    /// daily windows.
    pub fn pin_stretch(&self, grain: Grain, from_ms: i64, to_ms: i64) -> PinnedWindows {
        let metrics: BTreeSet<u32> = (0..self.keys.metrics().len() as u32).collect();
        let all: Vec<(u32, u32)> = metrics.iter().map(|metric| (*metric, 0)).collect();
        let groups =
            KeyGroups::classes(KeyClass::Metric, self.keys.metric_of().clone(), Vec::new(), &all);
        // Each window is looked up in every block of its view, so a view must not have too many
        // windows.
        let view_ms =
            if grain == Grain::Minute { HOUR_MS } else { to_ms.saturating_sub(from_ms).max(1) };
        let views = (from_ms..to_ms).step_by(view_ms as usize).map(|start_ms| {
            let plan = plan_of(grain, start_ms, start_ms + view_ms);
            let history = self.windows.view_history(None, &plan.slices);
            let whole = if history.is_empty() { HashMap::new() } else { self.marks_of(&metrics) };
            PinnedView { view: self.windows.view(&plan, groups.clone()), history, whole }
        });
        self.pinned(views.collect(), || {
            (0..self.keys.len() as KeyId).filter(|id| self.keys.key(*id).is_some()).collect()
        })
    }

    /// Kind, tenant and name of all metrics, by their number.
    pub fn metric_names(&self) -> Vec<(MetricKind, String, String)> {
        self.keys
            .metrics()
            .iter()
            .map(|metric| (metric.kind, metric.tenant.clone(), metric.metric.clone()))
            .collect()
    }

    /// Increases when key ids are reused. Ids from before are then no longer valid.
    pub fn key_changes(&self) -> u64 {
        self.keys.changes()
    }

    /// The lower half of each key's hash and its metric, by key id.
    pub fn row_keys(&self) -> RowKeys {
        let keys = (0..)
            .zip(self.keys.metric_of().iter())
            .map(|(id, &metric)| (self.keys.hash(id) as u64, metric));
        RowKeys { changes: self.keys.changes(), keys: keys.collect() }
    }

    /// Returns the start times (UTC milliseconds) of the days that have windows of this grain in
    /// memory. [`Self::departed`] returns the days in history files.
    pub fn days(&self, grain: Grain) -> BTreeSet<i64> {
        self.windows.days(grain)
    }

    /// The key that currently has this id.
    pub fn key(&self, id: KeyId) -> Option<KeyView<'_>> {
        self.keys.key(id)
    }
}

/// A scan plan with one bucket for each window that begins in the range.
fn plan_of(grain: Grain, from_ms: i64, to_ms: i64) -> ScanPlan {
    let buckets = ((to_ms - from_ms) / grain.ms()) as u32;
    let slice = |bucket: u32| {
        let from_ms = from_ms + i64::from(bucket) * grain.ms();
        Slice { from_ms, to_ms: from_ms + grain.ms(), grain, bucket }
    };
    ScanPlan { slices: (0..buckets).map(slice).collect(), buckets }
}
