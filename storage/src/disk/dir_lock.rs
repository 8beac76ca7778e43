//! The lock that allows only one process per data directory.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use super::{Disk, RealDisk};
use crate::StorageError;

const LOCK_NAME: &str = "LOCK";
/// Maximum length of a process id written in decimal, in bytes.
const HOLDER_BYTES_MAX: u64 = 32;
/// The permissions of other users. A new data directory has none, because it has personal data.
const OTHERS: u32 = 0o007;

/// An exclusive lock on a data directory. The kernel releases it when the process ends, even after
/// a crash.
#[derive(Debug)]
pub struct DirLock {
    /// Names the process. Older builds lock only this.
    _file: File,
    /// The directory is locked too, because people delete lock files that they take for stale.
    _dir: File,
}

impl DirLock {
    /// Whether a process has ever locked this directory.
    pub fn has_been_in(dir: &Path) -> bool {
        RealDisk.exists(&dir.join(LOCK_NAME))
    }

    /// Locks the directory, and creates it if it is missing.
    ///
    /// # Errors
    /// [`StorageError::Invalid`] with the directory and the process that holds the lock; otherwise
    /// I/O errors.
    pub fn acquire(dir: &Path) -> Result<Self, StorageError> {
        let path = dir.join(LOCK_NAME);
        if !dir.is_dir() {
            RealDisk.create_dir_all(dir).map_err(|e| StorageError::io("create", dir, e))?;
            // Some file systems have no permissions.
            let _ = dir.metadata().and_then(|made| {
                std::fs::set_permissions(dir, PermissionsExt::from_mode(made.mode() & !OTHERS))
            });
        }
        let open =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path);
        let mut file = open.map_err(|e| StorageError::io("open", &path, e))?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(StorageError::Invalid(held_by(&mut file, dir)));
            }
            Err(TryLockError::Error(e)) => return Err(StorageError::io("lock", &path, e)),
        }
        let itself = File::open(dir).map_err(|e| StorageError::io("open", dir, e))?;
        // Other errors mean that the file system cannot lock directories.
        if let Err(TryLockError::WouldBlock) = itself.try_lock() {
            return Err(StorageError::Invalid(held_by(&mut file, dir)));
        }
        let written = file
            .set_len(0)
            .and_then(|()| file.write_all(std::process::id().to_string().as_bytes()));
        written.map_err(|e| StorageError::io("write", &path, e))?;
        Ok(Self { _file: file, _dir: itself })
    }
}

fn held_by(file: &mut File, dir: &Path) -> String {
    let mut holder = String::new();
    let known =
        file.take(HOLDER_BYTES_MAX).read_to_string(&mut holder).is_ok() && !holder.is_empty();
    let holder = if known { format!("process {holder}") } else { "another process".to_owned() };
    format!(
        "{} is in use by {holder}: stop it first, or choose another data directory",
        dir.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_directory_is_closed_to_other_users_and_an_existing_one_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("new/data");
        let for_others = || {
            DirLock::acquire(&data).unwrap();
            data.metadata().unwrap().mode() & 0o7
        };
        assert_eq!(for_others(), 0);
        std::fs::set_permissions(&data, PermissionsExt::from_mode(0o755)).unwrap();
        assert_eq!(for_others(), 0o5);
    }

    #[test]
    fn a_second_process_is_refused_with_the_pid_of_the_first_until_it_ends() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let first = DirLock::acquire(&data).unwrap();
        let refusal = DirLock::acquire(&data).unwrap_err().to_string();
        assert!(refusal.contains(&format!("process {}", std::process::id())), "{refusal}");
        assert!(refusal.contains(&data.display().to_string()), "{refusal}");
        std::fs::remove_file(data.join(LOCK_NAME)).unwrap();
        assert!(DirLock::acquire(&data).unwrap_err().to_string().contains("is in use"));
        drop(first);
        DirLock::acquire(&data).unwrap();
    }
}
