//! Middleware around every request: request id, authentication, body deadline, logging and metrics,
//! and the final form of the response.

use std::any::Any;
use std::net::IpAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{MatchedPath, Request, State};
use axum::http::header::{CONNECTION, CONTENT_TYPE, ORIGIN};
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, Version};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use serde_json::json;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tower_http::catch_panic::ResponseForPanic;

use super::cors;
use super::stream::head_too_large;
use crate::access::{self, Access};
use crate::body::{DeadlineBody, Pace, discard};
use crate::caller::authenticator::RequestHead;
use crate::caller::{Caller, Scope};
use crate::ids::IdGenerator;
use crate::limits::{CONNECTION_BUFFER_BYTES_MAX, REQUEST_ID_BYTES_MAX};
use crate::metrics::Metrics;
use crate::{AppState, HttpProblem};

const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// Limit for reading a plain-text error of axum, whose text becomes the detail of a problem.
const PLAIN_ERROR_BYTES_MAX: usize = 4 << 10;

/// IP address of the client's end of the connection.
#[derive(Clone, Copy, Debug)]
pub struct Peer(pub IpAddr);

/// Id of a request in responses, logs and dead letters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestId(pub String);

impl RequestId {
    /// Uses the client's id if it is printable ASCII of limited length, or else generates one.
    pub fn of(request: &Request, numbers: &IdGenerator) -> Self {
        let sane = |id: &&str| {
            !id.is_empty()
                && id.len() <= REQUEST_ID_BYTES_MAX
                && id.bytes().all(|b| b.is_ascii_graphic())
        };
        match request.headers().get(REQUEST_ID).and_then(|v| v.to_str().ok()).filter(sane) {
            Some(id) => Self(id.to_owned()),
            None => Self(format!("{:032x}", numbers.next())),
        }
    }
}

impl<S: Sync> axum::extract::FromRequestParts<S> for RequestId {
    type Rejection = std::convert::Infallible;

    async fn from_request_parts(
        parts: &mut axum::http::request::Parts,
        _: &S,
    ) -> Result<Self, Self::Rejection> {
        Ok(parts.extensions.get::<Self>().cloned().unwrap_or_else(|| Self(String::new())))
    }
}

fn head_of(request: &Request) -> RequestHead<'_> {
    RequestHead {
        peer: request.extensions().get::<Peer>().map(|peer| peer.0),
        method: request.method(),
        uri: request.uri(),
        headers: request.headers(),
        version: request.version(),
    }
}

/// Authenticates the client and checks its access to the route.
fn authenticate(app: &AppState, request: &Request, access: Access) -> Result<Caller, Problem> {
    let head = head_of(request);
    match app.auth.authenticate(&head) {
        Ok(caller) => access.check(&caller).map(|()| caller),
        Err(_) if access == Access::Public => Ok(app.auth.anonymous(&head)),
        Err(problem) => Err(problem),
    }
}

/// Responds with a problem, after reading the rest of the body.
async fn refuse(app: &AppState, request: Request, problem: Problem) -> Response {
    discard(&mut request.into_body(), &app.config).await;
    HttpProblem::from(problem).into_response()
}

/// The outermost middleware of the router.
pub async fn middleware(State(app): State<AppState>, request: Request, next: Next) -> Response {
    let id = RequestId::of(&request, &app.ids);
    let route = request.extensions().get::<MatchedPath>().cloned();
    // If no keys are required, each route decides which origins may read.
    if app.auth.keyring.asks()
        && let Some(answer) = cors::preflight(&request, route.as_ref().map(MatchedPath::as_str))
    {
        return answer;
    }
    let access = match &route {
        Some(route) if request.method() != Method::OPTIONS => {
            access::of(request.method(), route.as_str())
        }
        // `OPTIONS` requests and unknown paths need no key, because their responses reveal nothing.
        _ => Access::Public,
    };
    let run = |mut request: Request, caller| {
        request.extensions_mut().insert(id.clone());
        request.extensions_mut().insert::<Caller>(caller);
        next.run(request)
    };
    with_context(
        &app,
        id.clone(),
        (route.as_ref().map_or("none", |r| r.as_str()), access),
        request,
        run,
    )
    .await
}

