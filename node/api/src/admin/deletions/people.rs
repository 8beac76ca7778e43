//! `/v1/events/forget` and `DELETE /v1/users/{user}` forget people. What was counted of their
//! events stays. `/v1/events/forget-again` repeats earlier requests.

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use serde::{Deserialize, Serialize};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::event::person::PLACEHOLDERS;
use tallymesh_protocol::limits::IDENTITY_BYTES_MAX;
use tallymesh_protocol::query::request::{MetricQuery, QueryParams};
use tallymesh_protocol::time::rfc3339;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::{Deletion, all_can, bad, told};
use crate::caller::Caller;
use crate::clickhouse::{fleet, queue_erasure};
use crate::openapi::TakeBackProblems;
use crate::replay::forgotten;
use crate::replay::order::erasures::Erasures;
use crate::replay::order::{self, ForgottenPerson, Order, PEOPLE_MAX};
use crate::{App, AppState, HttpProblem, json_body};

pub(super) fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new()
        .routes(routes!(forget_one))
        .routes(routes!(forget))
        .routes(routes!(forget_again))
}

/// A request to forget the same people within this time is a retry, and joins the running deletion.
const RETRY_WITHIN_MS: i64 = 60_000;
/// Maximum number of deletions of the same people that run at once.
const REPEATS_MAX: usize = 8;
/// Number of names for requests that begin with the same person. Failed requests keep theirs, and so
/// do finished ones for other people.
const NAMES_MAX: usize = 2 * (REPEATS_MAX + order::BACK_KEPT_MAX);

/// The people to forget.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = ForgetRequest)]
struct People {
    /// Ids of the people, as in `user_id` or `anonymous_id` of their events.
    #[schema(min_items = 1, max_items = 1_000)]
    users: Vec<String>,
}

/// Which requests to repeat.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ForgetAgainRequest {
    /// Those that had not ended before this time, written like `from` in a query.
    #[schema(example = "2026-03-01T08:00:00Z")]
    since: String,
    /// Only count the people.
    #[serde(default)]
    dry_run: bool,
}

/// The people who are forgotten again.
#[derive(Serialize, ToSchema)]
struct ForgottenAgain {
    /// Their number.
    people: usize,
    /// The deletions, one for each 1,000 people. Empty for a dry run.
    data: Vec<Deletion>,
    /// Set if some of the requests are no longer known, and so are not repeated. They had all begun
    /// by this time.
    #[schema(required, format = DateTime)]
    unknown_until: Option<String>,
}

/// Forget a person
///
/// Deletes a person's raw events and profile, so that they no longer appear in funnels, sessions,
/// retention or paths. Existing counts are not affected. Resending the deleted events within
/// `dedup.horizon` does not restore them. After that they are counted and stored, like new events.
/// Placeholders for a missing id, such as `null` or `undefined`, are refused.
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

/// Forget people again
///
/// Repeats earlier requests to forget people, without their ids. Use it after events were sent
/// again, as after a restore. Like a new request, it deletes everything that these people have sent
/// until now. The cluster knows a tenant's last 1,000 requests, or fewer if they are large.
#[utoipa::path(
    post,
    path = "/v1/events/forget-again",
    operation_id = "forget_users_again",
    tag = "ingest",
    request_body = ForgetAgainRequest,
    responses(
        (status = 200, description = "The deletions that have begun.", body = ForgottenAgain),
        TakeBackProblems
    ))]
async fn forget_again(
    State(app): State<AppState>,
    caller: Caller,
    body: Body,
) -> Result<Json<ForgottenAgain>, HttpProblem> {
    let ForgetAgainRequest { since, dry_run } = json_body(body).await?;
    let since_ms = time_of(since, app.now_ms()).map_err(|problem| problem.field("since"))?;
    app.router.prepare_change().await?;
    all_can(&app)?;
    let erasures = Erasures::of(app.router.agreed().state(), &caller.tenant);
    let (people, mut data) = (erasures.people_since(since_ms), Vec::new());
    if !dry_run && !people.is_empty() {
        // Only once, or a retry would fill the queue with the same first people again.
        check_room(&app, &caller, &people, Some(since_ms))?;
        for some in people.chunks(PEOPLE_MAX) {
            let order = order_for(&app, &caller, some).repeating(since_ms);
            data.push(begin(&app, &caller, order).await?);
        }
    }
    let unknown_until = erasures.unknown_until_ms.filter(|ms| *ms >= since_ms).map(rfc3339);
    Ok(Json(ForgottenAgain { people: people.len(), data, unknown_until }))
}

fn time_of(text: String, now_ms: i64) -> Result<i64, Problem> {
    let pairs = [("metric", "*".to_owned()), ("from", text)];
    let query = MetricQuery::parse(&QueryParams::from_pairs(pairs)?)?;
    Ok(query.period.at(now_ms, &query.zone)?.from_ms)
}

