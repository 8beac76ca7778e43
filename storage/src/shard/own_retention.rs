//! Handles metrics that have a shorter retention than others: decides which windows have to be
//! deleted, and which data a query lacks as a result.

use std::collections::BTreeSet;
use std::sync::Arc;

use tallymesh_protocol::history::{HistoryEntry, Move, OfMetric};
use tallymesh_protocol::key::MetricKind;
use tallymesh_protocol::query::request::{MetricSelector, ScanPlan, ShardQuery};
use tallymesh_protocol::retention::{OwnRetention, Times};
use tallymesh_protocol::time::Grain;

use super::ShardState;
use super::keys::{KeyId, MetricKeys};
use crate::raw::ExpiredEarlier;
use crate::windows::{KeptFile, OwnGone};

/// Maximum number of metrics in one log entry.
const METRICS_AT_ONCE: usize = 256;

fn named(metric: &MetricKeys) -> OfMetric {
    OfMetric {
        tenant: metric.tenant.clone(),
        metric: metric.metric.clone(),
        is_defined: metric.kind == MetricKind::Defined,
    }
}

fn kind_of(of: &OfMetric) -> MetricKind {
    if of.is_defined { MetricKind::Defined } else { MetricKind::Default }
}

impl ShardState {
    /// The next entry that deletes windows which are past the retention of their metric. `kept`
    /// returns how long a metric of a tenant is kept.
    pub fn expiring(&self, kept: &dyn Fn(&str, &str) -> Times) -> Option<HistoryEntry> {
        let all = Times::of(&self.settings);
        for grain in Grain::ALL {
            let due = self.keys.metrics().iter().filter_map(|metric| {
                let own_ms = kept(&metric.tenant, &metric.metric).of_grain(grain)?;
                let is_shorter = all.of_grain(grain).is_none_or(|all_ms| own_ms < all_ms);
                let of = is_shorter.then(|| named(metric))?;
                let before_ms = self.windows.expires_before_ms(&of, grain, own_ms)?;
                // A deletion of nothing would still be remembered as a gap.
                self.earliest.may_be_before(before_ms).then_some((of, before_ms))
            });
            let due: Vec<(OfMetric, i64)> = due.take(METRICS_AT_ONCE).collect();
            let Some((first, before_ms)) = due.first() else { continue };
            let before_ms = self.windows.expires_at_once(first, grain, *before_ms);
            let gone_ms = |of: &OfMetric| self.windows.own_gone().before_ms(of, grain);
            let metrics = due
                .iter()
                .filter(|(of, own_ms)| *own_ms >= before_ms && gone_ms(of) < Some(before_ms))
                .map(|(of, _)| of.clone());
            let what = Move::Expire { grain, before_ms, metrics: metrics.collect() };
            return Some(HistoryEntry { number: self.windows.moves(), what });
        }
        let what = self.expiring_late_days(kept)?;
        Some(HistoryEntry { number: self.windows.moves(), what })
    }

    /// Repeats the deletion of days that were rolled up only after it, as after an import or a long
    /// downtime. The next regular one may be a month away, whereas finer windows have one daily.
    fn expiring_late_days(&self, kept: &dyn Fn(&str, &str) -> Times) -> Option<Move> {
        let (grain, all, metric_of) = (Grain::Day, self.keys.metrics(), self.keys.metric_of());
        let border_ms = |metric: &MetricKeys| {
            // The retention may have been raised since.
            let kept_ms = kept(&metric.tenant, &metric.metric).of_grain(grain)?;
            let gone_ms = self.own_gone().before_ms(&named(metric), grain)?;
            Some(gone_ms.min(self.log_time_ms.saturating_sub_unsigned(kept_ms)))
        };
        let borders_ms: Vec<Option<i64>> = all.iter().map(border_ms).collect();
        let latest_ms = *borders_ms.iter().flatten().max()?;
        self.windows.late_days(latest_ms).find_map(|(before_ms, keys)| {
            let due: BTreeSet<usize> = keys
                .filter_map(|key| Some(*metric_of.get(key as usize)? as usize))
                .filter(|at| borders_ms.get(*at).copied().flatten() >= Some(before_ms))
                .collect();
            let metrics = due.iter().take(METRICS_AT_ONCE).map(|at| named(&all[*at])).collect();
            (!due.is_empty()).then_some(Move::Expire { grain, before_ms, metrics })
        })
    }

