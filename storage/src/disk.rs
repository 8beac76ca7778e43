//! The file layer: everything that the log and the snapshots need from a disk, as a trait. The same
//! code runs on the file system of the machine ([`RealDisk`]) and on a simulated disk ([`SimDisk`])
//! that loses, tears or zeroes unsynced writes in a power cut.

pub mod dir_lock;
pub mod guards;
mod real;
pub(crate) mod rescue;
mod sim;
pub mod space;
#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use rkyv::util::AlignedVec;

pub use real::{RealDisk, load_pages};
pub use sim::{OpCounts, PowerCut, SimDisk, Unsynced};

/// Alignment of the bytes that [`Disk::read`] and [`Disk::read_at`] return. Encoded batches are
/// read in place and need it.
pub const READ_ALIGN: usize = 16;

/// Alignment in memory and file that the kernel demands for direct I/O, in bytes.
pub const DIRECT_ALIGN: usize = 4 << 10;

/// Size in bytes above which [`Disk::read`] memory-maps a file. Smaller files are copied, because
/// the copy costs less than the page faults would.
pub(crate) const MAPPED_BYTES_ABOVE: u64 = 1 << 20;
/// Size in bytes above which [`Disk::read_parts`] maps a file. No smaller one is ever mapped. It is
/// low because a copy would stay in memory for as long as the file exists, even if nobody reads it.
pub const PARTS_MAPPED_BYTES_ABOVE: u64 = 256 << 10;

/// A file system. Every implementation must pass the same conformance tests:
///
/// - A power cut may lose, tear or zero appended bytes that were not synced, but no synced ones.
/// - Creating, renaming or removing a file survives a power cut only after [`Disk::sync_dir`] of
///   its directory.
/// - After a failed sync nothing is known about the unsynced bytes, and a later successful sync
///   does not change that.
pub trait Disk: Send + Sync + 'static {
    /// Creates a directory and its missing parents, durably.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;
    /// Creates a file for appending. It is an error if the file exists.
    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;
    /// Creates a file from consecutive pieces. The file is not expected to be read soon, so it
    /// should not displace other files in the page cache. It is not synced yet.
    fn write_cold(
        &self,
        path: &Path,
        pieces: &mut dyn Iterator<Item = &[u8]>,
    ) -> io::Result<Box<dyn DiskFile>> {
        let mut file = self.create(path)?;
        for piece in pieces {
            file.append(piece)?;
        }
        Ok(file)
    }
    /// Opens an existing file for appending.
    fn append(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;
    /// Reads a whole file. Large files are mapped, which makes this cheap; they must not change
    /// while the bytes are in use. The result is at least 16-aligned.
    fn read(&self, path: &Path) -> io::Result<Bytes>;
    /// Like [`Disk::read`], but loads no page of a mapped file. Call [`load_pages`] before reading.
    fn map(&self, path: &Path) -> io::Result<Bytes> {
        self.read(path)
    }
    /// Reads parts (offset and length) of a file of `len` bytes. Like [`Disk::map`], but dropping
    /// a part may free the pages that were loaded for it.
    fn read_parts(&self, path: &Path, len: u64, parts: &[(u64, u64)]) -> io::Result<Vec<Bytes>> {
        let whole = self.read(path)?;
        Ok(parts_within(whole.len(), len, parts)?.map(|range| whole.slice(range)).collect())
    }
    /// Frees the pages that were loaded for the parts of files in a directory. The parts stay
    /// valid, and load their pages again when they are next read.
    fn release_parts(&self, _dir: &Path) {}
    /// Copies `len` bytes from `offset`. The result is 16-aligned.
    fn read_at(&self, path: &Path, offset: u64, len: usize) -> io::Result<Bytes>;
    /// Opens an existing file for positioned reads. They continue to work after the file is deleted
    /// or renamed.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn ReadAt>>;
    /// Shortens a file to `len` bytes and syncs it.
    fn truncate(&self, path: &Path, len: u64) -> io::Result<()>;
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Sorted names (not paths) of the files in a directory.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    fn len(&self, path: &Path) -> io::Result<u64>;
    /// When a file was last written, if that is known.
    fn modified(&self, _path: &Path) -> Option<SystemTime> {
        None
    }
    /// True also if that cannot be found out, so that no data is taken for missing.
    fn exists(&self, path: &Path) -> bool;
    /// The error is an [`crate::Obstacle`] only if the sync has not begun, and so may be repeated.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Free and total bytes of the file system that has `path`. Fails if it reports no size.
    fn space(&self, path: &Path) -> io::Result<Space>;
    /// Whether these are the files of the machine, which other programs can delete.
    fn is_real(&self) -> bool {
        false
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    pub free_bytes: u64,
    pub total_bytes: u64,
}

/// An open immutable file for positioned reads without a mapping, so that what was read does not
/// stay in the memory of this process.
pub trait ReadAt: Send + Sync {
    /// Fills the whole buffer with the bytes from `offset` on, or fails.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
}

impl ReadAt for Bytes {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let from = usize::try_from(offset).map_err(|_| io::ErrorKind::UnexpectedEof)?;
        let bytes = self
            .get(from..)
            .and_then(|rest| rest.get(..buffer.len()))
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(bytes);
        Ok(())
    }
}

