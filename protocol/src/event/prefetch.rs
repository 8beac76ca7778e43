//! Loads the memory behind a column before the next event is appended to it.
//!
//! A request fills about ten columns for each shard, in random order. The processor cannot follow
//! that many by itself, and the columns of parallel requests do not fit into its cache together.

/// Size of a cache line, in bytes.
pub const LINE_BYTES: usize = 64;

/// Asks for the cache line that lies `bytes` past the end of a column, without waiting for it.
#[cfg(target_arch = "x86_64")]
#[expect(unsafe_code, reason = "stable Rust has no safe way to prefetch")]
#[inline(always)]
pub fn past_end<T>(column: &[T], bytes: usize) {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    let address = column.as_ptr_range().end.cast::<i8>().wrapping_add(bytes);
    // SAFETY: every x86_64 processor has SSE. A prefetch is a hint, and valid for any address.
    unsafe { _mm_prefetch::<_MM_HINT_T0>(address) }
}

#[cfg(not(target_arch = "x86_64"))]
pub fn past_end<T>(_: &[T], _: usize) {}
