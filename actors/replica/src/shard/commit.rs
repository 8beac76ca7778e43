//! Group commit. While an entry is being synced, all arriving batches are collected for the next
//! one, so more load means more batches per sync.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::limits::{ENTRY_BYTES_MAX, ENTRY_PARTS_MAX};
use tallymesh_storage::fail_point;

use crate::append::{AppendError, AppendOutcome};
use crate::replicator::{Committed, ReplicatorError};

/// Maximum number of entries that are proposed but not yet applied. With two, one is applied while
/// the next is synced. More would only make the entries smaller.
pub const ENTRIES_IN_FLIGHT_MAX: usize = 2;
/// Batches are merged up to this size. Applying an entry holds the shard's write lock, and this
/// size limits the time to some tens of milliseconds. A single batch may be larger.
pub const MERGED_ENTRY_BYTES_MAX: usize = 4 << 20;

const _: () = assert!(MERGED_ENTRY_BYTES_MAX <= ENTRY_BYTES_MAX);

/// The batch of one request for this shard. `reply` is whatever the caller needs to answer it.
#[derive(Debug)]
pub struct Part<T> {
    /// The number that identifies the request across retries; see
    /// [`tallymesh_protocol::command::PartView`].
    pub request: u64,
    pub bytes: Bytes,
    /// Monotonic time of arrival.
    pub arrived: Duration,
    /// Monotonic time at which the caller stops waiting for the answer.
    pub deadline: Duration,
    pub reply: T,
}

#[derive(Debug)]
pub enum Input<T> {
    Append(Part<T>),
    /// A proposal was applied, or failed.
    Completed {
        proposal: u64,
        result: Result<Committed, ReplicatorError>,
    },
    /// The replica is in a new term. Proposals of earlier terms may or may not be in the log, and
    /// some never complete: if a snapshot replaces the log, nobody reports their outcome.
    NewTerm,
    /// The timer fired. `tick_wanted` says whether the passing of time would change the state.
    Timer {
        tick_wanted: bool,
    },
}

#[derive(Debug)]
pub enum Effect<T> {
    /// Merge the parts into one entry and propose it. Entries must be proposed in the order of
    /// these effects. An entry without parts is a tick, which only advances time.
    Propose {
        proposal: u64,
        /// Batches, each with the number of its request.
        parts: Vec<(u64, Bytes)>,
    },
    Answer {
        reply: T,
        result: Result<AppendOutcome, AppendError>,
    },
}

struct InFlight<T> {
    proposal: u64,
    parts: Vec<PendingReply<T>>,
}

struct PendingReply<T> {
    reply: T,
    arrived: Duration,
}

/// The group-commit engine. Pure: all inputs and effects go through [`GroupCommit::step`].
pub struct GroupCommit<T> {
    shard: ShardId,
    queue: VecDeque<Part<T>>,
    in_flight: VecDeque<InFlight<T>>,
    next_proposal: u64,
    stopped: Option<String>,
}

impl<T> GroupCommit<T> {
    pub fn new(shard: ShardId) -> Self {
        Self {
            shard,
            queue: VecDeque::new(),
            in_flight: VecDeque::new(),
            next_proposal: 0,
            stopped: None,
        }
    }

