//! `/v1/tenants`: tenants of the cluster, with their limits and usage. The key of a request
//! determines its tenant.

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::Uri;
use serde::{Deserialize, Serialize};
use tallymesh_cluster::meta::MetaCommand;
use tallymesh_cluster::meta::tenants::{TenantLimits, TenantRecord};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::query::answer::{Receipt, Row, Rows};
use tallymesh_protocol::query::request::{
    Aggregate, Fill, MetricQuery, Period, QueryParams, Step, StepWidth,
};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::DAY_MS;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::caller::{Caller, Scope};
use crate::openapi::{
    ChangeOneProblems, ChangeProblems, NamedProblems, PageProblems, USAGE_PARAMETERS,
    UsageParameters,
};
use crate::request::{check_names, query_pairs};
use crate::{AppState, HttpProblem, json_body};

/// Time range of a usage report, by default.
const USAGE: Period = Period::Last { span_ms: 30 * DAY_MS };

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(list, create)).routes(routes!(limit)).routes(routes!(usage))
}

/// Limits of a tenant. Null means no limit.
#[derive(Clone, Copy, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
struct Limits {
    /// Maximum number of events per second across all nodes, with bursts of up to ten seconds'
    /// worth. Requests over the limit get status 429.
    #[schema(minimum = 1)]
    events_per_s: Option<u64>,
    /// Maximum number of concurrent queries per node. Queries over the limit get status 429.
    #[schema(minimum = 1)]
    queries_max: Option<u32>,
}

/// A tenant.
#[derive(Serialize, ToSchema)]
#[schema(as = Tenant)]
struct Shown {
    /// Name of the tenant.
    name: String,
    /// Its limits.
    limits: Limits,
    /// Number of keys that the tenant has.
    keys: usize,
    /// Number of metrics that the tenant has defined.
    definitions: usize,
}

/// Tenants.
#[derive(Serialize, ToSchema)]
#[schema(as = Tenants)]
struct List {
    /// The tenants, sorted by name.
    data: Vec<Shown>,
}

/// The tenant to create.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct TenantRequest {
    /// Name of the tenant: 1 to 64 lower-case letters, digits, `-` and `_`, beginning with a letter
    /// or digit.
    #[schema(pattern = "^[a-z0-9][a-z0-9_-]{0,63}$")]
    name: String,
}

fn shown(app: &AppState, name: &Tenant, record: &TenantRecord) -> Shown {
    let agreed = app.router.agreed();
    let TenantLimits { events_per_s, queries_max } = record.limits;
    Shown {
        name: name.to_string(),
        limits: Limits { events_per_s, queries_max },
        keys: agreed.state().keys.values().filter(|key| key.tenant == *name).count(),
        definitions: agreed.definitions_of(name).iter().count(),
    }
}

/// List tenants
#[utoipa::path(
    get,
    path = "/v1/tenants",
    operation_id = "list_tenants",
    tag = "keys",
    responses((status = 200, description = "All tenants.", body = List), PageProblems)
)]
async fn list(State(app): State<AppState>) -> Json<List> {
    let agreed = app.router.agreed();
    Json(List {
        data: agreed
            .state()
            .tenants
            .iter()
            .map(|(name, record)| shown(&app, name, record))
            .collect(),
    })
}

/// Create a tenant
///
/// A tenant has its own events, metrics and keys. Its user ids are hashed with its own secret, so
/// that they cannot be matched with those of other tenants. If the tenant exists already, nothing
/// changes.
#[utoipa::path(
    post,
    path = "/v1/tenants",
    operation_id = "create_tenant",
    tag = "keys",
    request_body = TenantRequest,
    responses((status = 200, description = "The tenant.", body = Shown), ChangeProblems))]
async fn create(
    State(app): State<AppState>,
    caller: Caller,
    body: Body,
) -> Result<Json<Shown>, HttpProblem> {
    let TenantRequest { name } = json_body(body).await?;
    app.router.prepare_change().await?;
    if !Tenant::is_valid_name(&name) {
        let detail = format!(
            "a tenant's name has 1 to {} lower-case letters, digits, `-` and `_`, and begins \
             with a letter or digit",
            Tenant::NAME_BYTES_MAX
        );
        return Err(Problem::new(ErrorCode::BadParameter, detail).field("name").into());
    }
    let tenant = Tenant::new(&name);
    app.router
        .add_tenant(&caller.author(), tenant.clone())
        .await
        .map_err(|why| Problem::new(ErrorCode::BadParameter, why))?;
    found(&app, &tenant)
}

