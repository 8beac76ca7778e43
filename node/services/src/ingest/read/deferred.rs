//! Handles events for metrics that use profile properties. If a profile is not cached on this node,
//! the event is deferred until the user's shard has answered, and then parsed again. Requests whose
//! profiles are all cached, or not needed, bypass this module.

use tallymesh_protocol::encode::Known;
use tallymesh_protocol::error::Problem;
use tallymesh_protocol::event::body::EventSink;
use tallymesh_protocol::event::parse::parse_event;
use tallymesh_protocol::tenant::Tenant;

use super::{Batch, Sink};
use crate::ingest::{Shared, run_blocking};
use crate::limits::{INLINE_EVENTS_BYTES_MAX, WAITING_EVENTS_BYTES_MAX};

/// A decoded batch, or one that waits for profiles.
pub type DecodeOutcome = Result<Batch, Box<PendingBatch>>;

/// A decoded body with events that wait for profiles.
pub struct PendingBatch {
    pub sink: Sink,
    pub decoded_bytes: u64,
}

/// Events that wait for the profiles of their users.
#[derive(Default)]
pub struct DeferredEvents {
    events: Vec<DeferredEvent>,
    bytes: usize,
}

struct DeferredEvent {
    index: u32,
    person: u64,
    text: String,
}

impl DeferredEvents {
    /// Defers an event. Returns `false` if the memory for deferred events is used up.
    pub fn push(&mut self, index: u32, person: u64, text: &str) -> bool {
        let has_room = self.bytes + text.len() <= WAITING_EVENTS_BYTES_MAX;
        if has_room {
            self.bytes += text.len();
            self.events.push(DeferredEvent { index, person, text: text.to_owned() });
        }
        has_room
    }

    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }
}

impl PendingBatch {
    fn people(&self) -> Vec<u64> {
        let mut people: Vec<u64> =
            self.sink.deferred.events.iter().map(|waiting| waiting.person).collect();
        people.sort_unstable();
        people.dedup();
        people
    }

    fn resolve(mut self, found: Vec<(u64, Known)>) -> Batch {
        let waiting = std::mem::take(&mut self.sink.deferred).events;
        // Users that were not found count as unreachable, so no event is deferred twice.
        waiting
            .iter()
            .for_each(|waiting| self.sink.encoder.learn(waiting.person, Known::Unreached));
        found.into_iter().for_each(|(person, known)| self.sink.encoder.learn(person, known));
        for DeferredEvent { index, text, .. } in waiting {
            match parse_event(&text) {
                Ok(event) => self.sink.event(index, &event),
                Err(rejection) => self.sink.reject(index, rejection, text.as_bytes()),
            }
        }
        self.sink.batch(self.decoded_bytes)
    }
}

impl Shared {
    /// Completes a batch with the profiles it waits for, or without those that do not arrive in
    /// time.
    pub(crate) async fn with_profiles(
        &self,
        tenant: &Tenant,
        outcome: DecodeOutcome,
    ) -> Result<Batch, Problem> {
        let pending = match outcome {
            Ok(batch) => return Ok(batch),
            Err(pending) => pending,
        };
        let found = self.router.find_profiles(tenant, &pending.people()).await;
        let is_long = pending.sink.deferred.bytes > INLINE_EVENTS_BYTES_MAX;
        let join = move || pending.resolve(found);
        if is_long { run_blocking(&self.readers, join).await } else { Ok(join()) }
    }
}
