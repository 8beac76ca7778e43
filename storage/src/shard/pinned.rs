//! Reads complete windows at one log index, for exporters that copy them to other systems. The data
//! is pinned under the shard's lock, and read without the lock while the shard continues to change.
//! [`ShardState::changes_since`] tells an exporter what to read.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use hashbrown::HashMap;
use tallymesh_protocol::aggregate::{Accumulator, Distinct, Wants};
use tallymesh_protocol::hash::key_hash;
use tallymesh_protocol::key::{KeyView, MetricKind};
use tallymesh_protocol::limits::HLL_LG_K;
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
    /// The windows in memory, for each slice of `history`.
    views: Vec<Vec<PinnedView>>,
    /// The files of all views together, so that each file is decoded once.
    history: HistoryView,
    /// Numbers of the metrics whose keys are all read by some view. Empty if no file is read.
    whole: HashMap<MetricMark, u32>,
    /// Maps key hashes to ids, for the keys that the shard knows and that history files may
    /// contain. Empty if no file is read.
    numbers: HashMap<u128, KeyId>,
    /// Keys that only history files have, with ids above those of the shard.
    extra: ExtraKeys,
    /// Whether several metrics or times were requested, which could also be read one by one.
    is_divisible: bool,
    /// See [`Self::limited_to`].
    bytes_max: usize,
}

struct PinnedView {
    view: WindowView,
    /// The metrics whose keys are all read, including keys that the shard has removed.
    metrics: BTreeSet<u32>,
    from_files: Vec<WindowRow>,
}

impl PinnedView {
    fn selects(&self, key: KeyId, extra: &ExtraKeys) -> bool {
        match extra.get(key) {
            Some((_, metric)) => self.metrics.contains(&metric),
            None => self.view.selects(key),
        }
    }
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

/// Estimates the memory of a decoded window.
fn decoded_bytes(values: &Accumulator) -> usize {
    /// An exact set's own fields, and each of its hashes with the room to grow.
    const SET_BYTES: usize = 64;
    const MEMBER_BYTES: usize = 16;
    let identities = |set: &Distinct| match set {
        Distinct::Empty => 0,
        Distinct::Exact(_) => SET_BYTES + MEMBER_BYTES * set.estimate() as usize,
        Distinct::Sketch(_) => 1 << HLL_LG_K,
        Distinct::Shared(sets) => sets.iter().map(|set| set.bytes()).sum(),
    };
    size_of::<WindowRow>()
        + identities(&values.users)
        + identities(&values.sessions)
        + values.quantiles.heap_bytes()
}

impl PinnedWindows {
    /// Limits the memory for windows from history files, which are all decoded before the first is
    /// returned. A single hour or day of one metric is exempt, because nothing less can be pinned.
    #[must_use]
    pub fn limited_to(self, bytes_max: usize) -> Self {
        if self.is_divisible { Self { bytes_max, ..self } } else { self }
    }

    /// Whether these are windows of several days, whose history files take more than `bytes_max`.
    /// All of them have to be open at once. A day is exempt, because its files may all span it.
    pub fn exceeds_files(&self, bytes_max: u64) -> bool {
        self.history.spans_days() && self.history.bytes() > bytes_max
    }

    /// The last log entry that these windows include. It serves as their version: replicas that
    /// read at the same index get the same events, values and identities. Sums may differ in their
    /// last bits, because they depend on the order of additions.
    pub fn applied_index(&self) -> u64 {
        self.applied_index
    }

    pub(super) fn without_files(mut self, is_left_out: &dyn Fn(&KeptFile) -> bool) -> Self {
        self.history.leave_out(is_left_out);
        self
    }

    /// Opens the history files that are needed, and returns those that are not on this machine.
    pub fn open_history(&mut self, open: Opener<'_>) -> Vec<Arc<KeptFile>> {
        self.history.open(open)
    }

    /// Returns each window once, and the keys that only history files have. It fails if a file was
    /// not opened or cannot be read, because an incomplete window would be wrong.
    ///
    /// # Errors
    /// [`ScanStopped::History`], or [`ScanStopped::TooManyCells`] beyond [`Self::limited_to`].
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
        let Self { mut views, history, whole, numbers, mut extra, bytes_max, .. } = self;
        let (mut windows, mut bytes) = (0, 0);
        for part in history.parts() {
            let part = part?;
            let mut number = |key: &[u8]| {
                numbers.get(&key_hash(key)).copied().or_else(|| {
                    let texts = KeyView::parse(key)?;
                    let mark = MetricMark::new(texts.kind, texts.tenant, texts.metric);
                    Some(extra.number(key, *whole.get(&mark)?))
                })
            };
            let numbered: Vec<KeyId> =
                part.keys().iter().map(|key| number(key).unwrap_or(UNWANTED)).collect();
            let is_wanted =
                |place: u32| numbered.get(place as usize).is_some_and(|number| *number != UNWANTED);
            part.read(wants, &is_wanted, &|| false, &mut |slice, window| {
                let key = numbered[window.key as usize];
                let pinned = views[slice as usize].iter_mut().find(|of| of.selects(key, &extra));
                // The key may be wanted for other times only.
                let Some(pinned) = pinned else { return Ok(()) };
                let row = WindowRow { key, ..window.into_row()? };
                bytes += decoded_bytes(&row.values);
                if bytes > bytes_max {
                    return Err(ScanStopped::TooManyCells { cells_max: windows });
                }
                windows += 1;
                pinned.from_files.push(row);
                Ok(())
            })?;
        }
        let rows = move |pinned: PinnedView| pinned.view.into_rows(pinned.from_files, wants);
        Ok((views.into_iter().flatten().flat_map(rows), extra))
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
        let is_divisible =
            stretches.len() > 1 || wanted.iter().any(|of| of.metric != wanted[0].metric);
        let pinned = self.pin(grain, step.ms(), stretches, || self.wanted_keys(wanted));
        PinnedWindows { is_divisible, ..pinned }
    }

    /// Pins ranges of time of one length, given by their starts. `keys` returns the keys that they
    /// may contain.
    fn pin(
        &self,
        grain: Grain,
        length_ms: i64,
        stretches: BTreeMap<i64, Wanted>,
        keys: impl FnOnce() -> Vec<KeyId>,
    ) -> PinnedWindows {
        let slice =
            |(&from_ms, bucket)| Slice { from_ms, to_ms: from_ms + length_ms, grain, bucket };
        let slices: Vec<Slice> = stretches.keys().zip(0..).map(slice).collect();
        let history = self.windows.view_history(None, &slices);
        let (mut numbers, mut whole) = (HashMap::new(), HashMap::new());
        if !history.is_empty() {
            numbers = keys().into_iter().map(|id| (self.keys.hash(id), id)).collect();
            whole =
                self.marks_of(&stretches.values().flat_map(|of| &of.metrics).copied().collect());
        }
        let views = stretches.into_iter().map(|(from_ms, wanted)| {
            self.pin_views(&plan_of(grain, from_ms, from_ms + length_ms), wanted)
        });
        PinnedWindows {
            applied_index: self.applied_index,
            views: views.collect(),
            history,
            whole,
            numbers,
            extra: ExtraKeys { first: self.keys.len() as KeyId, ..ExtraKeys::default() },
            is_divisible: false,
            bytes_max: usize::MAX,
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
            views.push(PinnedView { view, metrics, from_files: Vec::new() });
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

    /// Pins all windows of one grain that begin in a range of whole hours, or of whole days for
    /// daily windows.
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
        self.pin(grain, view_ms, starts.map(|start_ms| (start_ms, all())).collect(), || {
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
