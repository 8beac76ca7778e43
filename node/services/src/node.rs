//! The node itself: its disk and clock, the ids that it generates, its own metrics, and whether it
//! is serving or draining.

pub mod ids;
pub mod life;
pub mod machine;
pub mod metrics;
pub(crate) mod pause;
