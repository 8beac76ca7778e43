//! The watch channel that openraft uses. Unlike tokio's, which holds the value here, it wakes its
//! waiters in the order in which they came, so a simulation can repeat a run.

use std::sync::Arc;

use openraft::async_runtime::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use tokio::sync::{Notify, watch};

pub struct OrderedWatch;

/// Wakes the waiters when it is dropped, so that they notice if it was the last sender.
#[derive(Clone)]
struct Waker(Arc<Notify>);

impl Drop for Waker {
    fn drop(&mut self) {
        self.0.notify_waiters();
    }
}

pub struct Sender<T> {
    // Fields are dropped in this order, so the channel is closed before anybody is woken.
    value: watch::Sender<T>,
    waker: Waker,
}

pub struct Receiver<T> {
    value: watch::Receiver<T>,
    changed: Arc<Notify>,
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self { value: self.value.clone(), waker: self.waker.clone() }
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self { value: self.value.clone(), changed: self.changed.clone() }
    }
}

impl Watch for OrderedWatch {
    type Sender<T: Send + Sync> = Sender<T>;
    type Receiver<T: Send + Sync> = Receiver<T>;
    type Ref<'a, T: Send + 'a> = watch::Ref<'a, T>;

    fn channel<T: Send + Sync>(initial: T) -> (Sender<T>, Receiver<T>) {
        let sender = Sender { value: watch::Sender::new(initial), waker: Waker(Arc::default()) };
        let receiver = sender.subscribe();
        (sender, receiver)
    }
}

impl<T: Send + Sync> WatchSender<OrderedWatch, T> for Sender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        self.value.send(value).map_err(|unsent| SendError(unsent.0))?;
        self.waker.0.notify_waiters();
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let is_modified = self.value.send_if_modified(modify);
        if is_modified {
            self.waker.0.notify_waiters();
        }
        is_modified
    }

    fn borrow_watched(&self) -> watch::Ref<'_, T> {
        self.value.borrow()
    }

    fn subscribe(&self) -> Receiver<T> {
        Receiver { value: self.value.subscribe(), changed: self.waker.0.clone() }
    }
}

impl<T> Receiver<T> {
    /// The newest value. Senders wait until the result is dropped.
    pub fn borrow(&self) -> watch::Ref<'_, T> {
        self.value.borrow()
    }
}

impl<T: Send + Sync> WatchReceiver<OrderedWatch, T> for Receiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            // This hears of every change from here on, even before it is awaited.
            let woken = self.changed.notified();
            // The last value of a closed channel still counts, so it is looked at afterwards.
            let is_closed = self.value.has_changed().is_err();
            if self.value.borrow_and_update().has_changed() {
                return Ok(());
            }
            if is_closed {
                return Err(RecvError(()));
            }
            woken.await;
        }
    }

    fn borrow_watched(&self) -> watch::Ref<'_, T> {
        self.value.borrow()
    }

    fn borrow_and_update(&mut self) -> watch::Ref<'_, T> {
        self.value.borrow_and_update()
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    #[tokio::test]
    async fn waiters_are_woken_in_the_order_in_which_they_came() {
        let ((sender, receiver), woken) = (OrderedWatch::channel(0), Arc::new(Mutex::new(vec![])));
        let waiters = Vec::from_iter((0..20).map(|number| {
            let (mut receiver, woken) = (receiver.clone(), woken.clone());
            tokio::spawn(async move {
                receiver.changed().await.expect("a value");
                woken.lock().push(number);
            })
        }));
        tokio::task::yield_now().await;
        sender.send(1).expect("receivers");
        futures::future::join_all(waiters).await;
        assert_eq!(*woken.lock(), Vec::from_iter(0..20));
    }

    #[tokio::test]
    async fn last_value_arrives_before_the_end() {
        let (sender, mut receiver) = OrderedWatch::channel(0);
        sender.send(1).expect("a receiver");
        drop(sender);
        assert!(receiver.changed().await.is_ok() && receiver.changed().await.is_err());
    }
}
