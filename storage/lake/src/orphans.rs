//! Decides when an orphan, a file in the store that its shard does not refer to, may be deleted.
//!
//! The time at which each orphan was first seen is kept in the store. In memory it would be lost
//! with every restart and change of leader, and a cluster that is deployed daily would never delete
//! anything. An object's own age does not help: an old file may have been replaced just now.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::limits::QUERY_TIMEOUT_MS_MAX;
use tallymesh_protocol::time::{DAY_MS, MINUTE_MS};

/// Time after which an orphan is deleted. Until then a query may still read a file that was
/// replaced, or a log entry that refers to it may be on its way.
pub const GRACE_MS: i64 = DAY_MS;
/// The same while the disk of the store is nearly full. It lets queries end. Backups and replays
/// that take longer continue from the shard's new list of files, and readers of open tables may
/// fail. The alternative is to refuse events, or to delete history that is in use.
pub const SHORT_GRACE_MS: i64 = QUERY_TIMEOUT_MS_MAX as i64;
/// Time that other nodes get to delete the orphans of their shards from a nearly full disk.
const OTHERS_SWEEP_MS: i64 = 2 * SHORT_GRACE_MS;
/// Longest wait for orphans to leave a nearly full disk. Sweeps that work need about ten minutes.
pub const CLEARING_MS_MAX: i64 = 3 * SHORT_GRACE_MS;
/// The time between two checks of the disk counts as at most this much waiting. If it was longer,
/// the clock has jumped or the process stood still, and sweeps have not had that time either.
const BETWEEN_CHECKS_MS_MAX: i64 = 2 * MINUTE_MS;
/// Maximum number of orphans that are remembered per shard. Others wait for a later sweep.
pub const ORPHANS_MAX: usize = 100_000;

/// The orphans of one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Orphans {
    /// When each file was first seen without a reference, UTC milliseconds.
    since_ms: BTreeMap<String, i64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    spared: Option<Spared>,
}

/// The files that a shard did not refer to after it had lost data. They may be the last copy of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Spared {
    /// The id of the loss. Later ones have higher ids.
    loss: u32,
    names: BTreeSet<String>,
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

    /// Whether the list was made without knowledge of the shard's latest `loss`. Then it may name
    /// files that have to be spared.
    pub fn predates(&self, loss: Option<u32>) -> bool {
        self.spared.as_ref().map(|spared| spared.loss) < loss
    }

    /// The list after a sweep that found these orphans. All other files are gone, or needed again.
    /// What the first sweep after a `loss` finds is spared for as long as the shard has any loss.
    #[must_use]
    pub fn after_sweep(&self, mut found: Vec<String>, loss: Option<u32>, now_ms: i64) -> Self {
        if self.predates(loss) {
            let spared = loss.map(|loss| Spared { loss, names: found.into_iter().collect() });
            return Self { since_ms: BTreeMap::new(), spared };
        }
        let spared = loss.and_then(|_| self.spared.clone());
        found.retain(|name| spared.as_ref().is_none_or(|spared| !spared.names.contains(name)));
        let since = |name: String| {
            // A time in the future comes from a node with a wrong clock.
            let since_ms = self.since_ms.get(&name).map_or(now_ms, |at_ms| now_ms.min(*at_ms));
            (name, since_ms)
        };
        let mut all: Vec<(String, i64)> = found.into_iter().map(since).collect();
        // The oldest stay, so that new orphans cannot keep them from being deleted.
        all.sort_by_key(|(_, since_ms)| *since_ms);
        Self { since_ms: all.into_iter().take(ORPHANS_MAX).collect(), spared }
    }

    /// The files that wait to be deleted.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.since_ms.keys()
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

/// The orphans that a node has failed to delete. They stay in their lists, and stay due.
#[derive(Debug, Default)]
pub struct Undeleted {
    /// When each file was last tried, UTC milliseconds.
    tried_ms: BTreeMap<ShardId, BTreeMap<String, i64>>,
    /// The reason for the last failure.
    why: String,
}

impl Undeleted {
    pub fn note(&mut self, shard: ShardId, name: &str, why: String, now_ms: i64) {
        self.tried_ms.entry(shard).or_default().insert(name.to_owned(), now_ms);
        self.why = why;
    }

