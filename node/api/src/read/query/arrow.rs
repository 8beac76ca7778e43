//! An answer as an Arrow IPC stream with one batch. The schema's metadata has the receipt, with
//! the range that is covered, and the cursor.

use std::collections::HashMap;
use std::sync::Arc;

use arrow_array::{
    ArrayRef, Float64Array, RecordBatch, StringArray, TimestampMillisecondArray, UInt64Array,
};
use arrow_ipc::writer::StreamWriter;
use arrow_schema::{ArrowError, Field, Schema};
use jiff::Timestamp;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::query::answer::{Answer, Row};
use tallymesh_protocol::query::prepared::PreparedQuery;
use tallymesh_protocol::query::request::Running;

pub const MEDIA_TYPE: &str = "application/vnd.apache.arrow.stream";

/// Encodes the answer. The columns are `time` (milliseconds, UTC) if there are steps, a text column
/// for each dimension, and the values: `events` as `uint64` unless it is averaged, all others as
/// `float64`. With a comparison, the earlier values follow. Every column is nullable.
///
/// # Errors
/// Errors of the encoder.
pub fn stream(prepared: &PreparedQuery, answer: &Answer) -> Result<Vec<u8>, Problem> {
    encode(prepared, answer).map_err(|e| Problem::new(ErrorCode::Internal, e.to_string()))
}

fn encode(prepared: &PreparedQuery, answer: &Answer) -> Result<Vec<u8>, ArrowError> {
    let rows = &answer.data;
    let mut columns: Vec<(String, ArrayRef)> = Vec::new();
    let stepped = prepared.current.plan.step.is_some();
    if stepped {
        columns.push(("time".to_owned(), times(rows, |row| row.time.as_deref())));
    }
    let groups_at = columns.len();
    let labels = prepared.labels();
    // A formula may be called `events`, but it is not an integer.
    let is_averaged = matches!(prepared.query.running, Some(Running::Average { .. }));
    let is_whole = |label: &str| label == "events" && prepared.parts().is_empty() && !is_averaged;
    for label in &labels {
        let value = |row: &Row| row.values.get(label).copied().flatten();
        columns.push((label.clone(), numbers(is_whole(label), rows, value)));
    }
    if prepared.earlier.is_some() {
        if stepped {
            columns.push((
                "compare.time".to_owned(),
                times(rows, |row| row.compare.as_ref()?.time.as_deref()),
            ));
        }
        for label in &labels {
            let value = |row: &Row| row.compare.as_ref()?.values.get(label).copied().flatten();
            columns.push((format!("compare.{label}"), numbers(is_whole(label), rows, value)));
        }
    }
    // Readers that go by name would lose one of two columns such as `time`.
    let group = |name: &String| -> (String, ArrayRef) {
        let is_taken = columns.iter().any(|(taken, _)| taken == name);
        let values =
            rows.iter().map(|row| row.group.as_ref().and_then(|group| group.get(name)?.as_deref()));
        let heading = if is_taken { format!("properties.{name}") } else { name.clone() };
        (heading, Arc::new(values.collect::<StringArray>()))
    };
    let groups = Vec::from_iter(prepared.group_names().iter().map(group));
    columns.splice(groups_at..groups_at, groups);
    let fields: Vec<Field> = columns
        .iter()
        .map(|(name, array)| Field::new(name, array.data_type().clone(), true))
        .collect();
    let schema = Arc::new(Schema::new_with_metadata(fields, metadata(answer)?));
    let batch = RecordBatch::try_new(
        schema.clone(),
        columns.into_iter().map(|(_, array)| array).collect(),
    )?;
    let mut writer = StreamWriter::try_new(Vec::new(), &schema)?;
    writer.write(&batch)?;
    writer.finish()?;
    writer.into_inner()
}

fn times<'a>(rows: &'a [Row], time: impl Fn(&'a Row) -> Option<&'a str>) -> ArrayRef {
    let times =
        rows.iter().map(|row| time(row)?.parse::<Timestamp>().ok().map(Timestamp::as_millisecond));
    Arc::new(times.collect::<TimestampMillisecondArray>().with_timezone("UTC"))
}

fn numbers(is_whole: bool, rows: &[Row], value: impl Fn(&Row) -> Option<f64>) -> ArrayRef {
    if is_whole {
        return Arc::new(
            rows.iter().map(|row| value(row).map(|v| v.round() as u64)).collect::<UInt64Array>(),
        );
    }
    Arc::new(rows.iter().map(value).collect::<Float64Array>())
}

fn metadata(answer: &Answer) -> Result<HashMap<String, String>, ArrowError> {
    let receipt =
        serde_json::to_string(&answer.receipt).map_err(|e| ArrowError::JsonError(e.to_string()))?;
    let mut metadata = HashMap::from([("receipt".to_owned(), receipt)]);
    metadata.extend(answer.cursor.clone().map(|cursor| ("cursor".to_owned(), cursor)));
    Ok(metadata)
}
