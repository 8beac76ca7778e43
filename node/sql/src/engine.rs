//! Plans and runs statements with DataFusion, each step within its limits.

use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use datafusion::arrow::array::StringArray;
use datafusion::arrow::datatypes::{DataType, Field, Schema};
use datafusion::arrow::record_batch::RecordBatch;
use datafusion::arrow::temporal_conversions::timestamp_ns_to_datetime;
use datafusion::catalog::{
    CatalogProvider, CatalogProviderList, MemoryCatalogProvider, MemoryCatalogProviderList,
    MemorySchemaProvider, SchemaProvider,
};
use datafusion::common::metadata::ScalarAndMetadata;
use datafusion::common::{DataFusionError, ParamValues, Result};
use datafusion::config::Dialect;
use datafusion::execution::disk_manager::{DiskManagerBuilder, DiskManagerMode};
use datafusion::execution::memory_pool::TrackConsumersPool;
use datafusion::execution::object_store::{DefaultObjectStoreRegistry, ObjectStoreUrl};
use datafusion::execution::runtime_env::{RuntimeEnv, RuntimeEnvBuilder};
use datafusion::execution::session_state::SessionState;
use datafusion::execution::{FunctionRegistry, SessionStateBuilder};
use datafusion::logical_expr::{AggregateUDF, LogicalPlan, ScalarUDF};
use datafusion::physical_plan::{ExecutionPlan, execute_stream};
use datafusion::prelude::{SQLOptions, SessionConfig};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::sql::{EXIT_OVERRUN, Format, NoteIncomplete, Setup, SqlStatement, Table};
use tokio::sync::OnceCell;
use tokio::time::Instant;

use crate::fragments::{self, Pick, Split};
use crate::functions::md5::Md5;
use crate::functions::objects::JsonObject;
use crate::functions::properties::{JsonText, Planner, literal};
use crate::functions::quantiles::ShareSketches;
use crate::functions::series::{self, SERIES};
use crate::functions::sketches::{Quantile, Users};
use crate::functions::times::Age;
use crate::functions::{calendar, journeys, utc};
use crate::limits::budget;
use crate::limits::memory::{self, Pool, lacks_memory};
use crate::metric_engine;
use crate::node::Node;
use crate::output::answer::{ANSWER_BYTES_MAX, Answer};
use crate::output::{describe, explain};
use crate::plan::rewrites::arithmetic::{RoundingCasts, Widen};
use crate::plan::rewrites::intervals::IntervalsByLength;
use crate::plan::rewrites::numbers::TextAsNumber;
use crate::plan::rewrites::refused::{DistinctSketches, check_set_operations};
use crate::plan::rewrites::texts::NumberAsText;
use crate::plan::scans::Scans;
use crate::plan::settings::Settings;
use crate::postgres;
use crate::problem::{Names, problem};
use crate::table::cache::ColumnCache;
use crate::table::columns::Columns;
use crate::table::files::Files;
use crate::table::incomplete;
use crate::table::store::{Store, URL};

/// Maximum time to plan a statement. Planning that takes longer is assumed never to finish.
const PLAN_TIME_MAX: Duration = Duration::from_secs(10);
/// Time to send pending answers before the process exits.
const ANSWER_GRACE: Duration = Duration::from_millis(300);
/// Cache for the footers of Parquet files, in bytes.
const FOOTERS_BYTES_MAX: usize = 64 << 20;
/// The column cache gets the memory for queries divided by this number, in addition to that memory.
const CACHE_SHARE: u64 = 2;
const CATALOG: &str = "tallymesh";
const SCHEMA: &str = "public";

pub struct Engine {
    node: Node,
    setup: Setup,
    base: SessionState,
    runtime: RuntimeEnv,
    cache: ColumnCache,
    /// Names of all functions, sorted.
    functions: Arc<[String]>,
}

/// What a statement returns.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Output {
    Rows,
    /// `EXPLAIN`: the plan, without running it.
    Plan,
    /// `EXPLAIN ANALYZE`: the plan after it has run, with what each step did.
    PlanAsRun,
}

/// A planned statement.
struct Planned {
    plan: LogicalPlan,
    output: Output,
    state: SessionState,
    scans: Arc<Scans>,
    names: Arc<Names>,
    shape: postgres::Shape,
    incomplete: Option<NoteIncomplete>,
}

