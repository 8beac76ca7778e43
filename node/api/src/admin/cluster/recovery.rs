//! `POST /v1/cluster/recover`: lets the cluster continue after a majority of the replicas is lost
//! for good.

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use tallymesh_cluster::meta::audit::Author;
use tallymesh_cluster::meta::{MetaState, MissedChanges};
use tallymesh_cluster::{AdminError, Cluster, Fate, Recovery, ShardLoss};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::time::rfc3339;
use utoipa::ToSchema;

use super::moves::cluster_of;
use crate::backup::erasures::missed::{Exceptions, Missed};
use crate::caller::Caller;
use crate::openapi::ChangeProblems;
use crate::replay::order;
use crate::{App, AppState, HttpProblem, json_body};

/// Which nodes are lost, and what to do.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RecoverRequest {
    /// Names of all unreachable nodes, as returned by a dry run. They must be permanently lost,
    /// because they can never rejoin with their data.
    #[serde(default)]
    lost: Vec<String>,
    /// Whether shards with no remaining replica may be recreated empty. Their events are lost.
    /// Without this, the recovery is refused if there are any, or if a replica is `stopped`.
    #[serde(default)]
    give_up: bool,
    /// Whether people come back whose requests to be forgotten this node has missed. By default,
    /// those on record beside the backups are repeated.
    #[serde(default)]
    with_forgotten_people: bool,
    /// Likewise, whether API keys work again that were revoked or rotated. With both, the place of
    /// the backups is not read.
    #[serde(default)]
    with_revoked_keys: bool,
    /// Only return what would be recovered, and what is missing.
    #[serde(default)]
    dry_run: bool,
}

/// What was recovered, or would be recovered in a dry run.
#[derive(Serialize, ToSchema)]
pub struct Recovered {
    /// Whether this was a dry run, which changes nothing.
    dry_run: bool,
    /// Name of the surviving node.
    node: String,
    /// Names of the nodes that cannot be reached.
    lost: Vec<String>,
    /// Whether the metadata group has lost its majority, too.
    metadata: bool,
    /// Shards that have lost the majority of their replicas. All other shards keep running without
    /// intervention.
    shards: Vec<RecoveredShard>,
    /// Requests that this node has missed. Null if the metadata group has kept its majority.
    #[schema(required)]
    missed: Option<MissedRequests>,
}

/// The requests to forget people and to end API keys that are on record beside the backups, and
/// that the recovery repeats because this node lacks them.
#[derive(Serialize, ToSchema)]
struct MissedRequests {
    /// Number of people who are forgotten again.
    people: usize,
    /// Ids of the API keys that end.
    keys: Vec<String>,
    /// What was found, what could not be, and what is left to do, in words.
    notes: Vec<String>,
    /// Why the recovery would be refused. Only a dry run sets this.
    #[schema(required)]
    refusal: Option<String>,
}

/// What happens to a shard. `here`: it continues from this node's replica. `elsewhere`: another
/// node has the only remaining replica or a newer one, so recover it there. `lost`: no replica is
/// left.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum ShardFate {
    /// It continues with the replica of this node.
    Here,
    /// Another node has the last or a newer replica. It has to be recovered there.
    Elsewhere,
    /// There is no replica left.
    Lost,
}

/// A shard that has lost the majority of its replicas.
#[derive(Serialize, ToSchema)]
struct RecoveredShard {
    /// Shard number.
    shard: u16,
    /// What happens to the shard.
    fate: ShardFate,
    /// Names of the nodes where it can be recovered, if `fate` is `elsewhere`. Empty if a new node
    /// has to join first.
    on: Vec<String>,
    /// Number of events in this node's replica.
    events: u64,
    /// Number of events that the last leader had counted but this node's replica has not. Null if
    /// this node has not heard from that leader since it started. Any in its log are kept.
    #[schema(required)]
    missing: Option<u64>,
    /// Time up to which this node's replica is known to be complete. Null if it has no replica,
    /// or one to which nothing was ever written.
    #[schema(required, format = DateTime)]
    as_of: Option<String>,
    /// How far back the late events are dated that were arriving then. Null if none were. It is
    /// 1970-01-01 if the copy is too far behind to know.
    #[schema(required, format = DateTime)]
    late_from: Option<String>,
    /// Replicas on surviving nodes that have stopped: the reason, by node name.
    stopped: BTreeMap<String, String>,
}

