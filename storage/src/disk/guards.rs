//! Lets a node write files again that another program has deleted from its data directory.
//!
//! The content of a deleted file stays on the disk for as long as it is open. So the node keeps the
//! files of its log and its shards open, with descriptors that are called guards. Their owners notice
//! what is missing and copy it back. `ops/adr/2027-01-04-deleted-files.md` has the reasons.

#[cfg(test)]
mod tests;
mod top_files;

use std::collections::BTreeMap;
use std::fs::{File, Metadata, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use tallymesh_protocol::time::{DAY_MS, rfc3339};

use super::dir_lock::DirLock;
use super::{Disk, DiskFile, replace_file, unless_missing};
use crate::clock::Clock;

pub use top_files::TopFiles;

/// Maximum number of guards. The kernel needs about 1.5 KiB for each.
const GUARDS_MAX: u64 = 32_768;
/// Size of the pieces in which a file is copied, in bytes.
const PIECE_BYTES: usize = 1 << 20;
/// How long operators are told that files were written again, in milliseconds.
const WARNING_MS: i64 = DAY_MS;

/// How many of the files that a process may open are used as guards, at most.
pub fn guards_max(open_files_max: u64) -> u64 {
    (open_files_max / 8).min(GUARDS_MAX)
}

/// What the loss of a file would cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Worth {
    /// A shard or the log would not open without it. A quarter of the guards is kept for these.
    Vital,
    /// Only what is in it would be lost.
    Content,
}

impl Worth {
    /// Free space that a copy must leave for the log and for snapshots, in bytes. A deleted file that
    /// is mapped keeps its space, too.
    fn spared_bytes(self) -> u64 {
        match self {
            Self::Vital => 8 << 20,
            Self::Content => 128 << 20,
        }
    }
}

/// The guards of one data directory, and what became of its deleted files.
pub struct Guards {
    disk: Arc<dyn Disk>,
    clock: Arc<dyn Clock>,
    root: PathBuf,
    /// The data directory, to tell it from another one at its path. `None` once it is closed.
    open_root: Mutex<Option<File>>,
    /// The file system that it is on.
    root_device: u64,
    count: AtomicU64,
    count_max: u64,
    put_back: Mutex<Option<PutBack>>,
    /// By directory.
    missing: Mutex<BTreeMap<PathBuf, Missing>>,
}

/// The files that were written again since the last quiet day.
struct PutBack {
    files: u64,
    last: PathBuf,
    last_ms: i64,
}

/// Files that could not be written again.
struct Missing {
    files: usize,
    first: PathBuf,
    why: String,
}

fn is_same_file(one: &Metadata, other: &Metadata) -> bool {
    (one.dev(), one.ino()) == (other.dev(), other.ino())
}

/// Checks that a directory, or the nearest one above it that exists, is on a file system. What is
/// written below a volume that is away would be hidden when that comes back.
fn check_device(dir: &Path, device: u64) -> io::Result<()> {
    let found = std::path::absolute(dir)?.ancestors().find_map(|dir| dir.metadata().ok());
    match found.is_some_and(|found| found.dev() == device) {
        true => Ok(()),
        false => Err(io::Error::other("its volume is no longer mounted")),
    }
}

