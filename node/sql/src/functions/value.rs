//! Converts values of any column type to JSON.

use std::borrow::Cow;
use std::io::Write;

use datafusion::arrow::array::{Array, ArrayRef, AsArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{
    DataType, Field, Float64Type, Int64Type, TimeUnit, TimestampMicrosecondType,
};
use datafusion::arrow::error::ArrowError;
use datafusion::arrow::util::display::{ArrayFormatter, FormatOptions};
use datafusion::common::{DataFusionError, Result};
use serde_json::{Map, Value};

use crate::types::type_name;

pub(crate) const FORMAT: FormatOptions<'static> = FormatOptions::new();

/// Formats a time as in RFC 3339.
pub(crate) fn time(column: &ArrayRef, row: usize) -> Option<String> {
    let time = column.as_primitive::<TimestampMicrosecondType>().value_as_datetime(row)?;
    Some(format!("{}Z", time.format("%Y-%m-%dT%H:%M:%S%.f")))
}

/// Converts a value in a list or map to JSON.
pub fn value(column: &ArrayRef, row: usize) -> Result<Value> {
    if !column.is_valid(row) {
        return Ok(Value::Null);
    }
    let list = |values: &ArrayRef| {
        (0..values.len()).map(|at| value(values, at)).collect::<Result<Vec<_>>>()
    };
    Ok(match column.data_type() {
        DataType::List(_) => list(&column.as_list::<i32>().value(row))?.into(),
        DataType::LargeList(_) => list(&column.as_list::<i64>().value(row))?.into(),
        DataType::Map(..) => {
            let members = column.as_map().value(row);
            let (names, values) = (list(members.column(0))?, list(members.column(1))?);
            let text = |name: Value| name.as_str().map_or_else(|| name.to_string(), str::to_owned);
            names.into_iter().map(text).zip(values).collect::<Map<_, _>>().into()
        }
        DataType::Struct(fields) => {
            let members = fields.iter().zip(column.as_struct().columns());
            members
                .map(|(field, column)| Ok((field.name().clone(), value(column, row)?)))
                .collect::<Result<Map<_, _>>>()?
                .into()
        }
        _ => {
            let cells = Cells::new(&Field::new("", column.data_type().clone(), true), column)?;
            let mut out = Vec::new();
            cells.write(row, &mut out)?;
            serde_json::from_slice(&out).unwrap_or_default()
        }
    })
}

/// A column that is prepared to be encoded value by value.
pub(crate) enum Cells<'a> {
    Json(ArrayRef),
    Text(ArrayRef),
    Boolean(&'a ArrayRef),
    Integer(ArrayRef),
    Number(ArrayRef),
    Time(ArrayRef),
    Nested(&'a ArrayRef),
    Other(ArrayFormatter<'a>),
}

impl<'a> Cells<'a> {
    pub(crate) fn new(field: &Field, column: &'a ArrayRef) -> Result<Self, ArrowError> {
        Ok(match (type_name(field), column.data_type()) {
            ("map", DataType::Utf8View) => Self::Json(column.clone()),
            (
                "text",
                DataType::Utf8
                | DataType::LargeUtf8
                | DataType::Utf8View
                | DataType::Dictionary(..),
            ) => Self::Text(cast(column, &DataType::Utf8View)?),
            ("boolean", _) => Self::Boolean(column),
            ("integer", DataType::UInt64) => Self::Other(ArrayFormatter::try_new(column, &FORMAT)?),
            ("integer", _) => Self::Integer(cast(column, &DataType::Int64)?),
            ("number", _) => Self::Number(cast(column, &DataType::Float64)?),
            ("timestamp", _) => {
                let utc =
                    cast(column, &DataType::Timestamp(TimeUnit::Microsecond, Some("UTC".into())))?;
                Self::Time(utc)
            }
            ("list" | "map", _) => Self::Nested(column),
            _ => Self::Other(ArrayFormatter::try_new(column, &FORMAT)?),
        })
    }

    pub(crate) fn write(&self, row: usize, out: &mut Vec<u8>) -> Result<()> {
        match self {
            Self::Json(column) if column.is_valid(row) => {
                out.extend_from_slice(column.as_string_view().value(row).as_bytes())
            }
            Self::Text(column) if column.is_valid(row) => {
                serde_json::to_writer(out, column.as_string_view().value(row)).map_err(outer)?;
            }
            Self::Other(formatter) => {
                let text = formatter.value(row).to_string();
                let value = if text.is_empty() {
                    Value::Null
                } else {
                    text.parse::<u64>().map_or_else(|_| text.into(), Value::from)
                };
                write!(out, "{value}")?;
            }
            Self::Nested(column) => write!(out, "{}", value(column, row)?)?,
            _ => out.extend_from_slice(self.plain(row).as_deref().unwrap_or("null").as_bytes()),
        }
        Ok(())
    }

    /// Formats numbers, booleans and times as in JSON.
    fn plain(&self, row: usize) -> Option<Cow<'static, str>> {
        Some(match self {
            Self::Boolean(column) if column.is_valid(row) => {
                (if column.as_boolean().value(row) { "true" } else { "false" }).into()
            }
            Self::Integer(column) if column.is_valid(row) => {
                column.as_primitive::<Int64Type>().value(row).to_string().into()
            }
            // JSON has no infinity.
            Self::Number(column) if column.is_valid(row) => {
                let number = column.as_primitive::<Float64Type>().value(row);
                number.is_finite().then(|| number.to_string())?.into()
            }
            Self::Time(column) if column.is_valid(row) => {
                format!("\"{}\"", time(column, row)?).into()
            }
            _ => return None,
        })
    }

    pub(crate) fn text(&self, row: usize) -> Result<Cow<'_, str>> {
        Ok(match self {
            Self::Json(column) | Self::Text(column) if column.is_valid(row) => {
                column.as_string_view().value(row).into()
            }
            Self::Time(column) if column.is_valid(row) => {
                time(column, row).unwrap_or_default().into()
            }
            Self::Other(formatter) => formatter.value(row).to_string().into(),
            Self::Nested(column) if column.is_valid(row) => value(column, row)?.to_string().into(),
            _ => self.plain(row).unwrap_or_default(),
        })
    }
}

pub(crate) fn outer(error: impl std::error::Error + Send + Sync + 'static) -> DataFusionError {
    DataFusionError::External(Box::new(error))
}
