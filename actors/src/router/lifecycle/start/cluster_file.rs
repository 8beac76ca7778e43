//! Reads and writes `cluster.json`, which records the format version of a data directory, the
//! number of shards and the cluster's id. It is written once, when the cluster is created.

use std::hash::{BuildHasher, RandomState};
use std::path::Path;

use serde::{Deserialize, Serialize};
use tallymesh_storage::StorageError;
use tallymesh_storage::disk::Disk;

const NAME: &str = "cluster.json";
const TEMPORARY: &str = "cluster.json.tmp";
/// Format of the whole directory. Every later build can read directories of version 2.
const VERSION: u32 = 2;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFile {
    pub format_version: u32,
    /// A power of two, because the lowest bits of an event's key select the shard.
    pub shards: u16,
    pub cluster_id: String,
}

#[derive(Deserialize)]
struct Version {
    format_version: u32,
}

impl ClusterFile {
    pub fn new(shards: u16) -> Self {
        // The id only has to differ from those of other clusters. Two independently keyed hashers
        // give 128 random bits.
        let random = || RandomState::new().hash_one(NAME);
        Self {
            format_version: VERSION,
            shards,
            cluster_id: format!("{:016x}{:016x}", random(), random()),
        }
    }

    /// Reads the file, if there is one.
    ///
    /// # Errors
    /// An error of the disk, or a directory that this build cannot use.
    pub fn read(disk: &dyn Disk, dir: &Path) -> Result<Option<Self>, StorageError> {
        let path = dir.join(NAME);
        if !disk.exists(&path) {
            return Ok(None);
        }
        let bytes = disk.read(&path).map_err(|e| StorageError::io("read", &path, e))?;
        let damaged =
            |e: serde_json::Error| StorageError::damaged(&path, e.column() as u64, e.to_string());
        // The version is read first, because other versions may have different fields.
        let Version { format_version: found } = serde_json::from_slice(&bytes).map_err(damaged)?;
        if found != VERSION {
            let (dir, what) =
                (dir.display(), format!("has data of format {found}, this build reads {VERSION}"));
            return Err(StorageError::Invalid(if found < VERSION {
                format!(
                    "{dir} {what}: an earlier build made it, before the format was stable. Start \
                     with an empty directory and send the events again, or go on with that build"
                )
            } else {
                format!("{dir} {what}: a later build made it. Upgrade this node")
            }));
        }
        serde_json::from_slice(&bytes).map(Some).map_err(damaged)
    }

    /// Writes a temporary file and renames it, so that the file is complete or missing.
    ///
    /// # Errors
    /// An error of the disk.
    pub fn write(&self, disk: &dyn Disk, dir: &Path) -> Result<(), StorageError> {
        let (path, temporary) = (dir.join(NAME), dir.join(TEMPORARY));
        let json = serde_json::to_vec(self).map_err(|e| StorageError::Invalid(e.to_string()))?;
        if disk.exists(&temporary) {
            disk.remove(&temporary).map_err(|e| StorageError::io("remove", &temporary, e))?;
        }
        let mut file =
            disk.create(&temporary).map_err(|e| StorageError::io("create", &temporary, e))?;
        file.append(&json).map_err(|e| StorageError::io("write", &temporary, e))?;
        file.sync().map_err(|e| StorageError::io("sync", &temporary, e))?;
        disk.rename(&temporary, &path).map_err(|e| StorageError::io("rename", &temporary, e))?;
        disk.sync_dir(dir).map_err(|e| StorageError::io("sync", dir, e))
    }
}

#[cfg(test)]
mod tests {
    use tallymesh_storage::disk::{PowerCut, SimDisk, Unsynced};

    use super::*;

    #[test]
    fn power_cut_while_it_is_written_leaves_a_whole_file_or_none() {
        let dir = Path::new("/data");
        let file = ClusterFile::new(16);
        assert_ne!(file.cluster_id, ClusterFile::new(16).cluster_id);
        let mut whole = 0;
        for changes in 0..12 {
            for unsynced in [Unsynced::Drop, Unsynced::Tear, Unsynced::Zero] {
                let disk = SimDisk::new();
                disk.create_dir_all(dir).expect("directory");
                disk.fail_after(disk.counts().changes() + changes);
                let written = file.write(&disk, dir);
                disk.crash(PowerCut { unsynced, seed: changes });
                let read = ClusterFile::read(&disk, dir).expect("whole or none");
                assert!(read.is_none() || read.as_ref() == Some(&file));
                assert!(
                    written.is_err() || read.is_some(),
                    "cut after {changes}: reported as written, and gone"
                );
                whole += usize::from(read.is_some());
                file.write(&disk, dir).expect("again");
                assert_eq!(ClusterFile::read(&disk, dir).expect("reads"), Some(file.clone()));
            }
        }
        assert!((1..36).contains(&whole), "the cuts must fall on both sides");
    }
}
