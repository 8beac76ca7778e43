//! The memory of one query.

use std::fmt;

use datafusion::common::Result;
use datafusion::execution::memory_pool::{
    FairSpillPool, MemoryConsumer, MemoryLimit, MemoryPool, MemoryReservation,
};

/// A memory pool that is divided equally among the steps of a plan, but only once half of it is in
/// use. Most steps need next to nothing. With equal shares from the start, the one step that needs
/// memory would spill to disk while nine tenths of the pool were free.
#[derive(Debug)]
pub struct Pool {
    fair: FairSpillPool,
    bytes_max: usize,
}

impl Pool {
    pub fn new(bytes_max: usize) -> Self {
        Self { fair: FairSpillPool::new(bytes_max), bytes_max }
    }
}

impl fmt::Display for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.fair, f)
    }
}

impl MemoryPool for Pool {
    fn name(&self) -> &'static str {
        "query"
    }

    fn register(&self, consumer: &MemoryConsumer) {
        self.fair.register(consumer);
    }

    fn unregister(&self, consumer: &MemoryConsumer) {
        self.fair.unregister(consumer);
    }

    fn grow(&self, reservation: &MemoryReservation, bytes: usize) {
        self.fair.grow(reservation, bytes);
    }

    fn shrink(&self, reservation: &MemoryReservation, bytes: usize) {
        self.fair.shrink(reservation, bytes);
    }

    fn try_grow(&self, reservation: &MemoryReservation, bytes: usize) -> Result<()> {
        if self.fair.reserved().saturating_add(bytes) > self.bytes_max / 2 {
            return self.fair.try_grow(reservation, bytes);
        }
        self.fair.grow(reservation, bytes);
        Ok(())
    }

    fn reserved(&self) -> usize {
        self.fair.reserved()
    }

    fn memory_limit(&self) -> MemoryLimit {
        self.fair.memory_limit()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn one_step_may_take_half_of_the_pool_and_then_has_to_spill() {
        let pool: Arc<dyn MemoryPool> = Arc::new(Pool::new(1_000));
        let step =
            |n| MemoryConsumer::new(format!("step {n}")).with_can_spill(true).register(&pool);
        let steps: Vec<MemoryReservation> = (0..10).map(step).collect();
        assert!(steps[0].try_grow(500).is_ok(), "five times its equal share");
        assert!(steps[0].try_grow(1).is_err());
        assert!(steps[1].try_grow(100).is_ok(), "the others still get theirs");
        assert!(steps[1].try_grow(1).is_err());
    }
}
