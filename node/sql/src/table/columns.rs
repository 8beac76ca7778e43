//! The columns of tables, and how each is derived from the files.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Fields, Schema, SchemaRef};
use datafusion::common::{DataFusionError, Result};
use datafusion::parquet::arrow::parquet_to_arrow_schema;
use datafusion::parquet::schema::parser::parse_message_type;
use datafusion::parquet::schema::types::SchemaDescriptor;
use moka::sync::Cache;
use tallymesh_protocol::sql::{Kind, Table};

use crate::types::{IDENTITIES, JSON, VALUES};

/// The table of events; all others contain windows.
pub const EVENTS: &str = "events";
/// The column with all properties of an event, in tables and in files.
pub const PROPERTIES: &str = "properties";
/// The column whose bounds are known for each file.
pub const TIME: &str = "time";
/// The columns that tell which metric a window belongs to.
pub const METRIC: &str = "metric";
pub const DEFINED: &str = "defined";

/// What a column is derived from.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Source {
    /// The column of the files with this name.
    Same(&'static str),
    /// The first column, or the second one where the first is null.
    Either(&'static str, &'static str),
    /// Several columns, combined into a struct that is passed to a function.
    Together(&'static [&'static str]),
    Property(String, Kind),
    Properties,
    /// An entry in the map of dimensions.
    Dimension(String),
}

/// The columns of a table.
#[derive(Clone, Debug)]
pub struct Columns {
    pub schema: SchemaRef,
    sources: HashMap<String, Source>,
    pub abouts: Vec<&'static str>,
    /// The number of columns that all files have. Columns for properties follow after them.
    pub common: usize,
}

type ColumnSpec = (&'static str, Source, &'static str);

/// Name, source and description of each column.
const OF_EVENTS: [ColumnSpec; 15] = [
    ("time", Source::Same("time"), "when it happened"),
    ("event", Source::Same("event"), "its name"),
    (
        "user",
        Source::Either("user_id", "anonymous_id"),
        "who did it: user_id, or else anonymous_id",
    ),
    ("user_id", Source::Same("user_id"), "as it was sent"),
    ("anonymous_id", Source::Same("anonymous_id"), "as it was sent"),
    ("session_id", Source::Same("session_id"), "as it was sent"),
    ("event_id", Source::Same("event_id"), "as it was sent"),
    ("source", Source::Same("source"), "where it was sent from, such as web"),
    ("device_type", Source::Same("device_type"), "such as mobile"),
    ("country_code", Source::Same("country_code"), "two letters"),
    ("value", Source::Same("value"), "the number that it came with"),
    ("weight", Source::Same("weight"), "how many events it stands for; null is 1"),
    ("received", Source::Same("received"), "when it arrived"),
    ("schema_version", Source::Same("schema_version"), "as it was sent"),
    (
        PROPERTIES,
        Source::Properties,
        "all its properties: properties['page'] or properties->>'page'",
    ),
];

const OF_WINDOWS: [ColumnSpec; 17] = [
    ("time", Source::Same("time"), "when the window begins"),
    ("metric", Source::Same("metric"), "name of an event or of a defined metric"),
    ("source", Source::Same("source"), "a dimension"),
    ("device_type", Source::Same("device_type"), "a dimension"),
    ("country_code", Source::Same("country_code"), "a dimension"),
    ("events", Source::Same("events"), "how many events there were"),
    ("count", Source::Either("count", "events"), "the same by their weights"),
    ("value_count", Source::Same("value_count"), "how many had a value"),
    (
        "value_weight",
        Source::Either("value_weight", "value_count"),
        "the same by their weights: the average is sum(sum) / sum(value_weight)",
    ),
    ("sum", Source::Same("value_sum"), "of their values"),
    ("min", Source::Either("value_min", "value_sum"), "the least of their values"),
    ("max", Source::Either("value_max", "value_sum"), "the greatest of their values"),
    (
        "users",
        Source::Together(&["users", "users_hll"]),
        "for users(users): how many different ones, over any rows",
    ),
    (
        "sessions",
        Source::Together(&["sessions", "sessions_hll"]),
        "for users(sessions): the same of sessions",
    ),
    (
        "value",
        Source::Together(&[
            "bins",
            "bin_counts",
            "weighted_bins",
            "bin_weights",
            "value_min",
            "value_max",
            "value_sum",
            "value_count",
        ]),
        "for quantile(value, 0.95), over any rows; by itself the median",
    ),
    ("defined", Source::Same("defined"), "whether the metric is a defined one"),
    ("dimensions", Source::Same("dimensions"), "dimensions of defined metrics: dimensions['plan']"),
];

/// Maps text types to Arrow's view types, which can be compared and grouped without copying.
fn viewed(data_type: &DataType) -> DataType {
    if *data_type == DataType::Utf8 { DataType::Utf8View } else { data_type.clone() }
}