fn config() -> SessionConfig {
    let mut config = SessionConfig::new()
        .with_default_catalog_and_schema(CATALOG, SCHEMA)
        .with_create_default_catalog_and_schema(false)
        .with_information_schema(true);
    let options = config.options_mut();
    options.sql_parser.dialect = Dialect::PostgreSQL;
    options.sql_parser.collect_spans = true;
    options.execution.time_zone = "UTC".parse().ok();
    // With a single partition, `min(time)` and `max(time)` would skip no files.
    options.execution.target_partitions = options.execution.target_partitions.max(2);
    options.extensions.insert(Settings::default());
    config
}

impl Engine {
    /// Creates the engine and registers its functions.
    ///
    /// # Errors
    /// Fails if the spill directory cannot be used.
    pub fn new(node: Node, setup: Setup) -> Result<Self> {
        let (text, json) = (
            Arc::new(ScalarUDF::from(JsonText::new(false))),
            Arc::new(ScalarUDF::from(JsonText::new(true))),
        );
        let mut base = SessionStateBuilder::new_with_default_features().with_config(config());
        // This planner must come first: the others would take `properties['x']` for a field of a
        // struct.
        base.expr_planners()
            .get_or_insert_default()
            .insert(0, Arc::new(Planner::new(text.clone(), json.clone())));
        base.expr_planners().get_or_insert_default().insert(0, Arc::new(utc::Extract));
        base.expr_planners().get_or_insert_default().insert(0, Arc::new(calendar::Arithmetic));
        base.expr_planners().get_or_insert_default().insert(0, Arc::new(Widen));
        base.scalar_functions().get_or_insert_default().extend([text, json]);
        base.scalar_functions().get_or_insert_default().extend(utc::functions());
        let own = [
            ScalarUDF::from(Age::default()),
            ScalarUDF::from(JsonObject::default()),
            ScalarUDF::from(Md5::default()),
            ScalarUDF::from(series::List::default()),
        ];
        base.scalar_functions().get_or_insert_default().extend(own.map(Arc::new));
        let own = [AggregateUDF::from(Users::default()), AggregateUDF::from(Quantile::default())]
            .map(Arc::new);
        base.aggregate_functions().get_or_insert_default().extend(own);
        base.aggregate_functions().get_or_insert_default().extend(journeys::functions());
        let runtime =
            RuntimeEnvBuilder::new().with_metadata_cache_limit(FOOTERS_BYTES_MAX).build()?;
        let mut base = base.build();
        if let Some(table) = base.table_functions().get(SERIES).map(|it| it.function().clone()) {
            base.register_udtf(SERIES, Arc::new(series::Table(table)));
        }
        for (name, alias) in [("var_samp", "variance"), ("bool_and", "every")] {
            let function = Arc::unwrap_or_clone(base.udaf(name)?);
            base.register_udaf(Arc::new(function.with_aliases([alias])))?;
        }
        base.register_function_rewrite(Arc::new(TextAsNumber))?;
        base.register_function_rewrite(Arc::new(NumberAsText))?;
        base.register_function_rewrite(Arc::new(IntervalsByLength))?;
        base.register_function_rewrite(Arc::new(RoundingCasts))?;
        base.register_function_rewrite(Arc::new(DistinctSketches))?;
        let planner = metric_engine::Planner(base.query_planner().clone());
        let mut rules = base.physical_optimizers().to_vec();
        rules.insert(0, Arc::new(Split));
        let base = SessionStateBuilder::new_from_existing(base)
            .with_physical_optimizer_rules(rules)
            .with_query_planner(Arc::new(planner))
            .with_analyzer_rule(Arc::new(metric_engine::Tally))
            .with_analyzer_rule(Arc::new(ShareSketches))
            .build();
        let cache = ColumnCache::new(setup.memory_bytes / CACHE_SHARE);
        let functions = base.scalar_functions().keys().chain(base.aggregate_functions().keys());
        let mut functions: Vec<String> =
            functions.chain(base.window_functions().keys()).cloned().collect();
        functions.sort_unstable();
        Ok(Self { node, setup, base, runtime, cache, functions: functions.into() })
    }

