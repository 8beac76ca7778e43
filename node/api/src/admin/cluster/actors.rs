//! `GET /v1/cluster/actors`: the actors of all nodes, with their state.

use axum::Json;
use axum::extract::State;
use serde::Serialize;
use tallymesh_supervision::{ActorStatus, Unit};
use utoipa::ToSchema;

use crate::AppState;
use crate::openapi::PageProblems;

/// The actors on all nodes.
#[derive(Serialize, ToSchema)]
pub struct Actors {
    /// The actors, by node and supervisor.
    data: Vec<Actor>,
}

/// An actor.
#[derive(Serialize, ToSchema)]
struct Actor {
    /// Name of the node.
    node: String,
    /// Name of the supervisor: `node`, `cluster`, `peers` or `shards`.
    parent: String,
    /// Name of the actor.
    name: String,
    /// Its state.
    state: ActorState,
    /// Number of restarts since the node started.
    restarts: u32,
    /// Reason for the actor's last failure. Null if it has never failed.
    #[schema(required)]
    failure: Option<String>,
    /// Amount of queued work. Null if the actor has no queue.
    #[schema(required)]
    waiting: Option<Waiting>,
}

/// State of an actor. `running`: it is working normally. `restarting`: it failed and will be
/// restarted shortly. `failed`: it stays stopped until the node restarts. `ended`: it has finished
/// its work.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum ActorState {
    Running,
    /// It failed and will be restarted in a moment.
    Restarting,
    /// It failed, and stays stopped until the node restarts.
    Failed,
    /// It has finished its work.
    Ended,
}

/// Amount of queued work.
#[derive(Serialize, ToSchema)]
struct Waiting {
    /// The number of bytes or queries.
    count: u64,
    /// Unit of `count`.
    #[schema(pattern = "^(bytes|queries)$")]
    unit: &'static str,
}

impl Actor {
    fn new(node: &str, status: ActorStatus) -> Self {
        let ActorStatus {
            name,
            parent,
            state,
            restarts,
            failure,
            waiting,
            consecutive_failures: _,
        } = status;
        let unit = |unit| match unit {
            Unit::Bytes => "bytes",
            Unit::Queries => "queries",
        };
        Self {
            node: node.to_owned(),
            parent,
            name,
            state: match state {
                tallymesh_supervision::ActorState::Running => ActorState::Running,
                tallymesh_supervision::ActorState::Restarting => ActorState::Restarting,
                tallymesh_supervision::ActorState::Failed => ActorState::Failed,
                tallymesh_supervision::ActorState::Ended => ActorState::Ended,
            },
            restarts,
            failure,
            waiting: waiting
                .map(|waiting| Waiting { count: waiting.count, unit: unit(waiting.unit) }),
        }
    }
}

fn all_of(mut nodes: Vec<(String, Vec<ActorStatus>)>) -> Actors {
    nodes.sort_by(|(a, _), (b, _)| a.cmp(b));
    Actors {
        data: nodes
            .into_iter()
            .flat_map(|(node, of)| of.into_iter().map(move |status| Actor::new(&node, status)))
            .collect(),
    }
}

/// List actors
///
/// Returns the supervision trees of all reachable nodes, including shard replicas. Failed actors
/// are restarted.
#[utoipa::path(get, path = "/v1/cluster/actors", operation_id = "list_actors", tag = "operations",
    responses(
        (
            status = 200,
            description = "All actors, with their state and queued work.",
            body = Actors
        ),
        PageProblems
    ))]
pub async fn list(State(app): State<AppState>) -> Json<Actors> {
    let here = (app.node_name(), app.router.actors());
    Json(all_of(app.router.actors_elsewhere().await.into_iter().chain([here]).collect()))
}