/// An open file that can only be appended to.
pub trait DiskFile: Send {
    /// If this fails, some of the bytes may be in the file. The next call writes over them.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;
    /// Like [`Self::append`], for bytes that are not expected to be read soon. If they are many,
    /// they bypass the page cache, which halves the CPU that they and their sync take. They are
    /// not even copied if their address and their offset in the file agree modulo [`DIRECT_ALIGN`].
    fn append_cold(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.append(bytes)
    }
    /// Extends the file by zeroes that later appends overwrite. A sync is much cheaper while a file
    /// does not grow, because only data has to be written and no metadata.
    fn write_ahead(&mut self, zeroes: usize) -> io::Result<()>;
    /// Truncates the zeroes that were not overwritten. The change becomes durable with the next
    /// sync.
    fn cut_ahead(&mut self) -> io::Result<()>;
    /// Makes all appended bytes durable (`fdatasync`).
    fn sync(&mut self) -> io::Result<()>;
    /// Whether the file is known to have been deleted, or replaced by another. Writes and syncs
    /// then still succeed, but their bytes are gone when the process ends.
    fn is_deleted(&self) -> bool {
        false
    }
    /// Tells the system that the synced bytes will not be read soon, so that it can use their pages
    /// for the next ones. This is only advice, and changes nothing in the file.
    fn release_synced(&mut self) {}
}

/// Returns the byte ranges of a file's `parts`. `len` is the expected length of the file, and
/// `found` its actual length.
pub(crate) fn parts_within(
    found: usize,
    len: u64,
    parts: &[(u64, u64)],
) -> io::Result<impl Iterator<Item = Range<usize>>> {
    if found as u64 != len {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("{found} bytes long, not {len}"),
        ));
    }
    if parts.iter().any(|(offset, part)| offset.checked_add(*part).is_none_or(|end| end > len)) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "a part reaches beyond the file"));
    }
    Ok(parts.iter().map(|(offset, part)| *offset as usize..(offset + part) as usize))
}

/// Replaces or creates a small file atomically: after a power cut it has either the old content or
/// the new one.
///
/// # Errors
/// I/O errors. The file then still has the old content, or already all of the new one.
pub fn replace_file(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = temporary_name(path);
    unless_missing(disk.remove(&temporary))?;
    let mut file = disk.create(&temporary)?;
    file.append(bytes)?;
    file.sync()?;
    drop(file);
    disk.rename(&temporary, path)?;
    disk.sync_dir(path.parent().unwrap_or(Path::new(".")))
}

/// `None` if the file was not there. Asking [`Disk::exists`] first cannot always tell.
///
/// # Errors
/// Any other error of the operation.
pub fn unless_missing<T>(outcome: io::Result<T>) -> io::Result<Option<T>> {
    match outcome {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        outcome => outcome.map(Some),
    }
}

/// The temporary name that [`replace_file`] writes to before the rename.
pub(crate) fn temporary_name(path: &Path) -> PathBuf {
    let mut name = OsString::from(path);
    name.push(".tmp");
    PathBuf::from(name)
}

pub(crate) fn aligned_copy(bytes: &[u8]) -> Bytes {
    let mut copy = AlignedVec::<READ_ALIGN>::with_capacity(bytes.len());
    copy.extend_from_slice(bytes);
    Bytes::from_owner(copy)
}
