//! Stores the files of open tables: in the shared store, or on this node's disk if there is no
//! shared store.
//!
//! History files are either in the store already or hard-linked, so that a shard may delete a file
//! while a client is still reading it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tallymesh_actors::ShardRouter;
use tallymesh_lake::iceberg::plain_path;
use tallymesh_protocol::hash::ShardId;
use tallymesh_storage::disk::load_pages;
use tallymesh_storage::disk::unless_missing;
use tallymesh_storage::windows::KeptFile;

use crate::config::data_dir::TABLES;
use crate::config::tables::TableName;
use crate::lake::History;

/// Suffix of files that are being written.
const PARTIAL: &str = ".part";
/// Maximum number of uploaded files to remember.
const PUT_MAX: usize = 100_000;

pub struct TableStorage {
    history: Arc<History>,
    data_dir: PathBuf,
    put: Mutex<BTreeSet<String>>,
}

/// Folder for tables on this node's disk.
pub fn folder(data_dir: &Path) -> PathBuf {
    data_dir.join(TABLES)
}

impl TableStorage {
    pub fn new(history: Arc<History>, data_dir: &Path) -> Self {
        // Clients open files by these paths, whatever their working directory.
        Self { history, data_dir: plain_path(data_dir), put: Mutex::default() }
    }

    /// Whether the tables are on this node's disk.
    pub fn is_here(&self) -> bool {
        self.history.store.is_none()
    }

