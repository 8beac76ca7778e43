//! Tables made of files: their [`columns`], the [`files`] that a query has to read, and how columns
//! that differ between files become those of the table ([`adapt`]).

mod adapt;
pub mod cache;
pub mod columns;
mod derived_column;
pub mod files;
pub mod store;
