//! Reads the property columns of a file of raw events. It puts their values back into each event's
//! JSON, and evaluates filters on a column before the rest of an event is read.

use parquet::basic::Type as Physical;
use parquet::data_type::{BoolType, ByteArray, ByteArrayType, DataType, DoubleType};
use parquet::errors::ParquetError;
use parquet::file::metadata::{ColumnChunkMetaData, ParquetMetaData, RowGroupMetaData};
use parquet::file::reader::{FileReader, RowGroupReader};
use parquet::file::serialized_reader::SerializedFileReader;
use parquet::file::statistics::Statistics;
use tallymesh_protocol::cardinality::OTHER;
use tallymesh_protocol::definition::FieldRef;
use tallymesh_protocol::event::parse::each_member;
use tallymesh_protocol::filter::Filter;
use tallymesh_protocol::limits::DIMENSION_BYTES_MAX;

use super::split::inner;
use super::{PROPERTIES_KEY, SCHEMA};
use crate::content::Content;
use crate::windows::read::column::Column;

/// A property that has a column in a file.
pub(super) struct OwnColumn {
    name: String,
    /// The beginning of its JSON member: `"page":`.
    begin: String,
    kind: Physical,
    /// Position among all columns of the file.
    pub at: usize,
    /// Whether some events have the property in their JSON, instead of or in addition to the
    /// column.
    is_astray: bool,
}

impl OwnColumn {
    /// The property columns of a file. `None` if the metadata does not match the columns.
    pub fn all(file: &ParquetMetaData) -> Option<Vec<Self>> {
        let about = file.file_metadata();
        let (fields, usual) = (about.schema().get_fields(), SCHEMA.get_fields());
        let own = fields.strip_prefix(usual)?;
        let said = about
            .key_value_metadata()
            .into_iter()
            .flatten()
            .find(|fact| fact.key == PROPERTIES_KEY);
        let said: Vec<(String, bool)> = match said.and_then(|fact| fact.value.as_deref()) {
            Some(said) => serde_json::from_str(said).ok()?,
            None => Vec::new(),
        };
        if said.len() != own.len()
            || own.iter().any(|field| !field.is_primitive() || !field.is_optional())
        {
            return None;
        }
        let mut all = Vec::with_capacity(own.len());
        for ((at, (name, is_astray)), field) in (usual.len()..).zip(said).zip(own) {
            let kind = field.get_physical_type();
            if !matches!(kind, Physical::BYTE_ARRAY | Physical::DOUBLE | Physical::BOOLEAN) {
                return None;
            }
            all.push(Self {
                begin: format!("{}:", serde_json::Value::from(name.as_str())),
                name,
                kind,
                at,
                is_astray,
            });
        }
        Some(all)
    }

    /// The columns of some properties, or of all. Also returns whether the JSON column has to be
    /// read.
    pub fn read<'f>(all: &'f [Self], names: Option<&[String]>) -> (Vec<&'f Self>, bool) {
        let is_read = |own: &&Self| names.is_none_or(|names| names.contains(&own.name));
        let is_whole = |name: &String| all.iter().any(|own| own.name == *name && !own.is_astray);
        let needs_json = names.is_none_or(|names| !names.iter().all(is_whole));
        (all.iter().filter(is_read).collect(), needs_json)
    }

    /// Appends a member to the JSON of an event, which [`close`] completes. `rest` is the event's
    /// value in the JSON column.
    pub fn put(
        &self,
        json: &mut String,
        cell: Cell<'_>,
        rest: Option<&str>,
    ) -> Result<(), ParquetError> {
        // The original text in the JSON column takes precedence.
        if self.is_astray && rest.is_some_and(|rest| has_member(rest, &self.name)) {
            return Ok(());
        }
        json.push(if json.is_empty() { '{' } else { ',' });
        json.push_str(&self.begin);
        match cell {
            Cell::Text(value) => put_text(json, value)?,
            Cell::Number(value) => json.push_str(&value.to_string()),
            Cell::Boolean(value) => json.push_str(if value { "true" } else { "false" }),
        }
        Ok(())
    }
}

