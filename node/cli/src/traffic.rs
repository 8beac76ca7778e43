//! Generated events: for benchmarks ([`bench`](mod@bench)), and events as a product's users would
//! cause them ([`demo`]).

pub mod bench;
pub mod demo;