/// Wraps every request, including those that bypass the router. `run` gets the authenticated
/// caller.
pub async fn with_context<F>(
    app: &AppState,
    id: RequestId,
    (route, access): (&str, Access),
    request: Request,
    run: impl FnOnce(Request, Caller) -> F,
) -> Response
where
    F: Future<Output = Response>,
{
    let started = app.monotonic();
    let method = request.method().clone();
    let path = request.uri().path().to_owned();
    let version = request.version();
    let pace = Pace {
        limit: app.config.http.body_timeout.duration(),
        bytes_per_s_min: app.config.http.body_rate_min.0,
    };

    let origin = request.headers().get(ORIGIN).cloned();
    // Events wait for the metadata only if they would be refused, since their key may be new.
    let is_ingest = access == Access::Tenant(Scope::Ingest);
    let waits = !is_ingest || app.auth.may_overlook_key(&head_of(&request));
    if waits && access != Access::Public {
        app.auth.keyring.catch_up().await;
    }
    // hyper's buffer may grow past its limit, and a head that fits into it is then let through.
    let sizes = request.headers().iter().map(|(name, value)| name.as_str().len() + value.len());
    let is_too_large = sizes.sum::<usize>() > CONNECTION_BUFFER_BYTES_MAX;
    let mut caller =
        if is_too_large { Err(head_too_large()) } else { authenticate(app, &request, access) };
    if is_ingest
        && !is_too_large
        && caller.as_ref().is_err_and(|why| app.auth.keyring.may_be_outdated(why))
    {
        app.auth.keyring.catch_up().await;
        caller = authenticate(app, &request, access);
    }
    let key = caller.as_ref().ok().and_then(|caller| caller.key.clone());
    let key = key.map(|key| (app.auth.keyring.clone(), key));
    let request = request.map(|body| Body::new(DeadlineBody::new(body, pace).sent_with(key)));
    let (mut response, has_key) = match caller {
        Ok(caller) => {
            let has_key = caller.key.is_some();
            (as_problem(run(request, caller).await).await, has_key)
        }
        // Web pages may read why they were refused.
        Err(problem) => (refuse(app, request, problem).await, true),
    };
    if let Some(origin) = origin.filter(|_| has_key) {
        cors::allow_reading(&mut response, origin);
    }
    let problem = response.extensions_mut().remove::<HttpProblem>();
    let code = problem.as_ref().map(|p| p.0.code);
    if let Some(HttpProblem(mut problem)) = problem {
        problem.request_id = Some(id.0.clone());
        *response.body_mut() = Body::from(problem_body(&problem, &path));
        response.headers_mut().remove(axum::http::header::CONTENT_LENGTH);
    }
    if let Ok(value) = HeaderValue::from_str(&id.0) {
        response.headers_mut().insert(REQUEST_ID, value);
    }
    if (is_too_large || app.life.is_draining()) && version < Version::HTTP_2 {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }

    let now = app.monotonic();
    let took = now.saturating_sub(started);
    let status = response.status();
    app.metrics.answered(route, &method, status.as_u16(), now, took);
    log(&id, &method, without_person(route, &path), status, code, took);
    response
}

/// The path for the log. One with a person's id is replaced by its route, because logs are kept
/// after that person was forgotten.
fn without_person<'a>(route: &'a str, path: &'a str) -> &'a str {
    if route.contains("{user}") { route } else { path }
}

/// Logs a request without its query string, which may contain a key.
fn log(
    id: &RequestId,
    method: &axum::http::Method,
    path: &str,
    status: StatusCode,
    code: Option<ErrorCode>,
    took: Duration,
) {
    let ms = took.as_secs_f64() * 1e3;
    let request_id = id.0.as_str();
    if matches!(code, Some(ErrorCode::Internal | ErrorCode::StorageFailed))
        || status == StatusCode::INTERNAL_SERVER_ERROR
    {
        tracing::error!(
            request_id, %method, path, status = status.as_u16(), ?code, ms, "request failed"
        );
    } else {
        tracing::debug!(request_id, %method, path, status = status.as_u16(), ?code, ms, "request");
    }
}

/// Serialises a problem. Iceberg clients only show the member `error` of their own protocol.
fn problem_body(problem: &Problem, path: &str) -> Vec<u8> {
    if !path.starts_with("/iceberg/") {
        return serde_json::to_vec(problem).unwrap_or_default();
    }
    let kind = match (problem.code, problem.field.as_deref()) {
        (ErrorCode::NotFound, Some("namespace")) => json!("NoSuchNamespaceException"),
        (ErrorCode::NotFound, Some("table")) => json!("NoSuchTableException"),
        (code, _) => json!(code),
    };
    let mut body = json!(problem);
    body["error"] = json!({"message": problem.detail, "type": kind, "code": problem.status});
    body.to_string().into_bytes()
}

