//! Verifies files while they are read. A mapped page is read from the disk again whenever the
//! system has dropped it, so it may no longer be what was checked when its file was opened.
//!
//! Data that is decoded is verified on every read ([`ChunkSums`]), which costs little beside the
//! decoding. Data that is scanned in place is verified once in a while ([`Trust`]).

use std::ops::Range;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use hashbrown::HashSet;
use parking_lot::Mutex;

use crate::clock::{Clock, SystemClock};
use crate::disk::load_pages;

/// The longest time for which verified bytes are read without being verified again.
pub const TRUSTED_FOR_MAX: Duration = Duration::from_secs(60);
/// Number of bytes with one CRC. A read verifies up to twice this much that it does not need.
const CHUNK_BYTES: usize = 16 << 10;

/// What is wrong with some bytes of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    #[error("the content has changed since it was written")]
    Changed,
    #[error("the disk cannot read it, or the file was truncated")]
    Unreadable,
}

/// Returns the CRC-32 of bytes that may be mapped.
///
/// # Errors
/// [`Damage::Unreadable`].
pub fn crc32_of(bytes: &[u8]) -> Result<u32, Damage> {
    load_pages(bytes).map_err(|_| Damage::Unreadable)?;
    Ok(crc32fast::hash(bytes))
}

/// Compares bytes that may be mapped with their CRC-32.
pub(crate) fn verify(bytes: &[u8], crc32: u32) -> Result<(), Damage> {
    if crc32_of(bytes)? == crc32 { Ok(()) } else { Err(Damage::Changed) }
}

/// The CRCs of the chunks of a file, so that a part can be verified without reading the rest.
pub struct ChunkSums {
    len: usize,
    crc32s: Box<[u32]>,
}

impl ChunkSums {
    /// Reads a whole file. The caller compares it with its digest at the same time.
    ///
    /// # Errors
    /// [`Damage::Unreadable`].
    pub fn of(content: &[u8]) -> Result<Self, Damage> {
        load_pages(content).map_err(|_| Damage::Unreadable)?;
        let crc32s = content.chunks(CHUNK_BYTES).map(crc32fast::hash).collect();
        Ok(Self { len: content.len(), crc32s })
    }

    /// Widens a range of bytes to whole chunks. `None` if it is not within the file.
    pub fn chunks_of(&self, range: &Range<usize>) -> Option<Range<usize>> {
        (range.start <= range.end && range.end <= self.len).then(|| {
            let end = range.end.next_multiple_of(CHUNK_BYTES).min(self.len);
            range.start / CHUNK_BYTES * CHUNK_BYTES..end
        })
    }

    /// Verifies the bytes of a range from [`Self::chunks_of`], which begins at `offset`.
    ///
    /// # Errors
    /// The damage.
    pub fn verify(&self, offset: usize, chunks: &[u8]) -> Result<(), Damage> {
        load_pages(chunks).map_err(|_| Damage::Unreadable)?;
        let mut numbered = chunks.chunks(CHUNK_BYTES).zip(offset / CHUNK_BYTES..);
        let is_whole =
            numbered.all(|(bytes, at)| self.crc32s.get(at) == Some(&crc32fast::hash(bytes)));
        if is_whole { Ok(()) } else { Err(Damage::Changed) }
    }

    pub fn memory_bytes(&self) -> usize {
        size_of_val(&*self.crc32s)
    }
}

/// The second of the monotonic clock before which some bytes need not be verified again.
#[derive(Default)]
pub(crate) struct Trust(AtomicU32);

