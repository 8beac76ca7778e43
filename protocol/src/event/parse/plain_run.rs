//! Skips the ordinary characters in a JSON string: finds the next quote, backslash or control
//! character.

/// Length of the plain run that begins at `start`. It may extend to the end of `bytes`.
#[inline]
pub(super) fn plain_run(bytes: &[u8], start: usize) -> usize {
    let Some(mut rest) = bytes.get(start..) else { return 0 };
    let length = rest.len();
    while let Some((block, behind)) = rest.split_first_chunk::<BLOCK>() {
        let stops = block_stops(block);
        if stops != 0 {
            return length - rest.len() + first_stop(stops);
        }
        rest = behind;
    }
    length - rest.len() + end_run(bytes, rest)
}

/// Returns the length of the run in `rest`, which is shorter than a block, by examining the last
/// full block of `bytes`.
#[cfg(target_arch = "x86_64")]
#[inline]
fn end_run(bytes: &[u8], rest: &[u8]) -> usize {
    match bytes.last_chunk::<BLOCK>() {
        Some(block) => rest.len().min(first_stop(block_stops(block) >> (BLOCK - rest.len()))),
        None => tail_run(rest),
    }
}

/// Returns the length of the plain run in the last bytes, `rest`. Checks them one by one, because
/// in the portable version the bytes before `rest` would distort the result.
#[cfg(not(target_arch = "x86_64"))]
fn end_run(_: &[u8], rest: &[u8]) -> usize {
    tail_run(rest)
}

fn tail_run(bytes: &[u8]) -> usize {
    bytes.iter().position(|&b| matches!(b, b'"' | b'\\' | 0..0x20)).unwrap_or(bytes.len())
}

#[cfg(target_arch = "x86_64")]
use sse2::{BLOCK, block_stops, first_stop};
#[cfg(not(target_arch = "x86_64"))]
use swar::{BLOCK, block_stops, first_stop};

/// SSE2 is available on every x86-64 processor.
#[cfg(target_arch = "x86_64")]
mod sse2 {
    use std::arch::x86_64::{
        _mm_cmpeq_epi8, _mm_movemask_epi8, _mm_or_si128, _mm_set_epi64x, _mm_set1_epi8,
        _mm_setzero_si128, _mm_subs_epu8, _mm_xor_si128,
    };

    pub const BLOCK: usize = 16;

    /// Returns a mask with one bit set for each byte that ends a run.
    #[inline]
    #[expect(
        unsafe_code,
        reason = "there is no safe way to call SSE2 from code for x86-64 at large"
    )]
    pub fn block_stops(block: &[u8; BLOCK]) -> u32 {
        let word = u128::from_le_bytes(*block);
        // SAFETY: these intrinsics take and return values, not pointers, and need only SSE2, which
        // every x86-64 processor has.
        unsafe {
            let bytes = _mm_set_epi64x((word >> 64) as i64, word as i64);
            let backslash = _mm_cmpeq_epi8(bytes, _mm_set1_epi8(b'\\' as i8));
            // Flipping this bit swaps quote and space, and maps control characters to other control
            // characters. Quotes and control characters are then exactly the bytes up to 0x20.
            let turned = _mm_xor_si128(bytes, _mm_set1_epi8(b'"' as i8 ^ b' ' as i8));
            let others =
                _mm_cmpeq_epi8(_mm_subs_epu8(turned, _mm_set1_epi8(0x20)), _mm_setzero_si128());
            _mm_movemask_epi8(_mm_or_si128(backslash, others)) as u32
        }
    }

    #[inline]
    pub fn first_stop(stops: u32) -> usize {
        stops.trailing_zeros() as usize
    }
}

/// Processes eight bytes in a word, for other processors.
#[cfg(any(test, not(target_arch = "x86_64")))]
mod swar {
    pub const BLOCK: usize = 8;

    const ONES: u64 = 0x0101_0101_0101_0101;
    const TOPS: u64 = 0x8080_8080_8080_8080;

    /// Sets the top bit of the first byte that ends a run. Higher bits may be wrong, because a
    /// borrow only moves upwards.
    #[inline]
    pub fn block_stops(block: &[u8; BLOCK]) -> u64 {
        let word = u64::from_le_bytes(*block);
        let zero_of = |x: u64| x.wrapping_sub(ONES) & !x;
        let quote = zero_of(word ^ (ONES * b'"' as u64));
        let backslash = zero_of(word ^ (ONES * b'\\' as u64));
        let control = word.wrapping_sub(ONES * 0x20) & !word;
        (quote | backslash | control) & TOPS
    }

    #[inline]
    pub fn first_stop(stops: u64) -> usize {
        (stops.trailing_zeros() / 8) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_ends_correctly_with_any_byte_at_any_position() {
        for byte in 0..=255u8 {
            let stops = matches!(byte, b'"' | b'\\' | 0..0x20);
            for place in 0..40 {
                let mut bytes = [b'~'; 40];
                bytes[place] = byte;
                for start in 0..=40 {
                    let expected = if stops && place >= start { place } else { 40 } - start;
                    assert_eq!(
                        plain_run(&bytes, start),
                        expected,
                        "{byte:#x} at {place}, from {start}"
                    );
                    let few = &bytes[40 - (place + 1).min(15)..];
                    assert_eq!(
                        plain_run(few, 0),
                        tail_run(few),
                        "{byte:#x} at {place}, in {} bytes",
                        few.len()
                    );
                }
            }
        }
    }

    #[test]
    fn the_portable_search_agrees_with_the_bytewise_one() {
        for pair in 0..=u16::MAX {
            let [a, b] = pair.to_le_bytes();
            for place in [0, 3, 6] {
                let mut bytes = [b'a'; swar::BLOCK];
                (bytes[place], bytes[place + 1]) = (a, b);
                let stops = swar::block_stops(&bytes);
                let found = if stops == 0 { bytes.len() } else { swar::first_stop(stops) };
                assert_eq!(found, tail_run(&bytes), "{a:#x} {b:#x}");
            }
        }
    }
}
