//! A table made of files. They are looked up again for each query, and those that cannot contain
//! matching rows are skipped. Expired events may still be in files, but never in an answer.

use std::collections::HashSet;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use datafusion::arrow::array::{ArrayRef, BooleanArray, TimestampMicrosecondArray};
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::catalog::{Session, TableProvider};
use datafusion::common::stats::Precision;
use datafusion::common::{
    Column, DFSchema, DataFusionError, Result, ScalarValue, Statistics, project_schema,
};
use datafusion::datasource::TableType;
use datafusion::datasource::physical_plan::parquet::CachedParquetFileReaderFactory;
use datafusion::datasource::physical_plan::{FileGroup, FileScanConfigBuilder, ParquetSource};
use datafusion::datasource::source::DataSourceExec;
use datafusion::execution::object_store::ObjectStoreUrl;
use datafusion::logical_expr::utils::conjunction;
use datafusion::logical_expr::{Expr, TableProviderFilterPushDown, case, col, lit};
use datafusion::physical_optimizer::pruning::{PruningPredicateBuilder, PruningStatistics};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::empty::EmptyExec;
use datafusion::physical_plan::filter::FilterExecBuilder;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::sql::{File, Found, Kept, Windows};

use crate::node::Node;
use crate::table::adapt::Adapters;
use crate::table::columns::{Columns, EVENTS};
use crate::table::store::{Store, URL};

/// The columns that decide whether an event has expired.
const EVENT: &str = "event";
const RECEIVED: &str = "received";

/// What a query reads from all its tables.
#[derive(Debug, Default)]
pub struct Scans {
    bytes: AtomicU64,
    /// For each scan, its table and the number of files that the table has.
    pub found: Mutex<Vec<(String, usize)>>,
    /// Why the metric engine did not answer in place of a scan, by table.
    pub declined: Mutex<Vec<(String, String)>>,
}

pub struct Files {
    pub name: String,
    pub columns: Arc<Columns>,
    pub node: Node,
    pub number: u64,
    pub store: Arc<Store>,
    pub scans: Arc<Scans>,
    pub bytes_max: u64,
    /// The range of windows, if it is a table of windows.
    pub windows: Option<Windows>,
}

impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Files({})", self.name)
    }
}

fn outer(problem: Problem) -> DataFusionError {
    DataFusionError::External(Box::new(problem))
}

/// Formats a size for people.
fn size(bytes: u64) -> String {
    if bytes < 1 << 30 {
        format!("{} MiB", bytes.div_ceil(1 << 20))
    } else {
        format!("{:.1} GiB", bytes as f64 / (1u64 << 30) as f64)
    }
}

impl Files {
    /// Skips files whose bounds exclude all matching rows. If that cannot be decided, all files are
    /// kept.
    fn kept(&self, state: &dyn Session, filters: &[Expr], files: Vec<File>) -> Vec<File> {
        let judge = || {
            let filter = conjunction(filters.iter().cloned())?;
            let schema = DFSchema::try_from(self.columns.schema.clone()).ok()?;
            let filter = state.create_physical_expr(filter, &schema).ok()?;
            PruningPredicateBuilder::new()
                .with_file_schema(self.columns.schema.clone())
                .build(filter)?
                .prune(&Bounds(&files))
                .ok()
        };
        match judge() {
            Some(kept) => files
                .into_iter()
                .zip(kept)
                .filter(|(_, is_kept)| *is_kept)
                .map(|(file, _)| file)
                .collect(),
            None => files,
        }
    }

    /// Refuses the query before anything is read, if it would read too much.
    fn admit(&self, files: &[File]) -> Result<(), Problem> {
        let bytes: u64 = files.iter().map(|file| file.bytes).sum();
        let all = self.scans.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if all <= self.bytes_max {
            return Ok(());
        }
        let detail = format!(
            "this query would read up to {}, and may read {} (`sql.scan_max`): ask for less time, \
             as in `where time > now() - interval '1 day'`",
            size(all),
            size(self.bytes_max)
        );
        Err(Problem::new(ErrorCode::BadRange, detail).field("query").limit(self.bytes_max))
    }
}

#[async_trait]
impl TableProvider for Files {
    fn schema(&self) -> SchemaRef {
        self.columns.schema.clone()
    }

    fn table_type(&self) -> TableType {
        TableType::Base
    }

    /// Filters only skip files and parts of files, so rows must be filtered again.
    fn supports_filters_pushdown(
        &self,
        filters: &[&Expr],
    ) -> Result<Vec<TableProviderFilterPushDown>> {
        Ok(vec![TableProviderFilterPushDown::Inexact; filters.len()])
    }

