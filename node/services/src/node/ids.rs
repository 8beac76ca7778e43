//! Generates IDs that are unique across all nodes.

use std::sync::atomic::{AtomicU64, Ordering};

use rand::TryRng;
use rand::rngs::SysRng;

/// Counts up from a random start. These IDs are as unique as random ones, but need no random number
/// generator on the hot path.
#[derive(Debug)]
pub struct IdGenerator {
    start: u128,
    next: AtomicU64,
}

impl IdGenerator {
    /// Creates a generator with a random starting point.
    ///
    /// # Errors
    /// The operating system provides no random numbers.
    pub fn new() -> Result<Self, rand::rngs::SysError> {
        let start = u128::from(SysRng.try_next_u64()?) << 64 | u128::from(SysRng.try_next_u64()?);
        Ok(Self { start, next: AtomicU64::new(0) })
    }

    pub fn next(&self) -> u128 {
        self.start.wrapping_add(u128::from(self.next.fetch_add(1, Ordering::Relaxed)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_differ_within_and_between_processes() {
        let (one, other) =
            (IdGenerator::new().expect("randomness"), IdGenerator::new().expect("randomness"));
        let mut all: Vec<u128> = (0..100).flat_map(|_| [one.next(), other.next()]).collect();
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), 200);
    }
}
