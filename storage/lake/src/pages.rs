//! Encodes columns as Parquet pages, with their statistics and page indexes. The `parquet` crate
//! writes the page headers and the footer.
//!
//! That crate's column writer takes a reference-counted buffer for every text, and hashes and
//! compares it again in every row. Here a repeated text is a number in a [`Dictionary`] from the
//! start, and one compressor serves all columns, which makes writing several times as fast.

mod bounds;
mod dictionary;
mod encodings;
mod levels;
mod numbers;
mod packer;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parquet::basic::{Encoding, PageType};
use parquet::column::page::Page;
use parquet::column::writer::ColumnCloseResult;
use parquet::errors::ParquetError;
use parquet::file::metadata::{
    ColumnChunkMetaData, KeyValue, OffsetIndexBuilder, PageEncodingStats, SortingColumn,
};
use parquet::file::properties::WriterProperties;
use parquet::file::writer::{SerializedFileWriter, SerializedRowGroupWriter, TrackedWrite};
use parquet::schema::types::{ColumnDescPtr, Type};

use crate::Packing;
use bounds::{Bounds, Number, PageFacts, of_numbers, of_texts};
pub(crate) use dictionary::{Dictionary, ShortText, TextList};
use encodings::{put_bits, put_deltas, put_levels, put_runs, put_text};
pub(crate) use levels::{Levels, Optional};
use numbers::{codes_of, sort_by_bytes};
use packer::{Content, Packer};

/// Number of levels after which the size of a page is checked.
const STEP_LEVELS: usize = 160;
/// Maximum size of a column's dictionary, in bytes. A column with a larger one has none.
const DICTIONARY_BYTES_MAX: usize = 4 << 20;
/// Stands for a text that is not in the dictionary of a column yet.
const UNUSED: u32 = u32::MAX;

type Outcome = Result<(), ParquetError>;

/// How a column is stored, apart from its encoding.
#[derive(Clone, Copy)]
pub(crate) struct Style {
    content: Content,
    has_statistics: bool,
    /// Whether each of [`Group::sections`] has other frequent values.
    has_sections: bool,
}

impl Style {
    pub const USUAL: Self =
        Self { content: Content::Any, has_statistics: true, has_sections: false };
    pub const IDS: Self = Self { content: Content::Ids, ..Self::USUAL };
    pub const HASHES: Self = Self { content: Content::Hashes, ..Self::USUAL }.unordered();
    pub const DIMENSION: Self = Self { has_sections: true, ..Self::USUAL };

    /// Leaves out the minimum and maximum, for values without a meaningful order.
    pub const fn unordered(self) -> Self {
        Self { has_statistics: false, ..self }
    }
}

/// Writes a file into memory.
pub(crate) struct FileWriter {
    out: SerializedFileWriter<Vec<u8>>,
    packer: Packer,
}

impl FileWriter {
    /// Begins a file whose rows are ordered by the columns `sorted_by`. Room for `expected_bytes`
    /// is reserved, because growing copies everything into new pages of memory.
    pub fn new(
        schema: Arc<Type>,
        packing: Packing,
        sorted_by: Range<i32>,
        facts: Vec<(&str, String)>,
        expected_bytes: usize,
    ) -> Result<Self, ParquetError> {
        let facts = facts.into_iter().map(|(name, fact)| KeyValue::new(name.to_owned(), fact));
        let sorted = sorted_by.map(|column_idx| SortingColumn {
            column_idx,
            descending: false,
            nulls_first: false,
        });
        let properties = WriterProperties::builder()
            // Java's library warns about any other form.
            .set_created_by(concat!("tallymesh version ", env!("CARGO_PKG_VERSION")).to_owned())
            .set_sorting_columns(Some(sorted.collect()))
            .set_key_value_metadata(Some(facts.collect()))
            .build();
        let bytes = Vec::with_capacity(expected_bytes);
        let out = SerializedFileWriter::new(bytes, schema, Arc::new(properties))?;
        Ok(Self { out, packer: Packer::new(packing)? })
    }