    /// Whether the queue is empty and every proposal has completed.
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.in_flight.is_empty()
    }

    /// Handles one input and appends the resulting effects to `effects`.
    pub fn step(&mut self, input: Input<T>, now: Duration, effects: &mut Vec<Effect<T>>) {
        match input {
            Input::Append(part) => match &self.stopped {
                Some(detail) => effects.push(stopped_reply(self.shard, part.reply, detail)),
                None => self.queue.push_back(part),
            },
            Input::Completed { proposal, result } => self.complete(proposal, result, now, effects),
            Input::NewTerm => {
                let shard = self.shard;
                for PendingReply { reply, .. } in self.in_flight.drain(..).flat_map(|f| f.parts) {
                    effects.push(Effect::Answer {
                        reply,
                        result: Err(AppendError::NotLeader { shard, leader: None }),
                    });
                }
            }
            Input::Timer { tick_wanted } => {
                self.expire(now, effects);
                if tick_wanted && self.is_idle() && self.stopped.is_none() {
                    self.propose(Vec::new(), effects);
                }
            }
        }
        self.propose_queued(now, effects);
    }

    /// Fails everything that is queued or proposed. Later batches are refused at once.
    pub fn stop(&mut self, detail: &str, effects: &mut Vec<Effect<T>>) {
        let detail = self.stopped.get_or_insert_with(|| detail.to_owned());
        let on_the_way = self.in_flight.drain(..).flat_map(|f| f.parts).map(|w| w.reply);
        for reply in on_the_way.chain(self.queue.drain(..).map(|p| p.reply)) {
            effects.push(stopped_reply(self.shard, reply, detail));
        }
    }

    fn complete(
        &mut self,
        proposal: u64,
        result: Result<Committed, ReplicatorError>,
        now: Duration,
        effects: &mut Vec<Effect<T>>,
    ) {
        let Some(position) = self.in_flight.iter().position(|f| f.proposal == proposal) else {
            return;
        };
        let Some(entry) = self.in_flight.remove(position) else { return };
        let shard = self.shard;
        fail_point!(DeposedLeaderAcks => if let Err(ReplicatorError::NotLeader { .. }) = result {
            let result = || Ok(AppendOutcome { counted: 0, duplicates: 0, index: 0 });
            let replies = entry.parts.into_iter().map(|pending| pending.reply);
            return effects.extend(replies.map(|reply| Effect::Answer { reply, result: result() }));
        });
        match result {
            Ok(Committed { mut parts, .. }) => {
                fail_point!(OutcomesMixedUp => parts.reverse());
                let mut applied = parts.into_iter();
                for pending in entry.parts {
                    let result = applied.next().unwrap_or_else(|| {
                        let detail = "the entry was applied without an outcome for this part";
                        Err(AppendError::Refused { shard, detail: detail.to_owned() })
                    });
                    effects.push(Effect::Answer { reply: pending.reply, result });
                }
            }
            Err(ReplicatorError::NotLeader { leader }) => {
                for PendingReply { reply, .. } in entry.parts {
                    effects.push(Effect::Answer {
                        reply,
                        result: Err(AppendError::NotLeader { shard, leader }),
                    });
                }
            }
            Err(ReplicatorError::NoQuorum) => {
                for PendingReply { reply, arrived } in entry.parts {
                    effects
                        .push(Effect::Answer { reply, result: Err(timeout(shard, arrived, now)) });
                }
            }
            Err(ReplicatorError::Stopped(detail)) => {
                for pending in entry.parts {
                    effects.push(stopped_reply(shard, pending.reply, &detail));
                }
                self.stop(&detail, effects);
            }
        }
    }

    /// Drops queued batches whose deadline has passed. They were never proposed, so they cannot be
    /// in the log.
    fn expire(&mut self, now: Duration, effects: &mut Vec<Effect<T>>) {
        if self.queue.iter().all(|p| p.deadline > now) {
            return;
        }
        for part in std::mem::take(&mut self.queue) {
            if part.deadline > now {
                self.queue.push_back(part);
            } else {
                effects.push(Effect::Answer {
                    reply: part.reply,
                    result: Err(timeout(self.shard, part.arrived, now)),
                });
            }
        }
    }

    /// Proposes queued batches while fewer than [`ENTRIES_IN_FLIGHT_MAX`] entries are in flight.
    fn propose_queued(&mut self, now: Duration, effects: &mut Vec<Effect<T>>) {
        while self.in_flight.len() < ENTRIES_IN_FLIGHT_MAX && !self.queue.is_empty() {
            let mut parts: Vec<Part<T>> = Vec::with_capacity(self.queue.len().min(ENTRY_PARTS_MAX));
            let mut bytes = 0usize;
            while let Some(part) = self.queue.pop_front() {
                if part.deadline <= now {
                    effects.push(Effect::Answer {
                        reply: part.reply,
                        result: Err(timeout(self.shard, part.arrived, now)),
                    });
                    continue;
                }
                let full = parts.len() == ENTRY_PARTS_MAX
                    || (!parts.is_empty() && bytes + part.bytes.len() > MERGED_ENTRY_BYTES_MAX);
                if full {
                    self.queue.push_front(part);
                    break;
                }
                bytes += part.bytes.len();
                parts.push(part);
            }
            if !parts.is_empty() {
                self.propose(parts, effects);
            }
        }
    }

    fn propose(&mut self, parts: Vec<Part<T>>, effects: &mut Vec<Effect<T>>) {
        let proposal = self.next_proposal;
        self.next_proposal += 1;
        let mut bytes = Vec::with_capacity(parts.len());
        let mut pending = Vec::with_capacity(parts.len());
        for part in parts {
            bytes.push((part.request, part.bytes));
            pending.push(PendingReply { reply: part.reply, arrived: part.arrived });
        }
        self.in_flight.push_back(InFlight { proposal, parts: pending });
        effects.push(Effect::Propose { proposal, parts: bytes });
    }
}

fn timeout(shard: ShardId, arrived: Duration, now: Duration) -> AppendError {
    AppendError::Timeout { shard, waited_ms: now.saturating_sub(arrived).as_millis() as u64 }
}

fn stopped_reply<T>(shard: ShardId, reply: T, detail: &str) -> Effect<T> {
    Effect::Answer { reply, result: Err(AppendError::Stopped { shard, detail: detail.to_owned() }) }
}

#[cfg(test)]
mod tests;
