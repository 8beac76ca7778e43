//! Decides when an orphan, a file in the store that its shard does not refer to, may be deleted.
//!
//! The time at which each orphan was first seen is kept in the store. In memory it would be lost
//! with every restart and change of leader, and a cluster that is deployed daily would never delete
//! anything. An object's own age does not help: an old file may have been replaced just now.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::time::DAY_MS;

/// Time after which an orphan is deleted. Until then a query may still read a file that was
/// replaced, or a log entry that refers to it may be on its way.
pub const GRACE_MS: i64 = DAY_MS;
/// Maximum number of orphans that are remembered per shard. Others wait for a later sweep.
const ORPHANS_MAX: usize = 10_000;

/// The orphans of one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Orphans {
    /// When each file was first seen without a reference, UTC milliseconds.
    since_ms: BTreeMap<String, i64>,
}

impl Orphans {
    /// Name of the object that lists a shard's orphans. No tenant's folder has this name.
    pub fn object_name(shard: ShardId) -> String {
        format!("_orphans/{}.json", shard.0)
    }

    /// Reads a list. A damaged one counts as empty, which only delays deletions.
    pub fn from_json(bytes: &[u8]) -> Self {
        serde_json::from_slice(bytes).unwrap_or_default()
    }

    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// The list after a sweep that found these orphans. All other files are gone, or needed again.
    #[must_use]
    pub fn after_sweep(&self, found: Vec<String>, now_ms: i64) -> Self {
        let since = |name: String| {
            // A time in the future comes from a node with a wrong clock.
            let since_ms = self.since_ms.get(&name).map_or(now_ms, |at_ms| now_ms.min(*at_ms));
            (name, since_ms)
        };
        let mut all: Vec<(String, i64)> = found.into_iter().map(since).collect();
        // The oldest stay, so that new orphans cannot keep them from being deleted.
        all.sort_by_key(|(_, since_ms)| *since_ms);
        Self { since_ms: all.into_iter().take(ORPHANS_MAX).collect() }
    }

    /// The files that may be deleted now.
    pub fn due(&self, now_ms: i64) -> Vec<String> {
        let is_due = |since_ms: i64| now_ms.saturating_sub(since_ms) >= GRACE_MS;
        let due = self.since_ms.iter().filter(|(_, since_ms)| is_due(**since_ms));
        due.map(|(name, _)| name.clone()).collect()
    }

    /// The list without files that were deleted.
    #[must_use]
    pub fn without(mut self, deleted: &[String]) -> Self {
        for name in deleted {
            self.since_ms.remove(name);
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sweeps like a new process, which has only the stored list.
    fn sweep(before: &Orphans, found: &[&str], now_ms: i64) -> Orphans {
        let found = found.iter().map(|name| (*name).to_owned()).collect();
        Orphans::from_json(&before.to_json()).after_sweep(found, now_ms)
    }

    #[test]
    fn a_file_is_due_only_after_a_whole_day_without_references() {
        let first = sweep(&Orphans::default(), &["a", "b"], 0);
        // `b` is referenced for a while.
        let third = sweep(&sweep(&first, &["a"], 10), &["a", "b"], 20);
        assert_eq!(third.due(GRACE_MS - 1), [""; 0]);
        assert_eq!(third.due(GRACE_MS + 19), ["a"]);
        assert_eq!(third.due(GRACE_MS + 20), ["a", "b"]);
        assert_eq!(sweep(&third, &[], 2 * GRACE_MS).due(2 * GRACE_MS), [""; 0]);
    }

    #[test]
    fn a_damaged_list_or_a_clock_years_ahead_only_starts_the_day_again() {
        let ahead = sweep(&Orphans::default(), &["a"], 1_000 * GRACE_MS);
        for before in [Orphans::from_json(b"{\"since_ms\":{\"a\":"), ahead] {
            let after = sweep(&before, &["a"], 5);
            assert_eq!((after.due(GRACE_MS + 4).len(), after.due(GRACE_MS + 5).len()), (0, 1));
        }
    }

    #[test]
    fn many_new_orphans_do_not_displace_an_old_one() {
        let before = sweep(&Orphans::default(), &["z"], 0);
        let found = (0..ORPHANS_MAX).map(|n| n.to_string()).chain(["z".to_owned()]).collect();
        let after = before.after_sweep(found, GRACE_MS);
        assert_eq!((after.since_ms.len(), after.due(GRACE_MS)), (ORPHANS_MAX, vec!["z".into()]));
    }
}