    /// Makes the following row groups smaller, for more time.
    pub fn pack_thoroughly(&mut self) {
        self.packer.is_thorough = true;
    }

    /// Writes a row group. `write` has to write all columns, in the order of the schema.
    pub fn group(&mut self, write: impl FnOnce(&mut Group<'_>) -> Outcome) -> Outcome {
        let columns = Vec::from(self.out.schema_descr().columns()).into_iter();
        let out = self.out.next_row_group()?;
        let mut group = Group { out, columns, packer: &mut self.packer, sections: Vec::new() };
        write(&mut group)?;
        group.out.close().map(drop)
    }

    /// The file, for what comes after the last row group.
    pub fn into_end(self) -> SerializedFileWriter<Vec<u8>> {
        self.out
    }
}

/// A column as [`Group::chunk`] needs it. The functions take a range of its values.
struct Encoded<'a, 'v> {
    values: usize,
    encoding: Encoding,
    /// Number of entries in the dictionary, which is the packer's current page.
    entries: Option<usize>,
    bytes: &'a dyn Fn(Range<usize>) -> usize,
    encode: &'a dyn Fn(Range<usize>, &mut Vec<u8>),
    bounds: &'a mut dyn FnMut(Range<usize>) -> Bounds<'v>,
}

/// The part of a column that is in one page.
#[derive(Default)]
struct Cut {
    levels: Range<usize>,
    values: Range<usize>,
    rows: usize,
}

impl Cut {
    /// The page after this one. It ends between two rows.
    fn next(
        &self,
        column: &Encoded<'_, '_>,
        levels: Levels<'_>,
        top: u8,
        (rows_max, bytes_max): (usize, usize),
    ) -> Option<Self> {
        let count =
            |of: &[u8], level: u8| of.iter().map(|one| u32::from(*one == level)).sum::<u32>();
        let all = if top == 0 { column.values } else { levels.defined.len() };
        let (mut at, mut value, mut rows, mut bytes) = (self.levels.end, self.values.end, 0, 0);
        while at < all && rows < rows_max && bytes < bytes_max {
            let mut end = all.min(at + STEP_LEVELS);
            while levels.repeats.get(end).is_some_and(|level| *level > 0) {
                end += 1;
            }
            let count = |of: &[u8], level| of.get(at..end).map(|of| count(of, level) as usize);
            let values = count(levels.defined, top).unwrap_or(end - at);
            rows += count(levels.repeats, 0).unwrap_or(end - at);
            bytes += (column.bytes)(value..value + values);
            (at, value) = (end, value + values);
        }
        (rows > 0).then_some(Self {
            levels: self.levels.end..at,
            values: self.values.end..value,
            rows,
        })
    }
}

/// Writes the columns of a row group, one with each call.
pub(crate) struct Group<'a> {
    out: SerializedRowGroupWriter<'a, Vec<u8>>,
    columns: std::vec::IntoIter<ColumnDescPtr>,
    packer: &'a mut Packer,
    /// The rows at which another metric begins, in order.
    pub sections: Vec<usize>,
}

