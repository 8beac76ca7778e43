//! An established session with a peer. Carries out the effects of its [`Link`]. Nothing here
//! blocks; callers wait in their own futures.

mod link;
pub(super) mod wire;

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, future};
use parking_lot::Mutex;
use ractor::message::SerializedMessage;
use ractor::{ActorCell, ActorRef};
use ractor_cluster::NodeSessionMessage;
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use super::auth::handshake::Hello;
use super::limits::WORK_AFTER_DEADLINE_MAX;
use super::rpc::{Handler, PeerError, Refusal, RefusalCode, Request, Rpc};
use link::{Effect, Link};
use wire::Frame;

/// Name of the only message type sent through `ractor_cluster`.
const VARIANT: &str = "frame";

pub struct Session {
    pub peer: Hello,
    pub connection: u64,
    actor: ActorRef<NodeSessionMessage>,
    /// Local proxy of the peer's endpoint actor.
    endpoint: ActorCell,
    handler: Arc<dyn Handler>,
    inner: Mutex<Option<Inner>>,
}

struct Inner {
    link: Link,
    /// Number of frames received.
    frames: u64,
    waiting: HashMap<u64, oneshot::Sender<Result<Bytes, PeerError>>>,
    serving: HashMap<u64, AbortHandle>,
    tasks: JoinSet<()>,
}

impl Session {
    pub fn new(
        peer: Hello,
        connection: u64,
        one_cluster: bool,
        actor: ActorRef<NodeSessionMessage>,
        endpoint: ActorCell,
        handler: Arc<dyn Handler>,
    ) -> Arc<Self> {
        let link = Link::new(connection, peer.node, one_cluster);
        let inner = Inner {
            link,
            frames: 0,
            waiting: HashMap::new(),
            serving: HashMap::new(),
            tasks: JoinSet::new(),
        };
        Arc::new(Self {
            peer,
            connection,
            actor,
            endpoint,
            handler,
            inner: Mutex::new(Some(inner)),
        })
    }

    /// Sends the request at once; the future only waits for the answer. Dropping it cancels the
    /// request.
    pub fn call(
        self: &Arc<Self>,
        rpc: Rpc,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let node = self.peer.node;
        let (sender, answer) = oneshot::channel();
        let asked = {
            let mut inner = self.inner.lock();
            let Some(running) = inner.as_mut() else {
                return future::ready(Err(PeerError::Unreachable(node))).boxed();
            };
            let mut effects = Vec::new();
            let asked = running.link.call(
                rpc,
                deadline.saturating_duration_since(Instant::now()),
                &mut effects,
            );
            if let Ok(request) = asked {
                running.waiting.insert(request, sender);
            }
            self.run(&mut inner, effects);
            asked
        };
        let question = match asked {
            Ok(request) => PendingCall { session: Arc::downgrade(self), request },
            Err(error) => return future::ready(Err(error)).boxed(),
        };
        async move {
            let _question = question;
            match tokio::time::timeout_at(deadline, answer).await {
                Ok(Ok(result)) => result,
                Ok(Err(_)) => Err(PeerError::Lost(node)),
                Err(_) => Err(PeerError::Timeout(node)),
            }
        }
        .boxed()
    }

    pub fn frame(self: &Arc<Self>, frame: Frame) {
        self.with(|inner, effects| {
            inner.frames += 1;
            inner.link.frame(frame, effects);
        });
    }

    /// Number of frames received.
    pub fn frames(&self) -> u64 {
        self.inner.lock().as_ref().map_or(0, |inner| inner.frames)
    }

    /// Bytes queued for this peer or in flight to it.
    pub fn outgoing_bytes(&self) -> usize {
        self.inner.lock().as_ref().map_or(0, |inner| inner.link.outgoing_bytes())
    }

    /// Fails all pending calls, aborts all work for this peer and closes the connection.
    /// Idempotent.
    pub fn end(&self, reason: &str) {
        self.actor.stop(Some(reason.to_owned()));
        let Some(mut inner) = self.inner.lock().take() else { return };
        for effect in inner.link.close() {
            if let Effect::Complete { request, result } = effect
                && let Some(waiting) = inner.waiting.remove(&request)
            {
                let _ = waiting.send(result);
            }
        }
        // Aborting the tasks also drops the requests that they process.
        inner.tasks.abort_all();
    }

