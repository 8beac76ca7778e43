//! A watcher is one client's event stream or WebSocket. It only holds its position in each topic
//! (live query) that it watches; updates that it has not received yet stay in the topics.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Notify, OwnedSemaphorePermit};

use super::LiveHub;
use crate::query::live::EventId;
use crate::query::live::topic::{Position, Topic, Update};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Snapshot,
    Delta,
    /// Explains why there is no newer answer.
    Problem,
}

impl Kind {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Snapshot => "snapshot",
            Self::Delta => "delta",
            Self::Problem => "problem",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The watcher's name for the query.
    pub name: String,
    pub kind: Kind,
    /// A JSON object without its opening brace.
    pub body: Bytes,
}

struct Watched {
    name: String,
    id: u64,
    topic: Arc<Topic>,
    position: Position,
}

impl Drop for Watched {
    fn drop(&mut self) {
        self.topic.leave(self.id);
    }
}

/// Unsubscribes from its topics on drop.
pub struct Watcher {
    hub: Arc<LiveHub>,
    notify: Arc<Notify>,
    watched: Vec<Watched>,
    /// The query to check first next time, so that one that changes constantly does not starve the
    /// others.
    turn: usize,
    _place: OwnedSemaphorePermit,
}

impl Watcher {
    pub(crate) fn new(hub: Arc<LiveHub>, place: OwnedSemaphorePermit) -> Self {
        Self { hub, notify: Arc::default(), watched: Vec::new(), turn: 0, _place: place }
    }

    pub(crate) fn add(&mut self, name: String, id: u64, topic: Arc<Topic>) {
        topic.join(id, self.notify.clone());
        // There may be an answer already.
        self.notify.notify_one();
        self.watched.push(Watched { name, id, topic, position: Position::default() });
    }

    /// Unsubscribes from the query called `name`. Returns whether there was one.
    pub fn remove(&mut self, name: &str) -> bool {
        let before = self.watched.len();
        self.watched.retain(|watched| watched.name != name);
        self.watched.len() < before
    }

    pub fn names(&self) -> impl ExactSizeIterator<Item = &str> {
        self.watched.iter().map(|watched| watched.name.as_str())
    }

    /// Resumes an earlier stream over the same queries in this process. Ignores any other id.
    pub fn resume(&mut self, id: &EventId) {
        if id.process == self.hub.process()
            && id.queries == self.queries()
            && id.versions.len() == self.watched.len()
        {
            for (watched, version) in self.watched.iter_mut().zip(&id.versions) {
                watched.position.version = *version;
            }
        }
    }

    fn queries(&self) -> u64 {
        EventId::of_queries(self.watched.iter().map(|watched| &watched.topic.key))
    }

    /// Id of the last message that was sent.
    pub fn event_id(&self) -> EventId {
        let versions = self.watched.iter().map(|watched| watched.position.version).collect();
        EventId { process: self.hub.process(), queries: self.queries(), versions }
    }

    /// Like [`Self::event_id`], for a single query.
    pub fn event_id_of(&self, name: &str) -> Option<EventId> {
        let watched = self.watched.iter().find(|watched| watched.name == name)?;
        let queries = EventId::of_queries([&watched.topic.key]);
        Some(EventId {
            process: self.hub.process(),
            queries,
            versions: vec![watched.position.version],
        })
    }

    /// Resumes a single query from an id of [`Self::event_id_of`].
    pub fn resume_one(&mut self, name: &str, id: &EventId) {
        let known = self
            .event_id_of(name)
            .is_some_and(|now| (now.process, now.queries) == (id.process, id.queries));
        if let (true, [version], Some(watched)) =
            (known, &id.versions[..], self.watched.iter_mut().find(|w| w.name == name))
        {
            watched.position.version = *version;
        }
    }

    /// Waits for the next message, possibly forever. Cancel-safe.
    pub async fn next(&mut self) -> Message {
        loop {
            if let Some(message) = self.now() {
                return message;
            }
            self.notify.notified().await;
        }
    }

    fn now(&mut self) -> Option<Message> {
        let count = self.watched.len();
        for at in (0..count).map(|i| (self.turn + i) % count) {
            let watched = &mut self.watched[at];
            let Some(news) = watched.topic.update_since(&mut watched.position) else { continue };
            self.turn = at + 1;
            let figures = &self.hub.figures;
            let (kind, body) = match news {
                Update::Snapshot(body) => {
                    figures.snapshots.add(1);
                    (Kind::Snapshot, body)
                }
                Update::Delta { body, was_missed } => {
                    figures.deltas.add(1);
                    figures.conflated.add(u64::from(was_missed));
                    (Kind::Delta, body)
                }
                Update::Problem(body) => (Kind::Problem, body),
            };
            return Some(Message { name: watched.name.clone(), kind, body });
        }
        None
    }
}