pub fn type_of(kind: Kind) -> DataType {
    match kind {
        Kind::Text => DataType::Utf8View,
        Kind::Number => DataType::Float64,
        Kind::Boolean => DataType::Boolean,
    }
}

/// The columns that all files of a table have.
fn in_files(columns: &str) -> Result<SchemaRef> {
    /// A node has only two distinct column descriptions, and sends them with every query.
    static PARSED: LazyLock<Cache<String, SchemaRef>> = LazyLock::new(|| Cache::new(8));
    if let Some(schema) = PARSED.get(columns) {
        return Ok(schema);
    }
    let failed = |error| DataFusionError::ParquetError(Box::new(error));
    let message = Arc::new(parse_message_type(columns).map_err(failed)?);
    let schema = parquet_to_arrow_schema(&SchemaDescriptor::new(message), None).map_err(failed)?;
    Ok(PARSED.get_with_by_ref(columns, || Arc::new(schema)))
}

fn field(name: &str, source: &Source, files: &Schema) -> Result<Field> {
    let of = |name: &str| {
        files.field_with_name(name).map(|field| (viewed(field.data_type()), field.is_nullable()))
    };
    let (data_type, is_nullable) = match source {
        Source::Same(column) => of(column)?,
        // Takes the type of the first column, because the second may store the number as an
        // integer.
        Source::Either(first, second) => (of(first)?.0, of(second)?.1),
        Source::Together(columns) => {
            let names: &[&str] =
                if columns.len() == IDENTITIES.len() { &IDENTITIES } else { &VALUES };
            let fields = names
                .iter()
                .zip(columns.iter())
                .map(|(name, column)| Ok(Field::new(*name, of(column)?.0, true)));
            (DataType::Struct(fields.collect::<Result<Fields>>()?), false)
        }
        Source::Property(_, kind) => (type_of(*kind), true),
        Source::Properties => {
            let json = HashMap::from([(JSON.to_owned(), "1".to_owned())]);
            return Ok(Field::new(name, DataType::Utf8View, true).with_metadata(json));
        }
        Source::Dimension(_) => (DataType::Utf8View, true),
    };
    Ok(Field::new(name, data_type, is_nullable))
}

impl Columns {
    /// Builds the columns of a table from the node's description of it.
    ///
    /// # Errors
    /// Fails if the node uses columns that this build does not know.
    pub fn new(table: &Table) -> Result<Self> {
        let files = in_files(&table.columns)?;
        let said: &[ColumnSpec] = if table.name == EVENTS { &OF_EVENTS } else { &OF_WINDOWS };
        let mut all: Vec<(String, Source, &'static str)> = said
            .iter()
            .map(|(name, source, about)| ((*name).to_owned(), source.clone(), *about))
            .collect();
        // The widest column stays last, where it is easiest to read.
        let last = all.pop();
        let properties = table.properties.iter().map(|own| {
            // Files prefix only the names of their own columns, and `user` is not one of those. A
            // property that has the prefixed name already keeps it.
            let is_taken = said.iter().any(|(name, ..)| *name == own.column);
            let prefixed = is_taken
                .then(|| format!("property_{}", own.column))
                .filter(|name| table.properties.iter().all(|other| other.column != *name));
            let name = prefixed.unwrap_or_else(|| own.column.clone());
            (name, Source::Property(own.property.clone(), own.kind), "a property")
        });
        let dimensions = table
            .dimensions
            .iter()
            .map(|name| (name.clone(), Source::Dimension(name.clone()), "a dimension"));
        for own in properties.chain(dimensions) {
            if all.iter().chain(&last).all(|(name, ..)| *name != own.0) {
                all.push(own);
            }
        }
        all.extend(last);
        let fields = all
            .iter()
            .map(|(name, source, _)| field(name, source, &files).map(Arc::new))
            .collect::<Result<Vec<FieldRef>>>()?;
        Ok(Self {
            schema: Arc::new(Schema::new(fields)),
            abouts: all.iter().map(|(.., about)| *about).collect(),
            sources: all.into_iter().map(|(name, source, _)| (name, source)).collect(),
            common: files.fields().len(),
        })
    }

    /// Appends a column that statements cannot name. Without a source, the scan has to supply it.
    pub fn append(&mut self, field: Field, source: Option<Source>) {
        self.sources.extend(source.map(|source| (field.name().clone(), source)));
        let fields = self.schema.fields().iter().cloned().chain([Arc::new(field)]);
        self.schema = Arc::new(Schema::new(Fields::from_iter(fields)));
    }

    pub fn source(&self, column: &str) -> Option<&Source> {
        self.sources.get(column)
    }
}