impl Group<'_> {
    /// Writes numbers with a dictionary.
    pub fn numbers<T: Number>(&mut self, values: &[T], levels: Levels<'_>) -> Outcome {
        let (mut entries, mut codes) = codes_of(values);
        if T::IS_DOUBLE && self.packer.packing == Packing::Small {
            sort_by_bytes(&mut entries, &mut codes);
        }
        entries.iter().for_each(|value| value.put(&mut self.packer.page));
        if self.packer.page.len() > DICTIONARY_BYTES_MAX {
            self.packer.page.clear();
            return self.plain_numbers(values, levels, Style::USUAL);
        }
        self.codes(&codes, entries.len(), levels, Style::USUAL, &mut |of| {
            let is_constant = entries.len() == 1 && !of.is_empty();
            of_numbers(if is_constant { &entries } else { &values[of] })
        })
    }

    pub fn plain_numbers<T: Number>(
        &mut self,
        values: &[T],
        levels: Levels<'_>,
        style: Style,
    ) -> Outcome {
        let column = Encoded {
            values: values.len(),
            encoding: Encoding::PLAIN,
            entries: None,
            bytes: &|of| size_of_val(&values[of]),
            encode: &|of, out| values[of].iter().for_each(|value| value.put(out)),
            bounds: &mut |of| of_numbers(&values[of]),
        };
        self.chunk(column, levels, style)
    }

    /// Writes integers as the differences between neighbours.
    pub fn deltas<T: Number + Into<i64>>(&mut self, values: &[T], levels: Levels<'_>) -> Outcome {
        self.deltas_in(values, levels, 1)
    }

    /// Like [`Self::deltas`], where the same few differences come again and again. Each takes whole
    /// bytes, so that the compressor recognises them.
    pub fn steps<T: Number + Into<i64>>(&mut self, values: &[T], levels: Levels<'_>) -> Outcome {
        let unit_bits = if self.packer.packing == Packing::Small { u8::BITS } else { 1 };
        self.deltas_in(values, levels, unit_bits)
    }

    fn deltas_in<T: Number + Into<i64>>(
        &mut self,
        values: &[T],
        levels: Levels<'_>,
        unit_bits: u32,
    ) -> Outcome {
        let column = Encoded {
            values: values.len(),
            encoding: Encoding::DELTA_BINARY_PACKED,
            entries: None,
            bytes: &|of| size_of_val(&values[of]),
            encode: &|of, out| put_deltas(out, &values[of], unit_bits),
            bounds: &mut |of| of_numbers(&values[of]),
        };
        self.chunk(column, levels, Style::USUAL)
    }

    pub fn booleans(&mut self, values: &[bool], levels: Levels<'_>) -> Outcome {
        let column = Encoded {
            values: values.len(),
            encoding: Encoding::PLAIN,
            entries: None,
            bytes: &|of| of.len() / 8,
            encode: &|of, out| put_bits(out, values[of].iter().map(|is| u64::from(*is)), 1),
            bounds: &mut |of| of_numbers(&values[of]),
        };
        self.chunk(column, levels, Style::USUAL)
    }

    /// Writes the texts with these codes. The column's own dictionary has only those that it uses.
    pub fn coded(
        &mut self,
        texts: &TextList,
        codes: &[u32],
        levels: Levels<'_>,
        style: Style,
    ) -> Outcome {
        let (mut own_of, mut entries) = (vec![UNUSED; texts.len()], 0);
        let mut own = codes.to_vec();
        for code in &mut own {
            let slot = &mut own_of[*code as usize];
            if *slot == UNUSED {
                (*slot, entries) = (entries, entries + 1);
                put_text(&mut self.packer.page, texts.get(*code));
                if self.packer.page.len() > DICTIONARY_BYTES_MAX {
                    self.packer.page.clear();
                    let texts: Vec<&[u8]> = codes.iter().map(|code| texts.get(*code)).collect();
                    return self.plain_texts(&texts, levels, style);
                }
            }
            *code = *slot;
        }
        // Each text is compared once in a page, however often it occurs there.
        let (mut seen_in, mut page) = (own_of, 0);
        seen_in.fill(0);
        self.codes(&own, entries as usize, levels, style, &mut |of| {
            page += 1;
            let mut distinct = Vec::new();
            for code in &codes[of] {
                if seen_in[*code as usize] != page {
                    seen_in[*code as usize] = page;
                    distinct.push(texts.get(*code));
                    if distinct.len() == entries as usize {
                        break;
                    }
                }
            }
            of_texts(distinct.into_iter())
        })
    }

    /// Writes texts with a dictionary, unless that would be too large.
    pub fn texts(&mut self, texts: &[&[u8]], levels: Levels<'_>, style: Style) -> Outcome {
        let (mut dictionary, mut codes) = (Dictionary::default(), Vec::with_capacity(texts.len()));
        for text in texts {
            codes.push(dictionary.code_of(text));
            if dictionary.texts().bytes() > DICTIONARY_BYTES_MAX {
                return self.plain_texts(texts, levels, style);
            }
        }
        self.coded(dictionary.texts(), &codes, levels, style)
    }

    fn plain_texts(&mut self, texts: &[&[u8]], levels: Levels<'_>, style: Style) -> Outcome {
        let column = Encoded {
            values: texts.len(),
            encoding: Encoding::PLAIN,
            entries: None,
            bytes: &|of| texts[of].iter().map(|text| text.len()).sum(),
            encode: &|of, out| texts[of].iter().for_each(|text| put_text(out, text)),
            bounds: &mut |of| of_texts(texts[of].iter().copied()),
        };
        self.chunk(column, levels, style)
    }

    /// Writes texts that hardly repeat. Their lengths are stored apart, which compresses better.
    pub fn distinct_texts(&mut self, texts: &[&[u8]], levels: Levels<'_>, style: Style) -> Outcome {
        let lengths: Vec<i32> = texts.iter().map(|text| text.len() as i32).collect();
        let column = Encoded {
            values: texts.len(),
            encoding: Encoding::DELTA_LENGTH_BYTE_ARRAY,
            entries: None,
            bytes: &|of| lengths[of].iter().map(|length| *length as usize).sum(),
            encode: &|of, out| {
                put_deltas(out, &lengths[of.clone()], 1);
                texts[of].iter().for_each(|text| out.extend_from_slice(text));
            },
            bounds: &mut |of| of_texts(texts[of].iter().copied()),
        };
        self.chunk(column, levels, style)
    }

    /// Like [`Self::distinct_texts`], for ids that `spell` turns into texts of one length. The
    /// column has no statistics.
    pub fn spelled_ids<T, const BYTES: usize>(
        &mut self,
        ids: &[T],
        spell: impl Fn(&T) -> [u8; BYTES],
        levels: Levels<'_>,
    ) -> Outcome {
        let column = Encoded {
            values: ids.len(),
            encoding: Encoding::DELTA_LENGTH_BYTE_ARRAY,
            entries: None,
            bytes: &|of| of.len() * BYTES,
            encode: &|of, out| {
                put_deltas(out, &vec![BYTES as i32; of.len()], 1);
                out.reserve(of.len() * BYTES);
                ids[of].iter().for_each(|id| out.extend_from_slice(&spell(id)));
            },
            bounds: &mut |_| None,
        };
        self.chunk(column, levels, Style::IDS.unordered())
    }

    /// Writes positions in the dictionary that is the packer's current page.
    fn codes<'v>(
        &mut self,
        codes: &[u32],
        entries: usize,
        levels: Levels<'_>,
        style: Style,
        bounds: &mut dyn FnMut(Range<usize>) -> Bounds<'v>,
    ) -> Outcome {
        let width = entries.max(2).next_power_of_two().ilog2();
        // The compressor counts bytes, so it sees which codes are frequent only if none spans two.
        let width = if width < u8::BITS { width.next_power_of_two() } else { width };
        let column = Encoded {
            values: codes.len(),
            encoding: Encoding::RLE_DICTIONARY,
            entries: Some(entries),
            bytes: &|of| of.len() * width as usize / 8,
            encode: &|of, out| {
                out.push(width as u8);
                put_runs(out, &codes[of], width);
            },
            bounds,
        };
        self.chunk(column, levels, style)
    }

    /// Ends a block about where each section does. The page has these rows from byte `begin` on.
    fn end_sections(&mut self, rows: Range<usize>, begin: usize) {
        let bytes = self.packer.page.len() - begin;
        for row in self.sections.iter().filter(|row| rows.contains(row)) {
            self.packer.end_block_at(begin + (row - rows.start) * bytes / rows.len());
        }
    }

    /// Writes the pages of the next column, and describes them for the footer.
    fn chunk(&mut self, column: Encoded<'_, '_>, levels: Levels<'_>, style: Style) -> Outcome {
        let invalid = |what: &str| ParquetError::General(what.to_owned());
        let about = self.columns.next().ok_or_else(|| invalid("the schema has fewer columns"))?;
        let (top, top_repeat) = (about.max_def_level() as u8, about.max_rep_level() as u8);
        let encoding = column.encoding;
        let mut out = TrackedWrite::new(std::mem::take(&mut self.packer.chunk));
        let (mut encodings, mut kinds, mut unpacked) = (vec![encoding], Vec::new(), 0);
        if top > 0 {
            encodings.push(Encoding::RLE);
        }
        let mut content = style.content;
        if let Some(entries) = column.entries {
            if content == Content::Ids {
                content = Content::ListedIds;
            }
            let (num_values, encoding) = (entries as u32, Encoding::PLAIN);
            let page = |buf| Page::DictionaryPage { buf, num_values, encoding, is_sorted: false };
            unpacked += self.packer.write(&mut out, content, page)?.uncompressed_size;
            encodings.push(encoding);
            kinds.push(PageEncodingStats {
                page_type: PageType::DICTIONARY_PAGE,
                encoding,
                count: 1,
            });
            content = Content::Codes;
        }
        let first_page = out.bytes_written();
        let (mut cut, mut rows, mut pages) = (Cut::default(), 0, Vec::new());
        let mut offsets = OffsetIndexBuilder::new();
        let mut limits = self.packer.page_limits(style.content);
        // There is nothing to skip in a column that has one value at most.
        if column.entries.is_some_and(|entries| entries <= 1) {
            limits.0 = usize::MAX;
        }
        while let Some(next) = cut.next(&column, levels, top, limits) {
            cut = next;
            for (levels, top) in [(levels.repeats, top_repeat), (levels.defined, top)] {
                if top > 0 {
                    put_levels(&mut self.packer.page, &levels[cut.levels.clone()], top);
                    self.packer.end_block_at(self.packer.page.len());
                }
            }
            let begin = self.packer.page.len();
            (column.encode)(cut.values.clone(), &mut self.packer.page);
            if style.has_sections {
                self.end_sections(rows..rows + cut.rows, begin);
            }
            let written = self.packer.write(&mut out, content, |buf| Page::DataPage {
                buf,
                num_values: cut.levels.len() as u32,
                encoding,
                def_level_encoding: Encoding::RLE,
                rep_level_encoding: Encoding::RLE,
                statistics: None,
            })?;
            offsets.append_row_count(cut.rows as i64);
            offsets.append_offset_and_size(written.offset as i64, written.compressed_size as i32);
            let bounds = style.has_statistics.then(|| (column.bounds)(cut.values.clone()));
            let nulls = (cut.levels.len() - cut.values.len()) as u64;
            pages.push(PageFacts { bounds: bounds.flatten(), nulls });
            (rows, unpacked) = (rows + cut.rows, unpacked + written.uncompressed_size);
        }
        if cut.values.end != column.values {
            return Err(invalid("the levels of a column do not fit its values"));
        }
        let count = pages.len() as i32;
        kinds.push(PageEncodingStats { page_type: PageType::DATA_PAGE, encoding, count });
        let bytes = Bytes::from(out.into_inner()?);
        let mut metadata = ColumnChunkMetaData::builder(about.clone())
            .set_compression(self.packer.packing.compression())
            .set_encodings(encodings)
            .set_page_encoding_stats(kinds)
            .set_total_compressed_size(bytes.len() as i64)
            .set_total_uncompressed_size(unpacked as i64)
            .set_num_values(cut.levels.end as i64)
            .set_data_page_offset(first_page as i64)
            .set_dictionary_page_offset(column.entries.map(|_| 0));
        let mut column_index = None;
        if style.has_statistics {
            metadata = metadata.set_statistics(bounds::statistics(&about, &pages));
            column_index = bounds::index(about.physical_type(), &pages)?;
        }
        let close = ColumnCloseResult {
            bytes_written: bytes.len() as u64,
            rows_written: rows as u64,
            metadata: metadata.build()?,
            bloom_filter: None,
            column_index,
            offset_index: Some(offsets.build()),
        };
        self.out.append_column(&bytes, close)?;
        self.packer.chunk = bytes.into();
        self.packer.chunk.clear();
        Ok(())
    }
}