impl Guards {
    /// `None` if the disk is a simulated one, or the data directory cannot be opened.
    pub fn new(disk: Arc<dyn Disk>, clock: Arc<dyn Clock>, root: &Path) -> Option<Arc<Self>> {
        let count_max = guards_max(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX));
        Self::at_most(count_max, disk, clock, root)
    }

    pub(crate) fn at_most(
        count_max: u64,
        disk: Arc<dyn Disk>,
        clock: Arc<dyn Clock>,
        root: &Path,
    ) -> Option<Arc<Self>> {
        let open_root = disk.is_real().then(|| File::open(root).ok())??;
        Some(Arc::new(Self {
            disk,
            clock,
            root: root.to_owned(),
            root_device: open_root.metadata().ok()?.dev(),
            open_root: Mutex::new(Some(open_root)),
            count: AtomicU64::new(0),
            count_max,
            put_back: Mutex::default(),
            missing: Mutex::default(),
        }))
    }

    /// Begins to guard the data directory itself, or one below it. `None` if it does not exist.
    pub(crate) fn of_dir(self: &Arc<Self>, dir: &Path) -> Option<GuardedDir> {
        let device = dir.metadata().ok()?.dev();
        Some(GuardedDir { guards: self.clone(), dir: dir.to_owned(), device })
    }

    /// Writes nothing from now on, because another process may get the data directory.
    pub fn close(&self) {
        *self.open_root.lock() = None;
    }

    /// What operators should know about deleted files.
    pub fn warnings(&self) -> Vec<String> {
        let missing = self.missing.lock();
        let files: usize = missing.values().map(|of| of.files).sum();
        let missing = missing.values().next().map(|Missing { first, why, .. }| {
            let others =
                if files > 1 { format!(" ({files} files are missing)") } else { String::new() };
            format!(
                "{} is missing and cannot be written again: {why}{others}. Read \
                 ops/damaged-files.md before you stop the node",
                first.display()
            )
        });
        let put_back = self.put_back.lock();
        let recent = put_back.as_ref().filter(|of| self.is_recent(of));
        let put_back = recent.map(|PutBack { files, last, last_ms }| {
            let others =
                if *files > 1 { format!(" ({files} files in all)") } else { String::new() };
            format!(
                "another program has deleted {}, which was written again at {}{others}. Find it \
                 and stop it, because what it deletes while the node is down is lost",
                last.display(),
                rfc3339(*last_ms)
            )
        });
        missing.into_iter().chain(put_back).collect()
    }

    fn is_recent(&self, put_back: &PutBack) -> bool {
        self.clock.wall_ms().abs_diff(put_back.last_ms) < WARNING_MS.unsigned_abs()
    }

    /// Checks that the data directory is still this node's. One that was deleted is made again.
    fn check_root(&self) -> io::Result<()> {
        let refused = |why: &str| Err(io::Error::other(format!("the data directory {why}")));
        let mut open_root = self.open_root.lock();
        let Some(own) = open_root.as_ref().map(File::metadata).transpose()? else {
            return refused("is closed");
        };
        if unless_missing(self.root.metadata())?.is_some_and(|found| is_same_file(&found, &own)) {
            return Ok(());
        }
        if own.nlink() > 0 {
            return refused("has been moved or unmounted");
        }
        check_device(&self.root, self.root_device)?;
        // Other parts of this node may have made it again already, for files of their own.
        if !self.disk.exists(&self.root) {
            std::fs::create_dir(&self.root)?;
        }
        // A node that was started meanwhile keeps it.
        let made = File::open(&self.root)?;
        if DirLock::has_been_in(&self.root)
            || self.disk.exists(&self.root.join("log"))
            || matches!(made.try_lock(), Err(TryLockError::WouldBlock))
        {
            return refused("has been replaced by another one");
        }
        // Some file systems have no permissions.
        let _ = made.set_permissions(own.permissions());
        *open_root = Some(made);
        self.disk.sync_dir(&self.root.join(".."))
    }
}

/// A descriptor that keeps the content of a file on the disk, whatever happens to its name.
pub struct Guard {
    file: File,
    guards: Arc<Guards>,
}

