//! A running checksum of all entries that a replica has applied, and of their effects. It is
//! recorded at a few log indexes, so that replicas at different positions can be compared at an
//! index that both have passed. Once two replicas diverge, their checksums never match again.

use serde::{Deserialize, Serialize};

use crate::checksum;
use crate::shard::Counters;

/// The checksum is recorded at the last four multiples of each of 1, 16, 256 and 4 096. Replicas
/// that are up to 12 288 entries apart have one of these indexes in common.
const LEVELS: usize = 4;
const SPACING_BITS: u32 = 4;
const KEPT: usize = 4;

/// Placeholder for the checksum of a replica whose snapshot had none. It is not compared, and stays
/// unknown.
const UNKNOWN: u64 = 0;
/// The checksum of a shard that has applied nothing.
const NOTHING: u64 = 1;

/// The checksum after the entry at `index`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Mark {
    pub index: u64,
    pub hash: u64,
}

#[derive(Clone, Debug)]
pub(in crate::shard) struct RunningChecksum {
    /// The checksum over everything applied, or [`UNKNOWN`].
    hash: u64,
    /// Combined hash of the rows of the current entry.
    rows: u64,
    /// Recorded checksums. A slot whose checksum is unknown counts as empty.
    marks: [[Mark; KEPT]; LEVELS],
}

impl Default for RunningChecksum {
    fn default() -> Self {
        Self::from_hash(NOTHING)
    }
}

impl RunningChecksum {
    /// Continues from the checksum in a snapshot. The checksums at earlier indexes are lost.
    pub fn from_hash(hash: u64) -> Self {
        Self { hash, rows: 0, marks: Default::default() }
    }

    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// Adds the hash of a part's rows.
    pub fn rows(&mut self, sum: u64) {
        self.rows = checksum::add(self.rows, sum);
    }

    /// Adds the entry at `index`: its command, and the totals of the shard. The inputs must never
    /// change, because replicas with different builds would then disagree.
    pub fn step(&mut self, index: u64, log_time_ms: i64, command: &[u8], counters: &Counters) {
        let Counters {
            events,
            duplicates,
            derived_rows,
            refused_parts,
            older_than_horizon,
            id_sum,
        } = *counters;
        let rows = std::mem::take(&mut self.rows);
        if self.hash == UNKNOWN {
            return;
        }
        let did =
            [events, duplicates, derived_rows, refused_parts, older_than_horizon, id_sum, rows];
        let was = [index, log_time_ms as u64, command.len() as u64, ends(command)];
        self.hash = was.into_iter().chain(did).fold(self.hash, checksum::add).max(NOTHING + 1);
        for (level, kept) in (0..).zip(&mut self.marks) {
            let bits = level * SPACING_BITS;
            if index.trailing_zeros() < bits {
                break;
            }
            kept[(index >> bits) as usize % KEPT] = Mark { index, hash: self.hash };
        }
    }

    /// Returns the recorded checksums, ordered by index. The last one is at `applied_index`.
    pub fn marks(&self, applied_index: u64) -> Vec<Mark> {
        let newest = Mark { index: applied_index, hash: self.hash };
        // A log begins with entry 0, so an empty shard has not reached that index yet.
        let is_told = |mark: &Mark| mark.hash != UNKNOWN && mark.hash != NOTHING;
        let mut marks: Vec<Mark> =
            self.marks.iter().flatten().copied().chain([newest]).filter(is_told).collect();
        marks.sort_unstable();
        marks.dedup();
        marks
    }
}

/// Combines the first and last 8 bytes of a command. The log itself checks every byte; this only
/// distinguishes commands that have the same effect.
fn ends(command: &[u8]) -> u64 {
    let word = |bytes: Option<&[u8; 8]>| bytes.map_or(0, |bytes| u64::from_le_bytes(*bytes));
    checksum::add(word(command.first_chunk()), word(command.last_chunk()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn walked(to: u64, odd: Option<u64>) -> RunningChecksum {
        let mut checksum = RunningChecksum::default();
        for index in 0..=to {
            let counters =
                Counters { events: index + u64::from(Some(index) == odd), ..Counters::default() };
            checksum.step(index, 7, b"command", &counters);
        }
        checksum
    }

    /// Returns the newest index that both have recorded, and whether their checksums agree there.
    fn compared(a: (&RunningChecksum, u64), b: (&RunningChecksum, u64)) -> Option<(u64, bool)> {
        let (a, b) = (a.0.marks(a.1), b.0.marks(b.1));
        a.iter().rev().find_map(|mark| {
            Some((mark.index, b.iter().find(|its| its.index == mark.index)?.hash == mark.hash))
        })
    }

    #[test]
    fn lagging_replicas_share_a_mark_and_a_diverged_one_differs_ever_after() {
        let (ahead, odd) = (walked(50_000, None), walked(50_000, Some(20_000)));
        assert_eq!(compared((&ahead, 50_000), (&odd, 50_000)), Some((50_000, false)));
        for lag in [0, 1, 3, 4, 40, 700, 12_288] {
            let behind = 50_000 - lag;
            let (index, is_equal) = compared((&ahead, 50_000), (&walked(behind, None), behind))
                .expect("a place in common");
            assert!(is_equal && index <= behind, "{lag}");
            assert!(
                compared((&ahead, 50_000), (&walked(behind, Some(20_000)), behind))
                    .is_some_and(|(_, is_equal)| !is_equal),
                "{lag}"
            );
        }
        assert_eq!(
            compared((&ahead, 50_000), (&walked(20_000, None), 20_000)),
            None,
            "too far behind to tell"
        );
    }

    #[test]
    fn a_replica_without_entries_is_not_compared() {
        let (first, nothing) = (walked(0, None), RunningChecksum::default());
        assert_eq!(first.marks(0).len(), 1);
        assert_eq!(nothing.marks(0), []);
    }

    #[test]
    fn the_checksum_is_the_same_in_every_build() {
        let mut checksum = RunningChecksum::default();
        checksum.rows(5);
        checksum.step(
            1,
            1_767_225_600_000,
            b"a command",
            &Counters { events: 2, id_sum: 9, ..Counters::default() },
        );
        checksum.step(2, 1_767_225_600_000, b"", &Counters::default());
        assert_eq!(checksum.hash(), 0x1aed_67e7_8e12_39d2);
    }

    #[test]
    fn it_continues_from_a_snapshot_without_a_difference() {
        let (mut whole, mut loaded) =
            (walked(99, None), RunningChecksum::from_hash(walked(99, None).hash()));
        assert_eq!(loaded.marks(99), [Mark { index: 99, hash: whole.hash() }]);
        for index in 100..200 {
            for checksum in [&mut whole, &mut loaded] {
                checksum.step(index, 8, b"", &Counters::default());
            }
        }
        assert_eq!(whole.marks(199).last(), loaded.marks(199).last());
    }

    #[test]
    fn an_unknown_checksum_stays_unknown() {
        let mut checksum = RunningChecksum::from_hash(UNKNOWN);
        checksum.rows(5);
        checksum.step(100, 8, b"", &Counters::default());
        assert_eq!((checksum.hash(), checksum.marks(100)), (UNKNOWN, Vec::new()));
    }
}
