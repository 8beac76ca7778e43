//! What the export knows about one shard: which hours wait to be written to ClickHouse, and which
//! changes may have been missed.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use tallymesh_protocol::time::HOUR_MS;

use super::{ChangedKey, Changes, FAILING_HOURS_MAX, MetricHour, Options, Wanted};
use crate::backoff::Backoff;

/// Maximum number of keys that are tracked per waiting hour. Beyond it, all keys of the hour are
/// written.
pub(super) const HOUR_KEYS_MAX: usize = 256;
/// Maximum number of postponed hours. It leaves room for new changes.
pub(super) const POSTPONED_HOURS_MAX: usize = FAILING_HOURS_MAX / 2;

#[derive(Clone, Debug)]
pub(super) struct Waiting {
    /// Log entry after which the hour changed.
    pub after: u64,
    pub keys: Option<BTreeSet<ChangedKey>>,
    /// When the hour began to wait or, if it is postponed, when its pause ends.
    pub since_ms: i64,
    /// Whether to write the hour even if it is still open.
    pub at_once: bool,
    pub postponed: Option<Postponed>,
}

/// Marks an hour whose history files could not be read.
#[derive(Clone, Debug)]
pub(super) struct Postponed {
    failures: u32,
    /// Time of the first failure.
    pub since_ms: i64,
    pub why: Arc<str>,
}

impl Waiting {
    pub fn postpone(&mut self, why: Arc<str>, now_ms: i64) {
        let before = self.postponed.as_ref().map(|before| (before.failures + 1, before.since_ms));
        let (failures, since_ms) = before.unwrap_or((1, now_ms));
        self.postponed = Some(Postponed { failures, since_ms, why });
        self.since_ms = now_ms.saturating_add(Backoff::UNREADABLE.pause_ms(failures));
        // Comparisons wait for hours that are written at once.
        self.at_once = false;
    }
}

#[derive(Debug, Default)]
pub(super) struct Shard {
    /// Log entry up to which changes are known. `None` until the saved progress has been read from
    /// ClickHouse.
    pub asked: Option<u64>,
    pub is_asking: bool,
    pub ask_ms: i64,
    /// Time before which no windows are read, after the shard did not answer.
    pub retry_ms: i64,
    /// Time of the next comparison. `compared_ms` is the start of the last complete one; initially,
    /// the time at which this node became leader of the shard.
    pub compare_ms: i64,
    pub compared_ms: i64,
    /// Whether the current comparison round includes the shard. The next field is the time at which
    /// the round began.
    pub is_in_round: bool,
    pub round_ms: i64,
    /// Whether the round began after all changes that may have been missed, and will therefore find
    /// them.
    pub makes_sure: bool,
    /// Why a comparison could not read some windows. It stays until a round has read them all.
    pub skipped: Option<String>,
    /// Whether that happened in the current round, and in how many rounds before it.
    pub has_round_skipped: bool,
    pub incomplete_rounds: u32,
    /// Any change after this entry may have been missed, until a comparison has checked everything.
    pub unsure_after: Option<u64>,
    pub closed_ms: i64,
    /// Hours that differed in ClickHouse, each with the log entry at which it was compared. They
    /// are kept until the shard's changes up to that entry are known.
    pub odd: Vec<(Range<MetricHour>, u64)>,
    pub waiting: BTreeMap<MetricHour, Waiting>,
    /// The log entry that was last saved in ClickHouse as this shard's progress.
    pub saved: u64,
    /// Whether something was written since the progress was last saved in ClickHouse.
    pub is_unsaved: bool,
}

impl Shard {
    pub fn put(&mut self, wanted: Wanted, after: u64, now_ms: i64, at_once: bool) {
        let Wanted { hour, keys } = wanted;
        self.merge(hour, Waiting { after, keys, since_ms: now_ms, at_once, postponed: None });
    }

    /// Adds an hour to those that wait. If it is or was postponed, it stays so.
    pub fn merge(&mut self, hour: MetricHour, new: Waiting) {
        match self.waiting.entry(hour) {
            Entry::Vacant(place) => {
                place.insert(new);
            }
            Entry::Occupied(mut held) => {
                let held = held.get_mut();
                if new.postponed.is_some() {
                    (held.postponed, held.since_ms) = (new.postponed, new.since_ms);
                } else if held.postponed.is_none() {
                    // An hour whose write has failed may have changed again meanwhile.
                    held.since_ms = held.since_ms.min(new.since_ms);
                }
                held.after = held.after.min(new.after);
                held.at_once = (held.at_once || new.at_once) && held.postponed.is_none();
                let keys = held.keys.take().zip(new.keys).map(|(mut held, more)| {
                    held.extend(more);
                    held
                });
                held.keys = keys.filter(|keys| keys.len() <= HOUR_KEYS_MAX);
            }
        }
    }

    /// Has a comparison look for the changes after a log entry.
    pub fn may_have_missed(&mut self, after: u64, now_ms: i64) {
        self.unsure_after = Some(self.unsure_after.map_or(after, |known| known.min(after)));
        (self.compare_ms, self.makes_sure) = (now_ms, false);
    }

    /// Leaves postponed hours beyond the limit to a comparison.
    pub fn limit_postponed(&mut self, now_ms: i64) {
        let mut postponed = 0;
        let dropped = self.waiting.extract_if(.., |_, waiting| {
            postponed += usize::from(waiting.postponed.is_some());
            waiting.postponed.is_some() && postponed > POSTPONED_HOURS_MAX
        });
        let Some(after) = dropped.map(|(_, waiting)| waiting.after).min() else { return };
        self.may_have_missed(after, now_ms);
        // That comparison may find the same hours again, and must not be repeated without a pause.
        self.has_round_skipped |= self.is_in_round;
    }

    /// Time from which the hour may be written.
    pub fn due_ms(&self, hour: MetricHour, waiting: &Waiting, options: &Options) -> i64 {
        let is_closed = hour.hour_ms.saturating_add(HOUR_MS) <= self.closed_ms;
        if is_closed || waiting.at_once || waiting.postponed.is_some() {
            waiting.since_ms
        } else {
            waiting.since_ms.saturating_add(options.open_every_ms)
        }
    }

    /// Returns how many of the differing hours had not changed in the shard: ClickHouse lost them,
    /// or somebody changed them there.
    pub fn judge(&mut self, changes: &Changes) -> u64 {
        if changes.everything {
            self.odd.clear();
        }
        if self.odd.is_empty() {
            return 0;
        }
        let changed: BTreeSet<MetricHour> =
            changes.hours.iter().map(|wanted| wanted.hour).collect();
        let judged = self.odd.extract_if(.., |(_, index)| *index <= changes.until);
        judged.filter(|(hours, _)| changed.range(hours.clone()).next().is_none()).count() as u64
    }

    /// Whether any of these hours will be written anyway.
    pub fn awaits(&self, hours: &Range<MetricHour>) -> bool {
        self.waiting.range(hours.clone()).next().is_some()
    }

    pub fn awaits_repair(&self) -> bool {
        self.waiting.values().any(|waiting| waiting.at_once)
    }
}
