//! Metrics with a shorter retention than others. Log entries delete their expired windows: from
//! blocks at once, and from history files as these are rewritten.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::history::{HistoryFile, OfMetric};
use tallymesh_protocol::key::{KeyView, MetricKind};
use tallymesh_protocol::time::{DAY_MS, Grain, MINUTE_MS};

use super::FileKeys;
use crate::checksum;
use crate::windows::{
    TICK_MERGE_BYTES_MAX, WindowStore, dropped_before_ms, partition_span_ms, partition_start_ms,
};

/// Minute and hour windows are deleted a day at a time, so that few log entries are needed.
const AT_ONCE_MS: i64 = DAY_MS;
/// Longest time for which an expired partition is kept for running queries.
const DELAY_MS_MAX: i64 = DAY_MS;
/// Late days are left alone for this long after a write, so that a running import does not cause a
/// deletion for each of its writes.
const LATE_QUIET_MS: i64 = MINUTE_MS;
/// Marker in the name of a history file that was rewritten without some metrics. It comes before
/// the suffix.
const MARK: &str = "-without";
const END: &str = ".parquet";

/// Records which windows were deleted because of per-metric retention. Part of the replicated
/// state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(OfMetric, Before)>", into = "Vec<(OfMetric, Before)>")]
pub struct OwnGone(BTreeMap<OfMetric, Before>);

/// For each grain, the windows that began before this time are deleted, UTC milliseconds.
type Before = [Option<i64>; 3];

impl From<Vec<(OfMetric, Before)>> for OwnGone {
    fn from(all: Vec<(OfMetric, Before)>) -> Self {
        Self(all.into_iter().collect())
    }
}

impl From<OwnGone> for Vec<(OfMetric, Before)> {
    fn from(gone: OwnGone) -> Self {
        gone.0.into_iter().collect()
    }
}

impl OwnGone {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&OfMetric, &Before)> {
        self.0.iter()
    }

    /// Time before which the windows of a metric are deleted.
    pub fn before_ms(&self, of: &OfMetric, grain: Grain) -> Option<i64> {
        self.0.get(of)?[grain as usize]
    }

    fn raise(&mut self, of: &OfMetric, grain: Grain, before_ms: i64) {
        let known = &mut self.0.entry(of.clone()).or_default()[grain as usize];
        *known = (*known).max(Some(before_ms));
    }

    /// These times, but none later than the one before which a metric has expired by now, if any.
    #[must_use]
    pub fn within(&self, expired_ms: impl Fn(&OfMetric, Grain) -> Option<i64>) -> Self {
        let lowered = |(of, before): (&OfMetric, &Before)| {
            (of.clone(), Grain::ALL.map(|grain| before[grain as usize].min(expired_ms(of, grain))))
        };
        Self(self.0.iter().map(lowered).collect())
    }

    /// Returns the metrics that have expired for the whole time range of a file.
    fn out_of<'a>(&'a self, file: &'a HistoryFile) -> impl Iterator<Item = &'a OfMetric> {
        let is_out = |(of, before): &(&OfMetric, &Before)| {
            of.tenant == file.tenant && before[file.grain as usize] >= Some(file.to_ms)
        };
        self.0.iter().filter(move |entry| !file.is_raw() && is_out(entry)).map(|(of, _)| of)
    }

    /// Whether a file has to be rewritten without some metrics, or at least checked.
    pub fn is_due(&self, file: &HistoryFile) -> bool {
        self.out_of(file).next().is_some() && !file.name.ends_with(&self.mark_of(file))
    }

    fn mark_of(&self, file: &HistoryFile) -> String {
        let names = self.out_of(file).flat_map(|of| {
            of.metric.bytes().map(u64::from).chain([256 + u64::from(of.is_defined)])
        });
        format!("{MARK}{:08x}{END}", checksum::of(names) as u32)
    }

    /// Records in a file's name which metrics were left out, so that the file is not checked again.
    pub fn mark(&self, file: &mut HistoryFile) {
        if self.out_of(file).next().is_none() {
            return;
        }
        let stem = file.name.strip_suffix(END).unwrap_or(&file.name);
        let stem = stem.split_once(MARK).map_or(stem, |(stem, _)| stem);
        file.name = format!("{stem}{}", self.mark_of(file));
    }

    /// Like [`Self::mark`], for a file that was written without leaving anything out. It has
    /// expired metrics if their events were imported late, and is then left to be rewritten.
    pub fn mark_if_without(&self, keys: &FileKeys, file: &mut HistoryFile) {
        let is_out = |key: KeyView<'_>| self.before_of(&key, file.grain) >= Some(file.to_ms);
        if self.out_of(file).next().is_some() && !keys.iter().filter_map(KeyView::parse).any(is_out)
        {
            self.mark(file);
        }
    }

    /// Time before which the windows of a key are deleted.
    pub fn before_of(&self, key: &KeyView<'_>, grain: Grain) -> Option<i64> {
        if self.is_empty() {
            return None;
        }
        let (tenant, metric) = (key.tenant.to_owned(), key.metric.to_owned());
        self.before_ms(
            &OfMetric { tenant, metric, is_defined: key.kind == MetricKind::Defined },
            grain,
        )
    }
}

impl WindowStore {
    pub fn own_gone(&self) -> &Arc<OwnGone> {
        &self.history.own_gone
    }

