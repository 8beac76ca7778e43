//! Parquet files of windows: a row for each key and minute, hour or day.
//!
//! - [`write`](mod@write) and [`read`] handle one file.
//! - [`merge`] combines several files.
//! - [`rewrite`] leaves out windows that do not count any more.
//! - [`rebuild`] writes the windows that replace lost files.

pub mod merge;
pub mod read;
pub mod rebuild;
pub mod rewrite;
pub(crate) mod schema;
pub mod write;

/// The open files of windows.
pub type OpenFiles = crate::open::OpenCache<read::ParquetHistory>;
