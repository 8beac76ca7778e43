//! Decides which windows a node writes to ClickHouse, and when. It covers all shards that the node
//! leads, and writes one batch at a time. It does no I/O: [`Flusher::step`] takes an `Input`
//! and returns what to do next.
//!
//! The only persistent state is in ClickHouse itself: after each batch, the log entry up to which
//! each shard is written is saved there. The next leader of a shard continues from that entry, and
//! may write some windows again. The version of a row is the cluster's epoch followed by the log
//! index at which it was read, so the newest content wins, in whatever order writers finish. From
//! time to time `rounds` schedules a full comparison.
//!
//! Hours whose history files cannot be read are postponed, and comparisons pass over them. Such a
//! file may stay away for good, and must not stop everything else.

mod batch;
mod comparing;
mod keys;
mod rounds;
mod shard;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tallymesh_protocol::hash::ShardId;

use crate::backoff::Backoff;
use crate::compare::Stretch;
use crate::server::Failure;
use batch::Due;
pub use keys::ChangedKey;
pub use rounds::Month;
use rounds::Rounds;
use shard::{Postponed, Shard, Waiting};

/// Number of waiting [`MetricHour`]s of one shard at which reading its change feed pauses. The feed
/// keeps the remaining changes, and thereby bounds how many one answer adds. The limit is above
/// that bound, so that new changes are noticed while a backlog is written.
const WAITING_HOURS_MAX: usize = 36_864;
/// The same limit while ClickHouse fails, when noticing changes only costs memory.
const FAILING_HOURS_MAX: usize = 16_384;
/// Interval for polling a shard for changes, and for asking ClickHouse where to resume a shard
/// whose progress is not known yet. This interval and the next one are shorter if open windows are
/// written more often.
const ASK_EVERY_MS: i64 = 1_000;
/// A batch is written when a changed metric hour has waited this long.
const BATCH_AGE_MS: i64 = 2_000;
/// A batch is also written when this many metric hours are waiting.
const BATCH_HOURS: usize = 1_024;
/// A warning is reported when the last comparison is this many intervals old.
const OVERDUE_TIMES: i64 = 3;

/// Intervals in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// Time after which an open window that has changed is written again.
    pub open_every_ms: i64,
    /// Interval between full comparisons of a shard's windows with ClickHouse.
    pub compare_every_ms: i64,
}

/// One hour of one metric. The metric is identified by its number in the shard's key table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct MetricHour {
    pub metric: u32,
    /// Start of the hour, in UTC milliseconds.
    pub hour_ms: i64,
}

/// The keys to read for one hour of a metric; `None` means all keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    pub hour: MetricHour,
    pub keys: Option<BTreeSet<ChangedKey>>,
}

/// The changes in a shard after some log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// The changes are complete up to this entry.
    pub until: u64,
    /// The changes are not known in detail: anything may have changed.
    pub everything: bool,
    /// Event time before which windows are closed, UTC milliseconds.
    pub closed_ms: i64,
    pub hours: Vec<Wanted>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// Time has passed.
    Tick,
    /// The shards that this node currently leads, in order.
    LedShards(Vec<ShardId>),
    /// How far the requested shards have been written to ClickHouse. Shards that cannot be read at
    /// the moment are left out.
    Progress(Result<Vec<(ShardId, Known)>, Failure>),
    /// Answer of a shard to [`Effect::AskChanges`]. `None` if it did not answer.
    Changed {
        shard: ShardId,
        since: u64,
        changes: Option<Changes>,
    },
    /// Result of writing a batch. After `Err`, part of it may have been written.
    Written(Result<LeftOut, Failure>),
    Saved(Result<(), Failure>),
    /// The months that have windows, or the error that prevented listing them.
    Surveyed(Result<Vec<Month>, String>),
    Compared(Compared),
}

