//! Lists, runs, saves and removes named queries that people wrote in SQL, and shows their versions.
//! Such queries come from files, or are saved through the API.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::body::{Body, to_bytes};
use axum::extract::{Path, State};
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, VARY};
use axum::http::{HeaderMap, HeaderValue};
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use serde::Serialize;
use serde_json::Value;
use tallymesh_cluster::meta::documents::Written;
use tallymesh_node_services::documents::replays::Stamp;
use tallymesh_protocol::error::{ErrorCode, Problem, nearest};
use tallymesh_protocol::filter::EMPTY_TEXT;
use utoipa::ToSchema;

use super::{NAMES, NamedQuery};
use crate::caller::Caller;
use crate::documents::{change, expected, find, may_write, signed, to_delete};
use crate::limits::RETRY_AFTER_MS;
use crate::named::library::{
    NAME_BYTES_MAX, Origin, QUERIES, Saved, StoredQuery, is_name, text_of,
};
use crate::named::{EncodedRows, Engine, Format, Header, Kind, Parameter, Statement};
use crate::openapi::{NAMED_PARAMETERS, NamedTextProblems, PageProblems, ReplaceProblems};
use crate::read::query::RECEIPT;
use crate::read::sql::respond;
use crate::sql::SqlQuery;
use crate::{App, AppState, HttpProblem, small_body};

/// Maximum size of an answer, in bytes. The SQL process never returns more.
const ANSWER_BYTES_MAX: usize = 80 << 20;

/// Where a named query is stored. `built_in`: included with every node. `file`: in the directory
/// set in the node's configuration (`query.named_dir`). `saved`: in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = NamedSource)]
pub enum Source {
    /// Part of every node.
    BuiltIn,
    /// In the folder that the node's configuration names.
    File,
    Saved,
}

/// A named query.
#[derive(Serialize, ToSchema)]
#[schema(as = NamedListed)]
pub struct Listed {
    /// Name of the query, as in its URL.
    #[schema(example = "daily")]
    pub name: String,
    /// Display title.
    pub title: String,
    /// Description of the query.
    pub about: String,
    /// Where the query is stored.
    pub source: Source,
    /// Its parameters.
    pub parameters: Vec<Parameter>,
    /// How long a result may be cached, in milliseconds.
    pub cache_ms: u64,
    /// Version of a saved query, incremented on every change. Null for other queries.
    #[schema(required)]
    version: Option<u64>,
    /// Why the query cannot be run. Absent if it can.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub problem: Option<String>,
}

/// Named queries.
#[derive(Serialize, ToSchema)]
#[schema(as = NamedList)]
pub struct List {
    data: Vec<Listed>,
}

/// A version of a named query.
#[derive(Serialize, ToSchema)]
#[schema(as = NamedVersion)]
pub struct Version {
    /// Version number. Null if the query is in a file.
    #[schema(required)]
    version: Option<u64>,
    /// When it was saved. Null if the query is in a file.
    #[schema(required, format = DateTime)]
    changed: Option<String>,
    /// Name of the key that saved it. Null if no key was required.
    #[schema(required)]
    by: Option<String>,
    /// The text of the query.
    sql: String,
}

/// Versions of a named query.
#[derive(Serialize, ToSchema)]
#[schema(as = NamedVersions)]
pub struct Versions {
    data: Vec<Version>,
}

/// Checks that the caller may run this named SQL query, which could read all data. A key that is
/// restricted to some queries may only run those; a key that is restricted by metrics or filters
/// may run none.
fn may_ask(caller: &Caller, name: &str) -> Result<(), Problem> {
    caller.may_ask(name)?;
    let is_of_part = |key: &Arc<crate::caller::keyring::Grant>| {
        let narrowing = &key.record().narrowing;
        !narrowing.metrics.is_empty() || !narrowing.filter.is_empty()
    };
    if caller.key.as_ref().is_some_and(is_of_part) {
        let detail = "this key is restricted to some metrics or by filters, which SQL cannot \
                      enforce: it may only run the built-in queries";
        return Err(Problem::new(ErrorCode::Forbidden, detail).field("query"));
    }
    Ok(())
}

fn listed(found: &StoredQuery) -> Listed {
    let (source, version) = match &found.origin {
        Origin::File => (Source::File, None),
        Origin::Document(document) => (Source::Saved, Some(document.newest.version)),
    };
    let name = found.name.clone();
    match Header::read(&found.sql) {
        Ok(Header { title, about, ttl, parameters }) => Listed {
            name,
            title,
            about,
            source,
            parameters,
            cache_ms: ttl.as_ms(),
            version,
            problem: None,
        },
        Err(why) => Listed {
            name,
            title: String::new(),
            about: String::new(),
            source,
            parameters: Vec::new(),
            cache_ms: 0,
            version,
            problem: Some(why),
        },
    }
}

