//! Converts parameter values, in text or binary format, to SQL expressions.

use datafusion::arrow::array::TimestampMicrosecondArray;
use datafusion::common::{DataFusionError, Result, plan_datafusion_err, plan_err};
use datafusion::sql::sqlparser::ast::{DataType, Expr, TimezoneInfo};
use tallymesh_protocol::sql::{PgClient, PgValue};

use super::types;
use crate::functions::times::without_offset;
use crate::plan::expressions::{array, cast, null, number, text, written};

/// PostgreSQL's epoch (2000-01-01) in Unix microseconds.
pub const EPOCH_MICROS: i64 = 946_684_800_000_000;
pub const DAY_MICROS: i64 = 86_400_000_000;
/// Maximum number of elements in a list.
const LIST_MAX: usize = 20_000;

/// Converts all of a client's parameter values to SQL expressions.
///
/// # Errors
/// Fails if a value does not match its type.
pub fn all(client: &PgClient) -> Result<Vec<Expr>> {
    let value = |(at, value): (usize, &PgValue)| {
        let of = client.types.get(at).copied().unwrap_or_default();
        let Some(bytes) = &value.bytes else { return null_of(of) };
        let made = if value.is_binary {
            binary(of, bytes)
        } else {
            std::str::from_utf8(bytes).ok().and_then(|text| texted(of, text))
        };
        made.ok_or_else(|| {
            let of = types::of(of).map_or_else(|| format!("type {of}"), |of| of.shown.to_owned());
            plan_datafusion_err!("the value of ${} cannot be read as {of}", at + 1)
        })
    };
    client.values.iter().enumerate().map(value).collect()
}

/// Returns a null of the type with OID `of`. An unspecified type (0) is treated as text.
///
/// # Errors
/// Never fails in practice.
pub fn typed_null(of: u32) -> Result<Expr> {
    null_of(if of == 0 { types::TEXT } else { of })
}

fn null_of(of: u32) -> Result<Expr> {
    Ok(match data_type(of) {
        Some(of) => cast(null(), of),
        None => null(),
    })
}

fn data_type(of: u32) -> Option<DataType> {
    Some(match of {
        types::BOOL => DataType::Boolean,
        types::INT2 | types::INT4 | types::INT8 | types::OID => DataType::BigInt(None),
        types::FLOAT4 | types::FLOAT8 | types::NUMERIC => DataType::DoublePrecision,
        types::DATE => DataType::Date,
        types::TIMESTAMP => DataType::Timestamp(Some(6), TimezoneInfo::None),
        types::TIMESTAMPTZ => DataType::Timestamp(Some(6), TimezoneInfo::WithTimeZone),
        0 => return None,
        _ => DataType::Text,
    })
}

fn texted(of: u32, value: &str) -> Option<Expr> {
    let known = types::of(of);
    if let Some(element) = known.filter(|of| of.category == "A").map(|of| of.element) {
        let values = list(value).ok()?.into_iter();
        return values
            .map(|value| value.map_or_else(|| Some(null()), |value| texted(element, &value)))
            .collect::<Option<_>>()
            .map(array);
    }
    Some(match of {
        types::BOOL => {
            let is_true =
                ["t", "true", "1", "y", "yes", "on"].contains(&value.to_lowercase().as_str());
            written(if is_true { "true" } else { "false" }, &[])?
        }
        types::INT2 | types::INT4 | types::INT8 | types::OID => {
            number(value.trim().parse::<i64>().ok()?)
        }
        types::FLOAT4 | types::FLOAT8 | types::NUMERIC => {
            let value: f64 = value.trim().parse().ok()?;
            // Whole numbers stay comparable with integers.
            if value.fract() == 0.0 && value.abs() < 1e15 && of == types::NUMERIC {
                number(value as i64)
            } else {
                cast(text(&value.to_string()), DataType::DoublePrecision)
            }
        }
        0 => text(date_and_offset(value).map_or(value, |(date, _)| date)),
        types::DATE | types::TIMESTAMP => cast(text(without_offset(value)), data_type(of)?),
        types::TIMESTAMPTZ => {
            let midnight =
                date_and_offset(value).map(|(date, offset)| format!("{date} 00:00:00{offset}"));
            cast(text(midnight.as_deref().unwrap_or(value)), data_type(of)?)
        }
        types::INTERVAL => written("INTERVAL $1", &[&text(value)])?,
        _ => text(value),
    })
}