    /// Ends the session because the peer violated the protocol.
    pub fn end_for_violation(&self, what: &str) {
        tracing::error!(
            node = %self.peer.node,
            name = self.peer.name,
            error = what,
            "a peer violated the protocol: closing its session"
        );
        self.actor.stop(Some("violation".to_owned()));
    }

    /// Sends arbitrary bytes, as a misbehaving peer would.
    #[cfg(test)]
    pub fn send_raw(&self, bytes: Vec<u8>) {
        let message =
            SerializedMessage::Cast { variant: VARIANT.to_owned(), args: bytes, metadata: None };
        self.endpoint.send_serialized(message).expect("sent");
    }

    fn cancel(self: &Arc<Self>, request: u64) {
        self.with(|inner, effects| {
            if inner.waiting.remove(&request).is_some() {
                inner.link.cancel(request, effects);
            }
        });
    }

    fn answer(self: &Arc<Self>, request: u64, result: Result<Bytes, Refusal>) {
        self.with(|inner, effects| {
            inner.serving.remove(&request);
            inner.link.answer(request, result, effects);
        });
    }

    fn with(self: &Arc<Self>, step: impl FnOnce(&mut Inner, &mut Vec<Effect>)) {
        let mut inner = self.inner.lock();
        let Some(running) = inner.as_mut() else { return };
        let mut effects = Vec::new();
        step(running, &mut effects);
        self.run(&mut inner, effects);
    }

    /// Carries out the effects. Called with the lock held, so that frames are sent in the order in
    /// which they were created.
    fn run(self: &Arc<Self>, inner: &mut Option<Inner>, effects: Vec<Effect>) {
        let Some(running) = inner.as_mut() else { return };
        for effect in effects {
            match effect {
                Effect::Send(frame) => {
                    let message = SerializedMessage::Cast {
                        variant: VARIANT.to_owned(),
                        args: frame,
                        metadata: None,
                    };
                    // Sending only fails if the session has ended, and then all its calls fail
                    // anyway.
                    let _ = self.endpoint.send_serialized(message);
                }
                Effect::Serve { request, kind, shard, timeout, body } => {
                    let deadline = Instant::now() + timeout;
                    let question = Request { from: self.peer.node, kind, shard, deadline, body };
                    running.serve(self, request, question);
                }
                Effect::Abandon { request } => {
                    if let Some(task) = running.serving.remove(&request) {
                        task.abort();
                    }
                }
                Effect::Complete { request, result } => {
                    if let Some(waiting) = running.waiting.remove(&request) {
                        let _ = waiting.send(result);
                    }
                }
                Effect::Violation(what) => self.end_for_violation(&what),
            }
        }
    }
}

impl Inner {
    fn serve(&mut self, session: &Arc<Session>, request: u64, question: Request) {
        while self.tasks.try_join_next().is_some() {}
        let session = session.clone();
        let task = self.tasks.spawn(async move {
            let deadline = question.deadline + WORK_AFTER_DEADLINE_MAX;
            let handled =
                AssertUnwindSafe(async { session.handler.handle(question).await }).catch_unwind();
            let result = match tokio::time::timeout_at(deadline, handled).await {
                Ok(Ok(result)) => result,
                Ok(Err(_)) => {
                    Err(Refusal::new(RefusalCode::Failed, "the handler of the request panicked"))
                }
                Err(_) => Err(Refusal::new(
                    RefusalCode::Failed,
                    "the request was not processed before its deadline",
                )),
            };
            session.answer(request, result);
        });
        self.serving.insert(request, task);
    }
}

/// A call that is waiting for its answer. Dropping it cancels the request.
struct PendingCall {
    session: Weak<Session>,
    request: u64,
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        if let Some(session) = self.session.upgrade() {
            session.cancel(self.request);
        }
    }
}
