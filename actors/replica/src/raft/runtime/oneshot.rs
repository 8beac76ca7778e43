//! The oneshot channel on which openraft sends its responses. The receiver can either be awaited,
//! as in openraft's own calls, or run a callback as soon as the value arrives. A callback needs no
//! extra task, which would cost more than the work of a small request.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use openraft::OptionalSend;
use openraft::async_runtime::AsyncOneshotSendExt;
use parking_lot::Mutex;

type Callback<T> = Box<dyn FnOnce(Result<T, SenderDropped>) + Send>;

/// The sender was dropped without a value, because the group has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("its log has ended")]
pub struct SenderDropped;

enum Slot<T> {
    Waiting(Option<Waker>),
    Callback(Callback<T>),
    Ready(Result<T, SenderDropped>),
    /// The receiver was dropped, or the value was taken.
    Closed,
}

/// The sending half, which openraft uses.
pub struct Sender<T>(Option<Arc<Mutex<Slot<T>>>>);

/// The receiving half, which the caller of openraft uses.
pub struct Receiver<T>(Arc<Mutex<Slot<T>>>);

pub fn channel<T>() -> (Sender<T>, Receiver<T>) {
    let slot = Arc::new(Mutex::new(Slot::Waiting(None)));
    (Sender(Some(slot.clone())), Receiver(slot))
}

impl<T> Sender<T> {
    /// Delivers the result, or returns it if there is no receiver any more.
    fn complete(&mut self, result: Result<T, SenderDropped>) -> Option<Result<T, SenderDropped>> {
        let slot = self.0.take()?;
        let mut guard = slot.lock();
        match std::mem::replace(&mut *guard, Slot::Closed) {
            Slot::Waiting(waker) => {
                *guard = Slot::Ready(result);
                drop(guard);
                if let Some(waker) = waker {
                    waker.wake();
                }
                None
            }
            Slot::Callback(callback) => {
                drop(guard);
                callback(result);
                None
            }
            // A sender completes only once, so the receiver is gone.
            Slot::Closed | Slot::Ready(_) => Some(result),
        }
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        self.complete(Err(SenderDropped));
    }
}

impl<T> fmt::Debug for Sender<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sender")
    }
}

impl<T: OptionalSend> AsyncOneshotSendExt<T> for Sender<T> {
    fn send(mut self, value: T) -> Result<(), T> {
        match self.complete(Ok(value)) {
            Some(Ok(value)) => Err(value),
            Some(Err(SenderDropped)) | None => Ok(()),
        }
    }
}

impl<T> Receiver<T> {
    /// Calls `callback` once with the result: on the thread that sends it, or immediately if it has
    /// already arrived. `callback` must not block.
    pub fn on_ready(self, callback: impl FnOnce(Result<T, SenderDropped>) + Send + 'static) {
        let mut guard = self.0.lock();
        match std::mem::replace(&mut *guard, Slot::Closed) {
            Slot::Ready(result) => {
                drop(guard);
                callback(result);
            }
            Slot::Waiting(_) | Slot::Callback(_) | Slot::Closed => {
                *guard = Slot::Callback(Box::new(callback))
            }
        }
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let mut guard = self.0.lock();
        if matches!(*guard, Slot::Waiting(_) | Slot::Ready(_)) {
            let before = std::mem::replace(&mut *guard, Slot::Closed);
            drop(guard);
            drop(before);
        }
    }
}

impl<T> Future for Receiver<T> {
    type Output = Result<T, SenderDropped>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut guard = self.0.lock();
        match std::mem::replace(&mut *guard, Slot::Closed) {
            Slot::Ready(result) => Poll::Ready(result),
            Slot::Waiting(_) | Slot::Callback(_) | Slot::Closed => {
                *guard = Slot::Waiting(Some(cx.waker().clone()));
                Poll::Pending
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Collects what the callback receives.
    fn results_of(receiver: Receiver<u64>) -> Arc<Mutex<Vec<Option<u64>>>> {
        let told = Arc::new(Mutex::new(Vec::new()));
        let heard = told.clone();
        receiver.on_ready(move |result| heard.lock().push(result.ok()));
        told
    }

    #[test]
    fn callback_is_called_once_whether_it_or_the_value_comes_first() {
        let (sender, receiver) = channel();
        let told = results_of(receiver);
        assert!(told.lock().is_empty());
        assert_eq!(sender.send(7), Ok(()));
        assert_eq!(*told.lock(), [Some(7)]);

        let (sender, receiver) = channel();
        assert_eq!(sender.send(8), Ok(()));
        assert_eq!(*results_of(receiver).lock(), [Some(8)]);
    }

    #[test]
    fn dropped_sender_is_reported() {
        let (sender, receiver) = channel();
        let told = results_of(receiver);
        drop(sender);
        assert_eq!(*told.lock(), [None]);

        let (sender, receiver) = channel();
        drop(sender);
        assert_eq!(*results_of(receiver).lock(), [None]);
    }

    #[test]
    fn value_without_a_receiver_is_returned_to_the_sender() {
        let (sender, receiver) = channel::<u64>();
        drop(receiver);
        assert_eq!(sender.send(9), Err(9));
    }

    #[tokio::test]
    async fn value_can_be_awaited_before_and_after_it_is_sent() {
        let (sender, mut receiver) = channel();
        assert!(futures::poll!(&mut receiver).is_pending());
        let waiting = tokio::spawn(receiver);
        tokio::task::yield_now().await;
        assert_eq!(sender.send(9), Ok(()));
        assert_eq!(waiting.await.expect("no panic"), Ok(9));

        let (sender, receiver) = channel::<u64>();
        drop(sender);
        assert_eq!(receiver.await, Err(SenderDropped));
    }
}