/// What a batch was written without.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeftOut {
    /// Shards that did not answer.
    pub shards: BTreeSet<ShardId>,
    /// Hours that are partly in a file that cannot be read, each with the reason.
    pub unreadable: BTreeMap<(ShardId, MetricHour), Arc<str>>,
}

/// How much of a shard's data is in ClickHouse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Known {
    /// ClickHouse has all changes up to this log index. 0 means that it has none.
    UpTo(u64),
    /// ClickHouse has rows from an earlier epoch. A comparison must find those that the shard no
    /// longer has.
    Outdated,
}

/// Result of a comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Compared {
    Done {
        differing: Vec<Differing>,
        /// Where to continue the comparison, once these differences are written.
        rest_ms: Option<i64>,
        /// Shards of which some windows could not be read, each with the reason.
        skipped: BTreeMap<ShardId, String>,
    },
    /// ClickHouse cannot answer a query about this much data.
    TooMuch(String),
    /// ClickHouse answered with another error, which may concern only this range.
    Refused(String),
    Failed(String),
}

/// Windows of a metric that differ between ClickHouse and the shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Differing {
    pub shard: ShardId,
    pub metric: u32,
    /// The range in which the windows begin, in UTC milliseconds: an hour, or a day for daily
    /// windows.
    pub from_ms: i64,
    pub to_ms: i64,
    /// The shard's log index at the time the windows were read.
    pub index: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Ask ClickHouse up to which log entry these shards have been exported.
    AskProgress(Vec<ShardId>),
    /// Ask a shard what has changed after a log entry.
    AskChanges { shard: ShardId, since: u64 },
    /// Read these windows and write them.
    Write(Vec<(ShardId, Vec<Wanted>)>),
    /// Save in ClickHouse the log entry up to which each of these shards is written.
    Save(Vec<(ShardId, u64)>),
    /// Determine the months with windows in these shards.
    Survey(Vec<ShardId>),
    /// Compare windows of these shards.
    Compare { shards: Vec<ShardId>, stretch: Stretch },
}

/// Status for operators.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// Number of [`MetricHour`]s waiting to be written. The next field is the time at which the
    /// oldest one became due.
    pub waiting: usize,
    pub due_since_ms: Option<i64>,
    /// Time of the last batch.
    pub written_ms: Option<i64>,
    /// The current failure, if any.
    pub failure: Option<Failure>,
    /// Why some windows could not be written or compared, although ClickHouse works.
    pub unreadable: Option<String>,
    /// Number of [`MetricHour`]s that had been changed or lost in ClickHouse.
    pub repaired: u64,
    /// Start of the last complete comparison, for the shard that was compared least recently.
    /// `None` if this node leads no shards.
    pub compared_ms: Option<i64>,
    /// Number of time ranges that the current comparison still has to check.
    pub compare_left: usize,
    /// Set if the comparison is overdue or skips a range. Contains the reason, if it is known.
    pub overdue: Option<String>,
}

/// The state machine; see the module documentation.
#[derive(Debug)]
pub struct Flusher {
    options: Options,
    shards: BTreeMap<ShardId, Shard>,
    /// The metric hours that are being written, each with the log entry after which it changed.
    writing: BTreeMap<(ShardId, MetricHour), Waiting>,
    is_writing: bool,
    is_asking_progress: bool,
    is_saving: bool,
    rounds: Rounds,
    /// The earliest time at which ClickHouse may be asked for the export progress again.
    ask_progress_ms: i64,
    /// Time before which nothing is sent to ClickHouse, after a failure.
    retry_ms: i64,
    failures: u32,
    status: Status,
}

impl Flusher {
    pub fn new(options: Options) -> Self {
        Self {
            options,
            shards: BTreeMap::new(),
            writing: BTreeMap::new(),
            is_writing: false,
            is_asking_progress: false,
            is_saving: false,
            rounds: Rounds::default(),
            ask_progress_ms: i64::MIN,
            retry_ms: i64::MIN,
            failures: 0,
            status: Status::default(),
        }
    }

