//! A table backed by files. The files are looked up again for each query, and those that cannot
//! contain matching rows are skipped. Expired events and deleted rows may still be in files, but
//! never appear in an answer.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use datafusion::arrow::datatypes::{FieldRef, Schema, SchemaRef};
use datafusion::catalog::{Session, TableProvider};
use datafusion::common::stats::Precision;
use datafusion::common::{DFSchema, Result, ScalarValue, Statistics, plan_err};
use datafusion::datasource::TableType;
use datafusion::datasource::physical_plan::parquet::CachedParquetFileReaderFactory;
use datafusion::datasource::physical_plan::{FileGroup, FileScanConfigBuilder, ParquetSource};
use datafusion::datasource::source::DataSourceExec;
use datafusion::datasource::table_schema::TableSchema;
use datafusion::execution::object_store::ObjectStoreUrl;
use datafusion::logical_expr::utils::conjunction;
use datafusion::logical_expr::{Expr, TableProviderFilterPushDown, case, col, lit};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::utils::{Guarantee, LiteralGuarantee};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::empty::EmptyExec;
use datafusion::physical_plan::filter::FilterExecBuilder;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::sql::{File, Fragment, RetainedSince, Windows};
use tokio::sync::OnceCell;

use crate::fragments::Scattered;
use crate::functions::value::outer;
use crate::node::Node;
use crate::plan::leaf::leaf;
use crate::plan::scans::Scans;
use crate::plan::settings::Settings;
use crate::table::adapt::Adapters;
use crate::table::bounds::Bounds;
use crate::table::cache::{self, About, ColumnCache, Names};
use crate::table::columns::{Columns, EVENTS, Source, TIME};
use crate::table::deleted::Deleted;
use crate::table::read_ahead::Position;
use crate::table::store::{Store, URL};

/// The columns that decide whether an event has expired.
pub const EVENT: &str = "event";
const RECEIVED: &str = "received";

type Filter = Arc<dyn PhysicalExpr>;

/// What a scan has to return.
struct Wanted<'s> {
    state: &'s dyn Session,
    /// Indexes of the columns.
    projection: Vec<usize>,
    /// Events with other names may be left out.
    names: Names,
    /// Rows beyond this limit may be left out.
    limit: Option<usize>,
    /// Set if some of the files have deleted rows.
    deleted: Option<&'s Deleted>,
}

/// What the node has told a query about a table.
#[derive(Default)]
pub struct Listing {
    files: Vec<File>,
    deleted: Option<Deleted>,
    kept: Option<RetainedSince>,
}

/// Compiles a filter for rows with this schema.
pub fn compile(state: &dyn Session, filter: Expr, schema: &SchemaRef) -> Result<Filter> {
    state.create_physical_expr(filter, &DFSchema::try_from(schema.clone())?)
}

/// Returns the texts to which a filter restricts a column, if it does.
pub fn values_in(filter: &Filter, column: &str) -> Names {
    let of_names =
        |one: &LiteralGuarantee| one.column.name == column && one.guarantee == Guarantee::In;
    let named = LiteralGuarantee::analyze(filter).into_iter().find(of_names)?;
    let name = |name: &ScalarValue| Some(name.try_as_str()??.to_owned());
    let names: BTreeSet<String> = named.literals.iter().map(name).collect::<Option<_>>()?;
    (!names.is_empty()).then(|| Arc::new(names))
}

/// Returns the event names to which a filter restricts the scan, if it does.
fn names_in(filter: &Filter) -> Names {
    values_in(filter, EVENT)
}

pub struct Files {
    pub name: String,
    pub columns: Arc<Columns>,
    pub node: Node,
    pub number: u64,
    pub scope: u64,
    pub store: Arc<Store>,
    pub cache: ColumnCache,
    pub scans: Arc<Scans>,
    pub bytes_max: u64,
    /// The range of windows, if it is a table of windows.
    pub windows: Option<Windows>,
    /// Set if only the files of this fragment are read.
    pub fragment: Option<Arc<Fragment>>,
    /// Shared by all scans of the table.
    pub listing: OnceCell<Listing>,
}

impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Files({})", self.name)
    }
}

/// Formats a size in human-readable form.
fn size(bytes: u64) -> String {
    if bytes < 1 << 30 {
        format!("{} MiB", bytes.div_ceil(1 << 20))
    } else {
        format!("{:.1} GiB", bytes as f64 / (1u64 << 30) as f64)
    }
}

impl Files {
    /// The files of the table; in a fragment, only those that it names.
    async fn list(&self) -> Result<Listing> {
        let fragment = self.fragment.as_deref();
        if fragment.is_some_and(|fragment| fragment.table != self.name) {
            return Ok(Listing::default());
        }
        let mut found = self.node.find(self.number, &self.name).await.map_err(outer)?;
        let deleted = Deleted::new(&self.name, &self.columns, &found);
        if let Some(fragment) = fragment {
            let names: HashSet<&String> = fragment.files.iter().collect();
            found.files.retain(|file| names.contains(&file.name));
            if found.files.len() != fragment.files.len() {
                return plan_err!("this node lacks files of the fragment");
            }
        }
        Ok(Listing { files: found.files, deleted, kept: found.kept })
    }

