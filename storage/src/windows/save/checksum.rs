//! The checksum by which replicas compare their windows.

use super::WindowsSave;
use crate::checksum;
use crate::files::crc32_of;
use crate::windows::OpenRow;
use crate::windows::partition::Stored;

impl WindowsSave {
    /// Returns a checksum of every bit of the state. Even the distribution of rows over blocks, and
    /// the order in which values were added, depend only on the sequence of calls.
    pub fn checksum(&self) -> u64 {
        let of_block = |stored: &Stored| {
            let crc32 = crc32_of(stored.block.bytes()).map_or(u64::MAX, u64::from);
            crc32 << 1 | u64::from(stored.rolled_up)
        };
        let partitions =
            self.partitions.iter().flat_map(|(grain, start_ms, last_write_ms, blocks)| {
                let place = [*grain as u64, *start_ms as u64, *last_write_ms as u64];
                place.into_iter().chain(blocks.iter().map(of_block))
            });
        let open = self.open.iter().flat_map(|hour| {
            let of_row = |row: &OpenRow| {
                [
                    u64::from(row.key) << 32 | u64::from(row.offset_ms),
                    row.id,
                    row.user,
                    row.session,
                    row.value.to_bits(),
                ]
            };
            let place = [hour.hour_ms as u64, hour.last_write_ms as u64];
            place
                .into_iter()
                .chain(hour.rows.iter().flat_map(of_row))
                .chain(hour.weights.iter().copied())
        });
        let left = self.history.checksum_words();
        checksum::of(
            [self.log_time_ms as u64, self.watermark_min_ms as u64]
                .into_iter()
                .chain(partitions)
                .chain(open)
                .chain(left),
        )
    }
}
