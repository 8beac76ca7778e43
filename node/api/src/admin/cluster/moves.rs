//! `POST /v1/cluster/drain`, `/move`, `/rebalance` and `/remove`. Each returns the planned steps,
//! and has a dry run. The cluster then carries them out by itself; `GET /v1/cluster` shows the
//! progress.

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use tallymesh_cluster::meta::{MemberState, MetaCommand};
use tallymesh_cluster::placement::plan::Step;
use tallymesh_cluster::{AdminError, Cluster};
use tallymesh_protocol::error::{ErrorCode, Problem};
use utoipa::ToSchema;

use crate::caller::Caller;
use crate::openapi::ChangeProblems;
use crate::{App, AppState, HttpProblem, json_body};

/// The node to drain.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DrainRequest {
    /// Name or id of the node.
    node: String,
    /// Stop draining the node instead, so that it is assigned shards again.
    #[serde(default)]
    undo: bool,
    /// Only return the steps, without carrying them out.
    #[serde(default)]
    dry_run: bool,
}

/// The shard to move.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MoveRequest {
    /// Shard number.
    shard: u16,
    /// Name or id of the node that should lead the shard. If the node has no replica, it gets one
    /// in place of the current leader's.
    node: String,
    /// Only return the steps, without carrying them out.
    #[serde(default)]
    dry_run: bool,
}

/// Options for rebalancing.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RebalanceRequest {
    /// Has no effect: the cluster rebalances automatically, and the request only returns the
    /// remaining steps.
    #[serde(default = "yes")]
    dry_run: bool,
}

/// The node to remove.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoveRequest {
    /// Name or id of the node. It must be permanently lost, or drained and empty.
    node: String,
    /// Only return the steps, without carrying them out.
    #[serde(default)]
    dry_run: bool,
}

fn yes() -> bool {
    true
}

/// Steps that the cluster carries out automatically.
#[derive(Serialize, ToSchema)]
pub struct Moves {
    /// Whether the steps are only planned.
    dry_run: bool,
    /// The steps, in order.
    steps: Vec<MoveStep>,
    /// What no longer fits after a drain or removal, in words. Its oldest part is deleted for good,
    /// so check this with `dry_run` first.
    shortened: Vec<String>,
}

/// A step that moves a shard or some of its replicas.
#[derive(Serialize, ToSchema)]
pub struct MoveStep {
    /// Shard number.
    shard: u16,
    /// Names of the nodes that currently hold the shard. The first is the leader.
    from: Vec<String>,
    /// Names of the nodes that will hold the shard. The first will be the leader.
    to: Vec<String>,
    /// Reason for the move.
    reason: &'static str,
}

/// How long to wait for a new leader of the metadata group. Elections usually take less.
const DECIDED_AGAIN_AFTER_MS: u64 = 2_000;

pub fn cluster_of(app: &App) -> Result<&Cluster, Problem> {
    let why = "this is a single node, so there is no other node for shards or replicas. Start it \
               with --peer, and other nodes with --join";
    app.router.cluster().ok_or_else(|| Problem::new(ErrorCode::BadRequest, why))
}

/// The error for a refused change: 422, or 503 if there is no majority of nodes that could decide
/// it.
pub fn refused(app: &App, AdminError(why): AdminError) -> Problem {
    match app.router.cluster().map_or(Ok(()), Cluster::can_decide) {
        Ok(()) => Problem::new(ErrorCode::BadParameter, why),
        Err(missing) => {
            let detail = format!(
                "this change needs a majority of the nodes, which is not available now: \
                 {missing}; nothing was changed"
            );
            Problem::new(ErrorCode::ShardUnavailable, detail).retry_after_ms(DECIDED_AGAIN_AFTER_MS)
        }
    }
}

fn moves(app: &App, dry_run: bool, steps: &[Step], shortened: Vec<String>) -> Json<Moves> {
    Json(Moves { dry_run, steps: named(app, steps), shortened })
}

pub fn named(app: &App, steps: &[Step]) -> Vec<MoveStep> {
    let agreed = app.router.agreed();
    let names =
        |members: &[u64]| members.iter().map(|member| agreed.state().name_of(*member)).collect();
    let step = |step: &Step| MoveStep {
        shard: step.shard,
        from: names(&step.from),
        to: names(&step.to),
        reason: step.reason.as_str(),
    };
    steps.iter().map(step).collect()
}

