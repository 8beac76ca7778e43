//! When data may exceed its share of a disk: while replicas are expected to leave, and for a while
//! after it is found far above it. See `ops/adr/2027-01-03-grace-before-deleting.md`.

use tallymesh_cluster::services::room::TEMPORARY_LOAD_MAX;
use tallymesh_protocol::time::{MINUTE_MS, rfc3339};
use tallymesh_replica::ShardStatus;
use tallymesh_storage::disk::Space;

use super::store_disk::stored_bytes;
use super::{DiskBudget, bytes_here, exceeds_budget};
use crate::config::units::{Period, Share};
use crate::node::pause;

/// Shares stay raised for this long after replicas were last expected to leave. That bridges pauses
/// between moves, as while a node that has returned deletes its old replicas.
const RAISED_FOR_MS: i64 = 15 * MINUTE_MS;
/// There is no leeway while less than 1/N of the disk is free, where N is this value. Together the
/// shares could exceed the disk.
const FREE_MIN: u64 = 10;
/// Data that has grown to its limit hovers around its share. If it takes this many times as much,
/// the setting, the disk or the fleet has probably changed.
const GRACE_LOAD_MIN: f64 = 1.1;
/// A grace needs room for this many more checks, at the rate at which the disk keeps filling.
const GRACE_CHECKS_MIN: u64 = 10;
/// The same for a single burst, such as a replica that has arrived.
const BURST_CHECKS_MIN: u64 = 2;
/// A disk whose size changes by more than 1/N, where N is this value, is taken for another one.
const SAME_DISK_WITHIN: u64 = 10;

/// Puts off the deletion of a large excess, so that a mistake can be undone.
#[derive(Default)]
pub(super) struct Grace {
    setting: &'static str,
    share: f64,
    length_ms: i64,
    /// The free bytes at the last check, and by how much they had fallen since the one before.
    free_bytes: u64,
    filled_bytes: u64,
    total_bytes: u64,
    /// The percentage of the disk that the data takes, while that is far above its share.
    percent: Option<f64>,
    /// When the grace for this excess ends, in UTC milliseconds.
    until_ms: Option<i64>,
    /// Set while a deletion is put off.
    warning: Option<String>,
}

impl Grace {
    pub(super) fn new(setting: &'static str, share: Share, length: Period) -> Self {
        let length_ms = i64::try_from(length.as_ms()).unwrap_or(i64::MAX);
        Self { setting, share: share.0, length_ms, ..Self::default() }
    }

    /// Records a check that has found `bytes` of data on a disk.
    fn note(&mut self, bytes: u64, space: Space, is_short: bool) {
        // While a store is not mounted, the disk beneath is measured, which says nothing about it.
        if space.total_bytes.abs_diff(self.total_bytes) > self.total_bytes / SAME_DISK_WITHIN {
            (self.free_bytes, self.until_ms) = (0, None);
        }
        self.total_bytes = space.total_bytes;
        let filled_bytes = self.free_bytes.saturating_sub(space.free_bytes);
        let steady_bytes = filled_bytes.min(self.filled_bytes).saturating_mul(GRACE_CHECKS_MIN);
        let expected_bytes = steady_bytes.max(filled_bytes.saturating_mul(BURST_CHECKS_MIN));
        let soon = Space { free_bytes: space.free_bytes.saturating_sub(expected_bytes), ..space };
        let part = bytes as f64 / space.total_bytes as f64;
        (self.free_bytes, self.filled_bytes) = (space.free_bytes, filled_bytes);
        self.percent = (part > self.share * GRACE_LOAD_MIN).then(|| (100.0 * part).ceil());
        if self.percent.is_none() {
            (self.until_ms, self.warning) = (None, None);
        } else if is_short || !has_room(soon) {
            (self.until_ms, self.warning) = (Some(i64::MIN), None);
        }
    }

