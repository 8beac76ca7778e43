//! Asks the shards for the sums that a query needs, and converts their answer to rows of the
//! queried table.

use std::sync::Arc;

use datafusion::arrow::array::{
    ArrayRef, ArrowPrimitiveType, BooleanArray, Float64Array, Int64Array, ListArray,
    PrimitiveArray, StringViewArray, StructArray, TimestampMicrosecondArray,
};
use datafusion::arrow::buffer::{NullBuffer, OffsetBuffer};
use datafusion::arrow::datatypes::{DataType, Field, Float64Type, Int32Type, Int64Type, SchemaRef};
use datafusion::arrow::record_batch::{RecordBatch, RecordBatchOptions};
use datafusion::catalog::Session;
use datafusion::common::{Result, internal_err};
use tallymesh_protocol::aggregate::{Accumulator, Distinct, Members};
use tallymesh_protocol::limits::ANSWER_EXACT_ENTRIES_MAX;
use tallymesh_protocol::query::answer::{Cell, PartialAnswer};
use tallymesh_protocol::query::sql::{Count, Parts};
use tallymesh_protocol::time::rfc3339;
use tallymesh_protocol::weight::WEIGHT_ONE;

use super::need::Need;
use super::times::stretches;
use crate::table::columns::{DEFINED, EVENTS, TIME};
use crate::table::files::Files;

/// Asks the shards. Returns the rows and their description, or `None` if files must be read.
pub async fn ask(
    files: &Files,
    need: &Need,
    schema: SchemaRef,
    state: &dyn Session,
) -> Result<Option<(RecordBatch, String)>> {
    let declined = |why: String| {
        let mut all = files.scans.declined.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        all.push((files.name.clone(), why));
        Ok(None)
    };
    // A fragment always reads files: the node that requested it has already tried the metric
    // engine.
    let Some(windows) = files.windows.filter(|_| files.fragment.is_none()) else { return Ok(None) };
    let Some(stretches) = stretches(need, windows, files.name == EVENTS, state)? else {
        return declined("its times are not whole minutes, or there are too many".to_owned());
    };
    let has = |names: &[&str]| names.iter().any(|name| need.sums.contains(*name));
    let count = Count {
        number: files.number,
        table: files.name.clone(),
        names: need.names.clone(),
        // Events are counted by name, so only metrics of that kind matter.
        defined: if files.name == EVENTS { Some(false) } else { need.defined },
        columns: need.keys.iter().cloned().collect(),
        only: need.only.clone(),
        parts: Parts {
            values: has(&["value_count", "value_weight", "sum", "min", "max", "value"]),
            users: has(&["users"]),
            sessions: has(&["sessions"]),
            quantiles: has(&["value"]) && files.name != EVENTS,
        },
        stretches,
    };
    // If there is a real problem, reading files reports it, too.
    let answer = match files.node.count(&count).await {
        Ok(answer) => answer,
        Err(problem) => return declined(problem.detail),
    };
    let rows = Rows { count: &count, answer: &answer };
    let columns =
        schema.fields().iter().map(|field| rows.column(field)).collect::<Result<Vec<_>>>()?;
    let options = RecordBatchOptions::new().with_row_count(Some(answer.cells.len()));
    let batch = RecordBatch::try_new_with_options(schema, columns, &options)?;
    let up_to = if answer.watermark_ms == i64::MIN {
        String::new()
    } else {
        format!(", up to {}", rfc3339(answer.watermark_ms))
    };
    let said = format!(
        "Counted by the metric engine: {} rows in place of {}{up_to}",
        answer.cells.len(),
        files.name
    );
    Ok(Some((batch, said)))
}

struct Rows<'a> {
    count: &'a Count,
    answer: &'a PartialAnswer,
}

/// Builds a column of lists.
fn lists<T: ArrowPrimitiveType>(
    field: &Field,
    of: impl Iterator<Item = Option<Vec<T::Native>>>,
) -> Result<ArrayRef> {
    let DataType::List(element) = field.data_type() else {
        return internal_err!("{} is no list", field.name());
    };
    let (mut values, mut lengths, mut valid) = (Vec::new(), Vec::new(), Vec::new());
    for list in of {
        valid.push(list.is_some());
        lengths.push(list.as_ref().map_or(0, Vec::len));
        values.extend(list.into_iter().flatten());
    }
    let values = Arc::new(PrimitiveArray::<T>::from_iter_values(values));
    Ok(Arc::new(ListArray::try_new(
        element.clone(),
        OffsetBuffer::from_lengths(lengths),
        values,
        Some(NullBuffer::from(valid)),
    )?))
}

impl<'a> Rows<'a> {
    fn cells(&self) -> impl Iterator<Item = &'a Cell> + use<'a> {
        self.answer.cells.iter()
    }