    /// Puts untried files first, then those whose attempt is longest ago, so that all get a turn.
    /// Old and new untried files alternate, because a restart forgets which ones are locked.
    pub fn order(&self, shard: ShardId, due: &mut [String]) {
        let count = due.len();
        (1..count / 2).step_by(2).for_each(|at| due.swap(at, count - at));
        if let Some(tried_ms) = self.tried_ms.get(&shard) {
            due.sort_by_cached_key(|name| tried_ms.get(name).copied());
        }
    }

    /// Forgets the files that are gone, or needed again.
    pub fn keep_listed(&mut self, shard: ShardId, orphans: &Orphans) {
        if let Some(tried_ms) = self.tried_ms.get_mut(&shard) {
            tried_ms.retain(|name, _| orphans.since_ms.contains_key(name));
        }
    }

    /// Forgets the shards that others lead by now.
    pub fn keep_only(&mut self, led: &[ShardId]) {
        self.tried_ms.retain(|shard, _| led.contains(shard));
    }

    pub fn warning(&self) -> Option<String> {
        let name = self.tried_ms.values().flat_map(BTreeMap::keys).next()?;
        let files: usize = self.tried_ms.values().map(BTreeMap::len).sum();
        Some(format!(
            "unused files cannot be deleted (at least {files}, such as {name}), so they stay in \
             the store with any deleted events in them (the next attempt is within six hours): {}",
            self.why
        ))
    }
}

/// Lets one listing of the store serve all shards that a node leads. Each shard asks for a listing
/// at regular intervals, and the first to ask in a round makes it for all.
#[derive(Debug, Default)]
pub struct Rounds {
    /// Shards that have not asked since the last listing.
    served: BTreeSet<ShardId>,
}

impl Rounds {
    /// Whether `shard` begins a new round, and has to list the store for all of `led`.
    pub fn begins(&mut self, shard: ShardId, led: &[ShardId]) -> bool {
        if self.served.remove(&shard) {
            return false;
        }
        self.served = led.iter().copied().filter(|other| *other != shard).collect();
        true
    }
}

/// The wait for orphans to leave a nearly full disk. Until they have, it is not known whether any
/// history has to be deleted: what was deleted last has only become orphans, and freed nothing.
///
/// The wait ends after [`CLEARING_MS_MAX`] even if sweeps fail or hang. What shards have dropped
/// then counts as free, so that no more is deleted than would do if sweeps worked.
#[derive(Debug)]
pub struct Clearing {
    began_ms: i64,
    checked_ms: i64,
    waited_ms: i64,
    /// For each shard, when it was first swept since, and whether all that was found then is gone.
    /// Later orphans are not waited for, because merges make new ones all the time.
    shards: BTreeMap<ShardId, (i64, bool)>,
    /// Shards with orphans that could not be deleted.
    stuck: BTreeSet<ShardId>,
    /// The most bytes that each shard had in the store since its orphans were last gone.
    peak_bytes: BTreeMap<ShardId, u64>,
}

impl Clearing {
    pub fn new(now_ms: i64) -> Self {
        Self {
            began_ms: now_ms,
            checked_ms: now_ms,
            waited_ms: 0,
            shards: BTreeMap::new(),
            stuck: BTreeSet::new(),
            peak_bytes: BTreeMap::new(),
        }
    }

    /// Waits again, because more history has been deleted.
    pub fn begin_again(&mut self, now_ms: i64) {
        *self = Self { peak_bytes: std::mem::take(&mut self.peak_bytes), ..Self::new(now_ms) };
    }

    /// Records the orphans that were found by a listing that began at `listed_ms`.
    pub fn note(&mut self, shard: ShardId, listed_ms: i64, orphans: &Orphans) {
        if listed_ms >= self.began_ms {
            let (first_ms, is_clear) = self.shards.entry(shard).or_insert((listed_ms, false));
            *is_clear = orphans.since_ms.values().all(|since_ms| *since_ms > *first_ms);
        }
    }

    /// Records that an orphan of the shard could not be deleted.
    pub fn note_stuck(&mut self, shard: ShardId) {
        self.stuck.insert(shard);
    }

