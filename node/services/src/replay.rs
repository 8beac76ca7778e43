//! Replays: recomputes windows of a new or corrected metric from stored raw events.
//!
//! A request ([`begin`]) creates an order ([`order`]), which every node knows, for those days that
//! have all their events ([`days`]). Each shard's leader reads the events (`read`) and has the
//! shard build new windows beside the old ones ([`worker`]). When all shards are ready, each swaps
//! its windows with a single log entry.

pub mod begin;
pub mod days;
pub mod deletion;
mod files;
pub mod order;
mod read;
pub mod unreadable_files;
pub mod worker;
