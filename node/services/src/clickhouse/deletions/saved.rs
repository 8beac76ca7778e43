//! Saves pending deletions in the data directory. A shard may forget which events it deleted after
//! three days, and ClickHouse can be down or refuse for longer.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tallymesh_clickhouse::events::deletions::EventSet;
use tallymesh_protocol::hash::text_hash;
use tallymesh_storage::disk::{Disk, replace_file};

const NAME: &str = "clickhouse-deletions.json";
const VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Contents {
    format_version: u32,
    /// Covers the events and the id of the cluster. With a wrong digit, or in another cluster, the
    /// file would delete other events.
    checksum: u64,
    events: EventSet,
}

pub(super) struct SavedDeletions {
    file: Arc<File>,
    on_disk: Mutex<EventSet>,
}

impl SavedDeletions {
    /// Also returns the saved deletions. A file that cannot be read is logged and ignored.
    pub fn open(disk: Arc<dyn Disk>, data_dir: &Path, cluster_id: &str) -> (Self, EventSet) {
        let file = File { disk, path: data_dir.join(NAME), cluster_id: cluster_id.to_owned() };
        let pending = file.read().unwrap_or_else(|error| {
            tracing::error!(
                path = %file.path.display(),
                %error,
                "cannot read pending deletions; those older than three days may stay in ClickHouse"
            );
            EventSet::default()
        });
        (Self { file: Arc::new(file), on_disk: Mutex::new(pending.clone()) }, pending)
    }

    /// Saves the deletions if they have changed. A failure is only logged, because a full disk must
    /// not keep them from being carried out.
    pub async fn save(&self, pending: &EventSet) {
        let is_saved =
            |saved: &EventSet| saved == pending || (saved.is_empty() && pending.is_empty());
        if is_saved(&self.on_disk.lock()) {
            return;
        }
        let (file, events) = (self.file.clone(), pending.clone());
        let written = tokio::task::spawn_blocking(move || file.write(events)).await;
        match written.map_err(io::Error::other).flatten() {
            Ok(()) => self.on_disk.lock().clone_from(pending),
            Err(error) => tracing::warn!(%error, "cannot save the deletions for ClickHouse"),
        }
    }
}

struct File {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    cluster_id: String,
}

impl File {
    fn checksum(&self, events: &EventSet) -> io::Result<u64> {
        Ok(text_hash(&serde_json::to_vec(&(&self.cluster_id, events))?))
    }

    fn read(&self) -> io::Result<EventSet> {
        if !self.disk.exists(&self.path) {
            return Ok(EventSet::default());
        }
        let Contents { format_version, checksum, events } =
            serde_json::from_slice(&self.disk.read(&self.path)?)?;
        if format_version != VERSION {
            return Err(io::Error::other(format!("its format is {format_version}, not {VERSION}")));
        }
        if checksum != self.checksum(&events)? {
            return Err(io::Error::other("it is damaged, or belongs to another cluster"));
        }
        Ok(events)
    }

    fn write(&self, events: EventSet) -> io::Result<()> {
        if events.is_empty() {
            return if self.disk.exists(&self.path) {
                self.disk.remove(&self.path)
            } else {
                Ok(())
            };
        }
        let checksum = self.checksum(&events)?;
        let json = serde_json::to_vec(&Contents { format_version: VERSION, checksum, events })?;
        replace_file(&*self.disk, &self.path, &json)
    }
}

#[cfg(test)]
mod tests {
    use tallymesh_protocol::hash::ShardId;
    use tallymesh_protocol::replay::deleted::Numbers;
    use tallymesh_storage::disk::RealDisk;

    use super::*;

    #[tokio::test]
    async fn only_undamaged_deletions_of_this_cluster_are_read_back() {
        let dir = tempfile::tempdir().expect("a directory");
        let (data_dir, path) = (dir.path().join("data"), dir.path().join("data").join(NAME));
        let open = |cluster_id| SavedDeletions::open(Arc::new(RealDisk), &data_dir, cluster_id);
        let events = EventSet { epoch: 2, by_shard: [(ShardId(1), Numbers::of(vec![7]))].into() };
        let saved = open("ours").0;
        // The first write fails, and the next call repeats it.
        saved.save(&events).await;
        std::fs::create_dir(&data_dir).expect("creates");
        saved.save(&events).await;
        assert_eq!((open("ours").1, open("theirs").1), (events, EventSet::default()));

        let json = std::fs::read_to_string(&path).expect("reads");
        std::fs::write(&path, json.replace("[7,8]", "[3,8]")).expect("writes");
        assert!(open("ours").1.is_empty());
        saved.save(&EventSet::default()).await;
        assert!(!path.exists());
    }
}
