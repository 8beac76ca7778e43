//! Checks that logs and snapshots are damaged, and replicas stop, only on nodes with an injected
//! disk fault.

use std::collections::BTreeSet;

use tallymesh_storage::wal::Recovered;

#[derive(Default)]
pub struct Disks {
    /// Nodes with flipped bits on their disks.
    flipped: BTreeSet<u64>,
    /// Nodes with a disk error since their process started.
    failing: BTreeSet<u64>,
    pub found: Vec<String>,
}

impl Disks {
    pub fn flip(&mut self, node: u64) {
        self.flipped.insert(node);
    }

    pub fn is_flipped(&self, node: u64) -> bool {
        self.flipped.contains(&node)
    }

    pub fn fail(&mut self, node: u64) {
        self.failing.insert(node);
    }

    pub fn begin(&mut self, node: u64) {
        self.failing.remove(&node);
    }

    pub fn recovered(&mut self, node: u64, recovered: &Recovered) {
        if self.is_flipped(node) {
            return;
        }
        // If the sync of a file failed, damage to its end marker affects no group, because the next
        // file repeats its content.
        let harms = recovered
            .damage
            .iter()
            .filter(|damage| !damage.groups.is_empty() || damage.stops_unknown_groups);
        self.found.extend(
            harms.map(|damage| format!("n{node}: {} of {:?}", damage.error(), damage.groups)),
        );
    }

    /// Called when a node does not start, or a replica has stopped.
    pub fn stopped(&mut self, node: u64, why: &str) {
        // A panic is reported as a separate finding.
        if why.contains("panicked") {
            return;
        }
        if !self.is_flipped(node) && !self.failing.contains(&node) {
            self.found.push(format!("n{node}: {why}"));
        }
    }
}
