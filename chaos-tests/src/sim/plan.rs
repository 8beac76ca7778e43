//! The plan of a run: the size of the fleet, how unreliable its environment is, and which faults
//! are likely. It is derived once, from the seed alone.

use std::time::Duration;

use super::random::Random;

/// Weights of the faults; a fault of weight 0 never happens.
#[derive(Clone, Debug, Default)]
pub struct Weights {
    pub power_cut: u64,
    pub power_cut_of_all: u64,
    pub kill: u64,
    pub stop: u64,
    pub isolate: u64,
    pub one_way: u64,
    pub disk_full: u64,
    pub failed_sync: u64,
    pub slow_disk: u64,
    pub flip: u64,
    pub clock: u64,
    pub snapshot: u64,
    pub elect: u64,
    pub replace: u64,
    pub wipe: u64,
    pub rough: u64,
    /// A disk is rolled back to an earlier state: on one node alone, or on one while the power
    /// fails on all.
    pub set_back: u64,
    pub set_back_with_all: u64,
    pub hanging_disk: u64,
    pub lying_disk: u64,
}

impl Weights {
    pub fn sum(&self) -> u64 {
        let of_nodes = self.power_cut
            + self.power_cut_of_all
            + self.kill
            + self.stop
            + self.elect
            + self.replace
            + self.wipe;
        let of_disks =
            self.disk_full + self.failed_sync + self.slow_disk + self.flip + self.snapshot;
        let of_past = self.set_back + self.set_back_with_all + self.hanging_disk + self.lying_disk;
        of_nodes + of_disks + of_past + self.isolate + self.one_way + self.clock + self.rough
    }
}

#[derive(Clone, Debug)]
pub struct Plan {
    pub nodes: u64,
    /// Number of groups; each node keeps them all in one log.
    pub shards: u16,
    pub writers: u64,
    pub readers: u64,
    /// How long faults are injected.
    pub faults_for: Duration,
    /// Time between two faults, in milliseconds.
    pub fault_gap_ms: (u64, u64),
    pub weights: Weights,
    /// Dropped messages per thousand in quiet times.
    pub dropped: u64,
    pub doubled: u64,
    /// Delay of a message in microseconds; occasionally it is far longer.
    pub delay_us: (u64, u64),
    /// Duration of a sync in microseconds.
    pub sync_us: (u64, u64),
    /// Every sync takes this much longer, in microseconds, from the start until all shards have a
    /// leader after the last fault.
    pub slower_us: u64,
    /// Duration of blocking work (a snapshot) in microseconds.
    pub blocking_us: (u64, u64),
    pub log_segment_bytes: u64,
    pub log_cache_bytes: usize,
    pub dedup_memory_bytes: usize,
    /// Limit of distinct keys per metric and shard.
    pub keys_max: Option<u64>,
    pub lateness_ms: u64,
    /// Probabilities, per thousand, that the power fails right after a vote is answered, right
    /// after an append is answered, or within 400 ms after a snapshot is announced.
    pub cut_after_vote: u64,
    pub cut_after_append: u64,
    pub cut_at_install: u64,
    /// The power fails on all nodes at the end, when everything has been acked.
    pub cut_at_end: bool,
    /// Whether some log entries are kept after a snapshot has covered them.
    pub keeps_entries: bool,
    /// A new member becomes a voter before it has caught up.
    pub hasty: bool,
    /// Probability per thousand that the receiver of a snapshot never reports the outcome, while
    /// its connection stays open.
    pub mute_install: u64,
}

impl Plan {
    pub fn draw(seed: u64) -> Self {
        let mut random = Random::new(seed, "plan");
        let r = &mut random;
        // Each seed makes some faults frequent and omits others, because faults would mask each
        // other if all happened at once.
        let mut weight =
            |often: u64, usual: u64| if r.per_mille(often) { usual * r.range(1, 4) } else { 0 };
        let weights = Weights {
            power_cut: weight(700, 6),
            power_cut_of_all: weight(400, 2),
            kill: weight(500, 4),
            stop: weight(500, 4),
            isolate: weight(700, 6),
            one_way: weight(500, 5),
            disk_full: weight(250, 2),
            failed_sync: weight(300, 2),
            slow_disk: weight(300, 2),
            flip: weight(200, 1),
            clock: weight(300, 3),
            snapshot: weight(850, 17),
            elect: weight(500, 4),
            replace: weight(350, 2),
            wipe: weight(250, 1),
            rough: weight(400, 2),
            ..Weights::default()
        };
        // A separate random stream, added later, so that the rest of the plan stays the same for
        // existing seeds.
        let mut past = Random::new(seed, "past");
        let mut weight = || if past.per_mille(150) { past.range(1, 4) } else { 0 };
        let (set_back, set_back_with_all, hanging_disk, lying_disk) =
            (weight(), weight(), weight(), weight());
        let weights = Weights { set_back, set_back_with_all, hanging_disk, lying_disk, ..weights };
        let fast = r.per_mille(500);
        Self {
            nodes: if r.per_mille(150) { 5 } else { 3 },
            shards: 1 << r.range(0, 3),
            writers: r.range(2, 5),
            readers: r.range(1, 3),
            faults_for: r.millis(8_000, 16_000),
            fault_gap_ms: if fast { (30, 500) } else { (200, 1_500) },
            weights,
            dropped: if r.per_mille(400) { r.range(1, 60) } else { 0 },
            doubled: if r.per_mille(400) { r.range(1, 60) } else { 0 },
            delay_us: (100, if r.per_mille(300) { 30_000 } else { 3_000 }),
            sync_us: (100, if r.per_mille(300) { 40_000 } else { 3_000 }),
            slower_us: 0,
            blocking_us: (0, if r.per_mille(500) { 300_000 } else { 5_000 }),
            log_segment_bytes: r.range(2, 40) << 10,
            log_cache_bytes: if r.per_mille(500) { 0 } else { 1 << 20 },
            dedup_memory_bytes: if r.per_mille(300) { 0 } else { 1 << 20 },
            keys_max: r.per_mille(300).then(|| r.range(2, 8)),
            lateness_ms: r.range(0, 4) * 1_000,
            cut_after_vote: if r.per_mille(300) { 200 } else { 0 },
            cut_after_append: if r.per_mille(200) { 5 } else { 0 },
            cut_at_install: if r.per_mille(300) { 300 } else { 0 },
            cut_at_end: r.per_mille(300),
            keeps_entries: r.per_mille(400),
            hasty: r.per_mille(200),
            mute_install: if r.per_mille(250) { 400 } else { 0 },
        }
    }
}
