//! Reads windows of a shard as rows for ClickHouse.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use tallymesh_actors::{Agreed, ShardRouter};
use tallymesh_clickhouse::compare::MetricName;
use tallymesh_clickhouse::flush::{ChangedKey, Changes, MetricHour, Wanted};
use tallymesh_clickhouse::rows::{Row, date_time, version};
use tallymesh_cluster::meta::clickhouse::Spreads;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::OfMetric;
use tallymesh_protocol::key::{DEFAULT_DIMENSIONS, KeyView, MetricKind};
use tallymesh_protocol::retention::Retention;
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::Grain;
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::shard::pinned::{PinnedKeys, PinnedWindows, WindowReader, WindowsOf};
use tallymesh_storage::windows::{LostWindows, OwnGone};
use tokio::time::Instant;

use super::files::{BatchFiles, ReadError};
use super::{Export, SHARD_TIMEOUT};

/// Size of the history files of one grain that a page reads, in bytes, unless a single day has more.
/// This bounds the removed keys that the page collects, and what a failure makes it read again.
const FILES_BYTES_MAX: u64 = 64 << 20;

/// Runs a function on the shard's state and returns its result. `None` if another node leads the
/// shard, or the shard does not respond.
pub async fn look<T: Send + 'static>(
    router: &ShardRouter,
    shard: ShardId,
    look: impl FnOnce(&ShardState) -> T + Send + 'static,
) -> Option<T> {
    router.look(shard, Instant::now() + SHARD_TIMEOUT, look).await.ok()
}

/// Returns what has changed in a shard after log entry `since`.
pub fn changes(state: &ShardState, since: u64) -> Changes {
    let changes = state.changes_since(since);
    let changed_key = |id: u32| state.key(id).map(|key| ChangedKey::new(id, &key));
    let hours = changes.hours.iter().map(|hour| Wanted {
        hour: MetricHour { metric: hour.metric, hour_ms: hour.hour_ms },
        keys: hour.keys().and_then(|ids| ids.iter().copied().map(changed_key).collect()),
    });
    Changes {
        until: changes.until,
        // Rows of replaced windows have to be found and marked as deleted.
        everything: changes.everything || state.swapped_index() > since,
        closed_ms: changes.watermark_ms,
        hours: hours.collect(),
    }
}

/// Event time from which the windows of a grain are complete for some metric, UTC milliseconds.
pub fn whole_from_ms(agreed: &Agreed, grain: Grain, now_ms: i64) -> i64 {
    let mut longest = agreed.retention_of_shards();
    if has_own_times(agreed) {
        // A metric with a longer retention has lost nothing to an earlier general one.
        longest.whole_since = agreed.state().evicted;
    }
    kept_from_ms(&longest, grain, now_ms)
}

fn kept_from_ms(retention: &Retention, grain: Grain, now_ms: i64) -> i64 {
    let since = &retention.whole_since;
    let (kept_ms, whole_ms) = match grain {
        Grain::Minute => (retention.minute_ms, since.minute_ms),
        Grain::Hour => (retention.hour_ms, since.hour_ms),
        Grain::Day => (retention.day_ms, since.day_ms),
    };
    let expired_ms = kept_ms.map_or(i64::MIN, |kept_ms| now_ms.saturating_sub_unsigned(kept_ms));
    expired_ms.max(whole_ms.unwrap_or(i64::MIN))
}

/// Whether some metrics have, or once had, a shorter retention than others. Lengthening a retention
/// does not bring windows back.
fn has_own_times(agreed: &Agreed) -> bool {
    agreed.own_retention().is_some() || !agreed.state().own_whole.is_none()
}

/// What a shard has deleted for its age. The cluster's settings do not always show that: this node
/// may be behind, and they do not record every combination of earlier exceptions.
pub struct Expired {
    before_ms: [Option<i64>; 3],
    own: Arc<OwnGone>,
}

impl Expired {
    pub fn of(state: &ShardState) -> Self {
        let before_ms = Grain::ALL.map(|grain| state.kept_from_ms(grain));
        Self { before_ms, own: state.own_gone().clone() }
    }