    /// Checks the wait of a node that leads `led`, in a cluster of `shards` shards. `stored` has
    /// the bytes in the store of each shard that the node knows. Returns `None` while the wait
    /// lasts, and then the bytes that shards have dropped but that may still be on the disk.
    pub fn check(
        &mut self,
        led: &[ShardId],
        shards: usize,
        stored: &[(ShardId, u64)],
        now_ms: i64,
    ) -> Option<u64> {
        self.waited_ms += now_ms.saturating_sub(self.checked_ms).clamp(0, BETWEEN_CHECKS_MS_MAX);
        (self.checked_ms, self.began_ms) = (now_ms, self.began_ms.min(now_ms));
        // Other nodes do not tell how their sweeps fare, but they use the same directory.
        let others_are_clear =
            self.others_had_time(now_ms) && led.iter().any(|shard| self.is_clear(*shard));
        let mut unfreed_bytes = 0;
        for &(shard, bytes) in stored {
            let is_clear =
                if led.contains(&shard) { self.is_clear(shard) } else { others_are_clear };
            let peak_bytes = self.peak_bytes.entry(shard).or_default();
            *peak_bytes = if is_clear { bytes } else { bytes.max(*peak_bytes) };
            unfreed_bytes += *peak_bytes - bytes;
        }
        (self.is_done(led, shards, now_ms) || self.is_overdue(led)).then_some(unfreed_bytes)
    }

    /// Whether the time is up, and some of `led` still have orphans from when it began.
    pub fn is_overdue(&self, led: &[ShardId]) -> bool {
        self.waited_ms >= CLEARING_MS_MAX && !led.iter().all(|shard| self.is_clear(*shard))
    }

    fn is_done(&self, led: &[ShardId], shards: usize, now_ms: i64) -> bool {
        led.iter().all(|shard| self.is_clear(*shard))
            && (led.len() == shards || self.others_had_time(now_ms))
    }

    fn is_clear(&self, shard: ShardId) -> bool {
        !self.stuck.contains(&shard)
            && self.shards.get(&shard).is_some_and(|(_, is_clear)| *is_clear)
    }

