//! Implements `Disk` on the file system of the machine.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::SystemTime;

use bytes::Bytes;
use memmap2::{Mmap, UncheckedAdvice};
use parking_lot::Mutex;
use rkyv::util::AlignedVec;

use super::{
    DIRECT_ALIGN, Disk, DiskFile, MAPPED_BYTES_ABOVE, PARTS_MAPPED_BYTES_ABOVE, READ_ALIGN, ReadAt,
    Space, parts_within,
};

#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

/// A buffer of zeroes, written with one system call.
static ZEROES: [u8; 64 << 10] = [0; 64 << 10];

/// Size of a buffer for writes that bypass the page cache (direct I/O), in bytes.
const DIRECT_BYTES: usize = 1 << 20;
/// Minimum size of a direct write, in bytes. It waits for the disk, and for fewer bytes that costs
/// as much as their pages in the cache.
const DIRECT_BYTES_MIN: usize = 256 << 10;
/// Maximum number of buffers for direct I/O that are kept for reuse.
const DIRECT_BUFFERS_MAX: usize = 2;
/// Synced bytes leave the page cache in steps of this many, so small appends rarely pay for it.
const RELEASE_STEP_BYTES: u64 = 1 << 20;

/// Empty buffers for direct I/O. Getting fresh pages costs more than writing to them.
static DIRECT_BUFFERS: Mutex<Vec<AlignedVec<DIRECT_ALIGN>>> = Mutex::new(Vec::new());

/// The mappings that [`Disk::read_parts`] has made, by directory.
static MAPS: Mutex<BTreeMap<PathBuf, Vec<Weak<Mmap>>>> = Mutex::new(BTreeMap::new());

/// A second handle of a file, for direct I/O.
enum Direct {
    Unopened,
    Open(File),
    Impossible,
}

struct RealFile {
    file: File,
    direct: Direct,
    /// Offset at which the next bytes are appended.
    end: u64,
    /// Current length of the file, including zeroes written ahead.
    len: u64,
    /// Offset up to which this handle has synced the file.
    synced: u64,
    /// Offset up to which the file has left the page cache.
    released: u64,
    /// Whether the file system counts the names of a file. Some always say that it has none.
    counts_links: bool,
}

impl RealFile {
    fn new(file: File, len: u64) -> Self {
        let counts_links = links(&file) > Some(0);
        Self { file, direct: Direct::Unopened, end: len, len, synced: 0, released: 0, counts_links }
    }

    fn create(path: &Path) -> io::Result<Self> {
        Ok(Self::new(OpenOptions::new().write(true).create_new(true).open(path)?, 0))
    }

    /// Appends pieces, bypassing the page cache where possible. `end` must be aligned for that.
    fn append_direct(&mut self, pieces: &mut dyn Iterator<Item = &[u8]>) -> io::Result<()> {
        let spare = DIRECT_BUFFERS.lock().pop();
        let mut buffer = spare.unwrap_or_else(|| AlignedVec::with_capacity(DIRECT_BYTES));
        for mut piece in pieces {
            while let Some((now, later)) = piece.split_at_checked(DIRECT_BYTES - buffer.len()) {
                buffer.extend_from_slice(now);
                self.append_aligned(&buffer)?;
                buffer.clear();
                piece = later;
            }
            buffer.extend_from_slice(piece);
        }
        self.append_aligned(&buffer)?;
        buffer.clear();
        let mut spare = DIRECT_BUFFERS.lock();
        if spare.len() < DIRECT_BUFFERS_MAX {
            spare.push(buffer);
        }
        Ok(())
    }

    /// Appends bytes that begin at a multiple of [`DIRECT_ALIGN`], in memory and in the file.
    fn append_aligned(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        let (pages, rest) = bytes.split_at(bytes.len() / DIRECT_ALIGN * DIRECT_ALIGN);
        if pages.len() >= DIRECT_BYTES_MIN && self.write_direct(pages) {
            self.end += pages.len() as u64;
            bytes = rest;
        }
        self.append(bytes)
    }