/// A value in a column.
#[derive(Clone, Copy)]
pub(super) enum Cell<'a> {
    Text(&'a str),
    Number(f64),
    Boolean(bool),
}

/// Returns the properties of an event: the members in `json`, and those of `rest`.
pub(super) fn close<'r>(json: &'r mut String, rest: Option<&'r str>) -> Option<&'r str> {
    if json.is_empty() {
        return rest;
    }
    let inner = rest.map(inner).unwrap_or_default();
    if !inner.is_empty() {
        json.push(',');
        json.push_str(inner);
    }
    json.push('}');
    Some(json)
}

enum Cells {
    Text(Column<ByteArrayType>),
    Number(Column<DoubleType>),
    Boolean(Column<BoolType>),
}

/// The property columns of a row group that are read.
pub(super) struct OwnCells<'f> {
    columns: Vec<(&'f OwnColumn, Cells)>,
    /// For each column, the row at which it stands. Those before it that are still to come are
    /// null. There may be hundreds of columns with hardly any values.
    positions: Vec<usize>,
    /// The next row.
    row: usize,
    json: String,
}

impl<'f> OwnCells<'f> {
    /// Opens the columns of some properties, or of all. Also returns whether the JSON column has to
    /// be read.
    pub fn open(
        group: &dyn RowGroupReader,
        all: &'f [OwnColumn],
        names: Option<&[String]>,
    ) -> Result<(Self, bool), ParquetError> {
        let (read, needs_json) = OwnColumn::read(all, names);
        let open = |own: &'f OwnColumn| {
            let cells = match own.kind {
                Physical::DOUBLE => Cells::Number(Column::at(group, own.at, "of a property")?),
                Physical::BOOLEAN => Cells::Boolean(Column::at(group, own.at, "of a property")?),
                _ => Cells::Text(Column::at(group, own.at, "of a property")?),
            };
            Ok::<_, ParquetError>((own, cells))
        };
        let columns = read.into_iter().map(open).collect::<Result<Vec<_>, _>>()?;
        let positions = vec![0; columns.len()];
        Ok((Self { columns, positions, row: 0, json: String::new() }, needs_json))
    }

    pub fn skip(&mut self) {
        self.row += 1;
    }

    /// Returns the properties of the next event as JSON. `rest` is the event's value in the JSON
    /// column.
    pub fn next<'r>(&'r mut self, rest: Option<&'r str>) -> Result<Option<&'r str>, ParquetError> {
        let (json, row) = (&mut self.json, self.row);
        self.row += 1;
        json.clear();
        let all = self.positions.iter_mut().zip(&mut self.columns);
        for (position, (own, cells)) in all.filter(|(position, _)| **position <= row) {
            let bytes;
            let cell = match cells {
                Cells::Text(cells) => {
                    bytes = value_at(cells, position, row)?;
                    bytes.as_ref().map(text).transpose()?.map(Cell::Text)
                }
                Cells::Number(cells) => value_at(cells, position, row)?.map(Cell::Number),
                Cells::Boolean(cells) => value_at(cells, position, row)?.map(Cell::Boolean),
            };
            if let Some(cell) = cell {
                own.put(json, cell, rest)?;
            }
        }
        Ok(close(json, rest))
    }
}

/// Reads a row of a column that stands at `position`, and moves on past the nulls after it.
#[inline]
fn value_at<D: DataType>(
    column: &mut Column<D>,
    position: &mut usize,
    row: usize,
) -> Result<Option<D::T>, ParquetError> {
    column.skip_rows(row - *position);
    let value = column.next()?;
    *position = (row + 1).saturating_add(column.pass_nulls());
    Ok(value)
}