    fn query_runtime(&self, store: Arc<Store>, spill_bytes_max: u64) -> Result<Arc<RuntimeEnv>> {
        let bytes = self.setup.memory_bytes as usize / self.setup.queries_max.max(1);
        let pool = TrackConsumersPool::new(Pool::new(bytes), NonZeroUsize::MIN);
        let disk = DiskManagerBuilder::default()
            .with_mode(DiskManagerMode::Directories(vec![PathBuf::from(&self.setup.spill_dir)]))
            .with_max_spill_merge_fan_in(memory::MERGED_FILES_MAX)
            .with_max_temp_directory_size(spill_bytes_max);
        let runtime = RuntimeEnvBuilder::from_runtime_env(&self.runtime)
            .with_memory_pool(Arc::new(pool))
            .with_disk_manager_builder(disk)
            .with_object_store_registry(Arc::new(DefaultObjectStoreRegistry::new()))
            .build_arc()?;
        runtime.register_object_store(ObjectStoreUrl::parse(URL)?.as_ref(), store);
        Ok(runtime)
    }

    /// The session of one statement: its tables, and its share of the memory.
    fn session(&self, asked: &SqlStatement, scans: &Arc<Scans>) -> Result<SessionState> {
        let store = Store::new(self.node.clone(), asked.number);
        let (tables, mut known) = (MemorySchemaProvider::new(), Vec::new());
        let fragment = asked.fragment.clone().map(Arc::new);
        for table in &asked.tables {
            let columns = Arc::new(Columns::new(table)?);
            known.push((table.name.clone(), columns.clone()));
            let files = Files {
                name: table.name.clone(),
                columns,
                node: self.node.clone(),
                number: asked.number,
                scope: asked.scope,
                store: store.clone(),
                cache: self.cache.clone(),
                scans: scans.clone(),
                bytes_max: asked.scan_bytes_max,
                windows: table.windows,
                fragment: fragment.clone(),
                listing: OnceCell::new(),
            };
            tables.register_table(table.name.clone(), Arc::new(files))?;
        }
        let (catalog, all) = (MemoryCatalogProvider::new(), MemoryCatalogProviderList::new());
        catalog.register_schema(SCHEMA, Arc::new(tables))?;
        all.register_catalog(CATALOG.to_owned(), Arc::new(catalog));
        let mut config = self.base.config().clone();
        config.options_mut().extensions.insert(Settings::parse(&asked.settings)?);
        let mut rules = self.base.physical_optimizers().to_vec();
        if let Some(fragment) = &asked.fragment {
            rules[0] = Arc::new(Pick(fragment.clone()));
        }
        let mut state = SessionStateBuilder::new_from_existing(self.base.clone())
            .with_config(config)
            .with_physical_optimizer_rules(rules)
            .with_catalog_list(Arc::new(all))
            .with_runtime_env(self.query_runtime(store, asked.spill_bytes_max)?)
            .build();
        if let Some(client) = &asked.client {
            postgres::set_up_session(&mut state, client, CATALOG, known)?;
        }
        // Fixes the value of `now()`.
        state.mark_start_execution();
        if let Some(fragment) = &asked.fragment {
            let now = timestamp_ns_to_datetime(fragment.now_ns).map(|now| now.and_utc());
            state.execution_props_mut().query_execution_start_time = now;
        }
        Ok(state)
    }

    fn names(&self, tables: &[Table]) -> Names {
        let tables = tables.iter().map(|table| table.name.clone()).collect();
        Names { tables, functions: self.functions.clone() }
    }

