//! Log entries of maintenance: moving data into history files, and recomputing metrics.

pub mod command;
pub mod history;
pub mod log_format;
pub mod replay;
