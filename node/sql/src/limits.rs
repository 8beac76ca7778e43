//! Limits for one statement: the size of its text, and its memory.

pub mod budget;
pub mod memory;
