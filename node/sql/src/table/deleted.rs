//! Skips rows that were deleted or counted again while their files wait to be rewritten ("merge on
//! read"). A scan with such a file gets a hidden column that says which [`DeletedRows`] apply to each
//! file, and a filter. The filter also keeps DataFusion from taking `count(*)` from statistics, and
//! from applying a limit too early.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use datafusion::arrow::array::{AsArray, BooleanArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{
    DataType, Field, Int64Type, TimestampMicrosecondType, UInt32Type,
};
use datafusion::common::{Result, ScalarValue, internal_err};
use datafusion::logical_expr::{
    ColumnarValue, Expr, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility, ident,
};
use tallymesh_protocol::history::OfMetric;
use tallymesh_protocol::replay::deleted::Numbers;
use tallymesh_protocol::replay::{Days, is_within};
use tallymesh_protocol::sql::deleted::DeletedRows;
use tallymesh_protocol::sql::{File, Found};

use crate::table::columns::{Columns, DEFINED, EVENTS, METRIC, Source, TIME};

/// The hidden columns: the number of an event, and the position of a file's deleted rows.
const NUMBER: &str = "(number)";
const DELETIONS: &str = "(deletions)";

/// The deleted rows of a table.
pub struct Deleted {
    /// Positions in [`IsLive::deleted`] by file name. Files without deleted rows have 0.
    positions: HashMap<String, u32>,
    /// The columns of the table, followed by the hidden ones. The last is [`Self::value_for`].
    pub columns: Arc<Columns>,
    /// The columns that `condition` reads.
    pub reads: &'static [&'static str],
    /// True for the rows that remain.
    pub condition: Expr,
}

impl Deleted {
    /// `None` if no file has deleted rows.
    pub fn new(table: &str, columns: &Columns, found: &Found) -> Option<Self> {
        if found.deleted.is_empty() {
            return None;
        }
        let (mut positions, mut deleted) = (HashMap::new(), vec![Lookup::default()]);
        for of in &found.deleted {
            let files = of.files.iter().filter_map(|at| found.files.get(*at));
            positions.extend(files.map(|file| (file.name.clone(), deleted.len() as u32)));
            deleted.push(Lookup::new(&of.rows));
        }
        let mut columns = columns.clone();
        let reads: &[&str] = if table == EVENTS {
            columns
                .append(Field::new(NUMBER, DataType::Int64, false), Some(Source::Same("number")));
            &[DELETIONS, NUMBER]
        } else {
            &[DELETIONS, METRIC, DEFINED, TIME]
        };
        columns.append(Field::new(DELETIONS, DataType::UInt32, false), None);
        let signature = Signature::any(reads.len(), Volatility::Immutable);
        let is_live = IsLive { table: table.to_owned(), deleted, signature };
        let condition = ScalarUDF::from(is_live).call(reads.iter().copied().map(ident).collect());
        Some(Self { positions, columns: Arc::new(columns), reads, condition })
    }

    pub fn is_in_any(&self, files: &[File]) -> bool {
        files.iter().any(|file| self.positions.contains_key(&file.name))
    }

    /// The value of the last column in all rows of a file.
    pub fn value_for(&self, file: &File) -> ScalarValue {
        self.positions.get(&file.name).copied().unwrap_or(0).into()
    }
}

/// [`DeletedRows`], in a form that is quick to search.
#[derive(Default)]
struct Lookup {
    events: Arc<Numbers>,
    windows: Vec<Replaced>,
}

/// The windows that one replay has replaced.
struct Replaced {
    event_names: HashSet<String>,
    defined: HashSet<String>,
    days: Vec<Days>,
}

impl Lookup {
    fn new(rows: &DeletedRows) -> Self {
        let replaced = |(metrics, days): &(Vec<OfMetric>, Vec<Days>)| {
            let [event_names, defined] = [false, true].map(|is_defined| {
                let of_kind = metrics.iter().filter(|of| of.is_defined == is_defined);
                of_kind.map(|of| of.metric.clone()).collect()
            });
            Replaced { event_names, defined, days: days.clone() }
        };
        match rows {
            DeletedRows::Events(events) => Self { events: events.clone(), ..Self::default() },
            DeletedRows::Windows(all) => {
                Self { windows: all.iter().map(replaced).collect(), ..Self::default() }
            }
        }
    }

    fn has_window(&self, metric: &str, is_defined: bool, start_ms: i64) -> bool {
        self.windows.iter().any(|Replaced { event_names, defined, days }| {
            is_within(days, start_ms)
                && if is_defined { defined } else { event_names }.contains(metric)
        })
    }
}

/// The function in [`Deleted::condition`]. A query has one for each table, so the table's name
/// identifies it; the rows are too many to compare or print.
struct IsLive {
    table: String,
    deleted: Vec<Lookup>,
    signature: Signature,
}

impl fmt::Debug for IsLive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "IsLive({})", self.table)
    }
}

impl PartialEq for IsLive {
    fn eq(&self, other: &Self) -> bool {
        self.table == other.table
    }
}

impl Eq for IsLive {}

impl Hash for IsLive {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.table.hash(state);
    }
}

impl ScalarUDFImpl for IsLive {
    fn name(&self) -> &str {
        "is_not_deleted"
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(DataType::Boolean)
    }

    fn invoke_with_args(&self, args: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let columns = args.args.iter().map(|column| column.to_array(args.number_rows));
        let columns = columns.collect::<Result<Vec<_>>>()?;
        let positions = columns[0].as_primitive::<UInt32Type>().values();
        let rows = positions.iter().map(|at| &self.deleted[*at as usize]).enumerate();
        let are_live: Vec<bool> = match &columns[1..] {
            [numbers] => {
                let numbers = numbers.as_primitive::<Int64Type>();
                rows.map(|(row, deleted)| !deleted.events.has(numbers.value(row) as u64)).collect()
            }
            [metrics, defined, times] => {
                let metrics = cast(metrics, &DataType::Utf8View)?;
                let (metrics, defined) = (metrics.as_string_view(), defined.as_boolean());
                let times = times.as_primitive::<TimestampMicrosecondType>();
                let is_live = |(row, deleted): (usize, &Lookup)| {
                    let start_ms = times.value(row) / 1_000;
                    !deleted.has_window(metrics.value(row), defined.value(row), start_ms)
                };
                rows.map(is_live).collect()
            }
            _ => return internal_err!("{} has the wrong arguments", self.name()),
        };
        Ok(ColumnarValue::Array(Arc::new(BooleanArray::from(are_live))))
    }
}
