//! Passes the outcome of a proposal to a callback. That needs no task which waits for it, and such
//! a task would cost more than the work of a small request.

use openraft::raft::responder::Responder;

use crate::raft::ShardRaft;

/// Calls a function exactly once: with the outcome, or with `None` if the group ends before there
/// is one. The function must not block.
pub struct Callback<T>(Option<Box<dyn FnOnce(Option<T>) + Send>>);

impl<T> Callback<T> {
    pub fn new(call: impl FnOnce(Option<T>) + Send + 'static) -> Self {
        Self(Some(Box::new(call)))
    }

    fn call(&mut self, outcome: Option<T>) {
        if let Some(call) = self.0.take() {
            call(outcome);
        }
    }
}

impl<T: Send + 'static> Responder<ShardRaft, T> for Callback<T> {
    fn on_complete(mut self, outcome: T) {
        self.call(Some(outcome));
    }
}

impl<T> Drop for Callback<T> {
    fn drop(&mut self) {
        self.call(None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callback_is_called_once_with_or_without_an_outcome() {
        let (sender, told) = std::sync::mpsc::channel();
        let callback = || {
            let sender = sender.clone();
            Callback::new(move |outcome| sender.send(outcome).expect("a receiver"))
        };
        callback().on_complete(7);
        drop(callback());
        assert_eq!(Vec::from_iter(told.try_iter()), [Some(7), None]);
    }
}
