//! Limits the memory of one query and divides it among the steps of its plan. Also recognises when
//! a query ran out of memory or disk, and has the settings for a second attempt with less memory.

use std::fmt;

use datafusion::common::{DataFusionError, Result};
use datafusion::config::ConfigOptions;
use datafusion::execution::memory_pool::{
    FairSpillPool, MemoryConsumer, MemoryLimit, MemoryPool, MemoryReservation,
};

/// Maximum number of spilled files that are merged at once. Without a limit, a merge takes all
/// memory that is free, and the steps after it get none.
pub const MERGED_FILES_MAX: usize = 4;
/// Rows in a batch when memory is short. A batch cannot be spilled in parts.
const SMALL_BATCH_ROWS: usize = 512;

/// Whether a query has spilled more to disk than it may.
pub fn lacks_disk(error: &DataFusionError) -> bool {
    // DataFusion has no type for this error.
    error.find_root().to_string().contains("used disk space")
}

/// Whether a query failed because a step that cannot spill got no memory.
pub fn lacks_memory(error: &DataFusionError) -> bool {
    matches!(error.find_root(), DataFusionError::ResourcesExhausted(_)) && !lacks_disk(error)
}

/// Makes a query slower, and as small as possible: one thread, and small batches.
pub fn save_memory(options: &mut ConfigOptions) -> Result<()> {
    options.set("datafusion.execution.target_partitions", "1")?;
    options.set("datafusion.execution.batch_size", &SMALL_BATCH_ROWS.to_string())
}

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
