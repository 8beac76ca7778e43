//! Detects nodes that run on a copy of another node's data directory. As long as the original is
//! connected, copies are refused. While the original restarts, a copy must not take its place.
//! Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::{BootId, NodeId};

/// Two runs of one node that overlap for this long are an original and a copy. A node that moved
/// overlaps with its former session only until that session is found dead, which takes less time.
const OVERLAP_MIN: Duration = Duration::from_secs(10);
/// A run that has not tried to connect for this long is forgotten.
const FORGET_AFTER: Duration = Duration::from_secs(60);
/// Maximum number of runs that are remembered.
const RUNS_MAX: usize = 256;

struct Run {
    first: Duration,
    /// When it last tried to connect.
    last: Duration,
    is_duplicate: bool,
}

#[derive(Default)]
pub struct DuplicateNodes(BTreeMap<(NodeId, BootId), Run>);

impl DuplicateNodes {
    /// Notes that this run tried to connect while another run of its node was connected from
    /// elsewhere.
    pub fn note(&mut self, node: NodeId, boot: BootId, now: Duration) {
        self.forget(now);
        if self.0.len() >= RUNS_MAX && !self.0.contains_key(&(node, boot)) {
            return;
        }
        let run = self.0.entry((node, boot)).or_insert(Run {
            first: now,
            last: now,
            is_duplicate: false,
        });
        run.last = now;
        run.is_duplicate |= now >= run.first + OVERLAP_MIN;
    }

    /// Whether this run is a known copy. Called when it connects while no other run of its node is
    /// connected.
    pub fn is_duplicate(&mut self, node: NodeId, boot: BootId, now: Duration) -> bool {
        self.forget(now);
        let Some(run) = self.0.get_mut(&(node, boot)).filter(|run| run.is_duplicate) else {
            return false;
        };
        run.last = now;
        true
    }

    fn forget(&mut self, now: Duration) {
        self.0.retain(|_, run| now < run.last + FORGET_AFTER);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId::from_u128(3);

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn copy_does_not_take_the_place_of_an_original_that_is_started_again() {
        let (mut duplicates, copy) = (DuplicateNodes::default(), BootId(7));
        for second in 0..=12 {
            duplicates.note(NODE, copy, at(second));
        }
        // The copy is refused however long the original is away, as long as it keeps trying to
        // connect.
        assert!((13..200).all(|second| duplicates.is_duplicate(NODE, copy, at(second))));
        assert!(
            !duplicates.is_duplicate(NODE, BootId(8), at(200)),
            "the original, or the copy after somebody started it again"
        );
        assert!(!duplicates.is_duplicate(NODE, copy, at(300)), "it had gone");
    }

    #[test]
    fn node_that_moved_is_taken_as_soon_as_its_former_place_is_silent() {
        let (mut duplicates, moved) = (DuplicateNodes::default(), BootId(7));
        duplicates.note(NODE, moved, at(0));
        duplicates.note(NODE, moved, at(2));
        assert!(!duplicates.is_duplicate(NODE, moved, at(3)));
    }
}
