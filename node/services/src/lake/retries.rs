//! Decides when maintenance tries a file again that it could not read or replace.
//!
//! - Work that can wait, such as a merge, is *postponed* for long.
//! - The rewrite of a file with deleted rows is *urgent*: the rows are still there, and the open
//!   tables wait for it. It is retried with a backoff.
//! - A slow failure pauses the reading of all stored files. A small node has one writer, and while
//!   that waits for the store, nothing leaves memory.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::time::HOUR_MS;
use tallymesh_replica::local::Unread;
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::windows::KeptFile;
use tokio::time::Instant;

use super::{RECHECK_MS, RECHECK_STORED_MS};
use crate::node::pause;

/// Pause after the first failure of an urgent rewrite. It doubles, up to [`RECHECK_MS`].
const FIRST_PAUSE_MS: i64 = 10_000;
/// The same for an archived file, which takes hours to restore.
const ARCHIVED_PAUSE_MS: i64 = HOUR_MS;
/// A read that fails sooner than this has held up nothing.
const SLOW_FAILURE: Duration = Duration::from_millis(200);
/// Stored files are left alone for so many times as long as a slow failure took. Those that have
/// failed before wait twice as long, or they could begin each pause as soon as the last one ends.
const STORE_PAUSE_FACTOR: i64 = 5;

#[derive(Default)]
pub struct Retries {
    /// By file name.
    postponed: Mutex<BTreeMap<String, Failure>>,
    /// By shard and file name.
    urgent: Mutex<BTreeMap<ShardId, BTreeMap<String, Failure>>>,
    /// The pause for all stored files.
    store: Mutex<Pause>,
}

#[derive(Clone, Copy, Default)]
struct Pause {
    /// UTC milliseconds.
    from_ms: i64,
    length_ms: i64,
}

impl Pause {
    fn until_ms(self) -> i64 {
        self.from_ms.saturating_add(self.length_ms)
    }

    fn lasts(self, now_ms: i64) -> bool {
        pause::lasts(self.until_ms(), self.length_ms, now_ms)
    }

    fn doubled(self) -> Self {
        Self { length_ms: 2 * self.length_ms, ..self }
    }
}

struct Failure {
    pause: Pause,
    why: String,
}

impl Retries {
    /// Names of the files that are passed over, so that other files do not wait for them.
    pub fn postponed(&self, now_ms: i64) -> BTreeSet<String> {
        let mut postponed = self.postponed.lock();
        postponed.retain(|_, failure| failure.pause.lasts(now_ms));
        postponed.keys().cloned().collect()
    }

    pub fn postpone(&self, kept: &KeptFile, why: String, now_ms: i64) {
        let length_ms = if kept.is_stored() { RECHECK_STORED_MS } else { RECHECK_MS };
        let failure = Failure { pause: Pause { from_ms: now_ms, length_ms }, why };
        self.postponed.lock().insert(kept.file.name.clone(), failure);
    }

    /// Names of the files of a shard that a writer is not to read for work that can wait.
    pub fn passed_over(&self, state: &ShardState, now_ms: i64) -> BTreeSet<String> {
        let mut names = self.postponed(now_ms);
        let paused = state
            .kept_files()
            .filter(|kept| !kept.is_whole() || self.waits_for_store(kept, now_ms));
        names.extend(paused.map(|kept| kept.file.name.clone()));
        names
    }

    /// Awaits a writer's `reading` of a file, and notes how long a failure took.
    pub async fn timed<T>(
        &self,
        kept: &KeptFile,
        now_ms: i64,
        reading: impl Future<Output = Result<T, Unread>>,
    ) -> Result<T, Unread> {
        let began = Instant::now();
        let read = reading.await;
        // A store that reports an archived file works.
        if kept.is_stored() && read.as_ref().is_err_and(|why| why.restore.is_none()) {
            self.store_failed_after(began.elapsed(), now_ms);
        }
        read
    }

