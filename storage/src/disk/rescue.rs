//! Reads what can be read of a file with bad sectors.

use std::io;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use rkyv::util::AlignedVec;

use super::{Disk, READ_ALIGN};
use crate::is_io_error;

/// Size of a read, in bytes. One that fails is repeated page by page.
const STEP_BYTES: usize = 1 << 20;
/// The least that a bad sector makes unreadable, in bytes.
const PAGE_BYTES: usize = 4 << 10;
/// Number of bad pages in a file after which a step that fails is given up whole. A failing disk
/// takes seconds for each of them.
const BAD_PAGES_MAX: usize = 256;

/// The content of a file, with zeroes in place of what could not be read.
pub(crate) struct Rescued {
    pub bytes: Bytes,
    /// Ascending.
    pub unreadable: Vec<Range<usize>>,
}

impl Rescued {
    /// # Errors
    /// Any error but `EIO`, such as a missing permission.
    pub fn read(disk: &dyn Disk, path: &Path) -> io::Result<Self> {
        if let Some(bytes) = unless_unreadable(disk.read(path))? {
            return Ok(Self { bytes, unreadable: Vec::new() });
        }
        let len = usize::try_from(disk.len(path)?).map_err(|_| io::ErrorKind::FileTooLarge)?;
        let mut bytes = AlignedVec::<READ_ALIGN>::with_capacity(len);
        bytes.resize(len, 0);
        let mut read = |range: &Range<usize>| -> io::Result<bool> {
            let part = unless_unreadable(disk.read_at(path, range.start as u64, range.len()))?;
            Ok(part.map(|part| bytes[range.clone()].copy_from_slice(&part)).is_some())
        };
        let mut unreadable = Vec::new();
        for step in split(0..len, STEP_BYTES) {
            if read(&step)? {
                continue;
            }
            for page in split(step.clone(), PAGE_BYTES) {
                if unreadable.len() >= BAD_PAGES_MAX {
                    unreadable.push(page.start..step.end);
                    break;
                }
                if !read(&page)? {
                    unreadable.push(page);
                }
            }
        }
        Ok(Self { bytes: Bytes::from_owner(bytes), unreadable })
    }

    /// Whether every byte of a range was read.
    pub fn has(&self, range: Range<usize>) -> bool {
        self.unreadable.iter().all(|lost| lost.end <= range.start || range.end <= lost.start)
    }
}

fn unless_unreadable(outcome: io::Result<Bytes>) -> io::Result<Option<Bytes>> {
    match outcome {
        Err(error) if is_io_error(&error) => Ok(None),
        outcome => outcome.map(Some),
    }
}

fn split(range: Range<usize>, size: usize) -> impl Iterator<Item = Range<usize>> {
    let end = range.end;
    range.step_by(size).map(move |start| start..end.min(start + size))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::SimDisk;

    /// Returns what was rescued of a file of ones, and the number of reads that it took.
    fn rescue(len: usize, bad: Range<usize>) -> (Rescued, u64) {
        let (disk, path) = (SimDisk::new(), Path::new("/file"));
        disk.put(path, &vec![1; len]);
        disk.make_unreadable(path, bad).expect("a file");
        let rescued = Rescued::read(&disk, path).expect("reads");
        let mut numbered = rescued.bytes.iter().enumerate().step_by(PAGE_BYTES - 1);
        assert!(numbered.all(|(at, byte)| *byte == u8::from(rescued.has(at..at + 1))));
        (rescued, disk.counts().reads)
    }

    #[test]
    fn only_the_pages_of_bad_sectors_are_lost() {
        let len = STEP_BYTES + PAGE_BYTES + 5;
        let (rescued, _) = rescue(len, STEP_BYTES - 1..STEP_BYTES + 1);
        let pages = [STEP_BYTES - PAGE_BYTES..STEP_BYTES, STEP_BYTES..STEP_BYTES + PAGE_BYTES];
        assert_eq!((rescued.bytes.len(), rescued.unreadable), (len, pages.into()));
        assert_eq!(rescue(len, len - 1..len).0.unreadable.pop(), Some(len - 5..len));
    }

    #[test]
    fn a_large_bad_area_takes_few_reads_and_what_follows_it_is_kept() {
        let (rescued, reads) = rescue(8 * STEP_BYTES, 0..7 * STEP_BYTES);
        assert!(reads < 2 * BAD_PAGES_MAX as u64, "{reads}");
        assert!(rescued.has(7 * STEP_BYTES..8 * STEP_BYTES));
    }
}