    fn others_had_time(&self, now_ms: i64) -> bool {
        now_ms.saturating_sub(self.began_ms) >= OTHERS_SWEEP_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sweeps like a new process, which has only the stored list.
    fn sweep(before: &Orphans, found: &[&str], now_ms: i64) -> Orphans {
        let found = found.iter().map(|name| (*name).to_owned()).collect();
        Orphans::from_json(&before.to_json()).after_sweep(found, None, now_ms)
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
    fn files_from_before_a_loss_are_spared_until_no_loss_is_left() {
        let mut orphans = sweep(&Orphans::default(), &["a"], 0);
        for (found, loss, due) in [
            ("ab", Some(1), ""),
            ("abc", Some(1), "c"),
            ("abcd", Some(2), ""),
            ("abcde", Some(1), "e"),
            ("abcde", None, "abcde"),
        ] {
            let names = found.chars().map(String::from).collect();
            orphans = Orphans::from_json(&orphans.to_json()).after_sweep(names, loss, 0);
            assert_eq!(orphans.due(GRACE_MS, GRACE_MS).concat(), due, "{found} with {loss:?}");
        }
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

    const BOTH: [ShardId; 2] = [ShardId(0), ShardId(1)];

    /// Checks every minute until the wait is over, for two shards that have these bytes in the
    /// store. Returns how long that took, and the bytes that are not freed.
    fn wait(clearing: &mut Clearing, led: &[ShardId], bytes: [u64; 2]) -> (i64, u64) {
        let (began_ms, stored) = (clearing.began_ms, [(BOTH[0], bytes[0]), (BOTH[1], bytes[1])]);
        let over = (0..60).map(|minute| minute * MINUTE_MS).find_map(|after_ms| {
            Some((after_ms, clearing.check(led, 2, &stored, began_ms + after_ms)?))
        });
        over.expect("the wait ends within an hour")
    }

    #[test]
    fn without_sweeps_the_wait_ends_and_what_was_dropped_counts_until_it_is_gone() {
        let mut clearing = Clearing::new(0);
        assert_eq!(wait(&mut clearing, &BOTH, [100, 100]), (CLEARING_MS_MAX, 0));
        clearing.begin_again(DAY_MS);
        assert_eq!(wait(&mut clearing, &BOTH, [90, 80]), (CLEARING_MS_MAX, 30));
        clearing.begin_again(2 * DAY_MS);
        clearing.note(BOTH[1], 2 * DAY_MS, &Orphans::default());
        assert_eq!(wait(&mut clearing, &BOTH, [85, 70]), (CLEARING_MS_MAX, 15));
        assert!(clearing.is_overdue(&BOTH));
        clearing.note(BOTH[0], 2 * DAY_MS, &Orphans::default());
        assert_eq!(wait(&mut clearing, &BOTH, [85, 70]), (0, 0));
        assert!(!clearing.is_overdue(&BOTH));
    }

    #[test]
    fn an_orphan_that_cannot_be_deleted_does_not_pass_for_a_later_one() {
        let mut clearing = Clearing::new(0);
        clearing.check(&BOTH, 2, &[(BOTH[0], 100)], 0);
        clearing.note(BOTH[1], 0, &Orphans::default());
        clearing.note(BOTH[0], 0, &sweep(&Orphans::default(), &["a"], 0));
        clearing.note_stuck(BOTH[0]);
        clearing.note(BOTH[0], 1, &sweep(&Orphans::default(), &["a"], 1));
        assert_eq!(wait(&mut clearing, &BOTH, [90, 0]), (CLEARING_MS_MAX, 10));
    }

    #[test]
    fn other_nodes_are_taken_to_have_freed_space_only_if_this_one_could() {
        for (led, unfreed_bytes) in [(&BOTH[..1], 0), (&[], 30)] {
            let mut clearing = Clearing::new(0);
            clearing.check(led, 2, &BOTH.map(|shard| (shard, 100)), 0);
            led.iter().for_each(|shard| clearing.note(*shard, 0, &Orphans::default()));
            assert_eq!(wait(&mut clearing, led, [90, 80]), (OTHERS_SWEEP_MS, unfreed_bytes));
        }
    }

    #[test]
    fn a_clock_that_jumps_does_not_end_the_wait() {
        assert_eq!(Clearing::new(0).check(&BOTH, 2, &[], DAY_MS), None);
    }

    #[test]
    fn a_clock_that_is_set_back_does_not_prolong_the_wait() {
        let mut clearing = Clearing::new(DAY_MS);
        let ends = [0, OTHERS_SWEEP_MS].map(|now_ms| clearing.check(&[], 2, &[], now_ms));
        assert_eq!(ends, [None, Some(0)]);
    }

    #[test]
    fn the_store_is_listed_once_a_round_whichever_shard_asks_first() {
        let (mut rounds, led) = (Rounds::default(), [0, 1, 2].map(ShardId));
        let mut round = |order: [u16; 3]| order.map(|shard| rounds.begins(ShardId(shard), &led));
        for order in [[0, 1, 2], [0, 1, 2], [2, 0, 1]] {
            assert_eq!(round(order), [true, false, false]);
        }
        assert_eq!([0, 0].map(|shard| rounds.begins(led[shard], &led[..1])), [true, true]);
    }

    #[test]
    fn undeleted_files_go_last_and_are_a_warning_while_their_shard_is_led() {
        let (shard, mut undeleted) = (ShardId(0), Undeleted::default());
        undeleted.note(shard, "a", "locked".to_owned(), 2);
        undeleted.note(shard, "b", "locked".to_owned(), 1);
        let mut due = ["a", "b", "c"].map(str::to_owned);
        undeleted.order(shard, &mut due);
        assert_eq!(due, ["c", "b", "a"]);
        let mut untried = ["1", "2", "3", "4", "5"].map(str::to_owned);
        undeleted.order(shard, &mut untried);
        assert_eq!(untried[..2], ["1", "5"]);
        undeleted.keep_listed(shard, &sweep(&Orphans::default(), &["b"], 0));
        undeleted.keep_only(&[shard]);
        assert!(undeleted.warning().unwrap().contains("at least 1, such as b"));
        undeleted.keep_only(&[]);
        assert_eq!(undeleted.warning(), None);
    }

    #[test]
    fn many_new_orphans_do_not_displace_an_old_one() {
        let before = sweep(&Orphans::default(), &["z"], 0);
        let found = (0..ORPHANS_MAX).map(|n| n.to_string()).chain(["z".to_owned()]).collect();
        let after = before.after_sweep(found, None, GRACE_MS);
        assert_eq!(
            (after.since_ms.len(), after.due(GRACE_MS, GRACE_MS)),
            (ORPHANS_MAX, vec!["z".into()])
        );
    }
}