    /// Whether the pages were written at `end`. If not, the caller writes all of them again in the
    /// usual way, which reports a full or broken disk.
    fn write_direct(&mut self, pages: &[u8]) -> bool {
        if matches!(self.direct, Direct::Unopened) {
            self.direct = open_direct(&self.file).map_or(Direct::Impossible, Direct::Open);
        }
        let Direct::Open(direct) = &self.direct else { return false };
        // A file system that does not support direct I/O only reports that on the first write.
        let is_written = direct.write_all_at(pages, self.end).is_ok();
        if !is_written {
            self.direct = Direct::Impossible;
        }
        is_written
    }

    fn write_at(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)?;
        self.end = offset + bytes.len() as u64;
        self.len = self.len.max(self.end);
        Ok(())
    }
}

/// Opens the same file for direct I/O, even if it has been renamed. `None` if the system does not
/// support it.
#[cfg(target_os = "linux")]
fn open_direct(file: &File) -> Option<File> {
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::OpenOptionsExt;
    OpenOptions::new()
        .write(true)
        .custom_flags(rustix::fs::OFlags::DIRECT.bits() as i32)
        .open(format!("/proc/self/fd/{}", file.as_raw_fd()))
        .ok()
}

#[cfg(not(target_os = "linux"))]
fn open_direct(_: &File) -> Option<File> {
    None
}

/// Removes the first `len` bytes of a file from the page cache, as far as they are on the disk.
#[cfg(target_os = "linux")]
fn uncache(file: &File, len: u64) {
    // It is only advice, so a failure is ignored.
    let _ =
        rustix::fs::fadvise(file, 0, std::num::NonZeroU64::new(len), rustix::fs::Advice::DontNeed);
}

#[cfg(not(target_os = "linux"))]
fn uncache(_: &File, _: u64) {}

/// The number of names that a file has. Asking for its times as well would make the kernel update
/// them with every write that follows.
#[cfg(target_os = "linux")]
fn links(file: &File) -> Option<u64> {
    use rustix::fs::{AtFlags, StatxFlags, statx};
    let stat = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::NLINK);
    stat.ok().map(|stat| stat.stx_nlink.into())
}

#[cfg(not(target_os = "linux"))]
fn links(file: &File) -> Option<u64> {
    file.metadata().ok().as_ref().map(std::os::unix::fs::MetadataExt::nlink)
}

