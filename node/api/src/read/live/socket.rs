//! `GET /v1/ws`: the same as `/v1/live`, but over a WebSocket, so queries can be added and removed.
//!
//! The client adds one with `{"subscribe":"metric=page_view&range=1h","id":"a"}`, optionally with
//! `"last_event_id"`, and removes it with `{"unsubscribe":"a"}`. The node's messages have a `type`
//! (`snapshot`, `delta`, `error` or `heartbeat`); those about a query also have its `id`.

use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::ws::{CloseFrame, Message as Frame, WebSocket, WebSocketUpgrade, close_code};
use axum::http::HeaderMap;
use axum::http::header::{HOST, ORIGIN};
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use tallymesh_protocol::error::{ErrorCode, Problem};

use super::watch;
use crate::caller::Caller;
use crate::limits::{
    LIVE_ID_BYTES_MAX, LIVE_QUERIES_MAX, LIVE_SOCKET_MESSAGE_BYTES_MAX, RETRY_AFTER_MS,
};
use crate::live::{EventId, Kind, Message, Watcher};
use crate::openapi::TailProblems;
use crate::server::context::Peer;
use crate::{AppState, HttpProblem};

/// How long to wait for a client to receive the close frame.
const GOODBYE_WAIT: Duration = Duration::from_secs(1);
/// The codes and reasons of close frames.
const SHUTS_DOWN: (u16, &str) = (close_code::AWAY, "the node shuts down");
const KEY_ENDED: (u16, &str) =
    (close_code::POLICY, "the key or token has expired, or what it allows has changed");

/// Watch queries over a WebSocket
///
/// Like `/v1/live`, but queries can be added and removed at any time. To add a query, send
/// `{"subscribe": "metric=page_view&range=1h", "id": "a"}`. Include the `"last_event_id"` from an
/// earlier connection to resume from that point. To remove the query, send `{"unsubscribe": "a"}`.
/// The node sends `{"type": "snapshot", "id": "a", "event_id": …, "answer": {…}}`, `{"type":
/// "delta", "id": "a", "event_id": …, "changed": […], "removed": […], "cursor": …, "receipt":
/// {…}}`, `{"type": "error", "id": "a", "problem": {…}}` and `{"type": "heartbeat"}`. Web pages on
/// other origins must use a key or be listed in `http.cors_origins`.
#[utoipa::path(
    get, path = "/v1/ws", operation_id = "watch_answers_over_websocket", tag = "query",
    responses((status = 101, description = "The socket is open."), TailProblems),
)]
pub(super) async fn get_socket(
    State(app): State<AppState>,
    peer: Option<Extension<Peer>>,
    caller: Caller,
    headers: HeaderMap,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> Result<Response, HttpProblem> {
    // Only requests without a key are checked here, because a key has its own list of origins.
    if caller.key.is_none() {
        check_page(&headers, &app.config.http.cors_origins)?;
    }
    let upgrade = match upgrade {
        Ok(upgrade) => upgrade,
        Err(rejection) => return Ok(rejection.into_response()),
    };
    let watcher = app.live.watcher()?;
    let peer = peer.map(|Extension(Peer(address))| address);
    // The HTTP connection releases its slot when it is upgraded, so the WebSocket needs a slot of
    // its own.
    let place = peer
        .map(|address| app.clients.connect(address).ok_or_else(too_many_connections))
        .transpose()?;
    let token = app.live.sessions().token();
    let upgrade = upgrade
        .max_message_size(LIVE_SOCKET_MESSAGE_BYTES_MAX)
        .max_frame_size(LIVE_SOCKET_MESSAGE_BYTES_MAX);
    Ok(upgrade.on_upgrade(move |socket| async move {
        Session { app, caller, watcher, socket }.run().await;
        drop((place, token));
    }))
}

fn too_many_connections() -> Problem {
    Problem::new(ErrorCode::RateLimited, "this client has too many connections open already")
        .retry_after_ms(RETRY_AFTER_MS)
}

/// Checks the origin, because browsers let every page open a WebSocket to any server. The origin
/// `*` in the configuration lets pages send events, but not read.
fn check_page(headers: &HeaderMap, origins: &[String]) -> Result<(), Problem> {
    let Some(origin) = headers.get(ORIGIN) else { return Ok(()) };
    let origin = origin.to_str().unwrap_or_default();
    let host = headers.get(HOST).and_then(|host| host.to_str().ok());
    let is_own = origin
        .split_once("://")
        .is_some_and(|(_, page)| host.is_some_and(|host| host.eq_ignore_ascii_case(page)));
    if is_own || origins.iter().any(|named| named != "*" && named == origin) {
        return Ok(());
    }
    let shown: String = origin.chars().take(200).collect();
    Err(Problem::new(
        ErrorCode::BadRequest,
        format!(
            "pages from `{shown}` may not read from this node; add the origin to http.cors_origins"
        ),
    )
    .field("origin"))
}

/// A message from the client.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct ClientMessage {
    subscribe: Option<String>,
    unsubscribe: Option<String>,
    id: Option<String>,
    last_event_id: Option<String>,
}

struct Session {
    app: AppState,
    caller: Caller,
    watcher: Watcher,
    socket: WebSocket,
}

