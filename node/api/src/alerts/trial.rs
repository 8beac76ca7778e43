//! `/v1/alerts/test`: evaluates a rule against past data.

use std::collections::BTreeMap;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use tallymesh_node_services::alerts::trial;
use tallymesh_protocol::alert::{Rule, Span};
use tallymesh_protocol::time::{DAY_MS, rfc3339};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::responses::ShownIncident;
use crate::caller::Caller;
use crate::openapi::QueryBodyProblems;
use crate::{AppState, HttpProblem, json_body};

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(test))
}

/// The rule to test.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = AlertTestRequest)]
struct Request {
    /// The rule.
    rule: Rule,
    /// How far back to test it, at most 92 days.
    #[serde(default = "a_week")]
    #[schema(value_type = String, default = "7d")]
    range: Span,
}

fn a_week() -> Span {
    Span::minutes(7 * DAY_MS / 60_000)
}

/// The result of testing a rule against historical data.
#[derive(Serialize, ToSchema)]
#[schema(as = AlertTest)]
struct Tested {
    /// Start of the tested time range.
    #[schema(format = DateTime)]
    from: String,
    /// End of the tested time range.
    #[schema(format = DateTime)]
    to: String,
    /// The incidents that the rule would have opened, oldest first.
    incidents: Vec<ShownIncident>,
    /// Number of notifications that each channel would have received.
    messages: u32,
    /// Step size of `lines`, in seconds, for charting.
    step_s: i64,
    /// Time series for up to ten groups. Groups with incidents come first.
    lines: Vec<Line>,
    /// Likely mistakes in the rule.
    warnings: Vec<String>,
    /// Why the rule cannot be evaluated yet. Null if it can be evaluated.
    #[schema(required)]
    young: Option<Young>,
}

/// Indicates that there is not enough history to compare against.
#[derive(Serialize, ToSchema)]
#[schema(as = AlertTestYoung)]
struct Young {
    /// How much history the rule needs.
    #[schema(example = "a day")]
    needs: String,
    /// When there will be enough history. Null if no matching events have arrived yet.
    #[schema(required, format = DateTime)]
    judged_from: Option<String>,
}

/// Values of one group over time.
#[derive(Serialize, ToSchema)]
#[schema(as = AlertTestLine)]
struct Line {
    /// Value of each dimension.
    group: BTreeMap<String, Option<String>>,
    /// The worst value in each step. Null if there is none.
    values: Vec<Option<f64>>,
    /// The expected value in each step, if the rule detects changes.
    expected: Vec<Option<f64>>,
}

/// Test an alert rule
///
/// Evaluates the rule against historical data, using only what was known at each point in time.
/// Nothing is saved and no notifications are sent.
#[utoipa::path(
    post,
    path = "/v1/alerts/test",
    operation_id = "test_alert",
    tag = "alerts",
    request_body = Request,
    responses(
        (status = 200, description = "The incidents the rule would have opened.", body = Tested),
        QueryBodyProblems
    ))]
async fn test(
    State(app): State<AppState>,
    caller: Caller,
    body: Body,
) -> Result<Json<Tested>, HttpProblem> {
    let Request { rule, range } = json_body(body).await?;
    let _place = app.queries.admit(&caller)?;
    let tried = trial::run(&app, &caller, rule.clone(), range.ms()).await?;
    let line = |line: trial::Line| Line {
        group: line.group,
        values: line.found.iter().map(|finding| finding.value).collect(),
        expected: line.found.iter().map(|finding| finding.expected).collect(),
    };
    Ok(Json(Tested {
        from: rfc3339(tried.from_ms),
        to: rfc3339(tried.to_ms),
        incidents: tried
            .incidents
            .iter()
            .map(|incident| ShownIncident::new("", &rule, incident))
            .collect(),
        messages: tried.messages,
        step_s: tried.step_ms / 1_000,
        lines: tried.lines.into_iter().map(line).collect(),
        warnings: tried
            .unknown
            .into_iter()
            .map(|problem| problem.detail)
            .chain(tried.warning)
            .collect(),
        young: tried.young.map(|young| Young {
            needs: young.needs.to_owned(),
            judged_from: young.until_ms.map(rfc3339),
        }),
    }))
}
