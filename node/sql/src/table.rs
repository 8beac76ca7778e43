//! Tables backed by files: their [`columns`], the [`files`] that a query has to read, and how the
//! differing columns of files are mapped to those of the table ([`adapt`]). Scans skip the rows
//! that were [`deleted`] since a file was written.

mod adapt;
mod bounds;
pub mod cache;
pub mod columns;
mod deleted;
mod derived_column;
pub mod files;
pub mod incomplete;
mod period;
mod read_ahead;
pub mod store;