    pub fn status(&self, now_ms: i64) -> Status {
        let all = self.shards.values().flat_map(|shard| {
            shard
                .waiting
                .iter()
                .map(move |(hour, waiting)| shard.due_ms(*hour, waiting, &self.options))
        });
        let writing = self.writing.values().map(|waiting| waiting.since_ms);
        let postponed = self.postponed().map(|postponed| postponed.since_ms);
        let due_since_ms =
            all.chain(writing).chain(postponed).filter(|due_ms| *due_ms <= now_ms).min();
        let waiting = self.shards.values().map(|shard| shard.waiting.len()).sum::<usize>()
            + self.writing.len();
        let unreadable = self.unreadable();
        let mut status = Status { waiting, due_since_ms, unreadable, ..self.status.clone() };
        self.tell_comparison(&mut status, now_ms);
        status
    }

    /// The current failure, if any.
    pub fn failure(&self) -> Option<&Failure> {
        self.status.failure.as_ref()
    }

    /// See [`Status::unreadable`].
    pub fn unreadable(&self) -> Option<String> {
        let skipped = self.shards.values().filter_map(|shard| shard.skipped.as_deref());
        skipped.chain(self.postponed().map(|postponed| &*postponed.why)).next().map(str::to_owned)
    }

    /// The hours that wait or are being written, each with the time at which it began to wait.
    /// Postponed hours are left out.
    pub fn unwritten(&self) -> impl Iterator<Item = (MetricHour, i64)> {
        let waiting = self.shards.values().flat_map(|shard| &shard.waiting);
        let all = waiting.chain(self.writing.iter().map(|((_, hour), waiting)| (hour, waiting)));
        all.filter(|(_, waiting)| waiting.postponed.is_none())
            .map(|(hour, waiting)| (*hour, waiting.since_ms))
    }

    fn postponed(&self) -> impl Iterator<Item = &Postponed> {
        let waiting = self.shards.values().flat_map(|shard| shard.waiting.values());
        let all = waiting.chain(self.writing.values());
        all.filter_map(|waiting| waiting.postponed.as_ref())
    }

    pub fn step(&mut self, input: Input, now_ms: i64) -> Vec<Effect> {
        match input {
            Input::Tick => {}
            Input::LedShards(shards) => {
                for (shard, _) in
                    self.shards.extract_if(.., |shard, _| shards.binary_search(shard).is_err())
                {
                    self.rounds.forget(shard);
                }
                if shards.is_empty() {
                    // There is nothing to write, so no success would ever clear the failure.
                    self.status.failure = None;
                }
                let compare_ms = now_ms.saturating_add(self.options.compare_every_ms);
                for shard in shards {
                    self.shards.entry(shard).or_insert_with(|| Shard {
                        compare_ms,
                        compared_ms: now_ms,
                        ..Shard::default()
                    });
                }
            }
            Input::Progress(answer) => {
                self.is_asking_progress = false;
                for (shard, known) in self.hear(answer, now_ms).unwrap_or_default() {
                    let Some(shard) =
                        self.shards.get_mut(&shard).filter(|shard| shard.asked.is_none())
                    else {
                        continue;
                    };
                    let index = match known {
                        Known::UpTo(index) => index,
                        Known::Outdated => {
                            shard.compare_ms = now_ms;
                            0
                        }
                    };
                    (shard.asked, shard.saved) = (Some(index), index);
                }
            }
            Input::Changed { shard, since, changes } => {
                self.take_changes(shard, since, changes, now_ms);
                // Planning looks at all waiting hours, and every shard answers every second. So it
                // is left to the next tick.
                return Vec::new();
            }
            Input::Written(answer) => self.take_written(answer, now_ms),
            Input::Saved(answer) => {
                self.is_saving = false;
                if self.hear(answer, now_ms).is_none() {
                    self.shards
                        .values_mut()
                        .for_each(|shard| (shard.saved, shard.is_unsaved) = (0, true));
                }
            }
            Input::Surveyed(months) => self.take_survey(months, now_ms),
            Input::Compared(compared) => self.take_compared(compared, now_ms),
        }
        self.next(now_ms)
    }

