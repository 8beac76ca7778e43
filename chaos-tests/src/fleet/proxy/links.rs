//! The network conditions between two nodes, for each direction.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;

/// What happens to all traffic from one node to another.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LinkState {
    /// Nothing arrives, and the sender gets no error.
    pub cut: bool,
    pub delay: Duration,
    /// Share of lost packets. A lost datagram is gone; a stream retransmits, which takes time.
    pub loss: f64,
}

/// A direction: from the first node to the second, by number.
pub type Way = (usize, usize);

#[derive(Clone, Debug, Default, PartialEq)]
struct Table {
    ways: BTreeMap<Way, LinkState>,
    /// Streams of an earlier generation are closed.
    generation: u64,
}

/// The conditions in all directions; perfect unless set otherwise. Clones share their state.
#[derive(Clone, Debug)]
pub struct Links {
    table: watch::Sender<Table>,
}

impl Default for Links {
    fn default() -> Self {
        Self { table: watch::Sender::new(Table::default()) }
    }
}

impl Links {
    pub fn now(&self, way: Way) -> LinkState {
        self.table.borrow().ways.get(&way).copied().unwrap_or_default()
    }

    pub fn set(&self, ways: impl IntoIterator<Item = Way>, link: LinkState) {
        self.table.send_modify(|table| table.ways.extend(ways.into_iter().map(|way| (way, link))));
    }

    /// Removes all faults. With `break_off`, open streams are closed, as after a partition that
    /// outlasts their time-outs; otherwise they continue.
    pub fn clear(&self, break_off: bool) {
        self.table.send_modify(|table| {
            table.ways.clear();
            table.generation += u64::from(break_off);
        });
    }

    pub fn generation(&self) -> u64 {
        self.table.borrow().generation
    }

    /// Waits until traffic can pass in this direction.
    pub async fn passable(&self, way: Way) {
        let passable = |table: &Table| !table.ways.get(&way).is_some_and(|link| link.cut);
        // Cannot fail: `self` holds the channel's sender.
        let _ = self.table.subscribe().wait_for(passable).await;
    }

    /// Waits until streams of this generation are closed.
    pub async fn broken_off(&self, generation: u64) {
        let _ = self.table.subscribe().wait_for(|table| table.generation != generation).await;
    }
}

/// Returns both directions between every node in `one` and every node in `other`.
pub fn between(one: &[usize], other: &[usize]) -> Vec<Way> {
    one.iter()
        .flat_map(|&a| other.iter().flat_map(move |&b| [(a, b), (b, a)]))
        .filter(|(a, b)| a != b)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_way_is_not_the_other_and_fine_is_the_rule() {
        let links = Links::default();
        let cut = LinkState { cut: true, ..LinkState::default() };
        links.set([(0, 1)], cut);
        assert_eq!((links.now((0, 1)), links.now((1, 0))), (cut, LinkState::default()));
        links.clear(true);
        assert_eq!((links.now((0, 1)), links.generation()), (LinkState::default(), 1));
    }

    #[test]
    fn a_side_is_not_cut_from_itself() {
        assert_eq!(between(&[0], &[0, 1, 2]), [(0, 1), (1, 0), (0, 2), (2, 0)]);
    }
}