impl Disk for RealDisk {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        if dir.is_dir() {
            return Ok(());
        }
        let parent = match dir.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        };
        self.create_dir_all(parent)?;
        match fs::create_dir(dir) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists || !dir.is_dir() => {
                Err(error)
            }
            _ => self.sync_dir(parent),
        }
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(RealFile::create(path)?))
    }

    fn write_cold(
        &self,
        path: &Path,
        pieces: &mut dyn Iterator<Item = &[u8]>,
    ) -> io::Result<Box<dyn DiskFile>> {
        let mut file = RealFile::create(path)?;
        file.append_direct(pieces)?;
        Ok(Box::new(file))
    }

    fn append(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let file = OpenOptions::new().write(true).open(path)?;
        let len = file.metadata()?.len();
        Ok(Box::new(RealFile::new(file, len)))
    }

    fn read(&self, path: &Path) -> io::Result<Bytes> {
        let bytes = self.map(path)?;
        load_pages(&bytes).map(|()| bytes)
    }

    fn map(&self, path: &Path) -> io::Result<Bytes> {
        let file = File::open(path)?;
        let len = file.metadata()?.len();
        if len > MAPPED_BYTES_ABOVE { map(&file) } else { copy(&file, 0, len as usize) }
    }

    fn read_parts(&self, path: &Path, len: u64, parts: &[(u64, u64)]) -> io::Result<Vec<Bytes>> {
        let file = File::open(path)?;
        let found =
            usize::try_from(file.metadata()?.len()).map_err(|_| io::ErrorKind::FileTooLarge)?;
        let ranges = parts_within(found, len, parts)?;
        if len <= PARTS_MAPPED_BYTES_ABOVE {
            let whole = copy(&file, 0, found)?;
            return Ok(ranges.map(|range| whole.slice(range)).collect());
        }
        let map = Arc::new(mapped(&file)?);
        register(path.parent().unwrap_or(path), &map);
        Ok(ranges.map(|range| Bytes::from_owner(Part { map: map.clone(), range })).collect())
    }

    fn release_parts(&self, dir: &Path) {
        let maps = MAPS.lock().get(dir).cloned().unwrap_or_default();
        maps.iter().filter_map(Weak::upgrade).for_each(|map| release(&map, 0..map.len()));
    }

    fn read_at(&self, path: &Path, offset: u64, len: usize) -> io::Result<Bytes> {
        copy(&File::open(path)?, offset, len)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn ReadAt>> {
        Ok(Arc::new(File::open(path)?))
    }

    fn truncate(&self, path: &Path, len: u64) -> io::Result<()> {
        let file = OpenOptions::new().write(true).open(path)?;
        if len > file.metadata()?.len() {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "a file is only ever cut shorter",
            ));
        }
        file.set_len(len)?;
        file.sync_all()
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                // Skip names that are not UTF-8, because this program never creates such files.
                names.extend(entry.file_name().into_string());
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn len(&self, path: &Path) -> io::Result<u64> {
        Ok(fs::metadata(path)?.len())
    }

    fn modified(&self, path: &Path) -> Option<SystemTime> {
        fs::metadata(path).ok()?.modified().ok()
    }

    fn exists(&self, path: &Path) -> bool {
        path.try_exists().unwrap_or(true)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all().map_err(io::Error::other)
    }

    fn space(&self, path: &Path) -> io::Result<Space> {
        let stat = rustix::fs::statvfs(path)?;
        // Some FUSE mounts do this, as does a tmpfs without a limit. They must not pass for full.
        if stat.f_blocks == 0 {
            return Err(io::Error::other("the file system does not report its size"));
        }
        Ok(Space {
            free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
            total_bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
        })
    }

    fn is_real(&self) -> bool {
        true
    }
}

impl ReadAt for File {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        FileExt::read_exact_at(self, buffer, offset)
    }
}

impl DiskFile for RealFile {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write_at(bytes, self.end)
    }

    fn append_cold(&mut self, bytes: &[u8]) -> io::Result<()> {
        // Only pages beyond the file's length are written directly. Others may be in the cache,
        // or get there through a reader while the write is under way.
        let begin = self.end;
        let cached = self.len.next_multiple_of(DIRECT_ALIGN as u64) - begin;
        match bytes.split_at_checked(cached as usize) {
            Some((head, rest)) if rest.len() >= DIRECT_BYTES_MIN => self
                .append(head)
                .and_then(|()| match rest.as_ptr().addr() % DIRECT_ALIGN {
                    0 => self.append_aligned(rest),
                    _ => self.append_direct(&mut std::iter::once(rest)),
                })
                .inspect_err(|_| self.end = begin),
            _ => self.append(bytes),
        }
    }

    fn write_ahead(&mut self, zeroes: usize) -> io::Result<()> {
        let to = self.end + zeroes as u64;
        while self.len < to {
            let piece = (to - self.len).min(ZEROES.len() as u64);
            self.file.write_all_at(&ZEROES[..piece as usize], self.len)?;
            self.len += piece;
        }
        Ok(())
    }

    fn cut_ahead(&mut self) -> io::Result<()> {
        // `len` does not include what a failed write may have added.
        self.file.set_len(self.end)?;
        self.len = self.end;
        // Some file systems do not persist a reduced length with `fdatasync`.
        self.file.sync_all()
    }

    fn sync(&mut self) -> io::Result<()> {
        self.file.sync_data()?;
        self.synced = self.end;
        Ok(())
    }

    fn is_deleted(&self) -> bool {
        self.counts_links && links(&self.file) == Some(0)
    }

    fn release_synced(&mut self) {
        let end = self.synced / RELEASE_STEP_BYTES * RELEASE_STEP_BYTES;
        if end > self.released {
            // Begins at 0 each time, because pages come in groups that the last end may have cut.
            uncache(&self.file, end);
            self.released = end;
        }
    }
}

