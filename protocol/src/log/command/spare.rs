//! Reuses the buffers of large commands. They live only until they are applied, and getting fresh
//! pages from the operating system costs more than writing to them.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use rkyv::util::AlignedVec;

type Buffer = AlignedVec<{ super::ALIGN }>;

/// Sizes of the buffers that are reused, in bytes. The allocator reuses smaller ones by itself.
const BUFFER_BYTES: std::ops::RangeInclusive<usize> = 64 << 10..=4 << 20;
/// Maximum size of all spare buffers together, in bytes.
const SPARE_BYTES_MAX: usize = 16 << 20;

static SPARE: Mutex<Spare> = Mutex::new(Spare(VecDeque::new()));

/// Empty buffers, the one that was used last at the end.
struct Spare(VecDeque<Buffer>);

impl Spare {
    fn lock() -> MutexGuard<'static, Self> {
        SPARE.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a buffer that is at most half as large again as needed, because the cache of the log
    /// may hold it for a while, and counts only its length.
    fn take(&mut self, bytes: usize) -> Option<Buffer> {
        let fits = |buffer: &Buffer| (bytes..=bytes + bytes / 2).contains(&buffer.capacity());
        self.0.remove(self.0.iter().rposition(fits)?)
    }

    /// Stores a buffer, and returns the oldest ones if there is no room for them any more.
    fn give(&mut self, mut buffer: Buffer) -> Vec<Buffer> {
        buffer.clear();
        self.0.push_back(buffer);
        let (mut bytes, mut surplus) = (self.0.iter().map(Buffer::capacity).sum::<usize>(), vec![]);
        while bytes > SPARE_BYTES_MAX
            && let Some(oldest) = self.0.pop_front()
        {
            bytes -= oldest.capacity();
            surplus.push(oldest);
        }
        surplus
    }
}

/// Returns an empty buffer with room for `bytes`.
pub(super) fn take(bytes: usize) -> Buffer {
    if !BUFFER_BYTES.contains(&bytes) {
        return Buffer::with_capacity(bytes);
    }
    let spare = Spare::lock().take(bytes);
    // The next command of this kind may be a little longer.
    spare.unwrap_or_else(|| Buffer::with_capacity(bytes + bytes / 8))
}

/// Shares the content of a buffer, which is reused once nobody refers to it any more.
pub(super) fn lend(buffer: Buffer) -> Bytes {
    if BUFFER_BYTES.contains(&buffer.len()) {
        Bytes::from_owner(Lent(buffer))
    } else {
        Bytes::from_owner(buffer)
    }
}

struct Lent(Buffer);

impl AsRef<[u8]> for Lent {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        // The surplus is freed outside the lock.
        let surplus = Spare::lock().give(std::mem::take(&mut self.0));
        drop(surplus);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::command::encode_batches;

    #[test]
    fn a_buffer_is_reused_only_after_its_last_reader() {
        // No other test has commands of about this size.
        let encode = |byte: u8, bytes: usize| encode_batches(1, &[vec![byte; bytes]]);
        let first = encode(1, 3_000_000);
        let (place, end) = (first.as_ptr(), first.slice(2_999_000..));
        drop(first);
        let second = encode(2, 3_000_000);
        assert!(second.as_ptr() != place && end.iter().all(|byte| *byte == 1));
        drop(end);
        let longer = encode(3, 3_100_001);
        assert_eq!((longer.as_ptr(), longer.len()), (place, 48 + 3_100_016));
        assert!(longer.ends_with(&[3, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]));
    }

    #[test]
    fn spare_buffers_are_bounded_and_fit_their_use() {
        let mut spare = Spare(VecDeque::new());
        let freed: usize = (0..20).map(|_| spare.give(Buffer::with_capacity(1 << 20)).len()).sum();
        assert_eq!((freed, spare.0.len()), (4, 16));
        let found = [600 << 10, 700 << 10, (1 << 20) + 1].map(|bytes| spare.take(bytes).is_some());
        assert_eq!(found, [false, true, false]);
    }
}
