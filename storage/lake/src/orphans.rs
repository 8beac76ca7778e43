//! Decides when an orphan, a file in the store that its shard does not refer to, may be deleted.
//!
//! The time at which each orphan was first seen is kept in the store. In memory it would be lost
//! with every restart and change of leader, and a cluster that is deployed daily would never delete
//! anything. An object's own age does not help: an old file may have been replaced just now.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::limits::QUERY_TIMEOUT_MS_MAX;
use tallymesh_protocol::time::DAY_MS;

/// Time after which an orphan is deleted. Until then a query may still read a file that was
/// replaced, or a log entry that refers to it may be on its way.
pub const GRACE_MS: i64 = DAY_MS;
/// The same while the disk of the store is nearly full. It lets queries end. Backups and readers of
/// open tables that take longer may fail, but the alternative is to refuse events, or to delete
/// history that is in use.
pub const SHORT_GRACE_MS: i64 = QUERY_TIMEOUT_MS_MAX as i64;
/// Time that other nodes get to delete the orphans of their shards from a nearly full disk.
const OTHERS_SWEEP_MS: i64 = 2 * SHORT_GRACE_MS;
/// Maximum number of orphans that are remembered per shard. Others wait for a later sweep.
pub const ORPHANS_MAX: usize = 100_000;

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

    /// The files that have been orphans for `grace_ms`, oldest first.
    pub fn due(&self, now_ms: i64, grace_ms: i64) -> Vec<String> {
        let is_due = |since_ms: i64| now_ms.saturating_sub(since_ms) >= grace_ms;
        let mut due: Vec<_> = self.since_ms.iter().filter(|(_, at_ms)| is_due(**at_ms)).collect();
        due.sort_by_key(|(_, since_ms)| **since_ms);
        due.into_iter().map(|(name, _)| name.clone()).collect()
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

/// The wait for orphans to leave a nearly full disk. Until they have, it is not known whether any
/// history has to be deleted: what was deleted last has only become orphans, and freed nothing.
#[derive(Debug)]
pub struct Clearing {
    began_ms: i64,
    /// For each shard, when it was first swept since, and whether all that was found then is gone.
    /// Later orphans are not waited for, because merges make new ones all the time.
    shards: BTreeMap<ShardId, (i64, bool)>,
}

impl Clearing {
    pub fn new(now_ms: i64) -> Self {
        Self { began_ms: now_ms, shards: BTreeMap::new() }
    }

    /// Records the orphans that were found by a listing that began at `listed_ms`.
    pub fn note(&mut self, shard: ShardId, listed_ms: i64, orphans: &Orphans) {
        if listed_ms >= self.began_ms {
            let (first_ms, is_clear) = self.shards.entry(shard).or_insert((listed_ms, false));
            *is_clear = orphans.since_ms.values().all(|since_ms| *since_ms > *first_ms);
        }
    }

    /// Whether the wait is over for a node that leads `led`, in a cluster of `shards` shards.
    pub fn is_done(&self, led: &[ShardId], shards: usize, now_ms: i64) -> bool {
        let is_clear = |shard| self.shards.get(shard).is_some_and(|(_, is_clear)| *is_clear);
        led.iter().all(is_clear)
            && (led.len() == shards || now_ms.saturating_sub(self.began_ms) >= OTHERS_SWEEP_MS)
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
        assert_eq!(third.due(GRACE_MS - 1, GRACE_MS), [""; 0]);
        assert_eq!(third.due(GRACE_MS + 19, GRACE_MS), ["a"]);
        assert_eq!(third.due(GRACE_MS + 20, GRACE_MS), ["a", "b"]);
        assert_eq!(sweep(&third, &[], 2 * GRACE_MS).due(2 * GRACE_MS, GRACE_MS), [""; 0]);
    }

    #[test]
    fn a_damaged_list_or_a_clock_years_ahead_only_starts_the_day_again() {
        let ahead = sweep(&Orphans::default(), &["a"], 1_000 * GRACE_MS);
        for before in [Orphans::from_json(b"{\"since_ms\":{\"a\":"), ahead] {
            let after = sweep(&before, &["a"], 5);
            assert_eq!(
                (after.due(GRACE_MS + 4, GRACE_MS).len(), after.due(GRACE_MS + 5, GRACE_MS).len()),
                (0, 1)
            );
        }
    }

    #[test]
    fn on_a_full_disk_the_oldest_orphans_go_first_and_the_newest_stay_for_queries() {
        let second = sweep(&sweep(&Orphans::default(), &["z"], 0), &["a", "z"], 1);
        let third = sweep(&second, &["a", "b", "z"], 2);
        assert_eq!(third.due(SHORT_GRACE_MS + 1, SHORT_GRACE_MS), ["z", "a"]);
    }

    #[test]
    fn a_full_disk_waits_for_the_orphans_that_it_had_but_not_for_later_ones() {
        let (led, none, mut clearing) = ([ShardId(0)], Orphans::default(), Clearing::new(10));
        clearing.note(led[0], 9, &none);
        assert!(!clearing.is_done(&led, 1, 20), "that listing was too early");
        let first = sweep(&none, &["a"], 20);
        clearing.note(led[0], 20, &first);
        let second = sweep(&first, &["a", "b"], 30);
        clearing.note(led[0], 30, &second);
        assert!(!clearing.is_done(&led, 1, DAY_MS));
        clearing.note(led[0], 40, &sweep(&second, &["b"], 40));
        assert!(clearing.is_done(&led, 1, 40));
        for led in [&led[..], &[]] {
            let is_done = |after_ms| clearing.is_done(led, 2, 10 + after_ms);
            assert_eq!([OTHERS_SWEEP_MS - 1, OTHERS_SWEEP_MS].map(is_done), [false, true]);
        }
    }

    #[test]
    fn many_new_orphans_do_not_displace_an_old_one() {
        let before = sweep(&Orphans::default(), &["z"], 0);
        let found = (0..ORPHANS_MAX).map(|n| n.to_string()).chain(["z".to_owned()]).collect();
        let after = before.after_sweep(found, GRACE_MS);
        assert_eq!(
            (after.since_ms.len(), after.due(GRACE_MS, GRACE_MS)),
            (ORPHANS_MAX, vec!["z".into()])
        );
    }
}