/// The parts of a date with an offset, such as `2026-12-20 +01`. JDBC sends dates so, mostly without
/// a type.
fn date_and_offset(value: &str) -> Option<(&str, &str)> {
    value.split_once(' ').filter(|(date, _)| *date == without_offset(value))
}

fn binary(of: u32, bytes: &[u8]) -> Option<Expr> {
    let whole = || match bytes.len() {
        2 => Some(i64::from(i16::from_be_bytes(bytes.try_into().ok()?))),
        4 => Some(i64::from(i32::from_be_bytes(bytes.try_into().ok()?))),
        8 => Some(i64::from_be_bytes(bytes.try_into().ok()?)),
        _ => None,
    };
    let time = |micros: i64, format: &str| {
        let time = TimestampMicrosecondArray::from(vec![micros.checked_add(EPOCH_MICROS)?])
            .value_as_datetime(0)?;
        Some(time.format(format).to_string())
    };
    if types::of(of).is_some_and(|of| of.category == "A") {
        return values(bytes);
    }
    let text_of = |bytes: &[u8]| std::str::from_utf8(bytes).ok().map(str::to_owned);
    let value = match of {
        types::BOOL => (bytes == [1]).to_string(),
        types::OID => u32::from_be_bytes(bytes.try_into().ok()?).to_string(),
        types::INT2 | types::INT4 | types::INT8 => whole()?.to_string(),
        types::FLOAT4 => f32::from_be_bytes(bytes.try_into().ok()?).to_string(),
        types::FLOAT8 => f64::from_be_bytes(bytes.try_into().ok()?).to_string(),
        types::NUMERIC => numeric(bytes)?,
        types::DATE => time(whole()?.checked_mul(DAY_MICROS)?, "%Y-%m-%d")?,
        types::TIMESTAMP => time(whole()?, "%Y-%m-%dT%H:%M:%S%.6f")?,
        types::TIMESTAMPTZ => time(whole()?, "%Y-%m-%dT%H:%M:%S%.6fZ")?,
        types::INTERVAL => {
            let (micros, rest) = bytes.split_first_chunk::<8>()?;
            let (days, months) = rest.split_first_chunk::<4>()?;
            let (days, months) =
                (i32::from_be_bytes(*days), i32::from_be_bytes(months.try_into().ok()?));
            format!("{months} months {days} days {} microseconds", i64::from_be_bytes(*micros))
        }
        types::UUID => {
            let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            format!(
                "{}-{}-{}-{}-{}",
                hex.get(..8)?,
                hex.get(8..12)?,
                hex.get(12..16)?,
                hex.get(16..20)?,
                hex.get(20..)?
            )
        }
        types::JSONB => text_of(bytes.get(1..)?)?,
        types::TIME | types::BYTEA => return None,
        _ => text_of(bytes)?,
    };
    texted(of, &value)
}

/// Decodes a one-dimensional array.
fn values(bytes: &[u8]) -> Option<Expr> {
    let (mut rest, mut made) = (bytes, Vec::new());
    let next = |rest: &mut &[u8]| -> Option<i32> {
        let (number, after) = rest.split_first_chunk::<4>()?;
        *rest = after;
        Some(i32::from_be_bytes(*number))
    };
    let (dimensions, _, element) = (next(&mut rest)?, next(&mut rest)?, next(&mut rest)? as u32);
    if dimensions == 0 {
        return Some(array(made));
    }
    let (count, _) = (usize::try_from(next(&mut rest)?).ok()?, next(&mut rest)?);
    // PostgreSQL has no arrays of arrays, and decoding deeply nested ones would overflow the stack.
    if dimensions != 1
        || count > LIST_MAX
        || types::of(element).is_some_and(|of| of.category == "A")
    {
        return None;
    }
    for _ in 0..count {
        match usize::try_from(next(&mut rest)?) {
            Ok(length) => {
                let (value, after) = rest.split_at_checked(length)?;
                rest = after;
                made.push(binary(element, value)?);
            }
            Err(_) => made.push(null()),
        }
    }
    Some(array(made))
}

