//! Compresses pages, each as suits its content.

use std::io;

use bytes::Bytes;
use parquet::column::page::{CompressedPage, Page, PageWriteSpec, PageWriter};
use parquet::errors::ParquetError;
use parquet::file::writer::{SerializedPageWriter, TrackedWrite};
use zstd::bulk::Compressor;
use zstd::zstd_safe::CParameter;

use crate::Packing;

/// A page ends at this many rows, so that readers can skip parts of a row group.
pub(super) const PAGE_ROWS: usize = 20_000;
/// A page ends when its values have this many bytes.
const PAGE_BYTES: usize = 1 << 20;
/// The same for [`Content::Hashes`], in bytes. Only repetitions within a page are found.
const HASHES_PAGE_BYTES: usize = 512 << 10;
const THOROUGH_HASHES_PAGE_BYTES: usize = 2 << 20;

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
}

impl Packer {
    pub fn new(packing: Packing) -> io::Result<Self> {
        Ok(Self {
            packing,
            is_thorough: false,
            chunk: Vec::new(),
            page: Vec::new(),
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

    /// Compresses and writes the current page. `page` gives it its header.
    pub fn write(
        &mut self,
        out: &mut TrackedWrite<Vec<u8>>,
        content: Content,
        page: impl FnOnce(Bytes) -> Page,
    ) -> Result<PageWriteSpec, ParquetError> {
        let page = CompressedPage::new(page(self.pack(content)?.into()), self.page.len());
        self.page.clear();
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
        compressor.compress(&self.page)
    }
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
}
