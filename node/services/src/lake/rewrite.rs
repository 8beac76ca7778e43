//! Rewrites files of raw events to drop the events that were deleted or whose retention has ended.
//! Queries have already stopped showing these events. Files with deleted events are rewritten at
//! once, the others within an hour.
//!
//! The file name says when the first event expires, so a file is only read when it is due, and
//! never if all its events have the longest retention. After a change of retention, files are
//! examined again. Events that expired under a shorter retention than the current one are due at
//! once, because SQL and open tables would take them for current ones. What examining
//! finds is saved in the data directory, so that a restart does not download the files again.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tallymesh_actors::ShardRouter;
use tallymesh_lake::events::{ParquetEvents, first_gone, has_any, write_without};
use tallymesh_lake::windows::write::Written;
use tallymesh_protocol::hash::{ShardId, text_hash};
use tallymesh_protocol::history::{HistoryEntry, Move};
use tallymesh_protocol::log_format::FORMAT_OWN_RETENTION;
use tallymesh_protocol::replay::deleted::Numbers;
use tallymesh_protocol::retention::OwnRetention;
use tallymesh_protocol::time::HOUR_MS;
use tallymesh_replica::local::Unread;
use tallymesh_storage::disk::{Disk, replace_file};
use tallymesh_storage::raw::{ExpiredEarlier, RawEvent};
use tallymesh_storage::shard::ShardState;
use tallymesh_storage::windows::{KeptFile, ScanStopped};

use super::{History, RECHECK_STORED_MS, apply, columns, look};

/// Expired events may stay in a file, and so in the open tables, for this long. A file is rewritten
/// at most once in this time. With less than an hour, the unit in names, it would be due for ever.
const LATE_MS: i64 = HOUR_MS;
const MARK: &str = "-due";
const END: &str = ".parquet";

/// Due times are saved when no file is left to examine, or after this many.
const UNSAVED_MAX: usize = 256;

#[derive(Default)]
pub struct RewriteSchedule {
    /// The disk and the directory in which due times are saved.
    place: Option<(Arc<dyn Disk>, PathBuf)>,
    due: Mutex<HashMap<ShardId, DueTimes>>,
}

/// When a shard's files are due whose name does not say so, or that could not be rewritten.
#[derive(Clone, Default, Serialize, Deserialize)]
struct DueTimes {
    /// Identifies the retention settings for which these are valid.
    times: u32,
    /// UTC milliseconds, by file name.
    due_ms: HashMap<String, i64>,
    /// Likewise, after a failure. A restart tries again at once.
    #[serde(skip)]
    retry_ms: HashMap<String, i64>,
    /// Number of files that were examined since the last save.
    #[serde(skip)]
    unsaved: usize,
}

fn path_of(dir: &Path, shard: ShardId) -> PathBuf {
    dir.join(format!("examined-{}.json", shard.0))
}

/// Returns a hash that identifies the retention settings.
fn number_of(own: &impl Serialize) -> u32 {
    text_hash(&serde_json::to_vec(own).unwrap_or_default()) as u32
}

/// Identifies the retention settings in the names of files.
fn number_in_names(own: &OwnRetention) -> u32 {
    // Older builds wrote names that ignore the events with the general retention, even if others
    // are kept longer. These names must not be trusted.
    number_of(own) ^ u32::from(own.longest().raw > own.others.raw)
}

/// Returns the retention settings if some raw events are kept for less time than others.
pub fn shorter(router: &ShardRouter) -> Option<Arc<OwnRetention>> {
    router.agreed().own_retention().filter(|own| own.has_shorter_raw()).cloned()
}

/// Adds the due time to the name of a new file.
pub fn mark(written: &mut Written, own: &OwnRetention) {
    let open = ParquetEvents::open(&written.file.name, written.bytes.clone().into());
    // An unreadable file is examined when its turn comes, and reported then.
    let Some(first_ms) =
        open.ok().and_then(|open| first_gone(&open, &written.file.tenant, own).ok())
    else {
        return;
    };
    let hours = first_ms.map_or(0, |first_ms| first_ms.div_euclid(HOUR_MS).max(1));
    let stem = written.file.name.strip_suffix(END).unwrap_or(&written.file.name);
    written.file.name = format!("{stem}{MARK}{:08x}-{hours:x}{END}", number_in_names(own));
}

/// Reads from a file's name when it is due for rewriting. `None` if the name has no such time, or
/// the retention settings have changed since.
fn marked(name: &str, times: u32) -> Option<i64> {
    let (of, hours) = name.strip_suffix(END)?.rsplit_once(MARK)?.1.split_once('-')?;
    let hours =
        i64::from_str_radix(hours, 16).ok().filter(|_| u32::from_str_radix(of, 16) == Ok(times))?;
    Some(if hours == 0 { i64::MAX } else { hours.saturating_mul(HOUR_MS) })
}

