//! The actor of a shard: feeds messages to the group-commit engine and carries out its effects, on
//! the thread that delivers the message.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use tallymesh_protocol::command::{encode_requests, encode_tick};
use tallymesh_storage::dedup::OUTAGE_SECONDS_MIN;
use tokio::sync::oneshot;

use super::commit::{Effect, GroupCommit, Input, Part};
use super::mailbox::Mailbox;
use super::{QueuePermit, ShardParts};
use crate::append::{AppendError, AppendOutcome};
use crate::raft::StopReason;
use crate::replicator::{Committed, ReplicatorError};

/// Maximum time between ticks on a shard without other entries, each of which costs a log entry.
/// Empty shards get them too: a shard's last entry says up to when a copy of it is complete.
const IDLE_TICK_MS: i64 = 10 * 60 * 1_000;

const _: () = assert!(IDLE_TICK_MS < OUTAGE_SECONDS_MIN as i64 * 1_000);

/// The channel for the result of an append, and the permit that is released when the result is
/// sent.
pub struct Reply {
    pub sender: oneshot::Sender<Result<AppendOutcome, AppendError>>,
    pub permit: QueuePermit,
}

impl Reply {
    fn send(self, result: Result<AppendOutcome, AppendError>) {
        // The permit is released first, because the caller may send its next batch as soon as it
        // has the result.
        drop(self.permit);
        // The caller may have gone.
        let _ = self.sender.send(result);
    }
}

/// All inputs of a shard's actor.
pub enum Message {
    /// The batch of one request.
    Append(Part<Reply>),
    /// A proposal was applied, or failed.
    Completed { proposal: u64, result: Result<Committed, ReplicatorError> },
    /// Drop expired batches, and propose a tick if the state needs one.
    Timer,
    /// Report when the queue is empty and every proposal has completed.
    Drain(oneshot::Sender<()>),
    /// Fail everything that is queued or proposed, and accept nothing more.
    Stop,
    #[cfg(feature = "faults")]
    Panic,
}

pub struct ShardActor {
    mailbox: Mailbox<State, Message>,
    stop: StopReason,
}

struct State {
    parts: ShardParts,
    engine: GroupCommit<Reply>,
    /// The term in which the last message was handled.
    term: u64,
    drain_waiters: Vec<oneshot::Sender<()>>,
    effects: Vec<Effect<Reply>>,
}

impl ShardActor {
    pub fn new(parts: ShardParts) -> Self {
        let term = parts.replica.status().term;
        parts.enter_term(term);
        let engine = GroupCommit::new(parts.id);
        let stop = parts.stop.clone();
        Self {
            mailbox: Mailbox::new(State {
                parts,
                engine,
                term,
                drain_waiters: Vec::new(),
                effects: Vec::new(),
            }),
            stop,
        }
    }

    /// Handles a message without blocking. Its effects (a proposal, replies) happen before this
    /// returns or soon after, on another thread. A panic in the handler does not reach the caller:
    /// it stops the actor, which drops all messages until the shard is opened again.
    pub fn deliver(self: &Arc<Self>, message: Message) {
        let handled = AssertUnwindSafe(|| {
            self.mailbox.deliver(message, |state, message| state.handle(self, message))
        });
        if std::panic::catch_unwind(handled).is_err() {
            self.stop.actor_panicked();
        }
    }
}

impl State {
    fn handle(&mut self, actor: &Arc<ShardActor>, message: Message) {
        let mut effects = std::mem::take(&mut self.effects);
        let now = self.parts.clock.monotonic();
        let term = self.parts.replica.status().term;
        if term != self.term {
            self.term = term;
            self.parts.enter_term(term);
            self.parts.log_clock.forget_pending();
            self.engine.step(Input::NewTerm, now, &mut effects);
        }
        match message {
            Message::Append(part) => self.engine.step(Input::Append(part), now, &mut effects),
            Message::Completed { proposal, result } => {
                self.parts.log_clock.complete(proposal);
                self.engine.step(Input::Completed { proposal, result }, now, &mut effects)
            }
            Message::Timer => self.engine.step(
                Input::Timer { tick_wanted: self.tick_wanted() },
                now,
                &mut effects,
            ),
            Message::Drain(done) => self.drain_waiters.push(done),
            Message::Stop => self.engine.stop("the node is shutting down", &mut effects),
            #[cfg(feature = "faults")]
            Message::Panic => std::panic::panic_any("on purpose"),
        }
        for effect in effects.drain(..) {
            match effect {
                Effect::Answer { reply, result } => reply.send(result),
                Effect::Propose { proposal, parts } => {
                    let (log_clock, clock) = (&self.parts.log_clock, &*self.parts.clock);
                    let command = if parts.is_empty() {
                        encode_tick(log_clock.next_ms(clock))
                    } else {
                        encode_requests(log_clock.next_pending_ms(proposal, clock), &parts)
                    };
                    let actor = actor.clone();
                    let completed =
                        move |result| actor.deliver(Message::Completed { proposal, result });
                    self.parts.replica.submit(command, Box::new(completed));
                }
            }
        }
        self.effects = effects;
        self.notify_drained();
    }

    fn tick_wanted(&self) -> bool {
        if !self.engine.is_idle() || !self.parts.replica.status().is_leader {
            return false;
        }
        // Never blocks on the state: if it is locked, the next timer event tries again soon.
        let Some(applied) = self.parts.state.try_read() else { return false };
        let now_ms = self.parts.clock.wall_ms();
        let is_due = applied.state.due_ms().is_some_and(|due_ms| due_ms <= now_ms);
        let is_old = now_ms.saturating_sub(applied.state.log_time_ms()) >= IDLE_TICK_MS;
        // The first entry has to be the settings, which wait until the cluster's time is known.
        is_due || (is_old && applied.state.is_configured())
    }

    fn notify_drained(&mut self) {
        if self.engine.is_idle() {
            for done in self.drain_waiters.drain(..) {
                let _ = done.send(());
            }
        }
    }
}
