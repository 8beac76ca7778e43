//! Values of a column in PostgreSQL's text and binary formats.

use std::io::Write;
use std::sync::Arc;

use datafusion::arrow::array::timezone::Tz;
use datafusion::arrow::array::{Array, ArrayRef, AsArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{
    DataType, Date32Type, Decimal128Type, Float32Type, Float64Type, Int64Type,
    IntervalMonthDayNano, IntervalMonthDayNanoType, IntervalUnit, Time64MicrosecondType, TimeUnit,
    TimestampMicrosecondType,
};
use datafusion::arrow::util::display::{ArrayFormatter, FormatOptions};
use datafusion::common::Result;

use super::sized;
use crate::functions::sketches::shown;
use crate::functions::value::value;
use crate::postgres::types::{self, Type};
use crate::postgres::values::{DAY_MICROS, EPOCH_MICROS};

const FORMAT: FormatOptions<'static> = FormatOptions::new();

/// A column, converted to the Arrow type from which its PostgreSQL type is encoded.
pub struct Cells {
    oid: u32,
    array: ArrayRef,
    zone: Option<Tz>,
    /// Elements of an array column.
    inner: Option<(Type, Box<Cells>)>,
}

impl Cells {
    pub fn new(column: &ArrayRef, oid: u32) -> Result<Self> {
        let column = shown(column).unwrap_or_else(|| column.clone());
        let of = column.data_type();
        let is_text = matches!(
            of,
            DataType::Utf8
                | DataType::LargeUtf8
                | DataType::Utf8View
                | DataType::Dictionary(..)
                | DataType::Null
        );
        let to = match oid {
            types::BOOL => Some(DataType::Boolean),
            types::INT2 | types::INT4 | types::INT8 | types::OID => Some(DataType::Int64),
            types::FLOAT4 => Some(DataType::Float32),
            types::FLOAT8 => Some(DataType::Float64),
            types::DATE => Some(DataType::Date32),
            types::TIME => Some(DataType::Time64(TimeUnit::Microsecond)),
            types::INTERVAL => Some(DataType::Interval(IntervalUnit::MonthDayNano)),
            types::BYTEA => Some(DataType::Binary),
            types::TIMESTAMP => Some(DataType::Timestamp(TimeUnit::Microsecond, None)),
            types::TIMESTAMPTZ => match of {
                DataType::Timestamp(_, zone) => {
                    Some(DataType::Timestamp(TimeUnit::Microsecond, zone.clone()))
                }
                _ => None,
            },
            _ if is_text => Some(DataType::Utf8View),
            _ => None,
        };
        let is_duration = matches!(of, DataType::Duration(_));
        let mut array = match to {
            Some(to) if to != *of => cast(&column, &to)?,
            _ => column,
        };
        if is_duration {
            let spans = array.as_primitive::<IntervalMonthDayNanoType>();
            array = Arc::new(spans.unary::<_, IntervalMonthDayNanoType>(with_days));
        }
        let zone = match array.data_type() {
            DataType::Timestamp(_, Some(zone)) => Some(zone.parse()?),
            _ => None,
        };
        let element =
            types::of(oid).filter(|of| of.category == "A").and_then(|of| types::of(of.element));
        let inner = match (element, array.data_type()) {
            (Some(element), DataType::List(_)) => {
                Some((element, Box::new(Self::new(array.as_list::<i32>().values(), element.oid)?)))
            }
            (Some(_), DataType::LargeList(of) | DataType::FixedSizeList(of, _)) => {
                return Self::new(&cast(&array, &DataType::List(of.clone()))?, oid);
            }
            _ => None,
        };
        Ok(Self { oid, array, zone, inner })
    }

    pub fn write(&self, row: usize, is_binary: bool, out: &mut Vec<u8>) -> Result<()> {
        if self.array.is_null(row) {
            out.extend_from_slice(&(-1_i32).to_be_bytes());
            return Ok(());
        }
        sized(out, false, |out| if is_binary { self.binary(row, out) } else { self.text(row, out) })
    }

    /// Returns a value as text, or `None` for null.
    pub fn shown(&self, row: usize) -> Result<Option<Vec<u8>>> {
        if self.array.is_null(row) {
            return Ok(None);
        }
        let mut text = Vec::new();
        self.text(row, &mut text)?;
        Ok(Some(text))
    }

    fn whole(&self, row: usize) -> i64 {
        self.array.as_primitive::<Int64Type>().value(row)
    }

    fn micros(&self, row: usize) -> i64 {
        self.array.as_primitive::<TimestampMicrosecondType>().value(row)
    }

    /// Range of a row's array elements.
    fn range(&self, row: usize) -> std::ops::Range<usize> {
        let offsets = self.array.as_list::<i32>().value_offsets();
        offsets[row] as usize..offsets[row + 1] as usize
    }

    fn text(&self, row: usize, out: &mut Vec<u8>) -> Result<()> {
        let array = &self.array;
        if let Some((element, cells)) = &self.inner {
            out.push(b'{');
            for (at, inner) in self.range(row).enumerate() {
                if at > 0 {
                    out.push(b',');
                }
                if cells.array.is_null(inner) {
                    out.extend_from_slice(b"NULL");
                    continue;
                }
                let mut value = Vec::new();
                cells.text(inner, &mut value)?;
                if ["B", "N"].contains(&element.category) {
                    out.extend_from_slice(&value);
                } else {
                    out.push(b'"');
                    out.extend(value.iter().flat_map(|byte| {
                        if matches!(byte, b'"' | b'\\') { vec![b'\\', *byte] } else { vec![*byte] }
                    }));
                    out.push(b'"');
                }
            }
            out.push(b'}');
            return Ok(());
        }
        match self.oid {
            types::BOOL => out.push(if array.as_boolean().value(row) { b't' } else { b'f' }),
            types::INT2 | types::INT4 | types::INT8 | types::OID => {
                write!(out, "{}", self.whole(row))?
            }
            types::FLOAT4 => float(
                array.as_primitive::<Float32Type>().value(row).into(),
                array.as_primitive::<Float32Type>().value(row),
                out,
            )?,
            types::FLOAT8 => float(
                array.as_primitive::<Float64Type>().value(row),
                array.as_primitive::<Float64Type>().value(row),
                out,
            )?,
            types::TIMESTAMP | types::TIMESTAMPTZ => self.time(row, out)?,
            types::INTERVAL => {
                interval(array.as_primitive::<IntervalMonthDayNanoType>().value(row), out)?
            }
            types::BYTEA => {
                out.extend_from_slice(b"\\x");
                array
                    .as_binary::<i32>()
                    .value(row)
                    .iter()
                    .try_for_each(|byte| write!(out, "{byte:02x}"))?;
            }
            types::JSON_TEXT if *array.data_type() != DataType::Utf8View => {
                write!(out, "{}", value(array, row)?)?
            }
            _ if *array.data_type() == DataType::Utf8View => {
                out.extend_from_slice(array.as_string_view().value(row).as_bytes())
            }
            _ => write!(out, "{}", ArrayFormatter::try_new(array, &FORMAT)?.value(row))?,
        }
        Ok(())
    }

    fn time(&self, row: usize, out: &mut Vec<u8>) -> Result<()> {
        let times = self.array.as_primitive::<TimestampMicrosecondType>();
        let fraction = if self.micros(row) % 1_000_000 == 0 { "" } else { "%.6f" };
        match self.zone {
            Some(zone) => {
                let Some(time) = times.value_as_datetime_with_tz(row, zone) else { return Ok(()) };
                let text = time.format(&format!("%Y-%m-%d %H:%M:%S{fraction}%:z")).to_string();
                // PostgreSQL omits zero minutes: `+00`.
                out.extend_from_slice(
                    text.strip_suffix(":00")
                        .filter(|text| text.len() > 20)
                        .unwrap_or(&text)
                        .as_bytes(),
                );
            }
            None => {
                let Some(time) = times.value_as_datetime(row) else { return Ok(()) };
                write!(out, "{}", time.format(&format!("%Y-%m-%d %H:%M:%S{fraction}")))?;
            }
        }
        Ok(())
    }

    fn binary(&self, row: usize, out: &mut Vec<u8>) -> Result<()> {
        let array = &self.array;
        if let Some((element, cells)) = &self.inner {
            let range = self.range(row);
            out.extend_from_slice(&i32::from(!range.is_empty()).to_be_bytes());
            out.extend_from_slice(&1_i32.to_be_bytes());
            out.extend_from_slice(&element.oid.to_be_bytes());
            if !range.is_empty() {
                out.extend_from_slice(&(range.len() as u32).to_be_bytes());
                out.extend_from_slice(&1_i32.to_be_bytes());
            }
            return range.into_iter().try_for_each(|inner| cells.write(inner, true, out));
        }
        match self.oid {
            types::BOOL => out.push(array.as_boolean().value(row).into()),
            types::INT2 => out.extend_from_slice(&(self.whole(row) as i16).to_be_bytes()),
            types::INT4 => out.extend_from_slice(&(self.whole(row) as i32).to_be_bytes()),
            types::OID => out.extend_from_slice(&(self.whole(row) as u32).to_be_bytes()),
            types::INT8 => out.extend_from_slice(&self.whole(row).to_be_bytes()),
            types::FLOAT4 => {
                out.extend_from_slice(&array.as_primitive::<Float32Type>().value(row).to_be_bytes())
            }
            types::FLOAT8 => {
                out.extend_from_slice(&array.as_primitive::<Float64Type>().value(row).to_be_bytes())
            }
            types::TIMESTAMP | types::TIMESTAMPTZ => {
                out.extend_from_slice(&(self.micros(row) - EPOCH_MICROS).to_be_bytes())
            }
            types::DATE => {
                let days = array.as_primitive::<Date32Type>().value(row)
                    - (EPOCH_MICROS / DAY_MICROS) as i32;
                out.extend_from_slice(&days.to_be_bytes());
            }
            types::TIME => out.extend_from_slice(
                &array.as_primitive::<Time64MicrosecondType>().value(row).to_be_bytes(),
            ),
            types::INTERVAL => {
                let of = array.as_primitive::<IntervalMonthDayNanoType>().value(row);
                out.extend_from_slice(&(of.nanoseconds / 1_000).to_be_bytes());
                out.extend_from_slice(&of.days.to_be_bytes());
                out.extend_from_slice(&of.months.to_be_bytes());
            }
            types::BYTEA => out.extend_from_slice(array.as_binary::<i32>().value(row)),
            types::NUMERIC => {
                let wide = cast(
                    &array.slice(row, 1),
                    &DataType::Decimal128(38, scale(array.data_type())),
                )?;
                numeric(&wide.as_primitive::<Decimal128Type>().value_as_string(0), out);
            }
            // For text, the binary format is the same as the text format.
            _ => self.text(row, out)?,
        }
        Ok(())
    }
}

fn scale(of: &DataType) -> i8 {
    match of {
        DataType::Decimal32(_, scale)
        | DataType::Decimal64(_, scale)
        | DataType::Decimal128(_, scale)
        | DataType::Decimal256(_, scale) => *scale,
        _ => 0,
    }
}

fn float(value: f64, shown: impl std::fmt::Display, out: &mut Vec<u8>) -> std::io::Result<()> {
    match value {
        _ if value.is_nan() => out.write_all(b"NaN"),
        f64::INFINITY => out.write_all(b"Infinity"),
        f64::NEG_INFINITY => out.write_all(b"-Infinity"),
        _ => write!(out, "{shown}"),
    }
}

/// Moves whole days into the `days` field, as PostgreSQL does for the difference of two times.
fn with_days(of: IntervalMonthDayNano) -> IntervalMonthDayNano {
    let day_nanos = DAY_MICROS * 1_000;
    let days = of.days + (of.nanoseconds / day_nanos) as i32;
    IntervalMonthDayNano::new(of.months, days, of.nanoseconds % day_nanos)
}

/// Writes an interval such as `1 mon 2 days 03:04:05.5`.
fn interval(of: IntervalMonthDayNano, out: &mut Vec<u8>) -> std::io::Result<()> {
    let micros = of.nanoseconds / 1_000;
    let mut is_first = true;
    let mut part = |number: i32, one: &str, many: &str, out: &mut Vec<u8>| {
        if number == 0 {
            return Ok(());
        }
        let space = if std::mem::take(&mut is_first) { "" } else { " " };
        write!(out, "{space}{number} {}", if number == 1 { one } else { many })
    };
    part(of.months / 12, "year", "years", out)?;
    part(of.months % 12, "mon", "mons", out)?;
    part(of.days, "day", "days", out)?;
    if micros == 0 && !is_first {
        return Ok(());
    }
    let (space, sign, all) =
        (if is_first { "" } else { " " }, if micros < 0 { "-" } else { "" }, micros.unsigned_abs());
    let seconds = all / 1_000_000;
    write!(
        out,
        "{space}{sign}{:02}:{:02}:{:02}",
        seconds / 3_600,
        seconds / 60 % 60,
        seconds % 60
    )?;
    if all % 1_000_000 == 0 { Ok(()) } else { write!(out, ".{:06}", all % 1_000_000) }
}

/// Encodes a number in PostgreSQL's binary `numeric` format, which uses groups of four digits.
fn numeric(text: &str, out: &mut Vec<u8>) {
    let (sign, text) = text.strip_prefix('-').map_or((0_u16, text), |rest| (0x4000, rest));
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let whole = format!("{}{whole}", "0".repeat((4 - whole.len() % 4) % 4));
    let digits = format!("{whole}{fraction}{}", "0".repeat((4 - fraction.len() % 4) % 4));
    let digits: Vec<u16> = (0..digits.len())
        .step_by(4)
        .map(|at| digits[at..at + 4].parse().unwrap_or_default())
        .collect();
    let first = digits.iter().position(|digit| *digit != 0).unwrap_or(digits.len());
    let last = digits.iter().rposition(|digit| *digit != 0).map_or(first, |at| at + 1);
    let weight = (whole.len() / 4) as i16 - 1 - first as i16;
    let kept = &digits[first..last];
    for number in [
        kept.len() as u16,
        if kept.is_empty() { 0 } else { weight as u16 },
        sign,
        fraction.len() as u16,
    ] {
        out.extend_from_slice(&number.to_be_bytes());
    }
    out.extend(kept.iter().flat_map(|digit| digit.to_be_bytes()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_of_any_length_are_four_digits_at_a_time() {
        for (text, right) in [
            ("12345.67", &[3, 1, 0, 2, 1, 2_345, 6_700][..]),
            ("-0.05", &[1, 0xffff, 0x4000, 2, 500]),
            ("10000", &[1, 1, 0, 0, 1]),
            ("0.00", &[0, 0, 0, 2]),
        ] {
            let mut out = Vec::new();
            numeric(text, &mut out);
            let numbers: Vec<u16> =
                out.chunks(2).map(|pair| u16::from_be_bytes([pair[0], pair[1]])).collect();
            assert_eq!(numbers, right, "{text}");
        }
    }

    #[test]
    fn intervals_are_written_as_people_write_them() {
        let shown = |months, days, nanos| {
            let mut out = Vec::new();
            interval(IntervalMonthDayNano::new(months, days, nanos), &mut out).expect("in memory");
            String::from_utf8(out).expect("text")
        };
        assert_eq!(shown(13, 2, 3_723_500_000_000), "1 year 1 mon 2 days 01:02:03.500000");
        assert_eq!(
            (shown(0, 0, 0), shown(0, 1, 0), shown(0, 0, -1_000_000_000)),
            ("00:00:00".into(), "1 day".into(), "-00:00:01".into())
        );
    }
}