    async fn scan(
        &self,
        state: &dyn Session,
        projection: Option<&[usize]>,
        filters: &[Expr],
        limit: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let Found { files, kept } = self.node.find(self.number, &self.name).await.map_err(outer)?;
        let of = files.len();
        let files = self.kept(state, filters, files);
        self.admit(&files).map_err(outer)?;
        self.scans
            .found
            .lock()
            .unwrap_or_else(|poisoned| poisoned.into_inner())
            .push((self.name.clone(), of));
        let schema = &self.columns.schema;
        let projection = projection.map(<[usize]>::to_vec);
        if files.is_empty() {
            return Ok(Arc::new(EmptyExec::new(project_schema(schema, projection.as_ref())?)));
        }
        let has_past = |kept: &Kept| {
            let latest_ms = kept.events.values().copied().fold(kept.since_ms, i64::max);
            files.iter().any(|file| file.arrived_from_ms < latest_ms)
        };
        let Some(kept) = kept.filter(has_past) else {
            return self.read(state, projection, &files, limit.filter(|_| filters.is_empty()));
        };
        // Also read the columns that decide about expiry, and remove them afterwards.
        let wanted = projection.unwrap_or_else(|| (0..schema.fields().len()).collect());
        let mut read = wanted.clone();
        for column in [EVENT, RECEIVED] {
            let at = schema.index_of(column)?;
            if !read.contains(&at) {
                read.push(at);
            }
        }
        let input = self.read(state, Some(read), &files, None)?;
        let is_kept =
            state.create_physical_expr(is_kept(&kept)?, &DFSchema::try_from(input.schema())?)?;
        let filter = FilterExecBuilder::new(is_kept, input)
            .apply_projection(Some((0..wanted.len()).collect()))?;
        Ok(Arc::new(filter.build()?))
    }
}

/// The condition that events have not expired.
fn is_kept(kept: &Kept) -> Result<Expr> {
    let at = |at_ms: i64| {
        lit(ScalarValue::TimestampMicrosecond(
            Some(at_ms.saturating_mul(1_000)),
            Some("UTC".into()),
        ))
    };
    let mut own = kept
        .events
        .iter()
        .map(|(event, since_ms)| (lit(ScalarValue::Utf8View(Some(event.clone()))), at(*since_ms)));
    let since = match own.next() {
        None => at(kept.since_ms),
        Some((event, since)) => {
            let mut of = case(col(EVENT)).when(event, since);
            own.for_each(|(event, since)| _ = of.when(event, since));
            of.otherwise(at(kept.since_ms))?
        }
    };
    Ok(col(RECEIVED).gt_eq(since))
}

impl Files {
    fn read(
        &self,
        state: &dyn Session,
        projection: Option<Vec<usize>>,
        files: &[File],
        limit: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let schema = &self.columns.schema;
        let rows: u64 = files.iter().map(|file| file.rows).sum();
        let statistics = Statistics {
            num_rows: Precision::Exact(rows as usize),
            ..Statistics::new_unknown(schema)
        };
        let groups = FileGroup::new(files.iter().map(|file| self.store.file(file)).collect())
            .split_files(state.config().target_partitions());
        let metadata = state.runtime_env().cache_manager.get_file_metadata_cache();
        let readers = CachedParquetFileReaderFactory::new(self.store.clone(), metadata);
        let source = ParquetSource::new(schema.clone())
            .with_table_parquet_options(state.default_table_options().parquet)
            // Events are sorted by name, so filtering early avoids reading most values of other
            // columns. Columns of windows may be built from lists, which does not support this.
            .with_pushdown_filters(self.name == EVENTS)
            .with_parquet_file_reader_factory(Arc::new(readers));
        let config = FileScanConfigBuilder::new(ObjectStoreUrl::parse(URL)?, Arc::new(source))
            .with_file_groups(groups)
            .with_statistics(statistics)
            .with_projection_indices(projection)?
            .with_limit(limit)
            .with_expr_adapter(Some(Arc::new(Adapters(self.columns.clone()))))
            .build();
        Ok(DataSourceExec::from_data_source(config))
    }
}

/// The time bounds of files.
struct Bounds<'a>(&'a [File]);

impl Bounds<'_> {
    fn times(&self, column: &Column, of: impl Fn(&File) -> i64) -> Option<ArrayRef> {
        let times = self.0.iter().map(|file| of(file).saturating_mul(1_000));
        (column.name == "time").then(|| {
            Arc::new(TimestampMicrosecondArray::from_iter_values(times).with_timezone("UTC"))
                as ArrayRef
        })
    }
}

impl PruningStatistics for Bounds<'_> {
    fn min_values(&self, column: &Column) -> Option<ArrayRef> {
        self.times(column, |file| file.from_ms)
    }

    fn max_values(&self, column: &Column) -> Option<ArrayRef> {
        self.times(column, |file| file.to_ms)
    }

    fn num_containers(&self) -> usize {
        self.0.len()
    }

    fn null_counts(&self, _: &Column) -> Option<ArrayRef> {
        None
    }

    fn row_counts(&self) -> Option<ArrayRef> {
        None
    }

    fn contained(&self, _: &Column, _: &HashSet<ScalarValue>) -> Option<BooleanArray> {
        None
    }
}