/// Decodes PostgreSQL's binary `numeric` format, which uses groups of four digits.
fn numeric(bytes: &[u8]) -> Option<String> {
    let numbers: Vec<i16> = bytes.as_chunks().0.iter().copied().map(i16::from_be_bytes).collect();
    let [_, weight, sign, scale, digits @ ..] = &numbers[..] else { return None };
    let digit = |at: i32| {
        usize::try_from(at).ok().and_then(|at| digits.get(at)).copied().unwrap_or_default()
    };
    let whole: String = (0..=i32::from(*weight)).map(|at| format!("{:04}", digit(at))).collect();
    let whole = whole.trim_start_matches('0');
    let places = usize::try_from(*scale).ok()?;
    let fraction: String = (0..places.div_ceil(4) as i32)
        .map(|at| format!("{:04}", digit(i32::from(*weight) + 1 + at)))
        .collect();
    let sign = match *sign {
        0 => "",
        0x4000 => "-",
        _ => return None,
    };
    let whole = if whole.is_empty() { "0" } else { whole };
    Some(if places == 0 {
        format!("{sign}{whole}")
    } else {
        format!("{sign}{whole}.{}", fraction.get(..places)?)
    })
}

/// Parses an array literal such as `{a,"b,c",NULL}`.
///
/// # Errors
/// The literal is malformed or too long.
pub fn list(text: &str) -> Result<Vec<Option<String>>> {
    let bad = || -> DataFusionError { plan_datafusion_err!("{text} is not a list: write {{a,b}}") };
    let inner =
        text.trim().strip_prefix('{').and_then(|rest| rest.strip_suffix('}')).ok_or_else(bad)?;
    let (mut values, mut value, mut is_quoted, mut was_quoted) =
        (Vec::new(), String::new(), false, false);
    let mut letters = inner.chars();
    while let Some(letter) = letters.next() {
        match letter {
            '\\' => value.extend(letters.next()),
            '"' => (is_quoted, was_quoted) = (!is_quoted, true),
            ',' if !is_quoted => {
                values.push(said(std::mem::take(&mut value), std::mem::take(&mut was_quoted)));
            }
            other => value.push(other),
        }
        if values.len() >= LIST_MAX {
            return plan_err!("a list may have at most {LIST_MAX} values");
        }
    }
    if !inner.is_empty() {
        values.push(said(value, was_quoted));
    }
    Ok(values)
}

fn said(value: String, was_quoted: bool) -> Option<String> {
    (was_quoted || !value.eq_ignore_ascii_case("null")).then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_in_text_and_binary() {
        let value = |of, bytes: &[u8]| binary(of, bytes).map(|expr| expr.to_string());
        assert_eq!(value(types::INT8, &7_i64.to_be_bytes()).as_deref(), Some("7"));
        assert_eq!(value(types::TEXT, b"it's").as_deref(), Some("'it''s'"));
        assert_eq!(
            value(types::TIMESTAMPTZ, &1_500_000_i64.to_be_bytes()).as_deref(),
            Some("CAST('2000-01-01T00:00:01.500000Z' AS TIMESTAMP(6) WITH TIME ZONE)")
        );
        // 12345.67, -0.05 and 10 000.
        for (numbers, right) in [
            (&[3, 1, 0, 2, 1, 2_345, 6_700][..], "12345.67"),
            (&[1, -1, 0x4000, 2, 500], "-0.05"),
            (&[1, 1, 0, 0, 1], "10000"),
        ] {
            let bytes: Vec<u8> =
                numbers.iter().flat_map(|number: &i16| number.to_be_bytes()).collect();
            assert_eq!(numeric(&bytes).as_deref(), Some(right));
        }
        let two = [
            &[0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0, 25, 0, 0, 0, 2, 0, 0, 0, 1, 0, 0, 0, 1][..],
            b"a",
            &[0xff; 4],
        ]
        .concat();
        assert_eq!(value(1_009, &two).as_deref(), Some("ARRAY['a', NULL]"));
        for broken in [
            &two[..7],
            &two[..20],
            &[0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 25, 0x7f, 0xff, 0xff, 0xff, 0, 0, 0, 1],
        ] {
            assert_eq!(value(1_009, broken), None);
        }
        let nested = [
            &[0_u8, 0, 0, 1, 0, 0, 0, 0, 0, 0, 3, 0xf1, 0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0, 12][..],
            &[0; 12],
        ]
        .concat();
        assert_eq!(value(1_009, &nested), None);
    }

    #[test]
    fn lists_are_read() {
        let read = |text| list(text).expect(text);
        assert_eq!(read("{}"), []);
        assert_eq!(
            read(r#"{a,"b,\"c",NULL,"null"}"#),
            [Some("a".into()), Some("b,\"c".into()), None, Some("null".into())]
        );
        assert!(list("a,b").is_err());
    }
}
