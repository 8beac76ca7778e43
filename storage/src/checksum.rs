//! Checksums of state that replicas compare with each other. The words are hashed one after the
//! other, so all replicas must feed them in the same order.

/// Extends the checksum `sum` by `word`. For a given `sum` different words never collide.
#[inline]
pub(crate) fn add(sum: u64, word: u64) -> u64 {
    (sum.rotate_left(5) ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

pub(crate) fn of(words: impl IntoIterator<Item = u64>) -> u64 {
    words.into_iter().fold(0, add)
}