    /// Returns the time before which the windows of a metric with a retention of `kept_ms` should
    /// now be deleted, or `None` if that is not worth a log entry. Deletion is delayed by a
    /// partition, or a day at most, so that a query that was planned just before still finds them.
    pub fn expires_before_ms(&self, of: &OfMetric, grain: Grain, kept_ms: u64) -> Option<i64> {
        let span_ms = partition_span_ms(grain);
        let before_ms = partition_start_ms(
            grain,
            self.log_time_ms
                .saturating_sub_unsigned(kept_ms)
                .saturating_sub(span_ms.min(DELAY_MS_MAX)),
        );
        let gone_ms = self.history.own_gone.before_ms(of, grain);
        gone_ms
            .is_none_or(|gone_ms| before_ms >= gone_ms.saturating_add(AT_ONCE_MS.max(span_ms)))
            .then_some(before_ms)
    }

    /// Lowers `before_ms` so that the deletion covers about as many bytes as one tick may merge,
    /// counting from where the previous deletion ended.
    pub fn expires_at_once(&self, of: &OfMetric, grain: Grain, before_ms: i64) -> i64 {
        let gone_ms = self.history.own_gone.before_ms(of, grain).unwrap_or(i64::MIN);
        let mut bytes = 0;
        for (start_ms, partition) in
            self.levels[grain as usize].range(gone_ms.min(before_ms)..before_ms)
        {
            bytes +=
                partition.blocks.iter().map(|stored| stored.block.bytes().len()).sum::<usize>();
            if bytes >= TICK_MERGE_BYTES_MAX {
                return (start_ms + partition_span_ms(grain)).min(before_ms);
            }
        }
        before_ms
    }

    /// The partitions of days that end by `before_ms` and may have been written to after
    /// [`Self::expires_before_ms`] had passed them: the end of each, and the keys of its windows.
    pub fn late_days(
        &self,
        before_ms: i64,
    ) -> impl Iterator<Item = (i64, impl Iterator<Item = u32>)> {
        self.levels[Grain::Day as usize].iter().filter_map(move |(start_ms, partition)| {
            let end_ms = start_ms + partition_span_ms(Grain::Day);
            let is_late = end_ms <= before_ms && partition.last_write_ms >= end_ms + DELAY_MS_MAX;
            let is_quiet =
                partition.last_write_ms.saturating_add(LATE_QUIET_MS) <= self.log_time_ms;
            // A shard with an unreadable block stops, and gets here again once it is repaired.
            let readable = partition.blocks.iter().filter_map(|stored| stored.block.counts().ok());
            let keys = readable.flat_map(|columns| columns.keys.iter());
            (is_late && is_quiet).then_some((end_ms, keys.map(|key| key.to_native())))
        })
    }

    /// Deletes windows of some metrics. `is_gone` returns whether a key belongs to one of them.
    pub fn expire_own(
        &mut self,
        grain: Grain,
        before_ms: i64,
        metrics: &[OfMetric],
        is_gone: &dyn Fn(u32) -> bool,
    ) {
        let (span_ms, next_block_id, expired) =
            (partition_span_ms(grain), &mut self.next_block_id, &mut self.history.expired);
        self.levels[grain as usize].retain(|start_ms, partition| {
            // Blocks that are not rolled up yet are still needed for coarser windows.
            if start_ms.saturating_add(span_ms) > before_ms || !partition.is_rolled_up() {
                return true;
            }
            partition.take_out(next_block_id, &|key, _| is_gone(key), &mut |_| *expired += 1);
            !partition.blocks.is_empty()
        });
        let gone = Arc::make_mut(&mut self.history.own_gone);
        metrics.iter().for_each(|of| gone.raise(of, grain, before_ms));
    }

    /// A history file, among those that `can_read` accepts, that begins with days whose windows are
    /// no longer in blocks because of the general retention. Also returns the end of these days.
    ///
    /// A file may span a month, and is only dropped when all of it has expired. The returned time
    /// advances by whole days, so a file is rewritten at most once a day. One that has a storage
    /// class never is, because each of its versions would be billed for months.
    pub fn file_to_trim(
        &self,
        can_read: impl Fn(&str) -> bool,
    ) -> Option<(&Arc<super::KeptFile>, i64)> {
        let borders_ms = Grain::ALL.map(|grain| {
            let dropped_ms = dropped_before_ms(grain, self.expired_before_ms(grain)?);
            Some(Grain::Day.floor(dropped_ms.max(i64::MIN / 2)))
        });
        self.history.files.iter().find_map(|kept| {
            let border_ms = borders_ms[kept.file.grain as usize]?;
            let is_due = kept.file.from_ms < border_ms && kept.is_whole() && kept.class().is_none();
            (is_due && can_read(&kept.file.name)).then_some((kept, border_ms))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_file_says_what_was_removed_from_it() {
        let of = |metric: &str| OfMetric {
            tenant: "default".to_owned(),
            metric: metric.to_owned(),
            is_defined: false,
        };
        let mut file = HistoryFile {
            tenant: "default".to_owned(),
            grain: Grain::Minute,
            from_ms: 0,
            to_ms: 100,
            name: "default/rollups_1m/data/month=1970-01/0-7-0123456789abcdef.parquet".to_owned(),
            bytes: 1,
            sha256: String::new(),
            windows: 1,
            events: 1,
            merges: 0,
            arrived_ms: None,
        };
        let mut gone = OwnGone::default();
        gone.raise(&of("debug"), Grain::Minute, 99);
        assert!(!gone.is_due(&file), "a part of it is still kept");
        for metric in ["debug", "trace"] {
            gone.raise(&of(metric), Grain::Minute, 100);
            assert!(gone.is_due(&file), "{}", file.name);
            gone.mark(&mut file);
            assert!(
                !gone.is_due(&file)
                    && file.name.matches(MARK).count() == 1
                    && file.name.ends_with(END),
                "{}",
                file.name
            );
        }
        let again: OwnGone =
            serde_json::from_slice(&serde_json::to_vec(&gone).expect("writes")).expect("reads");
        assert_eq!(again, gone);
    }
}
