//! `/v1/events/delete` deletes events, as if they had never arrived; [`people`] forgets people.
//! `/v1/events/deletions` shows the progress of both, and `/v1/events/give-up` declares an
//! unreadable file lost.

mod people;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use tallymesh_protocol::definition::FieldRef;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::event::visitor::IMPORT_LABEL;
use tallymesh_protocol::filter::Filter;
use tallymesh_protocol::log_format::FORMAT_TAKEN;
use tallymesh_protocol::query::ad_hoc::events_behind;
use tallymesh_protocol::query::events::{Place, ShardEventsQuery};
use tallymesh_protocol::query::request::{MetricQuery, QueryParams, Zone, moment, parse_filters};
use tallymesh_protocol::replay::DAYS_MAX;
use tallymesh_protocol::time::{DAY_MS, Grain, rfc3339};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::cluster::lost_files::repair_file;
use crate::backup::make::hold;
use crate::caller::Caller;
use crate::lake::repair::{GiveUp, RepairOutcome, RepairRequest};
use crate::metrics::{Exposition, Kind};
use crate::openapi::{ChangeOneProblems, PageProblems, TakeBackProblems};
use crate::replay::deletion::{ByDay, Plan, check_repeat, plan};
use crate::replay::order::{self, EventDeletion, ForgottenPerson, Order, Stage};
use crate::replay::unreadable_files;
use crate::{App, AppState, HttpProblem, json_body};

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new()
        .routes(routes!(delete))
        .routes(routes!(list))
        .merge(people::router())
        .routes(routes!(give_up))
}

/// Maximum length of the name of a deletion.
const NAME_CHARS_MAX: usize = 120;
const KEEPS: &str = "What was counted stays, with the values of dimensions. Sets of users keep a \
                     number for each, which leads to nobody without the secret of this tenant.";
const EXPORTED: &str = " Their events in ClickHouse are deleted separately, however old; \
                        `tallymesh health` says if that fails.";

/// Which events to delete. An event must match all of the given fields.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct DeletionRequest {
    /// Label of an import, as in its `Import-Label` header.
    import: Option<String>,
    /// The event name. The name of a metric that counts other events, or only some, is refused.
    event: Option<String>,
    /// Start of the range, in event time. Required unless `import` is set.
    from: Option<String>,
    /// End of the range, exclusive. By default, the range is open-ended.
    to: Option<String>,
    /// Filters, in the same syntax as for `/v1/events`.
    #[serde(default)]
    filter: Vec<String>,
    /// Only count the events, without deleting them.
    #[serde(default)]
    dry_run: bool,
    /// The `preview` from a dry run of this request. With it, only the events that the dry run has
    /// counted are deleted.
    preview: Option<DeletionPreview>,
}

/// What a dry run has counted. Send it back unchanged to delete no more than that.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct DeletionPreview {
    /// Events that arrived after this time stay. Null if a shard's clock is too far ahead to tell.
    #[schema(required, format = DateTime)]
    arrived_by: Option<String>,
    /// Number of events. The deletion is refused if more match, as when a clock is wrong.
    events: u64,
}

/// Number of deleted events for one day and event name.
#[derive(Serialize, ToSchema)]
struct DeletedOfDay {
    /// The day, in UTC.
    #[schema(format = Date)]
    day: String,
    /// The event name.
    event: String,
    /// Number of events.
    events: u64,
}

