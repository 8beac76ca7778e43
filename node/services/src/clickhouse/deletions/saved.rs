//! Saves pending deletions in the data directory. A shard may forget which events it deleted after
//! three days, and ClickHouse can be down or refuse for longer.
//!
//! One file mirrors the log in memory. Batches that do not fit there spill into numbered files.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tallymesh_clickhouse::events::deletions::{DeletionLog, EventSet};
use tallymesh_protocol::hash::text_hash;
use tallymesh_storage::guards::TopFiles;

const NAME: &str = "clickhouse-deletions.json";
const VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Contents {
    format_version: u32,
    /// Covers the events and the id of the cluster. With a wrong digit, or in another cluster, the
    /// file would delete other events.
    checksum: u64,
    events: Arc<EventSet>,
}

pub(super) struct SavedDeletions {
    pub log: Mutex<DeletionLog>,
    /// Number of events in each numbered file.
    spilled: Mutex<BTreeMap<u64, u64>>,
    /// The contents of the mirror, once it has been read. Its lock is held for all I/O.
    mirrored: Mutex<Option<Arc<EventSet>>>,
    files: Files,
}

impl SavedDeletions {
    /// Continues with what was pending before a restart.
    pub fn open(top: Arc<TopFiles>, cluster_id: &str) -> Self {
        let files = Files { top, cluster_id: cluster_id.to_owned() };
        let (log, spilled, mirrored) = Default::default();
        let saved = Self { log, spilled, mirrored, files };
        // If this fails, `sync` tries again and reports why.
        *saved.mirrored.lock() = saved.load().ok();
        saved
    }

    /// Reads all files, and returns the contents of the mirror.
    fn load(&self) -> io::Result<Arc<EventSet>> {
        let number_of = |name: &str| name.strip_prefix(NAME)?.strip_prefix('.')?.parse().ok();
        for name in self.files.top.disk().list(self.files.top.dir())? {
            if let Some(number) = number_of(&name) {
                // An unreadable one is tried again when it is due.
                let count = self.files.read(&name).map_or(0, |events| events.count());
                self.spilled.lock().insert(number, count);
            }
        }
        self.files.read(NAME).inspect(|mirrored| self.log.lock().load(mirrored))
    }

    /// Number of pending events, in memory and on disk.
    pub fn count(&self) -> u64 {
        let spilled = self.spilled.lock();
        spilled.values().sum::<u64>() + self.log.lock().pending().count()
    }

    /// Saves what has changed, and moves batches between memory and disk. An event leaves a file
    /// only after it has reached another one. This blocks.
    pub fn sync(&self) -> io::Result<()> {
        let mut mirrored = self.mirrored.lock();
        let mirrored = match &mut *mirrored {
            Some(mirrored) => mirrored,
            unread => unread.insert(self.load()?),
        };
        let surplus = || self.log.lock().surplus();
        while let Some(batch) = surplus().map(Arc::new) {
            let number = self.spilled.lock().last_key_value().map_or(1, |(last, _)| last + 1);
            self.files.write(&format!("{NAME}.{number}"), batch.clone())?;
            self.spilled.lock().insert(number, batch.count());
            self.log.lock().spilled(&batch);
        }
        let refilled = self.refill(mirrored);
        let pending = self.log.lock().pending().clone();
        if *mirrored != pending {
            self.files.write(NAME, pending.clone())?;
        }
        *mirrored = pending;
        refilled
    }

    /// If nothing is pending in memory, loads the oldest numbered file that can be read. Fails only
    /// if none can, because the pause after a failure would slow down the others.
    fn refill(&self, mirrored: &mut Arc<EventSet>) -> io::Result<()> {
        if !self.log.lock().pending().is_empty() {
            return Ok(());
        }
        let numbers: Vec<u64> = self.spilled.lock().keys().copied().collect();
        let mut failure = None;
        for number in numbers {
            match self.files.make_mirror(&format!("{NAME}.{number}")) {
                Ok(events) => {
                    *mirrored = events;
                    self.log.lock().load(mirrored);
                    self.spilled.lock().remove(&number);
                    return Ok(());
                }
                Err(error) => failure = Some(error),
            }
        }
        failure.map_or(Ok(()), Err)
    }
}

fn give_up(file: &str, error: &io::Error) -> Arc<EventSet> {
    tracing::error!(
        file,
        %error,
        "cannot read pending deletions; those older than three days may stay in ClickHouse"
    );
    Arc::default()
}

struct Files {
    top: Arc<TopFiles>,
    cluster_id: String,
}

impl Files {
    fn checksum(&self, events: &EventSet) -> io::Result<u64> {
        Ok(text_hash(&serde_json::to_vec(&(&self.cluster_id, events))?))
    }

    /// A missing or damaged file counts as empty.
    fn read(&self, name: &str) -> io::Result<Arc<EventSet>> {
        if !self.top.exists(name) {
            return Ok(Arc::default());
        }
        let path = self.top.path(name);
        let named = |error| io::Error::other(format!("cannot read {}: {error}", path.display()));
        let json = self.top.read(name).map_err(named)?;
        Ok(self.decode(&json).unwrap_or_else(|error| give_up(name, &error)))
    }

