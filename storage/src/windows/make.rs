//! Creates blocks from open rows (sealing) and from other blocks (rolling up and compacting).

use tallymesh_protocol::time::Grain;
use tallymesh_protocol::weight::WEIGHT_ONE;

use super::OpenRow;
use super::block::Block;
use super::block::builder::BlockBuilder;
use super::block::merged::Merged;
use super::block::sources::Sources;

/// Number of bits for a row's index in the sort key used for sealing.
const INDEX_BITS: u32 = 26;
const _: () = assert!(super::HOUR_ROWS_MAX < 1 << INDEX_BITS, "a row's index fits its bits");
const _: () = assert!(
    INDEX_BITS + u32::BITS + 6 <= u64::BITS,
    "minute of the hour, key and index fit one word"
);

/// The lowest bit of each radix digit in the sort key used for sealing: three digits for the row's
/// key, then one for the minute. The last number is where the last digit ends.
const SEAL_DIGITS: [u32; 5] =
    [INDEX_BITS, INDEX_BITS + 11, INDEX_BITS + 22, INDEX_BITS + u32::BITS, u64::BITS];
/// Like `SEAL_DIGITS`, for merging. The lower half of that sort key is a sequence number.
const MERGE_DIGITS: [u32; 4] = [u32::BITS, u32::BITS + 11, u32::BITS + 22, u64::BITS];

/// Number of values that one digit of the radix sort can take.
const DIGITS: usize = 1 << 11;
/// Minimum length for a radix sort. A comparison sort is faster for shorter lists.
const DIGIT_SORT_MIN: usize = 512;

/// Sorts words with a radix sort, which takes a quarter of the steps of a comparison sort. `digits`
/// lists the bit positions of the digit boundaries. The words must already be sorted by the bits
/// below the first digit.
fn sort_by_digits(words: &mut Vec<u64>, digits: &[u32]) {
    if words.len() < DIGIT_SORT_MIN {
        return words.sort_unstable();
    }
    let (any, all) = words.iter().fold((0, u64::MAX), |(any, all), word| (any | word, all & word));
    let mut sorted = vec![0; words.len()];
    for ends in digits.windows(2) {
        let digit = |word: u64| {
            (word >> ends[0]) as usize & ((1 << (ends[1] - ends[0])) - 1) & (DIGITS - 1)
        };
        if digit(any ^ all) == 0 {
            // All words have the same value in this digit, so the pass can be skipped.
            continue;
        }
        let mut starts = [0u32; DIGITS];
        words.iter().for_each(|word| starts[digit(*word)] += 1);
        let mut next = 0;
        for start in &mut starts {
            next += std::mem::replace(start, next);
        }
        for &word in &*words {
            let place = &mut starts[digit(word)];
            sorted[*place as usize] = word;
            *place += 1;
        }
        std::mem::swap(words, &mut sorted);
    }
}

/// Seals the rows of the hour at `hour_ms` that are before its minute `minutes`. There must be at
/// least one such row. `weights` has the weight of each row, or is empty.
pub(super) fn seal(hour_ms: i64, rows: &[OpenRow], weights: &[u64], minutes: u64) -> Block {
    let mut order: Vec<u64> = Vec::with_capacity(rows.len());
    for (index, row) in rows.iter().enumerate() {
        let minute = u64::from(row.minute());
        if minute < minutes {
            order.push(
                minute << (INDEX_BITS + u32::BITS)
                    | u64::from(row.key) << INDEX_BITS
                    | index as u64,
            );
        }
    }
    sort_by_digits(&mut order, &SEAL_DIGITS);
    let index_of = |word: u64| (word & ((1 << INDEX_BITS) - 1)) as usize;
    let weight_of = |word: u64| weights.get(index_of(word)).copied().unwrap_or(WEIGHT_ONE);
    let mut builder = BlockBuilder::new(Grain::Minute, hour_ms, order.len());
    let mut merged = Merged::default();
    let mut minute = u64::MAX;
    for window in order.chunk_by(|a, b| a >> INDEX_BITS == b >> INDEX_BITS) {
        let row = &rows[index_of(window[0])];
        if window[0] >> (INDEX_BITS + u32::BITS) != minute {
            minute = window[0] >> (INDEX_BITS + u32::BITS);
            builder.start(minute as u8);
        }
        if let [only] = window
            && weight_of(*only) == WEIGHT_ONE
        {
            builder.push_row(row, hour_ms + i64::from(row.offset_ms));
        } else {
            for &word in window {
                let row = &rows[index_of(word)];
                merged.add_row(row, hour_ms + i64::from(row.offset_ms), weight_of(word));
            }
            builder.push_merged(row.key, &mut merged);
        }
    }
    builder.finish()
}

