//! Storage of one node: everything that survives a restart, and the state that is built from it.
//!
//! The path of an event: an entry of the write-ahead log ([`wal`]) is applied to the state of its
//! shard ([`shard`]), which checks the event against those already counted ([`dedup`]), adds it to
//! time windows ([`windows`]) and keeps the event itself ([`raw`]). Snapshots write that state as
//! immutable files ([`files`]), so that a restart replays only the end of the log. All I/O goes
//! through [`disk`] and all time through [`clock`], so that tests and simulations can replace both.
//!
//! # Terms
//!
//! - **Log time**: the time of a log entry, from the leader's clock, in UTC milliseconds.
//!   It never goes back, and it is the only time that the state of a shard depends on.
//! - **Event time**: when an event happened. It decides which windows count the event.
//! - **Grain**: the length of a window: a minute, an hour or a day.
//! - **Watermark**: the event time up to which all events that arrived in time are counted.
//!   Windows before it are *closed*; a late event reopens its windows for a while.
//! - **Metric key**: a metric with one value for each of its dimensions. Keys beyond the
//!   cardinality budget are counted under an `__other__` key.
//! - **Open rows** are *sealed* into immutable blocks of minute windows. These are *rolled up* into
//!   hours and days, and small blocks are *compacted* into larger ones.
//! - **History**: windows and raw events that were moved out of memory into Parquet files.
//! - **Raw events**: the events as they were sent, kept beside the counts.
//! - **Journey rows**: who did what and when, kept by the shard of each person ([`journeys`]).
//! - **Pinned** data stays readable as it was at one log index, while the shard goes on.

pub mod buffers;
mod checksum;
pub mod clock;
pub mod dead_letters;
pub mod dedup;
pub mod disk;
mod error;
pub mod files;
pub mod journeys;
pub mod planted;
pub mod profiles;
pub mod raw;
pub mod shard;
pub mod wal;
pub mod windows;

pub use disk::{dir_lock, guards, space};
pub use error::{Obstacle, StorageError, is_io_error};
