//! `/v1/cluster/losses`: what recoveries may have lost, and which files were given up.

use axum::Json;
use axum::extract::{Path, State};
use serde::Serialize;
use tallymesh_cluster::AdminError;
use tallymesh_cluster::meta::losses::{self, Loss};
use tallymesh_node_services::documents::doubts;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::{Grain, rfc3339};
use utoipa::ToSchema;

use super::moves::refused;
use crate::caller::Caller;
use crate::openapi::{PageProblems, ReplaceProblems};
use crate::{AppState, HttpProblem};

/// The losses that nobody has dismissed.
#[derive(Serialize, ToSchema)]
pub struct Losses {
    /// The losses, oldest first.
    data: Vec<RecordedLoss>,
    /// The times of files of windows that were given up, until they would have expired.
    windows: Vec<LostWindows>,
    /// Some raw events from before this time were given up. Null if none were, or they would have
    /// expired by now.
    #[schema(required, format = DateTime)]
    events_before: Option<String>,
}

/// A time for which some windows of one width are missing.
#[derive(Serialize, ToSchema)]
pub struct LostWindows {
    /// The tenant whose windows they were.
    tenant: String,
    grain: Grain,
    /// Start of the time.
    #[schema(format = DateTime)]
    from: String,
    /// End of the time, exclusive.
    #[schema(format = DateTime)]
    to: String,
}

/// What one recovery may have lost.
#[derive(Serialize, ToSchema)]
pub struct RecordedLoss {
    /// Identifies the loss.
    id: u32,
    /// Time from which events may be missing. Null if a shard has lost all its events.
    #[schema(required, format = DateTime)]
    from: Option<String>,
    /// Events that arrived before this time are not lost, so do not send them again. It is later
    /// than `from` if late events were arriving, as during an import. Null if `from` is.
    #[schema(required, format = DateTime)]
    arrived_from: Option<String>,
    /// Time of the recovery.
    #[schema(format = DateTime)]
    to: String,
    /// Shards that may lack events.
    shards: Vec<u16>,
}

fn shown((&id, loss): (&u32, &Loss)) -> RecordedLoss {
    let (from, to) = (loss.since_ms().map(rfc3339), rfc3339(loss.at_ms));
    let arrived_from = from.as_ref().map(|_| rfc3339(loss.arrivals().start));
    RecordedLoss { id, from, arrived_from, to, shards: loss.shards.keys().copied().collect() }
}

/// List losses
///
/// A recovery may lose acknowledged events. Receipts for their time say so, and the history files
/// and the last backup that may hold them are not deleted.
#[utoipa::path(get, path = "/v1/cluster/losses", operation_id = "list_losses", tag = "operations",
    responses((status = 200, description = "All losses.", body = Losses), PageProblems))]
pub async fn list(State(app): State<AppState>) -> Json<Losses> {
    let agreed = app.router.agreed();
    let windows = agreed.losses().windows().keys().flat_map(|tenant| {
        let lost = agreed.lost_windows_of(tenant, app.now_ms());
        Vec::from_iter(lost.iter().map(|(grain, times)| LostWindows {
            tenant: tenant.to_string(),
            grain,
            from: rfc3339(times.start),
            to: rfc3339(times.end),
        }))
    });
    Json(Losses {
        data: agreed.losses().iter().map(shown).collect(),
        windows: windows.collect(),
        events_before: agreed.lost_events_before_ms(app.now_ms()).map(rfc3339),
    })
}

/// Dismiss a loss
///
/// Use this once the missing events have been sent again. Results for that time count as complete
/// again, and the history files and the backup that were kept for this loss are deleted. This
/// cannot be undone.
#[utoipa::path(
    delete, path = "/v1/cluster/losses/{id}", operation_id = "dismiss_loss", tag = "operations",
    params(("id" = String, Path, description = "Id of the loss.")),
    responses(
        (status = 200, description = "The dismissed loss.", body = RecordedLoss), ReplaceProblems
    ))]
pub async fn dismiss(
    State(app): State<AppState>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<RecordedLoss>, HttpProblem> {
    let (router, by) = (&app.router, caller.author());
    let agreed = router.agreed();
    let found = id.parse().ok().and_then(|id| agreed.losses().get_key_value(&id));
    let (&id, loss) = found.ok_or_else(|| {
        let detail = "there is no such loss: `tallymesh cluster losses` lists them";
        Problem::new(ErrorCode::NotFound, detail).field("id")
    })?;
    // Events that were sent again have a later arrival, so `as_of` lacks them for good.
    doubts::update(router, &Tenant::default(), |doubts| doubts.add_arrivals(loss.arrivals()))
        .await
        .map_err(|why| refused(&app, AdminError(why)))?;
    let dismissed = router.change(&by, Loss::dismiss(id, &by, router.clock().wall_ms())).await;
    dismissed.map_err(|why| refused(&app, AdminError(why)))?;
    router.has_heard(|state| !losses::Losses::of(state).contains_key(&id)).await;
    Ok(Json(shown((&id, loss))))
}
