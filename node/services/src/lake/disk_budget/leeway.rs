//! When data may exceed its share of a disk: while replicas are expected to leave, and for a while
//! after a start with far too much. See `ops/adr/2027-01-03-grace-before-deleting.md`.

use tallymesh_cluster::services::room::TEMPORARY_LOAD_MAX;
use tallymesh_protocol::time::{MINUTE_MS, rfc3339};
use tallymesh_replica::ShardStatus;
use tallymesh_storage::disk::Space;

use super::store_disk::stored_bytes;
use super::{DiskBudget, bytes_here};
use crate::config::units::Period;
use crate::node::pause;

/// Shares stay raised for this long after replicas were last expected to leave. That bridges pauses
/// between moves, as while a node that has returned deletes its old replicas.
const RAISED_FOR_MS: i64 = 15 * MINUTE_MS;
/// There is no leeway while less than 1/N of the disk is free, where N is this value. Together the
/// shares could exceed the disk.
const FREE_MIN: u64 = 10;
/// Data at its limit hovers around its share. If it takes this many times as much at a start, the
/// setting or the disk has probably changed.
const GRACE_LOAD_MIN: f64 = 1.1;

/// Puts off deletion after a start with far too much data, so that a mistake can be undone.
pub(super) struct Grace {
    setting: &'static str,
    length_ms: i64,
    /// When it ends, once it has begun, in UTC milliseconds.
    until_ms: Option<i64>,
    has_ended: bool,
    /// The percentage of the disk that the data took at the last check, if the grace applied.
    percent: Option<f64>,
    /// Set once a deletion has been put off.
    warning: Option<String>,
}

impl Grace {
    pub(super) fn new(setting: &'static str, length: Period) -> Self {
        let length_ms = i64::try_from(length.as_ms()).unwrap_or(i64::MAX);
        Self { setting, length_ms, until_ms: None, has_ended: false, percent: None, warning: None }
    }

    /// Records a check, with the part of the disk that the data takes if that calls for a grace.
    /// A node that is not ready may have yet to open its shards.
    fn note(&mut self, part: Option<f64>, is_ready: bool, now_ms: i64) {
        self.has_ended |= if part.is_some() {
            let until_ms = *self.until_ms.get_or_insert(now_ms.saturating_add(self.length_ms));
            !pause::lasts(until_ms, self.length_ms, now_ms)
        } else {
            is_ready
        };
        self.percent = part.filter(|_| !self.has_ended).map(|part| (100.0 * part).ceil());
        if self.percent.is_none() {
            self.warning = None;
        }
    }

    /// Whether a deletion that is due has to wait. If so, the operator is told.
    pub(super) fn puts_off_deletion(&mut self) -> bool {
        let Some((percent, until_ms)) = self.percent.zip(self.until_ms) else { return false };
        let (setting, until) = (self.setting, rfc3339(until_ms));
        let warning = format!(
            "this node was started with far more data than {setting} allows, and the oldest will \
             be deleted on all nodes from {until}, or sooner if the disk fills up; to keep it, \
             restart with {setting} above {percent}% or on a larger disk; to delete it now, with \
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

    /// Begins or ends the grace of history, and that of journey rows.
    pub(super) fn note_sizes(&self, is_ready: bool, shards: &[ShardStatus], now_ms: i64) {
        let excess = |bytes: u64, space: Space, share: f64| {
            let part = bytes as f64 / space.total_bytes as f64;
            let can_wait = has_room(space) && !self.is_short(space);
            (can_wait && part > share * GRACE_LOAD_MIN).then_some(part)
        };
        let own_space = self.disk.space(&self.data_dir).ok();
        // With a store, only its disk has history deleted.
        let history = if self.has_store {
            let beside = if self.holds_store() { bytes_here(shards) } else { 0 };
            self.store_space().map(|space| (beside + stored_bytes(shards, space, false), space))
        } else {
            own_space.map(|space| (bytes_here(shards), space))
        };
        let history = history.and_then(|(bytes, space)| excess(bytes, space, self.share));
        self.grace.lock().note(history, is_ready, now_ms);
        let rows_bytes = shards.iter().map(|shard| shard.journeys.bytes).sum();
        let rows = own_space.and_then(|space| excess(rows_bytes, space, self.journeys_share));
        self.rows_grace.lock().note(rows, is_ready, now_ms);
    }
}

fn has_room(space: Space) -> bool {
    space.free_bytes >= space.total_bytes / FREE_MIN
}
