//! Deletes what crashes leave in a store that is a directory. The client writes to `NAME#1` and
//! then renames it, and can neither list nor delete files with such names.

use std::fs::{self, DirEntry};
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use tokio::task::spawn_blocking;

use super::{Lake, LakeError};
use crate::listing::shard_of;

/// Until then, a node may still be writing the file.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3_600);
/// Maximum number of files that one search deletes.
const DELETED_MAX: usize = 4_096;
/// Levels of subfolders that are searched. Nodes make no deeper ones.
const DEPTH_MAX: usize = 2;

impl Lake {
    /// Deletes abandoned writes in `folders`, to which only nodes may write. Follows no links
    /// within the store, and does nothing in a bucket.
    ///
    /// # Errors
    /// A folder cannot be read, or a file cannot be deleted. The others are deleted anyway.
    pub async fn delete_staged(&self, folders: Vec<String>) -> Result<(), LakeError> {
        let Some(root) = self.in_place.clone() else { return Ok(()) };
        let lake = self.clone();
        let work = move || {
            let dir_of = |folder: &String| root.join(lake.path(folder).as_ref());
            let changed = |folder| dir_of(folder).metadata().and_then(|it| it.modified()).ok();
            #[expect(clippy::disallowed_methods, reason = "no `Clock` dates files")]
            let now = folders.iter().filter_map(changed).max()?.min(SystemTime::now());
            let mut search = Search { now, is_in_history: false, deleted: 0, failure: None };
            for folder in &folders {
                let dir = dir_of(folder);
                if !dir.ancestors().take_while(|up| *up != root.as_path()).any(Path::is_symlink) {
                    search.is_in_history = folder.ends_with("/data");
                    let searched = search.folder(&dir, 0);
                    search.note(&dir, searched);
                }
            }
            search.failure
        };
        let task = async { spawn_blocking(work).await.map_err(object_store::Error::from) };
        let failure = self.call(task).await?;
        failure.map_or(Ok(()), Err)
    }
}

struct Search {
    /// The latest change of a folder. The clock that dates files may be that of a file server, and
    /// by this node's, a running write could seem a day old.
    now: SystemTime,
    /// Whether only the names of history files count in the current folder.
    is_in_history: bool,
    deleted: usize,
    failure: Option<LakeError>,
}

impl Search {
    fn folder(&mut self, dir: &Path, depth: usize) -> io::Result<()> {
        for entry in fs::read_dir(dir)? {
            if self.deleted >= DELETED_MAX {
                break;
            }
            let entry = entry?;
            let visited = self.visit(&entry, depth);
            self.note(&entry.path(), visited);
        }
        Ok(())
    }

    fn visit(&mut self, entry: &DirEntry, depth: usize) -> io::Result<()> {
        let kind = entry.file_type()?;
        if kind.is_dir() && depth < DEPTH_MAX {
            return self.folder(&entry.path(), depth + 1);
        }
        if kind.is_file() && self.is_staged(&entry.file_name().to_string_lossy()) {
            let age = self.now.duration_since(entry.metadata()?.modified()?).unwrap_or_default();
            if age >= ABANDONED_AFTER {
                fs::remove_file(entry.path())?;
                self.deleted += 1;
            }
        }
        Ok(())
    }

    fn is_staged(&self, file_name: &str) -> bool {
        let Some((name, number)) = file_name.split_once('#') else { return false };
        let is_ours = if self.is_in_history { shard_of(name).is_some() } else { !name.is_empty() };
        is_ours && !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit())
    }

    fn note(&mut self, path: &Path, outcome: io::Result<()>) {
        if let Err(source) = outcome
            && source.kind() != io::ErrorKind::NotFound
        {
            self.failure = Some(LakeError::Directory { path: path.to_owned(), source });
        }
    }
}
