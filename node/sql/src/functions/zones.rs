//! `date_trunc` with a time zone and `at time zone`, by the same time zone database as `/v1/query`.
//! DataFusion's versions use Arrow's database, which is older.

use std::sync::Arc;

use datafusion::arrow::array::{AsArray, Int64Array, TimestampMicrosecondArray};
use datafusion::arrow::compute::{DatePart, cast};
use datafusion::arrow::datatypes::{
    DataType, FieldRef, Int64Type, TimeUnit, TimestampMicrosecondType,
};
use datafusion::common::utils::take_function_args;
use datafusion::common::{DataFusionError, Result, exec_datafusion_err, exec_err};
use datafusion::functions::datetime::timezone;
use datafusion::logical_expr::{
    ColumnarValue, Expr, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature,
    Volatility,
};
use jiff::civil::Date;
use jiff::tz::{AmbiguousOffset, Offset, TimeZone};
use jiff::{Span, Timestamp};
use tallymesh_protocol::time::time_zones;

const SECOND_MICROS: i64 = 1_000_000;

/// Finds a time zone by its name. UTC and fixed offsets have no rules, and are left to DataFusion.
pub fn with_rules(name: &str) -> Option<TimeZone> {
    time_zones().get(name).ok().filter(|zone| zone.iana_name().is_some_and(|name| name != "UTC"))
}

/// `date_trunc(unit, time, zone)`, for times in UTC microseconds and a zone with rules.
pub fn date_trunc(args: Vec<Expr>) -> Expr {
    ScalarUDF::from(DateTrunc(Signature::any(3, Volatility::Immutable))).call(args)
}

/// `timezone(zone, time)`, which is also written `time at time zone zone`.
pub fn at_time_zone(args: Vec<Expr>) -> Expr {
    ScalarUDF::from(AtTimeZone(timezone())).call(args)
}

fn constant_text(value: &ColumnarValue) -> Option<&str> {
    let ColumnarValue::Scalar(value) = value else { return None };
    value.try_as_str().flatten()
}

fn out_of_range() -> DataFusionError {
    exec_datafusion_err!("a time is out of range")
}

