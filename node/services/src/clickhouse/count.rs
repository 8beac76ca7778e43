//! Reads a shard's counts from memory and files, for comparisons with ClickHouse.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use tallymesh_actors::ShardRouter;
use tallymesh_clickhouse::compare::{MetricName, Stretch, Sums};
use tallymesh_clickhouse::contents::Content;
use tallymesh_clickhouse::rows::date_time;
use tallymesh_protocol::aggregate::Wants;
use tallymesh_protocol::hash::{ShardId, key_hash};
use tallymesh_protocol::time::Grain;
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::shard::pinned::RowKeys;
use tallymesh_storage::windows::{Departed, LostWindows};

use super::HISTORY_TIMEOUT;
use super::read::{Expired, look, undecodable};

/// Keys and metric names of a shard. Metrics are only ever added.
pub struct Names {
    pub shard: ShardId,
    pub keys: Arc<RowKeys>,
    pub metrics: Vec<MetricName>,
    pub expired: Expired,
    /// ClickHouse may have the last copy of these windows.
    pub lost: LostWindows,
}

impl Names {
    pub fn of(shard: ShardId, state: &ShardState) -> Self {
        Self {
            shard,
            keys: state.row_keys().into(),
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

/// Passes the windows of a time range that ClickHouse can represent to `gather`. Returns the log
/// index that they reflect. Fails if the shard does not answer, or a file cannot be read. Keys
/// that are not in `known` are left out, as they will be exported as changes. Besides the number of
/// events, only the requested values are read.
pub async fn count<T: Send + 'static>(
    router: &ShardRouter,
    shard: ShardId,
    known: Option<&Arc<RowKeys>>,
    stretch: Stretch,
    wants: Wants,
    gather: impl FnOnce(&mut dyn Iterator<Item = Counted>) -> T + Send + 'static,
) -> Result<(u64, T), String> {
    let (Stretch { grain, from_ms, to_ms }, changes) = (stretch, known.map(|known| known.changes));
    let pin = move |state: &ShardState| {
        // If the keys have changed since `known` was read, the numbers of forgotten keys may have
        // been reassigned.
        let newer = (changes != Some(state.key_changes())).then(|| state.row_keys());
        (state.pin_stretch(grain, from_ms, to_ms), newer)
    };
    let silent = || format!("shard {shard} does not answer");
    let (mut pinned, newer) = look(router, shard, pin).await.ok_or_else(silent)?;
    let keys = newer.map(Arc::new).or_else(|| known.cloned()).ok_or_else(silent)?;
    router.open_history(&mut pinned, HISTORY_TIMEOUT).await.map_err(|problem| problem.detail)?;
    let index = pinned.applied_index();
    let read = tokio::task::spawn_blocking(move || {
        let (windows, extra) = pinned.read_only(wants).ok()?;
        let mut counted =
            windows.filter(|window| date_time(window.start_ms).is_some()).filter_map(|window| {
                let known = keys.keys.get(window.key as usize).copied();
                let (row_key, metric) = known.or_else(|| {
                    extra.get(window.key).map(|(key, metric)| (key_hash(key) as u64, metric))
                })?;
                let content = if wants == Wants::default() {
                    Content::default()
                } else {
                    Content::of(&window.values)
                };
                Some(Counted {
                    metric,
                    row_key,
                    start_ms: window.start_ms,
                    events: window.values.count,
                    content,
                })
            });
        Some(gather(&mut counted))
    });
    Ok((index, read.await.ok().flatten().ok_or_else(|| undecodable(shard))?))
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
