//! The requests that wait for the writing thread. The queue survives a panic of that thread, so the
//! next writing thread finds the requests.

use std::collections::VecDeque;

use parking_lot::{Condvar, Mutex};

use super::Request;

/// Maximum number of waiting requests. Their total size is bounded by the callers' permits.
const REQUESTS_MAX: usize = 1_024;
/// Maximum number of letters written in one transaction, so that no request waits for a long
/// transaction.
const GROUP_LETTERS_MAX: usize = 20_000;

#[derive(Default)]
pub struct Queue {
    inner: Mutex<Inner>,
    changed: Condvar,
}

#[derive(Default)]
struct Inner {
    requests: VecDeque<Request>,
    is_closed: bool,
    /// Number of the writer that may take requests. Earlier writers stop.
    writer: u64,
}

impl Queue {
    /// # Errors
    /// Returns the request and the reason if the queue is closed or full.
    pub fn push(&self, request: Request) -> Result<(), (Request, String)> {
        let mut inner = self.inner.lock();
        if inner.is_closed {
            return Err((request, "it is closed".to_owned()));
        }
        if inner.requests.len() >= REQUESTS_MAX {
            return Err((request, format!("{REQUESTS_MAX} writes are already waiting")));
        }
        inner.requests.push_back(request);
        self.changed.notify_all();
        Ok(())
    }

    /// Registers a new writer and returns its number. The previous one ends after its current
    /// transaction.
    pub fn next_writer(&self) -> u64 {
        let mut inner = self.inner.lock();
        inner.writer += 1;
        self.changed.notify_all();
        inner.writer
    }

    /// Waits for the requests of the next transaction. Returns `None` when the queue is closed and
    /// empty, or when a newer writer has taken over.
    pub fn take(&self, writer: u64) -> Option<Vec<Request>> {
        let mut inner = self.inner.lock();
        while inner.writer == writer && inner.requests.is_empty() && !inner.is_closed {
            self.changed.wait(&mut inner);
        }
        if inner.writer != writer {
            return None;
        }
        let first = inner.requests.pop_front()?;
        let mut letters = first.letters();
        let mut group = vec![first];
        while letters < GROUP_LETTERS_MAX
            && let Some(next) = inner.requests.pop_front()
        {
            letters += next.letters();
            group.push(next);
        }
        Some(group)
    }

    pub fn is_closed(&self) -> bool {
        self.inner.lock().is_closed
    }

    pub fn close(&self) {
        self.inner.lock().is_closed = true;
        self.changed.notify_all();
    }
}
