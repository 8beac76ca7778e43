//! Encodes rows as JSON, CSV or an Arrow stream. Values look the same in JSON and CSV, except that
//! texts in CSV cannot begin a formula.

use std::io::Write;
use std::sync::Arc;

use datafusion::arrow::array::ArrayRef;
use datafusion::arrow::datatypes::{DataType, Field, Schema};
use datafusion::arrow::ipc::writer::StreamWriter;
use datafusion::arrow::record_batch::RecordBatch;
use datafusion::common::Result;
use serde_json::{Value, json};
use tallymesh_protocol::query::answer::{BYTE_ORDER_MARK, no_formula};
use tallymesh_protocol::sql::Format;

use crate::functions::sketches::shown;
use crate::functions::value::{Cells, outer};
use crate::types::type_name;

/// Maximum size of an encoded answer, in bytes.
pub const ANSWER_BYTES_MAX: usize = 64 << 20;

/// An answer to which rows are added.
pub struct Answer {
    schema: Arc<Schema>,
    out: Out,
    is_sheet: bool,
    pub rows: usize,
}

enum Out {
    Json(Vec<u8>),
    Csv(Box<csv::Writer<Vec<u8>>>),
    Arrow(Box<StreamWriter<Vec<u8>>>),
}

/// How literals appear in column names: the text before and after them, and the quotes that they
/// need instead.
const WRITTEN: [(&str, &str, &str); 4] =
    [("Utf8(\"", "\")", "'"), ("Int64(", ")", ""), ("Float64(", ")", ""), ("Boolean(", ")", "")];
/// The beginning and the end of an interval in a column name.
const INTERVAL: [&str; 2] = ["IntervalMonthDayNano(\"", "}\")"];
const TABLES: [&str; 4] = ["events.", "rollups_1m.", "rollups_1h.", "rollups_1d."];

/// Simplifies a column name: `sum(value)` instead of `sum(events.value)`, and `page` for
/// `properties->>'page'`.
pub fn named(name: &str) -> String {
    let property = name
        .strip_prefix("json_get_text(")
        .or_else(|| name.strip_prefix("json_get("))
        .filter(|_| name.ends_with("\"))"));
    if let Some(property) = property.and_then(|rest| rest.rsplit('"').nth(1)) {
        return property.to_owned();
    }
    let mut name = TABLES.iter().fold(name.to_owned(), |name, table| name.replace(table, ""));
    while let Some(at) = name.find(INTERVAL[0]) {
        let Some(length) = name[at..].find(INTERVAL[1]) else { break };
        name.replace_range(at..at + length + INTERVAL[1].len(), "interval");
    }
    for (begin, end, quote) in WRITTEN {
        while let Some(at) = name.find(begin) {
            let value = &name[at + begin.len()..];
            let Some(length) = value.find(end) else { break };
            let value = format!("{quote}{}{quote}", &value[..length]);
            name.replace_range(at..at + begin.len() + length + end.len(), &value);
        }
    }
    name
}

impl Answer {
    /// Starts an empty answer with the given format and columns.
    ///
    /// # Errors
    /// Fails if the schema contains a type that Arrow cannot encode.
    pub fn new(format: Format, schema: &Schema) -> Result<Self> {
        let field = |field: &Arc<Field>| {
            let named = field.as_ref().clone().with_name(named(field.name()));
            match type_name(field) {
                "integer" if matches!(field.data_type(), DataType::Struct(_)) => {
                    named.with_data_type(DataType::Int64).with_nullable(true)
                }
                "number" if matches!(field.data_type(), DataType::Struct(_)) => {
                    named.with_data_type(DataType::Float64).with_nullable(true)
                }
                _ => named,
            }
        };
        let schema = Arc::new(Schema::new(schema.fields().iter().map(field).collect::<Vec<_>>()));
        let is_sheet = format == Format::Sheet;
        let out = match format {
            Format::Json => {
                let columns: Vec<Value> = schema
                    .fields()
                    .iter()
                    .map(|field| json!({"name": field.name(), "type": type_name(field)}))
                    .collect();
                Out::Json(format!("{{\"columns\":{},\"rows\":[", Value::from(columns)).into_bytes())
            }
            Format::Csv | Format::Sheet => {
                let start = if is_sheet { BYTE_ORDER_MARK } else { "" };
                let mut writer = csv::Writer::from_writer(Vec::from(start));
                let names =
                    schema.fields().iter().map(|field| no_formula(field.name()).into_owned());
                writer.write_record(names).map_err(outer)?;
                Out::Csv(Box::new(writer))
            }
            Format::Arrow => Out::Arrow(Box::new(StreamWriter::try_new(Vec::new(), &schema)?)),
        };
        Ok(Self { schema, out, is_sheet, rows: 0 })
    }

