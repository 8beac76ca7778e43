//! `/v1/cluster/losses`: what recoveries may have lost, and which files were given up.

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use serde::{Deserialize, Serialize};
use tallymesh_cluster::meta::losses::{self, Loss};
use tallymesh_cluster::{AdminError, ClusterShard};
use tallymesh_node_services::documents::doubts;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::hash::{ShardId, named_shards};
use tallymesh_protocol::query::request::{Zone, moment};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::{Grain, MINUTE_MS, rfc3339};
use tallymesh_replica::ShardStatus;
use tallymesh_storage::dedup::IdExpiry;
use utoipa::ToSchema;

use super::moves::refused;
use crate::caller::Caller;
use crate::openapi::{PageProblems, ReplaceProblems};
use crate::{App, AppState, HttpProblem, json_body};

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
    /// Time until which events may be missing, exclusive.
    #[schema(format = DateTime)]
    to: String,
    /// Time of the recovery. It is earlier than `to` only if an operator has set that.
    #[schema(format = DateTime)]
    arrived_to: String,
    /// Shards that may lack events.
    shards: Vec<u16>,
    /// Until when the ids of all events from `arrived_from` on are known, so that those with an id
    /// can be sent again. Null if some have expired, or a shard does not say.
    #[schema(required, format = DateTime)]
    resend_until: Option<String>,
    /// What can be sent again now, in words.
    advice: String,
}

/// The dates of the events that were lost. A date is RFC 3339, milliseconds since 1970, or a day in
/// UTC. One that is left out stays as it is.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LossDates {
    /// No lost event is dated earlier. At the latest `arrived_from`.
    from: Option<String>,
    /// All lost events are dated earlier. At the earliest `arrived_to`.
    to: Option<String>,
}

impl LossDates {
    /// Returns a loss with these dates. They must include its arrivals, because most events are
    /// dated when they arrive.
    fn applied_to(&self, loss: &Loss) -> Result<Loss, Problem> {
        let parse = |field, text: &Option<String>| {
            text.as_deref().map(|text| moment(field, text, &Zone::utc())).transpose()
        };
        let (from_ms, to_ms) = (parse("from", &self.from)?, parse("to", &self.to)?);
        let refused = |field, why: String| Problem::new(ErrorCode::BadRange, why).field(field);
        let arrivals = loss.arrivals();
        if from_ms.is_some() && loss.since_ms().is_none() {
            let why = "a shard has lost all its events, so this loss has no beginning";
            return Err(refused("from", why.to_owned()));
        }
        if from_ms > Some(arrivals.start) {
            let at = rfc3339(arrivals.start);
            let why = format!("lost events arrived from {at} on, so the loss cannot begin later");
            return Err(refused("from", why));
        }
        if to_ms.is_some_and(|to_ms| to_ms < arrivals.end) {
            let at = rfc3339(arrivals.end);
            let why = format!("lost events arrived until {at}, so the loss cannot end earlier");
            return Err(refused("to", why));
        }
        let (late_from_ms, early_to_ms) =
            (from_ms.or(loss.late_from_ms), to_ms.or(loss.early_to_ms));
        Ok(Loss { late_from_ms, early_to_ms, ..loss.clone() })
    }
}

/// What decides which events can be sent again.
struct Resending {
    /// Of each shard, also those that lost nothing, because resent events reach them too. `None` if
    /// it does not say.
    ids: Vec<Option<IdExpiry>>,
    lateness_ms: u64,
}

impl Resending {
    async fn of(app: &App) -> Self {
        let statuses: Vec<Option<ShardStatus>> = match app.router.cluster() {
            None => app.router.status().into_iter().map(Some).collect(),
            Some(cluster) => {
                let furthest = |shard: ClusterShard| {
                    let statuses = shard.replicas.into_iter().filter_map(|replica| replica.status);
                    // Without a leader, a copy that lags behind would look like an outage.
                    let is_led = !cluster.is_down(ShardId(shard.shard));
                    statuses.max_by_key(|status| status.applied_index).filter(|_| is_led)
                };
                cluster.cluster_view().await.shards.into_iter().map(furthest).collect()
            }
        };
        let now_ms = app.router.clock().wall_ms();
        let ids = statuses.into_iter().map(|status| Some(status?.id_expiry?.at(now_ms))).collect();
        Self { ids, lateness_ms: app.router.agreed().settings().lateness_ms }
    }

    /// Returns [`RecordedLoss::resend_until`] and [`RecordedLoss::advice`].
    fn advise(&self, loss: &Loss) -> (Option<i64>, String) {
        let silent = (0..).zip(&self.ids).filter(|(_, ids)| ids.is_none()).map(|(shard, _)| shard);
        let silent: Vec<u16> = silent.collect();
        if !silent.is_empty() {
            let advice = format!(
                "Send nothing again yet: it is unknown which ids {} can recognise. Recover, start \
                 or upgrade the nodes that have the copies, then ask again.",
                named_shards(&silent)
            );
            return (None, advice);
        }
        let (from_ms, ids) = (loss.arrivals().start, self.ids.iter().flatten());
        if let Some(until_ms) = ids.clone().map(|ids| ids.known_until_ms(from_ms)).min().flatten() {
            let advice = format!(
                "Send again what arrived from {} on. Events with an `event_id` count once if you \
                 do so before {}. For more time, raise `dedup.horizon` now.",
                rfc3339(from_ms),
                rfc3339(until_ms)
            );
            return (Some(until_ms), advice);
        }
        let known = rfc3339(ids.map(|ids| ids.clock.known_from_ms()).max().unwrap_or_default());
        let mut advice = format!(
            "Warning: only the ids of events that arrived from {known} on are still known. If you \
             send others again, all that were not lost are counted twice."
        );
        // The times of a loss allow for late events, and a replica may have a little more.
        let kept_ms = |ms: &i64| ms.saturating_add_unsigned(self.lateness_ms) + MINUTE_MS;
        let since_ms = loss.shards.values().flatten().max().map(kept_ms);
        if loss.shards.len() >= self.ids.len() && since_ms < Some(loss.at_ms) {
            advice += &format!(
                " No shard has any that arrived between {} and the recovery.",
                since_ms.map_or("the beginning".to_owned(), rfc3339)
            );
        }
        (None, advice)
    }
}

