//! Repeats a write that failed because the disk is full, until there is room.
//!
//! The writer waits in the middle of its batch, so to everybody else the disk merely hangs: no
//! request fails, and nothing has to be read again. A sync must never be repeated in this way. If
//! it fails, the system may have dropped the data, and the next one would report success.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::error::lacks_room;

/// Waits before the next attempt. Returns `false` to give up instead.
pub(super) type Pause = Box<dyn FnMut() -> bool + Send>;

pub(super) struct RoomWaiter {
    is_waiting: Arc<AtomicBool>,
    /// `None` for a writer that is run step by step, because it must not block its caller.
    pub pause: Option<Pause>,
}

impl RoomWaiter {
    /// `is_waiting` is set from the first failed attempt until the last attempt.
    pub fn new(is_waiting: Arc<AtomicBool>) -> Self {
        Self { is_waiting, pause: None }
    }

    /// Calls `attempt` until it succeeds, fails for another reason, or the wait is given up.
    pub fn retry<T>(&mut self, mut attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        let mut outcome = attempt();
        let Some(pause) = &mut self.pause else { return outcome };
        let Some(error) = outcome.as_ref().err().filter(|error| lacks_room(error)) else {
            return outcome;
        };
        tracing::error!(%error, "the disk is full: the log waits until there is room");
        self.is_waiting.store(true, Ordering::Relaxed);
        while outcome.as_ref().is_err_and(lacks_room) && pause() {
            outcome = attempt();
        }
        self.is_waiting.store(false, Ordering::Relaxed);
        if outcome.is_ok() {
            tracing::info!("the disk has room again: the log continues");
        }
        outcome
    }
}