    /// The columns that a scan can read.
    fn columns_of<'s>(&'s self, wanted: &Wanted<'s>) -> &'s Arc<Columns> {
        wanted.deleted.map_or(&self.columns, |deleted| &deleted.columns)
    }

    /// Refuses the query before anything is read, if it would read too much.
    fn admit(&self, files: &[File]) -> Result<(), Problem> {
        let bytes: u64 = files.iter().map(|file| file.bytes).sum();
        let all = self.scans.add(bytes);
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
        let Listing { files, deleted, kept } = self.listing.get_or_try_init(|| self.list()).await?;
        let (of, schema) = (files.len(), &self.columns.schema);
        let filter =
            conjunction(filters.iter().cloned()).and_then(|all| compile(state, all, schema).ok());
        let bounds = Bounds::of_times(files.iter().map(|file| [file.from_ms, file.to_ms]));
        let mut files = bounds.matching(files.iter().cloned(), schema, filter.as_ref());
        files.sort_by_cached_key(Position::of);
        if self.scans.is_read_at_ends(&self.name) && !files.is_empty() {
            // After the oldest and the newest file, `min(time)` and `max(time)` skip the others.
            files.rotate_right(1);
        }
        self.admit(&files).map_err(outer)?;
        self.scans
            .found
            .lock()
            .unwrap_or_else(|poisoned| poisoned.into_inner())
            .push((self.name.clone(), of));
        let all = || (0..self.columns.schema.fields().len()).collect();
        let wanted = Wanted {
            state,
            projection: projection.map_or_else(all, <[usize]>::to_vec),
            names: filter.as_ref().and_then(names_in),
            limit: limit.filter(|_| filters.is_empty()),
            deleted: deleted.as_ref().filter(|deleted| deleted.is_in_any(&files)),
        };
        let read = |files: &[File]| self.unexpired(&wanted, files, kept.as_ref());
        let (whole, mut remote) = (read(&files)?, BTreeMap::<u64, Vec<String>>::new());
        let mut local = Vec::with_capacity(files.len());
        for file in files {
            match file.member {
                Some(member) => remote.entry(member).or_default().push(file.name),
                None => local.push(file),
            }
        }
        let is_scattered =
            !remote.is_empty() && Settings::of(state.config_options()).remote_aggregation;
        if !is_scattered && self.fragment.is_none() {
            return Ok(whole);
        }
        let now = state.execution_props().query_execution_start_time;
        let schema = whole.schema();
        let scattered = Scattered {
            table: self.name.clone(),
            whole,
            local: read(&local)?,
            remote,
            node: self.node.clone(),
            number: self.number,
            now_ns: now.and_then(|now| now.timestamp_nanos_opt()).unwrap_or_default(),
            scans: self.scans.clone(),
        };
        Ok(leaf(scattered, schema))
    }
}

impl Files {
    /// Reads the unexpired rows of some files.
    fn unexpired(
        &self,
        wanted: &Wanted<'_>,
        files: &[File],
        kept: Option<&RetainedSince>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        if files.is_empty() {
            let schema = self.columns.schema.project(&wanted.projection)?;
            return Ok(Arc::new(EmptyExec::new(Arc::new(schema))));
        }
        let has_past = |kept: &&RetainedSince| {
            let latest_ms = kept.events.values().copied().fold(kept.since_ms, i64::max);
            files.iter().any(|file| file.arrived_from_ms < latest_ms)
        };
        let Some(kept) = kept.filter(has_past) else { return self.read(wanted, files) };
        let read = |wider: &Wanted<'_>| self.read(wider, files);
        self.filtered(wanted, &[EVENT, RECEIVED], is_kept(kept)?, read)
    }