/// A deletion of events or of people's data.
#[derive(Serialize, ToSchema)]
struct Deletion {
    /// Name of the deletion in the audit log.
    name: String,
    /// Its state.
    state: DeletionState,
    /// Number of events to be deleted or already deleted. 0 until the number is known.
    events: u64,
    /// Counts by day (UTC) and event name. Present only in the response to the deletion request.
    days: Vec<DeletedOfDay>,
    /// Total number of events to read.
    to_read: u64,
    /// Number of events that have been read.
    read: u64,
    /// Metrics that still count these events, because they cannot be recomputed.
    stays: Vec<String>,
    /// What is retained about people who were forgotten. Null for deletions of events.
    #[schema(required)]
    keeps: Option<String>,
    /// When it began.
    #[schema(format = DateTime)]
    began: String,
    /// When it ended. Null if it is still running.
    #[schema(required, format = DateTime)]
    ended: Option<String>,
    /// Why it failed. Null if it has not.
    #[schema(required)]
    failure: Option<String>,
    /// Why it is blocked: a file cannot be read, or a backup runs. Null if it is not blocked.
    #[schema(required)]
    waits: Option<String>,
    /// What to send with the deletion that confirms a dry run. Null unless this is a dry run.
    #[schema(required)]
    preview: Option<DeletionPreview>,
}

/// A file that is permanently lost.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct LostFile {
    /// Name of the file, as shown by an audit or in a deletion's `waits` field.
    file: String,
}

/// The result of giving up a lost file.
#[derive(Serialize, ToSchema)]
struct LostFileGivenUp {
    /// Number of deletions and replays that resume.
    go_on: usize,
}

/// State of a deletion. `planned` is the result of a dry run.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum DeletionState {
    /// The result of a dry run.
    Planned,
    Running,
    Done,
    Failed,
}

/// A list of deletions.
#[derive(Serialize, ToSchema)]
#[schema(as = Deletions)]
struct List {
    /// The deletions, newest first.
    data: Vec<Deletion>,
    /// Number of requests to forget people that ClickHouse has yet to carry out. Null if this node
    /// does not export to ClickHouse.
    #[schema(required)]
    pending_in_clickhouse: Option<usize>,
}

fn by_day(all: &ByDay) -> Vec<DeletedOfDay> {
    let of = |((day_ms, event), events): (&(i64, String), &u64)| DeletedOfDay {
        day: rfc3339(*day_ms).chars().take(10).collect(),
        event: event.clone(),
        events: *events,
    };
    all.iter().map(of).collect()
}

