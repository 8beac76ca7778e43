//! `GET /v1/tail?filter=`: streams accepted events as server-sent events.
//!
//! `event: event` has one event; `event: lagged` says how many were skipped because the client was
//! too slow. The stream ends when the node drains.

use std::convert::Infallible;
use std::time::Duration;

use axum::extract::State;
use axum::http::Uri;
use axum::response::IntoResponse;
use axum::response::sse::{Event, KeepAlive, Sse};
use tallymesh_actors::tail::{TAIL_FIELDS, Watched, Watcher};
use tallymesh_protocol::definition::FieldRef;
use tallymesh_protocol::error::{ErrorCode, Problem, nearest};
use tallymesh_protocol::filter::Filter;
use tallymesh_protocol::query::request::parse_filters;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::UNBUFFERED;
use crate::caller::{Caller, Scope};
use crate::life::Life;
use crate::limits::RETRY_AFTER_MS;
use crate::openapi::{TailParameters, TailProblems};
use crate::request::query_pairs;
use crate::{AppState, HttpProblem};

const KEEP_ALIVE: Duration = Duration::from_secs(15);

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(tail))
}

/// Watch incoming events
///
/// Streams accepted events as server-sent events. `event: event` contains one event as JSON.
/// `event: lagged` with `{"missed": n}` means that n events were skipped because the client was too
/// slow.
#[utoipa::path(
    get, path = "/v1/tail", operation_id = "watch_events", tag = "query", params(TailParameters),
    responses(
        (
            status = 200,
            description = "A continuous stream.",
            body = String,
            content_type = "text/event-stream"
        ),
        TailProblems
    ),
)]
async fn tail(
    State(app): State<AppState>,
    caller: Caller,
    uri: Uri,
) -> Result<impl IntoResponse, HttpProblem> {
    let filters = filters_of(&query_pairs(&uri)?)?;
    caller.may(Scope::Query)?;
    let watcher = app.tail.watch(caller.tenant.clone()).ok_or_else(|| {
        let limit = app.config.tail.subscribers_max;
        Problem::new(ErrorCode::Overloaded, "too many clients are already connected")
            .limit(limit as u64)
            .retry_after_ms(RETRY_AFTER_MS)
    })?;
    let stream = futures::stream::unfold(
        (watcher, filters, app.life.clone(), caller),
        |(mut watcher, filters, life, caller)| async move {
            let event = tokio::select! {
                event = next(&mut watcher, &filters, &life) => event?,
                () = caller.ended() => return None,
            };
            Some((Ok::<_, Infallible>(event), (watcher, filters, life, caller)))
        },
    );
    Ok(([UNBUFFERED], Sse::new(stream).keep_alive(KeepAlive::new().interval(KEEP_ALIVE))))
}

async fn next(watcher: &mut Watcher, filters: &[Filter], life: &Life) -> Option<Event> {
    loop {
        let watched = tokio::select! {
            watched = watcher.next() => watched,
            () = life.drained() => return None,
        };
        match watched {
            Watched::Event(event) if event.passes(filters) => {
                // JSON on one line, because a line break would end the field.
                return Some(
                    Event::default().event("event").data(String::from_utf8_lossy(&event.json)),
                );
            }
            Watched::Event(_) => {}
            Watched::Missed(count) => {
                return Some(
                    Event::default().event("lagged").data(format!("{{\"missed\":{count}}}")),
                );
            }
            Watched::Closed => return None,
        }
    }
}

fn filters_of(params: &[(String, String)]) -> Result<Vec<Filter>, Problem> {
    let bad =
        |field: &str, detail: String| Problem::new(ErrorCode::BadParameter, detail).field(field);
    let mut texts = Vec::new();
    for (name, text) in params {
        if name != "filter" {
            return Err(bad(name, format!("there is no parameter `{name}` here"))
                .did_you_mean(nearest(name, ["filter"])));
        }
        texts.push(text.clone());
    }
    let filters = parse_filters(&texts)?;
    for filter in &filters {
        let is_known = match FieldRef::parse(&filter.dimension) {
            FieldRef::Event
            | FieldRef::Source
            | FieldRef::DeviceType
            | FieldRef::CountryCode
            | FieldRef::UserId
            | FieldRef::AnonymousId
            | FieldRef::SessionId => true,
            FieldRef::Value
            | FieldRef::SchemaVersion
            | FieldRef::Property(_)
            | FieldRef::Profile(_) => false,
        };
        if !is_known {
            let detail = format!(
                "`{}` cannot be filtered here; {} can",
                filter.dimension,
                TAIL_FIELDS.join(", ")
            );
            return Err(bad("filter", detail).did_you_mean(nearest(&filter.dimension, TAIL_FIELDS)));
        }
    }
    Ok(filters)
}