impl Session {
    async fn run(mut self) {
        let heartbeat = self.app.config.live.heartbeat.duration();
        let (code, reason) = loop {
            let text = tokio::select! {
                () = self.app.life.drained() => break SHUTS_DOWN,
                () = self.caller.ended() => break KEY_ENDED,
                received = self.socket.recv() => match received {
                    Some(Ok(Frame::Text(text))) => self.receive(text.as_str()).await,
                    Some(Ok(Frame::Binary(_))) => Some(
                        error(None, &bad("messages are JSON objects, as text"))
                    ),
                    // The WebSocket library answers these.
                    Some(Ok(Frame::Ping(_) | Frame::Pong(_))) => None,
                    Some(Ok(Frame::Close(_)) | Err(_)) | None => return,
                },
                message = self.watcher.next() => self.encode(&message),
                () = tokio::time::sleep(heartbeat) => Some("{\"type\":\"heartbeat\"}".to_owned()),
            };
            let Some(text) = text else { continue };
            tokio::select! {
                () = self.app.life.drained() => break SHUTS_DOWN,
                // Nothing is received while this waits. So a client that does not read its messages
                // cannot send any, either.
                sent = self.socket.send(Frame::Text(text.into())) => if sent.is_err() {
                    return;
                },
            }
        };
        let goodbye = Frame::Close(Some(CloseFrame { code, reason: reason.into() }));
        // A client that does not read misses the close frame.
        let _ = tokio::time::timeout(GOODBYE_WAIT, self.socket.send(goodbye)).await;
    }

    /// Handles a message. Returns what to answer immediately, if anything.
    async fn receive(&mut self, text: &str) -> Option<String> {
        let message: ClientMessage = match serde_json::from_str(text) {
            Ok(message) => message,
            Err(e) => return Some(error(None, &bad(&format!("the message is not valid: {e}")))),
        };
        let id = message.id.clone().or_else(|| message.unsubscribe.clone());
        self.apply(message).await.err().map(|problem| error(id.as_deref(), &problem))
    }

    async fn apply(&mut self, message: ClientMessage) -> Result<(), Problem> {
        match message {
            ClientMessage {
                subscribe: Some(query),
                unsubscribe: None,
                id: Some(id),
                last_event_id,
            } => {
                if id.len() > LIVE_ID_BYTES_MAX {
                    return Err(bad("`id` is too long").limit(LIVE_ID_BYTES_MAX as u64));
                }
                if self.watcher.names().any(|name| name == id) {
                    return Err(bad("this `id` is already in use").field("id"));
                }
                if self.watcher.names().len() == LIVE_QUERIES_MAX {
                    return Err(
                        bad("too many queries for one connection").limit(LIVE_QUERIES_MAX as u64)
                    );
                }
                watch(&self.app, &self.caller, &mut self.watcher, id.clone(), &query).await?;
                if let Some(last) = last_event_id.and_then(|last| EventId::parse(&last, 1)) {
                    self.watcher.resume_one(&id, &last);
                }
                Ok(())
            }
            ClientMessage {
                subscribe: None,
                unsubscribe: Some(id),
                id: None,
                last_event_id: None,
            } => {
                if self.watcher.remove(&id) {
                    Ok(())
                } else {
                    Err(bad("there is no query with this `id`").field("unsubscribe"))
                }
            }
            _ => Err(bad("send {\"subscribe\":\"metric=page_view&range=1h\",\"id\":\"a\"} or \
                          {\"unsubscribe\":\"a\"}")),
        }
    }

    fn encode(&self, message: &Message) -> Option<String> {
        #[derive(Serialize)]
        struct Head<'a> {
            r#type: &'a str,
            id: &'a str,
            event_id: Option<String>,
        }
        let kind = match message.kind {
            Kind::Snapshot | Kind::Delta => message.kind.as_str(),
            Kind::Problem => "error",
        };
        let event_id = self.watcher.event_id_of(&message.name).map(|id| id.to_string());
        let mut text =
            serde_json::to_string(&Head { r#type: kind, id: &message.name, event_id }).ok()?;
        // Remove the closing brace, because the body continues the JSON object.
        text.pop();
        text.push(',');
        text.push_str(std::str::from_utf8(&message.body).ok()?);
        Some(text)
    }
}

fn bad(detail: &str) -> Problem {
    Problem::new(ErrorCode::BadParameter, detail)
}

fn error(id: Option<&str>, problem: &Problem) -> String {
    #[derive(Serialize)]
    struct Refusal<'a> {
        r#type: &'static str,
        id: Option<&'a str>,
        problem: &'a Problem,
    }
    // Strings and numbers can always be serialised.
    serde_json::to_string(&Refusal { r#type: "error", id, problem }).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_of_other_origins_may_not_read_unless_they_are_named() {
        let allowed = |host: &str, origin: Option<&str>, named: &[&str]| {
            let mut headers = HeaderMap::from_iter([(HOST, host.parse().expect("a value"))]);
            headers.extend(origin.map(|origin| (ORIGIN, origin.parse().expect("a value"))));
            let named: Vec<String> = named.iter().map(|origin| (*origin).to_owned()).collect();
            check_page(&headers, &named).is_ok()
        };
        assert!(allowed("node:7070", None, &[]), "programs have no page");
        assert!(
            allowed("node:7070", Some("http://NODE:7070"), &[])
                && allowed("node", Some("https://node"), &[])
        );
        assert!(allowed("node", Some("https://board.example"), &["*", "https://board.example"]));
        for (host, origin) in [
            ("node", "https://evil.example"),
            ("node:7070", "http://node:8080"),
            ("node", "null"),
            ("node", "node"),
            ("", ""),
        ] {
            assert!(!allowed(host, Some(origin), &["*"]), "{origin}");
        }
    }
}
