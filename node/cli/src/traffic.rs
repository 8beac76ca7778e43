//! Generates events: load for benchmarks ([`bench`](mod@bench)), and realistic traffic from a
//! product's users ([`demo`]).

pub mod bench;
pub mod demo;
