//! Reads events from a file: names and times first, everything else only for matching events.

mod coded;
mod count;

use std::borrow::Cow;
use std::ops::Range;

use bytes::Bytes;
use parquet::data_type::{BoolType, ByteArray, ByteArrayType, DoubleType, Int64Type};
use parquet::errors::ParquetError;
use parquet::file::reader::{FileReader, RowGroupReader};
use parquet::file::serialized_reader::SerializedFileReader;
use parquet::file::statistics::Statistics;
use tallymesh_protocol::event::Event;
use tallymesh_protocol::query::events::TextsRead;
use tallymesh_protocol::weight::Weight;
use tallymesh_storage::raw::{Counted, Looked, OpenRaw, RawEvent, Tally};
use tallymesh_storage::windows::ScanStopped;

use super::TEXTS;
use super::column_reader::{Early, OwnCells, OwnColumn, invalid, text};
use crate::content::Content;
use crate::open::OpenFile;
use crate::windows::read::column::Column;
use crate::windows::schema::{VERSION, VERSION_KEY};

pub struct ParquetEvents {
    name: String,
    file: SerializedFileReader<Content>,
    own: Vec<OwnColumn>,
}

/// Why reading stopped: the file has an error, or the caller ended the scan.
enum Stopped {
    File(ParquetError),
    Asker(ScanStopped),
}

impl From<ParquetError> for Stopped {
    fn from(error: ParquetError) -> Self {
        Self::File(error)
    }
}

/// For each of [`TEXTS`], whether it is needed.
fn looked_at(texts: TextsRead) -> [bool; TEXTS.len()] {
    let TextsRead { ids, people, sessions, dimensions } = texts;
    [ids, people, people, sessions, dimensions, dimensions, dimensions, ids, true]
}

/// Position of the properties in [`TEXTS`].
const PROPERTIES: usize = 8;

impl ParquetEvents {
    /// Opens a file that is in memory.
    ///
    /// # Errors
    /// The bytes are not a file of this kind and version.
    pub fn open(name: &str, bytes: Bytes) -> Result<Self, ParquetError> {
        Self::of(name, Content::in_memory(bytes))
    }

    fn of(name: &str, content: Content) -> Result<Self, ParquetError> {
        let file = SerializedFileReader::new(content)?;
        let about = file.metadata().file_metadata();
        let version = about
            .key_value_metadata()
            .into_iter()
            .flatten()
            .find(|fact| fact.key == VERSION_KEY)
            .and_then(|fact| fact.value.as_deref());
        let own = OwnColumn::all(file.metadata()).filter(|_| version == Some(VERSION));
        let own = own.ok_or_else(|| invalid("its version or its columns are not known here"))?;
        Ok(Self { name: name.to_owned(), file, own })
    }

    /// Whether a row group may have events in a time range, judging by its statistics.
    fn may_be_of(&self, group: usize, times: &Range<i64>) -> bool {
        let columns = self.file.metadata().row_group(group).columns();
        let time = columns
            .iter()
            .find(|column| column.column_path().string() == "time")
            .and_then(|column| column.statistics());
        let Some(Statistics::Int64(known)) = time else { return true };
        known.min_opt().is_none_or(|first| first.div_euclid(1_000) < times.end)
            && known.max_opt().is_none_or(|last| last.div_euclid(1_000) >= times.start)
    }

