//! `/metrics?name=` and `/api/metrics/daily`: simple lists of numbers, for dashboards that were
//! built for an older API of this form.
//!
//! The bodies are lists, so receipt and cursor are in headers.

use std::sync::Arc;

use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use jiff::Timestamp;
use jiff::civil::Date;
use serde::Serialize;
use serde_json::{Map, Value};
use tallymesh_protocol::definition::FieldRef;
use tallymesh_protocol::error::{ErrorCode, Problem, nearest};
use tallymesh_protocol::filter::{EMPTY_TEXT, Filter};
use tallymesh_protocol::limits::ROWS_MAX;
use tallymesh_protocol::query::answer::{Answer, Row};
use tallymesh_protocol::query::prepared::{PreparedQuery, unknown_metric};
use tallymesh_protocol::query::request::{
    Aggregate, Fill, MetricQuery, Order, Period, QueryParams, Step, StepWidth, TimeRange,
};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::query::put_into_headers;
use crate::caller::Caller;
use crate::openapi::{DailyParameters, NUMBERS_PARAMETERS, QueryProblems};
use crate::request::{check_names, json, once, query_pairs};
use crate::{App, AppState, HttpProblem};

const DAILY_PARAMETERS: [&str; 6] = ["source", "start", "end", "limit", "cursor", "cache"];
/// Name of the value in a row.
const VALUE: &str = "value";
/// Name of the step's start in a row.
const TIME: &str = "time";

const DAILY_SOURCE: &str = "web";
const DAILY_START: Date = Date::constant(2024, 1, 1);

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(daily))
}

/// Renames the parameter that an error refers to, so that it has the name used in this API.
fn renamed(mut problem: Problem, names: &[(&str, &str)]) -> Problem {
    if let Some((_, here)) = names.iter().find(|(there, _)| problem.field.as_deref() == Some(there))
    {
        problem.field = Some((*here).to_owned());
    }
    problem
}

/// Handles `/metrics` with a `name`. Returns one number, or one per group, largest first; with a
/// `step`, one per step. Every other parameter filters on the dimension of that name.
///
/// # Errors
/// The same as for `/v1/query`.
pub(crate) async fn numbers(
    app: &App,
    caller: &Caller,
    pairs: Vec<(String, String)>,
) -> Result<Response, Problem> {
    let mut pairs = with_filters(app, caller, pairs)?;
    for (name, _) in &mut pairs {
        if name == "name" {
            "metric".clone_into(name);
        }
    }
    let said = QueryParams::from_pairs(pairs)?;
    let (prepared, answer) = match parse_query(&said, app.now_ms()) {
        Ok(query) => run_singular_too(app, caller, query).await,
        Err(problem) => Err(problem),
    }
    .map_err(|p| renamed(p, &[("metric", "name")]))?;
    let [aggregate] = prepared.query.aggregates.as_slice() else {
        return Err(Problem::new(
            ErrorCode::BadParameter,
            "rows have one value here; /v1/query supports several aggregates",
        )
        .field("agg"));
    };
    if let Some(asked) =
        prepared.query.group_by.iter().find(|asked| [VALUE, TIME].contains(&asked.as_str()))
    {
        let detail =
            format!("`{asked}` is already a field of every row here; use /v1/query to group by it");
        return Err(Problem::new(ErrorCode::BadParameter, detail).field("group_by"));
    }
    let label = aggregate.label();
    let rows: Vec<Value> =
        answer.data.iter().map(|row| number_row(&prepared, label, row)).collect();
    Ok(list(&rows, answer))
}

/// Translates `country=US` to `filter=country:US`. If a dimension has the name of a parameter, only
/// `filter` can select it.
fn with_filters(
    app: &App,
    caller: &Caller,
    pairs: Vec<(String, String)>,
) -> Result<Vec<(String, String)>, Problem> {
    let definitions = app.router.definitions_of(&caller.tenant);
    let asked = pairs
        .iter()
        .find(|(name, _)| name == "name")
        .map_or_else(String::new, |(_, value)| value.clone());
    // Restricted keys must not learn about dimensions of other metrics.
    let is_link = caller.key.as_ref().is_some_and(|key| !key.record().narrowing.queries.is_empty());
    let is_defined = |name: &String| {
        !is_link && caller.may_ask_for(name).is_ok() && definitions.get(name).is_some()
    };
    let metric = std::iter::once(asked.clone()).chain(singulars(&asked)).find(is_defined);
    let mut dimensions = definitions.dimensions_of(metric.as_deref().unwrap_or_default());
    if metric.is_none() {
        dimensions.push("event".to_owned());
    }
    let is_dimension = |name: &str| {
        dimensions.iter().any(|d| d == name || FieldRef::parse(d) == FieldRef::parse(name))
    };
    let filter = |(name, value): (String, String)| {
        if NUMBERS_PARAMETERS.contains(&name.as_str()) {
            return Ok((name, value));
        }
        if !is_dimension(&name) {
            let known = NUMBERS_PARAMETERS.into_iter().chain(dimensions.iter().map(String::as_str));
            let aliases = ["country", "device"].into_iter().filter(|alias| is_dimension(alias));
            let detail = format!(
                "there is no parameter `{name}` here, and `{asked}` has no such dimension; there \
                 are {}, and it has {}",
                NUMBERS_PARAMETERS.join(", "),
                dimensions.join(", ")
            );
            let near = nearest(&name, known.chain(aliases));
            return Err(Problem::new(ErrorCode::BadParameter, detail)
                .field(name)
                .did_you_mean(near));
        }
        // Forms send empty fields that nobody filled in.
        let value = match value.as_str() {
            "" => return Ok(("filter".to_owned(), value)),
            EMPTY_TEXT => String::new(),
            _ => value,
        };
        Ok(("filter".to_owned(), Filter::any_of(name, [Some(value)]).to_string()))
    };
    pairs.into_iter().map(filter).collect()
}