    /// Like [`whole_from_ms`], for one metric in this shard.
    pub fn whole_from_ms(
        &self,
        agreed: &Agreed,
        (kind, tenant, metric): &MetricName,
        grain: Grain,
        now_ms: i64,
    ) -> i64 {
        let retention = agreed.retention_of(&Tenant::new(tenant), metric);
        let (tenant, metric) = (tenant.clone(), metric.clone());
        let of = OfMetric { tenant, metric, is_defined: *kind == MetricKind::Defined };
        let gone_ms = self.own.before_ms(&of, grain).max(self.before_ms[grain as usize]);
        kept_from_ms(&retention, grain, now_ms).max(gone_ms.unwrap_or(i64::MIN))
    }
}

/// The names of the dimensions in the keys of a defined metric. Keys outlast the removal of their
/// metric, or of its last dimensions.
fn dimensions_of(agreed: &Agreed, tenant: &str, metric: &str) -> Vec<String> {
    let defined = agreed.definitions_of(&Tenant::new(tenant)).get(metric);
    let mut names = defined.map(|known| known.definition.dimensions.clone()).unwrap_or_default();
    let mut former = agreed.state().former_dimensions();
    if let Some((.., all)) = former.find(|of| (of.0.as_str(), of.1) == (tenant, metric)) {
        names.extend(all.iter().skip(names.len()).cloned());
    }
    names
}

/// Encoded rows, by shard of ClickHouse and by grain.
pub type Bodies = BTreeMap<(usize, Grain), Vec<u8>>;

/// Reads the windows of one batch of changes and encodes them as rows.
pub struct RollupReader {
    shard: ShardId,
    spreads: Spreads,
    keys: PinnedKeys,
    grains: Vec<GrainWindows>,
    version: u64,
    agreed: Arc<Agreed>,
    default_dimensions: Vec<String>,
    /// Dimension names by tenant and metric.
    defined_dimensions: HashMap<String, HashMap<String, Vec<String>>>,
    /// Since when windows are complete, by tenant, metric and grain. `None` if all metrics have the
    /// same retention.
    own_whole_from_ms: Option<HashMap<(MetricName, Grain), i64>>,
    expired: Expired,
    lost: LostWindows,
    now_ms: i64,
    rows: u64,
}

struct GrainWindows {
    grain: Grain,
    /// Windows before this time are incomplete on the shard. ClickHouse may still have complete
    /// ones.
    whole_from_ms: i64,
    windows: WindowReader,
}

/// Why [`RollupReader::append_rows`] has stopped.
pub enum Appended {
    All,
    /// The bodies have reached their size.
    Enough,
    /// The next rows need [`RollupReader::read_files`].
    UpToFiles,
}

impl RollupReader {
    /// Starts reading the wanted windows of a shard.
    pub async fn begin(
        export: &Export,
        shard: ShardId,
        wanted: &[Wanted],
        files: &mut BatchFiles<'_>,
    ) -> Result<Self, ReadError> {
        let now_ms = export.clock.wall_ms();
        let (wanted, grains) = (wanted.to_vec(), export.grains.clone());
        let pin = move |state: &ShardState| {
            let of = |wanted: &Wanted| WindowsOf {
                metric: wanted.hour.metric,
                time_ms: wanted.hour.hour_ms,
                keys: wanted.key_ids(|id| state.key(id)),
            };
            let windows: Vec<WindowsOf> = wanted.iter().map(of).collect();
            let pinned: Vec<(Grain, PinnedWindows)> = grains
                .into_iter()
                .map(|grain| (grain, state.pin_windows(grain, &windows)))
                .collect();
            let lost = state.lost_windows().clone();
            (state.applied_index(), state.pin_keys(&windows), pinned, Expired::of(state), lost)
        };
        // Read the epoch before the data: if it increases meanwhile, the rows must not seem newer
        // than they are.
        let epoch = export.epoch();
        let (index, keys, pinned, expired, lost) =
            look(&export.router, shard, pin).await.ok_or(ReadError::NoAnswer)?;
        if pinned.iter().any(|(_, windows)| windows.exceeds_files(FILES_BYTES_MAX)) {
            return Err(ReadError::Undecodable);
        }
        export.router.know_definitions_of(shard).await.map_err(|_| ReadError::NoAnswer)?;
        let agreed = export.router.agreed();
        let mut grains = Vec::with_capacity(pinned.len());
        for (grain, pinned) in pinned {
            let windows = files.begin(pinned).await?;
            let whole_from_ms = whole_from_ms(&agreed, grain, now_ms)
                .max(expired.before_ms[grain as usize].unwrap_or(i64::MIN));
            grains.push(GrainWindows { grain, whole_from_ms, windows });
        }
        Ok(Self {
            shard,
            spreads: export.spreads(),
            keys,
            grains,
            version: version(epoch, index),
            own_whole_from_ms: has_own_times(&agreed).then(HashMap::new),
            expired,
            lost,
            now_ms,
            agreed,
            default_dimensions: DEFAULT_DIMENSIONS.map(str::to_owned).to_vec(),
            defined_dimensions: HashMap::new(),
            rows: 0,
        })
    }

