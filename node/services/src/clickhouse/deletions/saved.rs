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
    events: Arc<EventSet>,
}

pub(super) struct SavedDeletions {
    file: Arc<File>,
    on_disk: Mutex<Arc<EventSet>>,
}

impl SavedDeletions {
    /// Also returns the saved deletions. A file that cannot be read is logged and ignored.
    pub fn open(disk: Arc<dyn Disk>, data_dir: &Path, cluster_id: &str) -> (Self, Arc<EventSet>) {
        let file = File { disk, path: data_dir.join(NAME), cluster_id: cluster_id.to_owned() };
        let pending = file.read().unwrap_or_else(|error| {
            tracing::error!(
                path = %file.path.display(),
                %error,
                "cannot read pending deletions; those older than three days may stay in ClickHouse"
            );
            Arc::default()
        });
        (Self { file: Arc::new(file), on_disk: Mutex::new(pending.clone()) }, pending)
    }

    /// Saves the deletions if they have changed.
    pub async fn save(&self, pending: &Arc<EventSet>) -> io::Result<()> {
        let is_saved =
            |saved: &Arc<EventSet>| saved == pending || (saved.is_empty() && pending.is_empty());
        if !is_saved(&self.on_disk.lock()) {
            let (file, events) = (self.file.clone(), pending.clone());
            tokio::task::spawn_blocking(move || file.write(events)).await??;
        }
        *self.on_disk.lock() = pending.clone();
        Ok(())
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

    fn read(&self) -> io::Result<Arc<EventSet>> {
        if !self.disk.exists(&self.path) {
            return Ok(Arc::default());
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

    fn write(&self, events: Arc<EventSet>) -> io::Result<()> {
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
        let by_shard = [(ShardId(1), Numbers::of(vec![7]))].into();
        let events = Arc::new(EventSet { epoch: 2, by_shard });
        let saved = open("ours").0;
        // The first write fails, and the next call repeats it.
        assert!(saved.save(&events).await.is_err());
        std::fs::create_dir(&data_dir).expect("creates");
        saved.save(&events).await.expect("saves");
        assert_eq!((open("ours").1, open("theirs").1), (events, Arc::default()));

        let json = std::fs::read_to_string(&path).expect("reads");
        std::fs::write(&path, json.replace("[7,8]", "[3,8]")).expect("writes");
        assert!(open("ours").1.is_empty());
        saved.save(&Arc::default()).await.expect("removes");
        assert!(!path.exists());
    }
}
