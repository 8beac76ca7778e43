//! Recognises and names the column types that Arrow does not have: JSON, and the sketches of
//! windows. Also copies rows into buffers that are no larger than necessary.

use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, ListArray};
use datafusion::arrow::buffer::OffsetBuffer;
use datafusion::arrow::datatypes::{DataType, Field, Fields, TimeUnit};
use datafusion::arrow::record_batch::RecordBatch;
use datafusion::common::Result;

/// Marks a text column that contains JSON.
pub const JSON: &str = "tallymesh.json";

/// The field names of sketches. In answers, a sketch is shown as a number.
pub const IDENTITIES: [&str; 2] = ["coupons", "registers"];
pub const VALUES: [&str; 8] =
    ["bins", "counts", "weighted_bins", "weights", "least", "most", "only", "values"];

/// Whether a struct is one of our sketches.
pub fn is_sketch(fields: &Fields, names: &[&str]) -> bool {
    fields.len() == names.len()
        && fields.iter().zip(names).all(|(field, name)| field.name() == name)
}

/// The human-readable name of a type.
pub fn type_name(field: &Field) -> &'static str {
    use DataType::*;
    match field.data_type() {
        _ if field.metadata().contains_key(JSON) => "map",
        Boolean => "boolean",
        Int8 | Int16 | Int32 | Int64 | UInt8 | UInt16 | UInt32 | UInt64 => "integer",
        Float16 | Float32 | Float64 | Decimal32(..) | Decimal64(..) | Decimal128(..)
        | Decimal256(..) => "number",
        Timestamp(..) => "timestamp",
        Date32 | Date64 => "date",
        Interval(_) | Duration(_) | Time32(TimeUnit::Second | TimeUnit::Millisecond) => "interval",
        List(_) | LargeList(_) | FixedSizeList(..) | ListView(_) | LargeListView(_) => "list",
        Map(..) => "map",
        Struct(fields) if is_sketch(fields, &IDENTITIES) => "integer",
        Struct(fields) if is_sketch(fields, &VALUES) => "number",
        Struct(_) => "map",
        Dictionary(_, values) => type_name(&Field::new("", (**values).clone(), true)),
        _ => "text",
    }
}

/// Copies the rows into buffers of their own, which are no larger than necessary.
///
/// # Errors
/// The batch has no columns.
pub fn compact(batch: RecordBatch) -> Result<RecordBatch> {
    let (schema, columns, _) = batch.into_parts();
    let columns = columns.into_iter().map(compact_array).collect::<Result<_>>()?;
    Ok(RecordBatch::try_new(schema, columns)?)
}

fn compact_array(mut array: ArrayRef) -> Result<ArrayRef> {
    Ok(match array.data_type() {
        DataType::Utf8View => Arc::new(array.as_string_view().gc()),
        DataType::BinaryView => Arc::new(array.as_binary_view().gc()),
        DataType::List(_) => {
            let (field, ends, values, nulls) = array.as_list::<i32>().clone().into_parts();
            let (first, end) = (ends[0] as usize, ends[ends.len() - 1] as usize);
            let values = compact_array(values.slice(first, end - first))?;
            let ends = OffsetBuffer::from_lengths(ends.lengths());
            Arc::new(ListArray::try_new(field, ends, values, nulls)?)
        }
        _ => {
            array.shrink_to_fit();
            array
        }
    })
}
