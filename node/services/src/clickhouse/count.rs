//! Reads a shard's counts from memory and files, for comparisons with ClickHouse.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use tallymesh_actors::ShardRouter;
use tallymesh_clickhouse::compare::{MetricName, Stretch, Sums};
use tallymesh_clickhouse::contents::Content;
use tallymesh_clickhouse::rows::date_time;
use tallymesh_protocol::aggregate::Wants;
use tallymesh_protocol::hash::{ShardId, key_hash};
use tallymesh_protocol::time::Grain;
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::shard::pinned::{ExtraKeys, RowKeys};
use tallymesh_storage::windows::{Departed, LostWindows, WindowRow};

use super::HISTORY_TIMEOUT;
use super::read::{Expired, look};
use crate::lake::Feeder;

/// Keys and metric names of a shard. Metrics are only ever added.
pub struct Names {
    pub shard: ShardId,
    /// [`count`] replaces them if ids have been reused.
    pub keys: Mutex<Arc<RowKeys>>,
    pub metrics: Vec<MetricName>,
    pub expired: Expired,
    /// ClickHouse may have the last copy of these windows.
    pub lost: LostWindows,
}

impl Names {
    pub fn of(shard: ShardId, state: &ShardState) -> Self {
        Self {
            shard,
            keys: Mutex::new(Arc::new(state.row_keys())),
            metrics: state.metric_names(),
            expired: Expired::of(state),
            lost: state.lost_windows().clone(),
        }
    }
}

/// The content of a window.
#[derive(Clone, Copy, Debug)]
pub struct Counted {
    pub metric: u32,
    pub row_key: u64,
    pub start_ms: i64,
    pub events: u64,
    /// Contains only the values that were requested.
    pub content: Content,
}

/// Everything that an audit compares.
pub const CONTENT: Wants =
    Wants { values: true, last: false, users: true, sessions: false, quantiles: false };

/// Adds the windows of a time range that ClickHouse can represent to `all`, and returns it with the
/// log index that they reflect. Fails if the shard does not answer, or a file cannot be read. Keys
/// that are not in `known` are left out, as they will be exported as changes. Besides the number of
/// events, only the requested values are read.
pub async fn count<T: Send + 'static>(
    feeder: &mut Feeder,
    shard: ShardId,
    known: Option<&Mutex<Arc<RowKeys>>>,
    stretch: Stretch,
    wants: Wants,
    all: T,
    mut add: impl FnMut(&mut T, Counted) + Send + 'static,
) -> Result<(u64, T), String> {
    let Stretch { grain, from_ms, to_ms } = stretch;
    let older: Option<Arc<RowKeys>> = known.map(|known| known.lock().clone());
    let changes = older.as_ref().map(|keys| keys.changes);
    let pin = move |state: &ShardState| {
        // If the keys have changed since `known` was read, the numbers of forgotten keys may have
        // been reassigned.
        let newer = (changes != Some(state.key_changes())).then(|| state.row_keys());
        (state.pin_stretch(grain, from_ms, to_ms), newer)
    };
    let silent = || format!("shard {shard} does not answer");
    let (pinned, newer) = look(feeder.router(), shard, pin).await.ok_or_else(silent)?;
    let keys = newer.map(Arc::new).or(older).ok_or_else(silent)?;
    if let Some(known) = known {
        *known.lock() = keys.clone();
    }
    let index = pinned.applied_index();
    let add_row = move |all: &mut T, window: WindowRow, extra: &ExtraKeys| {
        let WindowRow { key, start_ms, values } = window;
        let of_files = || extra.get(key).map(|(key, metric)| (key_hash(key) as u64, metric));
        let known = keys.keys.get(key as usize).copied().or_else(of_files);
        let (Some((row_key, metric)), Some(_)) = (known, date_time(start_ms)) else { return };
        let content =
            if wants == Wants::default() { Content::default() } else { Content::of(&values) };
        add(all, Counted { metric, row_key, start_ms, events: values.count, content });
    };
    let all = feeder.fold(pinned, wants, all, add_row).await.map_err(|error| error.to_string())?;
    Ok((index, all))
}