    /// Records success or failure of a request to ClickHouse.
    fn hear<T>(&mut self, answer: Result<T, Failure>, now_ms: i64) -> Option<T> {
        match answer {
            Ok(answer) => {
                (self.failures, self.retry_ms, self.status.failure) = (0, i64::MIN, None);
                Some(answer)
            }
            Err(failure) => {
                // Failures that need manual intervention are retried at the longest interval.
                let wait_ms = if failure.passes {
                    Backoff::ROLLUPS.pause_ms(self.failures + 1)
                } else {
                    Backoff::ROLLUPS.max_ms
                };
                self.failures += 1;
                self.retry_ms = now_ms.saturating_add(wait_ms);
                self.status.failure = Some(failure);
                None
            }
        }
    }

    fn take_written(&mut self, answer: Result<LeftOut, Failure>, now_ms: i64) {
        self.is_writing = false;
        let left_out = self.hear(answer, now_ms);
        for id in left_out.iter().flat_map(|left_out| &left_out.shards) {
            if let Some(shard) = self.shards.get_mut(id) {
                shard.retry_ms = now_ms.saturating_add(Backoff::ROLLUPS.first_ms);
            }
        }
        for ((id, hour), mut waiting) in std::mem::take(&mut self.writing) {
            let Some(shard) = self.shards.get_mut(&id) else { continue };
            let answered = left_out.as_ref().filter(|left_out| !left_out.shards.contains(&id));
            let Some(LeftOut { unreadable, .. }) = answered else {
                shard.merge(hour, waiting);
                continue;
            };
            if let Some(why) = unreadable.get(&(id, hour)) {
                waiting.postpone(why.clone(), now_ms);
                self.rounds.mark_changed(hour.hour_ms);
                shard.merge(hour, waiting);
            } else {
                (shard.is_unsaved, self.status.written_ms) = (true, Some(now_ms));
                self.rounds.note_written(id, hour);
            }
        }
        self.shards.values_mut().for_each(|shard| shard.limit_postponed(now_ms));
    }

    fn take_changes(&mut self, id: ShardId, since: u64, changes: Option<Changes>, now_ms: i64) {
        // Ignore the answer to an outdated request, sent before another node led the shard for a
        // while. It does not cover the changes made during that time.
        let Some(shard) = self.shards.get_mut(&id).filter(|shard| shard.asked == Some(since))
        else {
            return;
        };
        shard.is_asking = false;
        shard.ask_ms = now_ms + ASK_EVERY_MS.min(self.options.open_every_ms);
        let Some(changes) = changes else { return };
        if changes.everything {
            shard.may_have_missed(since, now_ms);
            self.rounds.mark_all_changed();
        }
        shard.closed_ms = changes.closed_ms;
        self.status.repaired += shard.judge(&changes);
        // If windows were replaced, write the new ones at once, because stale rows can only be
        // found afterwards.
        let at_once = changes.everything;
        changes.hours.into_iter().for_each(|wanted| shard.put(wanted, since, now_ms, at_once));
        shard.asked = Some(changes.until);
    }