impl Guard {
    /// Length of the file in bytes.
    pub(crate) fn bytes(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    /// Like [`Disk::read_at`].
    pub(crate) fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        super::real::copy(&self.file, offset, len)
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.guards.count.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The copy of a deleted file.
pub(crate) struct Copied {
    pub file: Box<dyn DiskFile>,
    /// It has one from the start, because the other program may not be done yet.
    pub guard: Guard,
    pub crc32: u32,
}

/// Why a file without a guard stays missing.
pub(crate) fn not_open() -> io::Error {
    io::Error::other("the node has no intact copy open")
}

/// A directory whose files are written again when they are deleted.
pub(crate) struct GuardedDir {
    guards: Arc<Guards>,
    dir: PathBuf,
    device: u64,
}

impl GuardedDir {
    /// Whether another guard could be had now.
    pub(crate) fn has_guard_for(&self, worth: Worth) -> bool {
        let Guards { count, count_max, .. } = &*self.guards;
        let spared = if worth == Worth::Vital { 0 } else { count_max / 4 };
        count.load(Ordering::Relaxed) + spared < *count_max
    }

    /// Opens a guard. `None` if there are too many, or the file cannot be opened.
    pub(crate) fn guard(&self, path: &Path, worth: Worth) -> Option<Guard> {
        self.has_guard_for(worth).then(|| self.open_guard(path).ok())?
    }

    /// Opens a guard, however many there are.
    pub(crate) fn open_guard(&self, path: &Path) -> io::Result<Guard> {
        let file = File::open(path)?;
        self.guards.count.fetch_add(1, Ordering::Relaxed);
        Ok(Guard { file, guards: self.guards.clone() })
    }

    /// Makes the directory again if it is missing, and checks that it has room for a file.
    pub(crate) fn prepare(&self, bytes: u64, worth: Worth) -> io::Result<()> {
        let disk = &self.guards.disk;
        self.guards.check_root()?;
        check_device(&self.dir, self.device)?;
        disk.create_dir_all(&self.dir)?;
        let needed = bytes.saturating_add(worth.spared_bytes());
        if disk.space(&self.dir).is_ok_and(|space| space.free_bytes < needed) {
            let why = format!("the disk needs {} MiB of room", needed.div_ceil(1 << 20));
            return Err(io::Error::new(io::ErrorKind::StorageFull, why));
        }
        Ok(())
    }

    /// Copies the first `bytes` of a guarded file to a temporary one, and syncs that. Nothing is
    /// left of it after an error.
    pub(crate) fn copy(
        &self,
        from: &Guard,
        bytes: u64,
        worth: Worth,
        temporary: &Path,
    ) -> io::Result<Copied> {
        let disk = &self.guards.disk;
        self.prepare(bytes, worth)?;
        unless_missing(disk.remove(temporary))?;
        let copy = || {
            let (mut file, mut crc32) = (disk.create(temporary)?, crc32fast::Hasher::new());
            let (guard, mut buffer) = (self.open_guard(temporary)?, vec![0; PIECE_BYTES]);
            for offset in (0..bytes).step_by(PIECE_BYTES) {
                let piece = &mut buffer[..(bytes - offset).min(PIECE_BYTES as u64) as usize];
                from.file.read_exact_at(piece, offset)?;
                crc32.update(piece);
                file.append(piece)?;
            }
            file.sync()?;
            Ok(Copied { file, guard, crc32: crc32.finalize() })
        };
        copy().inspect_err(|_| drop(disk.remove(temporary)))
    }

    /// Writes a small file again if it is missing. Nobody else may be writing it.
    pub(crate) fn put_back_small(&self, name: &str, content: &[u8]) -> io::Result<()> {
        let (disk, path) = (&*self.guards.disk, self.dir.join(name));
        if !disk.exists(&path) {
            self.prepare(content.len() as u64, Worth::Vital)?;
            replace_file(disk, &path, content)?;
            self.note_put_back(path);
        }
        Ok(())
    }

    /// Tells operators that a file was written again.
    pub(crate) fn note_put_back(&self, last: PathBuf) {
        tracing::warn!(file = %last.display(), "another program has deleted a file: wrote it again");
        let mut put_back = self.guards.put_back.lock();
        let before = put_back.take().filter(|of| self.guards.is_recent(of));
        let files = before.map_or(0, |before| before.files) + 1;
        *put_back = Some(PutBack { files, last, last_ms: self.guards.clock.wall_ms() });
    }

    /// Tells operators which files of the directory are missing now, and why that is still so.
    pub(crate) fn note_missing(&self, failures: &[(PathBuf, io::Error)]) {
        let mut missing = self.guards.missing.lock();
        let Some((first, why)) = failures.first() else {
            missing.remove(&self.dir);
            return;
        };
        let (files, why) = (failures.len(), why.to_string());
        if !missing.contains_key(&self.dir) {
            tracing::error!(first = %first.display(), files, why, "files are missing");
        }
        missing.insert(self.dir.clone(), Missing { files, first: first.clone(), why });
    }
}
