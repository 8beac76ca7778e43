//! What one statement may take: the size of its text, and memory.

pub mod budget;
pub mod memory;