impl DeletionRequest {
    /// The fields that hold a single text, with their names.
    fn texts(&self) -> [(&'static str, Option<&str>); 4] {
        [("import", &self.import), ("event", &self.event), ("from", &self.from), ("to", &self.to)]
            .map(|(name, text)| (name, text.as_deref()))
    }
}

impl Deletion {
    fn of(order: &Order, app: &App) -> Option<Self> {
        let shards = app.router.shards();
        let exported =
            if app.config.clickhouse.events && app.clickhouse.is_some() { EXPORTED } else { "" };
        let back = order.back.as_ref()?;
        let state = match (order.ended_ms, &order.failure) {
            (None, _) => DeletionState::Running,
            (Some(_), None) => DeletionState::Done,
            (Some(_), Some(_)) => DeletionState::Failed,
        };
        let (is_read, is_of_people) =
            (order.has_all(shards, Stage::Ready), !back.people.is_empty());
        let read = match order.read() {
            read if is_of_people => read,
            _ if is_read => order.events,
            read => read.min(order.events),
        };
        Some(Self {
            name: order.definition.name.clone(),
            state,
            events: match (is_read, is_of_people) {
                (true, _) => order.taken(),
                (false, true) => order.taken_from(Stage::Done),
                (false, false) => back.events,
            },
            days: Vec::new(),
            to_read: order.events,
            read,
            stays: back.stays.clone(),
            keeps: is_of_people.then(|| [KEEPS, exported].concat()),
            began: rfc3339(order.began_ms),
            ended: order.ended_ms.map(rfc3339),
            failure: order.failure.clone(),
            waits: order.wait_message().or_else(|| hold::waits(&app.router, order)),
            preview: None,
        })
    }
}

fn bad(field: &str, detail: impl Into<String>) -> Problem {
    Problem::new(ErrorCode::BadParameter, detail).field(field)
}

/// Returns a query for the events to delete, and a name for the deletion.
fn which(
    app: &App,
    caller: &Caller,
    asked: &DeletionRequest,
) -> Result<(ShardEventsQuery, String), Problem> {
    if asked.import.is_none() && asked.from.is_none() {
        return Err(bad(
            "from",
            "give a time range (`from`) or an `import`: deleted events cannot be restored",
        ));
    }
    if asked.import.is_none() && asked.event.is_none() && asked.filter.is_empty() {
        return Err(bad("event", "say which events: an `event`, an `import` or a `filter`"));
    }
    // Queries take an empty time for a missing one, but here it is likely an unset shell variable.
    if let Some((field, _)) = asked.texts().into_iter().find(|(_, text)| *text == Some("")) {
        return Err(bad(field, format!("`{field}` is empty")));
    }
    if let Some(name) = &asked.event {
        check_event(app, caller, name)?;
    }
    let mut filters = parse_filters(&asked.filter)?;
    let is_of_profile = |name: &str| matches!(FieldRef::parse(name), FieldRef::Profile(_));
    if let Some(wide) = filters.iter().find(|it| is_of_profile(&it.dimension) && it.matches(None)) {
        let detail = format!(
            "events have `{}` only if a metric counted them by it, so this filter could match \
             everybody's: name the values to delete",
            wide.dimension
        );
        return Err(bad("filter", detail));
    }
    let name = name_of(app, caller, asked, &filters)?;
    let of_import = asked.import.iter().map(|label| Filter {
        dimension: IMPORT_LABEL.to_owned(),
        negated: false,
        values: vec![Some(label.clone())],
        like: None,
    });
    filters.extend(of_import);
    let now_ms = app.now_ms();
    let end_ms = Grain::Day.floor(now_ms) + 2 * DAY_MS;
    let (from_ms, to_ms) = match &asked.from {
        Some(from) => {
            let pairs = [("metric", "*".to_owned()), ("from", from.clone())]
                .into_iter()
                .chain(asked.to.clone().map(|to| ("to", to)));
            let query = MetricQuery::parse(&QueryParams::from_pairs(pairs)?)?;
            let range = query.period.at(now_ms, &query.zone)?;
            (range.from_ms, if asked.to.is_some() { range.to_ms } else { end_ms })
        }
        None if asked.to.is_some() => return Err(bad("to", "`to` needs a `from`")),
        None => (end_ms - DAYS_MAX as i64 * DAY_MS, end_ms),
    };
    if to_ms.saturating_sub(from_ms) > DAYS_MAX as i64 * DAY_MS {
        return Err(Problem::new(
            ErrorCode::BadRange,
            format!("at most {DAYS_MAX} days at a time"),
        )
        .field("from")
        .limit(DAYS_MAX));
    }
    let which = ShardEventsQuery {
        tenant: caller.tenant.as_str().to_owned(),
        names: asked.event.clone().map(|name| [name].into()),
        filters,
        user: None,
        search: None,
        from_ms,
        before: Place { time_ms: to_ms, shard: 0, number: 0 },
        limit: 0,
    };
    Ok((which, name))
}

/// Refuses a name under which `/v1/events` lists other events than those of that name.
fn check_event(app: &App, caller: &Caller, name: &str) -> Result<(), Problem> {
    let (Some(names), own) = events_behind(name, &app.router.definitions_of(&caller.tenant)) else {
        return Ok(());
    };
    if own.is_empty() && names.iter().eq([name]) {
        return Ok(());
    }
    let of_names = Filter::any_of("event", names.into_iter().map(Some));
    let counted = Vec::from_iter([of_names].iter().chain(&own).map(Filter::to_string)).join(",");
    let named = Filter::any_of("event", [Some(name.to_owned())]);
    let detail = format!(
        "`{name}` is a defined metric: instead of `event`, give the filter `{counted}` to delete \
         the events that it counts, or `{named}` to delete all events of that name"
    );
    Err(bad("event", detail))
}

/// Names a deletion. The values of `filters` may be the very data that has to go, and the audit log
/// cannot be edited. So a number stands for them, which keeps different requests apart.
fn name_of(
    app: &App,
    caller: &Caller,
    asked: &DeletionRequest,
    filters: &[Filter],
) -> Result<String, Problem> {
    let said =
        asked.texts().into_iter().filter_map(|(name, text)| Some(format!("{name} {}", text?)));
    let words: Vec<String> = std::iter::once("events taken back:".to_owned())
        .chain(said)
        .chain(filters.iter().map(|filter| format!("by {}", filter.dimension)))
        .collect();
    let mut number = String::new();
    if !filters.is_empty() {
        let gone = || Problem::new(ErrorCode::Forbidden, "this tenant no longer exists");
        let identities = app.router.agreed().identities(&caller.tenant).ok_or_else(gone)?;
        // As for people, it depends on the tenant's secret, so that nobody can try out values.
        let hidden = ForgottenPerson::new(&asked.filter.join("\n"), &identities);
        number = format!(" ({})", hidden.number());
    }
    let text = words.join(" ");
    let letters = text.chars().filter(|letter| !letter.is_control());
    Ok(letters.take(NAME_CHARS_MAX - number.len()).chain(number.chars()).collect())
}

fn all_can(app: &App) -> Result<(), Problem> {
    if app.router.agreed().state().all_read(FORMAT_TAKEN) {
        return Ok(());
    }
    let detail = "some nodes of the cluster are of an older version, which cannot do this: \
                  upgrade them first";
    Err(Problem::new(ErrorCode::ShardUnavailable, detail))
}

/// Finds an equivalent deletion that is already running. Repeated requests return it instead of
/// starting another one.
fn running(
    app: &App,
    caller: &Caller,
    name: &str,
    is_same: impl Fn(&EventDeletion) -> bool,
) -> Option<Deletion> {
    let order = order::find(app.router.agreed().state(), &caller.tenant, name)?;
    (order.is_running() && order.back.as_ref().is_some_and(is_same))
        .then(|| Deletion::of(&order, app))?
}

fn told(app: &App, order: &Order) -> Result<Deletion, Problem> {
    Deletion::of(order, app)
        .ok_or_else(|| Problem::new(ErrorCode::Internal, "it takes nothing back"))
}

/// Delete events
///
/// Deletes an import or the events with a given name, for example because they contain bad data.
/// All metrics are recomputed without them, and the new values take effect together once they are
/// ready. The events' ids are released so that corrected events can be sent. All raw events for the
/// affected days must still be stored. Events that arrive during the deletion are kept.
/// To keep those that have arrived since a dry run as well, send its `preview`.
#[utoipa::path(
    post,
    path = "/v1/events/delete",
    operation_id = "delete_events",
    tag = "ingest",
    request_body = DeletionRequest,
    responses(
        (status = 200, description = "The deletion, or its plan for a dry run.", body = Deletion),
        TakeBackProblems
    ))]