/// The queries that the caller may run, by name.
pub async fn known(app: &App, caller: &Caller) -> Vec<Listed> {
    let all = app.named.all(&caller.tenant).await;
    let is_own = |found: &&StoredQuery| {
        !NAMES.contains(&found.name.as_str()) && may_ask(caller, &found.name).is_ok()
    };
    all.iter().filter(is_own).map(listed).collect()
}

fn built_in(app: &App, query: NamedQuery) -> Listed {
    let parameter = |name: &str| Parameter {
        name: name.to_owned(),
        kind: Kind::Text,
        default: Some(Value::Null),
        about: "as for /v1/query".to_owned(),
    };
    Listed {
        name: query.as_str().to_owned(),
        title: query.title().to_owned(),
        about: String::new(),
        source: Source::BuiltIn,
        parameters: NAMED_PARAMETERS.into_iter().map(parameter).collect(),
        cache_ms: app.config.cache.ttl.as_ms(),
        version: None,
        problem: None,
    }
}

/// List named queries
///
/// Returns built-in queries, queries from files on this node, and saved queries.
#[utoipa::path(get, path = "/v1/named", operation_id = "list_named", tag = "query",
    responses(
        (status = 200, description = "The queries that the caller may run.", body = List),
        PageProblems
    ))]
pub(super) async fn list(State(app): State<AppState>, caller: Caller) -> Json<List> {
    let ready_made =
        NamedQuery::ALL.into_iter().filter(|query| caller.may_ask(query.as_str()).is_ok());
    let mut data: Vec<Listed> = ready_made.map(|query| built_in(&app, query)).collect();
    data.extend(known(&app, &caller).await);
    Json(List { data })
}

async fn existing(app: &App, caller: &Caller, name: &str) -> Result<StoredQuery, Problem> {
    if let Some(found) = app.named.find(&caller.tenant, name).await? {
        return Ok(found);
    }
    let known = known(app, caller).await;
    let names = || {
        NAMES
            .into_iter()
            .filter(|name| caller.may_ask(name).is_ok())
            .chain(known.iter().map(|one| one.name.as_str()))
    };
    let shown: String = name.chars().take(200).collect();
    let detail = format!(
        "there is no named query `{shown}`; there are {}",
        names().collect::<Vec<_>>().join(", ")
    );
    Err(Problem::new(ErrorCode::NotFound, detail)
        .field("query")
        .did_you_mean(nearest(&shown, names())))
}

/// Runs SQL on this node, and reads the whole result, so that it can be reused.
struct NodeSql<'a>(&'a App);

impl Engine for NodeSql<'_> {
    fn answer<'a>(
        &'a self,
        caller: &'a Caller,
        statement: Statement,
    ) -> BoxFuture<'a, Result<EncodedRows, Problem>> {
        let Self(app) = self;
        Box::pin(async move {
            let Statement { sql, parameters, types, format } = statement;
            let began = app.monotonic();
            let answer = app
                .sql
                .ask(
                    caller,
                    SqlQuery {
                        sql: sql.to_string(),
                        parameters,
                        types,
                        format,
                        ..SqlQuery::default()
                    },
                )
                .await?;
            let took = app.monotonic().saturating_sub(began);
            app.metrics.queried(app.monotonic(), took);
            let (head, body) = respond(answer, format, took.as_millis() as u64).into_parts();
            let broken = |e: axum::Error| {
                let detail = format!("the result is incomplete: {e}; try again");
                Problem::new(ErrorCode::ShardUnavailable, detail).retry_after_ms(RETRY_AFTER_MS)
            };
            let media_type = head
                .headers
                .get(CONTENT_TYPE)
                .cloned()
                .unwrap_or(HeaderValue::from_static("application/json"));
            Ok(EncodedRows {
                media_type,
                receipt: head.headers.get(RECEIPT).cloned(),
                body: to_bytes(body, ANSWER_BYTES_MAX).await.map_err(broken)?,
            })
        })
    }
}