/// Drain a node
///
/// Immediately transfers leadership of the node's shards to other nodes, and moves its replicas if
/// other nodes can take them. Draining does not cause any writes to fail.
#[utoipa::path(
    post,
    path = "/v1/cluster/drain",
    operation_id = "drain_node",
    tag = "operations",
    request_body = DrainRequest,
    responses(
        (status = 200, description = "The resulting steps.", body = Moves), ChangeProblems
    ))]
pub async fn drain(
    State(app): State<AppState>,
    caller: Caller,
    body: Body,
) -> Result<Json<Moves>, HttpProblem> {
    let request: DrainRequest = json_body(body).await?;
    let cluster = cluster_of(&app)?;
    let member = cluster.member_named(&request.node).map_err(|why| refused(&app, why))?;
    let mut shortened = Vec::new();
    if !request.undo {
        cluster.check_drain(member).map_err(|why| refused(&app, why))?;
        let checked = app.tables.history().check_outlasts(&app.router, member).await;
        checked.map_err(|why| refused(&app, AdminError(why)))?;
        let drain = MetaCommand::SetMemberState { member, state: MemberState::Draining };
        shortened = cluster.shortened_by(drain).await.map_err(|why| refused(&app, why))?;
    }
    if !request.dry_run {
        cluster
            .set_draining(&caller.author(), member, !request.undo)
            .await
            .map_err(|why| refused(&app, why))?;
    }
    let steps = if request.undo { cluster.plan() } else { cluster.plan_drain(member) };
    Ok(moves(&app, request.dry_run, &steps, shortened))
}

/// Move a shard to a node
#[utoipa::path(
    post,
    path = "/v1/cluster/move",
    operation_id = "move_shard",
    tag = "operations",
    request_body = MoveRequest,
    responses(
        (status = 200, description = "The resulting steps.", body = Moves), ChangeProblems
    ))]
pub async fn move_shard(
    State(app): State<AppState>,
    caller: Caller,
    body: Body,
) -> Result<Json<Moves>, HttpProblem> {
    let request: MoveRequest = json_body(body).await?;
    let cluster = cluster_of(&app)?;
    let member = cluster.member_named(&request.node).map_err(|why| refused(&app, why))?;
    let step = match request.dry_run {
        true => cluster.plan_move(request.shard, member),
        false => cluster.move_shard(&caller.author(), request.shard, member).await,
    };
    let step = step.map_err(|why| refused(&app, why))?;
    let steps = if step.from == step.to { Vec::new() } else { vec![step] };
    Ok(moves(&app, request.dry_run, &steps, Vec::new()))
}

/// Get the rebalancing plan
///
/// The cluster rebalances automatically, one shard at a time. This returns the remaining steps.
#[utoipa::path(
    post,
    path = "/v1/cluster/rebalance",
    operation_id = "rebalance",
    tag = "operations",
    request_body = RebalanceRequest,
    responses(
        (status = 200, description = "The resulting steps.", body = Moves), ChangeProblems
    ))]
pub async fn rebalance(
    State(app): State<AppState>,
    body: Body,
) -> Result<Json<Moves>, HttpProblem> {
    let request: RebalanceRequest = json_body(body).await?;
    let cluster = cluster_of(&app)?;
    Ok(moves(&app, request.dry_run, &cluster.plan(), Vec::new()))
}

/// Remove a node
///
/// Removes a node that is permanently lost, or drained and empty. Missing replicas are recreated on
/// other nodes. The node cannot rejoin with the same id, but its name can be reused. The request is
/// rejected while any shard still needs the node.
#[utoipa::path(
    post,
    path = "/v1/cluster/remove",
    operation_id = "remove_node",
    tag = "operations",
    request_body = RemoveRequest,
    responses(
        (status = 200, description = "The resulting steps.", body = Moves), ChangeProblems
    ))]
pub async fn remove(
    State(app): State<AppState>,
    caller: Caller,
    body: Body,
) -> Result<Json<Moves>, HttpProblem> {
    let request: RemoveRequest = json_body(body).await?;
    let cluster = cluster_of(&app)?;
    let member = cluster.member_named(&request.node).map_err(|why| refused(&app, why))?;
    let removal = MetaCommand::SetMemberState { member, state: MemberState::Removed };
    let shortened = cluster.shortened_by(removal).await.map_err(|why| refused(&app, why))?;
    let steps = cluster
        .remove(&caller.author(), member, request.dry_run)
        .await
        .map_err(|why| refused(&app, why))?;
    Ok(moves(&app, request.dry_run, &steps, shortened))
}
