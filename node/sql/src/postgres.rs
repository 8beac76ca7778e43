//! The SQL side of the PostgreSQL protocol: system catalog, dialect, and wire format of rows. The
//! node handles connections.
//!
//! Tools inspect a database with dozens of queries over about a hundred catalog tables. All of them
//! exist here, and most are empty. Queries over empty tables are answered without a plan (see
//! [`empty`]).

mod catalog;
mod dialect;
mod empty;
mod known;
mod lookup;
mod names;
mod rows;
mod types;
mod values;

#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;

use datafusion::arrow::datatypes::DataType;
use datafusion::arrow::record_batch::RecordBatch;
use datafusion::catalog::{
    CatalogProvider, MemoryCatalogProvider, MemorySchemaProvider, SchemaProvider, view::ViewTable,
};
use datafusion::common::metadata::ScalarAndMetadata;
use datafusion::common::{ParamValues, Result, ScalarValue};
use datafusion::datasource::provider_as_source;
use datafusion::execution::FunctionRegistry;
use datafusion::execution::session_state::SessionState;
use datafusion::logical_expr::{LogicalPlan, LogicalPlanBuilder, cast, ident};
use datafusion::physical_plan::{ExecutionPlan, execute_stream};
use datafusion::sql::parser::Statement;
use futures::StreamExt;
use tallymesh_protocol::sql::{PgClient, SqlStatement};
use tokio::runtime::Handle;

use crate::functions::wall_clock::WallClock;
use crate::output::answer::ANSWER_BYTES_MAX;
use crate::plan::rewrites::session_zone::InSessionZone;
use crate::table::columns::Columns;
use catalog::Catalog;
use dialect::ImpliedTypes;
use known::Known;
use rows::Rows;

const PUBLIC: &str = "public";
const UTC: &str = "UTC";

/// The column names and parameter types of a statement, which are needed in addition to its plan.
#[derive(Debug, Default)]
pub struct Shape {
    /// Column names as in PostgreSQL; `None` if the query selects `*`.
    names: Option<Vec<String>>,
    /// Types of parameters.
    types: Vec<u32>,
}

/// Sets up a session with PostgreSQL's schemas, functions and time zone.
///
/// # Errors
/// The time zone is unknown.
pub fn set_up_session(
    state: &mut SessionState,
    client: &PgClient,
    from: &str,
    tables: Vec<(String, Arc<Columns>)>,
) -> Result<()> {
    let all = state.catalog_list().clone();
    let public = all
        .catalog(from)
        .and_then(|catalog| catalog.schema(PUBLIC))
        .unwrap_or_else(|| Arc::new(MemorySchemaProvider::new()));
    let known = Arc::new(Known::new(client, tables));
    let catalog = MemoryCatalogProvider::new();
    catalog.register_schema(
        PUBLIC,
        if client.time_zone == UTC { public } else { in_zone(&public, &known, &client.time_zone)? },
    )?;
    for schema in [catalog::SYSTEM, catalog::INFORMATION] {
        catalog.register_schema(schema, Arc::new(Catalog::new(schema, known.clone())))?;
    }
    all.register_catalog(client.database.clone(), Arc::new(catalog));
    let options = state.config_mut().options_mut();
    options.catalog.default_catalog.clone_from(&client.database);
    // DataFusion's own `information_schema` has different columns.
    options.catalog.information_schema = false;
    options.execution.time_zone = client.time_zone.parse().ok();
    state.register_function_rewrite(Arc::new(InSessionZone(client.time_zone.clone())))?;
    if client.time_zone != UTC {
        follow_zone(state, &client.time_zone)?;
    }
    lookup::register(state, &known)
}

/// Makes dates and `now()` follow the session's time zone. `to_timestamp` is left to the dialect: with
/// another zone than UTC, DataFusion's takes the seconds since 1970 for a local time.
fn follow_zone(state: &mut SessionState, zone: &str) -> Result<()> {
    if let Some(now) = state.udf("now")?.inner().with_updated_config(state.config_options()) {
        state.register_udf(Arc::new(now))?;
    }
    state.register_udf(Arc::new(WallClock::new(zone).into()))?;
    state.add_analyzer_rule(Arc::new(InSessionZone(zone.to_owned())));
    Ok(())
}

/// Wraps tables in views whose timestamps have the session's time zone. Truncation and text input
/// then follow that zone.
fn in_zone(
    public: &Arc<dyn SchemaProvider>,
    known: &Known,
    zone: &str,
) -> Result<Arc<dyn SchemaProvider>> {
    let views = MemorySchemaProvider::new();
    for (name, columns) in &known.tables {
        let Some(table) = Handle::current().block_on(public.table(name))? else { continue };
        let local = columns.schema.fields().iter().map(|field| match field.data_type() {
            DataType::Timestamp(unit, Some(_)) => {
                cast(ident(field.name()), DataType::Timestamp(*unit, Some(zone.into())))
                    .alias(field.name())
            }
            _ => ident(field.name()),
        });
        let plan = LogicalPlanBuilder::scan(name.as_str(), provider_as_source(table), None)?
            .project(local)?
            .build()?;
        views.register_table(name.clone(), Arc::new(ViewTable::new(plan, None)))?;
    }
    Ok(Arc::new(views))
}

