//! Compresses pages, each as suits its content.

use std::io::{self, Write};

use bytes::Bytes;
use parquet::column::page::{CompressedPage, Page, PageWriteSpec, PageWriter};
use parquet::errors::ParquetError;
use parquet::file::writer::{SerializedPageWriter, TrackedWrite};
use zstd::bulk::Compressor;
use zstd::stream::write::Encoder;
use zstd::zstd_safe::CParameter;

use crate::Packing;

/// A page ends at this many rows, so that readers can skip parts of a row group.
pub(super) const PAGE_ROWS: usize = 20_000;
/// A page ends when its values have this many bytes.
const PAGE_BYTES: usize = 1 << 20;
/// The same for [`Content::Hashes`], in bytes. Only repetitions within a page are found.
const HASHES_PAGE_BYTES: usize = 512 << 10;
const THOROUGH_HASHES_PAGE_BYTES: usize = 2 << 20;
/// Minimum size of a section, in bytes. A shorter one does not pay for its table of codes.
const SECTION_BYTES_MIN: usize = 512;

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
    compressor: Option<Compressor<'static>>,
    /// Where the sections of the current page end, except the last.
    section_ends: Vec<usize>,
}

impl Packer {
    pub fn new(packing: Packing) -> io::Result<Self> {
        Ok(Self {
            packing,
            is_thorough: false,
            chunk: Vec::new(),
            page: Vec::new(),
            compressor: (packing == Packing::Small).then(|| Compressor::new(1)).transpose()?,
            section_ends: Vec::new(),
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

    /// Says that bytes of another kind follow in the current page. They get a zstd block of their
    /// own, because one Huffman code for both levels and values suits neither.
    pub fn end_section(&mut self) {
        if self.page.len() >= self.section_ends.last().unwrap_or(&0) + SECTION_BYTES_MIN {
            self.section_ends.push(self.page.len());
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
        self.section_ends.clear();
        SerializedPageWriter::new(out).write_page(page)
    }

    fn pack(&mut self, content: Content) -> io::Result<Vec<u8>> {
        let Some(compressor) = &mut self.compressor else { return Ok(self.page.clone()) };
        // 0 is the default of the level.
        let (level, match_bytes_min, hash_bits) = match content {
            Content::Any if self.is_thorough => (7, 0, 0),
            Content::Any => (3, 0, 0),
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
        if self.section_ends.is_empty() {
            // Unlike a stream, this does not copy the page.
            return compressor.compress(&self.page);
        }
        let out = Vec::with_capacity(self.page.len());
        let mut stream = Encoder::with_context(out, compressor.context_mut());
        stream.set_pledged_src_size(Some(self.page.len() as u64))?;
        let mut begin = 0;
        for &end in &self.section_ends {
            stream.write_all(&self.page[begin..end])?;
            stream.flush()?;
            begin = end;
        }
        stream.write_all(&self.page[begin..])?;
        stream.finish()
    }
}

#[cfg(test)]
mod tests {
    use tallymesh_protocol::hash::text_hash;

    use super::*;

    fn random(number: u64) -> u64 {
        text_hash(&number.to_le_bytes())
    }

    /// The compressed size of a page of hashes. Checks that it is one frame with its length, as
    /// readers expect.
    fn packed(packer: &mut Packer, sections: &[&[u8]]) -> usize {
        (packer.page, packer.section_ends) = Default::default();
        for section in sections {
            packer.end_section();
            packer.page.extend_from_slice(section);
        }
        let (packed, bytes) = (packer.pack(Content::Hashes).expect("packs"), packer.page.len());
        assert_eq!(zstd::zstd_safe::get_frame_content_size(&packed).ok(), Some(Some(bytes as u64)));
        assert!(zstd::bulk::decompress(&packed, bytes).expect("unpacks") == packer.page);
        packed.len()
    }

    #[test]
    fn levels_are_smaller_apart_from_values() {
        let mut packer = Packer::new(Packing::Small).expect("begins");
        let levels: Vec<u8> = (0..4_000).map(|at| random(at) as u8 & 0xf).collect();
        let values: Vec<u8> = (0..16_000).map(|at| random(at) as u8).collect();
        let apart = packed(&mut packer, &[&levels, &values]);
        // A page can end with its levels, if all its rows are null.
        packed(&mut packer, &[&levels, &[]]);
        assert!(apart + 500 < packed(&mut packer, &[&[levels, values].concat()]));
    }

    #[test]
    fn thorough_packing_finds_users_who_come_again_rarely() {
        let mut packer = Packer::new(Packing::Small).expect("begins");
        let user = |at| (random(random(at) % 120_000) as u32).to_le_bytes();
        let users: Vec<u8> = (0..160_000).flat_map(user).collect();
        let quick = packed(&mut packer, &[&users]);
        packer.is_thorough = true;
        assert!(packed(&mut packer, &[&users]) < quick / 100 * 93);
    }
}