/// The windows with the same start in one block.
struct Run<'a> {
    block: &'a Block,
    start_ms: i64,
}

/// Merges blocks into one block in the partition at `partition_ms`. `grain` is either the grain of
/// the blocks or a coarser one. Values are added in the order of the blocks.
pub(super) fn merge(blocks: &[&Block], grain: Grain, partition_ms: i64) -> Block {
    let mut whole = merge_cut(blocks, grain, partition_ms, usize::MAX);
    debug_assert_eq!(whole.len(), 1);
    whole.swap_remove(0)
}

/// Like [`merge`], but splits the result into consecutive blocks. Once a block has reached
/// `cut_bytes`, it ends after the last window of the current start time.
pub(super) fn merge_cut(
    blocks: &[&Block],
    grain: Grain,
    partition_ms: i64,
    cut_bytes: usize,
) -> Vec<Block> {
    blocks.iter().for_each(|block| block.load_or_panic());
    let span = super::partition_span_ms(grain) / grain.ms();
    let new_builder = |windows| BlockBuilder::new(grain, partition_ms, windows);
    let mut builder = new_builder(if cut_bytes == usize::MAX {
        blocks.iter().map(|b| b.windows()).sum()
    } else {
        0
    });
    let mut made: Vec<Block> = Vec::new();
    let mut merged = Merged::default();
    let mut cursors = vec![0usize; blocks.len()];
    let mut runs: Vec<Run<'_>> = Vec::new();
    // Each word holds a key and a sequence number, so sorting the words orders the windows by key
    // and keeps the order of their blocks. `refs[sequence]` is the position of the window.
    let mut order: Vec<u64> = Vec::new();
    let mut refs: Vec<(u32, u32)> = Vec::new();
    for index in 0..span {
        let end_ms = partition_ms + (index + 1) * grain.ms();
        runs.clear();
        order.clear();
        refs.clear();
        for (block, cursor) in blocks.iter().zip(&mut cursors) {
            let columns = block.columns();
            while *cursor < columns.starts.len() && columns.start_ms(*cursor) < end_ms {
                let windows = columns.windows_of(*cursor);
                let numbered = columns.keys[windows.clone()].iter().zip(refs.len() as u64..);
                order.extend(
                    numbered.map(|(key, number)| u64::from(key.to_native()) << 32 | number),
                );
                refs.extend(windows.map(|window| (runs.len() as u32, window as u32)));
                runs.push(Run { block, start_ms: columns.start_ms(*cursor) });
                *cursor += 1;
            }
        }
        if runs.is_empty() {
            continue;
        }
        if builder.bytes_about() >= cut_bytes {
            made.push(std::mem::replace(&mut builder, new_builder(0)).finish());
        }
        builder.start(index as u8);
        if runs.len() > 1 {
            sort_by_digits(&mut order, &MERGE_DIGITS);
        }
        for same_key in order.chunk_by(|a, b| a >> 32 == b >> 32) {
            let key = (same_key[0] >> 32) as u32;
            let window_of = |word: u64| {
                let (run, window) = refs[(word & u64::from(u32::MAX)) as usize];
                let run = &runs[run as usize];
                run.block.columns().window(window as usize, run.start_ms)
            };
            if let [one] = same_key {
                builder.push_copy(key, window_of(*one));
            } else {
                same_key.iter().for_each(|&word| merged.add_window(window_of(word)));
                builder.push_merged(key, &mut merged);
            }
        }
    }
    made.push(builder.finish());
    let sources = Sources::union(blocks.iter().map(|block| &block.sources));
    made.iter_mut().for_each(|block| block.sources = sources.clone());
    made
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_rows_are_sorted_like_by_comparison() {
        let random = |n: u64| {
            n.wrapping_add(1)
                .wrapping_mul(0x9e37_79b9_7f4a_7c15)
                .rotate_left(29)
                .wrapping_mul(0xbf58_476d_1ce4_e5b9)
                >> 20
        };
        for keys in [1, 700, 5_000_000, 1 << 32] {
            for rows in [DIGIT_SORT_MIN as u64 - 1, 10_000] {
                let row = |n: u64| {
                    (random(n) % 60) << (INDEX_BITS + u32::BITS)
                        | (random(!n) % keys) << INDEX_BITS
                        | n
                };
                let window = |n: u64| (random(n) % keys) << 32 | n;
                for (words, digits) in [
                    ((0..rows).map(row).collect::<Vec<_>>(), &SEAL_DIGITS[..]),
                    ((0..rows).map(window).collect(), &MERGE_DIGITS),
                ] {
                    let (mut sorted, mut expected) = (words.clone(), words);
                    sort_by_digits(&mut sorted, digits);
                    expected.sort_unstable();
                    assert!(sorted == expected, "{rows} rows of {keys} keys");
                }
            }
        }
    }
}