/// Parses a query and applies the defaults of this API. All rows are returned: without a `step` the
/// largest come first, and with a `step` empty steps are included. Line charts need complete steps,
/// so `range` ends with the current step.
fn parse_query(said: &QueryParams, now_ms: i64) -> Result<MetricQuery, Problem> {
    let mut query = MetricQuery::parse(said)?;
    // Clients of this API read the list, and would not notice a gap in the header.
    query.refuses_gaps |= said.get("partial").is_none();
    if said.get("limit").is_none() {
        query.limit = ROWS_MAX;
    }
    if query.step == Step::None {
        if said.get("order").is_none() {
            query.order = Order::ValueDescending;
        }
        return Ok(query);
    }
    if said.get("fill").is_none() {
        query.fill = Fill::Zero;
    }
    if let (Step::Every(width), Period::Last { span_ms }) = (query.step, query.period) {
        query.period =
            Period::Between(TimeRange::of_whole_steps(span_ms, width, &query.zone, now_ms)?);
    }
    Ok(query)
}

/// Runs the query, and retries with the singular form of the name if the metric does not exist. The
/// exact name takes precedence, because both may exist.
async fn run_singular_too(
    app: &App,
    caller: &Caller,
    query: MetricQuery,
) -> Result<(Arc<PreparedQuery>, Answer), Problem> {
    let now_ms = app.now_ms();
    let names = std::iter::once(query.metric.clone()).chain(singulars(&query.metric));
    let mut refused = None;
    for metric in names {
        match app.queries.run_at(caller, MetricQuery { metric, ..query.clone() }, now_ms).await {
            // Try the next form of the name. A cursor is only valid for the form that returned the
            // first page, and a restricted key may only allow the singular.
            Err(problem)
                if [ErrorCode::UnknownMetric, ErrorCode::Forbidden].contains(&problem.code)
                    || problem.field.as_deref() == Some("cursor") =>
            {
                refused.get_or_insert(problem);
            }
            other => return other,
        }
    }
    // Report the error for the requested name.
    Err(refused.unwrap_or_else(|| unknown_metric(&query.metric, [], false)))
}

/// Returns the possible singular forms of `plural`, most likely first. Handles names such as
/// `page_views`, `searches` and `queries`.
fn singulars(plural: &str) -> impl Iterator<Item = String> {
    let without = |end: &str, instead: &str| {
        plural.strip_suffix(end).filter(|s| !s.is_empty()).map(|s| format!("{s}{instead}"))
    };
    [without("ies", "y"), without("s", ""), without("es", "")].into_iter().flatten()
}

/// A row, with dimensions named as in the request.
fn number_row(prepared: &PreparedQuery, label: &str, row: &Row) -> Value {
    let mut fields = Map::new();
    if let Some(time) = &row.time {
        fields.insert(TIME.to_owned(), time.as_str().into());
    }
    for asked in &prepared.query.group_by {
        let names = prepared.group_names();
        let exact = names.iter().find(|n| *n == asked);
        let name =
            exact.or_else(|| names.iter().find(|n| FieldRef::parse(n) == FieldRef::parse(asked)));
        let value = name.and_then(|n| row.group.as_ref()?.get(n)?.clone());
        fields.insert(asked.clone(), value.map_or(Value::Null, Value::String));
    }
    let number = serde_json::to_value(row)
        .ok()
        .and_then(|mut row| row.get_mut("values")?.get_mut(label).map(Value::take));
    fields.insert(VALUE.to_owned(), number.unwrap_or_default());
    Value::Object(fields)
}

fn list(rows: &impl Serialize, answer: Answer) -> Response {
    let mut response = json(rows);
    put_into_headers(&mut response, &answer.receipt, answer.cursor);
    response
}

/// Event and user counts for one day and event name.
#[derive(Serialize, ToSchema)]
struct DailyRow {
    /// The day, in UTC.
    #[schema(format = Date)]
    date: String,
    /// Name of the event.
    event_name: String,
    /// Number of distinct users.
    users: u64,
    /// Number of events.
    events: u64,
}

