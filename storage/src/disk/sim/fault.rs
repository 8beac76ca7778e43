//! The faults that a test has planned for the simulated disk, and the seeded generator for that
//! disk's random choices.

use std::io;

#[derive(Clone, Default)]
pub(super) struct Faults {
    /// Number of the modifying operation at which the power is cut.
    pub cut_at: Option<u64>,
    pub is_cut: bool,
    pub fail_next_sync: bool,
    /// Whether syncs report success without writing.
    pub lies: bool,
    pub lacks_descriptors: bool,
    pub denies_removals: bool,
    pub denies_reads: bool,
    /// Number of files that are opened before one fails to.
    pub opens_left: Option<u64>,
    pub capacity_bytes: Option<u64>,
}

impl Faults {
    pub fn check(&self) -> io::Result<()> {
        if self.is_cut { Err(power_cut()) } else { Ok(()) }
    }

    /// Called by each operation that takes a file descriptor on a real disk.
    pub fn open(&mut self) -> io::Result<()> {
        let fails = self.lacks_descriptors || self.opens_left == Some(0);
        self.opens_left = self.opens_left.and_then(|left| left.checked_sub(1));
        if fails { Err(rustix::io::Errno::MFILE.into()) } else { Ok(()) }
    }

    pub fn reach(&mut self, changes: u64) -> bool {
        self.is_cut |= self.cut_at.is_some_and(|at| changes >= at);
        self.is_cut
    }
}

pub(super) fn power_cut() -> io::Error {
    io::Error::other("the power is cut")
}

/// SplitMix64 (Steele, Lea, Flood 2014): small, and the same on every machine.
pub(super) struct SplitMix(u64);

impl SplitMix {
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub fn coin(&mut self) -> bool {
        self.next() & 1 == 1
    }

    /// A number from 0 to `max`, both included.
    pub fn up_to(&mut self, max: usize) -> usize {
        (self.next() % (max as u64 + 1)) as usize
    }
}