    fn numbers(&self, of: impl Fn(&Accumulator) -> f64) -> ArrayRef {
        // Without values, the sum is null, too.
        Arc::new(Float64Array::from_iter(
            self.cells().map(|cell| (cell.values.value_count > 0).then(|| of(&cell.values))),
        ))
    }

    fn column(&self, field: &Field) -> Result<ArrayRef> {
        let name = field.name().as_str();
        if let Some(at) = self.count.columns.iter().position(|column| column == name) {
            let text = |cell: &'a Cell| self.answer.groups[cell.group as usize][at].as_deref();
            return Ok(match name {
                DEFINED => Arc::new(BooleanArray::from_iter(
                    self.cells().map(|cell| text(cell).map(|text| text == "true")),
                )),
                _ => Arc::new(StringViewArray::from_iter(self.cells().map(text))),
            });
        }
        let cells = || self.cells().map(|cell| &cell.values);
        Ok(match name {
            TIME => {
                let begins =
                    self.cells().map(|cell| self.count.stretches[cell.bucket as usize].0 * 1_000);
                Arc::new(TimestampMicrosecondArray::from_iter_values(begins).with_timezone("UTC"))
            }
            "events" | "tm_events" => {
                Arc::new(Int64Array::from_iter_values(cells().map(|values| values.count as i64)))
            }
            "count" => Arc::new(Float64Array::from_iter_values(cells().map(Accumulator::weight))),
            "value_count" => Arc::new(Int64Array::from_iter(
                cells().map(|values| Some(values.value_count as i64).filter(|n| *n > 0)),
            )),
            "tm_values" => Arc::new(Int64Array::from_iter_values(
                cells().map(|values| values.value_count as i64),
            )),
            "value_weight" => self.numbers(Accumulator::value_weight),
            "sum" | "tm_sum" => self.numbers(|values| values.sum),
            "min" | "tm_min" => self.numbers(|values| values.min),
            "max" | "tm_max" => self.numbers(|values| values.max),
            "users" => identities(field, cells().map(|values| &values.users))?,
            "sessions" => identities(field, cells().map(|values| &values.sessions))?,
            "value" => self.values(field)?,
            _ => return internal_err!("nobody counts {name}"),
        })
    }

    /// Builds the column of binned values, in the format in which windows store them.
    fn values(&self, field: &Field) -> Result<ArrayRef> {
        let DataType::Struct(fields) = field.data_type() else {
            return internal_err!("{} is no sketch", field.name());
        };
        let quantiles = || self.cells().map(|cell| &cell.values.quantiles);
        let bounds = |of: fn(&Accumulator) -> f64| self.numbers(of);
        let columns = vec![
            lists::<Int32Type>(
                &fields[0],
                quantiles().map(|bins| Some(bins.bins().map(|(bin, _)| bin).collect())),
            )?,
            lists::<Int64Type>(
                &fields[1],
                quantiles().map(|bins| Some(bins.bins().map(|(_, count)| count as i64).collect())),
            )?,
            lists::<Int32Type>(
                &fields[2],
                quantiles().map(|bins| Some(bins.weights().map(|(bin, _)| bin).collect())),
            )?,
            lists::<Float64Type>(
                &fields[3],
                quantiles().map(|bins| {
                    Some(
                        bins.weights()
                            .map(|(_, weight)| weight as f64 / WEIGHT_ONE as f64)
                            .collect(),
                    )
                }),
            )?,
            bounds(|values| values.min),
            bounds(|values| values.max),
            bounds(|values| values.sum),
            Arc::new(Int64Array::from_iter_values(
                self.cells().map(|cell| cell.values.value_count as i64),
            )),
        ];
        Ok(Arc::new(StructArray::try_new(fields.clone(), columns, None)?))
    }
}

/// Builds the column of distinct people, in the format in which windows store them: a list, or
/// registers if there are many.
fn identities<'s>(field: &Field, sets: impl Iterator<Item = &'s Distinct>) -> Result<ArrayRef> {
    let DataType::Struct(fields) = field.data_type() else {
        return internal_err!("{} is no sketch", field.name());
    };
    let (mut few, mut many) = (Vec::new(), Vec::new());
    for set in sets {
        match set.members(ANSWER_EXACT_ENTRIES_MAX) {
            Members::Coupons(coupons) => {
                few.push(Some(coupons.into_iter().map(|coupon| coupon as i32).collect()));
                many.push(None);
            }
            Members::Registers(registers) => {
                few.push(None);
                many.push(Some(registers.values().iter().map(|value| i32::from(*value)).collect()));
            }
        }
    }
    let columns = vec![
        lists::<Int32Type>(&fields[0], few.into_iter())?,
        lists::<Int32Type>(&fields[1], many.into_iter())?,
    ];
    Ok(Arc::new(StructArray::try_new(fields.clone(), columns, None)?))
}
