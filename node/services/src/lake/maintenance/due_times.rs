//! Knows when the first event in a file expires by an exception to the retention.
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
use tallymesh_lake::events::{ParquetEvents, first_gone, has_any};
use tallymesh_lake::windows::write::Written;
use tallymesh_protocol::hash::{ShardId, text_hash};
use tallymesh_protocol::retention::OwnRetention;
use tallymesh_protocol::time::HOUR_MS;
use tallymesh_storage::disk::{Disk, replace_file};
use tallymesh_storage::raw::ExpiredEarlier;
use tallymesh_storage::windows::ScanStopped;

const MARK: &str = "-due";
const END: &str = ".parquet";

/// Due times are saved when no file is left to examine, or after this many.
pub const UNSAVED_MAX: usize = 256;

#[derive(Default)]
pub struct RewriteSchedule {
    /// The disk and the directory in which due times are saved.
    place: Option<(Arc<dyn Disk>, PathBuf)>,
    due: Mutex<HashMap<ShardId, DueTimes>>,
}

/// When a shard's files are due whose name does not say so.
#[derive(Clone, Default, Serialize, Deserialize)]
struct DueTimes {
    /// Identifies the retention settings for which these are valid.
    times: u32,
    /// UTC milliseconds, by file name.
    due_ms: HashMap<String, i64>,
    /// Number of files that were examined since the last save.
    #[serde(skip)]
    unsaved: usize,
}

fn path_of(dir: &Path, shard: ShardId) -> PathBuf {
    dir.join(format!("examined-{}.json", shard.0))
}

/// Returns a hash that identifies the retention settings.
pub fn number_of(own: &impl Serialize) -> u32 {
    text_hash(&serde_json::to_vec(own).unwrap_or_default()) as u32
}

/// Identifies the retention settings in the names of files.
pub fn number_in_names(own: &OwnRetention) -> u32 {
    // Older builds wrote names that ignore the events with the general retention, even if others
    // are kept longer. These names must not be trusted.
    number_of(own) ^ u32::from(own.longest().raw > own.others.raw)
}

/// Returns the retention settings if some raw events are kept for less time than others, and this
/// node can be sure of that.
pub fn shorter(router: &ShardRouter) -> Option<Arc<OwnRetention>> {
    let is_current = router.has_current_settings();
    router.agreed().own_retention().filter(|own| is_current && own.has_shorter_raw()).cloned()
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
pub fn examine(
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
    pub async fn save(&self, shard: ShardId, unsaved_min: usize) {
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
    pub fn keep_only<'a>(
        &self,
        shard: ShardId,
        times: u32,
        names: impl ExactSizeIterator<Item = &'a str>,
    ) {
        let mut due = self.due.lock();
        let seen = due.entry(shard).or_default();
        if seen.times != times {
            *seen = DueTimes { times, ..DueTimes::default() };
        } else if seen.due_ms.len() > 2 * names.len() {
            let names: HashSet<&str> = names.collect();
            seen.due_ms.retain(|name, _| names.contains(name.as_str()));
        }
    }

    pub fn due_ms(&self, shard: ShardId, name: &str, times: u32) -> Option<i64> {
        let seen = self.due.lock().get(&shard).and_then(|seen| seen.due_ms.get(name).copied());
        seen.or_else(|| marked(name, times))
    }

    pub fn set_due(&self, shard: ShardId, name: &str, due_ms: i64) {
        let mut due = self.due.lock();
        let seen = due.entry(shard).or_default();
        seen.due_ms.insert(name.to_owned(), due_ms);
        seen.unsaved += 1;
    }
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
