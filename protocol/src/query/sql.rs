//! The JSON messages between a node and its SQL process. The node sends a [`SqlStatement`]. While
//! the process works on it, it requests the files of tables from the node ([`Find`], [`Read`]).
//!
//! Both sides always belong to the same build, so the messages have no version. The exception is a
//! [`SqlStatement`] with a [`Fragment`], by which another node asks this one to run part of a plan.
//! That node may run another build, so the statement is refused unless both make the same plan.

pub mod copy;
pub mod deleted;
pub mod text;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::definition::FieldRef;
use crate::history::LostTimes;
use deleted::DeletedIn;

/// Path at which the SQL process accepts a [`SqlStatement`] to run. The next constant is the path
/// at which it only describes the statement (`Described`).
pub const ASK: &str = "/ask";
pub const DESCRIBE: &str = "/describe";
/// Paths at which the node answers [`Find`], [`Read`], [`Count`], [`Delegate`], [`Fetch`] and
/// [`NoteIncomplete`].
pub const FIND: &str = "/find";
pub const READ: &str = "/read";
pub const COUNT: &str = "/count";
pub const DELEGATE: &str = "/delegate";
pub const FETCH: &str = "/fetch";
pub const NOTE_INCOMPLETE: &str = "/note_incomplete";

/// Beginning of the error message if a statement names a column that the table lacks.
pub const NO_COLUMN: &str = "there is no column";

/// Name of the session setting that chooses whether the metric engine answers the queries it can,
/// or everything is read from files.
pub const METRIC_ENGINE: &str = "metric_engine";
/// Name of the session setting that chooses whether other nodes aggregate their files themselves,
/// or send the files.
pub const REMOTE_AGGREGATION: &str = "remote_aggregation";

/// HTTP/2 limit for streams that were reset before the other side accepted them. With the library's
/// default of 20, a query that ends early and reads many files would close the connection.
pub const DROPPED_MAX: usize = 100_000;

/// Exit code of the process when a query keeps running after it was answered. It shows that no
/// other query caused the exit.
pub const EXIT_OVERRUN: i32 = 86;

/// Resource limits for the process, passed as its only argument.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setup {
    /// Memory limit for all queries together.
    pub memory_bytes: u64,
    pub queries_max: usize,
    /// Directory for data that does not fit into memory.
    pub spill_dir: String,
}

/// The last byte of an answer to a [`PgClient`] or to [`Fetch`] if there are no more rows.
/// Otherwise the last byte is `MORE_ROWS`.
pub const ALL_ROWS: u8 = b'.';
pub const MORE_ROWS: u8 = b'+';

/// The options that a client of the PostgreSQL protocol sends with its statement. The answer
/// consists of frames of that protocol: the parameters if the client requested them, the columns,
/// and the rows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PgClient {
    pub database: String,
    pub user: String,
    /// The client's time zone: `UTC`, another zone name, or an offset.
    pub time_zone: String,
    pub settings: BTreeMap<String, String>,
    /// Whether the client only wants a description of the parameters and columns.
    pub is_described: bool,
    /// Types of the parameters, as numbered by PostgreSQL. 0 means unspecified.
    pub types: Vec<u32>,
    pub values: Vec<PgValue>,
    /// Whether the client wants columns in binary: one value for all columns, or one for each.
    /// Empty means text.
    pub binary: Vec<bool>,
    /// Set if the client wants lines of text instead of rows.
    pub copy: Option<CopyText>,
}

/// How `COPY … TO STDOUT` writes a line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyText {
    /// Whether the format is CSV rather than PostgreSQL's own text format.
    pub is_csv: bool,
    /// Whether the first line has the names of the columns.
    pub has_header: bool,
    /// The byte between two values.
    pub delimiter: u8,
    /// The text that represents null.
    pub null: String,
}

/// The value of a parameter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PgValue {
    /// `None` for null.
    pub bytes: Option<Vec<u8>>,
    pub is_binary: bool,
}

