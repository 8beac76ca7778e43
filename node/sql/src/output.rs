//! What the process returns: rows, plans, and the description of its tables.

pub mod answer;
pub mod describe;
pub mod explain;