    fn decode(&self, json: &[u8]) -> io::Result<Arc<EventSet>> {
        let Contents { format_version, checksum, events } = serde_json::from_slice(json)?;
        if format_version != VERSION {
            return Err(io::Error::other(format!("its format is {format_version}, not {VERSION}")));
        }
        if checksum != self.checksum(&events)? {
            return Err(io::Error::other("it is damaged, or belongs to another cluster"));
        }
        Ok(events)
    }

    /// Turns a numbered file into the mirror, which also works on a full disk.
    fn make_mirror(&self, name: &str) -> io::Result<Arc<EventSet>> {
        let events = self.read(name)?;
        if events.is_empty() {
            self.top.remove(name)?;
            self.top.remove(NAME)?;
        } else {
            self.top.rename(name, NAME)?;
        }
        Ok(events)
    }

    fn write(&self, name: &str, events: Arc<EventSet>) -> io::Result<()> {
        if events.is_empty() {
            return self.top.remove(name);
        }
        let checksum = self.checksum(&events)?;
        let json = serde_json::to_vec(&Contents { format_version: VERSION, checksum, events })?;
        self.top.replace(name, &json)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tallymesh_protocol::hash::ShardId;
    use tallymesh_protocol::replay::deleted::Numbers;
    use tallymesh_storage::disk::{Disk, RealDisk};

    use super::*;

    const SHARD: ShardId = ShardId(1);

    fn open(data_dir: &Path, cluster_id: &str) -> SavedDeletions {
        SavedDeletions::open(TopFiles::new(Arc::new(RealDisk), data_dir, None), cluster_id)
    }

    #[test]
    fn only_undamaged_deletions_of_this_cluster_are_read_back() {
        let dir = tempfile::tempdir().expect("a directory");
        let (saved, path) = (open(dir.path(), "ours"), dir.path().join(NAME));
        let events = EventSet { epoch: 2, by_shard: [(SHARD, Numbers::of(vec![7]))].into() };
        saved.log.lock().load(&events);
        saved.sync().expect("saves");
        assert_eq!(open(dir.path(), "ours").log.lock().next_batch(), events);
        assert_eq!(open(dir.path(), "theirs").count(), 0);

        let json = std::fs::read_to_string(&path).expect("reads");
        std::fs::write(&path, json.replace("[7,8]", "[3,8]")).expect("writes");
        assert_eq!(open(dir.path(), "ours").count(), 0);
    }

    #[test]
    fn a_file_that_is_unreadable_at_the_start_is_not_overwritten() {
        let dir = tempfile::tempdir().expect("a directory");
        let (path, away) = (dir.path().join(NAME), dir.path().join("away"));
        let with = |number| {
            let saved = open(dir.path(), "ours");
            saved.log.lock().observe(SHARD, &Arc::new(Numbers::of(vec![number])));
            saved
        };
        with(7).sync().expect("saves");
        std::fs::rename(&path, &away).expect("renames");
        std::os::unix::fs::symlink(dir.path(), &path).expect("links");
        let saved = with(9);
        assert!(saved.sync().is_err_and(|error| error.to_string().contains(NAME)));
        std::fs::rename(&away, &path).expect("renames");
        saved.sync().expect("saves");
        assert_eq!(open(dir.path(), "ours").count(), 2);
    }

    #[test]
    fn an_unreadable_numbered_file_is_kept_and_does_not_hold_up_later_ones() {
        let dir = tempfile::tempdir().expect("a directory");
        let (first, second) = (format!("{NAME}.1"), format!("{NAME}.2"));
        let events = EventSet { epoch: 2, by_shard: [(SHARD, Numbers::of(vec![7]))].into() };
        let (events, files) = (Arc::new(events), open(dir.path(), "ours").files);
        files.write(&second, events.clone()).expect("writes");
        std::os::unix::fs::symlink(dir.path(), dir.path().join(&first)).expect("links");

        let saved = open(dir.path(), "ours");
        // Links are not listed.
        saved.spilled.lock().insert(1, 0);
        saved.sync().expect("loads the second");
        assert_eq!(saved.log.lock().next_batch(), *events);
        saved.log.lock().deleted(&events, 0);
        assert!(saved.sync().is_err_and(|error| error.to_string().contains(&first)));
        assert!(dir.path().join(first).exists() && !dir.path().join(NAME).exists());
    }

    #[test]
    fn deletions_that_do_not_fit_in_memory_outlast_failed_writes_and_restarts() {
        let dir = tempfile::tempdir().expect("a directory");
        let data_dir = dir.path().join("data");
        let all = Arc::new(Numbers::from_steps(&vec![(1, 1); 310_000]));
        let mut saved = open(&data_dir, "ours");
        saved.log.lock().observe(SHARD, &all);
        assert!(saved.sync().is_err());
        std::fs::create_dir(&data_dir).expect("creates");
        saved.sync().expect("saves");
        assert_eq!(saved.log.lock().pending().count(), 110_000);

        let mut deleted = Numbers::default();
        for left in [310_000, 210_000, 200_000, 100_000] {
            assert_eq!(saved.count(), left);
            saved = open(&data_dir, "ours");
            let batch = saved.log.lock().next_batch();
            deleted.join(&batch.by_shard[&SHARD]);
            saved.log.lock().deleted(&batch, 0);
            saved.sync().expect("saves");
        }
        assert!(deleted == *all);
        assert_eq!(RealDisk.list(&data_dir).expect("lists"), [""; 0]);
    }
}
