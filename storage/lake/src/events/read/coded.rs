//! Reads many rows of a column at once, as plain numbers. Of a column with a dictionary it reads
//! the positions in the dictionary, so that no text is copied or compared.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parquet::basic::{Encoding, Type as Physical};
use parquet::column::page::{Page, PageMetadata, PageReader};
use parquet::column::reader::ColumnReaderImpl;
use parquet::data_type::{BoolType, DataType, Int32Type};
use parquet::errors::ParquetError;
use parquet::file::reader::RowGroupReader;
use parquet::schema::types::{ColumnDescriptor, Type};

use crate::events::column_reader::{Cell, invalid};

/// Reads some rows of a column. `of` converts the values, and `null` stands for a missing one.
pub(super) fn cells<D: DataType, T: Copy>(
    group: &dyn RowGroupReader,
    at: usize,
    rows: &Range<usize>,
    null: T,
    of: impl Fn(&D::T) -> T,
) -> Result<Vec<T>, ParquetError> {
    let reader = D::get_column_reader(group.get_column_reader(at)?);
    read(reader.ok_or_else(|| invalid("a column has another type"))?, rows, null, of)
}

fn read<D: DataType, T: Copy>(
    mut reader: ColumnReaderImpl<D>,
    rows: &Range<usize>,
    null: T,
    of: impl Fn(&D::T) -> T,
) -> Result<Vec<T>, ParquetError> {
    let (mut levels, mut values) = (Vec::new(), Vec::with_capacity(rows.len()));
    if reader.skip_records(rows.start)? != rows.start
        || reader.read_records(rows.len(), Some(&mut levels), None, &mut values)?.0 != rows.len()
    {
        return Err(invalid("a column ends early"));
    }
    if values.is_empty() {
        return Ok(vec![null; rows.len()]);
    }
    let mut values = values.iter().map(of);
    if values.len() == rows.len() {
        return Ok(values.collect());
    }
    let cell = |level: &i16| if *level == 0 { null } else { values.next().unwrap_or(null) };
    Ok(levels.iter().map(cell).collect())
}

/// Rows of a column as codes. Rows with the same code have the same value.
pub(super) struct Coded {
    /// 0 for null, otherwise one more than the position of the value.
    pub codes: Vec<u32>,
    values: Values,
}

enum Values {
    /// A dictionary page, and where its entries are.
    Texts(Bytes, Vec<Range<usize>>),
    Numbers(Vec<f64>),
    Booleans,
}

impl Values {
    /// Decodes a dictionary page.
    fn of(kind: Physical, page: Bytes, entries: usize) -> Option<Self> {
        if kind == Physical::DOUBLE {
            let numbers = page.as_chunks().0.get(..entries)?;
            return Some(Self::Numbers(numbers.iter().copied().map(f64::from_le_bytes).collect()));
        }
        let mut end = 0;
        let entry = |_| {
            let length = u32::from_le_bytes(*page.get(end..)?.first_chunk()?) as usize;
            let begin = end + size_of::<u32>();
            end = begin.checked_add(length).filter(|end| *end <= page.len())?;
            Some(begin..end)
        };
        let ranges = (0..entries).map(entry).collect::<Option<_>>()?;
        Some(Self::Texts(page, ranges))
    }
}

impl Coded {
    /// Reads some rows of a column of texts, numbers or booleans. `None` if not all of its values
    /// are in a dictionary, as happens if few of them are equal.
    pub fn read(
        group: &dyn RowGroupReader,
        at: usize,
        rows: &Range<usize>,
    ) -> Result<Option<Self>, ParquetError> {
        let column = group.metadata().column(at).column_descr();
        if column.physical_type() == Physical::BOOLEAN {
            let codes = cells::<BoolType, _>(group, at, rows, 0, |value| 1 + u32::from(*value))?;
            return Ok(Some(Self { codes, values: Values::Booleans }));
        }
        let mut stored = group.get_column_page_reader(at)?;
        let Some(Page::DictionaryPage { buf, num_values, encoding, .. }) =
            stored.get_next_page()?
        else {
            return Ok(None);
        };
        let values = Values::of(column.physical_type(), buf, num_values as usize)
            .ok_or_else(|| invalid("a dictionary ends early"))?;
        // The library does not tell positions in a dictionary. But it finds them if it is given the
        // same pages with a dictionary of the codes.
        let buf = (1..=num_values).flat_map(u32::to_le_bytes).collect();
        let mut pages =
            VecDeque::from([Page::DictionaryPage { buf, num_values, encoding, is_sorted: false }]);
        let mut end = 0;
        while end < rows.end
            && let Some(page) = stored.get_next_page()?
        {
            if !matches!(page.encoding(), Encoding::RLE_DICTIONARY | Encoding::PLAIN_DICTIONARY) {
                return Ok(None);
            }
            end += page.num_values() as usize;
            pages.push_back(page);
        }
        let kind = Arc::new(Type::primitive_type_builder("code", Physical::INT32).build()?);
        let column = ColumnDescriptor::new(kind, column.max_def_level(), 0, column.path().clone());
        let reader = ColumnReaderImpl::<Int32Type>::new(Arc::new(column), Box::new(Pages(pages)));
        Ok(Some(Self { codes: read(reader, rows, 0, |code| *code as u32)?, values }))
    }

    /// One more than the highest code.
    pub fn kinds(&self) -> usize {
        1 + match &self.values {
            Values::Texts(_, ranges) => ranges.len(),
            Values::Numbers(numbers) => numbers.len(),
            Values::Booleans => 2,
        }
    }

    /// The value that a code stands for.
    pub fn cell(&self, code: u32) -> Result<Option<Cell<'_>>, ParquetError> {
        let Some(at) = (code as usize).checked_sub(1) else { return Ok(None) };
        Ok(Some(match &self.values {
            Values::Texts(page, ranges) => Cell::Text(
                std::str::from_utf8(&page[ranges[at].clone()])
                    .map_err(|_| invalid("a text is none"))?,
            ),
            Values::Numbers(numbers) => Cell::Number(numbers[at]),
            Values::Booleans => Cell::Boolean(at == 1),
        }))
    }

    /// Like [`Self::cell`], for a column of texts.
    pub fn text(&self, code: u32) -> Result<Option<&str>, ParquetError> {
        Ok(if let Some(Cell::Text(text)) = self.cell(code)? { Some(text) } else { None })
    }
}

/// Pages that have been decompressed already.
struct Pages(VecDeque<Page>);

impl Iterator for Pages {
    type Item = Result<Page, ParquetError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.0.pop_front().map(Ok)
    }
}

impl PageReader for Pages {
    fn get_next_page(&mut self) -> Result<Option<Page>, ParquetError> {
        Ok(self.0.pop_front())
    }

    fn peek_next_page(&mut self) -> Result<Option<PageMetadata>, ParquetError> {
        Ok(self.0.front().map(|page| {
            let is_dict = page.is_dictionary_page();
            // No column of events has lists, so each value is a row.
            let rows = (!is_dict).then_some(page.num_values() as usize);
            PageMetadata { num_rows: rows, num_levels: rows, is_dict }
        }))
    }

    fn skip_next_page(&mut self) -> Result<(), ParquetError> {
        self.0.pop_front();
        Ok(())
    }
}
