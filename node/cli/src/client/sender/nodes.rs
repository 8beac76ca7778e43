//! Chooses the node for each batch, round-robin. Nodes that recently failed to answer are avoided
//! as long as others are available. The caller passes in the current time.

use std::time::Duration;

/// How long a node is avoided after it did not answer.
const AVOID_FOR: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub struct NodeRotation {
    next: usize,
    /// For each node, the time until which it is avoided.
    avoid_until: Vec<Duration>,
}

impl NodeRotation {
    /// Creates the rotation for one or more nodes.
    pub fn new(nodes: usize) -> Self {
        Self { next: 0, avoid_until: vec![Duration::ZERO; nodes.max(1)] }
    }

    /// Chooses the node for the next attempt, round-robin, skipping nodes that failed recently.
    pub fn take(&mut self, now: Duration) -> usize {
        let nodes = self.avoid_until.len();
        let in_turn = (0..nodes).map(|step| (self.next + step) % nodes);
        let good = in_turn.clone().find(|&node| now >= self.avoid_until[node]);
        // If every node has failed recently, take the one that failed longest ago.
        let node = good.or_else(|| in_turn.min_by_key(|&node| self.avoid_until[node])).unwrap_or(0);
        self.next = (node + 1) % nodes;
        node
    }

    /// Records that a node did not answer. Returns whether another one can be tried at once.
    pub fn failed(&mut self, node: usize, now: Duration) -> bool {
        self.avoid_until[node] = now + AVOID_FOR;
        self.avoid_until.iter().any(|&until| now >= until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_has_its_turn_and_one_that_fails_is_left_alone_for_a_while() {
        let mut rotation = NodeRotation::new(3);
        let take = |rotation: &mut NodeRotation, now: Duration| rotation.take(now);
        let start = Duration::from_secs(1);
        assert_eq!([0, 1, 2, 3].map(|_| take(&mut rotation, start)), [0, 1, 2, 0]);
        assert!(rotation.failed(1, start), "there are others");
        assert_eq!([0, 1, 2].map(|_| take(&mut rotation, start)), [2, 0, 2]);
        assert!(rotation.failed(2, start) && !rotation.failed(0, start), "all of them are away");
        assert_eq!(take(&mut rotation, start), 0);
        assert_eq!([0, 1, 2].map(|_| take(&mut rotation, start + AVOID_FOR)), [1, 2, 0]);
    }
}