/// Finds out when a file is due for rewriting, in UTC milliseconds.
fn examine(
    open: &ParquetEvents,
    tenant: &str,
    own: Option<&OwnRetention>,
    earlier: &ExpiredEarlier,
) -> Result<i64, ScanStopped> {
    let is_gone = |name: &str, arrived_ms: i64| earlier.is_gone(tenant, name, arrived_ms);
    if !earlier.is_none() && has_any(open, &is_gone)? {
        return Ok(i64::MIN);
    }
    let first_ms = own.map(|own| first_gone(open, tenant, own)).transpose()?;
    Ok(first_ms.flatten().unwrap_or(i64::MAX))
}

impl RewriteSchedule {
    /// Reads what was saved. If that fails, files are examined again.
    pub fn open(disk: Arc<dyn Disk>, data_dir: &Path, shards: u16) -> Self {
        let saved = |shard| {
            let json = disk.read(&path_of(data_dir, shard)).ok()?;
            Some((shard, serde_json::from_slice(&json).ok()?))
        };
        let due = Mutex::new((0..shards).map(ShardId).filter_map(saved).collect());
        Self { place: Some((disk, data_dir.into())), due }
    }

    /// Saves the due times of a shard, if at least `unsaved_min` of them are new.
    async fn save(&self, shard: ShardId, unsaved_min: usize) {
        let seen = match self.due.lock().get_mut(&shard) {
            Some(seen) if seen.unsaved >= unsaved_min => {
                seen.unsaved = 0;
                seen.clone()
            }
            _ => return,
        };
        let Some((disk, dir)) = self.place.clone() else { return };
        let write =
            move || replace_file(&*disk, &path_of(&dir, shard), &serde_json::to_vec(&seen)?);
        if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
            tracing::warn!(
                %shard,
                %error,
                "cannot save which files of raw events were examined; a restart reads them again"
            );
        }
    }

    /// Forgets what was found out with other settings, and about files that a shard no longer has.
    /// Nothing else is forgotten, because each file would have to be downloaded again.
    fn keep_only<'a>(
        &self,
        shard: ShardId,
        times: u32,
        names: impl ExactSizeIterator<Item = &'a str>,
    ) {
        let mut due = self.due.lock();
        let seen = due.entry(shard).or_default();
        if seen.times != times {
            *seen = DueTimes { times, ..DueTimes::default() };
        } else if seen.due_ms.len().max(seen.retry_ms.len()) > 2 * names.len() {
            let names: HashSet<&str> = names.collect();
            seen.due_ms.retain(|name, _| names.contains(name.as_str()));
            seen.retry_ms.retain(|name, _| names.contains(name.as_str()));
        }
    }

    fn due_ms(&self, shard: ShardId, name: &str, times: u32) -> Option<i64> {
        // A time stored in memory takes precedence over the one in the file name, because it is the
        // next attempt after a failure.
        let seen =
            self.due.lock().get(&shard).and_then(|seen| {
                seen.retry_ms.get(name).or_else(|| seen.due_ms.get(name)).copied()
            });
        seen.or_else(|| marked(name, times))
    }

    fn set_due(&self, shard: ShardId, name: &str, due_ms: i64) {
        let mut due = self.due.lock();
        let seen = due.entry(shard).or_default();
        seen.due_ms.insert(name.to_owned(), due_ms);
        seen.unsaved += 1;
    }

    /// Like [`Self::set_due`], for a time that is not saved.
    fn set_retry(&self, shard: ShardId, name: &str, retry_ms: i64) {
        self.due.lock().entry(shard).or_default().retry_ms.insert(name.to_owned(), retry_ms);
    }

    /// Schedules another attempt after a failure. Failures come one at a time, so archived files
    /// that were due again within the hour would keep the files after them from ever having a turn.
    fn postpone(&self, shard: ShardId, name: &str, log_time_ms: i64) {
        self.set_retry(shard, name, log_time_ms - LATE_MS + RECHECK_STORED_MS);
    }
}

/// The state of a shard that decides what a rewrite leaves out.
struct Rewriting {
    /// Number of the history entry.
    number: u64,
    applied_index: u64,
    log_time_ms: i64,
    taken: Arc<Numbers>,
    earlier: Arc<ExpiredEarlier>,
    own: Option<Arc<OwnRetention>>,
}

impl Rewriting {
    /// `None` until the shard knows this retention, or it could not tell what is missing.
    fn of(state: &ShardState, own: Option<Arc<OwnRetention>>) -> Option<Self> {
        own.as_ref().is_none_or(|own| state.keeping_raw(own).is_none()).then(|| Self {
            number: state.moves(),
            applied_index: state.applied_index(),
            log_time_ms: state.log_time_ms(),
            taken: state.taken().clone(),
            earlier: state.expired_earlier().clone(),
            own,
        })
    }
}

