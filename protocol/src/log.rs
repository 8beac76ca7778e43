//! What the log of a shard contains: commands, their formats, and the entries that move data into
//! history files, recompute metrics, or bring journey rows to the shards of their people.

pub mod command;
pub mod history;
pub mod log_format;
pub mod parcel;
pub mod replay;