    /// Plans a statement. This is CPU-bound, never yields, and may never finish.
    fn plan(&self, asked: &SqlStatement) -> Result<Planned, Problem> {
        budget::check(&asked.sql)?;
        let names = Arc::new(self.names(&asked.tables));
        let scans = Arc::new(Scans::default());
        let make = || {
            let state = self.session(asked, &scans)?;
            let mut statement = state.sql_to_statement(&asked.sql, &Dialect::PostgreSQL)?;
            check_set_operations(&statement)?;
            if !asked.parameters.is_empty() {
                crate::plan::parameters::prepare(&mut statement, asked);
            }
            let (plan, shape) = match &asked.client {
                Some(client) => postgres::plan(&state, statement, client)?,
                // Tables are in memory, so this never waits.
                None => (
                    tokio::runtime::Handle::current()
                        .block_on(state.statement_to_plan(statement))?,
                    postgres::Shape::default(),
                ),
            };
            let only_reads = SQLOptions::new()
                .with_allow_ddl(false)
                .with_allow_dml(false)
                .with_allow_copy(false)
                .with_allow_statements(false);
            only_reads.verify_plan(&plan)?;
            let mut values = HashMap::new();
            for (name, value) in &asked.parameters {
                let value = literal(value).ok_or_else(|| {
                    DataFusionError::Plan(format!(
                        "the parameter {name} is an object; it can be a text, a number, true or \
                         false, or a list of one kind"
                    ))
                })?;
                values.insert(name.clone(), ScalarAndMetadata::from(value));
            }
            let plan = plan.with_param_values(ParamValues::Map(values))?;
            let (plan, output) = match plan {
                LogicalPlan::Explain(asked) if !asked.verbose => {
                    (Arc::unwrap_or_clone(asked.plan), Output::Plan)
                }
                LogicalPlan::Analyze(asked) if !asked.verbose => {
                    (Arc::unwrap_or_clone(asked.input), Output::PlanAsRun)
                }
                plan => (plan, Output::Rows),
            };
            let plan = state.optimize(&plan)?;
            scans.note_plan(&plan)?;
            let incomplete = incomplete::read_by(&plan, asked, &state)?;
            Ok(Planned { plan, output, state, scans, names: names.clone(), shape, incomplete })
        };
        make().map_err(|error: DataFusionError| problem(&error, &names))
    }

    /// Plans a statement within [`PLAN_TIME_MAX`]. Planning cannot be interrupted, so on a timeout
    /// the client gets an error and the process then exits.
    async fn plan_in_time(self: Arc<Self>, asked: Arc<SqlStatement>) -> Result<Planned, Problem> {
        let plan = tokio::task::spawn_blocking(move || self.plan(&asked));
        // The timeout runs in a separate task, so that it also applies if the client has
        // disconnected.
        let watched = tokio::spawn(async move {
            match tokio::time::timeout(PLAN_TIME_MAX, plan).await {
                Ok(Ok(planned)) => planned,
                Ok(Err(_)) => Err(Problem::new(
                    ErrorCode::BadParameter,
                    "this statement cannot be planned: making a plan of it failed",
                )
                .field("query")),
                Err(_) => {
                    tokio::spawn(async {
                        tokio::time::sleep(ANSWER_GRACE).await;
                        std::process::exit(EXIT_OVERRUN);
                    });
                    let detail = format!(
                        "no plan for this statement was found in {} s: take it apart, or use \
                         fewer queries inside it",
                        PLAN_TIME_MAX.as_secs()
                    );
                    Err(Problem::new(ErrorCode::BadParameter, detail)
                        .field("query")
                        .limit(PLAN_TIME_MAX.as_secs()))
                }
            }
        });
        watched
            .await
            .unwrap_or_else(|error| Err(Problem::new(ErrorCode::Internal, error.to_string())))
    }

    /// Returns a JSON description of the tables and functions.
    ///
    /// # Errors
    /// Fails if the node uses columns that this build does not know.
    pub fn describe(&self, tables: &[Table]) -> Result<Vec<u8>, Problem> {
        let described = describe::all(tables, &self.base)
            .map_err(|error| problem(&error, &self.names(tables)))?;
        Ok(described.to_string().into_bytes())
    }

    /// Plans and runs a statement, and returns the encoded result.
    ///
    /// # Errors
    /// Fails if the statement is invalid, or exceeds a limit.
    pub async fn answer(self: Arc<Self>, asked: SqlStatement) -> Result<Vec<u8>, Problem> {
        let until = Instant::now() + Duration::from_millis(asked.time_ms);
        let asked = Arc::new(asked);
        let mut planned = self.clone().plan_in_time(asked.clone()).await?;
        if planned.output == Output::Rows
            && let Some(note) = planned.incomplete.take()
        {
            self.node.note_incomplete(&note).await?;
        }
        let names = planned.names.clone();
        let answered = async {
            let answered = planned.run(&asked).await;
            let Err(error) = &answered else { return answered };
            let lacks_memory = lacks_memory(error);
            if !lacks_memory && !planned.scans.has_failed_fragment.load(Ordering::Relaxed) {
                return answered;
            }
            // The second attempt reads all files here; those of other nodes are still lent. If the
            // statement itself is at fault, it fails again.
            let options = planned.state.config_mut().options_mut();
            let settings = Settings::of(options).without_fragments();
            options.extensions.insert(settings);
            if lacks_memory {
                memory::save_memory(options)?;
            }
            planned.scans.restart();
            planned.run(&asked).await
        };
        match tokio::time::timeout_at(until, answered).await {
            Ok(answered) => answered.map_err(|error| problem(&error, &names)),
            Err(_) => {
                let detail = format!(
                    "the query took longer than {} s: ask for less time, or group by less",
                    asked.time_ms.div_ceil(1_000)
                );
                Err(Problem::new(ErrorCode::QueryTimeout, detail).limit(asked.time_ms))
            }
        }
    }

