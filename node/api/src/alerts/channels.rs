//! `/v1/channels`: where alerts send messages. Secrets of a channel are never returned.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use serde::Serialize;
use tallymesh_cluster::meta::alerts::CHANNELS;
use tallymesh_cluster::meta::documents::Document;
use tallymesh_node_services::alerts::channel::{About, Channel, Notifier};
use tallymesh_protocol::alert::{Kind, Message};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::time::rfc3339;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::{change, check_name, find, no_such, text};
use crate::caller::Caller;
use crate::openapi::{PageProblems, ReplaceProblems};
use crate::{App, AppState, HttpProblem, json_body};

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(list)).routes(routes!(put, remove)).routes(routes!(test))
}

/// A channel, without its secrets.
#[derive(Serialize, ToSchema)]
#[schema(as = ShownChannel)]
struct Shown {
    /// Name of the channel.
    name: String,
    /// `slack`, `pagerduty`, `webhook` or `email`.
    kind: String,
    /// Host that receives the messages. The rest of the address is omitted because it may be
    /// secret.
    host: String,
    /// When the last message was delivered or abandoned. Null if there was none.
    #[schema(required, format = DateTime)]
    last: Option<String>,
    /// Why delivery of the last message was abandoned. Null if it was delivered.
    #[schema(required)]
    failure: Option<String>,
}

/// Channels.
#[derive(Serialize, ToSchema)]
#[schema(as = Channels)]
struct List {
    /// The channels, sorted by name.
    data: Vec<Shown>,
    /// Whether the cluster has a mail server. If so, an email channel needs only recipients.
    mail: bool,
}

/// The result of a test message.
#[derive(Serialize, ToSchema)]
#[schema(as = ChannelTest)]
struct Tested {
    /// Whether the channel accepted the message.
    sent: bool,
    /// Why the channel did not accept the message. Null if it was accepted.
    #[schema(required)]
    failure: Option<String>,
}

fn read(document: &Document) -> Option<Channel> {
    serde_json::from_str(&document.newest.body).ok()
}

fn all(app: &App, caller: &Caller) -> List {
    let agreed = app.router.agreed();
    let (state, tenant) = (agreed.state(), caller.tenant.as_str());
    let shown = |(name, document): (&str, &Arc<Document>)| {
        let channel = read(document)
            .map(|channel| channel.completed(app.config.alerts.default_mail(), &caller.tenant));
        let last = state.alerts.sent(tenant, name);
        Shown {
            name: name.to_owned(),
            kind: channel.as_ref().map_or("of a newer version", Channel::kind).to_owned(),
            host: channel.as_ref().map(Channel::host).unwrap_or_default(),
            last: last.map(|last| rfc3339(last.at_ms)),
            failure: last.and_then(|last| last.failure.clone()),
        }
    };
    List {
        data: state.documents.of(tenant, CHANNELS).map(shown).collect(),
        mail: !app.config.alerts.mail_server.0.is_empty(),
    }
}

/// List channels
#[utoipa::path(
    get,
    path = "/v1/channels",
    operation_id = "list_channels",
    tag = "alerts",
    responses(
        (status = 200, description = "All channels, without their secrets.", body = List),
        PageProblems
    )
)]
async fn list(State(app): State<AppState>, caller: Caller) -> Json<List> {
    Json(all(&app, &caller))
}

/// Save a channel
///
/// Omitted secrets keep their current values.
#[utoipa::path(put, path = "/v1/channels/{name}", operation_id = "put_channel", tag = "alerts",
    params((
        "name" = String,
        Path,
        description = "Name of the channel: letters, digits, `-`, `_` and `.`."
    )),
    request_body = Channel,
    responses((status = 200, description = "All channels.", body = List), ReplaceProblems))]
async fn put(
    State(app): State<AppState>,
    caller: Caller,
    Path(name): Path<String>,
    body: Body,
) -> Result<Json<List>, HttpProblem> {
    app.router.prepare_change().await?;
    check_name(&name)?;
    let wanted: Channel = json_body(body).await?;
    let before = find(&app, &caller, CHANNELS, &name).and_then(|document| read(&document));
    let channel = wanted.with_secrets_of(before.as_ref());
    if channel.borrows_sender(app.config.alerts.default_mail(), &caller.tenant) {
        let detail = "mail through the cluster's server has the cluster's sender: omit `from`, or \
                      give a `server` of your own";
        return Err(Problem::new(ErrorCode::BadParameter, detail).field("from").into());
    }
    channel.clone().completed(app.config.alerts.default_mail(), &caller.tenant).check()?;
    change(&app, &caller, (CHANNELS, &name), None, text(&channel)?).await?;
    Ok(Json(all(&app, &caller)))
}

/// Delete a channel
///
/// Alert rules that use it keep working, and report that the channel is missing.
#[utoipa::path(
    delete,
    path = "/v1/channels/{name}",
    operation_id = "remove_channel",
    tag = "alerts",
    params(("name" = String, Path, description = "Name of the channel.")),
    responses(
        (status = 200, description = "The remaining channels.", body = List), ReplaceProblems
    ))]
async fn remove(
    State(app): State<AppState>,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<List>, HttpProblem> {
    app.router.prepare_change().await?;
    find(&app, &caller, CHANNELS, &name)
        .ok_or_else(|| no_such(&app, &caller, (CHANNELS, "channel"), &name))?;
    change(&app, &caller, (CHANNELS, &name), None, None).await?;
    Ok(Json(all(&app, &caller)))
}

/// Send a test message
///
/// Sends one message immediately. For PagerDuty, the test incident is then resolved right away.
#[utoipa::path(
    post,
    path = "/v1/channels/{name}/test",
    operation_id = "test_channel",
    tag = "alerts",
    params(("name" = String, Path, description = "Name of the channel.")),
    responses(
        (status = 200, description = "Whether the channel accepted the message.", body = Tested),
        ReplaceProblems
    ))]
async fn test(
    State(app): State<AppState>,
    caller: Caller,
    Path(name): Path<String>,
) -> Result<Json<Tested>, HttpProblem> {
    let document = find(&app, &caller, CHANNELS, &name)
        .ok_or_else(|| no_such(&app, &caller, (CHANNELS, "channel"), &name))?;
    let channel = read(&document).ok_or_else(|| {
        Problem::new(ErrorCode::BadParameter, "a newer version wrote this channel")
    })?;
    let channel = channel.completed(app.config.alerts.default_mail(), &caller.tenant);
    let notifier =
        Notifier::of(&app.config.alerts).map_err(|why| Problem::new(ErrorCode::Internal, why))?;
    let now_ms = app.now_ms();
    let mut message = Message::test(caller.tenant.as_str(), &name, now_ms);
    let about = About { channel: &name, pages: &app.config.alerts.url, now_ms, is_in_doubt: false };
    let mut sent = notifier.deliver(channel.outgoing(&message, about)).await;
    if sent.is_ok() && matches!(channel, Channel::PagerDuty { .. }) {
        message.kind = Kind::Over;
        sent = notifier.deliver(channel.outgoing(&message, about)).await;
    }
    Ok(Json(Tested {
        sent: sent.is_ok(),
        failure: sent.err().map(|undelivered| undelivered.why().to_owned()),
    }))
}