fn found(app: &AppState, tenant: &Tenant) -> Result<Json<Shown>, HttpProblem> {
    let record = known(app, tenant)?;
    Ok(Json(shown(app, tenant, &record)))
}

fn known(app: &AppState, tenant: &Tenant) -> Result<TenantRecord, Problem> {
    app.router.agreed().state().tenants.get(tenant).cloned().ok_or_else(|| unknown(tenant))
}

fn unknown(tenant: &Tenant) -> Problem {
    let name: String = tenant.as_str().chars().take(Tenant::NAME_BYTES_MAX).collect();
    Problem::new(
        ErrorCode::NotFound,
        format!("there is no tenant `{name}`: `tallymesh tenants ls` lists them"),
    )
    .field("tenant")
}

/// Set a tenant's limits
///
/// Replaces all of the tenant's limits. The new limits apply from the next request.
#[utoipa::path(
    put,
    path = "/v1/tenants/{tenant}/limits",
    operation_id = "limit_tenant",
    tag = "keys",
    params(("tenant" = String, Path, description = "Name of the tenant.")),
    request_body = Limits,
    responses((status = 200, description = "The tenant.", body = Shown), ChangeOneProblems))]
async fn limit(
    State(app): State<AppState>,
    caller: Caller,
    Path(name): Path<String>,
    body: Body,
) -> Result<Json<Shown>, HttpProblem> {
    let Limits { events_per_s, queries_max } = json_body(body).await?;
    app.router.prepare_change().await?;
    let tenant = Tenant::new(&name);
    known(&app, &tenant)?;
    if events_per_s == Some(0) || queries_max == Some(0) {
        let field = if events_per_s == Some(0) { "events_per_s" } else { "queries_max" };
        let detail =
            "a limit cannot be 0: to block the tenant, revoke its keys; for no limit, leave it out";
        return Err(Problem::new(ErrorCode::BadParameter, detail).field(field).into());
    }
    let limits = TenantLimits { events_per_s, queries_max };
    let command = MetaCommand::LimitTenant { tenant: tenant.clone(), limits };
    app.router
        .change(&caller.author(), command)
        .await
        .map_err(|why| Problem::new(ErrorCode::BadParameter, why))?;
    app.router
        .has_heard(|state| state.tenants.get(&tenant).is_none_or(|record| record.limits == limits))
        .await;
    found(&app, &tenant)
}

/// Usage of a tenant.
#[derive(Serialize, ToSchema)]
struct Usage {
    /// Name of the tenant.
    tenant: String,
    /// One row for each day: `events` is the number of counted events, `users` and `sessions` the
    /// number of distinct ids.
    #[schema(value_type = Vec<Row>)]
    data: Rows,
    /// What the numbers cover.
    receipt: Receipt,
}

/// Get a tenant's usage
///
/// Returns the number of events counted per day, for the last 30 days by default. Reading another
/// tenant's usage requires a key that can view the cluster.
#[utoipa::path(
    get,
    path = "/v1/tenants/{tenant}/usage",
    operation_id = "get_usage",
    tag = "keys",
    params(("tenant" = String, Path, description = "Name of the tenant."), UsageParameters),
    responses((status = 200, description = "Usage by day.", body = Usage), NamedProblems))]
async fn usage(
    State(app): State<AppState>,
    caller: Caller,
    Path(name): Path<String>,
    uri: Uri,
) -> Result<Json<Usage>, HttpProblem> {
    let tenant = Tenant::new(&name);
    if tenant != caller.tenant {
        caller.runs_the_cluster(Scope::Query)?;
    }
    known(&app, &tenant)?;
    let pairs = query_pairs(&uri)?;
    check_names(&pairs, USAGE_PARAMETERS)?;
    let by_day = MetricQuery {
        aggregates: vec![Aggregate::Events, Aggregate::Users, Aggregate::Sessions],
        step: Step::Every(StepWidth::Day),
        fill: Fill::Zero,
        // Bills may be written from this.
        refuses_gaps: true,
        ..MetricQuery::new("*", USAGE)
    };
    let query = by_day.with(&QueryParams::from_pairs(pairs)?)?;
    // Queries the data of that tenant, with the limits of the caller.
    let asker = Caller { tenant, client: caller.client, ..Caller::node(Tenant::default()) };
    let (_, answer) = app.queries.run(&asker, query).await?;
    Ok(Json(Usage { tenant: name, data: answer.data, receipt: answer.receipt }))
}
