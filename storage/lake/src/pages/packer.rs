//! Compresses pages, each as suits its content.

use std::io;

use bytes::Bytes;
use parquet::column::page::{CompressedPage, Page, PageWriteSpec, PageWriter};
use parquet::errors::ParquetError;
use parquet::file::writer::{SerializedPageWriter, TrackedWrite};
use zstd::bulk::Compressor;
use zstd::zstd_safe::zstd_sys::ZSTD_EndDirective::{ZSTD_e_end, ZSTD_e_flush};
use zstd::zstd_safe::{CParameter, InBuffer, OutBuffer, compress_bound, get_error_name};

use crate::Packing;

/// A page ends at this many rows, so that readers can skip parts of a row group.
pub(super) const PAGE_ROWS: usize = 20_000;
/// A page ends when its values have this many bytes.
const PAGE_BYTES: usize = 1 << 20;
/// The same for [`Content::Hashes`], in bytes. Only repetitions within a page are found.
const HASHES_PAGE_BYTES: usize = 512 << 10;
const THOROUGH_HASHES_PAGE_BYTES: usize = 2 << 20;
/// Minimum size of a block that gets statistics of its own, in bytes. They take about 40.
const BLOCK_BYTES_MIN: usize = 512;

/// What a page holds, which decides how hard the compressor looks for repetitions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Content {
    Any,
    /// Positions in a dictionary. Some are more frequent than others, but sequences hardly repeat.
    Codes,
    /// Mostly random texts over a small alphabet. Short repetitions in them are accidents, which
    /// cost both time and space.
    Ids,
    /// A dictionary of such texts, where the length before each of them is worth finding.
    ListedIds,
    /// Random numbers of four bytes, some of which come again.
    Hashes,
}

/// The compressor and the buffers that all columns of a file use.
pub(super) struct Packer {
    pub packing: Packing,
    pub is_thorough: bool,
    pub chunk: Vec<u8>,
    pub page: Vec<u8>,
    /// See [`Self::end_block_at`].
    block_ends: Vec<usize>,
    compressor: Option<Compressor<'static>>,
}

impl Packer {
    pub fn new(packing: Packing) -> io::Result<Self> {
        Ok(Self {
            packing,
            is_thorough: false,
            chunk: Vec::new(),
            page: Vec::new(),
            block_ends: Vec::new(),
            compressor: (packing == Packing::Small).then(|| Compressor::new(1)).transpose()?,
        })
    }

    /// The number of rows, and of bytes of values, at which a page ends.
    pub fn page_limits(&self, content: Content) -> (usize, usize) {
        match content {
            Content::Hashes if self.is_thorough => (usize::MAX, THOROUGH_HASHES_PAGE_BYTES),
            Content::Hashes => (usize::MAX, HASHES_PAGE_BYTES),
            _ => (PAGE_ROWS, PAGE_BYTES),
        }
    }

    /// Notes that other bytes are frequent from this position of the page on. zstd has one table of
    /// frequencies for each block, so a thorough packer begins a new one there.
    pub fn end_block_at(&mut self, at: usize) {
        if self.is_thorough && at >= self.block_ends.last().unwrap_or(&0) + BLOCK_BYTES_MIN {
            self.block_ends.push(at);
        }
    }

    /// Compresses and writes the current page. `page` gives it its header.
    pub fn write(
        &mut self,
        out: &mut TrackedWrite<Vec<u8>>,
        content: Content,
        page: impl FnOnce(Bytes) -> Page,
    ) -> Result<PageWriteSpec, ParquetError> {
        let page = CompressedPage::new(page(self.pack(content)?.into()), self.page.len());
        self.page.clear();
        self.block_ends.clear();
        SerializedPageWriter::new(out).write_page(page)
    }

    fn pack(&mut self, content: Content) -> io::Result<Vec<u8>> {
        let Some(compressor) = &mut self.compressor else { return Ok(self.page.clone()) };
        // 0 is the default of the level.
        let (level, match_bytes_min, hash_bits) = match content {
            Content::Any if self.is_thorough => (9, 0, 0),
            Content::Any => (3, 0, 0),
            Content::Codes if self.is_thorough => (1, 7, 8),
            Content::Codes => (1, 0, 10),
            Content::Ids => (1, 7, 8),
            Content::ListedIds => (1, 5, 8),
            // Lower levels skip ahead where repetitions are rare, and then miss most of them.
            Content::Hashes if self.is_thorough => (5, 4, 20),
            Content::Hashes => (1, 4, 17),
        };
        compressor.set_parameter(CParameter::CompressionLevel(level))?;
        compressor.set_parameter(CParameter::MinMatch(match_bytes_min))?;
        compressor.set_parameter(CParameter::HashLog(hash_bits))?;
        self.block_ends.pop_if(|at| *at >= self.page.len());
        if self.block_ends.is_empty() {
            return compressor.compress(&self.page);
        }
        in_blocks(compressor, &self.page, &self.block_ends)
    }
}

/// Compresses a page into one frame, with blocks that end at these positions.
fn in_blocks(compressor: &mut Compressor<'_>, page: &[u8], ends: &[usize]) -> io::Result<Vec<u8>> {
    let (context, failed) =
        (compressor.context_mut(), |code| io::Error::other(get_error_name(code)));
    context.set_pledged_src_size(Some(page.len() as u64)).map_err(failed)?;
    let (mut packed, mut begin) = (Vec::new(), 0);
    for (end, step) in ends.iter().map(|end| (*end, ZSTD_e_flush)).chain([(page.len(), ZSTD_e_end)])
    {
        let (mut block, mut left) = (InBuffer::around(&page[begin..end]), 1);
        while left > 0 {
            packed.reserve(compress_bound(end - begin));
            let written = packed.len();
            let mut out = OutBuffer::around_pos(&mut packed, written);
            left = context.compress_stream2(&mut out, &mut block, step).map_err(failed)?;
        }
        begin = end;
    }
    Ok(packed)
}

#[cfg(test)]
mod tests {
    use tallymesh_protocol::hash::text_hash;

    use super::*;

    fn random(number: u64) -> u64 {
        text_hash(&number.to_le_bytes())
    }

    #[test]
    fn thorough_packing_finds_users_who_come_again_rarely() {
        let mut packer = Packer::new(Packing::Small).expect("begins");
        let user = |at| (random(random(at) % 120_000) as u32).to_le_bytes();
        packer.page = (0..160_000).flat_map(user).collect();
        let quick = packer.pack(Content::Hashes).expect("packs").len();
        packer.is_thorough = true;
        assert!(packer.pack(Content::Hashes).expect("packs").len() < quick / 100 * 93);
    }

    #[test]
    fn sections_with_different_bytes_get_their_own_blocks() {
        let mut packer = Packer::new(Packing::Small).expect("begins");
        packer.is_thorough = true;
        packer.page = (0..16_000).map(|at| (at / 2_000 * 32 + random(at) % 32) as u8).collect();
        let mixed = packer.pack(Content::Codes).expect("packs").len();
        (0..=16_000).step_by(2_000).for_each(|at| packer.end_block_at(at));
        let packed = packer.pack(Content::Codes).expect("packs");
        assert!(packed.len() < mixed / 4 * 3, "{} against {mixed}", packed.len());
        assert_eq!(zstd::bulk::decompress(&packed, 16_000).expect("unpacks"), packer.page);
    }
}
