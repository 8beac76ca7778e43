//! Parquet files of windows: a row for each key and minute, hour or day.
//!
//! - [`write`](mod@write) and [`read`] handle one file, and [`open`] caches open ones.
//! - [`merge`] combines several files.
//! - [`rewrite`] leaves out windows that do not count any more.

pub mod merge;
pub mod open;
pub mod read;
pub mod rewrite;
pub(crate) mod schema;
pub mod write;
