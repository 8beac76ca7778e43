//! Reads a column of a row group in batches of rows.

use parquet::column::reader::{ColumnReaderImpl, get_typed_column_reader};
use parquet::data_type::DataType;
use parquet::errors::ParquetError;
use parquet::file::reader::RowGroupReader;

/// Number of rows in memory at a time.
const PIECE_ROWS: usize = 4_096;

pub struct Column<D: DataType> {
    name: &'static str,
    reader: ColumnReaderImpl<D>,
    values: std::vec::IntoIter<D::T>,
    levels: Vec<i16>,
    repeats: Vec<i16>,
    /// Number of rows in a batch.
    piece_rows: usize,
    /// Index of the next Parquet definition level to read.
    at: usize,
    /// Number of rows in the current batch that have not been read yet.
    rows: usize,
    /// Number of rows to skip before the next one is read.
    skipped: usize,
    /// Whether every row is null, so that nothing has to be decoded. Statistics count empty lists
    /// as null too, and we write none.
    is_null: bool,
}

impl<D: DataType> Column<D> {
    pub fn open(group: &dyn RowGroupReader, name: &'static str) -> Result<Self, ParquetError> {
        let columns = group.metadata().columns();
        let at = columns.iter().position(|column| {
            column.column_path().parts().first().is_some_and(|part| part == name)
        });
        Self::at(
            group,
            at.ok_or_else(|| ParquetError::General(format!("there is no column {name}")))?,
            name,
        )
    }

    /// Opens the column with index `at`. `name` is used in error messages.
    pub fn at(
        group: &dyn RowGroupReader,
        at: usize,
        name: &'static str,
    ) -> Result<Self, ParquetError> {
        let reader = get_typed_column_reader::<D>(group.get_column_reader(at)?);
        let (levels, repeats) = (Vec::new(), Vec::new());
        let about = group.metadata().column(at);
        let nulls = about.statistics().and_then(|known| known.null_count_opt());
        Ok(Self {
            name,
            reader,
            values: Vec::new().into_iter(),
            levels,
            repeats,
            piece_rows: PIECE_ROWS,
            at: 0,
            rows: 0,
            skipped: 0,
            is_null: nulls == Some(about.num_values() as u64),
        })
    }

    /// Sets the number of rows in memory at a time, for a column of long lists.
    #[must_use]
    pub fn in_pieces_of(self, piece_rows: usize) -> Self {
        Self { piece_rows, ..self }
    }

    /// Skips a row. This costs nothing until another row is read.
    pub fn skip(&mut self) {
        self.skipped += 1;
    }

    pub fn skip_rows(&mut self, rows: usize) {
        self.skipped += rows;
    }

    /// Reads the next rows of a required column at once. It must not be read row by row as well.
    pub fn next_rows(&mut self, rows: usize, out: &mut Vec<D::T>) -> Result<(), ParquetError> {
        debug_assert_eq!(self.rows, 0);
        out.clear();
        self.pass_skipped()?;
        let (read, ..) = self.reader.read_records(rows, None, None, out)?;
        if read == rows { Ok(()) } else { Err(self.ends_early()) }
    }

    /// Moves to the next row that is read.
    #[inline]
    fn begin(&mut self) -> Result<(), ParquetError> {
        if self.skipped > 0 || self.rows == 0 {
            self.seek()?;
        }
        self.rows -= 1;
        Ok(())
    }

    fn pass_skipped(&mut self) -> Result<(), ParquetError> {
        while self.skipped > 0 {
            if self.rows == 0 {
                let skipped = self.reader.skip_records(self.skipped)?;
                if skipped != std::mem::take(&mut self.skipped) {
                    return Err(self.ends_early());
                }
            } else {
                self.take(|_| ());
                self.rows -= 1;
                self.skipped -= 1;
            }
        }
        Ok(())
    }

    /// Passes the skipped rows, and decodes a batch if the current one has ended.
    fn seek(&mut self) -> Result<(), ParquetError> {
        self.pass_skipped()?;
        if self.rows == 0 {
            self.levels.clear();
            self.repeats.clear();
            let mut values = Vec::new();
            let (rows, ..) = self.reader.read_records(
                self.piece_rows,
                Some(&mut self.levels),
                Some(&mut self.repeats),
                &mut values,
            )?;
            if rows == 0 {
                return Err(self.ends_early());
            }
            (self.values, self.at, self.rows) = (values.into_iter(), 0, rows);
        }
        Ok(())
    }

    fn ends_early(&self) -> ParquetError {
        ParquetError::General(format!("column {} ends early", self.name))
    }

    /// Passes the values of the row to `each`. Returns whether the row is not null.
    #[inline]
    fn take(&mut self, mut each: impl FnMut(D::T)) -> bool {
        if self.levels.is_empty() {
            // A required column has no levels.
            self.values.next().into_iter().for_each(each);
            return true;
        }
        let begin = self.at;
        self.at += 1;
        if self.repeats.is_empty() {
            let is_there = self.levels.get(begin) == Some(&1);
            if is_there {
                self.values.next().into_iter().for_each(each);
            }
            return is_there;
        }
        while self.repeats.get(self.at) == Some(&1) {
            self.at += 1;
        }
        match self.levels.get(begin) {
            Some(2) => {
                (begin..self.at).filter_map(|_| self.values.next()).for_each(&mut each);
                true
            }
            level => level == Some(&1),
        }
    }

    /// Reads a value of a required column.
    pub fn required(&mut self) -> Result<D::T, ParquetError> {
        self.next()?.ok_or_else(|| self.ends_early())
    }

    /// Reads a value of an optional column.
    #[inline]
    pub fn next(&mut self) -> Result<Option<D::T>, ParquetError> {
        let mut value = None;
        self.next_list(|one| value = Some(one))?;
        Ok(value)
    }

    /// After [`Self::next`], passes the nulls that follow, as far as they are decoded. Returns
    /// their number.
    pub fn pass_nulls(&mut self) -> usize {
        if self.is_null {
            return usize::MAX;
        }
        let nulls = self.levels.iter().skip(self.at).take_while(|level| **level == 0).count();
        (self.at, self.rows) = (self.at + nulls, self.rows - nulls);
        nulls
    }

    /// Reads a row of a list column: passes the entries to `each` and returns whether there is a
    /// list.
    #[inline]
    pub fn next_list(&mut self, each: impl FnMut(D::T)) -> Result<bool, ParquetError> {
        if self.is_null {
            return Ok(false);
        }
        self.begin()?;
        Ok(self.take(each))
    }
}
