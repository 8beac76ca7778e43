//! The log of one Raft group, in the write-ahead log that all groups of a node share: [`store`] is
//! what openraft writes to, [`end`] reads it beside that, and [`codec`] has the format.

pub(super) mod codec;
pub(super) mod end;
pub(super) mod store;
pub mod tombstone;