impl Trust {
    /// Verifies bytes, unless that was done shortly before `now`. Without a time it is always done.
    pub fn verify(&self, bytes: &[u8], crc32: u32, now: Option<Duration>) -> Result<(), Damage> {
        let now = now.and_then(|now| u32::try_from(now.as_secs()).ok());
        if now.is_some_and(|now| now < self.0.load(Ordering::Relaxed)) {
            return Ok(());
        }
        verify(bytes, crc32).inspect_err(|_| self.0.store(0, Ordering::Relaxed))?;
        if let Some(now) = now {
            // The CRC spreads the times, or one query would have to verify everything at once.
            let longest = TRUSTED_FOR_MAX.as_secs() as u32;
            self.0.store(now.saturating_add(longest - crc32 % (longest / 2)), Ordering::Relaxed);
        }
        Ok(())
    }
}

/// The parts of a mapped file whose pages were loaded within [`TRUSTED_FOR_MAX`]. It takes a third
/// longer to scan raw events if their pages are loaded again for every query.
#[derive(Default)]
pub(crate) struct LoadedParts(Mutex<(Duration, HashSet<u64>)>);

impl LoadedParts {
    /// Loads the pages of the part at `offset`, unless that was done a moment ago. Returns whether
    /// it can be read.
    pub fn load(&self, offset: u64, bytes: &[u8]) -> bool {
        // No result depends on this time, so simulations need not control it.
        static CLOCK: LazyLock<SystemClock> = LazyLock::new(SystemClock::new);
        self.load_at(CLOCK.monotonic(), offset, || load_pages(bytes).is_ok())
    }

    fn load_at(&self, now: Duration, offset: u64, load: impl FnOnce() -> bool) -> bool {
        let mut known = self.0.lock();
        if now >= known.0 {
            *known = (now + TRUSTED_FOR_MAX, HashSet::new());
        }
        let was_loaded = known.1.contains(&offset);
        drop(known);
        let is_loaded = was_loaded || load();
        if is_loaded && !was_loaded {
            self.0.lock().1.insert(offset);
        }
        is_loaded
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_fails_exactly_if_one_of_its_chunks_is_damaged() {
        let mut content = Vec::from_iter((0..3 * CHUNK_BYTES + 5).map(|at| (at % 251) as u8));
        let sums = ChunkSums::of(&content).expect("readable");
        content[CHUNK_BYTES + 7] ^= 1;
        let read = |range: Range<usize>| {
            sums.chunks_of(&range).map(|chunks| sums.verify(chunks.start, &content[chunks]))
        };
        assert_eq!(read(3..CHUNK_BYTES), Some(Ok(())));
        assert_eq!(read(2 * CHUNK_BYTES..content.len()), Some(Ok(())));
        assert_eq!(read(3..CHUNK_BYTES + 1), Some(Err(Damage::Changed)));
        assert_eq!(read(2 * CHUNK_BYTES - 1..content.len()), Some(Err(Damage::Changed)));
        assert_eq!(read(3..content.len() + 1), None);
    }

    #[test]
    fn a_part_is_loaded_once_a_minute_and_again_after_a_failure() {
        let (parts, now) = (LoadedParts::default(), Duration::from_secs(5));
        assert!(!parts.load_at(now, 0, || false) && !parts.load_at(now, 0, || false));
        assert!(parts.load_at(now, 0, || true) && parts.load_at(now, 0, || false));
        assert!(!parts.load_at(now, 64, || false));
        assert!(!parts.load_at(now + TRUSTED_FOR_MAX, 0, || false));
    }

    #[test]
    fn bytes_are_trusted_for_between_half_a_minute_and_a_minute() {
        let began = Duration::from_millis(7_999);
        for byte in 0..200 {
            let (trust, crc32) = (Trust::default(), crc32fast::hash(&[byte]));
            let damaged_at = |now| trust.verify(&[byte + 1], crc32, now).is_err();
            assert!(damaged_at(Some(Duration::ZERO)), "nothing is trusted at first");
            assert_eq!(trust.verify(&[byte], crc32, Some(began)), Ok(()));
            assert!(!damaged_at(Some(began + TRUSTED_FOR_MAX / 2)));
            assert!(damaged_at(Some(began + TRUSTED_FOR_MAX)) && damaged_at(None));
        }
    }
}
