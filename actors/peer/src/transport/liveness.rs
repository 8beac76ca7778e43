//! Tracks which peers have sent anything recently. An overloaded machine loses gossip datagrams
//! first, so a peer that is still heard over its session is not declared dead. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::{BootId, NodeId};

/// A peer that has been silent for this long may be dead, since peers send something at least four
/// times a second. Gossip takes longer to notice a dead peer.
const SILENCE_MIN: Duration = Duration::from_millis(300);
/// After a silence of up to this length, a peer is allowed silences 1.5 times as long for a while.
/// A longer silence means that the peer was away, not slow.
const STALL_MAX: Duration = Duration::from_millis(1_500);
/// The longest recent silence recorded for a peer decays by a twentieth of the elapsed time.
const STALL_DECAY: u32 = 20;
/// A run of a node is forgotten after this time without a frame.
const FORGET_AFTER: Duration = Duration::from_secs(60);

struct Heard {
    /// Number of frames received over the session.
    frames: u64,
    last: Duration,
    /// Longest recent silence.
    stall: Duration,
}

/// Tracks when each peer last sent a frame, using the time of a
/// [`crate::stall_clock::StallAwareClock`].
#[derive(Default)]
pub struct LivenessTracker {
    now: Duration,
    runs: BTreeMap<(NodeId, BootId), Heard>,
}

impl LivenessTracker {
    /// Records the number of frames received from each peer. A new session starts at zero.
    pub fn observe(
        &mut self,
        sessions: impl IntoIterator<Item = (NodeId, BootId, u64)>,
        now: Duration,
    ) {
        let forgotten = now.saturating_sub(self.now) / STALL_DECAY;
        self.now = now;
        self.runs.retain(|_, run| now < run.last + FORGET_AFTER);
        self.runs.values_mut().for_each(|run| run.stall = run.stall.saturating_sub(forgotten));
        for (node, boot, frames) in sessions {
            let run = self.runs.entry((node, boot)).or_insert(Heard {
                frames,
                last: now,
                stall: Duration::ZERO,
            });
            if run.frames != frames {
                let quiet = now.saturating_sub(run.last);
                if quiet <= STALL_MAX {
                    run.stall = run.stall.max(quiet);
                }
                (run.frames, run.last) = (frames, now);
            }
        }
    }

    /// Whether this run of a node has sent anything recently.
    pub fn heard_recently(&self, node: NodeId, boot: BootId) -> bool {
        let quiet_max = |run: &Heard| SILENCE_MIN.max(run.stall * 3 / 2);
        self.runs
            .get(&(node, boot))
            .is_some_and(|run| self.now.saturating_sub(run.last) < quiet_max(run))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId::from_u128(3);
    const BOOT: BootId = BootId(1);

    /// Returns how many milliseconds a peer counts as recently heard after the last of these
    /// frames.
    fn heard_for(times_ms: &[u64]) -> u64 {
        let (mut liveness, mut frames) = (LivenessTracker::default(), 0);
        let last = *times_ms.last().expect("a time");
        for ms in (0..last + 10_000).step_by(50) {
            frames += times_ms.iter().filter(|&&time| time <= ms && time + 50 > ms).count() as u64;
            liveness.observe([(NODE, BOOT, frames)], Duration::from_millis(ms));
            if ms > last && !liveness.heard_recently(NODE, BOOT) {
                return ms - last;
            }
        }
        panic!("it is never found silent");
    }

    #[test]
    fn regular_peer_is_silent_before_gossip_knows() {
        let regular: Vec<u64> = (0..20).map(|n| n * 200).collect();
        assert_eq!(heard_for(&regular), 300);
    }

    #[test]
    fn peer_that_stalls_has_more_time_for_a_while() {
        assert_eq!(heard_for(&[0, 200, 1_000, 1_200]), 1_150, "it was quiet for 0.8 s");
        let calm_again: Vec<u64> = [0, 800].into_iter().chain((5..100).map(|n| n * 200)).collect();
        assert_eq!(heard_for(&calm_again), 300);
        assert_eq!(heard_for(&[0, 200, 5_200, 5_400]), 300, "it was away");
    }

    #[test]
    fn another_run_of_the_node_is_another_peer() {
        let mut liveness = LivenessTracker::default();
        liveness.observe([(NODE, BOOT, 1)], Duration::ZERO);
        assert!(
            liveness.heard_recently(NODE, BOOT)
                && !liveness.heard_recently(NODE, BootId(2))
                && !liveness.heard_recently(NodeId::from_u128(4), BOOT)
        );
        liveness.observe([], FORGET_AFTER);
        assert!(liveness.runs.is_empty());
    }
}
