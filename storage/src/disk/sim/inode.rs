//! One file of the simulated disk, with the bytes that are only cached and those that are durable.
//! Also the changes of file names that are not durable yet.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use super::Unsynced;
use super::fault::SplitMix;

const SECTOR_BYTES: usize = 512;

#[derive(Clone, Default)]
pub(super) struct Inode {
    cached: Vec<u8>,
    durable: Vec<u8>,
    /// Offset of the next append. Zeroes written ahead may follow.
    end: usize,
    /// A later sync never writes the bytes before this offset, because a sync that covered them was
    /// already attempted.
    clean: usize,
    /// Offset at which the last append began, if it failed.
    failed_from: Option<usize>,
    /// The bytes that are on bad sectors.
    pub unreadable: Vec<Range<usize>>,
}

impl Inode {
    pub fn durable(bytes: &[u8]) -> Self {
        Self {
            cached: bytes.to_vec(),
            durable: bytes.to_vec(),
            end: bytes.len(),
            clean: bytes.len(),
            ..Self::default()
        }
    }

    /// Returns some bytes as a read finds them.
    pub fn read(&self, offset: u64, len: usize) -> io::Result<&[u8]> {
        let start = offset as usize;
        let end = start.checked_add(len).ok_or(io::ErrorKind::InvalidInput)?;
        if self.unreadable.iter().any(|bad| bad.start < end && start < bad.end) {
            return Err(rustix::io::Errno::IO.into());
        }
        Ok(self.cached.get(start..end).ok_or(io::ErrorKind::UnexpectedEof)?)
    }

    pub fn cached(&self) -> &[u8] {
        &self.cached
    }

    /// Moves the append offset to the end of the file, as opening a file for appending does.
    pub fn open_at_end(&mut self) {
        (self.end, self.failed_from) = (self.cached.len(), None);
    }

    /// Records that the last `written` bytes are only the beginning of an append that failed.
    pub fn fail_append(&mut self, written: usize) {
        self.failed_from = Some(self.end - written);
    }

    /// Moves the append offset back to where a failed append began, so that it is overwritten.
    pub fn rewind_failed(&mut self) {
        if let Some(from) = self.failed_from.take() {
            self.end = self.end.min(from);
            self.clean = self.clean.min(from);
        }
    }

    pub fn append(&mut self, bytes: &[u8]) {
        let over = bytes.len().min(self.cached.len() - self.end);
        self.cached[self.end..self.end + over].copy_from_slice(&bytes[..over]);
        self.cached.extend_from_slice(&bytes[over..]);
        self.end += bytes.len();
    }

    /// Number of zeroes after the appended bytes.
    pub fn ahead(&self) -> usize {
        self.cached.len() - self.end
    }

    pub fn write_ahead(&mut self, zeroes: usize) {
        self.cached.resize(self.cached.len().max(self.end + zeroes), 0);
    }

    pub fn cut_ahead(&mut self) {
        self.cut(self.end);
    }

    pub fn cut(&mut self, len: usize) {
        self.cached.truncate(len);
        self.end = self.end.min(len);
        self.clean = self.clean.min(len);
    }

    /// Bytes that are already durable stay as they are on the medium, even if an earlier sync
    /// failed and the cache differs.
    pub fn sync(&mut self) {
        self.durable.truncate(self.clean);
        self.durable.extend_from_slice(&self.cached[self.durable.len()..]);
        self.clean = self.end;
    }

    pub fn lose_unsynced(&mut self) {
        self.durable.resize(self.cached.len(), 0);
        self.clean = self.end;
    }

    pub fn flip(&mut self, offset: usize, bit: u8) -> Option<()> {
        let mask = 1 << (bit & 7);
        *self.cached.get_mut(offset)? ^= mask;
        if let Some(byte) = self.durable.get_mut(offset) {
            *byte ^= mask;
        }
        Some(())
    }

    pub fn crash(&mut self, unsynced: Unsynced, random: &mut SplitMix) {
        let synced = self.clean;
        if self.cached.len() < self.durable.len() {
            // A truncation that was not synced may have happened or not.
            if random.coin() {
                self.durable.truncate(self.cached.len());
            }
        }
        match unsynced {
            Unsynced::Drop => {}
            Unsynced::Tear => {
                self.write_through(synced + random.up_to(self.end - synced));
                // The zeroes written ahead, and the file length that includes them, may have become
                // durable or not.
                if self.ahead() > 0 && random.coin() {
                    self.durable.resize(self.durable.len().max(self.cached.len()), 0);
                }
            }
            Unsynced::Zero => {
                self.write_through(self.cached.len());
                zero_sectors(&mut self.durable[..self.cached.len()], synced, random);
            }
        }
        *self = Self::durable(&self.durable);
    }
}

impl Inode {
    /// Makes the unsynced bytes up to `to` durable, over zeroes written ahead or by extending the
    /// file.
    fn write_through(&mut self, to: usize) {
        let over = to.min(self.durable.len());
        self.durable[self.clean..over].copy_from_slice(&self.cached[self.clean..over]);
        self.durable.extend_from_slice(&self.cached[over..to]);
    }
}

/// Zeroes random sectors. The synced part of the first sector stays.
fn zero_sectors(bytes: &mut [u8], synced: usize, random: &mut SplitMix) {
    let mut start = synced;
    while start < bytes.len() {
        let end = (start + 1).next_multiple_of(SECTOR_BYTES).min(bytes.len());
        if random.coin() {
            bytes[start..end].fill(0);
        }
        start = end;
    }
}

#[derive(Clone)]
pub(super) enum NameChange {
    Create { path: PathBuf, inode: u64 },
    Rename { from: PathBuf, to: PathBuf, inode: u64 },
    Remove { path: PathBuf },
}

impl NameChange {
    pub fn apply(&self, names: &mut BTreeMap<PathBuf, u64>) {
        match self {
            Self::Create { path, inode } => {
                names.insert(path.clone(), *inode);
            }
            Self::Rename { from, to, inode } => {
                if names.get(from) == Some(inode) {
                    names.remove(from);
                }
                names.insert(to.clone(), *inode);
            }
            Self::Remove { path } => {
                names.remove(path);
            }
        }
    }

    pub fn is_in(&self, dir: &Path) -> bool {
        let path = match self {
            Self::Create { path, .. } | Self::Remove { path } => path,
            Self::Rename { to, .. } => to,
        };
        path.parent() == Some(dir)
    }
}
