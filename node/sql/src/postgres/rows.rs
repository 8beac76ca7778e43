//! Encodes rows in PostgreSQL's wire format, each column as text or binary.

mod cells;
mod copy;

use datafusion::arrow::datatypes::{DataType, Field, Schema};
use datafusion::arrow::record_batch::RecordBatch;
use datafusion::common::Result;
use tallymesh_protocol::sql::{ALL_ROWS, CopyText, MORE_ROWS, PgClient};

use super::names::NUMBERED;
use super::types::{self, Type};
use crate::output::answer::named;
use cells::Cells;

const PARAMETERS: u8 = b't';
const COLUMNS: u8 = b'T';
const ROW: u8 = b'D';
/// Message type of the header line of `COPY`, which is not a row.
const HEADER: u8 = b'd';

/// Schema of `EXPLAIN`.
pub fn of_plans() -> Schema {
    Schema::new(vec![Field::new("QUERY PLAN", DataType::Utf8, false)])
}

pub struct Rows {
    columns: Vec<(u32, bool)>,
    copy: Option<CopyText>,
    out: Vec<u8>,
    pub rows: usize,
}

/// Writes data with a length prefix, which may include itself.
fn sized<T>(out: &mut Vec<u8>, counts_itself: bool, write: impl FnOnce(&mut Vec<u8>) -> T) -> T {
    let at = out.len();
    out.extend_from_slice(&[0; 4]);
    let written = write(out);
    let length = out.len() - at - if counts_itself { 0 } else { 4 };
    out[at..at + 4].copy_from_slice(&(length as u32).to_be_bytes());
    written
}

fn frame<T>(out: &mut Vec<u8>, kind: u8, write: impl FnOnce(&mut Vec<u8>) -> T) -> T {
    out.push(kind);
    sized(out, true, write)
}

pub fn parameters(types: &[u32], out: &mut Vec<u8>) {
    frame(out, PARAMETERS, |out| {
        out.extend_from_slice(&(types.len() as u16).to_be_bytes());
        out.extend(types.iter().flat_map(|of| of.to_be_bytes()));
    });
}

impl Rows {
    /// Starts a result by writing its row description. The client chooses which columns are sent in
    /// binary.
    pub fn new(schema: &Schema, names: Option<&[String]>, client: &PgClient) -> Self {
        let is_binary = |at: usize| match client.binary[..] {
            [all] => all,
            _ => client.binary.get(at).copied().unwrap_or_default(),
        };
        let columns: Vec<(u32, bool)> = schema
            .fields()
            .iter()
            .enumerate()
            .map(|(at, field)| (types::oid(field), is_binary(at)))
            .collect();
        let names = schema.fields().iter().enumerate().map(|(at, field)| {
            let name = names
                .and_then(|names| names.get(at))
                .cloned()
                .unwrap_or_else(|| named(field.name()));
            name.split(NUMBERED).next().unwrap_or_default().replace('\0', "")
        });
        let names: Vec<String> = names.collect();
        let mut out = Vec::new();
        frame(&mut out, COLUMNS, |out| {
            out.extend_from_slice(&(columns.len() as u16).to_be_bytes());
            for (name, (oid, is_binary)) in names.iter().zip(&columns) {
                out.extend_from_slice(name.as_bytes());
                // No table OID, no column number.
                out.extend_from_slice(&[0; 7]);
                out.extend_from_slice(&oid.to_be_bytes());
                out.extend_from_slice(
                    &types::of(*oid).map_or(-1, |of: Type| of.length).to_be_bytes(),
                );
                out.extend_from_slice(&(-1_i32).to_be_bytes());
                out.extend_from_slice(&i16::from(*is_binary).to_be_bytes());
            }
        });
        let copy = client.copy.clone();
        if let Some(format) = copy.as_ref().filter(|format| format.has_header) {
            let names = names.iter().map(|name| Some(name.as_bytes()));
            frame(&mut out, HEADER, |out| copy::line(format, names, out));
        }
        Self { columns, copy, out, rows: 0 }
    }

    pub fn bytes(&self) -> usize {
        self.out.len()
    }

    /// Encodes and appends a batch of rows.
    ///
    /// # Errors
    /// Fails if a value cannot be encoded.
    pub fn push(&mut self, batch: &RecordBatch) -> Result<()> {
        let cells = batch.columns().iter().zip(&self.columns);
        let cells: Vec<(Cells, bool)> = cells
            .map(|(column, (oid, is_binary))| Ok((Cells::new(column, *oid)?, *is_binary)))
            .collect::<Result<_>>()?;
        for row in 0..batch.num_rows() {
            if let Some(format) = &self.copy {
                let values = cells.iter().map(|(cells, _)| cells.shown(row));
                let values = values.collect::<Result<Vec<_>>>()?;
                let values = values.iter().map(Option::as_deref);
                frame(&mut self.out, ROW, |out| copy::line(format, values, out));
            } else {
                frame(&mut self.out, ROW, |out| {
                    out.extend_from_slice(&(cells.len() as u16).to_be_bytes());
                    cells
                        .iter()
                        .try_for_each(|(cells, is_binary)| cells.write(row, *is_binary, out))
                })?;
            }
            self.rows += 1;
        }
        Ok(())
    }

    /// Ends the result with a marker that says whether it was cut off.
    pub fn finish(mut self, has_more: bool) -> Vec<u8> {
        frame(&mut self.out, if has_more { MORE_ROWS } else { ALL_ROWS }, |_| ());
        self.out
    }
}
