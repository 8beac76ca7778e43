//! Decodes one or more consecutive lz4 frames (`lz4_Frame_format.md`). Frames that are marked as
//! skippable are ignored.
//!
//! All frames are first checked for their end marks, using only the block lengths, so that a
//! truncated body never loses its end silently.

use std::io::{self, Read};

use lz4_flex::frame::FrameDecoder;

use super::pieces::Pieces;

const MAGIC: u32 = 0x184D_2204;
const SKIPPABLE: std::ops::RangeInclusive<u32> = 0x184D_2A50..=0x184D_2A5F;
/// Maximum number of frames in one body. Setting up a frame may cost far more than decoding its
/// bytes.
const FRAMES_MAX: usize = 4_096;
/// Largest block that the format allows.
const BLOCK_BYTES_MAX: u32 = 4 << 20;

pub struct Decoder(FrameDecoder<Frames>);

impl Decoder {
    /// Checks that the body consists of complete lz4 frames, and opens a decoder for it.
    ///
    /// # Errors
    /// The body does not consist of complete frames.
    pub fn open(body: Pieces) -> io::Result<Self> {
        let segments = walk(body.clone())?;
        Ok(Self(FrameDecoder::new(Frames {
            body,
            segments: segments.into_iter().rev().collect(),
            taken: 0,
        })))
    }
}

impl Read for Decoder {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        loop {
            let before = self.0.get_ref().taken;
            let count = self.0.read(out)?;
            // 0 marks the end of a frame. Another one may follow.
            if count > 0 || out.is_empty() || self.0.get_ref().segments.is_empty() {
                return Ok(count);
            }
            if self.0.get_ref().taken == before {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}

/// A section of the body, with its length.
enum Segment {
    Frame(usize),
    Skip(usize),
}

/// Reads the body without its skippable frames.
struct Frames {
    body: Pieces,
    /// Remaining segments, in reverse order.
    segments: Vec<Segment>,
    /// Bytes that were read so far.
    taken: usize,
}

impl Read for Frames {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.segments.last_mut() {
                None => return Ok(0),
                Some(Segment::Skip(count)) => {
                    let count = *count;
                    self.body.skip(count)?;
                    self.segments.pop();
                }
                Some(Segment::Frame(left)) => {
                    let most = out.len().min(*left);
                    let count = self.body.read(&mut out[..most])?;
                    *left -= count;
                    self.taken += count;
                    if *left == 0 {
                        self.segments.pop();
                    }
                    return Ok(count);
                }
            }
        }
    }
}

fn walk(mut body: Pieces) -> io::Result<Vec<Segment>> {
    let mut segments = Vec::new();
    while !body.is_at_end() {
        if segments.len() == FRAMES_MAX {
            return Err(io::Error::other(format!("more than {FRAMES_MAX} frames")));
        }
        let magic = read_u32(&mut body)?;
        if SKIPPABLE.contains(&magic) {
            let length = read_u32(&mut body)? as usize;
            body.skip(length)?;
            segments.push(Segment::Skip(8 + length));
        } else if magic == MAGIC {
            segments.push(Segment::Frame(4 + walk_frame(&mut body)?));
        } else {
            return Err(io::Error::other(format!("a frame cannot start with {magic:#010x}")));
        }
    }
    // Drops trailing skippable frames. Otherwise the decoder would expect another frame after them.
    while let Some(Segment::Skip(_)) = segments.last() {
        segments.pop();
    }
    Ok(segments)
}

/// Skips over a frame whose magic number has been read, and returns its length.
fn walk_frame(body: &mut Pieces) -> io::Result<usize> {
    let mut descriptor = [0; 2];
    body.read_exact(&mut descriptor)?;
    let flag = |bit: u8| usize::from(descriptor[0] >> bit & 1);
    let rest = 8 * flag(3) + 4 * flag(0) + 1;
    body.skip(rest)?;
    let mut length = 2 + rest;
    loop {
        let size = read_u32(body)?;
        length += 4;
        if size == 0 {
            break;
        }
        let bytes = size & 0x7FFF_FFFF;
        if bytes > BLOCK_BYTES_MAX {
            return Err(io::Error::other(format!(
                "a block of {bytes} bytes; at most {BLOCK_BYTES_MAX}"
            )));
        }
        let block = bytes as usize + 4 * flag(4);
        body.skip(block)?;
        length += block;
    }
    let checksum = 4 * flag(2);
    body.skip(checksum)?;
    Ok(length + checksum)
}

fn read_u32(body: &mut Pieces) -> io::Result<u32> {
    let mut bytes = [0; 4];
    body.read_exact(&mut bytes)?;
    Ok(u32::from_le_bytes(bytes))
}