/// The second that contains a time, if the calendar reaches that far.
fn second_of(time: i64, per_second: i64) -> Option<Timestamp> {
    Timestamp::from_second(time.div_euclid(per_second)).ok()
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct DateTrunc(Signature);

impl ScalarUDFImpl for DateTrunc {
    /// The metric engine recognises the function by this name.
    fn name(&self) -> &str {
        "date_trunc"
    }

    fn signature(&self) -> &Signature {
        &self.0
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(DataType::Timestamp(TimeUnit::Microsecond, Some("UTC".into())))
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let [unit, times, zone] = take_function_args(self.name(), &args.args)?;
        let Some(unit) = constant_text(unit).and_then(Unit::parse) else {
            return exec_err!(
                "the unit of date_trunc is 'microsecond', 'millisecond', 'second', 'minute', \
                 'hour', 'day', 'week', 'month', 'quarter' or 'year'"
            );
        };
        let Some(zone) = constant_text(zone).and_then(with_rules) else {
            return exec_err!("date_trunc needs the name of a time zone");
        };
        let times = times.to_array(args.number_rows)?;
        let mut buckets = Buckets { unit, zone, last: None };
        let begins = times
            .as_primitive::<TimestampMicrosecondType>()
            .iter()
            .map(|time| time.map(|time| buckets.begin(time).ok_or_else(out_of_range)).transpose())
            .collect::<Result<Vec<Option<i64>>>>()?;
        let begins = TimestampMicrosecondArray::from(begins).with_timezone("UTC");
        Ok(ColumnarValue::Array(Arc::new(begins)))
    }
}

#[derive(Clone, Copy)]
enum Unit {
    Micros(i64),
    Day,
    Week,
    Months(i8),
}

impl Unit {
    fn parse(name: &str) -> Option<Self> {
        Some(match name.to_lowercase().parse::<DatePart>().ok()? {
            DatePart::Microsecond => Self::Micros(1),
            DatePart::Millisecond => Self::Micros(1_000),
            DatePart::Second => Self::Micros(SECOND_MICROS),
            DatePart::Minute => Self::Micros(60 * SECOND_MICROS),
            DatePart::Hour => Self::Micros(3_600 * SECOND_MICROS),
            DatePart::Day => Self::Day,
            DatePart::Week => Self::Week,
            DatePart::Month => Self::Months(1),
            DatePart::Quarter => Self::Months(3),
            DatePart::Year => Self::Months(12),
            _ => return None,
        })
    }
}

struct Buckets {
    unit: Unit,
    zone: TimeZone,
    /// The local date of the last time, and the beginning of its bucket.
    last: Option<(Date, i64)>,
}

impl Buckets {
    fn begin(&mut self, micros: i64) -> Option<i64> {
        let second = second_of(micros, SECOND_MICROS)?;
        let offset = self.zone.to_offset(second);
        let date = offset.to_datetime(second).date();
        if let Some((last, begin)) = self.last
            && last == date
        {
            return Some(begin);
        }
        let first = match self.unit {
            // The time keeps its offset, so an hour that repeats is two hours, as in PostgreSQL.
            Unit::Micros(width) => {
                let local = micros + i64::from(offset.seconds()) * SECOND_MICROS;
                return Some(micros - local.rem_euclid(width));
            }
            Unit::Day => date,
            Unit::Week => {
                let days = i64::from(date.weekday().to_monday_zero_offset());
                date.checked_sub(Span::new().days(days)).ok()?
            }
            Unit::Months(months) => {
                Date::new(date.year(), date.month() - (date.month() - 1) % months, 1).ok()?
            }
        };
        // If midnight repeats, this is the first one. If it is skipped, it is the end of the gap.
        let begin = self.zone.to_timestamp(first.at(0, 0, 0, 0)).ok()?.as_microsecond();
        self.last = Some((date, begin));
        Some(begin)
    }
}

/// Wraps DataFusion's function, and delegates everything but the computation to it.
#[derive(Debug, PartialEq, Eq, Hash)]
struct AtTimeZone(Arc<ScalarUDF>);

impl ScalarUDFImpl for AtTimeZone {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn schema_name(&self, args: &[Expr]) -> Result<String> {
        self.0.inner().schema_name(args)
    }

    fn signature(&self) -> &Signature {
        self.0.signature()
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        self.0.return_type(types)
    }

    fn return_field_from_args(&self, args: ReturnFieldArgs) -> Result<FieldRef> {
        self.0.return_field_from_args(args)
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let [zone, times] = take_function_args(self.name(), &args.args)?;
        let zone = constant_text(zone).and_then(with_rules);
        let (Some(zone), DataType::Timestamp(unit, own_zone)) = (zone, times.data_type()) else {
            return self.0.inner().invoke_with_args(args);
        };
        let per_second = match unit {
            TimeUnit::Second => 1,
            TimeUnit::Millisecond => 1_000,
            TimeUnit::Microsecond => SECOND_MICROS,
            TimeUnit::Nanosecond => 1_000 * SECOND_MICROS,
        };
        let times = cast(&times.to_array(args.number_rows)?, &DataType::Int64)?;
        let shifted: Int64Array = times.as_primitive::<Int64Type>().try_unary(|time: i64| {
            // The calendar ends just before 9999-12-31, which often stands for "never".
            let second = second_of(time, per_second).unwrap_or(Timestamp::MAX);
            let seconds = if own_zone.is_some() {
                zone.to_offset(second).seconds()
            } else {
                -wall_clock_offset(&zone, second).seconds()
            };
            time.checked_add(i64::from(seconds) * per_second).ok_or_else(out_of_range)
        })?;
        Ok(ColumnarValue::Array(cast(&shifted, args.return_type())?))
    }
}

/// The offset of a local time. Times that are skipped or repeated are resolved as in PostgreSQL.
fn wall_clock_offset(zone: &TimeZone, local: Timestamp) -> Offset {
    match zone.to_ambiguous_timestamp(Offset::UTC.to_datetime(local)).offset() {
        AmbiguousOffset::Unambiguous { offset } => offset,
        AmbiguousOffset::Gap { before, .. } => before,
        AmbiguousOffset::Fold { after, .. } => after,
    }
}
