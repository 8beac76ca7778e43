//! Moves blocks out of memory although their partition is not closed. A partition of hours is open
//! for a day, one of days for a month, and any of them for as long as late events keep coming. In a
//! dense stream each of these is far more than a budget.
//!
//! This is the second choice: what leaves early is merged with less of what comes later, so the
//! same window may have several rows in files. It is therefore only done in large pieces.

use tallymesh_protocol::history::Move;
use tallymesh_protocol::time::{Grain, HOUR_MS};

use super::leaving::{Leaving, bytes_of};
use crate::windows::WindowStore;
use crate::windows::partition::Partition;

/// Size from which the blocks of an open partition are rolled up or moved early, in bytes.
pub const EARLY_BYTES_MIN: u64 = 4 << 20;

/// The next step in moving blocks early.
pub enum Early {
    Leave(Leaving),
    /// Files are only read at their own grain, so blocks have to be rolled up first.
    RollUp(Move),
}

#[derive(Clone, Copy)]
enum Step {
    Leave,
    RollUp,
}

impl WindowStore {
    /// If the blocks take more than `bytes_max`, returns the next step for a partition that has at
    /// least `bytes_min` for it. Only call it if [`Self::leaving`] finds nothing.
    pub fn leaving_early(&self, bytes_max: u64, bytes_min: u64) -> Option<Early> {
        if self.block_bytes() <= bytes_max {
            return None;
        }
        // Hours come last: the longer they stay, the fewer parts the windows of their day have.
        [Grain::Minute, Grain::Day, Grain::Hour].into_iter().find_map(|grain| {
            self.levels[grain as usize].iter().find_map(|(&start_ms, partition)| {
                Some(match self.early_step(grain, start_ms, partition, bytes_min)? {
                    Step::RollUp => Early::RollUp(Move::RollUp { grain, start_ms }),
                    Step::Leave => {
                        let mut leaving = Leaving::new(grain);
                        leaving.take(start_ms, partition, &mut 0, true);
                        Early::Leave(leaving)
                    }
                })
            })
        })
    }

    fn early_step(
        &self,
        grain: Grain,
        start_ms: i64,
        partition: &Partition,
        bytes_min: u64,
    ) -> Option<Step> {
        // Alerts and live queries read the minutes of the current hour all the time.
        let over_ms = (start_ms + HOUR_MS).saturating_add(self.settings.lateness_ms);
        if grain == Grain::Minute && self.log_time_ms < over_ms {
            return None;
        }
        let (rolled_up, rest) = partition.blocks.split_at(partition.rolled_up_first().len());
        [(Step::Leave, rolled_up), (Step::RollUp, rest)]
            .into_iter()
            .find(|(_, blocks)| bytes_of(blocks) >= bytes_min.max(1))
            .map(|(step, _)| step)
    }

    /// Size of the blocks that cannot leave now, however small the budget, in bytes.
    pub(in crate::windows) fn staying_bytes(&self) -> u64 {
        let of_grain = |grain: Grain| {
            let stays = move |&(&start_ms, partition): &(&i64, &Partition)| {
                partition.closes_ms(grain, start_ms, self.settings.lateness_ms) > self.log_time_ms
                    && self.early_step(grain, start_ms, partition, EARLY_BYTES_MIN).is_none()
            };
            self.levels[grain as usize].iter().filter(stays)
        };
        Grain::ALL.into_iter().flat_map(of_grain).map(|(_, of)| bytes_of(&of.blocks)).sum()
    }
}
