//! `/v1/keys`: creates, lists, rotates and revokes API keys. The key itself is only shown once,
//! when it is created. `/v1/whoami` tells callers what they may do.

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};
use tallymesh_cluster::meta::MetaCommand;
use tallymesh_cluster::meta::keys::KeyRecord;
use tallymesh_cluster::meta::keys::text::{KeyDigest, NewKey};
use tallymesh_protocol::access::{Narrowing, Scope, Scopes};
use tallymesh_protocol::dashboard::DASHBOARDS;
use tallymesh_protocol::error::{ErrorCode, Problem, nearest};
use tallymesh_protocol::filter::Filter;
use tallymesh_protocol::log_format::FORMAT_LAST_ADMIN;
use tallymesh_protocol::query::request::{self, MetricQuery, check_single_filters};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::{DAY_MS, rfc3339};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::caller::dashboard_scope::DASHBOARD;
use crate::caller::{Caller, signed_token};
use crate::config::units::Period;
use crate::openapi::{ChangeOneProblems, ChangeProblems, PageProblems, RemoveProblems};
use crate::read::named;
use crate::{App, AppState, HttpProblem, json_body};

/// Maximum length of a key's name, in characters.
const NAME_CHARS_MAX: usize = 200;
/// How long both keys work after a rotation, by default.
const OVERLAP: Period = Period::days(7);
/// The events in which the properties of a key's filters are looked for.
const LOOKED_AT: request::Period = request::Period::Last { span_ms: 30 * DAY_MS };

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new()
        .routes(routes!(whoami))
        .routes(routes!(list, create))
        .routes(routes!(revoke))
        .routes(routes!(rotate))
}

/// The permissions of a caller.
#[derive(Serialize, ToSchema)]
struct WhoAmI {
    /// Name of the tenant.
    tenant: String,
    /// What the caller may do.
    scopes: Vec<Scope>,
    /// Id of the key. Null if no key was required.
    #[schema(required)]
    key: Option<String>,
    /// Whether this node needs a key for every request.
    needs_key: bool,
    /// Whether the caller may administer the cluster, including the data of all tenants.
    runs_the_cluster: bool,
    /// Restrictions on the key.
    narrowing: Narrowing,
}

/// Get the caller's permissions
///
/// Returns the permissions of the key used for this request.
#[utoipa::path(
    get,
    path = "/v1/whoami",
    operation_id = "who_am_i",
    tag = "keys",
    responses((status = 200, description = "The permissions.", body = WhoAmI), PageProblems)
)]
async fn whoami(State(app): State<AppState>, caller: Caller) -> Json<WhoAmI> {
    Json(WhoAmI {
        tenant: caller.tenant.to_string(),
        scopes: caller.scopes.list(),
        key: caller.key.as_ref().map(|key| key.id().to_owned()),
        needs_key: app.auth.keyring.asks(),
        runs_the_cluster: caller.runs_the_cluster(Scope::Admin).is_ok(),
        narrowing: caller
            .key
            .as_ref()
            .map(|key| key.record().narrowing.clone())
            .unwrap_or_default(),
    })
}

/// An API key, without its secret.
#[derive(Serialize, ToSchema)]
#[schema(as = Key)]
struct Shown {
    /// Id of the key: the first eight of its random characters.
    id: String,
    /// Display name of the key.
    name: String,
    /// Name of the tenant.
    tenant: String,
    /// The key's permissions.
    scopes: Vec<Scope>,
    #[serde(flatten)]
    narrowing: Narrowing,
    /// When it was created.
    #[schema(format = DateTime)]
    created: String,
    /// When it expires. Null if it never does.
    #[schema(required, format = DateTime)]
    expires: Option<String>,
    /// Whether it has expired.
    expired: bool,
    /// Whether the key has a public key, which allows signed tokens to be used in its place.
    signs: bool,
    /// When this node last received a request with the key, to the minute. Null if the key has not
    /// been used since the node started.
    #[schema(required, format = DateTime)]
    last_used: Option<String>,
}

