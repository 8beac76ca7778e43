//! What the cluster knows about defined metrics besides their current definitions: which came from
//! a configuration, what they were earlier, and which times they have not counted.

pub mod configured;
pub mod dimension_history;
pub mod earlier;
pub mod uncounted;
