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

/// What a rule would have done.
#[derive(Serialize, ToSchema)]
#[schema(as = AlertTest)]
struct Tested {
    /// Start of the tested time range.
    #[schema(format = DateTime)]
    from: String,
    /// End of that range.
    #[schema(format = DateTime)]
    to: String,
    /// The incidents that there would have been, oldest first.
    incidents: Vec<ShownIncident>,
    /// Number of messages to each channel.
    messages: u32,
    /// For a chart: width of the steps in `lines`, in seconds.
    step_s: i64,
    /// Values over time of up to ten groups, those with incidents first.
    lines: Vec<Line>,
    /// Probable mistakes in the rule.
    warnings: Vec<String>,
    /// Why the rule cannot be judged yet. Null if it can.
    #[schema(required)]
    young: Option<Young>,
}

/// There is not enough history to compare with.
#[derive(Serialize, ToSchema)]
#[schema(as = AlertTestYoung)]
struct Young {
    /// How much history the rule needs.
    #[schema(example = "a day")]
    needs: String,
    /// When there will be enough. Null if there were no such events yet.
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
    /// The expected value in each step, if the rule is about a change.
    expected: Vec<Option<f64>>,
}

/// Test an alert rule
///
/// Applies the rule to the past, with the data that was known at each moment. Nothing is saved, and
/// nobody is notified.
#[utoipa::path(
    post,
    path = "/v1/alerts/test",
    operation_id = "test_alert",
    tag = "alerts",
    request_body = Request,
    responses(
        (status = 200, description = "The incidents that there would have been.", body = Tested),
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
        warnings: tried.unknown.into_iter().map(|problem| problem.detail).collect(),
        young: tried.young.map(|young| Young {
            needs: young.needs.to_owned(),
            judged_from: young.until_ms.map(rfc3339),
        }),
    }))
}