impl History {
    /// Rewrites one file with deleted events. Returns whether to go on at once.
    pub(super) async fn rewrite_erased(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        now_ms: i64,
    ) -> bool {
        // Nodes running older versions cannot apply this log entry, and would stop at it.
        if !router.agreed().state().all_read(FORMAT_OWN_RETENTION) {
            return false;
        }
        let (own, retries) = (shorter(router), self.retries.clone());
        let found = look(router, shard, move |state| {
            let kept = retries.next_urgent(shard, state, |kept| kept.file.is_raw(), now_ms)?;
            Some((kept, Rewriting::of(state, own)?))
        });
        let Some((kept, rewriting)) = found.await.flatten() else { return false };
        let name = kept.file.name.clone();
        let did = match self.open_to_rewrite(router, shard, &kept, now_ms).await {
            Ok(open) => rewrite(router, shard, kept, open, rewriting).await,
            Err(why) => Err(why),
        };
        did.unwrap_or_else(|why| self.retries.urgent_failed(shard, &name, &why, now_ms))
    }

    /// Examines or rewrites one file that may have expired events. Returns whether it did.
    pub(super) async fn rewrite_expired(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        now_ms: i64,
    ) -> bool {
        // Nodes running older versions cannot apply these rewrite log entries, and would stop at
        // them.
        if !router.agreed().state().all_read(FORMAT_OWN_RETENTION) {
            return false;
        }
        let own = shorter(router);
        let times = own.as_deref().map(number_in_names);
        let exceptions = own.clone();
        let ahead_ms = router.agreed().intake().future_tolerance_ms;
        let may_have = move |earlier: &ExpiredEarlier, kept: &KeptFile| {
            earlier.reaches(&kept.file.tenant, kept.file.from_ms.saturating_sub_unsigned(ahead_ms))
        };
        let files = move |state: &ShardState| {
            // Files of other tenants need not be examined.
            let mut tenants = HashMap::new();
            let mut is_shorter = |tenant| {
                let is_shorter =
                    |own: &Arc<OwnRetention>| own.least_of(tenant).raw < own.longest().raw;
                *tenants
                    .entry(tenant)
                    .or_insert_with(|| exceptions.as_ref().is_some_and(is_shorter))
            };
            let files = state.kept_files().filter(|&kept| {
                kept.file.is_raw()
                    && kept.is_whole()
                    && (is_shorter(kept.file.tenant.as_str())
                        || may_have(state.expired_earlier(), kept))
            });
            files.cloned().collect::<Vec<Arc<KeptFile>>>()
        };
        let found =
            look(router, shard, move |state| Some((Rewriting::of(state, own)?, files(state))));
        let Some((rewriting, files)) = found.await.flatten() else { return false };
        let (earlier, log_time_ms) = (rewriting.earlier.clone(), rewriting.log_time_ms);
        let names = files.iter().map(|kept| kept.file.name.as_str());
        // No file has this number in its name, which says nothing of earlier settings.
        let with_earlier = number_of(&(times, &*earlier));
        self.overdue.keep_only(shard, with_earlier, names);
        let times_of = |kept: &KeptFile| may_have(&earlier, kept).then_some(with_earlier).or(times);
        let due_ms = |kept: &KeptFile| self.overdue.due_ms(shard, &kept.file.name, times_of(kept)?);
        // Compare with the shard's own time, as is done for its events. With a clock that is ahead,
        // a file would be due again as soon as it is written.
        let is_due = move |due_ms: i64| due_ms.saturating_add(LATE_MS) <= log_time_ms;
        let due = files
            .into_iter()
            .filter(|kept| !self.retries.waits_for_store(kept, now_ms))
            .map(|kept| (due_ms(&kept), kept))
            .find(|(due_ms, _)| due_ms.is_none_or(is_due));
        let Some((due_ms, kept)) = due else {
            self.overdue.save(shard, 1).await;
            return false;
        };
        let name = kept.file.name.clone();
        let Ok(open) = self.open_to_rewrite(router, shard, &kept, now_ms).await else {
            self.overdue.postpone(shard, &name, log_time_ms);
            return false;
        };
        if due_ms.is_none() {
            let examined =
                move || examine(&open, &kept.file.tenant, rewriting.own.as_deref(), &earlier);
            let found = tokio::task::spawn_blocking(examined).await.ok().and_then(Result::ok);
            match found {
                Some(due_ms) => self.overdue.set_due(shard, &name, due_ms),
                // The file may hold anything, so it is rewritten, or examined again after a restart.
                None => self.overdue.set_retry(shard, &name, log_time_ms),
            }
            self.overdue.save(shard, UNSAVED_MAX).await;
            return true;
        }
        let did = rewrite(router, shard, kept, open, rewriting).await;
        did.inspect_err(|_| self.overdue.postpone(shard, &name, log_time_ms)) == Ok(true)
    }