    /// Begins a pause for all stored files, unless a longer one lasts already.
    pub fn store_failed_after(&self, took: Duration, began_ms: i64) {
        let took_ms = took.as_millis() as i64;
        let length_ms = (took_ms * STORE_PAUSE_FACTOR).min(RECHECK_MS / 2);
        let (new, mut old) = (Pause { from_ms: began_ms + took_ms, length_ms }, self.store.lock());
        if took >= SLOW_FAILURE && !old.lasts(new.until_ms()) {
            *old = new;
        }
    }

    pub fn waits_for_store(&self, kept: &KeptFile, now_ms: i64) -> bool {
        kept.is_stored() && self.store.lock().lasts(now_ms)
    }

    /// Chooses among the files with deleted rows for which `is_of_kind` holds. It is the one that
    /// was tried longest ago, so that each has its turn however many fail.
    pub fn next_urgent(
        &self,
        shard: ShardId,
        state: &ShardState,
        is_of_kind: impl Fn(&KeptFile) -> bool,
        now_ms: i64,
    ) -> Option<Arc<KeptFile>> {
        let files = || state.kept_files().filter(|kept| !kept.is_whole());
        let mut urgent = self.urgent.lock();
        let failures = urgent.entry(shard).or_default();
        if !failures.is_empty() {
            let names: HashSet<&String> = files().map(|kept| &kept.file.name).collect();
            failures.retain(|name, _| names.contains(name));
        }
        let was_slow = self.store.lock().doubled().lasts(now_ms);
        let waits = |kept: &KeptFile, failure: &Failure| {
            failure.pause.lasts(now_ms) || (was_slow && kept.is_stored())
        };
        files()
            .filter(|kept| is_of_kind(kept) && !self.waits_for_store(kept, now_ms))
            .map(|kept| (kept, failures.get(&kept.file.name)))
            .filter(|(kept, failure)| !failure.is_some_and(|failure| waits(kept, failure)))
            .min_by_key(|(_, failure)| failure.map(|failure| failure.pause.from_ms))
            .map(|(kept, _)| kept.clone())
    }

    /// Returns whether this is the file's first failure. That counts as work done, so that the next
    /// file follows at once: a thousand archived ones may come before the first that is readable.
    pub fn urgent_failed(&self, shard: ShardId, name: &str, why: &Unread, now_ms: i64) -> bool {
        let mut urgent = self.urgent.lock();
        let failures = urgent.entry(shard).or_default();
        let length_ms = match failures.get(name) {
            _ if why.restore.is_some() => ARCHIVED_PAUSE_MS,
            Some(last) => last.pause.doubled().length_ms.min(RECHECK_MS),
            None => FIRST_PAUSE_MS,
        };
        let pause = Pause { from_ms: now_ms, length_ms };
        failures.insert(name.to_owned(), Failure { pause, why: why.to_string() }).is_none()
    }

    /// Forgets the urgent files of other shards, which their new leaders retry and report.
    pub fn keep_only(&self, led: &[ShardId]) {
        self.urgent.lock().retain(|shard, _| led.contains(shard));
    }

    /// What `/health` says about these files.
    pub fn warnings(&self) -> Vec<String> {
        let urgent = warning(
            self.urgent.lock().values().flat_map(BTreeMap::values),
            "could not be rewritten, and still hold deleted or replaced rows; queries skip these \
             rows, but open tables are not updated until a retry succeeds",
        );
        let postponed = warning(
            self.postponed.lock().values(),
            "cannot be uploaded, merged or moved to their storage class, and are tried again later",
        );
        urgent.into_iter().chain(postponed).collect()
    }
}

fn warning<'a>(mut failures: impl Iterator<Item = &'a Failure>, what: &str) -> Option<String> {
    let first = &failures.next()?.why;
    Some(format!("{} history files {what}; the first of them: {first}", 1 + failures.count()))
}