    /// Settings that clients need to access the store.
    pub fn access(&self) -> &[(&'static str, String)] {
        self.history.store.as_ref().map(|store| store.access()).unwrap_or_default()
    }

    /// Location of a file, as clients see it.
    pub fn location(&self, name: &str) -> String {
        match &self.history.store {
            Some(store) => store.location(name),
            None => format!("file://{}", folder(&self.data_dir).join(name).display()),
        }
    }

    /// Checks the store. If it is not the right one, returns the reason, and forgets what was
    /// uploaded: the last files may have gone to the wrong one.
    pub async fn check(&self, router: &ShardRouter) -> Result<Option<String>, String> {
        if !self.history.sees_store(router).await? {
            self.put.lock().clear();
        }
        Ok(self.history.presence.failure())
    }

    /// Fails if the store was not the right one at the last check.
    fn may_change(&self) -> Result<(), String> {
        self.history.presence.failure().map_or(Ok(()), Err)
    }

    /// Makes files of history available to clients.
    pub async fn publish_files(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        kept: &[Arc<KeptFile>],
    ) -> Result<(), String> {
        let positions: Vec<usize> = if self.is_here() {
            // Looked up each time, because sweeps, the disk budget and people delete these files.
            let names: Vec<String> = kept.iter().map(|kept| kept.file.name.clone()).collect();
            let all = folder(&self.data_dir);
            on_disk(move || Ok(missing(&all, &names))).await?
        } else {
            (0..kept.len()).collect()
        };
        for position in positions {
            self.publish_file(router, shard, &kept[position]).await?;
        }
        Ok(())
    }

    async fn publish_file(
        &self,
        router: &ShardRouter,
        shard: ShardId,
        kept: &KeptFile,
    ) -> Result<(), String> {
        let name = &kept.file.name;
        if let Some(store) = &self.history.store {
            if !kept.is_stored() && !self.put.lock().contains(name) {
                self.may_change()?;
                let content = self.history.content_to_upload(router, kept).await?;
                store.put(&kept.file, content, None).await?;
                let mut put = self.put.lock();
                if put.len() >= PUT_MAX {
                    put.clear();
                }
                put.insert(name.clone());
            }
            return Ok(());
        }
        let target = folder(&self.data_dir).join(name);
        let content = self.history.whole_content(router, kept).await?;
        // If the local file is damaged, it is not linked; the content from another replica is
        // written instead.
        let saved = kept.saved_as().filter(|_| {
            kept.content().is_some_and(|here| load_pages(&here).is_ok() && here == content)
        });
        let source =
            saved.map(|saved| self.data_dir.join("shards").join(shard.to_string()).join(saved));
        on_disk(move || {
            target.parent().map_or(Ok(()), std::fs::create_dir_all)?;
            // A hard link takes no space. If it fails, the file is copied.
            match source.map(|source| std::fs::hard_link(source, &target)) {
                Some(Ok(())) => Ok(()),
                _ => write(&target, &content),
            }
        })
        .await
    }

    /// Writes a file. Concurrent writes are safe: either the name is derived from the content, or
    /// the last write wins.
    pub async fn write(&self, name: &str, bytes: Vec<u8>) -> Result<(), String> {
        if let Some(store) = &self.history.store {
            self.may_change()?;
            return store.write(name, bytes.into()).await;
        }
        let target = folder(&self.data_dir).join(name);
        on_disk(move || {
            target.parent().map_or(Ok(()), std::fs::create_dir_all)?;
            write(&target, &bytes)
        })
        .await
    }

    pub async fn read(&self, name: &str) -> Result<Option<Bytes>, String> {
        if let Some(store) = &self.history.store {
            return store.read(name).await;
        }
        let path = folder(&self.data_dir).join(name);
        on_disk(move || unless_missing(std::fs::read(path).map(Bytes::from))).await
    }

    /// Whether a file is there.
    pub async fn has(&self, name: &str) -> Result<bool, String> {
        if let Some(store) = &self.history.store {
            return store.has(name).await;
        }
        let path = folder(&self.data_dir).join(name);
        on_disk(move || path.try_exists()).await
    }

    /// Returns one of `names` that is not there. Those that are not `listed` are asked for,
    /// because a long listing is cut off.
    pub async fn first_missing(
        &self,
        names: &[&str],
        listed: &BTreeSet<String>,
    ) -> Result<Option<String>, String> {
        for &name in names {
            if !listed.contains(name) && !self.has(name).await? {
                return Ok(Some(name.to_owned()));
            }
        }
        Ok(None)
    }

    /// Lists all files in a folder, with the time they were written, UTC milliseconds (0 on a local
    /// disk).
    pub async fn find(&self, name: &str) -> Result<Vec<(String, i64)>, String> {
        if let Some(store) = &self.history.store {
            return store.find(name).await;
        }
        let (all, from) = (folder(&self.data_dir), folder(&self.data_dir).join(name));
        on_disk(move || {
            let (mut found, mut folders) = (Vec::new(), vec![from]);
            while let Some(folder) = folders.pop() {
                let Some(entries) = unless_missing(std::fs::read_dir(&folder))? else { continue };
                for entry in entries {
                    let path = entry?.path();
                    if path.is_dir() {
                        folders.push(path);
                    } else if let Ok(name) = path.strip_prefix(&all) {
                        found.push((name.to_string_lossy().into_owned(), 0));
                    }
                }
            }
            Ok(found)
        })
        .await
    }

    /// Deletes the tables that this node kept on its disk before it had a store. Nobody updates
    /// them, so they would give old numbers, and keep people who are forgotten later.
    pub async fn remove_abandoned(&self) -> Result<(), String> {
        let all = folder(&self.data_dir);
        if self.is_here() || !all.is_dir() {
            return Ok(());
        }
        on_disk(move || {
            for_each_entry(&all, |tenant| {
                if !tenant.file_type()?.is_dir() {
                    return Ok(());
                }
                for_each_entry(&tenant.path(), |table| {
                    let name =
                        format!("{}.{}", tenant.file_name().display(), table.file_name().display());
                    if name.parse::<TableName>().is_ok() {
                        std::fs::remove_dir_all(table.path())?;
                        tracing::info!(table = name, "deleted the local copy of an open table");
                    }
                    Ok(())
                })
            })
        })
        .await
    }

    /// Deletes a file. A missing file is not an error.
    pub async fn delete(&self, name: &str) -> Result<(), String> {
        if let Some(store) = &self.history.store {
            self.may_change()?;
            return store.delete(name).await;
        }
        let path = folder(&self.data_dir).join(name);
        on_disk(move || unless_missing(std::fs::remove_file(path)).map(drop)).await
    }
}

/// Visits all entries in `parent`, even if that fails for some. Returns the first error.
fn for_each_entry(
    parent: &Path,
    mut visit: impl FnMut(&std::fs::DirEntry) -> std::io::Result<()>,
) -> std::io::Result<()> {
    let mut outcome = Ok(());
    for entry in parent.read_dir()? {
        outcome = outcome.and(visit(&entry?));
    }
    outcome
}

/// Positions of the names that do not exist in a folder.
fn missing(folder: &Path, names: &[String]) -> Vec<usize> {
    (0..names.len()).filter(|position| !folder.join(&names[*position]).exists()).collect()
}

/// Writes a file atomically.
fn write(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let mut partial = path.as_os_str().to_owned();
    partial.push(PARTIAL);
    std::fs::write(&partial, bytes)?;
    std::fs::rename(partial, path)
}

async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T, String> {
    let done = tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())?;
    done.map_err(|error| format!("files of tables on this machine: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_that_fails_does_not_hide_the_others() {
        let (dir, mut visits) = (tempfile::tempdir().unwrap(), 0);
        for name in ["a", "b"] {
            std::fs::create_dir(dir.path().join(name)).unwrap();
        }
        let outcome = for_each_entry(dir.path(), |_| {
            visits += 1;
            Err(std::io::Error::other("denied"))
        });
        assert_eq!((outcome.is_err(), visits), (true, 2));
    }

    #[test]
    fn only_files_that_are_not_there_are_missing() {
        let dir = tempfile::tempdir().unwrap();
        write(&dir.path().join("b"), b"").unwrap();
        assert_eq!(missing(dir.path(), &["a", "b", "c"].map(str::to_owned)), [0, 2]);
    }
}