    /// Filters the rows of a scan by a condition on `columns`, which do not have to be part of the
    /// output.
    fn filtered(
        &self,
        wanted: &Wanted<'_>,
        columns: &[&str],
        condition: Expr,
        read: impl FnOnce(&Wanted<'_>) -> Result<Arc<dyn ExecutionPlan>>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let (state, mut projection) = (wanted.state, wanted.projection.clone());
        for column in columns {
            let at = self.columns_of(wanted).schema.index_of(column)?;
            if !projection.contains(&at) {
                projection.push(at);
            }
        }
        let input =
            read(&Wanted { projection, names: wanted.names.clone(), limit: None, ..*wanted })?;
        let condition = compile(state, condition, &input.schema())?;
        let filter = FilterExecBuilder::new(condition, input)
            .apply_projection(Some((0..wanted.projection.len()).collect()))?;
        Ok(Arc::new(filter.build()?))
    }
}

fn timestamp(at_ms: i64) -> ScalarValue {
    ScalarValue::TimestampMicrosecond(Some(at_ms.saturating_mul(1_000)), Some("UTC".into()))
}

/// The condition that events have not expired.
fn is_kept(kept: &RetainedSince) -> Result<Expr> {
    let at = |at_ms: i64| lit(timestamp(at_ms));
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
    /// Reads files, through the cache if that is worthwhile.
    fn read(&self, wanted: &Wanted<'_>, files: &[File]) -> Result<Arc<dyn ExecutionPlan>> {
        if let Some(Deleted { reads, condition, .. }) = wanted.deleted {
            let read = |wider: &Wanted<'_>| self.decode(wider, files, None);
            return self.filtered(wanted, reads, condition.clone(), read);
        }
        let schema = Arc::new(self.columns.schema.project(&wanted.projection)?);
        // The column with all properties is not cached: without the cache, single properties are
        // read without building all of them.
        let column = |field: &FieldRef| {
            let source =
                self.columns.source(field.name()).filter(|of| **of != Source::Properties)?;
            Some(cache::Column {
                scope: self.scope,
                names: wanted.names.clone(),
                source: source.clone(),
            })
        };
        let columns: Option<Vec<_>> = schema.fields().iter().map(column).collect();
        // Filling the cache reads every file, which for history may mean downloading years.
        let may_skip_history =
            self.scans.is_read_at_ends(&self.name) && files.iter().any(|file| file.path.is_none());
        let may_cache = self.name == EVENTS && wanted.limit.is_none() && !may_skip_history;
        let Some(columns) =
            columns.filter(|of| may_cache && self.cache.admits(self.number, of, files))
        else {
            return self.decode(wanted, files, None);
        };
        let named = wanted.names.as_deref().map(|names| {
            let name = |name: &String| lit(ScalarValue::Utf8View(Some(name.clone())));
            col(EVENT).in_list(names.iter().map(name).collect(), false)
        });
        let one = |file: &File| {
            let file = std::slice::from_ref(file);
            let Some(named) = &named else { return self.decode(wanted, file, None) };
            let skip = compile(wanted.state, named.clone(), &self.columns.schema)?;
            let read = |wider: &Wanted<'_>| self.decode(wider, file, Some(skip));
            self.filtered(wanted, &[EVENT], named.clone(), read)
        };
        let rows = files.iter().map(|file| file.rows as usize).sum();
        let about = About { table: self.name.clone(), schema, rows };
        self.cache.scan(about, columns, files, wanted.state.config().target_partitions(), one)
    }

    /// Reads Parquet. Rows that do not pass `filter` may be skipped.
    fn decode(
        &self,
        wanted @ &Wanted { state, ref projection, limit, deleted, .. }: &Wanted<'_>,
        files: &[File],
        filter: Option<Filter>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let columns = self.columns_of(wanted);
        // DataFusion calls a column with one value for each file a partition column.
        let all = columns.schema.fields();
        let (stored, by_file) = all.split_at(all.len() - usize::from(deleted.is_some()));
        let schema = &Arc::new(Schema::new(stored));
        let table = TableSchema::builder(schema.clone()).with_table_partition_cols(by_file).build();
        let rows: u64 = files.iter().map(|file| file.rows).sum();
        let statistics = Statistics {
            num_rows: Precision::Exact(rows as usize),
            ..Statistics::new_unknown(&columns.schema)
        };
        let time = schema.index_of(TIME)?;
        let file = |file: &File| {
            let by_file = deleted.iter().map(|deleted| deleted.value_for(file)).collect();
            self.store
                .file(&self.name, file)
                .with_partition_values(by_file)
                .with_statistics(time_bounds(schema, time, file))
        };
        let groups = files.chunks(files.len().div_ceil(state.config().target_partitions()).max(1));
        let groups = groups.map(|files| FileGroup::new(files.iter().map(file).collect())).collect();
        let metadata = state.runtime_env().cache_manager.get_file_metadata_cache();
        let readers = CachedParquetFileReaderFactory::new(self.store.clone(), metadata);
        let source = ParquetSource::new(table)
            .with_table_parquet_options(state.default_table_options().parquet)
            // Events are sorted by name, so filtering early avoids reading most values of other
            // columns. Columns of windows may be built from lists, which does not support this.
            .with_pushdown_filters(self.name == EVENTS)
            .with_parquet_file_reader_factory(Arc::new(readers));
        let source = filter.map(|filter| source.with_predicate(filter)).unwrap_or(source);
        let config = FileScanConfigBuilder::new(ObjectStoreUrl::parse(URL)?, Arc::new(source))
            .with_file_groups(groups)
            .with_statistics(statistics)
            .with_projection_indices(Some(projection.clone()))?
            .with_limit(limit)
            .with_expr_adapter(Some(Arc::new(Adapters(columns.clone()))))
            .build();
        Ok(DataSourceExec::from_data_source(config))
    }
}

/// The bounds of a file's column `time`, with which `order by time … limit` skips the file without
/// fetching it. DataFusion ignores bounds that are not called exact. They must not become the
/// statistics of a group or a scan, from which it would answer `min(time)`.
fn time_bounds(schema: &SchemaRef, time: usize, file: &File) -> Arc<Statistics> {
    let mut statistics = Statistics::new_unknown(schema);
    let column = &mut statistics.column_statistics[time];
    column.null_count = Precision::Exact(0);
    column.min_value = Precision::Exact(timestamp(file.from_ms));
    column.max_value = Precision::Exact(timestamp(file.to_ms));
    Arc::new(statistics)
}