/// Format of the result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Format {
    #[default]
    Json,
    Csv,
    /// CSV for spreadsheets: with a byte order mark, and times in a form that they recognise.
    Sheet,
    Arrow,
}

/// The type of a parameter whose value is passed as a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TimeType {
    Timestamp,
    Date,
    Interval,
}

/// An SQL statement with its limits.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SqlStatement {
    /// Identifies the statement when the process requests files.
    pub number: u64,
    /// Cache scope, which is the same for all statements of a tenant. Only statements with the same
    /// scope share cached data.
    pub scope: u64,
    pub sql: String,
    /// Parameters by name, without the `$`.
    pub parameters: BTreeMap<String, Value>,
    /// The parameters that are not texts, although their values are.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub types: BTreeMap<String, TimeType>,
    /// Settings for this statement, such as [`METRIC_ENGINE`].
    pub settings: BTreeMap<String, Value>,
    pub format: Format,
    pub rows_max: usize,
    /// Whether exceeding the row limit is an error, instead of truncating the result.
    pub is_whole: bool,
    pub time_ms: u64,
    pub scan_bytes_max: u64,
    /// Disk space for data that does not fit into memory.
    pub spill_bytes_max: u64,
    pub tables: Vec<Table>,
    /// What the tenant's metrics have not counted, ordered by metric and time.
    #[serde(default)]
    pub uncounted: Vec<UncountedTime>,
    /// Event times of which recoveries may have lost events, UTC milliseconds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost: Vec<Range<i64>>,
    /// Times of which only windows were lost.
    #[serde(default)]
    pub lost_windows: LostTimes,
    /// The time before which only raw events were lost, UTC milliseconds.
    #[serde(default)]
    pub lost_events_before_ms: Option<i64>,
    /// The metrics and events that have, or once had, a retention of their own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub retention_exceptions: Vec<String>,
    /// Set for clients of the PostgreSQL protocol. `format` and `parameters` are then ignored.
    #[serde(default)]
    pub client: Option<PgClient>,
    /// If set, only this part of the statement is run, on behalf of another node. The answer is an
    /// Arrow stream of the aggregates' states.
    pub fragment: Option<Fragment>,
}

/// The name of a dimension without `properties.`, unless that would mean another field. Metrics
/// may spell a property either way, and one column has the values of them all.
pub fn short_name(dimension: &str) -> &str {
    let short = dimension.strip_prefix("properties.");
    short.filter(|short| FieldRef::parse(short) == FieldRef::parse(dimension)).unwrap_or(dimension)
}

/// A time in which a metric may lack events from before its definition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UncountedTime {
    pub metric: String,
    /// UTC milliseconds. The end is exclusive.
    pub from_ms: i64,
    pub to_ms: i64,
}

/// Tells the node which of [`SqlStatement::uncounted`] and [`SqlStatement::lost`] belong in the
/// receipt, in the same order. The answer is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NoteIncomplete {
    pub number: u64,
    pub uncounted: Vec<UncountedTime>,
    pub lost: Vec<Range<i64>>,
    /// The node checks these for expired rows.
    pub periods: Vec<Period>,
}

/// What a statement reads of a table, if its conditions have a lower bound on time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Period {
    pub table: String,
    /// UTC milliseconds.
    pub times: Range<i64>,
    /// The names of metrics or events, if the conditions list them.
    pub names: Option<BTreeSet<String>>,
    /// Those of [`SqlStatement::retention_exceptions`] that the conditions do not exclude.
    pub exceptions: Vec<String>,
}

/// In a receipt, a table that no longer has all rows of a [`Period`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expired {
    pub table: String,
    /// The time before which rows are missing, in RFC 3339 format.
    pub before: String,
}

impl Expired {
    /// A sentence for those who do not see the receipt.
    pub fn warning(&self) -> String {
        let Self { table, before } = self;
        format!(
            "`{table}` may lack rows before {before}, because they have expired or were deleted to \
             free disk space"
        )
    }
}