pub async fn answer(
    app: &App,
    caller: &Caller,
    name: &str,
    pairs: Vec<(String, String)>,
) -> Result<Response, Problem> {
    may_ask(caller, name)?;
    // The limits of the client also apply to cached answers.
    drop(app.queries.admit(caller)?);
    let found = existing(app, caller, name).await?;
    let bad = |why: String| {
        Problem::new(ErrorCode::BadParameter, format!("`{name}` cannot be run: {why}"))
            .field("query")
    };
    let header = Header::read(&found.sql).map_err(bad)?;
    let statement = statement(name, &header, found.sql, pairs)?;
    let own = NodeSql(app);
    let engine = app.named.engine.get().map_or(&own as &dyn Engine, |engine| &**engine);
    let deletions = Stamp::of(app.router.agreed().state(), &caller.tenant);
    // A node that is cut off may have missed some.
    let ttl = app.router.has_current_metadata().then_some(header.ttl.duration());
    let (answered, left) = app
        .named
        .answers
        .get(engine, caller, statement, ttl.unwrap_or_default(), app.monotonic(), deletions)
        .await
        .map_err(|problem| without_data(caller, name, problem))?;
    let control = if left.as_secs() == 0 {
        "no-cache".to_owned()
    } else {
        format!("max-age={}", left.as_secs())
    };
    let headers = [
        (CONTENT_TYPE, answered.media_type),
        (
            CACHE_CONTROL,
            HeaderValue::from_str(&control).unwrap_or(HeaderValue::from_static("no-cache")),
        ),
        // The same URL has different answers for different keys.
        (VARY, HeaderValue::from_static("authorization, x-api-key")),
    ];
    let receipt = answered.receipt.map(|receipt| [(RECEIPT, receipt)]);
    Ok((headers, receipt, answered.body).into_response())
}

/// Hides why a statement has failed from a key that may only run certain queries. The engine quotes
/// values of events, and lists columns.
fn without_data(caller: &Caller, name: &str, problem: Problem) -> Problem {
    if !caller.is_narrowed() || problem.code.is_retryable() {
        return problem;
    }
    let detail = format!("`{name}` has failed: run it with a key without restrictions to see why");
    Problem::new(problem.code, detail)
}

/// Parses the values of a request. Missing ones get the default in the query's text.
fn statement(
    name: &str,
    header: &Header,
    sql: Arc<str>,
    pairs: Vec<(String, String)>,
) -> Result<Statement, Problem> {
    let bad = |field: &str, why: String| Problem::new(ErrorCode::BadParameter, why).field(field);
    let (mut format, mut parameters) = (Format::Json, BTreeMap::new());
    // Forms send empty fields that nobody filled in.
    for (said, text) in pairs.into_iter().filter(|(_, text)| !text.is_empty()) {
        if said == "format" {
            format = match text.as_str() {
                "json" => Format::Json,
                "csv" => Format::Csv,
                "sheet" => Format::Sheet,
                _ => return Err(bad("format", "`format` is json, csv or sheet".to_owned())),
            };
            continue;
        }
        let Some(parameter) = header.parameters.iter().find(|parameter| parameter.name == said)
        else {
            let names = || {
                header.parameters.iter().map(|parameter| parameter.name.as_str()).chain(["format"])
            };
            let detail = format!(
                "`{name}` has no parameter `{said}`; there are {}",
                names().collect::<Vec<_>>().join(", ")
            );
            return Err(bad(&said, detail).did_you_mean(nearest(&said, names())));
        };
        let text =
            if parameter.kind == Kind::Text && text == EMPTY_TEXT { "" } else { text.as_str() };
        let value =
            parameter.kind.value(text).map_err(|why| bad(&said, format!("`{said}`: {why}")))?;
        if parameters.insert(said.clone(), value).is_some() {
            return Err(bad(&said, format!("`{said}` occurs twice")));
        }
    }
    for Parameter { name: open, kind, default, about } in &header.parameters {
        if parameters.contains_key(open) {
            continue;
        }
        let Some(default) = default else {
            let about = if about.is_empty() { String::new() } else { format!(": {about}") };
            return Err(bad(
                open,
                format!("`{name}` needs `{open}`, of the type {}{about}", kind.as_str()),
            ));
        };
        parameters.insert(open.clone(), default.clone());
    }
    let typed = |of: &Parameter| Some((of.name.clone(), of.kind.cast()?));
    let types = header.parameters.iter().filter_map(typed).collect();
    Ok(Statement { sql, parameters, types, format })
}

/// The SQL in the body of a request: either the text itself, or a JSON object with it.
fn sql_in(body: &[u8]) -> Result<String, Problem> {
    let text = std::str::from_utf8(body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body))
        .map_err(|e| Problem::new(ErrorCode::BadJson, format!("the text is not UTF-8: {e}")))?;
    if text.trim().is_empty() {
        return Err(Problem::new(ErrorCode::EmptyBody, "send the SQL, or {\"sql\": \"…\"}"));
    }
    // No SQL statement begins with a brace.
    if !text.trim_start().starts_with('{') {
        return Ok(text.to_owned());
    }
    let saved: Saved =
        serde_json::from_str(text).map_err(|e| Problem::new(ErrorCode::BadJson, e.to_string()))?;
    Ok(saved.sql)
}

