//! Documents of the cluster that several services read.

pub(crate) mod alerts;
pub mod doubts;
pub mod replays;