/// Days (their start, UTC milliseconds) for which a shard has windows of a grain.
pub struct Days {
    in_memory: BTreeSet<i64>,
    departed: Vec<Departed>,
}

impl Days {
    pub fn of(state: &ShardState, grain: Grain) -> Self {
        Self { in_memory: state.days(grain), departed: state.departed(grain) }
    }

    /// Returns the days that may differ from ClickHouse, whose daily sums are in `theirs`. A file
    /// is not read if ClickHouse has exactly as many events for its days. If a file cannot be read,
    /// `on_unreadable` gets the reason: it may fail, or else that file's days are left out.
    pub async fn unsure<E>(
        &self,
        router: &ShardRouter,
        within: &Range<i64>,
        theirs: &BTreeMap<i64, Sums>,
        mut on_unreadable: impl FnMut(String) -> Result<(), E>,
    ) -> Result<BTreeSet<i64>, E> {
        let mut unreadable = Vec::new();
        let mut days: BTreeSet<i64> = theirs.keys().copied().collect();
        for departed in self.departed.iter().filter(|departed| {
            departed.times.start < within.end && within.start < departed.times.end
        }) {
            let is_whole = departed.files.iter().all(|kept| kept.is_whole());
            if is_whole
                && theirs.range(departed.times.clone()).map(|(_, sums)| sums.events).sum::<u64>()
                    == departed.events
            {
                days.retain(|day_ms| !departed.times.contains(day_ms));
                continue;
            }
            for kept in &departed.files {
                match router.days_of_history(kept, HISTORY_TIMEOUT).await {
                    Ok(of_file) => days.extend(of_file),
                    Err(problem) => {
                        on_unreadable(problem.detail)?;
                        unreadable.push(Grain::Day.floor(kept.file.from_ms)..kept.file.to_ms);
                    }
                }
            }
        }
        days.extend(&self.in_memory);
        days.retain(|day_ms| !unreadable.iter().any(|times| times.contains(day_ms)));
        Ok(days)
    }
}

/// Returns at least one time in each month for which the shard has windows. Times in other months
/// may be included.
pub fn times(state: &ShardState, grain: Grain) -> BTreeSet<i64> {
    // All windows of a file are in the same month.
    let files = state.history_files().iter().filter(|kept| kept.file.grain == grain);
    state.days(grain).into_iter().chain(files.map(|kept| kept.file.from_ms)).collect()
}

#[cfg(test)]
mod tests {
    use tallymesh_protocol::time::DAY_MS;

    use super::*;
    use crate::config::Config;
    use crate::config::units::ByteSize;
    use crate::lake::History;
    use crate::node::machine::{Machine, node_options};

    #[tokio::test(flavor = "multi_thread")]
    async fn outdated_keys_are_copied_once_and_not_for_each_day() {
        let (dir, mut config) = (tempfile::tempdir().unwrap(), Config::default());
        config.node.data_dir = dir.path().display().to_string();
        (config.cluster.shards, config.dedup.memory) = (1, ByteSize::mib(16));
        let machine = Machine::this_one();
        let router = ShardRouter::start(node_options(&config, &machine)).await.expect("starts");
        let history = History::open(&config, &router).expect("opens");
        let mut feeder = Feeder::new(&history, &router, HISTORY_TIMEOUT);
        router.capture_shard(ShardId(0), HISTORY_TIMEOUT).await.expect("has a leader");
        let known = Mutex::new(Arc::new(RowKeys { changes: u64::MAX, keys: Vec::new() }));
        for (from_ms, is_kept) in [(0, false), (DAY_MS, true)] {
            let before = known.lock().clone();
            let day = Stretch { grain: Grain::Day, from_ms, to_ms: from_ms + DAY_MS };
            count(&mut feeder, ShardId(0), Some(&known), day, CONTENT, (), |(), _| ())
                .await
                .unwrap();
            let after = known.lock().clone();
            assert_eq!(Arc::ptr_eq(&before, &after), is_kept);
        }
        router.shutdown().await;
    }
}