/// Save a named query
///
/// Creates a query, or replaces the version given in `If-Match`. Leading comments in the SQL can
/// describe the query: `-- title: …`, `-- about: …`, `-- cache: 5m`, and one line per parameter,
/// such as `-- parameter days: integer = 30` for `$days`. The parameter types are text, integer,
/// number, boolean, timestamp, date and interval.
#[utoipa::path(put, path = "/v1/named/{query}", operation_id = "put_named", tag = "query",
    params(("query" = String, Path, description = "Name of the query, used in its URL.")),
    request_body(
        content(
            (Saved = "application/json"), (String = "text/plain"), (String = "application/sql")
        ),
        description = "The SQL, as plain text or JSON."
    ),
    responses((status = 200, description = "The saved query.", body = Listed), ReplaceProblems))]
pub(super) async fn put_named(
    State(app): State<AppState>,
    caller: Caller,
    Path(name): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Listed>, HttpProblem> {
    may_write(&caller)?;
    app.router.prepare_change().await?;
    let bad = |field: &str, detail: String| {
        HttpProblem::from(Problem::new(ErrorCode::BadParameter, detail).field(field))
    };
    if !is_name(&name) {
        return Err(bad(
            "query",
            format!(
                "a name has 1 to {NAME_BYTES_MAX} letters, digits, `-` and `_`: it is a part of \
                 the address"
            ),
        ));
    }
    let sql = sql_in(&small_body(body).await?)?;
    Header::read(&sql).map_err(|why| bad("sql", why))?;
    let is_file = app
        .named
        .find(&caller.tenant, &name)
        .await?
        .is_some_and(|found| matches!(found.origin, Origin::File));
    if is_file || NAMES.contains(&name.as_str()) {
        return Err(bad(
            "query",
            format!(
                "`{name}` exists already, as a file or as a built-in query: choose another name"
            ),
        ));
    }
    let text: Arc<str> = serde_json::to_string(&Saved { sql })
        .map_err(|e| Problem::new(ErrorCode::Internal, e.to_string()))?
        .into();
    let before = find(&app, &caller, QUERIES, &name);
    let newest = before.as_ref().map_or(0, |document| document.newest.version);
    // Saving the same text again creates no new version.
    if before.is_none_or(|document| document.newest.body != text) {
        change(&app, &caller, (QUERIES, &name), expected(&headers, newest)?, Some(text)).await?;
    }
    Ok(Json(listed(&existing(&app, &caller, &name).await?)))
}

/// Delete a saved query
///
/// Also deletes all of its versions. With `If-Match`, it is deleted only at that version.
#[utoipa::path(delete, path = "/v1/named/{query}", operation_id = "remove_named", tag = "query",
    params(("query" = String, Path, description = "Name of the query.")),
    responses((status = 200, description = "The deleted query.", body = Listed), ReplaceProblems))]
pub(super) async fn remove_named(
    State(app): State<AppState>,
    caller: Caller,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Result<Json<Listed>, HttpProblem> {
    app.router.prepare_change().await?;
    let found = existing(&app, &caller, &name).await?;
    let Origin::Document(document) = &found.origin else {
        let detail = format!("`{name}` is a file on this node: delete the file instead");
        return Err(Problem::new(ErrorCode::BadParameter, detail).field("query").into());
    };
    change(&app, &caller, (QUERIES, &name), to_delete(&headers, document)?, None).await?;
    Ok(Json(listed(&found)))
}

/// List versions of a named query
///
/// To go back to an earlier version, save its text again.
#[utoipa::path(
    get, path = "/v1/named/{query}/versions", operation_id = "list_named_versions", tag = "query",
    params(("query" = String, Path, description = "Name of the query.")),
    responses(
        (
            status = 200,
            description = "The versions, newest first. A query in a file has only one.",
            body = Versions
        ),
        NamedTextProblems
    ))]
pub(super) async fn versions(
    State(app): State<AppState>,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<Versions>, HttpProblem> {
    let found = existing(&app, &caller, &name).await?;
    let version = |written: &Written| {
        let (changed, by) = signed(&app, written);
        Version {
            version: Some(written.version),
            changed: Some(changed),
            by,
            sql: text_of(&written.body),
        }
    };
    let data = match &found.origin {
        Origin::File => {
            vec![Version { version: None, changed: None, by: None, sql: found.sql.to_string() }]
        }
        Origin::Document(document) => {
            [&document.newest].into_iter().chain(&document.earlier).map(version).collect()
        }
    };
    Ok(Json(Versions { data }))
}