    fn next(&mut self, now_ms: i64) -> Vec<Effect> {
        let mut effects = Vec::new();
        let waiting_max =
            if self.status.failure.is_some() { FAILING_HOURS_MAX } else { WAITING_HOURS_MAX };
        for (&id, shard) in &mut self.shards {
            let Some(since) = shard.asked else { continue };
            if !shard.is_asking && shard.ask_ms <= now_ms && shard.waiting.len() < waiting_max {
                shard.is_asking = true;
                effects.push(Effect::AskChanges { shard: id, since });
            }
        }
        if now_ms < self.retry_ms {
            return effects;
        }
        let unknown: Vec<ShardId> = self
            .shards
            .iter()
            .filter(|(_, shard)| shard.asked.is_none())
            .map(|(id, _)| *id)
            .collect();
        if !self.is_asking_progress && !unknown.is_empty() && self.ask_progress_ms <= now_ms {
            (self.is_asking_progress, self.ask_progress_ms) =
                (true, now_ms.saturating_add(ASK_EVERY_MS));
            effects.push(Effect::AskProgress(unknown));
        }
        effects.extend(self.compare(now_ms));
        effects.extend(self.write(now_ms));
        effects.extend(self.save());
        if self.status.failure.is_some()
            && !(self.is_asking_progress || self.is_writing || self.is_saving)
        {
            // Only a request can show whether ClickHouse works again, and there may be nothing to
            // write.
            self.is_asking_progress = true;
            effects.push(Effect::AskProgress(self.shards.keys().copied().collect()));
        }
        effects
    }

    fn write(&mut self, now_ms: i64) -> Option<Effect> {
        if self.is_writing {
            return None;
        }
        let options = self.options;
        let shards = self.shards.iter().filter(|(_, shard)| shard.retry_ms <= now_ms);
        let due = shards.flat_map(|(&id, shard)| {
            shard.waiting.iter().map(move |(&hour, waiting)| Due {
                shard: id,
                hour,
                since_ms: shard.due_ms(hour, waiting, &options),
                is_postponed: waiting.postponed.is_some(),
            })
        });
        let due = Vec::from_iter(due.filter(|due| due.since_ms <= now_ms));
        let oldest_ms = due.iter().map(|due| due.since_ms).min()?;
        let is_ready = due.len() >= BATCH_HOURS
            || now_ms - oldest_ms >= BATCH_AGE_MS.min(options.open_every_ms)
            // A comparison finds no more hours until these are written.
            || (self.rounds.is_on() && self.awaits_repair());
        if !is_ready {
            return None;
        }
        let mut batch: BTreeMap<ShardId, Vec<Wanted>> = BTreeMap::new();
        for Due { shard: id, hour, .. } in batch::choose(due) {
            let Some(waiting) =
                self.shards.get_mut(&id).and_then(|shard| shard.waiting.remove(&hour))
            else {
                continue;
            };
            batch.entry(id).or_default().push(Wanted { hour, keys: waiting.keys.clone() });
            self.rounds.mark_changed(hour.hour_ms);
            self.writing.insert((id, hour), waiting);
        }
        self.is_writing = true;
        Some(Effect::Write(batch.into_iter().collect()))
    }

    /// Returns the log entry up to which a shard has been written to ClickHouse.
    fn written(&self, id: ShardId, shard: &Shard) -> u64 {
        let writing =
            self.writing.iter().filter(|((of, _), _)| *of == id).map(|(_, waiting)| waiting.after);
        let waiting = shard.waiting.values().map(|waiting| waiting.after);
        writing
            .chain(waiting)
            .chain(shard.unsure_after)
            .chain(shard.asked)
            .min()
            .unwrap_or_default()
    }

    fn save(&mut self) -> Option<Effect> {
        if self.is_saving || !self.shards.values().any(|shard| shard.is_unsaved) {
            return None;
        }
        // Skip shards that this node has only just started to lead again: it does not know yet what
        // remains to be written for them.
        let unsaved =
            self.shards.iter().filter(|(_, shard)| shard.is_unsaved && shard.asked.is_some());
        let further = unsaved.map(|(&id, shard)| (id, self.written(id, shard)));
        let further: Vec<(ShardId, u64)> =
            further.filter(|(id, index)| *index > self.shards[id].saved).collect();
        for (id, index) in &further {
            if let Some(shard) = self.shards.get_mut(id) {
                (shard.saved, shard.is_unsaved) = (*index, false);
            }
        }
        self.is_saving = !further.is_empty();
        self.is_saving.then_some(Effect::Save(further))
    }
}

#[cfg(test)]
mod tests;
