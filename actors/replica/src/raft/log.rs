//! The log of one Raft group, stored in the write-ahead log that all groups of a node share.
//! openraft writes to [`store`], [`end`] gives separate read-only access, and [`codec`] defines the
//! format.

pub(crate) mod codec;
pub(super) mod end;
pub(super) mod store;
pub mod tombstone;