/// Converts a plain-text error of axum into a problem.
async fn as_problem(response: Response) -> Response {
    let status = response.status();
    let is_error = status.is_client_error() || status.is_server_error();
    let is_ours = response.extensions().get::<HttpProblem>().is_some()
        || response
            .headers()
            .get(CONTENT_TYPE)
            .is_some_and(|t| t.as_bytes().starts_with(b"application/"));
    if !is_error || is_ours {
        return response;
    }
    let code = match status.as_u16() {
        404 => ErrorCode::NotFound,
        405 => ErrorCode::MethodNotAllowed,
        408 => ErrorCode::RequestTimeout,
        413 => ErrorCode::BodyTooLarge,
        415 => ErrorCode::UnsupportedMediaType,
        422 => ErrorCode::BadParameter,
        429 => ErrorCode::Overloaded,
        400..500 => ErrorCode::BadRequest,
        _ => ErrorCode::Internal,
    };
    let (parts, body) = response.into_parts();
    let text = to_bytes(body, PLAIN_ERROR_BYTES_MAX).await.unwrap_or_default();
    let detail = if text.is_empty() {
        code.title().to_owned()
    } else {
        String::from_utf8_lossy(&text).into_owned()
    };
    let mut made = HttpProblem::from(Problem::new(code, detail)).into_response();
    if let Some(allow) = parts.headers.get(axum::http::header::ALLOW) {
        made.headers_mut().insert(axum::http::header::ALLOW, allow.clone());
    }
    made
}

/// Like `CatchPanicLayer`, for requests that bypass the router.
pub async fn catch_panic(
    metrics: &Arc<Metrics>,
    answering: impl Future<Output = Response>,
) -> Response {
    match AssertUnwindSafe(answering).catch_unwind().await {
        Ok(response) => response,
        Err(panic) => Panicked(metrics.clone()).response_for_panic(panic),
    }
}

/// Responds to requests whose handler panicked. The panic message was already printed.
#[derive(Clone)]
pub struct Panicked(pub Arc<Metrics>);

impl ResponseForPanic for Panicked {
    type ResponseBody = Body;

    fn response_for_panic(&mut self, panic: Box<dyn Any + Send>) -> Response {
        let what = panic
            .downcast_ref::<&str>()
            .map(|s| (*s).to_owned())
            .or_else(|| panic.downcast_ref::<String>().cloned());
        tracing::error!(
            error = what.as_deref().unwrap_or("unknown"),
            "a request ended in a panic: this is a bug, please report it"
        );
        self.0.panics.add(1);
        HttpProblem::from(Problem::new(
            ErrorCode::Internal,
            "this is a bug; search the node's log for the request id",
        ))
        .into_response()
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::routing::get;
    use tower::ServiceExt;
    use tower_http::catch_panic::CatchPanicLayer;

    use super::*;

    #[test]
    fn the_log_has_no_ids_of_people() {
        assert_eq!(without_person("/v1/users/{user}", "/v1/users/ada"), "/v1/users/{user}");
        assert_eq!(without_person("/v1/alerts/{name}", "/v1/alerts/a"), "/v1/alerts/a");
    }

    async fn broken() -> &'static str {
        panic!("on purpose")
    }

    #[tokio::test]
    async fn a_panic_is_a_problem_of_one_request_and_counted() {
        let metrics = Arc::new(Metrics::default());
        let router = Router::new()
            .route("/", get(broken))
            .layer(CatchPanicLayer::custom(Panicked(metrics.clone())));
        for panics in 1..3 {
            let request: Request = Request::default();
            let response = router.clone().oneshot(request).await.expect("infallible");
            assert_eq!((response.status().as_u16(), metrics.panics.get()), (500, panics));
            assert_eq!(response.headers()[CONTENT_TYPE], "application/problem+json");
        }
        let response = catch_panic(&metrics, async { broken().await.into_response() }).await;
        assert_eq!(
            (response.status().as_u16(), metrics.panics.get()),
            (500, 3),
            "outside the router too"
        );
        assert_eq!(response.headers()[CONTENT_TYPE], "application/problem+json");
    }

    #[tokio::test]
    async fn plain_errors_of_the_framework_become_problems_and_answers_stay_as_they_are() {
        let code =
            |response: Response| response.extensions().get::<HttpProblem>().map(|p| p.0.code);
        let plain = (StatusCode::PAYLOAD_TOO_LARGE, "length limit exceeded").into_response();
        assert_eq!(code(as_problem(plain).await), Some(ErrorCode::BodyTooLarge));
        let own = (StatusCode::UNPROCESSABLE_ENTITY, axum::Json("{}")).into_response();
        assert_eq!(code(as_problem(own).await), None);
        assert_eq!(code(as_problem("fine".into_response()).await), None);
    }
}
