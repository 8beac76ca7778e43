//! Reads complete windows at one log index, for exporters that copy them to other systems. The data
//! is pinned under the shard's lock, and read without the lock while the shard continues to change.
//! [`ShardState::changes_since`] tells an exporter what to read.

mod reader;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use hashbrown::HashMap;
use tallymesh_protocol::aggregate::Wants;
use tallymesh_protocol::key::{KeyView, MetricKind};
use tallymesh_protocol::query::request::{ScanPlan, Slice};
use tallymesh_protocol::time::{Grain, HOUR_MS};

use super::ShardState;
use super::changes::ChangedHour;
use super::keys::KeyId;
use super::late::MetricMark;
use crate::StorageError;
use crate::windows::{KeptFile, KeyClass, KeyGroups, WindowView};
pub(super) use reader::decoded_bytes;
pub use reader::{ExtraKeys, WindowReader};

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

/// Windows as they were at one log index. [`Self::reader`] reads them.
pub struct PinnedWindows {
    applied_index: u64,
    slices: Vec<Slice>,
    /// The windows in memory, for each slice.
    views: Vec<Vec<PinnedView>>,
    /// The history files of all slices together.
    files: Vec<Arc<KeptFile>>,
    /// Numbers of the metrics whose keys are all read by some view. Empty if no file is read.
    whole: HashMap<MetricMark, u32>,
    /// Maps key hashes to ids, for the keys that the shard knows and that history files may
    /// contain. Empty if no file is read.
    numbers: HashMap<u128, KeyId>,
    /// The lowest id that the shard has given to no key.
    first_unused: KeyId,
}

struct PinnedView {
    view: WindowView,
    /// The metrics whose keys are all read, including keys that the shard has removed.
    metrics: BTreeSet<u32>,
}

impl PinnedWindows {
    /// The last log entry that these windows include. It serves as their version: replicas that
    /// read at the same index get the same events, values and identities. Sums may differ in their
    /// last bits, because they depend on the order of additions.
    pub fn applied_index(&self) -> u64 {
        self.applied_index
    }

    /// Whether these are windows of several days, whose history files take more than `bytes_max`. A
    /// day is exempt, because its files may all span it.
    pub fn exceeds_files(&self, bytes_max: u64) -> bool {
        let day_of = |slice: &Slice| Grain::Day.floor(slice.from_ms);
        self.slices.first().map(day_of) != self.slices.last().map(day_of)
            && self.files.iter().map(|kept| kept.file.bytes).sum::<u64>() > bytes_max
    }

    /// The history files that have some of these windows.
    pub fn files(&self) -> &[Arc<KeptFile>] {
        &self.files
    }

    /// Verifies the windows in memory, as far as a reader for `wants` reads them, unless that was
    /// done shortly before `now` (by the monotonic clock).
    ///
    /// # Errors
    /// Damage.
    pub fn verify(&self, wants: Wants, now: Duration) -> Result<(), StorageError> {
        self.views.iter().flatten().try_for_each(|pinned| pinned.view.verify(wants, now))
    }

    pub(super) fn without_files(mut self, is_left_out: &dyn Fn(&KeptFile) -> bool) -> Self {
        self.files.retain(|kept| !is_left_out(kept));
        self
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
        let step = grain.max(Grain::Hour);
        let mut stretches: BTreeMap<i64, Wanted> = BTreeMap::new();
        for WindowsOf { metric, time_ms, keys } in wanted {
            let stretch = stretches.entry(step.floor(*time_ms)).or_default();
            match keys {
                Some(keys) => stretch.keys.extend(keys),
                None => drop(stretch.metrics.insert(*metric)),
            }
        }
        let stretches = stretches.into_iter().map(|(ms, wanted)| (ms..ms + step.ms(), wanted));
        self.pin(grain, stretches.collect(), || self.wanted_keys(wanted))
    }

    /// Pins ranges of time, which are in order. `keys` returns the keys that they may contain.
    fn pin(
        &self,
        grain: Grain,
        stretches: Vec<(Range<i64>, Wanted)>,
        keys: impl FnOnce() -> Vec<KeyId>,
    ) -> PinnedWindows {
        let slices = Vec::from_iter(stretches.iter().zip(0..).map(|((times, _), bucket)| Slice {
            from_ms: times.start,
            to_ms: times.end,
            grain,
            bucket,
        }));
        let files = self.windows.files_read(None, &slices);
        let (mut numbers, mut whole) = (HashMap::new(), HashMap::new());
        if !files.is_empty() {
            numbers = keys().into_iter().map(|id| (self.keys.hash(id), id)).collect();
            let metrics = stretches.iter().flat_map(|(_, wanted)| &wanted.metrics);
            whole = self.marks_of(&metrics.copied().collect());
        }
        let views = stretches
            .into_iter()
            .map(|(times, wanted)| self.pin_views(&plan_of(grain, times), wanted));
        PinnedWindows {
            applied_index: self.applied_index,
            slices,
            views: views.collect(),
            files,
            whole,
            numbers,
            first_unused: self.keys.len() as KeyId,
        }
    }

    /// Pins a view of the whole metrics and one of the other keys, as far as there are any.
    fn pin_views(&self, plan: &ScanPlan, Wanted { metrics, mut keys }: Wanted) -> Vec<PinnedView> {
        let metric_of = self.keys.metric_of();
        keys.retain(|&key| {
            metric_of.get(key as usize).is_some_and(|metric| !metrics.contains(metric))
        });
        let mut views = Vec::new();
        let mut pin = |groups, metrics| {
            let view = self.windows.view(plan, groups);
            views.push(PinnedView { view, metrics });
        };
        if !metrics.is_empty() {
            let all: Vec<(u32, u32)> = metrics.iter().map(|metric| (*metric, 0)).collect();
            pin(KeyGroups::classes(KeyClass::Metric, metric_of.clone(), Vec::new(), &all), metrics);
        }
        if !keys.is_empty() {
            pin(KeyGroups::pairs(keys.into_iter().map(|key| (key, 0)).collect()), BTreeSet::new());
        }
        views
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

    /// Pins all windows of one grain in a range that begins and ends with a window.
    pub fn pin_stretch(&self, grain: Grain, from_ms: i64, to_ms: i64) -> PinnedWindows {
        let all = || Wanted {
            metrics: (0..self.keys.metrics().len() as u32).collect(),
            keys: BTreeSet::new(),
        };
        // Each window is looked up in every block of its view, so a view must not have too many
        // windows.
        let view_ms =
            if grain == Grain::Minute { HOUR_MS } else { to_ms.saturating_sub(from_ms).max(1) };
        let starts = (from_ms..to_ms).step_by(view_ms as usize);
        let stretches = starts.map(|start_ms| (start_ms..to_ms.min(start_ms + view_ms), all()));
        self.pin(grain, stretches.collect(), || {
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
fn plan_of(grain: Grain, times: Range<i64>) -> ScanPlan {
    let buckets = ((times.end - times.start) / grain.ms()) as u32;
    let slice = |bucket: u32| {
        let from_ms = times.start + i64::from(bucket) * grain.ms();
        Slice { from_ms, to_ms: from_ms + grain.ms(), grain, bucket }
    };
    ScanPlan { slices: (0..buckets).map(slice).collect(), buckets }
}
