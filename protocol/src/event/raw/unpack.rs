//! Decompresses the LZ4 block with the properties of a batch.
//!
//! Properties repeat earlier ones in pieces of 10 to 60 bytes. A general decoder branches on the
//! length of each piece, which the processor cannot predict, and that took most of the time of a
//! query for one event name. This one copies a fixed number of bytes, and lets the next piece
//! overwrite what was too much.

/// Number of bytes that are copied at once. The output has this much room after its end.
const COPIED_BYTES: usize = 64;
/// A length of four bits with this value continues in the following bytes.
const CONTINUED: usize = 15;
/// Added to the length of every repetition, in bytes.
const REPEATED_BYTES_MIN: usize = 4;

/// Decompresses a block to exactly `bytes` bytes at the beginning of `buffer`, which is enlarged if
/// necessary. `None` if the block is damaged or has another length.
pub(super) fn unpack(mut packed: &[u8], bytes: usize, buffer: &mut Vec<u8>) -> Option<()> {
    if buffer.len() < bytes + COPIED_BYTES {
        buffer.resize(bytes + COPIED_BYTES, 0);
    }
    let (out, mut at) = (&mut buffer[..bytes + COPIED_BYTES], 0);
    loop {
        // The last sequence has no repetition, and is never both short and as long as `head`.
        while let Some(head) = packed.first_chunk::<20>() {
            let (literals, short) = (usize::from(head[0] >> 4), usize::from(head[0] & 15));
            let back = usize::from(u16::from_le_bytes([head[1 + literals], head[2 + literals]]));
            let more = usize::from(short == CONTINUED);
            let length = REPEATED_BYTES_MIN + short + more * usize::from(head[3 + literals]);
            if literals == CONTINUED || length > COPIED_BYTES || back < length {
                break;
            }
            out.get_mut(at..at + 16)?.copy_from_slice(&head[1..17]);
            at += literals;
            let copy: [u8; COPIED_BYTES] = *out.get(at.checked_sub(back)?..)?.first_chunk()?;
            *out.get_mut(at..)?.first_chunk_mut()? = copy;
            at += length;
            packed = &packed[3 + literals + more..];
        }
        let token = *packed.split_off_first()?;
        let literals = take_length(token >> 4, &mut packed)?;
        out.get_mut(at..)?.get_mut(..literals)?.copy_from_slice(packed.split_off(..literals)?);
        at += literals;
        if packed.is_empty() {
            return (at == bytes).then_some(());
        }
        let back = usize::from(u16::from_le_bytes(*packed.split_off(..2)?.first_chunk()?));
        let length = take_length(token & 15, &mut packed)?.checked_add(REPEATED_BYTES_MIN)?;
        let from = at.checked_sub(back).filter(|_| back > 0)?;
        let end = at.checked_add(length).filter(|end| *end <= bytes)?;
        // A repetition may overlap itself. What is there to be copied then doubles with each step.
        while at < end {
            let step = (end - at).min(at - from);
            out.copy_within(from..from + step, at);
            at += step;
        }
    }
}

/// Completes a length of which the token has four bits.
#[inline]
fn take_length(bits: u8, packed: &mut &[u8]) -> Option<usize> {
    let mut length = usize::from(bits);
    let mut continues = length == CONTINUED;
    while continues {
        let byte = *packed.split_off_first()?;
        length = length.checked_add(usize::from(byte))?;
        continues = byte == u8::MAX;
    }
    Some(length)
}

#[cfg(test)]
mod tests {
    use lz4_flex::block::{compress, decompress_into};
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Literals and repetitions of all lengths, near and far.
    fn texts() -> impl Strategy<Value = Vec<u8>> {
        let literals = prop_oneof![4 => vec(any::<u8>(), 0..18), 1 => vec(any::<u8>(), 0..300)];
        let length = prop_oneof![4 => 0..80usize, 1 => 0..600usize];
        vec((literals, 1..200usize, length), 0..20).prop_map(|pieces| {
            let mut text = Vec::new();
            for (literals, back, length) in pieces {
                text.extend(literals);
                let from = text.len().saturating_sub(back);
                for at in from..from + length {
                    text.push(text.get(at).copied().unwrap_or_default());
                }
            }
            text
        })
    }

    proptest! {
        #[test]
        fn a_block_is_unpacked_as_it_was_packed(text in texts()) {
            let (packed, mut buffer) = (compress(&text), vec![7; 1_000]);
            prop_assert_eq!(unpack(&packed, text.len(), &mut buffer), Some(()));
            prop_assert_eq!(&buffer[..text.len()], &text[..]);
            prop_assert_eq!(unpack(&packed, text.len() + 1, &mut buffer), None);
            let shorter = text.len().checked_sub(1);
            prop_assert_eq!(shorter.and_then(|bytes| unpack(&packed, bytes, &mut buffer)), None);
        }

        #[test]
        fn a_changed_block_is_unpacked_as_the_library_does(
            text in texts(),
            changes in vec((any::<usize>(), any::<u8>()), 1..3),
        ) {
            let mut packed = compress(&text);
            for (at, byte) in changes {
                let at = at % packed.len();
                packed[at] = byte;
            }
            let (mut buffer, mut right) = (vec![7; 1_000], vec![0; text.len()]);
            let is_whole = decompress_into(&packed, &mut right).is_ok_and(|n| n == text.len());
            prop_assert_eq!(unpack(&packed, text.len(), &mut buffer).is_some(), is_whole);
            prop_assert!(!is_whole || buffer[..text.len()] == right);
        }
    }
}