/// The part of a plan that runs on a node with the data: a partial aggregate, with the filters and
/// the scan below it. That node plans the statement by itself, and picks this part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fragment {
    /// Index among the partial aggregates of the plan, from the root down.
    pub index: usize,
    /// A description of the fragment's plan and of the build. Both nodes must produce the same
    /// text.
    pub plan: String,
    /// The value of `now()`, UTC nanoseconds.
    pub now_ns: i64,
    pub table: String,
    /// Names of the files to read.
    pub files: Vec<String>,
}

/// Asks another node to start a fragment. The answer is a number to pass to [`Fetch`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delegate {
    pub number: u64,
    pub member: u64,
    pub fragment: Fragment,
}

/// Requests the next bytes of a fragment's result. The answer contains the bytes available so far,
/// possibly none, followed by [`MORE_ROWS`] or [`ALL_ROWS`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fetch {
    pub number: u64,
    pub fragment: usize,
}

/// The files of a table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Table {
    pub name: String,
    /// The columns that all its files have, as a Parquet schema.
    pub columns: String,
    /// Event properties that have a column in some files.
    pub properties: Vec<PropertyColumn>,
    /// Dimensions of windows that have no column of their own.
    pub dimensions: Vec<String>,
    /// Only for tables of windows.
    pub windows: Option<Windows>,
}

/// Describes the windows in a table. Times are UTC milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Windows {
    pub width_ms: i64,
    /// Range of the windows' start times, as far as the node knows. The end is exclusive.
    pub from_ms: i64,
    pub to_ms: i64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PropertyColumn {
    pub property: String,
    pub column: String,
    pub kind: Kind,
}

/// Type of a property column.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    Text,
    Number,
    Boolean,
}

/// Requests the files of a table. The answer is [`Found`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Find {
    pub number: u64,
    pub table: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found {
    pub files: Vec<File>,
    /// The rows of `files` that must be skipped.
    pub deleted: Vec<DeletedIn>,
    /// Only for tables of events, whose files may still contain expired events.
    pub kept: Option<RetainedSince>,
}

/// Retention cut-offs, UTC milliseconds: events that arrived before these times have expired.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainedSince {
    pub since_ms: i64,
    /// Cut-offs by event name, for events with their own retention.
    pub events: BTreeMap<String, i64>,
}

/// A Parquet file of a table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct File {
    /// Name of the file. The same name always means the same content.
    pub name: String,
    pub bytes: u64,
    pub rows: u64,
    /// Range of the times in the file, UTC milliseconds. The end is exclusive.
    pub from_ms: i64,
    pub to_ms: i64,
    /// No event in the file arrived before this time, UTC milliseconds.
    pub arrived_from_ms: i64,
    /// Path of a [`copy`] on this machine. If `None`, the content must be requested from the node.
    pub path: Option<String>,
    /// The cluster member that has the file. `None` if this node has it.
    pub member: Option<u64>,
    /// Whether this node may have to download it from a bucket.
    pub is_in_bucket: bool,
}

/// Requests a part of a file. The answer is its plain content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Read {
    pub number: u64,
    pub name: String,
    pub from: u64,
    pub to: u64,
}

/// Requests the totals of some windows of a table. The answer is encoded by [`crate::query::wire`];
/// its groups have the values of `columns`, and its steps are `stretches`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Count {
    pub number: u64,
    pub table: String,
    /// Only metrics and events with these names.
    pub names: Option<Vec<String>>,
    /// If set, selects only defined metrics (`true`) or only default metrics (`false`).
    pub defined: Option<bool>,
    /// Columns to group by: the name of the metric, whether it is defined, dimensions.
    pub columns: Vec<String>,
    /// The values that are needed, by column. Rows with other values can be skipped.
    pub only: BTreeMap<String, Vec<String>>,
    /// Ranges of the times at which the windows begin, UTC milliseconds. The ends are exclusive. If
    /// there are windows in the first range or in the last one, files are read instead.
    pub stretches: Vec<(i64, i64)>,
    pub parts: Parts,
}

/// The parts of the windows that are needed besides the number of events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parts {
    pub values: bool,
    pub users: bool,
    pub sessions: bool,
    pub quantiles: bool,
}
