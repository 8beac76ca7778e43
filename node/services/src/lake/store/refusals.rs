//! Chooses the next file to upload, so that one that fails does not hold up the others.
//!
//! A store may refuse only some files: a proxy limits their size, or a policy omits a folder. The
//! error does not tell that from an outage, since a proxy may simply close the connection. So a
//! file counts as *refused* if it fails again after another one has been accepted, or if it
//! fails where files of the same table are refused already.

use std::collections::{BTreeMap, HashSet};

use parking_lot::Mutex;
use tallymesh_lake::listing::table_of;
use tallymesh_protocol::hash::ShardId;
use tallymesh_protocol::history::HistoryFile;

use crate::lake::retries::Pause;

/// Pause of a refused file. It doubles with each further failure.
const FIRST_PAUSE_MS: i64 = 10_000;
const PAUSE_MAX_MS: i64 = 300_000;
/// After so long without a failure, files that failed come first, or a backlog would starve them.
const CALM_MS: i64 = 30_000;

struct Failure {
    /// The number of accepted files when this one first failed.
    accepted: u64,
    /// Begins at the last failure, and is empty unless the file is refused.
    pause: Pause,
    why: String,
}

impl Failure {
    fn is_refusal(&self) -> bool {
        self.pause.length_ms > 0
    }
}

#[derive(Default)]
struct State {
    accepted: u64,
    /// Whether the last attempt was accepted.
    is_accepting: bool,
    /// By shard and file name. Only files that wait for their upload are kept.
    failures: BTreeMap<ShardId, BTreeMap<String, Failure>>,
}

impl State {
    /// All failures, each with the table of its file.
    fn all(&self) -> impl Iterator<Item = (Option<&str>, &Failure)> + Clone {
        self.failures.values().flatten().map(|(name, failure)| (table_of(name), failure))
    }
}

#[derive(Default)]
pub struct Refusals(Mutex<State>);

impl Refusals {
    /// Returns the position of the next among the `waiting` files of a shard. That is the first,
    /// or after failures the one most likely to be accepted.
    pub fn next(&self, shard: ShardId, waiting: &[&HistoryFile], now_ms: i64) -> Option<usize> {
        let mut state = self.0.lock();
        if state.all().next().is_none() {
            return (!waiting.is_empty()).then_some(0);
        }
        let names: HashSet<&String> = waiting.iter().map(|file| &file.name).collect();
        state.failures.entry(shard).or_default().retain(|name, _| names.contains(name));
        let mut failed_tables = BTreeMap::new();
        for (table, failure) in state.all() {
            let last_ms = failed_tables.entry(table).or_insert(i64::MIN);
            *last_ms = failure.pause.from_ms.max(*last_ms);
        }
        let is_recent = |&from_ms: &i64| Pause { from_ms, length_ms: CALM_MS }.lasts(now_ms);
        let is_calm = state.is_accepting && !failed_tables.values().any(is_recent);
        let failures = &state.failures[&shard];
        let pause = |at: usize| failures.get(&waiting[at].name).map(|failure| failure.pause);
        (0..waiting.len())
            .filter(|&at| !pause(at).is_some_and(|pause| pause.lasts(now_ms)))
            .min_by_key(|&at| {
                let failed_ms = pause(at).map(|pause| pause.from_ms);
                let table_failed_ms = failed_tables.get(&table_of(&waiting[at].name));
                (is_calm && failed_ms.is_none(), table_failed_ms, failed_ms, waiting[at].bytes)
            })
    }

    pub fn accepted(&self, shard: ShardId, file: &HistoryFile) {
        let mut state = self.0.lock();
        (state.accepted, state.is_accepting) = (state.accepted + 1, true);
        state.failures.entry(shard).or_default().remove(&file.name);
    }

    /// Returns whether the file is refused. If not, the whole store may be failing.
    pub fn failed(&self, shard: ShardId, file: &HistoryFile, why: &str, now_ms: i64) -> bool {
        let mut state = self.0.lock();
        let is_table_refused =
            state.all().any(|(table, other)| other.is_refusal() && table == table_of(&file.name));
        let State { accepted, is_accepting, failures } = &mut *state;
        *is_accepting = false;
        let first = Failure { accepted: *accepted, pause: Pause::default(), why: String::new() };
        let failure = failures.entry(shard).or_default().entry(file.name.clone()).or_insert(first);
        let is_refused = is_table_refused || *accepted > failure.accepted;
        let longer_ms = (2 * failure.pause.length_ms).clamp(FIRST_PAUSE_MS, PAUSE_MAX_MS);
        failure.pause =
            Pause { from_ms: now_ms, length_ms: if is_refused { longer_ms } else { 0 } };
        failure.why = format!("{} ({} bytes): {why}", file.name, file.bytes);
        is_refused
    }