fn shown(app: &App, id: &str, record: &KeyRecord) -> Shown {
    Shown {
        id: id.to_owned(),
        name: record.name.clone(),
        tenant: record.tenant.to_string(),
        scopes: record.scopes.list(),
        narrowing: record.narrowing.clone(),
        created: rfc3339(record.created_ms),
        expires: record.expires_ms.map(rfc3339),
        expired: !record.is_good(app.now_ms()),
        signs: record.public_key.is_some(),
        last_used: app.auth.keyring.get(id).and_then(|grant| grant.used_ms()).map(rfc3339),
    }
}

/// API keys.
#[derive(Serialize, ToSchema)]
#[schema(as = Keys)]
struct List {
    /// The keys, oldest first.
    data: Vec<Shown>,
}

/// List keys
///
/// Returns the tenant's keys. If the caller can administer the cluster, returns the keys of all
/// tenants.
#[utoipa::path(
    get,
    path = "/v1/keys",
    operation_id = "list_keys",
    tag = "keys",
    responses((status = 200, description = "The keys.", body = List), PageProblems)
)]
async fn list(State(app): State<AppState>, caller: Caller) -> Json<List> {
    let agreed = app.router.agreed();
    let mut keys: Vec<(&String, &KeyRecord)> =
        agreed.state().keys.iter().filter(|(_, key)| sees(&caller, &key.tenant)).collect();
    keys.sort_by_key(|(id, key)| (key.created_ms, *id));
    Json(List { data: keys.into_iter().map(|(id, key)| shown(&app, id, key)).collect() })
}

fn sees(caller: &Caller, tenant: &Tenant) -> bool {
    *tenant == caller.tenant || caller.runs_the_cluster(Scope::Admin).is_ok()
}

/// The key to create.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct KeyRequest {
    /// Display name of the key.
    #[serde(default)]
    name: String,
    /// Name of the tenant. Defaults to the caller's tenant.
    #[schema(nullable = false)]
    tenant: Option<String>,
    /// The key's permissions. At least one scope is required.
    scopes: Vec<Scope>,
    /// How long the key is valid, such as `90d`. By default it never expires.
    #[schema(nullable = false, example = "90d")]
    expires_in: Option<String>,
    /// Names of the events that the key may send. Defaults to all events.
    #[serde(default)]
    events: Vec<String>,
    /// Names of the metrics that the key may query. Defaults to all metrics.
    #[serde(default)]
    metrics: Vec<String>,
    /// Named queries that the key may run, or `dashboard:NAME` for the queries on a dashboard. If
    /// set, the key cannot run any other queries.
    #[serde(default)]
    queries: Vec<String>,
    /// Filters added to every query made with the key, in the syntax of the `filter` parameter of
    /// `/v1/query`.
    #[serde(default)]
    filter: Vec<String>,
    /// Origins of the web pages that may use the key. By default the key is not tied to any origin.
    #[serde(default)]
    origins: Vec<String>,
    /// Maximum number of requests per second, per node.
    #[schema(nullable = false)]
    rate: Option<u32>,
    /// An Ed25519 public key in PEM format. Tokens (JWTs) signed with the matching private key get
    /// this key's permissions, or a subset of them.
    #[schema(nullable = false)]
    public_key: Option<String>,
}

/// A new key.
#[derive(Serialize, ToSchema)]
struct KeyMade {
    /// The secret key. It is not stored and cannot be shown again.
    key: String,
    #[serde(flatten)]
    about: Shown,
}

fn bad(field: &str, detail: impl Into<String>) -> Problem {
    Problem::new(ErrorCode::BadParameter, detail).field(field)
}

/// Create a key
///
/// The secret key is shown only once, in this response. Once any key exists, every request requires
/// one, so the first key must be an admin key.
#[utoipa::path(
    post, path = "/v1/keys", operation_id = "create_key", tag = "keys", request_body = KeyRequest,
    responses((status = 200, description = "The new key.", body = KeyMade), ChangeProblems))]
