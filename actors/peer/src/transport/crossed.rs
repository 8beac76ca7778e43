//! Decides which connection to keep when two nodes have dialled each other at the same time. If the
//! two ends keep different ones, both are closed and the nodes dial again. Pure.

use std::time::Duration;

use crate::NodeId;
use crate::limits::CROSS_TIME_MAX;

/// Ranks connections in the same way at both ends. If two nodes dial each other at the same time,
/// they keep the connection with the lowest rank: the one dialled by the node with the lower id,
/// which dials first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    by_higher: bool,
    connection: u64,
}

impl Rank {
    /// Computes the rank of a connection. `is_server` is true if the peer dialled.
    pub fn new(me: NodeId, peer: NodeId, is_server: bool, connection: u64) -> Self {
        Self { by_higher: is_server == (me < peer), connection }
    }

    /// Whether this connection, begun at `began`, is dropped in favour of an existing one that was
    /// established at `since`. If a peer dials much later, it must have lost the existing
    /// connection.
    pub fn loses_to(self, began: Duration, other: Self, since: Duration) -> bool {
        other < self && began < since + CROSS_TIME_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOW: NodeId = NodeId::from_u128(1);
    const HIGH: NodeId = NodeId::from_u128(2);

    /// Returns the connection that one end keeps. Each connection is given as its number, the node
    /// that dialled, the time it was begun and the time it was established.
    fn keeps(me: NodeId, mut made: Vec<(u64, NodeId, u64, u64)>) -> u64 {
        let peer = if me == LOW { HIGH } else { LOW };
        made.sort_by_key(|(.., made)| *made);
        let mut kept: Option<(Rank, Duration)> = None;
        for (number, dialler, began, made) in made {
            let rank = Rank::new(me, peer, dialler == peer, number);
            let loses_to = kept.is_some_and(|(other, since)| {
                rank.loses_to(Duration::from_millis(began), other, since)
            });
            if !loses_to {
                kept = Some((rank, Duration::from_millis(made)));
            }
        }
        kept.expect("one").0.connection
    }

    #[test]
    fn both_ends_keep_the_same_one_whichever_they_see_first() {
        for numbers in [[7, 8], [8, 7]] {
            for at_low in [[100, 110], [110, 100]] {
                for at_high in [[100, 110], [110, 100]] {
                    let made = |at: [u64; 2]| {
                        vec![(numbers[0], LOW, 0, at[0]), (numbers[1], HIGH, 20, at[1])]
                    };
                    assert_eq!(
                        [keeps(LOW, made(at_low)), keeps(HIGH, made(at_high))],
                        [numbers[0]; 2]
                    );
                }
            }
        }
        // A node that is dialled at two of its addresses.
        let twice = |at: [u64; 2]| vec![(7, LOW, 0, at[0]), (8, LOW, 0, at[1])];
        assert_eq!([keeps(LOW, twice([100, 110])), keeps(HIGH, twice([110, 100]))], [7, 7]);
    }

    #[test]
    fn who_dials_again_has_lost_the_connection_that_was_there() {
        let made = || vec![(7, LOW, 0, 100), (8, HIGH, 5_000, 5_100)];
        assert_eq!([keeps(LOW, made()), keeps(HIGH, made())], [8, 8]);
    }
}