fn shown(resending: &Resending, id: u32, loss: &Loss) -> RecordedLoss {
    let (until_ms, advice) = resending.advise(loss);
    let from = loss.since_ms().map(rfc3339);
    RecordedLoss {
        id,
        arrived_from: from.as_ref().map(|_| rfc3339(loss.arrivals().start)),
        from,
        to: rfc3339(loss.times().end),
        arrived_to: rfc3339(loss.at_ms),
        shards: loss.shards.keys().copied().collect(),
        resend_until: until_ms.map(rfc3339),
        advice,
    }
}

fn find<'a>(all: &'a losses::Losses, id: &str) -> Result<(&'a u32, &'a Loss), Problem> {
    id.parse().ok().and_then(|id| all.get_key_value(&id)).ok_or_else(|| {
        let detail = "there is no such loss: `tallymesh cluster losses` lists them";
        Problem::new(ErrorCode::NotFound, detail).field("id")
    })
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
    let (windows, mut data) = (windows.collect(), Vec::new());
    if !agreed.losses().is_empty() {
        let resending = Resending::of(&app).await;
        data.extend(agreed.losses().iter().map(|(id, loss)| shown(&resending, *id, loss)));
    }
    Json(Losses {
        data,
        windows,
        events_before: agreed.lost_events_before_ms(app.now_ms()).map(rfc3339),
    })
}

/// Set the dates of a loss
///
/// A recovery can only estimate how the lost events are dated. Widen the time if an import was
/// running, or narrow it if a client with a wrong clock has stretched it. Receipts follow at once.
#[utoipa::path(
    put, path = "/v1/cluster/losses/{id}", operation_id = "adjust_loss", tag = "operations",
    params(("id" = String, Path, description = "Id of the loss.")), request_body = LossDates,
    responses(
        (status = 200, description = "The loss as it is now.", body = RecordedLoss), ReplaceProblems
    ))]
pub async fn adjust(
    State(app): State<AppState>,
    caller: Caller,
    Path(id): Path<String>,
    body: Body,
) -> Result<Json<RecordedLoss>, HttpProblem> {
    let dates: LossDates = json_body(body).await?;
    let (router, by) = (&app.router, caller.author());
    let agreed = router.agreed();
    let (&id, known) = find(agreed.losses(), &id)?;
    let loss = dates.applied_to(known)?;
    let replaced = router.change(&by, loss.replace(agreed.state(), id, &by, app.now_ms())).await;
    replaced.map_err(|why| refused(&app, AdminError(why)))?;
    router.has_heard(|state| losses::Losses::of(state).get(&id) == Some(&loss)).await;
    Ok(Json(shown(&Resending::of(&app).await, id, &loss)))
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
    let (&id, loss) = find(agreed.losses(), &id)?;
    // Events that were sent again have a later arrival, so `as_of` lacks them for good.
    doubts::update(router, &Tenant::default(), |doubts| doubts.add_arrivals(loss.arrivals()))
        .await
        .map_err(|why| refused(&app, AdminError(why)))?;
    let dismissed = router.change(&by, Loss::dismiss(agreed.state(), id, &by, app.now_ms())).await;
    dismissed.map_err(|why| refused(&app, AdminError(why)))?;
    router.has_heard(|state| !losses::Losses::of(state).contains_key(&id)).await;
    Ok(Json(shown(&Resending::of(&app).await, id, loss)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn operators_are_told_what_would_be_counted_twice() {
        // Both shards know the ids from second 1000 on. They were down for an hour since.
        let ids = |outages: serde_json::Value, now_second: u32| {
            let clock =
                json!({"now_second": now_second, "floor_second": 1_000, "outages": outages});
            let horizon = json!({"ms": 60_000, "aging": "while_running"});
            serde_json::from_value(json!({"clock": clock, "horizon": horizon})).expect("parses")
        };
        let down = |to: u32| ids(json!([{"start": 1_030, "end": to}]), to + 30);
        let mut resending = Resending { ids: vec![down(4_630), down(4_620)], lateness_ms: 4_000 };
        let advise = |resending: &Resending, lost: &[Option<i64>]| {
            resending.advise(&Loss::new(4_600_000, (0..).zip(lost.iter().copied()).collect()))
        };
        for (lost, until_ms, end) in [
            (&[Some(1_020_000)][..], Some(4_670_000), "raise `dedup.horizon` now."),
            (&[Some(999_999)], None, "counted twice."),
            (&[None], None, "counted twice."),
            (&[Some(1_000), Some(2_000)], None, "1970-01-01T00:01:06Z and the recovery."),
            (&[None, Some(2_000)], None, "1970-01-01T00:01:06Z and the recovery."),
            (&[None, Some(4_590_000)], None, "counted twice."),
            (&[None, None], None, "the beginning and the recovery."),
        ] {
            let (until, advice) = advise(&resending, lost);
            assert!(until == until_ms && advice.ends_with(end), "{lost:?}: {until:?} {advice}");
        }
        resending.ids[1] = None;
        let (until, advice) = advise(&resending, &[Some(1_020_000)]);
        assert!(until.is_none() && advice.contains("which ids shard 1 can"), "{advice}");
    }
}
