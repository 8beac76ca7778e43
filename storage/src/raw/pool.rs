//! A memory pool for batches that are not in a snapshot yet. Its blocks are reused, because getting
//! fresh pages from the operating system costs more than writing to them.

use std::collections::VecDeque;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use tallymesh_protocol::event::batch::BATCH_ALIGN;

/// Size of a block, in bytes.
const PIECE_BYTES: usize = 1 << 20;
/// Maximum size of a pooled batch, in bytes. Larger batches would waste much of a block.
const BATCH_BYTES_MAX: usize = PIECE_BYTES / 4;
/// Maximum number of full blocks that the pool tracks for reuse, across all shards: enough for a
/// full log of the default size. Other blocks are freed as soon as nothing in them is in use.
const PIECES_MAX: usize = 256;
/// Maximum number of unused blocks that are kept after a snapshot.
const UNUSED_PIECES_MAX: usize = 32;

/// Blocks that are or were full, oldest first.
static PIECES: Mutex<VecDeque<BytesMut>> = Mutex::new(VecDeque::new());

/// Returns an empty block, reused if possible, and hands the full one to the pool.
fn change(full: Option<BytesMut>) -> BytesMut {
    let (free, surplus) = {
        let mut pieces = PIECES.lock();
        let free = pieces
            .iter_mut()
            .position(|piece| piece.try_reclaim(PIECE_BYTES))
            .and_then(|at| pieces.remove(at));
        pieces.extend(full);
        (free, if pieces.len() > PIECES_MAX { pieces.pop_front() } else { None })
    };
    drop(surplus);
    free.unwrap_or_else(|| BytesMut::with_capacity(PIECE_BYTES))
}

/// The block that a shard currently fills.
#[derive(Default)]
pub struct BatchPool(Option<BytesMut>);

impl BatchPool {
    /// Copies a batch into the pool, correctly aligned. `None` if it is too large.
    pub fn store(&mut self, batch: &[u8]) -> Option<Bytes> {
        if batch.len() > BATCH_BYTES_MAX {
            return None;
        }
        let needed = batch.len() + BATCH_ALIGN;
        let mut piece = match self.0.take() {
            Some(mut piece) => {
                if piece.try_reclaim(needed) {
                    piece
                } else {
                    change(Some(piece))
                }
            }
            None => change(None),
        };
        let padding = piece.as_ptr().addr().next_multiple_of(BATCH_ALIGN) - piece.as_ptr().addr();
        piece.put_bytes(0, padding);
        piece.advance(padding);
        piece.put_slice(batch);
        let held = piece.split().freeze();
        self.0 = Some(piece);
        Some(held)
    }

    /// Gives up the block that is being filled. Meant for times when no events arrive.
    pub fn free_unused(&mut self) {
        self.0 = None;
    }
}

/// When dropped, frees the blocks that will probably not be needed again.
#[derive(Default)]
pub struct Trim;

impl Drop for Trim {
    fn drop(&mut self) {
        let surplus = take_surplus(&mut PIECES.lock());
        drop(surplus);
    }
}

/// Removes unused blocks until no more of them are left than are in use. So a busy node keeps
/// some, even if one of its shards is idle, and an idle node keeps none.
fn take_surplus(pieces: &mut VecDeque<BytesMut>) -> Vec<BytesMut> {
    let mut unused = Vec::new();
    for mut piece in std::mem::take(pieces) {
        if piece.try_reclaim(PIECE_BYTES) { unused.push(piece) } else { pieces.push_back(piece) }
    }
    let surplus = unused.split_off(unused.len().min(pieces.len()).min(UNUSED_PIECES_MAX));
    unused.into_iter().for_each(|piece| pieces.push_front(piece));
    surplus
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_in_use_are_never_overwritten() {
        let (mut pool, mut held, mut places) = (BatchPool::default(), VecDeque::new(), Vec::new());
        for n in 0..4_000usize {
            let batch: Vec<u8> = (0..20_000 + n % 7).map(|at| (at * n) as u8).collect();
            let copy = pool.store(&batch).expect("it is small");
            assert!(copy.as_ptr().addr().is_multiple_of(BATCH_ALIGN));
            places.push(copy.as_ptr().addr() / PIECE_BYTES);
            held.push_back((batch, copy));
            if held.len() > 300 {
                let (batch, copy) = held.pop_front().expect("some");
                assert_eq!(copy, batch);
            }
        }
        assert!(held.iter().all(|(batch, copy)| copy == batch));
        places.sort_unstable();
        places.dedup();
        // 80 MB are written in total, with at most 6 MB in use at a time. Parallel tests may use
        // the same blocks.
        assert!(places.len() < 60, "{} pieces", places.len());
        assert_eq!(pool.store(&vec![0; BATCH_BYTES_MAX + 1]), None);
    }

    #[test]
    fn unused_blocks_are_kept_only_while_others_are_in_use() {
        let fill = |_| {
            let mut piece = BytesMut::with_capacity(PIECE_BYTES);
            piece.put_u8(1);
            (piece.split().freeze(), piece)
        };
        let (mut batches, mut pieces): (Vec<_>, VecDeque<_>) = (0..100).map(fill).unzip();
        for (in_use, left) in [(100, 100), (50, 50 + UNUSED_PIECES_MAX), (3, 6), (0, 0)] {
            batches.truncate(in_use);
            take_surplus(&mut pieces);
            assert_eq!(pieces.len(), left, "{in_use} in use");
        }
    }
}
