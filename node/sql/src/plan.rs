//! What the steps of a plan have in common, whether they read files, the metric engine or another
//! node.

pub mod leaf;
pub mod scans;
pub mod settings;
