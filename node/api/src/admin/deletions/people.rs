//! `/v1/events/forget` and `DELETE /v1/users/{user}` forget people. What was counted of their
//! events stays.

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use serde::Deserialize;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::limits::IDENTITY_BYTES_MAX;
use tallymesh_protocol::query::events::ShardEventsQuery;
use tallymesh_protocol::replay::Days;
use tallymesh_protocol::time::{DAY_MS, Grain};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::{Deletion, all_can, bad, order_of, told};
use crate::caller::Caller;
use crate::clickhouse::{fleet, queue_erasure};
use crate::openapi::TakeBackProblems;
use crate::replay::forgotten;
use crate::replay::order::{self, EventDeletion, ForgottenPerson};
use crate::{App, AppState, HttpProblem, json_body};

pub(super) fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(forget_one)).routes(routes!(forget))
}

/// A request to forget the same people within this time is a retry, and joins the running deletion.
const RETRY_WITHIN_MS: i64 = 60_000;
/// Maximum number of deletions of the same people that run at once.
const REPEATS_MAX: usize = 8;
/// Number of names for requests that begin with the same person. Failed requests keep theirs, and so
/// do finished ones for other people.
const NAMES_MAX: usize = 2 * (REPEATS_MAX + order::BACK_KEPT_MAX);
/// Maximum number of people in one request.
const PEOPLE_MAX: usize = 1_000;

/// The people to forget.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = ForgetRequest)]
struct People {
    /// Ids of the people, as in `user_id` or `anonymous_id` of their events.
    #[schema(min_items = 1, max_items = 1_000)]
    users: Vec<String>,
}

/// Forget a person
///
/// Deletes a person's raw events and profile, so that they no longer appear in funnels, sessions,
/// retention or paths. Existing counts are not affected. Resending the deleted events within
/// `dedup.horizon` does not restore them. After that they are counted and stored, like new events.
#[utoipa::path(
    delete,
    path = "/v1/users/{user}",
    operation_id = "forget_user",
    tag = "ingest",
    params((
        "user" = String,
        Path,
        description = "Id of the person, as in an event's `user_id` or `anonymous_id`."
    )),
    responses(
        (status = 200, description = "What is deleted and what is retained.", body = Deletion),
        TakeBackProblems
    ))]
async fn forget_one(
    State(app): State<AppState>,
    caller: Caller,
    Path(user): Path<String>,
) -> Result<Json<Deletion>, HttpProblem> {
    Ok(Json(forget_all(&app, &caller, &[user]).await?))
}

/// Forget several people
///
/// Like `DELETE /v1/users/{user}`, but handles several people in a single pass over the events.
#[utoipa::path(
    post,
    path = "/v1/events/forget",
    operation_id = "forget_users",
    tag = "ingest",
    request_body = People,
    responses(
        (status = 200, description = "What is deleted and what is retained.", body = Deletion),
        TakeBackProblems
    ))]
async fn forget(
    State(app): State<AppState>,
    caller: Caller,
    body: Body,
) -> Result<Json<Deletion>, HttpProblem> {
    let People { users } = json_body(body).await?;
    Ok(Json(forget_all(&app, &caller, &users).await?))
}

async fn forget_all(app: &App, caller: &Caller, users: &[String]) -> Result<Deletion, Problem> {
    // The shards come first, so that trouble with ClickHouse cannot keep anybody's events here.
    let deletion = forget_here(app, caller, users).await?;
    if app.clickhouse.is_some() || fleet::has_exporter(&app.router) {
        queue_erasure(&app.router, &caller.tenant, app.ids.next(), users).await?;
    }
    Ok(deletion)
}

async fn forget_here(app: &App, caller: &Caller, users: &[String]) -> Result<Deletion, Problem> {
    let first = users.first().ok_or_else(|| bad("users", "name somebody"))?;
    if users.len() > PEOPLE_MAX {
        return Err(bad("users", format!("{} people: at most {PEOPLE_MAX} at once", users.len()))
            .limit(PEOPLE_MAX as u64));
    }
    if users.iter().any(|user| user.is_empty() || user.len() > IDENTITY_BYTES_MAX) {
        return Err(bad("users", format!("an id has 1 to {IDENTITY_BYTES_MAX} bytes"))
            .limit(IDENTITY_BYTES_MAX as u64));
    }
    app.router.prepare_change().await?;
    all_can(app)?;
    let gone = || Problem::new(ErrorCode::Forbidden, "this tenant no longer exists");
    let identities = app.router.agreed().identities(&caller.tenant).ok_or_else(gone)?;
    let people: Vec<ForgottenPerson> =
        users.iter().map(|user| ForgottenPerson::new(user, &identities)).collect();
    if !forgotten::has_room(app.router.agreed().state(), &caller.tenant, &people) {
        let detail = "too many requests to forget people have failed: repeat these first; \
                      `tallymesh health` lists them";
        return Err(Problem::new(ErrorCode::Overloaded, detail));
    }
    let is_retry = |order: &order::Order| {
        order.people() == people && app.now_ms() - order.began_ms < RETRY_WITHIN_MS
    };
    if !order::running(app.router.agreed().state()).iter().any(|(_, order)| is_retry(order)) {
        order::check_queue(app.router.agreed().state(), &caller.tenant)?;
    }
    for user in users {
        app.ingest.forget_profile(caller, user).await?;
    }
    // The audit log does not contain the names of the people.
    let others =
        if users.len() > 1 { format!(" and {} others", users.len() - 1) } else { String::new() };
    let name =
        format!("people forgotten: {}{others}", ForgottenPerson::new(first, &identities).number());
    // A running deletion leaves the events that have arrived since it began.
    let names = (2..=NAMES_MAX).map(|repeat| format!("{name} ({repeat})"));
    let (mut free, mut repeats) = (None, 0);
    for name in std::iter::once(name.clone()).chain(names) {
        let known = order::find(app.router.agreed().state(), &caller.tenant, &name);
        match known {
            Some(order) if order.is_running() => {
                if is_retry(&order) {
                    return told(app, &order);
                }
                repeats += 1;
            }
            // Only its order says that the people of a failed request are still to be forgotten.
            Some(order) if order.failure.is_some() => {}
            // A shard that is set back has to repeat it.
            Some(order) if order.people() != people => {}
            _ => _ = free.get_or_insert(name),
        }
    }
    let busy = "these people are being forgotten already: repeat the request when that is over";
    let name = free
        .filter(|_| repeats < REPEATS_MAX)
        .ok_or_else(|| Problem::new(ErrorCode::Overloaded, busy))?;
    let today_ms = Grain::Day.floor(app.now_ms());
    let which = ShardEventsQuery::all(caller.tenant.as_str());
    let back = EventDeletion {
        which,
        arrived_by_ms: None,
        events: 0,
        metrics: Vec::new(),
        definitions: Vec::new(),
        stays: Vec::new(),
        people,
    };
    // No windows are recomputed, but the job must cover at least one day.
    let days = vec![Days { from_ms: today_ms, to_ms: today_ms + DAY_MS }];
    let order = order_of(app, caller, name, Vec::new(), days, 0, back);
    order::begin(&app.router, &caller.author(), &caller.tenant, &order)
        .await
        .map_err(|why| bad("users", why))?;
    told(app, &order)
}
