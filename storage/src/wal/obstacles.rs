//! Repeats an operation that met an [`Obstacle`], such as a full disk, until that is gone.
//!
//! The writer waits in the middle of its batch, so to everybody else the disk merely hangs: no
//! request fails, and nothing has to be read again. A sync must never be repeated in this way. If
//! it fails, the system may have dropped the data, and the next one would report success.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::Obstacle;

/// Waits before the next attempt. Returns `false` to give up instead.
pub(super) type Pause = Box<dyn FnMut() -> bool + Send>;

/// The obstacle that the writer waits for.
#[derive(Default)]
pub(super) struct CurrentObstacle {
    /// Spares every request the lock.
    is_set: AtomicBool,
    which: Mutex<Option<Obstacle>>,
}

impl CurrentObstacle {
    pub fn get(&self) -> Option<Obstacle> {
        self.is_set.load(Ordering::Relaxed).then(|| *self.which.lock())?
    }

    /// Returns the previous one.
    pub fn replace(&self, obstacle: Option<Obstacle>) -> Option<Obstacle> {
        let mut which = self.which.lock();
        self.is_set.store(obstacle.is_some(), Ordering::Relaxed);
        std::mem::replace(&mut which, obstacle)
    }
}

pub(super) struct Waiter {
    current: Arc<CurrentObstacle>,
    /// `None` for a writer that is run step by step, because it must not block its caller.
    pub pause: Option<Pause>,
}

impl Waiter {
    /// `current` is set from the first failed attempt until the last attempt.
    pub fn new(current: Arc<CurrentObstacle>) -> Self {
        Self { current, pause: None }
    }

    /// Calls `attempt` until it succeeds, fails for another reason, or the wait is given up.
    /// `path` tells operators where to look.
    pub fn retry<T>(
        &mut self,
        path: &Path,
        mut attempt: impl FnMut() -> io::Result<T>,
    ) -> io::Result<T> {
        let mut outcome = attempt();
        let Some(pause) = self.pause.as_mut().filter(|_| outcome.is_err()) else { return outcome };
        while let Err(error) = &outcome
            && let Some(obstacle) = Obstacle::of(error)
        {
            if self.current.replace(Some(obstacle)) != Some(obstacle) {
                let path = path.display();
                tracing::error!(%error, %path, "the log waits, because {obstacle}");
            }
            if !pause() {
                break;
            }
            outcome = attempt();
        }
        self.current.replace(None);
        outcome.inspect(|_| tracing::info!("the log continues"))
    }
}
