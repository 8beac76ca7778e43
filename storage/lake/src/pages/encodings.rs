//! Parquet's encodings, as <https://parquet.apache.org/docs/file-format/data-pages/encodings/>
//! defines them.

/// Number of values that are bit-packed together.
const PACKED_VALUES: usize = 8;
/// Maximum number of values in a bit-packed run. Other writers stop here too, so that its header is
/// one byte.
const PACKED_RUN_VALUES_MAX: usize = 63 * PACKED_VALUES;
/// Equal values become a run of their own if packing them would take at least this many bits.
const RUN_BITS_MIN: usize = 64;
/// Number of differences in a block, and in each of its parts with a width of its own.
const BLOCK_VALUES: usize = 128;
const MINIBLOCK_VALUES: usize = 32;

fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn put_zigzag(out: &mut Vec<u8>, number: i64) {
    put_varint(out, ((number << 1) ^ (number >> 63)) as u64);
}

/// `PLAIN` for a text.
#[inline]
pub(super) fn put_text(out: &mut Vec<u8>, text: &[u8]) {
    out.extend_from_slice(&(text.len() as u32).to_le_bytes());
    out.extend_from_slice(text);
}

/// Appends values of `width` bits each, lowest bit first, and fills the last byte with zeros.
#[inline]
pub(super) fn put_bits(out: &mut Vec<u8>, values: impl Iterator<Item = u64>, width: u32) {
    let (mut word, mut bits) = (0u64, 0);
    for value in values {
        word |= value << bits;
        bits += width;
        if bits >= u64::BITS {
            out.extend_from_slice(&word.to_le_bytes());
            bits -= u64::BITS;
            word = value.checked_shr(width - bits).unwrap_or(0);
        }
    }
    out.extend_from_slice(&word.to_le_bytes()[..bits.div_ceil(8) as usize]);
}

/// Like [`put_bits`], for a width of up to eight bits. Eight values then make `WIDTH` whole bytes.
fn put_groups<T: Copy + Into<u64>, const WIDTH: usize>(out: &mut Vec<u8>, values: &[T]) {
    let (groups, rest) = values.as_chunks::<PACKED_VALUES>();
    for group in groups {
        let word = group.iter().rfold(0, |word: u64, value| word << WIDTH | (*value).into());
        out.extend_from_slice(&word.to_le_bytes()[..WIDTH]);
    }
    put_bits(out, rest.iter().map(|value| (*value).into()), WIDTH as u32);
}

/// `RLE`: runs of equal values, and bit-packed values between them. `width` is 1 to 32 bits.
pub(super) fn put_runs<T: Copy + Eq + Into<u64>>(out: &mut Vec<u8>, values: &[T], width: u32) {
    let pack = |out: &mut Vec<u8>, values: &[T]| {
        for run in values.chunks(PACKED_RUN_VALUES_MAX) {
            let groups = run.len().div_ceil(PACKED_VALUES);
            put_varint(out, (groups as u64) << 1 | 1);
            let end = out.len() + groups * width as usize;
            match width {
                1 => put_groups::<T, 1>(out, run),
                2 => put_groups::<T, 2>(out, run),
                4 => put_groups::<T, 4>(out, run),
                8 => out.extend(run.iter().map(|value| (*value).into() as u8)),
                _ => put_bits(out, run.iter().map(|value| (*value).into()), width),
            }
            out.resize(end, 0);
        }
    };
    let run_min = (RUN_BITS_MIN / width as usize).max(PACKED_VALUES);
    let (mut written, mut at) = (0, 0);
    // Only the last packed run may be padded, so a run of equal values begins after whole groups.
    while let Some(first) = values.get(at) {
        let is_same = |group: &&[T; PACKED_VALUES]| **group == [*first; PACKED_VALUES];
        let groups = values[at..].as_chunks().0.iter().take_while(is_same).count();
        let mut end = at + groups * PACKED_VALUES;
        if end - at < run_min {
            at = end.max(at + PACKED_VALUES);
            continue;
        }
        end += values[end..].iter().take_while(|value| *value == first).count();
        pack(out, &values[written..at]);
        put_varint(out, ((end - at) as u64) << 1);
        out.extend_from_slice(&(*first).into().to_le_bytes()[..width.div_ceil(8) as usize]);
        (written, at) = (end, end);
    }
    pack(out, &values[written..]);
}

/// Appends the levels of a page after their length. `top` is the highest that the column can have.
pub(super) fn put_levels(out: &mut Vec<u8>, levels: &[u8], top: u8) {
    let begin = out.len();
    out.extend_from_slice(&[0; 4]);
    put_runs(out, levels, top.ilog2() + 1);
    let length = (out.len() - begin - 4) as u32;
    out[begin..begin + 4].copy_from_slice(&length.to_le_bytes());
}

/// `DELTA_BINARY_PACKED`. Differences wrap around within the width of `T`. Each takes a
/// multiple of `unit_bits`, which is 1 or 8.
pub(super) fn put_deltas<T: Copy + Into<i64>>(out: &mut Vec<u8>, values: &[T], unit_bits: u32) {
    for number in [BLOCK_VALUES, BLOCK_VALUES / MINIBLOCK_VALUES, values.len()] {
        put_varint(out, number as u64);
    }
    let mut before = values.first().map_or(0, |first| (*first).into());
    put_zigzag(out, before);
    let spare_bits = 64 - 8 * size_of::<T>();
    for block in values.get(1..).unwrap_or_default().chunks(BLOCK_VALUES) {
        let (mut deltas, mut least) = ([0i64; BLOCK_VALUES], i64::MAX);
        for (delta, value) in deltas.iter_mut().zip(block) {
            let value: i64 = (*value).into();
            *delta = value.wrapping_sub(before) << spare_bits >> spare_bits;
            (before, least) = (value, least.min(*delta));
        }
        // With the same base in all blocks, equal differences are equal bytes for the compressor.
        if unit_bits == u8::BITS
            && least < 0
            && deltas.iter().all(|delta| i8::try_from(*delta).is_ok())
        {
            least = i8::MIN.into();
        }
        deltas[..block.len()].iter_mut().for_each(|delta| *delta = delta.wrapping_sub(least));
        put_zigzag(out, least);
        // Parts after the last value have the width 0, and take no space.
        let parts = deltas.as_chunks::<MINIBLOCK_VALUES>().0;
        let width_of = |part: &[i64; MINIBLOCK_VALUES]| {
            let all = part.iter().fold(0, |bits, delta| bits | delta);
            (i64::BITS - all.leading_zeros()).next_multiple_of(unit_bits)
        };
        out.extend(parts.iter().map(|part| width_of(part) as u8));
        for part in parts {
            put_bits(out, part.iter().map(|delta| *delta as u64), width_of(part));
        }
    }
}
