//! Gives the windows that are not in a history file yet, as they are at one log index. They are
//! copied into the tables that other programs read, which must have everything that is in a shard.
//!
//! Blocks are immutable, so each one has to be copied only once. Rows that are not in a block of
//! the requested grain yet change with every event, but there are few of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tallymesh_protocol::time::Grain;

use super::block::Block;
use super::history::Leaving;
use super::partition::Stored;
use super::save::WindowsSave;
use super::{make, partition_start_ms};
use crate::checksum;

/// An immutable piece of data that is copied as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Piece {
    /// Unique among the pieces of the shard, within this process.
    pub id: u64,
    pub bytes: u64,
}

impl WindowsSave {
    fn of_grain(&self, grain: Grain) -> impl Iterator<Item = &Stored> {
        self.partitions.iter().filter(move |(of, ..)| *of == grain).flat_map(|(.., blocks)| blocks)
    }

    /// Finer blocks that are not rolled up into this grain yet.
    fn not_rolled_up(&self, grain: Grain) -> impl Iterator<Item = &Stored> {
        let finer = self.partitions.iter().filter(move |(of, ..)| *of < grain);
        finer.flat_map(|(.., blocks)| blocks).filter(|stored| !stored.rolled_up)
    }

    /// The blocks of a grain, in order of time.
    pub fn pieces(&self, grain: Grain) -> Vec<Piece> {
        self.of_grain(grain)
            .map(|stored| Piece { id: stored.id, bytes: stored.block.bytes().len() as u64 })
            .collect()
    }

    /// Returns a copy of the blocks whose ids are in `pieces`.
    pub fn copy_of(&self, grain: Grain, pieces: &BTreeSet<u64>) -> Leaving {
        let blocks = self
            .of_grain(grain)
            .filter(|stored| pieces.contains(&stored.id))
            .map(|stored| stored.block.clone());
        Leaving::copy_of(grain, blocks.collect())
    }

    /// Returns a version stamp that changes whenever the result of [`Self::rest`] changes.
    pub fn rest_mark(&self, grain: Grain) -> u64 {
        // Rows are only added at the end, so their number, the last of them and the time at which
        // it came reveal any change.
        let open = self.open.iter().flat_map(|hour| {
            let last = hour.rows.last().map_or([0; 3], |row| {
                [u64::from(row.key), u64::from(row.offset_ms), row.value.to_bits()]
            });
            [hour.hour_ms as u64, hour.rows.len() as u64, hour.last_write_ms as u64]
                .into_iter()
                .chain(last)
        });
        checksum::of(self.not_rolled_up(grain).map(|stored| stored.id).chain(open))
    }

    /// Returns the number of events of the wanted keys that a table of this grain must contain in
    /// addition to its history files. It is counted independently of [`Leaving`], so that one can
    /// be checked against the other.
    pub fn events_of(&self, grain: Grain, is_wanted: &mut dyn FnMut(u32) -> bool) -> u64 {
        let mut events = 0;
        for stored in self.of_grain(grain).chain(self.not_rolled_up(grain)) {
            let columns = stored.block.counts_or_panic();
            let wanted =
                columns.keys.iter().enumerate().filter(|(_, key)| is_wanted(key.to_native()));
            events += wanted.map(|(window, _)| columns.counts.get(window)).sum::<u64>();
        }
        events
            + self.open.iter().flat_map(|hour| &hour.rows).filter(|row| is_wanted(row.key)).count()
                as u64
    }

    /// Returns the windows of a grain that are not in a block of that grain yet.
    pub fn rest(&self, grain: Grain) -> Leaving {
        let open: Vec<Block> = self
            .open
            .iter()
            .map(|hour| make::seal(hour.hour_ms, &hour.rows, &hour.weights, u64::MAX))
            .collect();
        let mut partitions: BTreeMap<i64, Vec<&Block>> = BTreeMap::new();
        for block in self.not_rolled_up(grain).map(|stored| &*stored.block).chain(&open) {
            partitions
                .entry(partition_start_ms(grain, block.partition_ms))
                .or_default()
                .push(block);
        }
        let blocks = partitions
            .into_iter()
            .map(|(start_ms, blocks)| Arc::new(make::merge(&blocks, grain, start_ms)));
        Leaving::copy_of(grain, blocks.collect())
    }
}