    /// Whether a deletion that is due has to wait. If so, the operator is told.
    pub(super) fn puts_off_deletion(&mut self, now_ms: i64) -> bool {
        let Some(percent) = self.percent else { return false };
        let until_ms = *self.until_ms.get_or_insert(now_ms.saturating_add(self.length_ms));
        if !pause::lasts(until_ms, self.length_ms, now_ms) {
            self.warning = None;
            return false;
        }
        let (setting, until) = (self.setting, rfc3339(until_ms));
        let warning = format!(
            "there is far more data than {setting} allows, and the oldest will be deleted on all \
             nodes at {until}, or sooner if the disk fills up; to keep it, enlarge the disk or \
             restart with {setting} above {percent}%; to delete it now, restart with \
             lake.disk_grace=0s"
        );
        if self.warning.is_none() {
            tracing::warn!("{warning}");
        }
        self.warning = Some(warning);
        true
    }

    pub(super) fn warning(&self) -> Option<String> {
        self.warning.clone()
    }
}

impl DiskBudget {
    /// Raises the shares while replicas are expected to leave: what is deleted never returns.
    pub(super) fn note_relief(&self, is_expected: bool, now_ms: i64) {
        let mut until_ms = self.raised_until_ms.lock();
        let earlier_ms = until_ms.filter(|until_ms| pause::lasts(*until_ms, RAISED_FOR_MS, now_ms));
        let next_ms = is_expected.then(|| now_ms.saturating_add(RAISED_FOR_MS)).or(earlier_ms);
        match (*until_ms, next_ms) {
            (None, Some(_)) => tracing::info!(
                factor = TEMPORARY_LOAD_MAX,
                "replicas are moving or a node is away: lake.disk_max and lake.journeys_max are \
                 raised while the disk has room"
            ),
            (Some(_), None) => tracing::info!("lake.disk_max and lake.journeys_max apply again"),
            _ => {}
        }
        *until_ms = next_ms;
    }

    pub(super) fn in_effect(&self, share: f64, space: Space) -> f64 {
        if has_room(space) && self.raised_until_ms.lock().is_some() {
            share * TEMPORARY_LOAD_MAX
        } else {
            share
        }
    }

    /// Tells both graces how much data there is. `is_full` says whether the log waits for room,
    /// which the free space does not show under a quota.
    pub(super) fn note_sizes(&self, shards: &[ShardStatus], is_full: bool) {
        let own_space = self.disk.space(&self.data_dir).ok();
        // With a store, only its disk has history deleted.
        let history = if self.has_store {
            let beside = if self.holds_store() { bytes_here(shards) } else { 0 };
            self.store_space().map(|space| (beside + stored_bytes(shards, space, false), space))
        } else {
            own_space.map(|space| (bytes_here(shards), space))
        };
        let rows = own_space.map(|space| (shards.iter().map(|it| it.journeys.bytes).sum(), space));
        for (grace, measured) in [(&self.grace, history), (&self.rows_grace, rows)] {
            if let Some((bytes, space)) = measured {
                grace.lock().note(bytes, space, is_full || self.is_short(space));
            }
        }
    }

    /// Whether the deletion of history has to wait. If it waits for a store's sake, this node's own
    /// disk must not fill up meanwhile.
    pub(super) fn puts_off_deletion(&self, shards: &[ShardStatus], now_ms: i64) -> bool {
        let is_put_off = self.grace.lock().puts_off_deletion(now_ms);
        let exceeds = |space: Space| {
            exceeds_budget(bytes_here(shards), space, self.share, self.reserve_bytes(space, false))
        };
        if is_put_off && self.has_store && self.disk.space(&self.data_dir).is_ok_and(exceeds) {
            self.move_sooner(shards);
        }
        is_put_off
    }
}

fn has_room(space: Space) -> bool {
    space.free_bytes >= space.total_bytes / FREE_MIN
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_beneath_an_unmounted_store_does_not_end_its_grace() {
        let mut grace = Grace::new("lake.disk_max", Share(0.5), Period::days(1));
        for (free_bytes, total_bytes) in [(400, 1_000), (5, 100), (400, 1_000)] {
            grace.note(600, Space { free_bytes, total_bytes }, false);
        }
        assert!(grace.puts_off_deletion(0));
    }
}