pub(super) fn copy(file: &File, offset: u64, len: usize) -> io::Result<Bytes> {
    let mut bytes = AlignedVec::<READ_ALIGN>::with_capacity(len);
    bytes.resize(len, 0);
    FileExt::read_exact_at(file, &mut bytes, offset)?;
    Ok(Bytes::from_owner(bytes))
}

fn map(file: &File) -> io::Result<Bytes> {
    Ok(Bytes::from_owner(mapped(file)?))
}

#[expect(unsafe_code, reason = "memory maps are how large immutable files are read without a copy")]
fn mapped(file: &File) -> io::Result<Mmap> {
    // SAFETY: the contract of `Disk::read` is that a file is immutable as long as its bytes live:
    // files are written once by this process, which holds the lock of the directory, and removed or
    // replaced by name only, which leaves the mapped inode as it is.
    unsafe { Mmap::map(file) }
}

/// Loads the pages of bytes that may be mapped. Reading a page that cannot be loaded would kill the
/// process (`SIGBUS`). Before Linux 5.14, and on other systems, this does nothing.
///
/// # Errors
/// `EIO`: the disk cannot read a page, or the file has been truncated.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "there is no safe way to load the pages of a slice")]
pub fn load_pages(bytes: &[u8]) -> io::Result<()> {
    use rustix::io::Errno;
    use rustix::mm::{Advice, madvise};
    if bytes.is_empty() {
        return Ok(());
    }
    let before = bytes.as_ptr().addr() % rustix::param::page_size();
    let start = bytes.as_ptr().wrapping_sub(before).cast_mut().cast();
    // SAFETY: this advice changes no content and no mapping, and the pages are those of `bytes`.
    match unsafe { madvise(start, before + bytes.len(), Advice::LinuxPopulateRead) } {
        Err(Errno::FAULT | Errno::HWPOISON) => Err(Errno::IO.into()),
        // Other errors say nothing about the file.
        _ => Ok(()),
    }
}

/// See the version for Linux.
///
/// # Errors
/// None.
#[cfg(not(target_os = "linux"))]
pub fn load_pages(_: &[u8]) -> io::Result<()> {
    Ok(())
}

/// Reading one byte of a mapped file may load all pages of an aligned range of this many bytes.
const LOADED_TOGETHER_BYTES: usize = 2 << 20;

/// A part of a memory-mapped file. Dropping it frees the pages that reading it may have loaded.
/// Other parts keep the mapping, and load theirs again when they are read.
struct Part {
    map: Arc<Mmap>,
    range: Range<usize>,
}

impl AsRef<[u8]> for Part {
    fn as_ref(&self) -> &[u8] {
        &self.map[self.range.clone()]
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        let start = self.range.start / LOADED_TOGETHER_BYTES * LOADED_TOGETHER_BYTES;
        let end = self.range.end.next_multiple_of(LOADED_TOGETHER_BYTES).min(self.map.len());
        release(&self.map, start..end);
    }
}

/// Records a mapping for [`Disk::release_parts`].
fn register(dir: &Path, map: &Arc<Mmap>) {
    let mut all = MAPS.lock();
    let maps = all.entry(dir.to_owned()).or_default();
    if maps.len() == maps.capacity() {
        maps.retain(|map| map.strong_count() > 0);
    }
    maps.push(Arc::downgrade(map));
}

/// Takes the pages of a range out of the memory of this process. They stay in the page cache.
#[expect(unsafe_code, reason = "there is no safe way to give back pages of a map")]
fn release(map: &Mmap, range: Range<usize>) {
    if !range.is_empty() {
        // SAFETY: the mapping is of an immutable file, is shared and is never written. If a
        // released page is accessed again, it is reread from the file with the same bytes. The
        // call is only advice, so a failure is ignored.
        let _ = unsafe {
            map.unchecked_advise_range(UncheckedAdvice::DontNeed, range.start, range.len())
        };
    }
}
