//! Decides when a file is tried again that could not be read, replaced or uploaded.
//!
//! - Work that can wait, such as a merge, is *postponed* for long.
//! - The rewrite of a file with deleted rows is *urgent*: the rows are still there, and the open
//!   tables wait for it. It is retried with a backoff.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::time::{HOUR_MS, MINUTE_MS};
use tallymesh_replica::local::Unread;
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::windows::KeptFile;

use super::RECHECK_MS;
use crate::node::pause;

/// Pause after the first failure of an urgent rewrite. It doubles, up to [`RECHECK_MS`].
const FIRST_PAUSE_MS: i64 = 10_000;
/// The same for an archived file, which takes hours to restore.
const ARCHIVED_PAUSE_MS: i64 = HOUR_MS;
/// For how long a stored file is postponed. If it is archived or lost, it stays so for long.
const STORED_PAUSE_MS: i64 = 6 * HOUR_MS;
/// While files keep failing, one postponed file is released in this time. A quiet shard makes
/// several attempts meanwhile.
const RELEASE_EVERY_MS: i64 = MINUTE_MS;
/// Changes of storage class pause for so many times as long as a failed one took, because no new
/// file of its shard is uploaded meanwhile.
const CLASS_PAUSE_FACTOR: i64 = 30;

#[derive(Clone, Copy, Default)]
pub struct Pause {
    /// UTC milliseconds.
    pub from_ms: i64,
    pub length_ms: i64,
}

impl Pause {
    pub fn lasts(self, now_ms: i64) -> bool {
        pause::lasts(self.from_ms.saturating_add(self.length_ms), self.length_ms, now_ms)
    }
}

struct Failure {
    pause: Pause,
    why: String,
}

/// Postponed files, by name.
#[derive(Default)]
struct Queue {
    files: BTreeMap<String, Failure>,
    /// Lasts while the latest failure is recent.
    failing: Pause,
    /// No file is released while this lasts.
    hold: Pause,
}

impl Queue {
    fn add(&mut self, name: String, failure: Failure) {
        self.failing = Pause { length_ms: RECHECK_MS, ..failure.pause };
        self.files.insert(name, failure);
    }

    /// Releases files whose pause is over: one at a time while files keep failing. Work goes to the
    /// first file that is due, so with enough failing ones it would never reach the others.
    fn release(&mut self, now_ms: i64) {
        if self.hold.lasts(now_ms) {
            return;
        }
        if !self.failing.lasts(now_ms) {
            self.files.retain(|_, failure| failure.pause.lasts(now_ms));
            return;
        }
        let due = self.files.iter().filter(|(_, failure)| !failure.pause.lasts(now_ms));
        // By the share of their pause, so that a short outage does not cost as much as an archive.
        let overdue = due.max_by_key(|(_, Failure { pause, .. })| {
            now_ms.saturating_sub(pause.from_ms).saturating_mul(1_000) / pause.length_ms.max(1)
        });
        if let Some(name) = overdue.map(|(name, _)| name.clone()) {
            self.files.remove(&name);
            self.hold = Pause { from_ms: now_ms, length_ms: RELEASE_EVERY_MS };
        }
    }
}

/// Files that are passed over, so that others do not wait for them.
#[derive(Default)]
pub struct Postponed {
    /// Kept apart, so that they do not queue behind thousands of archived files.
    local: Mutex<Queue>,
    stored: Mutex<Queue>,
}

impl Postponed {
    pub fn names(&self, now_ms: i64) -> BTreeSet<String> {
        let (mut local, mut stored) = (self.local.lock(), self.stored.lock());
        local.release(now_ms);
        stored.release(now_ms);
        local.files.keys().chain(stored.files.keys()).cloned().collect()
    }

    /// Postpones a file. In an outage of the store, that is for as long as this has lasted so far.
    pub fn add(&self, kept: &KeptFile, why: String, outage_ms: Option<i64>, now_ms: i64) {
        let (queue, longest_ms) = if kept.is_stored() {
            (&self.stored, STORED_PAUSE_MS)
        } else {
            (&self.local, RECHECK_MS)
        };
        let length_ms = outage_ms.map_or(longest_ms, |ms| ms.clamp(RECHECK_MS, longest_ms));
        let failure = Failure { pause: Pause { from_ms: now_ms, length_ms }, why };
        queue.lock().add(kept.file.name.clone(), failure);
    }

    pub fn remove(&self, name: &str) {
        self.local.lock().files.remove(name);
        self.stored.lock().files.remove(name);
    }

    /// What `/health` says about these files.
    pub fn warning(&self, what: &str) -> Option<String> {
        let (local, stored) = (self.local.lock(), self.stored.lock());
        let failures = || local.files.values().chain(stored.files.values());
        let (files, first) = (failures().count(), &failures().next()?.why);
        Some(format!(
            "{files} history files {what}, and are tried again later; the first of them: {first}"
        ))
    }
}

/// Files that could not be read for an upload, or moved to their class. They are kept apart, so
/// that a file that cannot be merged still reaches the store.
#[derive(Default)]
pub struct UploadRetries {
    pub postponed: Postponed,
    classes: Mutex<Pause>,
}