async fn forget_all(app: &App, caller: &Caller, users: &[String]) -> Result<Deletion, Problem> {
    // The shards come first, so that trouble with ClickHouse cannot keep anybody's events here.
    let deletion = forget_here(app, caller, users).await?;
    if app.clickhouse.is_some() || fleet::has_exporter(&app.router) {
        queue_erasure(&app.router, &caller.tenant, app.ids.next(), users).await?;
        app.router.await_metadata_everywhere().await;
    }
    Ok(deletion)
}

async fn forget_here(app: &App, caller: &Caller, users: &[String]) -> Result<Deletion, Problem> {
    if users.is_empty() {
        return Err(bad("users", "name somebody"));
    }
    if users.len() > PEOPLE_MAX {
        return Err(bad("users", format!("{} people: at most {PEOPLE_MAX} at once", users.len()))
            .limit(PEOPLE_MAX as u64));
    }
    if users.iter().any(|user| user.is_empty() || user.len() > IDENTITY_BYTES_MAX) {
        return Err(bad("users", format!("an id has 1 to {IDENTITY_BYTES_MAX} bytes"))
            .limit(IDENTITY_BYTES_MAX as u64));
    }
    if let Some(id) = users.iter().find(|user| PLACEHOLDERS.contains(&user.as_str())) {
        let detail = format!(
            "`{id}` is what programs send for a missing id, so its events belong to many people; \
             to delete them anyway: tallymesh events delete --from TIME --filter 'user_id:{id}'"
        );
        return Err(bad("users", detail));
    }
    app.router.prepare_change().await?;
    all_can(app)?;
    let gone = || Problem::new(ErrorCode::Forbidden, "this tenant no longer exists");
    let identities = app.router.agreed().identities(&caller.tenant).ok_or_else(gone)?;
    let people: Vec<ForgottenPerson> =
        users.iter().map(|user| ForgottenPerson::new(user, &identities)).collect();
    check_room(app, caller, &people, None)?;
    for user in users {
        app.ingest.forget_profile(caller, user).await?;
    }
    begin(app, caller, order_for(app, caller, &people)).await
}

fn order_for(app: &App, caller: &Caller, people: &[ForgottenPerson]) -> Order {
    let (agreed, number) = (app.router.agreed(), app.ids.next() as u64);
    Order::forgetting(agreed.state(), number, &caller.tenant, people, app.now_ms())
}

fn is_retry(
    app: &App,
    running: &Order,
    people: &[ForgottenPerson],
    repeats_ms: Option<i64>,
) -> bool {
    (running.people(), running.repeats_ms) == (people, repeats_ms)
        // After a recovery, an order may leave the newer events.
        && running.reaches_ms() == i64::MAX
        && app.now_ms() - running.began_ms < RETRY_WITHIN_MS
}

fn check_room(
    app: &App,
    caller: &Caller,
    people: &[ForgottenPerson],
    repeats_ms: Option<i64>,
) -> Result<(), Problem> {
    let agreed = app.router.agreed();
    if !forgotten::has_room(agreed.state(), &caller.tenant, people) {
        let detail = "too many requests to forget people have failed: repeat these first; \
                      `tallymesh health` lists them";
        return Err(Problem::new(ErrorCode::Overloaded, detail));
    }
    if order::running(agreed.state())
        .iter()
        .any(|(_, order)| is_retry(app, order, people, repeats_ms))
    {
        return Ok(());
    }
    order::check_queue(agreed.state(), &caller.tenant)
}

/// Publishes an order under a free name, unless it only retries a running one.
async fn begin(app: &App, caller: &Caller, mut new: Order) -> Result<Deletion, Problem> {
    // A running deletion leaves the events that have arrived since it began.
    let name = new.definition.name.clone();
    let names = (2..=NAMES_MAX).map(|repeat| format!("{name} ({repeat})"));
    let (mut free, mut repeats) = (None, 0);
    for name in std::iter::once(name.clone()).chain(names) {
        let known = order::find(app.router.agreed().state(), &caller.tenant, &name);
        match known {
            Some(order) if order.is_running() => {
                if is_retry(app, &order, new.people(), new.repeats_ms) {
                    return told(app, &order);
                }
                repeats += 1;
            }
            // Only its order says that the people of a failed request are still to be forgotten.
            Some(order) if order.failure.is_some() => {}
            // A shard that is set back has to repeat it.
            Some(order) if order.people() != new.people() => {}
            // A repeat may count as earlier than the request, so it cannot stand in for it.
            Some(_) if new.repeats_ms.is_some() => {}
            _ => _ = free.get_or_insert(name),
        }
    }
    let busy = "these people are being forgotten already: repeat the request when that is over";
    new.definition.name = free
        .filter(|_| repeats < REPEATS_MAX)
        .ok_or_else(|| Problem::new(ErrorCode::Overloaded, busy))?;
    order::begin(&app.router, &caller.author(), &caller.tenant, &new)
        .await
        .map_err(|why| bad("users", why))?;
    told(app, &new)
}
