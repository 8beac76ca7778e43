//! What the log of a shard contains: commands, their formats, and the entries that move data into
//! history files or recompute metrics.

pub mod command;
pub mod history;
pub mod log_format;
pub mod replay;