async fn create(
    State(app): State<AppState>,
    caller: Caller,
    body: Body,
) -> Result<Json<KeyMade>, HttpProblem> {
    let KeyRequest {
        name,
        tenant,
        scopes,
        expires_in,
        events,
        metrics,
        queries,
        filter,
        origins,
        rate,
        public_key,
    } = json_body(body).await?;
    app.router.prepare_change().await?;
    let narrowing = Narrowing { events, metrics, queries, filter, origins, rate };
    let tenant = tenant.map_or_else(|| caller.tenant.clone(), |name| Tenant::new(&name));
    if tenant != caller.tenant {
        caller.runs_the_cluster(Scope::Admin)?;
    }
    if name.chars().count() > NAME_CHARS_MAX || name.chars().any(char::is_control) {
        return Err(bad(
            "name",
            format!("a name has at most {NAME_CHARS_MAX} characters, and no control characters"),
        )
        .into());
    }
    let scopes = Scopes::of(&scopes);
    check(scopes, &narrowing)?;
    check_dashboards(&app, &tenant, &narrowing)?;
    check_exclusions(&app, &tenant, &narrowing).await?;
    check_queries(&app, &tenant, &narrowing).await?;
    let public_key = public_key.map(|pem| signer(scopes, &pem)).transpose()?;
    let created_ms = app.now_ms();
    let expires_ms = expires_in.map(|text| after(created_ms, "expires_in", &text)).transpose()?;
    let is_first = !app.router.agreed().state().has_admin_key(None)
        && !app.auth.keyring.is_configured()
        && !app.config.auth.open;
    if is_first
        && (tenant != Tenant::default() || !scopes.has(Scope::Admin) || expires_ms.is_some())
    {
        let detail = "first create an admin key that does not expire (`tallymesh keys create \
                      --admin`): once there is a key, every request needs one, also those that \
                      create keys";
        return Err(bad("scopes", detail).into());
    }
    let record = |digest| KeyRecord {
        name,
        tenant,
        scopes,
        narrowing,
        digest,
        created_ms,
        expires_ms,
        replaced: None,
        public_key,
    };
    let made = make(&app, &caller, scopes, record, None).await?;
    Ok(Json(made))
}

fn check(scopes: Scopes, narrowing: &Narrowing) -> Result<(), Problem> {
    if scopes.is_empty() {
        return Err(bad("scopes", "a key needs at least one of ingest, query, sql, admin"));
    }
    narrowing.check()?;
    check_single_filters(&narrowing.filter)?;
    let is_plain = Narrowing { rate: None, ..narrowing.clone() } == Narrowing::default();
    if scopes.has(Scope::Admin) && !is_plain {
        return Err(bad(
            "scopes",
            "an admin may do everything: a restricted key cannot have that scope",
        ));
    }
    if scopes.has(Scope::Sql) && narrowing.is_of_reads() {
        return Err(bad(
            "scopes",
            "SQL can read all data: a key that is restricted to a part of it cannot have that \
             scope",
        ));
    }
    let of_dashboards =
        narrowing.queries.iter().filter(|query| query.starts_with(DASHBOARD)).count();
    if of_dashboards > 0
        && (of_dashboards < narrowing.queries.len() || scopes != Scopes::of(&[Scope::Query]))
    {
        return Err(bad(
            "queries",
            "a key for dashboards can do nothing else: it has the scope `query`, and no other \
             queries",
        ));
    }
    Ok(())
}

/// Checks that the named queries of a key exist. With a misspelled name, the key could not query
/// anything.
async fn check_queries(app: &App, tenant: &Tenant, narrowing: &Narrowing) -> Result<(), Problem> {
    for query in narrowing
        .queries
        .iter()
        .filter(|query| !query.starts_with(DASHBOARD) && !named::NAMES.contains(&query.as_str()))
    {
        if app.named.find(tenant, query).await?.is_none() {
            let detail = format!("there is no named query `{query}`; /v1/named lists them");
            return Err(bad("queries", detail).did_you_mean(nearest(query, named::NAMES)));
        }
    }
    Ok(())
}

