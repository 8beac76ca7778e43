//! Settings that a cluster agrees on and that all its nodes apply in the same way.

pub mod completeness;
pub mod hot;
pub mod retention;
pub mod sampling;
pub mod schema;
pub mod shard_settings;
