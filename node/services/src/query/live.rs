//! Live queries: watchers get an answer, and then its changes.
//!
//! A *topic* is one distinct query of a tenant. The hub evaluates it once for all watchers,
//! whenever events were written or a minute has passed, and remembers for each row the *version* in
//! which it last changed. A watcher always gets everything that changed since the version it has.
//! So nothing is queued for watchers that read slowly or were disconnected: only one number per
//! query is kept for them.

mod event_id;
mod hub;
mod topic;
mod versioned_answer;

pub use event_id::EventId;
pub use hub::watcher::{Kind, Message, Watcher};
pub use hub::{HubFigures, LiveHub, LiveLimits, Source};
pub use topic::{Subject, Topic};
