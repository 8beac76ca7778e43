//! Code for making a plan, and code shared by its steps, whether they read from files, the metric
//! engine or another node.

pub mod expressions;
pub mod leaf;
pub mod parameters;
pub mod rewrites;
pub mod scans;
pub mod settings;
