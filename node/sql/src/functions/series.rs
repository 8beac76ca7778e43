//! `generate_series` of times, as a table and as a list. DataFusion's silently end at a local time
//! that is skipped or repeated, and take few kinds of bounds.

use std::sync::Arc;

use datafusion::arrow::array::timezone::Tz;
use datafusion::arrow::array::{
    AsArray, ListBuilder, RecordBatch, TimestampNanosecondArray, TimestampNanosecondBuilder,
};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{
    DataType, Field, IntervalMonthDayNano, IntervalMonthDayNanoType, Schema, TimeUnit,
    TimestampNanosecondType,
};
use datafusion::catalog::{MemTable, TableFunctionArgs, TableFunctionImpl, TableProvider};
use datafusion::common::{Result, ScalarValue, exec_err};
use datafusion::functions_nested::range::gen_series_udf;
use datafusion::logical_expr::{
    ColumnarValue, Expr, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, lit,
};

use super::calendar::{INTERVAL, add, instant, zoned};

pub const SERIES: &str = "generate_series";
/// Maximum number of steps of a table in days or months: more than the days that times can span.
const STEPS_MAX: usize = 250_000;
/// Maximum number of times in all lists of a batch of rows.
const LISTED_MAX: usize = 4_000_000;

/// The first and the last time of a series, in nanoseconds since 1970.
type Bounds = (i64, i64);

fn nanos_in(zone: Option<Arc<str>>) -> DataType {
    DataType::Timestamp(TimeUnit::Nanosecond, zone)
}

/// The times from `start` to `end`, at most `count_max` of them.
fn times(
    (start, end): Bounds,
    step: IntervalMonthDayNano,
    zone: Tz,
    count_max: usize,
) -> Result<Vec<i64>> {
    let next = |time: &i64| i64::try_from(add(i128::from(*time), step, zone)?).ok();
    if next(&start) == Some(start) {
        return exec_err!("the step of a series must not be zero");
    }
    let is_rising = next(&start).is_none_or(|second| second > start);
    let times: Vec<i64> = std::iter::successors(Some(start), next)
        .take_while(|&time| if is_rising { time <= end } else { time >= end })
        .take(count_max + 1)
        .collect();
    if times.len() > count_max {
        return exec_err!("this series has too many steps: use a longer step");
    }
    Ok(times)
}

/// The series in `FROM`. It wraps DataFusion's, which gets all but days and months of a zone.
#[derive(Debug)]
pub struct Table(pub Arc<dyn TableFunctionImpl>);

/// Brings the bounds of a series to one type, as PostgreSQL does: they have a zone, unless one is a
/// time without a zone and the other has none either. `None` if they are left as they are.
fn bounds(given: [&ScalarValue; 2], session: Option<&str>) -> Option<(Bounds, Option<Arc<str>>)> {
    let types = given.map(ScalarValue::data_type);
    let session = session.filter(|zone| *zone != "UTC");
    let own = types.iter().find_map(|of| match of {
        DataType::Timestamp(_, zone) => zone.clone(),
        _ => None,
    });
    let zone = match own {
        Some(own) => Some(session.map_or(own, Arc::from)),
        None if types.iter().any(|of| matches!(of, DataType::Timestamp(..))) => None,
        None if session.is_none() && types.iter().all(|of| *of == DataType::Date32) => return None,
        None => Some(session.unwrap_or("UTC").into()),
    };
    let nanos = |time: &ScalarValue| {
        let is_local = match time.data_type() {
            DataType::Date32 | DataType::Timestamp(_, None) => true,
            DataType::Timestamp(..) | DataType::Utf8 | DataType::Utf8View => false,
            _ => return None,
        };
        let read = time.cast_to(&nanos_in(zone.clone().filter(|_| !is_local))).ok()?;
        let ScalarValue::TimestampNanosecond(Some(nanos), _) = read else { return None };
        match zone.as_ref().filter(|_| is_local) {
            Some(zone) => instant(nanos.into(), zone.parse().ok()?)?.try_into().ok(),
            None => Some(nanos),
        }
    };
    Some((nanos(given[0]).zip(nanos(given[1]))?, zone))
}

impl TableFunctionImpl for Table {
    fn call_with_args(&self, args: TableFunctionArgs<'_, '_>) -> Result<Arc<dyn TableProvider>> {
        let session = args.session().config_options().execution.time_zone.as_ref();
        let session = session.map(ToString::to_string);
        if let [Expr::Literal(start, _), Expr::Literal(end, _), Expr::Literal(step, _)] =
            args.exprs()
            && matches!(step.data_type(), DataType::Interval(_) | DataType::Duration(_))
            && let Ok(ScalarValue::IntervalMonthDayNano(Some(step))) = step.cast_to(&INTERVAL)
            && let Some(((start, end), name)) = bounds([start, end], session.as_deref())
        {
            let of = nanos_in(name.clone());
            let Some((_, zone)) = zoned(&of).filter(|_| (step.months, step.days) != (0, 0)) else {
                let time = |nanos| lit(ScalarValue::TimestampNanosecond(Some(nanos), name.clone()));
                let step = lit(ScalarValue::IntervalMonthDayNano(Some(step)));
                let exprs = [time(start), time(end), step];
                return self.0.call_with_args(TableFunctionArgs::new(&exprs, args.session()));
            };
            let times = TimestampNanosecondArray::from(times((start, end), step, zone, STEPS_MAX)?);
            let schema = Arc::new(Schema::new(vec![Field::new("value", of, false)]));
            let times = Arc::new(times.with_timezone_opt(name));
            let rows = RecordBatch::try_new(schema.clone(), vec![times])?;
            return Ok(Arc::new(MemTable::try_new(schema, vec![vec![rows]])?));
        }
        self.0.call_with_args(args)
    }
}

/// The series in `SELECT`. It wraps DataFusion's, which gets all but times in a zone with rules.
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct List(Arc<ScalarUDF>);

impl Default for List {
    fn default() -> Self {
        Self(gen_series_udf())
    }
}

impl ScalarUDFImpl for List {
    fn name(&self) -> &str {
        SERIES
    }

    fn signature(&self) -> &Signature {
        self.0.signature()
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        self.0.return_type(types)
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let types: Vec<DataType> = args.args.iter().map(ColumnarValue::data_type).collect();
        let ([start @ DataType::Timestamp(_, name), DataType::Timestamp(..), INTERVAL], given) =
            (&types[..], &args.args)
        else {
            return self.0.inner().invoke_with_args(args);
        };
        let Some((_, zone)) = zoned(start) else { return self.0.inner().invoke_with_args(args) };
        let of = nanos_in(name.clone());
        let column = |at: usize| given[at].to_array(args.number_rows);
        let (starts, ends, steps) = (cast(&column(0)?, &of)?, cast(&column(1)?, &of)?, column(2)?);
        let [starts, ends] = [&starts, &ends].map(AsArray::as_primitive::<TimestampNanosecondType>);
        let steps = steps.as_primitive::<IntervalMonthDayNanoType>();
        let mut lists = ListBuilder::new(TimestampNanosecondBuilder::new().with_data_type(of));
        let mut left = LISTED_MAX;
        for ((start, end), step) in starts.iter().zip(ends).zip(steps) {
            let series = start.zip(end).zip(step);
            if let Some((bounds, step)) = series {
                let times = times(bounds, step, zone, left)?;
                left -= times.len();
                lists.values().append_slice(&times);
            }
            lists.append(series.is_some());
        }
        Ok(ColumnarValue::Array(Arc::new(lists.finish())))
    }
}