fn told(
    cluster: &Cluster,
    dry_run: bool,
    recovery: &Recovery,
    missed: Option<MissedRequests>,
) -> Recovered {
    let names = |members: &[u64]| -> Vec<String> {
        members.iter().map(|member| cluster.name_of(*member)).collect()
    };
    let shard = |shard: &ShardLoss| {
        let (fate, on) = match &shard.fate {
            Fate::Here => (ShardFate::Here, Vec::new()),
            Fate::There(on) => (ShardFate::Elsewhere, names(on)),
            Fate::Lost => (ShardFate::Lost, Vec::new()),
        };
        let stopped = shard.stopped.iter();
        RecoveredShard {
            shard: shard.shard,
            fate,
            on,
            events: shard.events,
            missing: shard.missing,
            as_of: shard.as_of_ms.map(rfc3339),
            late_from: shard.late_from_ms.map(rfc3339),
            stopped: stopped.map(|(member, why)| (cluster.name_of(*member), why.clone())).collect(),
        }
    };
    Recovered {
        dry_run,
        node: cluster.name_of(cluster.me()),
        lost: names(&recovery.lost),
        metadata: recovery.metadata,
        shards: recovery.shards.iter().map(shard).collect(),
        missed: missed.filter(|_| recovery.metadata),
    }
}

/// Looks up what this node has missed. Returns the answer, and the changes that go with it.
async fn find_missed(
    app: &App,
    cluster: &Cluster,
    plan: &Recovery,
    by: &Author,
    but: Exceptions,
) -> (MissedRequests, MissedChanges) {
    let found = async {
        let meta = cluster.meta().ok_or("this node has no metadata")?;
        // The operator must be able to go on. The recovery says so if its log is of no use.
        let state = meta.state_at_end_of_log().await;
        app.backups.missed(state.unwrap_or_else(|_| MetaState::clone(&meta.state())), but).await
    };
    let (Missed { changes, people, notes }, mut refusal) = match found.await {
        Ok(missed) => (missed, None),
        Err(why) => (Missed::default(), Some(why)),
    };
    // The keys that have replaced it are lost, so the operator would be locked out.
    let has_ended =
        |id: &&String| changes.ended_keys.get(*id).is_some_and(|ms| *ms <= app.now_ms());
    if let Some(id) = by.key.as_ref().filter(has_ended) {
        refusal = Some(format!(
            "the key {id} of this request has ended while this node was away. Use another one, \
             such as your own in TALLYMESH_AUTH__ADMIN_KEY after a restart of this node, or pass \
             --with-revoked-keys"
        ));
    }
    let keys = Vec::from_iter(changes.ended_keys.keys().cloned());
    if let Some(older) = plan.outdated.first().filter(|_| people > 0 || !keys.is_empty()) {
        refusal = Some(format!(
            "node {} runs a version that cannot repeat these requests: upgrade it first, or pass \
             --with-forgotten-people and --with-revoked-keys and repeat them yourself",
            cluster.name_of(*older)
        ));
    }
    (MissedRequests { people, keys, notes, refusal }, changes)
}

/// Converts a refusal to an error in the request. During recovery, a refusal never means that a
/// majority is missing.
fn refused(AdminError(why): AdminError) -> Problem {
    Problem::new(ErrorCode::BadParameter, why)
}

/// Recover from lost nodes
///
/// Use this after permanently losing a majority of a shard's replicas or a majority of the nodes.
/// This node continues with its own data, and other nodes can join it. Data that existed only on
/// the lost nodes cannot be recovered. If the metadata group has lost its majority, the requests
/// to forget people and to end API keys that are on record beside the backups are repeated.
#[utoipa::path(
    post,
    path = "/v1/cluster/recover",
    operation_id = "recover",
    tag = "operations",
    request_body = RecoverRequest,
    responses(
        (status = 200, description = "What was recovered, and what is missing.", body = Recovered),
        ChangeProblems
    ))]
pub async fn recover(
    State(app): State<AppState>,
    caller: Caller,
    body: Body,
) -> Result<Json<Recovered>, HttpProblem> {
    let request: RecoverRequest = json_body(body).await?;
    let cluster = cluster_of(&app)?.clone();
    let RecoverRequest { give_up, with_forgotten_people, with_revoked_keys, .. } = request;
    let (plan, by) = (cluster.plan_recovery().await, caller.author());
    let (missed, changes) = if let Some(plan) = plan.as_ref().ok().filter(|plan| plan.metadata) {
        let but = Exceptions { with_forgotten_people, with_revoked_keys };
        Some(find_missed(&app, &cluster, plan, &by, but).await).unzip()
    } else {
        (None, None)
    };
    if request.dry_run {
        return Ok(Json(told(&cluster, true, &plan.map_err(refused)?, missed)));
    }
    if let Some(why) = missed.as_ref().and_then(|missed| missed.refusal.as_ref()) {
        return Err(refused(AdminError(format!("nothing was changed: {why}"))).into());
    }
    let lost = request
        .lost
        .iter()
        .map(|name| cluster.member_named(name))
        .collect::<Result<BTreeSet<u64>, _>>()
        .map_err(refused)?;
    // Runs in a separate task, so that it completes even if the client disconnects. A partial
    // recovery would be worse than none.
    let named = cluster.clone();
    let recovered =
        tokio::spawn(
            async move { cluster.recover(&by, &lost, give_up, changes, order::repeat).await },
        )
        .await;
    let recovery = recovered.map_err(|e| refused(AdminError(e.to_string())))?.map_err(refused)?;
    Ok(Json(told(&named, false, &recovery, missed)))
}