    pub fn is_too_large(&self) -> bool {
        let bytes = match &self.out {
            Out::Json(out) => out.len(),
            Out::Csv(writer) => writer.get_ref().len(),
            Out::Arrow(writer) => writer.get_ref().len(),
        };
        bytes > ANSWER_BYTES_MAX
    }

    /// Appends a batch of rows.
    ///
    /// # Errors
    /// Fails if a value cannot be encoded.
    pub fn push(&mut self, batch: &RecordBatch) -> Result<()> {
        let columns: Vec<ArrayRef> = batch
            .columns()
            .iter()
            .map(|column| shown(column).unwrap_or_else(|| column.clone()))
            .collect();
        if let Out::Arrow(writer) = &mut self.out {
            writer.write(&RecordBatch::try_new(self.schema.clone(), columns)?)?;
            self.rows += batch.num_rows();
            return Ok(());
        }
        let cells = self
            .schema
            .fields()
            .iter()
            .zip(&columns)
            .map(|(field, column)| Cells::new(field, column));
        let cells = cells.collect::<Result<Vec<_>, _>>()?;
        let kinds = Vec::from_iter(self.schema.fields().iter().map(|field| type_name(field)));
        for row in 0..batch.num_rows() {
            match &mut self.out {
                Out::Json(out) => {
                    out.extend_from_slice(if self.rows == 0 { b"[" } else { b",[" });
                    for (at, cell) in cells.iter().enumerate() {
                        if at > 0 {
                            out.push(b',');
                        }
                        cell.write(row, out)?;
                    }
                    out.push(b']');
                }
                Out::Csv(writer) => {
                    for (cell, kind) in cells.iter().zip(&kinds) {
                        let text = cell.text(row)?;
                        let text = match *kind {
                            "text" | "list" | "map" => no_formula(&text),
                            "timestamp" if self.is_sheet => {
                                text.trim_end_matches('Z').replace('T', " ").into()
                            }
                            _ => (&*text).into(),
                        };
                        writer.write_field(text.as_bytes()).map_err(outer)?;
                    }
                    writer.write_record(None::<&[u8]>).map_err(outer)?;
                }
                Out::Arrow(_) => {}
            }
            self.rows += 1;
            if self.is_too_large() {
                break;
            }
        }
        Ok(())
    }

    /// Ends the answer. JSON is left open, because the node adds more fields.
    ///
    /// # Errors
    /// Never fails, because it only writes to memory.
    pub fn finish(self, is_truncated: bool) -> Result<Vec<u8>> {
        match self.out {
            Out::Json(mut out) => {
                write!(out, "],\"row_count\":{},\"is_truncated\":{is_truncated}", self.rows)?;
                Ok(out)
            }
            Out::Csv(writer) => writer
                .into_inner()
                .map_err(|error| outer(std::io::Error::other(error.error().to_string()))),
            Out::Arrow(writer) => Ok(writer.into_inner()?),
        }
    }
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::array::{Int64Array, StringArray};

    use super::*;

    #[test]
    fn texts_in_csv_are_no_formulas_and_numbers_stay_numbers() {
        let batch = RecordBatch::try_from_iter([
            ("=page", Arc::new(StringArray::from(vec!["=1+1"])) as ArrayRef),
            ("n", Arc::new(Int64Array::from(vec![-1]))),
        ]);
        let batch = batch.expect("a batch");
        let mut answer = Answer::new(Format::Csv, &batch.schema()).expect("begins");
        answer.push(&batch).expect("is written");
        assert_eq!(answer.finish(false).expect("ends"), b"'=page,n\n'=1+1,-1\n");
    }

    #[test]
    fn columns_are_named_as_people_write_them() {
        for (name, right) in [
            ("sum(events.value)", "sum(value)"),
            ("json_get_text(events.properties,Utf8(\"page\"))", "page"),
            ("quantile(rollups_1h.value,Float64(0.95))", "quantile(value,0.95)"),
            (
                "count(*) FILTER (WHERE events.event = Utf8(\"login\"))",
                "count(*) FILTER (WHERE event = 'login')",
            ),
            ("Int64(1)", "1"),
        ] {
            assert_eq!(named(name), right);
        }
    }
}