/// Get users and events by day
///
/// Returns counts for one source, by day (UTC) and event name. `start` and `end` are inclusive.
#[utoipa::path(
    get,
    path = "/api/metrics/daily",
    operation_id = "get_daily",
    tag = "legacy",
    params(DailyParameters),
    responses(
        (
            status = 200,
            description = "Rows sorted by day, then by event name.",
            body = Vec<DailyRow>
        ),
        QueryProblems
    ),
)]
async fn daily(
    State(app): State<AppState>,
    caller: Caller,
    uri: Uri,
) -> Result<Response, HttpProblem> {
    let mut pairs = query_pairs(&uri)?;
    pairs.retain(|(_, value)| !value.is_empty());
    check_names(&pairs, DAILY_PARAMETERS)?;
    let once = |name: &str| once(&pairs, name);
    let today = Timestamp::from_millisecond(app.now_ms())
        .map_err(|e| Problem::new(ErrorCode::Internal, e.to_string()))?
        .to_zoned_datetime(jiff::tz::TimeZone::UTC)
        .date();
    let start = once("start")?.map_or(Ok(DAILY_START), |text| date("start", text))?;
    let end = once("end")?.map_or(Ok(today), |text| date("end", text))?;
    if start > end {
        return Err(Problem::new(
            ErrorCode::BadRange,
            format!("`start` ({start}) is after `end` ({end})"),
        )
        .field("start")
        .into());
    }
    let after = end
        .tomorrow()
        .map_err(|e| Problem::new(ErrorCode::BadRange, e.to_string()).field("end"))?;
    let source = once("source")?.unwrap_or(DAILY_SOURCE).to_owned();
    let filter = Filter::any_of("source", [Some(source)]);
    let first_of = |day: Date| {
        day.to_zoned_datetime(jiff::tz::TimeZone::UTC).map(|day| day.timestamp().as_millisecond())
    };
    let range = |field, day| {
        first_of(day)
            .map_err(|e: jiff::Error| Problem::new(ErrorCode::BadRange, e.to_string()).field(field))
    };
    let query = MetricQuery {
        aggregates: vec![Aggregate::Count, Aggregate::Users],
        group_by: vec!["event".to_owned()],
        step: Step::Every(StepWidth::Day),
        filters: vec![filter],
        limit: ROWS_MAX,
        refuses_gaps: true,
        ..MetricQuery::new(
            "*",
            Period::Between(TimeRange {
                from_ms: range("start", start)?,
                to_ms: range("end", after)?,
            }),
        )
    };
    let paging =
        pairs.iter().filter(|(name, _)| ["limit", "cursor", "cache"].contains(&name.as_str()));
    let query = query.with(&QueryParams::from_pairs(paging.cloned())?)?;
    let (_, answer) = app
        .queries
        .run(&caller, query)
        .await
        .map_err(|p| renamed(p, &[("from", "start"), ("to", "end"), ("step", "start")]))?;
    let rows: Vec<DailyRow> = answer.data.iter().map(daily_row).collect();
    Ok(list(&rows, answer))
}

fn date(field: &str, text: &str) -> Result<Date, Problem> {
    // The length is checked because the parser also accepts a date with a time.
    text.parse().ok().filter(|_| text.len() == 10).ok_or_else(|| {
        Problem::new(
            ErrorCode::BadRange,
            format!("`{field}={text}` is not a date such as 2024-01-31"),
        )
        .field(field)
    })
}

fn daily_row(row: &Row) -> DailyRow {
    let number =
        |label: &str| row.values.get(label).copied().flatten().unwrap_or_default().round() as u64;
    let event = row.group.as_ref().and_then(|g| g.get("event")?.clone());
    DailyRow {
        date: row.time.as_deref().and_then(|t| t.get(..10)).unwrap_or_default().to_owned(),
        event_name: event.unwrap_or_default(),
        users: number("users"),
        events: number("count"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plurals_are_taken_back_the_usual_ways() {
        let of = |plural| singulars(plural).collect::<Vec<_>>();
        assert_eq!(of("page_views"), ["page_view"]);
        assert_eq!(of("purchases"), ["purchase", "purchas"]);
        assert_eq!(of("searches")[1], "search");
        assert_eq!(of("queries")[0], "query");
        assert!(of("s").is_empty() && of("page_view").is_empty() && of("").is_empty());
    }

    #[test]
    fn a_date_is_a_date_alone() {
        assert_eq!(date("start", "2024-02-29").expect("leap year"), Date::constant(2024, 2, 29));
        for bad in ["2023-02-29", "2024-01-01T10:00:00", "2024-1-1", "20240101", "today", ""] {
            assert_eq!(date("end", bad).expect_err(bad).field.as_deref(), Some("end"));
        }
    }
}