async fn delete(
    State(app): State<AppState>,
    caller: Caller,
    body: Body,
) -> Result<Json<Deletion>, HttpProblem> {
    let asked: DeletionRequest = json_body(body).await?;
    if !asked.dry_run {
        app.router.prepare_change().await?;
    }
    let (which, name) = which(&app, &caller, &asked)?;
    let arrived_by = asked.preview.as_ref().and_then(|shown| shown.arrived_by.as_deref());
    let shown_ms = arrived_by.map(|text| moment("preview", text, &Zone::utc())).transpose()?;
    if !app.router.agreed().settings().keeps_raw() {
        return Err(bad(
            "event",
            "raw events are not stored (`retention.raw`), so their counts cannot be corrected",
        )
        .into());
    }
    all_can(&app)?;
    if let Some(same) =
        running(&app, &caller, &name, |back| back.which == which).filter(|_| !asked.dry_run)
    {
        let order = order::find(app.router.agreed().state(), &caller.tenant, &name);
        if let Some(back) = order.and_then(|order| order.back)
            && (shown_ms.is_none() || shown_ms > back.arrived_by_ms)
        {
            check_repeat(&app.router, &back).await?;
        }
        return Ok(Json(same));
    }
    let Plan { by_day: all, back, days, names, to_read } =
        plan(&app.router, &caller.tenant, which, asked.dry_run, shown_ms).await?;
    if let Some(shown) = asked.preview.as_ref().filter(|shown| back.events > shown.events) {
        let detail = format!(
            "{} events match now, but the dry run has shown {}, so nothing was deleted: try again",
            back.events, shown.events
        );
        return Err(bad("preview", detail).into());
    }
    let preview = asked.dry_run.then(|| DeletionPreview {
        arrived_by: back.arrived_by_ms.map(rfc3339),
        events: back.events,
    });
    let (agreed, number) = (app.router.agreed(), app.ids.next() as u64);
    let mut order = Order::deleting(agreed.state(), number, name, back, app.now_ms());
    (order.definition.event, order.days, order.events) = (names, days, to_read);
    if !asked.dry_run {
        order::check_queue(app.router.agreed().state(), &caller.tenant)?;
        order::begin(&app.router, &caller.author(), &caller.tenant, &order)
            .await
            .map_err(|why| bad("event", why))?;
    }
    let said = told(&app, &order)?;
    let state = if asked.dry_run { DeletionState::Planned } else { said.state };
    Ok(Json(Deletion { state, days: by_day(&all), preview, ..said }))
}