    /// Forgets the files of other shards, which their new leaders retry and report.
    pub fn keep_only(&self, led: &[ShardId]) {
        self.0.lock().failures.retain(|shard, _| led.contains(shard));
    }

    /// What `/health` says for as long as files are refused, however many others are accepted.
    pub fn failure(&self) -> Option<String> {
        let state = self.0.lock();
        let refused =
            state.all().map(|(_, failure)| failure).filter(|failure| failure.is_refusal());
        let why = &refused.clone().max_by_key(|failure| failure.pause.from_ms)?.why;
        let files = refused.count();
        Some(format!("the store accepts some files but refuses {files}, most recently {why}"))
    }
}

#[cfg(all(test, feature = "lake"))]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(0);

    /// Makes one attempt a second, for a minute. Returns what was tried when.
    fn attempts(
        refusals: &Refusals,
        files: &[(&str, u64)],
        is_accepted: impl Fn(u64, i64) -> bool,
    ) -> Vec<(i64, u64)> {
        let file = |&(table, bytes): &(&str, u64)| HistoryFile {
            bytes,
            ..crate::lake::tests::file(&format!("default/{table}/data/{bytes}"))
        };
        let files: Vec<HistoryFile> = files.iter().map(file).collect();
        let (mut waiting, mut tried): (Vec<_>, _) = (files.iter().collect(), Vec::new());
        for second in 0..60 {
            let Some(at) = refusals.next(SHARD, &waiting, second * 1_000) else { continue };
            tried.push((second, waiting[at].bytes));
            if is_accepted(waiting[at].bytes, second) {
                refusals.accepted(SHARD, waiting.remove(at));
            } else {
                refusals.failed(SHARD, waiting[at], "no", second * 1_000);
            }
        }
        tried
    }

    #[test]
    fn a_refused_file_is_passed_over_and_reported_until_it_is_gone() {
        for forget in
            [|all: &Refusals| all.keep_only(&[]), |all: &Refusals| _ = all.next(SHARD, &[], 0)]
        {
            let refusals = Refusals::default();
            let files = [("events", 9), ("events", 2), ("events", 1), ("rollups_1m", 3)];
            let tried = attempts(&refusals, &files, |bytes, _| bytes < 9);
            assert_eq!(tried, [(0, 9), (1, 3), (2, 1), (3, 2), (4, 9), (14, 9), (34, 9)]);
            assert!(refusals.failure().is_some_and(|why| why.contains("refuses 1, most recently")));
            forget(&refusals);
            assert_eq!(refusals.failure(), None);
        }
    }

    #[test]
    fn refused_tables_and_a_backlog_do_not_starve_each_other() {
        let table = |bytes| if bytes < 10 { ["a", "b"][bytes as usize % 2] } else { "good" };
        let (refusals, files) = (Refusals::default(), (0..99).map(|bytes| (table(bytes), bytes)));
        let mut tried = attempts(&refusals, &files.collect::<Vec<_>>(), |bytes, _| bytes >= 10);
        tried.retain(|(_, bytes)| *bytes < 10);
        assert_eq!(tried, [(0, 0), (1, 1), (31, 0)]);
        let is_refused = |name| refusals.failed(SHARD, &crate::lake::tests::file(name), "no", 0);
        assert_eq!(["default/a/data/x", "default/good/data/x"].map(is_refused), [true, false]);
    }

    #[test]
    fn an_outage_is_held_against_no_file() {
        let refusals = Refusals::default();
        let tried = attempts(&refusals, &[("events", 2), ("events", 1)], |_, second| {
            assert_eq!(refusals.failure(), None);
            second >= 4
        });
        assert_eq!(tried, [(0, 2), (1, 1), (2, 2), (3, 1), (4, 2), (5, 1)]);
    }
}