fn put_text(json: &mut String, value: &str) -> Result<(), ParquetError> {
    if value.bytes().any(|byte| matches!(byte, b'"' | b'\\' | 0..0x20)) {
        json.push_str(
            &serde_json::to_string(value)
                .map_err(|error| ParquetError::General(error.to_string()))?,
        );
    } else {
        json.push('"');
        json.push_str(value);
        json.push('"');
    }
    Ok(())
}

fn has_member(object: &str, name: &str) -> bool {
    let mut has = false;
    let _ = each_member(object, |member, _, _| has |= member == name);
    has
}

/// A filter that can be evaluated on a text column before the rest of an event is read.
pub(super) struct Early<'a> {
    filter: &'a Filter,
    at: usize,
}

impl<'a> Early<'a> {
    /// Returns the filters that can be evaluated early in a row group.
    pub fn of(
        filters: &'a [Filter],
        file: &SerializedFileReader<Content>,
        own: &[OwnColumn],
        group: usize,
    ) -> Vec<Self> {
        let fields = file.metadata().file_metadata().schema().get_fields();
        let usual = |name: &str| fields.iter().position(|field| field.name() == name);
        // Events that were stored without their properties must be seen, so that the answer can say
        // that it is incomplete.
        let omitted = usual("properties_omitted")
            .and_then(|at| file.metadata().row_group(group).column(at).statistics());
        if matches!(omitted, Some(Statistics::Boolean(known)) if known.max_opt() == Some(&true)) {
            return Vec::new();
        }
        let early = |filter: &'a Filter| {
            let at = match FieldRef::parse(&filter.dimension) {
                FieldRef::Property(name) | FieldRef::Profile(name) => own
                    .iter()
                    .find(|own| {
                        own.name == name && own.kind == Physical::BYTE_ARRAY && !own.is_astray
                    })
                    .map(|own| own.at),
                FieldRef::Source => usual("source"),
                FieldRef::DeviceType => usual("device_type"),
                FieldRef::CountryCode => usual("country_code"),
                _ => None,
            };
            at.map(|at| Self { filter, at })
        };
        filters.iter().filter(|filter| !filter.is_on_event_id()).filter_map(early).collect()
    }

    /// Whether a row group may have matching events, judging by its statistics.
    pub fn may_pass(&self, group: &RowGroupMetaData) -> bool {
        let Filter { negated, values, like, .. } = self.filter;
        // Texts that are too long for a dimension count as `__other__`, so the statistics cannot
        // rule out that value.
        let wanted: Option<Vec<&str>> =
            values.iter().map(|value| value.as_deref().filter(|value| *value != OTHER)).collect();
        let Some(wanted) = wanted.filter(|_| !negated && like.is_none()) else { return true };
        let column: &ColumnChunkMetaData = group.column(self.at);
        let Some(Statistics::ByteArray(known)) = column.statistics() else { return true };
        match (known.min_opt(), known.max_opt()) {
            (Some(first), Some(last)) => {
                wanted.iter().any(|value| (first.data()..=last.data()).contains(&value.as_bytes()))
            }
            _ => known.null_count_opt() != Some(column.num_values() as u64),
        }
    }

    /// Removes the rows of a group that do not match.
    pub fn narrow<T>(
        &self,
        group: &dyn RowGroupReader,
        rows: &mut [Option<T>],
    ) -> Result<(), ParquetError> {
        let mut cells = Column::<ByteArrayType>::at(group, self.at, "of a filter")?;
        for row in rows {
            if row.is_none() {
                cells.skip();
                continue;
            }
            let value: Option<ByteArray> = cells.next()?;
            let value = value.as_ref().map(text).transpose()?;
            if value.is_none_or(|value| value.len() <= DIMENSION_BYTES_MAX)
                && !self.filter.matches(value)
            {
                *row = None;
            }
        }
        Ok(())
    }
}

pub(super) fn text(bytes: &ByteArray) -> Result<&str, ParquetError> {
    std::str::from_utf8(bytes.data()).map_err(|_| invalid("a text is none"))
}

pub(super) fn invalid(what: &str) -> ParquetError {
    ParquetError::General(what.to_owned())
}