/// Checks that the dashboards of a key exist. With a misspelled name, the key's link would show
/// nothing.
fn check_dashboards(app: &App, tenant: &Tenant, narrowing: &Narrowing) -> Result<(), Problem> {
    let agreed = app.router.agreed();
    let is_there =
        |name: &&str| agreed.state().documents.get(tenant.as_str(), DASHBOARDS, name).is_some();
    match narrowing
        .queries
        .iter()
        .filter_map(|query| query.strip_prefix(DASHBOARD))
        .find(|name| !is_there(name))
    {
        None => Ok(()),
        Some(odd) => Err(bad("queries", format!("there is no dashboard `{odd}` to show"))),
    }
}

/// Checks the filters of a key for dashboards that also match events without their property. With a
/// misspelled name, they would hide nothing. Other keys only filter by dimensions of metrics.
async fn check_exclusions(
    app: &App,
    tenant: &Tenant,
    narrowing: &Narrowing,
) -> Result<(), Problem> {
    if !narrowing.queries.iter().any(|query| query.starts_with(DASHBOARD)) {
        return Ok(());
    }
    let filters = narrowing.filter.iter().filter_map(|text| Filter::parse(text).ok());
    for Filter { dimension, .. } in filters.filter(|filter| filter.matches(None)) {
        let query =
            MetricQuery { group_by: vec![dimension.clone()], ..MetricQuery::new("*", LOOKED_AT) };
        let checked = app.queries.check_all_names(&Caller::node(tenant.clone()), &query).await;
        // A property like no other may just not have been sent yet.
        let unknown = checked.err().filter(|problem| problem.code == ErrorCode::UnknownDimension);
        if let Some(meant) = unknown.and_then(|problem| problem.did_you_mean) {
            let detail =
                format!("no recent event has `{dimension}`, so this filter would hide nothing");
            return Err(bad("filter", detail).did_you_mean(Some(meant)));
        }
    }
    Ok(())
}

fn signer(scopes: Scopes, pem: &str) -> Result<String, Problem> {
    if !scopes.has(Scope::Query) || scopes.has(Scope::Admin) {
        return Err(bad(
            "public_key",
            "a key for signed tokens needs the scope `query`, and must not be an admin key",
        ));
    }
    let how = "this is not an Ed25519 public key in PEM format. `openssl genpkey -algorithm \
               ed25519 -out sign.pem` creates a key pair, and `openssl pkey -in sign.pem -pubout` \
               prints its public key";
    signed_token::public_key(pem).ok_or_else(|| bad("public_key", how))
}

fn after(now_ms: i64, field: &str, text: &str) -> Result<i64, Problem> {
    let period: Period =
        text.parse().map_err(|e: crate::config::units::UnitError| bad(field, e.to_string()))?;
    let ends_ms = i64::try_from(period.as_ms()).ok().and_then(|ms| now_ms.checked_add(ms));
    // The time must be before the year 10000, so that its year has four digits.
    ends_ms
        .filter(|ms| *ms < 253_402_300_800_000)
        .ok_or_else(|| bad(field, format!("`{text}` is too long")))
}

/// Creates a key. `ends` holds the id of the key that it replaces, and the time at which that key
/// expires.
async fn make(
    app: &App,
    caller: &Caller,
    scopes: Scopes,
    record: impl FnOnce(KeyDigest) -> KeyRecord,
    ends: Option<(String, i64)>,
) -> Result<KeyMade, Problem> {
    let NewKey { text, id, digest } = NewKey::make(scopes, &mut rand::make_rng::<StdRng>());
    let record = record(digest);
    let about = shown(app, &id, &record);
    let command = MetaCommand::AddKey { id: id.clone(), record, at_ms: app.now_ms(), ends };
    app.router
        .change(&caller.author(), command)
        .await
        .map_err(|why| Problem::new(ErrorCode::BadParameter, why))?;
    // Wait until this node knows the key, and whether keys are required, so that both apply to the
    // next request.
    app.router.has_heard(|state| state.keys.contains_key(&id)).await;
    app.auth.keyring.refresh();
    Ok(KeyMade { key: text, about })
}