/// List deletions
#[utoipa::path(get, path = "/v1/events/deletions", operation_id = "list_deletions", tag = "ingest",
    responses(
        (status = 200, description = "Deletions and their progress, newest first.", body = List),
        PageProblems
    ))]
async fn list(State(app): State<AppState>, caller: Caller) -> Json<List> {
    let mut orders = order::all(app.router.agreed().state(), &caller.tenant);
    orders.sort_by_key(|order| std::cmp::Reverse(order.began_ms));
    let data = orders.iter().filter_map(|order| Deletion::of(order, &app)).collect();
    let pending_in_clickhouse =
        app.clickhouse.as_ref().map(|export| export.pending_erasures_of(&caller.tenant));
    Json(List { data, pending_in_clickhouse })
}

/// Mark a raw event file as lost
///
/// Use this for a file that is permanently lost or damaged. The file's events are no longer
/// available to searches, funnels and later replays. Existing counts are not affected. Unless a
/// deletion or replay is blocked on the file, ask the node that leads its shard.
#[utoipa::path(
    post,
    path = "/v1/events/give-up",
    operation_id = "give_up_file",
    tag = "operations",
    request_body = LostFile,
    responses(
        (
            status = 200,
            description = "Operations blocked on the file resume.",
            body = LostFileGivenUp
        ),
        ChangeOneProblems
    ))]
async fn give_up(
    State(app): State<AppState>,
    caller: Caller,
    body: Body,
) -> Result<Json<LostFileGivenUp>, HttpProblem> {
    let LostFile { file } = json_body(body).await?;
    app.router.prepare_change().await?;
    let (router, by) = (&app.router, caller.author());
    let refused = |why| bad("file", format!("the file was not given up: {why}"));
    let go_on = unreadable_files::give_up(router, &by, &file).await?;
    if go_on == 0 {
        let progress = parking_lot::Mutex::default();
        let repair = RepairRequest { file: file.clone(), ..RepairRequest::default() };
        let done = repair_file(&app, &by, &repair, GiveUp::RawEvents, &progress).await?;
        match done.outcome {
            RepairOutcome::GivenUp => {}
            RepairOutcome::Lost => return Err(refused(done.why).into()),
            RepairOutcome::PutBack => {
                return Err(refused("it was put back from a copy".to_owned()).into());
            }
            _ => {
                return Err(
                    refused("this node can read the file, or it is archived".to_owned()).into()
                );
            }
        }
    }
    Ok(Json(LostFileGivenUp { go_on }))
}

pub(super) fn expose(app: &App, out: &mut Exposition) {
    let waiting = unreadable_files::warnings(app.router.agreed().state()).len() as f64;
    out.single(
        "tallymesh_replays_waiting",
        Kind::Gauge,
        "Deletions and replays that wait for an unreadable file. `/health` names it.",
        waiting,
    );
}