    /// The entry that tells the shard the current retention of raw events by name, if it does not
    /// have it yet.
    pub fn keeping_raw(&self, own: &OwnRetention) -> Option<HistoryEntry> {
        let is_known = self.raw.own().map_or(own.is_none(), |known| *known == *own);
        (!is_known).then(|| HistoryEntry {
            number: self.windows.moves(),
            what: Move::KeepRaw { own: own.clone() },
        })
    }

    /// The raw events that expired under earlier settings. History files may still have them.
    pub fn expired_earlier(&self) -> &Arc<ExpiredEarlier> {
        self.raw.expired_earlier()
    }

    /// Deletes the windows of some metrics.
    pub(super) fn expire_own(&mut self, grain: Grain, before_ms: i64, metrics: &[OfMetric]) {
        let metrics_here =
            metrics.iter().filter_map(|of| self.keys.metric(kind_of(of), &of.tenant, &of.metric));
        // This includes the `__other__` keys of the metrics.
        let gone: BTreeSet<KeyId> = metrics_here
            .flat_map(|metric| metric.ids.iter().chain(&metric.others))
            .copied()
            .collect();
        let mut is_gone = vec![false; gone.last().map_or(0, |last| *last as usize + 1)];
        gone.into_iter().for_each(|key| is_gone[key as usize] = true);
        self.windows.expire_own(grain, before_ms, metrics, &|key| {
            is_gone.get(key as usize).copied().unwrap_or(false)
        });
    }

    /// A history file, among those that `can_read` accepts, that must be rewritten without expired
    /// metrics.
    pub fn file_with_expired(&self, can_read: impl Fn(&str) -> bool) -> Option<Arc<KeptFile>> {
        let gone = Some(self.own_expired()).filter(|gone| !gone.is_empty())?;
        let mut files = self.history_files().iter();
        files.find(|kept| gone.is_due(&kept.file) && can_read(&kept.file.name)).cloned()
    }

    /// The windows that history files must be written without. That is less than
    /// [`Self::own_gone`] once a retention has been raised, because events may have been imported
    /// into that time since.
    pub fn own_expired(&self) -> OwnGone {
        let own = self.raw.own().filter(|own| !own.is_none());
        self.own_gone().within(|of, grain| {
            let general = || Times::of(&self.settings);
            let kept = own.map_or_else(general, |own| own.of(&of.tenant, &of.metric));
            Some(self.log_time_ms.saturating_sub_unsigned(kept.of_grain(grain)?))
        })
    }

    /// A history file, among those that `can_read` accepts, that should be rewritten without the
    /// windows before the returned time, because they are past the general retention.
    pub fn file_to_trim(&self, can_read: impl Fn(&str) -> bool) -> Option<(Arc<KeptFile>, i64)> {
        self.windows.file_to_trim(can_read).map(|(kept, from_ms)| (kept.clone(), from_ms))
    }

    /// Event time before which windows of any metric may have expired or been evicted, UTC
    /// milliseconds.
    pub fn kept_from_ms(&self, grain: Grain) -> Option<i64> {
        self.windows.expired_before_ms(grain).max(self.whole_since.of(grain))
    }

    /// Returns which windows were deleted because of per-metric retention settings.
    pub fn own_gone(&self) -> &Arc<OwnGone> {
        self.windows.own_gone()
    }

    /// Whether a query covers windows that are past the retention of its metric.
    pub(super) fn lacks_own(&self, query: &ShardQuery, plan: &ScanPlan) -> bool {
        let selects = |of: &OfMetric| {
            of.tenant == query.tenant
                && match &query.metric {
                    MetricSelector::All => !of.is_defined,
                    MetricSelector::AllDefined => of.is_defined,
                    MetricSelector::Event(name) => !of.is_defined && of.metric == *name,
                    MetricSelector::Defined(name) => of.is_defined && of.metric == *name,
                    MetricSelector::Events(_) => false,
                }
        };
        let mut gone = self.own_gone().iter().filter(|(of, _)| selects(of));
        gone.any(|(_, before)| {
            plan.slices.iter().any(|slice| Some(slice.from_ms) < before[slice.grain as usize])
        })
    }
}