    /// Reads the files that the next rows need.
    pub async fn read_files(mut self, files: &mut BatchFiles<'_>) -> Result<Self, ReadError> {
        if let Some(of_grain) = self.grains.pop() {
            let windows = files.feed(of_grain.windows).await?;
            self.grains.push(GrainWindows { windows, ..of_grain });
        }
        Ok(self)
    }

    /// Appends rows until the bodies reach `bytes_max`.
    pub fn append_rows(&mut self, bodies: &mut Bodies, bytes_max: usize) -> Appended {
        let mut bytes: usize = bodies.values().map(Vec::len).sum();
        while let Some(GrainWindows { grain, whole_from_ms, windows }) = self.grains.last_mut() {
            let Some(window) = windows.next_window() else {
                if !windows.is_finished() {
                    return Appended::UpToFiles;
                }
                self.grains.pop();
                continue;
            };
            let of_files = || KeyView::parse(windows.extra_keys().get(window.key)?.0);
            let key = self.keys.get(window.key).or_else(of_files);
            let (Some(key), Some(time)) = (key, date_time(window.start_ms)) else { continue };
            let start = window.start_ms..window.start_ms + 1;
            if window.start_ms < *whole_from_ms || self.lost.of(key.tenant).touch(*grain, start) {
                continue;
            }
            if let Some(known) = &mut self.own_whole_from_ms {
                let place = ((key.kind, key.tenant.to_owned(), key.metric.to_owned()), *grain);
                let of = |(metric, grain): &(MetricName, Grain)| {
                    self.expired.whole_from_ms(&self.agreed, metric, *grain, self.now_ms)
                };
                if window.start_ms < *known.entry(place).or_insert_with_key(of) {
                    continue;
                }
            }
            let dimensions = match key.kind {
                MetricKind::Default => &self.default_dimensions,
                MetricKind::Defined => {
                    if !self
                        .defined_dimensions
                        .get(key.tenant)
                        .is_some_and(|of_tenant| of_tenant.contains_key(key.metric))
                    {
                        let dimensions = dimensions_of(&self.agreed, key.tenant, key.metric);
                        self.defined_dimensions
                            .entry(key.tenant.to_owned())
                            .or_default()
                            .insert(key.metric.to_owned(), dimensions);
                    }
                    &self.defined_dimensions[key.tenant][key.metric]
                }
            };
            let body = bodies
                .entry((self.spreads.place_of(self.shard.0, window.start_ms), *grain))
                .or_default();
            let before = body.len();
            Row { key, dimensions, time, shard: self.shard, version: self.version }
                .put(body, &window.values);
            bytes += body.len() - before;
            self.rows += 1;
            if bytes >= bytes_max {
                return Appended::Enough;
            }
        }
        Appended::All
    }

    /// Version of all rows.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Number of rows since the last call.
    pub fn take_rows(&mut self) -> u64 {
        std::mem::take(&mut self.rows)
    }
}
