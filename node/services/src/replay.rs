//! Replays: recomputes the windows of a new or corrected metric from stored raw events.
//!
//! A request ([`begin`]) creates a job, called an order ([`order`]), that is visible to every node.
//! It covers the days whose raw events are complete ([`days`]). Each shard's leader reads the
//! events (`read`) and has the shard build new windows beside the old ones ([`worker`]). When all
//! shards are ready, each swaps its windows with a single log entry.

pub mod begin;
pub mod days;
pub mod deletion;
pub mod earlier;
mod expired;
mod files;
pub mod forgotten;
mod holders;
pub mod order;
mod overflow;
mod read;
pub mod uncounted;
pub mod unreadable_files;
pub mod worker;