/// Plans a statement in PostgreSQL's dialect, with parameter values inlined.
///
/// # Errors
/// The statement or a parameter is invalid.
pub fn plan(
    state: &SessionState,
    statement: Statement,
    client: &PgClient,
) -> Result<(LogicalPlan, Shape)> {
    let make = |statement| {
        let plan = Handle::current().block_on(state.statement_to_plan(statement))?;
        InSessionZone(client.time_zone.clone()).in_unions(plan)
    };
    let (names, values) = (names::of(&statement), values::all(client)?);
    if !client.is_described {
        let plan =
            make(dialect::adapt(statement, client, Some(&values), &mut ImpliedTypes::default())?)?;
        return Ok((plan, Shape { names, types: Vec::new() }));
    }
    let placed = dialect::placeholders(&statement);
    let declared = |at: usize| client.types.get(at).copied().filter(|of| *of != 0);
    let mut said = ImpliedTypes::default();
    let found = match make(dialect::adapt(statement.clone(), client, None, &mut said)?) {
        Ok(plan) => {
            let fields = plan.get_parameter_fields()?;
            let of = |at: usize| fields.get(&format!("${}", at + 1)).cloned().flatten();
            let guessed = |at: usize| {
                let one = said
                    .types
                    .get(&at)
                    .copied()
                    .unwrap_or_else(|| of(at).map_or(types::TEXT, |field| types::oid(&field)));
                if said.lists.contains(&at) {
                    types::of(one).map_or(one, |of| of.array)
                } else {
                    one
                }
            };
            let types = (0..placed).map(|at| declared(at).unwrap_or_else(|| guessed(at)));
            let nulls = fields.iter().map(|(name, field)| {
                let of = field.as_ref().map_or(DataType::Utf8, |field| field.data_type().clone());
                Ok((
                    name.trim_start_matches('$').to_owned(),
                    ScalarAndMetadata::from(ScalarValue::try_from(&of)?),
                ))
            });
            let nulls = nulls.collect::<Result<HashMap<_, _>>>()?;
            (plan.with_param_values(ParamValues::Map(nulls))?, types.collect())
        }
        // Some expressions cannot be planned with untyped parameters.
        Err(_) => {
            let types: Vec<u32> = (0..placed)
                .map(|at| declared(at).or(said.types.get(&at).copied()).unwrap_or(types::TEXT))
                .collect();
            let nulls =
                types.iter().map(|of| values::typed_null(*of)).collect::<Result<Vec<_>>>()?;
            (make(dialect::adapt(statement, client, Some(&nulls), &mut said)?)?, types)
        }
    };
    Ok((found.0, Shape { names, types: found.1 }))
}

/// Encodes parameter types and columns of a statement.
///
/// # Errors
/// A column cannot be encoded.
pub fn described(
    plan: &LogicalPlan,
    is_explained: bool,
    client: &PgClient,
    shape: &Shape,
) -> Result<Vec<u8>> {
    let schema = plan.schema().as_arrow().clone();
    let schema = if is_explained { rows::of_plans() } else { schema };
    let mut out = Vec::new();
    rows::parameters(&shape.types, &mut out);
    out.extend(
        Rows::new(&schema, shape.names.as_deref().filter(|_| !is_explained), client).finish(false),
    );
    Ok(out)
}

/// Encodes the output of `EXPLAIN`.
///
/// # Errors
/// Never in practice.
pub fn explained(lines: &RecordBatch, client: &PgClient) -> Result<Vec<u8>> {
    let mut rows = Rows::new(&rows::of_plans(), None, client);
    rows.push(lines)?;
    Ok(rows.finish(false))
}

/// Runs a plan and encodes its rows in PostgreSQL's wire format.
///
/// # Errors
/// Fails if the query fails, or a value cannot be encoded.
pub async fn answered(
    plan: Arc<dyn ExecutionPlan>,
    state: &SessionState,
    asked: &SqlStatement,
    client: &PgClient,
    shape: &Shape,
) -> Result<Vec<u8>> {
    let mut batches = execute_stream(plan, state.task_ctx())?;
    let mut rows = Rows::new(&batches.schema(), shape.names.as_deref(), client);
    while let Some(batch) = batches.next().await {
        let batch = batch?;
        let left = asked.rows_max - rows.rows;
        rows.push(&batch.slice(0, batch.num_rows().min(left)))?;
        if batch.num_rows() > left || rows.bytes() > ANSWER_BYTES_MAX {
            return Ok(rows.finish(true));
        }
    }
    Ok(rows.finish(false))
}
