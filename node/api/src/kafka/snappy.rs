//! Decompresses Snappy as Kafka clients write it: a single block (librdkafka), or blocks in the
//! framing of Java's library.

use std::io::{self, Cursor, Read};

use bytes::{Buf, Bytes};

/// Start of the framing. Two version numbers follow.
const FRAME: &[u8] = b"\x82SNAPPY\0";
const FRAME_HEAD_BYTES: usize = 16;
/// Highest compression ratio of Snappy. A block announces its decompressed length, and this limits
/// what is allocated for it.
const RATIO_MAX: usize = 32;

pub struct Snappy {
    rest: Bytes,
    is_framed: bool,
    block: Cursor<Vec<u8>>,
    /// Maximum size of a decompressed block, in bytes.
    block_bytes_max: u64,
}

impl Snappy {
    pub fn new(mut packed: Bytes, block_bytes_max: u64) -> Self {
        let is_framed = packed.starts_with(FRAME) && packed.len() >= FRAME_HEAD_BYTES;
        if is_framed {
            packed.advance(FRAME_HEAD_BYTES);
        }
        Self { rest: packed, is_framed, block: Cursor::default(), block_bytes_max }
    }

    fn next_block(&mut self) -> io::Result<()> {
        let length = if self.is_framed {
            self.rest.try_get_u32().map_err(io::Error::other)? as usize
        } else {
            self.rest.len()
        };
        if length > self.rest.len() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let packed = self.rest.split_to(length);
        let unpacked = snap::raw::decompress_len(&packed).map_err(io::Error::other)?;
        if unpacked > packed.len().saturating_mul(RATIO_MAX)
            || unpacked as u64 > self.block_bytes_max
        {
            return Err(io::ErrorKind::InvalidData.into());
        }
        self.block = Cursor::new(
            snap::raw::Decoder::new().decompress_vec(&packed).map_err(io::Error::other)?,
        );
        Ok(())
    }
}

impl Read for Snappy {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        loop {
            let count = self.block.read(out)?;
            if count > 0 || out.is_empty() || self.rest.is_empty() {
                return Ok(count);
            }
            self.next_block()?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unpacked(packed: Vec<u8>) -> io::Result<Vec<u8>> {
        let mut out = Vec::new();
        Snappy::new(packed.into(), 1 << 20).read_to_end(&mut out).map(|_| out)
    }

    #[test]
    fn blocks_are_read_alone_and_in_frames_and_a_claim_costs_nothing() {
        let text = b"tally ".repeat(1_000);
        let block = snap::raw::Encoder::new().compress_vec(&text).expect("packed");
        assert_eq!(unpacked(block.clone()).expect("a block"), text);
        let framed = |block: &[u8]| [&(block.len() as u32).to_be_bytes()[..], block].concat();
        let frame = [FRAME, &[0, 0, 0, 1, 0, 0, 0, 1], &framed(&block), &framed(&block)].concat();
        assert_eq!(unpacked(frame.clone()).expect("a frame"), text.repeat(2));
        assert!(unpacked(frame[..frame.len() - 1].to_vec()).is_err(), "cut");
        assert!(
            unpacked(vec![0xFF, 0xFF, 0xFF, 0xFF, 0x0F, 0]).is_err(),
            "four gigabytes of nothing"
        );
    }
}