    fn read_group(
        &self,
        group: usize,
        looked: &Looked<'_>,
        times: &Range<i64>,
        has_name: &dyn Fn(&str) -> bool,
        each: &mut dyn FnMut(&RawEvent<'_>) -> Result<(), ScanStopped>,
    ) -> Result<(), Stopped> {
        let early = Early::of(looked.filters, &self.file, &self.own, group);
        if !self.may_be_of(group, times)
            || !early.iter().all(|early| early.may_pass(self.file.metadata().row_group(group)))
        {
            return Ok(());
        }
        let group = self.file.get_row_group(group)?;
        let group: &dyn RowGroupReader = &*group;
        let (mut names, mut all_times) = (
            Column::<ByteArrayType>::open(group, "event")?,
            Column::<Int64Type>::open(group, "time")?,
        );
        let mut wanted = Vec::with_capacity(group.metadata().num_rows().max(0) as usize);
        for _ in 0..group.metadata().num_rows() {
            let (name, time_ms) = (names.required()?, all_times.required()?.div_euclid(1_000));
            let is_wanted = times.contains(&time_ms) && has_name(text(&name)?);
            wanted.push(is_wanted.then_some((name, time_ms)));
        }
        for early in &early {
            early.narrow(group, &mut wanted)?;
        }
        if wanted.iter().all(Option::is_none) {
            return Ok(());
        }
        let (mut own, needs_json) = OwnCells::open(group, &self.own, looked.properties)?;
        let mut is_read = looked_at(looked.texts);
        is_read[PROPERTIES] = needs_json;
        let mut texts = TEXTS
            .into_iter()
            .map(|name| Column::<ByteArrayType>::open(group, name))
            .collect::<Result<Vec<_>, _>>()?;
        let mut received = Column::<Int64Type>::open(group, "received")?;
        let mut numbers = Column::<Int64Type>::open(group, "number")?;
        let (mut values, mut weights) = (
            Column::<DoubleType>::open(group, "value")?,
            Column::<DoubleType>::open(group, "weight")?,
        );
        let mut cut = Column::<BoolType>::open(group, "properties_omitted")?;
        for wanted in wanted {
            let Some((name, time_ms)) = wanted else {
                texts.iter_mut().for_each(Column::skip);
                own.skip();
                [&mut received, &mut numbers].into_iter().for_each(Column::skip);
                [&mut values, &mut weights].into_iter().for_each(Column::skip);
                cut.skip();
                continue;
            };
            let mut row: [Option<ByteArray>; TEXTS.len()] = Default::default();
            for ((field, column), is_read) in row.iter_mut().zip(&mut texts).zip(is_read) {
                // A column is only decompressed if some row of it is read.
                if is_read { *field = column.next()? } else { column.skip() }
            }
            let mut fields: [Option<&str>; TEXTS.len()] = Default::default();
            for (field, bytes) in fields.iter_mut().zip(&row) {
                *field = bytes.as_ref().map(text).transpose()?;
            }
            let field = |at: usize| fields[at];
            let owned = |at: usize| field(at).map(Cow::Borrowed);
            let weight = weights
                .next()?
                .map_or(Some(Weight::default()), Weight::of)
                .ok_or_else(|| invalid("a weight is out of range"))?;
            let event = Event {
                event_id: owned(0),
                name: Cow::Borrowed(text(&name)?),
                timestamp_ms: Some(time_ms),
                user_id: owned(1),
                anonymous_id: owned(2),
                session_id: owned(3),
                source: owned(4),
                device_type: owned(5),
                country_code: owned(6),
                schema_version: owned(7),
                properties: own.next(field(PROPERTIES))?,
                value: values.next()?,
                weight,
                raw: "",
                has_extra_fields: false,
            };
            let received_ms = received.required()?.div_euclid(1_000);
            let raw = RawEvent {
                event,
                number: numbers.required()? as u64,
                received_ms,
                is_cut: cut.required()?,
            };
            each(&raw).map_err(Stopped::Asker)?;
        }
        Ok(())
    }
}

impl OpenFile for ParquetEvents {
    const CONTENT_BYTES_MAX: u64 = 7 << 20;

    fn decode(name: &str, content: Content) -> Result<Self, ParquetError> {
        Self::of(name, content)
    }

    fn decoded_bytes(&self) -> usize {
        self.file.metadata().memory_size()
    }
}

impl OpenRaw for ParquetEvents {
    fn read_looked(
        &self,
        looked: &Looked<'_>,
        times: Range<i64>,
        has_name: &dyn Fn(&str) -> bool,
        each: &mut dyn FnMut(&RawEvent<'_>) -> Result<(), ScanStopped>,
    ) -> Result<(), ScanStopped> {
        self.each_group(|group| self.read_group(group, looked, &times, has_name, each))
    }

    fn count(&self, counted: &Counted<'_>, tally: &mut dyn Tally) -> Result<(), ScanStopped> {
        self.each_group(|group| self.count_group(group, counted, tally))
    }
}

impl ParquetEvents {
    fn each_group(
        &self,
        mut read: impl FnMut(usize) -> Result<(), Stopped>,
    ) -> Result<(), ScanStopped> {
        for group in 0..self.file.num_row_groups() {
            match read(group) {
                Ok(()) => {}
                Err(Stopped::Asker(stopped)) => return Err(stopped),
                Err(Stopped::File(error)) => {
                    tracing::error!(
                        file = self.name, group, %error, "a file of raw events cannot be read"
                    );
                    return Err(ScanStopped::History);
                }
            }
        }
        Ok(())
    }
}