impl UploadRetries {
    /// Postpones a file after an attempt that began at `began_ms`.
    pub fn failed(&self, kept: &KeptFile, why: String, began_ms: i64, took: Duration) {
        self.postponed.add(kept, why, None, began_ms);
        let (length_ms, mut pause) =
            (took.as_millis() as i64 * CLASS_PAUSE_FACTOR, self.classes.lock());
        if kept.is_stored() && !pause.lasts(began_ms + length_ms) {
            *pause = Pause { from_ms: began_ms, length_ms };
            // A file that was released during this pause would take the next attempt.
            self.postponed.stored.lock().hold =
                Pause { from_ms: began_ms, length_ms: length_ms + RELEASE_EVERY_MS };
        }
    }

    pub fn may_change_class(&self, now_ms: i64) -> bool {
        !self.classes.lock().lasts(now_ms)
    }

    pub fn warning(&self) -> Option<String> {
        self.postponed.warning("cannot be uploaded or moved to their storage class")
    }
}

/// Failed rewrites of files with deleted rows, by shard and file name.
#[derive(Default)]
pub struct Urgent(Mutex<BTreeMap<ShardId, BTreeMap<String, Failure>>>);

impl Urgent {
    /// Chooses among the files with deleted rows for which `can_have` holds. It is the one that was
    /// tried longest ago, so that each has its turn however many fail. Local files come first,
    /// because their upload waits for the rewrite.
    pub fn next(
        &self,
        shard: ShardId,
        state: &ShardState,
        can_have: impl Fn(&KeptFile) -> bool,
        now_ms: i64,
    ) -> Option<Arc<KeptFile>> {
        let files = || state.kept_files().filter(|kept| !kept.is_whole());
        let mut urgent = self.0.lock();
        let failures = urgent.entry(shard).or_default();
        if !failures.is_empty() {
            let names: HashSet<&String> = files().map(|kept| &kept.file.name).collect();
            failures.retain(|name, _| names.contains(name));
        }
        files()
            .filter(|kept| can_have(kept))
            .map(|kept| (kept, failures.get(&kept.file.name).map(|failure| failure.pause)))
            .filter(|(_, pause)| !pause.is_some_and(|pause| pause.lasts(now_ms)))
            .min_by_key(|(kept, pause)| (pause.map(|pause| pause.from_ms), kept.is_stored()))
            .map(|(kept, _)| kept.clone())
    }

    /// Returns whether this is the file's first failure.
    pub fn failed(&self, shard: ShardId, name: &str, why: &Unread, now_ms: i64) -> bool {
        let mut urgent = self.0.lock();
        let failures = urgent.entry(shard).or_default();
        let length_ms = match failures.get(name) {
            _ if why.restore.is_some() => ARCHIVED_PAUSE_MS,
            Some(last) => (2 * last.pause.length_ms).min(RECHECK_MS),
            None => FIRST_PAUSE_MS,
        };
        let pause = Pause { from_ms: now_ms, length_ms };
        failures.insert(name.to_owned(), Failure { pause, why: why.to_string() }).is_none()
    }

    /// Forgets the files of other shards, which their new leaders retry and report.
    pub fn keep_only(&self, led: &[ShardId]) {
        self.0.lock().retain(|shard, _| led.contains(shard));
    }

    /// What `/health` says if something keeps the `waiting` files from being rewritten.
    pub fn warning(&self, waiting: u64, has_room: bool) -> Option<String> {
        let why = if has_room {
            let urgent = self.0.lock();
            let failures = || urgent.values().flat_map(BTreeMap::values);
            let last = &failures().max_by_key(|failure| failure.pause.from_ms)?.why;
            format!("that has failed for {} of them, most recently: {last}", failures().count())
        } else {
            "this disk has no room for that".to_owned()
        };
        (waiting > 0).then(|| {
            format!(
                "{waiting} history files still hold deleted or replaced rows; queries skip these \
                 rows, but open tables are not updated until the files are rewritten, and {why}"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_pause_does_not_queue_behind_long_ones() {
        let mut queue = Queue::default();
        for (name, hour, length_ms) in
            [("archived", 0, STORED_PAUSE_MS), ("outage", 6, RECHECK_MS), ("new", 7, RECHECK_MS)]
        {
            let pause = Pause { from_ms: hour * HOUR_MS, length_ms };
            queue.add(name.to_owned(), Failure { pause, why: String::new() });
        }
        queue.release(7 * HOUR_MS);
        assert_eq!(Vec::from_iter(queue.files.into_keys()), ["archived", "new"]);
    }

    #[test]
    fn many_failing_files_take_turns_and_are_all_released_once_failures_end() {
        let (mut queue, mut attempts) = (Queue::default(), [0; 100]);
        let end_ms = 3 * HOUR_MS;
        for now_ms in (0..end_ms).step_by(10_000) {
            queue.release(now_ms);
            let first = (0..attempts.len()).find(|at| !queue.files.contains_key(&at.to_string()));
            let Some(at) = first else { continue };
            attempts[at] += 1;
            let pause = Pause { from_ms: now_ms, length_ms: RECHECK_MS };
            queue.add(at.to_string(), Failure { pause, why: String::new() });
        }
        assert!(attempts.iter().all(|count| (2..=4).contains(count)), "{attempts:?}");
        queue.release(end_ms + RECHECK_MS);
        assert!(queue.files.is_empty());
    }
}
