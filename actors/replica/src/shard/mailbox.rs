//! A mailbox for an actor without a task of its own. The thread that delivers a message handles it,
//! and all messages that arrive in the meantime (flat combining; Hendler, Incze, Shavit and
//! Tzafrir, SPAA 2010). Messages are handled one at a time, in the order of delivery, and no thread
//! waits for another. Compared with a task, this saves two switches through the scheduler for each
//! message, which are most of the cost of a small request.

use parking_lot::Mutex;

pub struct Mailbox<S, M> {
    inbox: Mutex<Inbox<S, M>>,
}

struct Inbox<S, M> {
    waiting: Vec<M>,
    handler: Handler<S>,
}

enum Handler<S> {
    Idle(S),
    /// A thread is handling messages. It checks the inbox again before it stops.
    Busy,
    /// A handler panicked. The state is lost and messages are dropped.
    Panicked,
}

impl<S, M> Mailbox<S, M> {
    pub fn new(state: S) -> Self {
        Self { inbox: Mutex::new(Inbox { waiting: Vec::new(), handler: Handler::Idle(state) }) }
    }

    /// Handles `message` on this thread, or leaves it to the thread that is already handling
    /// messages. `handle` must not block. Messages that `handle` itself delivers are handled after
    /// this one.
    pub fn deliver(&self, message: M, mut handle: impl FnMut(&mut S, M)) {
        let mut state = {
            let mut inbox = self.inbox.lock();
            match std::mem::replace(&mut inbox.handler, Handler::Busy) {
                Handler::Idle(state) => state,
                Handler::Busy => return inbox.waiting.push(message),
                Handler::Panicked => {
                    inbox.handler = Handler::Panicked;
                    // The lock is released before the message is dropped, because dropping it may
                    // notify others.
                    drop(inbox);
                    return drop(message);
                }
            }
        };
        let guard = PanicGuard(self);
        handle(&mut state, message);
        let mut messages = Vec::new();
        loop {
            {
                let mut inbox = self.inbox.lock();
                if inbox.waiting.is_empty() {
                    inbox.handler = Handler::Idle(state);
                    // The guard is disarmed explicitly. Checking `thread::panicking` would not
                    // work, because the thread may already have been unwinding when it entered this
                    // function.
                    return std::mem::forget(guard);
                }
                std::mem::swap(&mut messages, &mut inbox.waiting);
            }
            messages.drain(..).for_each(|message| handle(&mut state, message));
        }
    }
}

struct PanicGuard<'a, S, M>(&'a Mailbox<S, M>);

impl<S, M> Drop for PanicGuard<'_, S, M> {
    fn drop(&mut self) {
        let mut inbox = self.0.inbox.lock();
        inbox.handler = Handler::Panicked;
        let waiting = std::mem::take(&mut inbox.waiting);
        drop(inbox);
        drop(waiting);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[test]
    fn every_message_is_handled_once_and_those_of_a_thread_in_order() {
        const THREADS: usize = 4;
        const EACH: u64 = 5_000;
        let mailbox = Mailbox::new(vec![Vec::new(); THREADS]);
        let (start, busy) = (Barrier::new(THREADS), AtomicBool::new(false));
        std::thread::scope(|scope| {
            for thread in 0..THREADS {
                let (mailbox, start, busy) = (&mailbox, &start, &busy);
                scope.spawn(move || {
                    start.wait();
                    for n in 0..EACH {
                        mailbox.deliver((thread, n), |seen, (thread, n): (usize, u64)| {
                            assert!(!busy.swap(true, Ordering::SeqCst), "one at a time");
                            seen[thread].push(n);
                            busy.store(false, Ordering::SeqCst);
                        });
                    }
                });
            }
        });
        mailbox.deliver((THREADS, 0), |seen, _| {
            for seen in seen.iter() {
                assert!(seen.iter().copied().eq(0..EACH));
            }
        });
    }

    #[test]
    fn messages_from_a_handler_come_after_the_current_one() {
        struct Step<'a>(&'a Mailbox<Vec<u32>, Step<'a>>, u32);
        fn handle<'a>(seen: &mut Vec<u32>, step: Step<'a>) {
            if step.1 < 3 {
                step.0.deliver(Step(step.0, step.1 + 1), handle);
            }
            seen.push(step.1);
        }
        let mailbox = Mailbox::new(Vec::new());
        mailbox.deliver(Step(&mailbox, 0), handle);
        let mut result = Vec::new();
        mailbox.deliver(Step(&mailbox, 9), |seen, _| result.clone_from(seen));
        assert_eq!(result, [0, 1, 2, 3]);
    }

    #[test]
    fn after_a_panic_messages_are_dropped_and_no_thread_hangs() {
        let mailbox = Mailbox::new(());
        let gone = std::sync::Arc::new(());
        let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            mailbox.deliver(gone.clone(), |(), _| {
                mailbox.deliver(gone.clone(), |(), _| {
                    unreachable!("another call is handling messages")
                });
                panic!("on purpose");
            });
        }));
        assert!(panicked.is_err());
        mailbox.deliver(gone.clone(), |(), _| unreachable!("it has ended"));
        assert_eq!(std::sync::Arc::strong_count(&gone), 1);
    }
}
