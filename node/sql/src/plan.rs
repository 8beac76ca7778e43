//! Code shared by the steps of a plan, whether they read from files, the metric engine or another
//! node.

pub mod leaf;
pub mod parameters;
pub mod rewrites;
pub mod scans;
pub mod settings;