    /// Runs a fragment for another node, until the stream is dropped.
    ///
    /// # Errors
    /// This build produces a different plan for the statement.
    pub async fn fragment(
        self: Arc<Self>,
        asked: SqlStatement,
    ) -> Result<BoxStream<'static, Result<Bytes, Problem>>, Problem> {
        let Planned { plan, state, names, .. } = self.plan_in_time(Arc::new(asked)).await?;
        let started = async {
            let plan = match &plan {
                LogicalPlan::Analyze(analyzed) => &analyzed.input,
                plan => plan,
            };
            let plan = state.query_planner().create_physical_plan(plan, &state).await?;
            fragments::encode(execute_stream(plan, state.task_ctx())?)
        };
        let bytes = started.await.map_err(|error| problem(&error, &names))?;
        Ok(bytes.map_err(move |error| problem(&error, &names)).boxed())
    }
}

impl Planned {
    async fn run(&self, asked: &SqlStatement) -> Result<Vec<u8>> {
        let Self { plan, output, state, scans, shape, .. } = self;
        if let Some(client) = asked.client.as_ref().filter(|client| client.is_described) {
            return postgres::described(plan, *output != Output::Rows, client, shape);
        }
        let plan = state.query_planner().create_physical_plan(plan, state).await?;
        if *output == Output::PlanAsRun {
            execute_stream(plan.clone(), state.task_ctx())?
                .try_for_each(|_| std::future::ready(Ok(())))
                .await?;
        }
        if *output != Output::Rows {
            return explained(&plan, scans, asked);
        }
        match &asked.client {
            Some(client) => postgres::answered(plan, state, asked, client, shape).await,
            None => rows(plan, state, asked).await,
        }
    }
}

fn explained(
    plan: &Arc<dyn ExecutionPlan>,
    scans: &Scans,
    asked: &SqlStatement,
) -> Result<Vec<u8>> {
    let schema = Arc::new(Schema::new(vec![Field::new("plan", DataType::Utf8, false)]));
    let lines = RecordBatch::try_new(
        schema.clone(),
        vec![Arc::new(StringArray::from(explain::lines(plan, scans)))],
    )?;
    if let Some(client) = &asked.client {
        return postgres::explained(&lines, client);
    }
    let mut answer = Answer::new(asked.format, &schema)?;
    answer.push(&lines)?;
    answer.finish(false)
}

async fn rows(
    plan: Arc<dyn ExecutionPlan>,
    state: &SessionState,
    asked: &SqlStatement,
) -> Result<Vec<u8>> {
    let mut batches = execute_stream(plan, state.task_ctx())?;
    let mut answer = Answer::new(asked.format, &batches.schema())?;
    while let Some(batch) = batches.next().await {
        let batch = batch?;
        let left = asked.rows_max - answer.rows;
        answer.push(&batch.slice(0, batch.num_rows().min(left)))?;
        let is_full = batch.num_rows() > left;
        if is_full || answer.is_too_large() {
            // Only JSON can say that the size limit has left out rows that were asked for.
            let is_short = answer.rows < asked.rows_max;
            if asked.is_whole || (is_short && asked.format != Format::Json) {
                let detail = match is_full && !is_short {
                    true => format!(
                        "the answer has more than {} rows (`sql.rows_max`): group by less, filter \
                         more, or say how many are enough with `limit`",
                        asked.rows_max
                    ),
                    false => format!(
                        "the answer is larger than {} MiB: ask for fewer rows or columns",
                        ANSWER_BYTES_MAX >> 20
                    ),
                };
                return Err(DataFusionError::External(Box::new(Problem::new(
                    ErrorCode::TooManyCells,
                    detail,
                ))));
            }
            return answer.finish(true);
        }
    }
    answer.finish(false)
}