/// The key with this id, if the caller may see it.
fn find(app: &App, caller: &Caller, id: &str) -> Result<KeyRecord, Problem> {
    let found =
        app.router.agreed().state().keys.get(id).filter(|key| sees(caller, &key.tenant)).cloned();
    let shown: String = id.chars().take(NAME_CHARS_MAX).collect();
    found.ok_or_else(|| {
        Problem::new(
            ErrorCode::NotFound,
            format!("there is no key {shown}: `tallymesh keys ls` lists them"),
        )
        .field("id")
    })
}

/// Revoke a key
///
/// Within a second, every node rejects the key and closes its open streams.
#[utoipa::path(
    delete,
    path = "/v1/keys/{id}",
    operation_id = "revoke_key",
    tag = "keys",
    params(("id" = String, Path, description = "Id of the key, as in `GET /v1/keys`.")),
    responses((status = 200, description = "The revoked key.", body = Shown), RemoveProblems))]
async fn revoke(
    State(app): State<AppState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<Shown>, HttpProblem> {
    app.router.prepare_change().await?;
    let record = find(&app, &caller, &id)?;
    let agreed = app.router.agreed();
    let needs_admin = !app.auth.keyring.is_configured() && !app.config.auth.open;
    if needs_admin {
        agreed.state().may_lose_key(&id).map_err(|why| bad("id", why))?;
    }
    // Checked again when it is applied, because another admin key may be revoked meanwhile.
    let spares_last_admin = needs_admin && agreed.state().all_read(FORMAT_LAST_ADMIN);
    let about = shown(&app, &id, &record);
    let command = MetaCommand::RemoveKey { id: id.clone(), spares_last_admin };
    let revoked = app.router.change(&caller.author(), command).await;
    revoked.map_err(|why| Problem::new(ErrorCode::BadParameter, why))?;
    app.router.has_heard(|state| !state.keys.contains_key(&id)).await;
    app.auth.keyring.refresh();
    Ok(Json(about))
}

/// Options for rotating a key.
#[derive(Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
struct RotateRequest {
    /// How long the old key keeps working. Defaults to `7d`. `0s` expires it immediately.
    #[schema(nullable = false, example = "7d")]
    overlap: Option<String>,
}

/// Rotate a key
///
/// Creates a new key with the same permissions. The old key keeps working until the overlap period
/// ends. Check `last_used` to see whether it is still in use.
#[utoipa::path(
    post,
    path = "/v1/keys/{id}/rotate",
    operation_id = "rotate_key",
    tag = "keys",
    params(("id" = String, Path, description = "Id of the key, as in `GET /v1/keys`.")),
    request_body = RotateRequest,
    responses((status = 200, description = "The new key.", body = KeyMade), ChangeOneProblems))]
async fn rotate(
    State(app): State<AppState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<Json<KeyMade>, HttpProblem> {
    let RotateRequest { overlap } = json_body(body).await?;
    app.router.prepare_change().await?;
    let old = find(&app, &caller, &id)?;
    let created_ms = app.now_ms();
    let ends_ms = after(created_ms, "overlap", &overlap.unwrap_or_else(|| OVERLAP.to_string()))?;
    // The new key gets the same lifetime that the old one was created with.
    let expires_ms =
        old.original_expiry_ms().map(|ends_ms| created_ms + (ends_ms - old.created_ms).max(0));
    let scopes = old.scopes;
    let record = |digest| KeyRecord { digest, created_ms, expires_ms, replaced: None, ..old };
    Ok(Json(make(&app, &caller, scopes, record, Some((id, ends_ms))).await?))
}
