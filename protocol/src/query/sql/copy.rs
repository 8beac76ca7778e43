//! The format of the copies that a node writes for SQL: a Parquet file, followed by a checksum of
//! each of its chunks. So a reader can verify any part, and has to know only the length.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Number of bytes with one checksum. A read verifies up to twice this much that it does not need.
const CHUNK_BYTES: u64 = 4 << 10;
const CHECKSUM_BYTES: u64 = 8;

/// Returns what follows the content in its copy.
pub fn checksums(content: &[u8]) -> Vec<u8> {
    checksums_from(content.len() as u64, 0, content)
}

/// The checksums of the chunks from number `first` on, in a file of `len` bytes. Both are in the
/// seed, so that no chunk passes in another place.
fn checksums_from(len: u64, first: u64, chunks: &[u8]) -> Vec<u8> {
    let of = |(chunk, number)| xxh3_64_with_seed(chunk, len.rotate_left(32) ^ number).to_le_bytes();
    chunks.chunks(CHUNK_BYTES as usize).zip(first..).flat_map(of).collect()
}

/// Reads and verifies a part of content that has `len` bytes. `read_at` fills a buffer from an
/// offset of the copy.
///
/// # Errors
/// `InvalidInput` if the range is not within the content, `InvalidData` if the copy is damaged, or
/// the error of `read_at`.
pub fn read(
    len: u64,
    range: Range<u64>,
    read_at: impl Fn(&mut [u8], u64) -> io::Result<()>,
) -> io::Result<Bytes> {
    if range.start > range.end || range.end > len {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "a read ends beyond the file"));
    }
    let read = |range: Range<u64>| {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        read_at(&mut bytes, range.start).map(|()| bytes)
    };
    let (first, end) = (range.start / CHUNK_BYTES, range.end.div_ceil(CHUNK_BYTES));
    let offset = first * CHUNK_BYTES;
    let chunks = read(offset..len.min(end * CHUNK_BYTES))?;
    let written = read(len + first * CHECKSUM_BYTES..len + end * CHECKSUM_BYTES)?;
    if written != checksums_from(len, first, &chunks) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "a checksum is wrong"));
    }
    Ok(Bytes::from(chunks).slice((range.start - offset) as usize..(range.end - offset) as usize))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read_from(copy: &[u8], len: u64, range: Range<u64>) -> io::Result<Bytes> {
        read(len, range, |buffer, offset| {
            io::Read::read_exact(&mut copy.get(offset as usize..).unwrap_or_default(), buffer)
        })
    }

    /// Positions in a file of up to three chunks, most of them near a border.
    fn position() -> impl Strategy<Value = u64> {
        (0..3u64, prop_oneof![0..2u64, CHUNK_BYTES - 2..=CHUNK_BYTES, 0..CHUNK_BYTES])
            .prop_map(|(chunk, within)| chunk * CHUNK_BYTES + within)
    }

    proptest! {
        #[test]
        fn a_part_is_right_or_refused(mut at in [position(), position(), position()], flip: usize) {
            at.sort_unstable();
            let [from, to, len] = at;
            let content = Vec::from_iter((0..len).map(|at| (at % 251) as u8));
            let (mut copy, part) =
                ([&content[..], &checksums(&content)].concat(), &content[from as usize..to as usize]);
            prop_assert_eq!(read_from(&copy, len, from..to)?, part);
            let beyond = read_from(&copy, len, from..len + 1).map_err(|error| error.kind());
            prop_assert_eq!(beyond, Err(io::ErrorKind::InvalidInput));
            if let Some(flip) = flip.checked_rem(copy.len()) {
                copy[flip] ^= 1;
                prop_assert!(read_from(&copy, len, 0..len).is_err());
                prop_assert!(read_from(&copy, len, from..to).ok().is_none_or(|read| read == part));
            }
        }
    }
}