    async fn open_to_rewrite(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        kept: &KeptFile,
        now_ms: i64,
    ) -> Result<Arc<ParquetEvents>, Unread> {
        self.retries.timed(kept, now_ms, self.read_events(router, kept)).await.inspect_err(
            |error| {
                tracing::warn!(
                    %shard,
                    %error,
                    "cannot read a file to remove expired or deleted raw events; retrying later"
                );
            },
        )
    }
}

/// Returns whether the file was replaced, or why it cannot be rewritten, which is logged.
async fn rewrite(
    router: &ShardRouter,
    shard: ShardId,
    kept: Arc<KeptFile>,
    open: Arc<ParquetEvents>,
    Rewriting { number, applied_index, log_time_ms, taken, earlier, own }: Rewriting,
) -> Result<bool, Unread> {
    let name = kept.file.name.clone();
    let mut typing = columns::typing(router, None);
    let written = tokio::task::spawn_blocking(move || {
        let tenant = &kept.file.tenant;
        let is_past = |raw: &RawEvent<'_>, own: &OwnRetention| {
            raw.received_ms
                < log_time_ms.saturating_sub_unsigned(own.of(tenant, &raw.event.name).raw)
        };
        let is_gone = |raw: &RawEvent<'_>| {
            taken.has(raw.number)
                || own.as_ref().is_some_and(|own| is_past(raw, own))
                || earlier.is_gone(tenant, &raw.event.name, raw.received_ms)
        };
        let written = write_without(&open, &kept.file, shard, applied_index, &mut typing, &is_gone);
        let mut written = written.map_err(|error| error.to_string())?;
        if let Some(own) = &own {
            written.iter_mut().for_each(|written| mark(written, own));
        }
        Ok::<_, String>(written)
    });
    let (contents, file) = match written.await {
        Ok(Ok(written)) => written.map(|Written { bytes, file }| (bytes, file)).unzip(),
        Ok(Err(error)) => {
            tracing::error!(
                %shard,
                error,
                name,
                "cannot rewrite a file without expired or deleted raw events; retrying later"
            );
            return Err(format!("{name}: {error}").into());
        }
        Err(panic) => return Err(format!("{name}: {panic}").into()),
    };
    let entry = HistoryEntry { number, what: Move::Rewrite { name, file } };
    Ok(apply(router, shard, &entry, contents.as_slice()).await)
}

#[cfg(test)]
mod tests {
    use tallymesh_protocol::time::DAY_MS;

    use super::*;

    #[test]
    fn file_names_contain_the_due_time_of_the_retention_they_were_written_with() {
        let name = "shop/events/data/month=2026-01/2-7-0123456789abcdef-due0000002a-1f.parquet";
        assert_eq!((marked(name, 42), marked(name, 43)), (Some(31 * HOUR_MS), None));
        assert_eq!(
            marked("a-due0000002a-0.parquet", 42),
            Some(i64::MAX),
            "nothing in it is kept for less time"
        );
        assert_eq!(
            ["a.parquet", "a-due-1.parquet", "a-due2a.parquet"].map(|name| marked(name, 42)),
            [None; 3]
        );
    }

    #[test]
    fn an_unreadable_file_is_postponed_regardless_of_its_name() {
        let (seen, name) = (RewriteSchedule::default(), "a-due0000002a-1f.parquet");
        assert_eq!(seen.due_ms(ShardId(0), name, 42), Some(31 * HOUR_MS));
        seen.set_due(ShardId(0), name, 7 * DAY_MS);
        assert_eq!(seen.due_ms(ShardId(0), name, 42), Some(7 * DAY_MS));
        seen.postpone(ShardId(0), name, 8 * DAY_MS);
        let again_ms = seen.due_ms(ShardId(0), name, 42).map(|due_ms| due_ms + LATE_MS);
        assert_eq!(again_ms, Some(8 * DAY_MS + RECHECK_STORED_MS));
    }

    #[test]
    fn a_file_is_examined_once_however_many_there_are() {
        let (seen, shard) = (RewriteSchedule::default(), ShardId(0));
        let names: Vec<String> = (0..150_000).map(|n| n.to_string()).collect();
        let known = |times: u32, kept: usize| {
            seen.keep_only(shard, times, names[..kept].iter().map(String::as_str));
            names.iter().filter(|name| seen.due_ms(shard, name, times).is_some()).count()
        };
        assert_eq!(known(42, names.len()), 0);
        names.iter().for_each(|name| seen.set_due(shard, name, DAY_MS));
        assert_eq!([known(42, names.len()), known(42, 10), known(43, 10)], [names.len(), 10, 0]);
    }
}
