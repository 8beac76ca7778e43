//! `/v1/audit`: starts and cancels audits, and combines the results of all nodes. An audit compares
//! all copies of the data, from the log to external tables.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::Uri;
use serde::Serialize;
use tallymesh_cluster::services::audits::{AuditOrder, AuditState};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::query::audit::{
    Difference, Differences, Layer, LayerAudit, NodeAudit, add_layer,
};
use tallymesh_protocol::query::request::{MetricQuery, QueryParams};
use tallymesh_protocol::time::{Grain, rfc3339};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::audit::order_of_now;
use crate::metrics::{Exposition, Kind};
use crate::openapi::{AUDIT_PARAMETERS, AuditParameters, NamedProblems, PageProblems};
use crate::request::{check_names, query_pairs};
use crate::{App, AppState, HttpProblem};

pub fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(get_audit, begin_audit, cancel_audit))
}

/// Result of an audit. `agrees`: every layer of every replica was compared and no differences were
/// found. `differs`: differences were found. `unknown`: no differences were found, but not
/// everything could be compared. `none`: no audit has run yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = AuditResult)]
enum Outcome {
    /// Every layer of every replica was compared, and nothing differs.
    Agrees,
    Differs,
    /// No differences were found, but not everything could be compared.
    Unknown,
    /// There was no audit yet.
    None,
}

/// The most recent audit, with results from all nodes.
#[derive(Debug, Serialize, ToSchema)]
struct Audit {
    /// The result of the last audit.
    result: Outcome,
    /// The first layer with a difference, in the order that events pass through the layers. Null if
    /// there is none.
    #[schema(required)]
    differs_in: Option<Layer>,
    /// Identifies the audit: the time it was requested, in epoch milliseconds. If no audit has run
    /// yet, this field, `began`, `took_ms`, `from` and `to` are null.
    #[schema(required)]
    run: Option<u64>,
    /// When it began.
    #[schema(required, format = DateTime)]
    began: Option<String>,
    /// Duration on the slowest node, in milliseconds.
    #[schema(required)]
    took_ms: Option<u64>,
    /// Start of the audited range, in event time.
    #[schema(required, format = DateTime)]
    from: Option<String>,
    /// End of the time range, exclusive.
    #[schema(required, format = DateTime)]
    to: Option<String>,
    /// The audit in progress. Null if there is none.
    #[schema(required)]
    running: Option<RunningAudit>,
    /// When the next scheduled audit starts. Null if there is no schedule or no audit has run yet.
    #[schema(required, format = DateTime)]
    next: Option<String>,
    /// Results by layer, in the order that events pass through the layers.
    layers: Vec<LayerAudit>,
    /// Differences by layer, at most 200 from each node.
    differences: Vec<Difference>,
    /// Total number of differences.
    differences_total: u64,
    /// The nodes, and whether they took part.
    nodes: Vec<AuditedNode>,
}

/// Progress of a running audit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
struct RunningAudit {
    /// Identifies the audit.
    run: u64,
    /// Number of replicas to compare.
    copies: u64,
    /// Number of replicas that have been compared.
    done: u64,
}

/// A node in an audit.
#[derive(Debug, PartialEq, Eq, Serialize, ToSchema)]
struct AuditedNode {
    /// Name of the node.
    node: String,
    /// Why this node's result is missing or incomplete. Null if it is complete.
    #[schema(required)]
    missing: Option<String>,
}

/// Combines the results of all nodes. Nodes that did not answer have `None`.
fn combined(mut nodes: Vec<(String, Option<AuditState>)>, every_ms: u64) -> Audit {
    nodes.sort_by(|(a, _), (b, _)| a.cmp(b));
    let states = || nodes.iter().filter_map(|(_, state)| state.as_ref());
    let last = || states().filter_map(|state| state.last.as_ref());
    let run = last().map(|last| last.run).max();
    let parts: Vec<&Arc<NodeAudit>> = last().filter(|last| Some(last.run) == run).collect();
    let (mut layers, mut differences) = (Vec::new(), Differences::default());
    for part in &parts {
        part.layers.iter().for_each(|layer| add_layer(&mut layers, layer.clone()));
        differences.total += part.differences.total;
        differences.told.extend(part.differences.told.iter().cloned());
    }
    differences.told.sort_by_key(|difference| difference.layer);
    let missing = |state: &Option<AuditState>| match state {
        None => Some("the node does not respond, or has another version".to_owned()),
        Some(AuditState { last: Some(last), .. }) if Some(last.run) == run => {
            last.ended_early.clone()
        }
        Some(_) => run.map(|_| "the node did not take part".to_owned()),
    };
    let audited: Vec<AuditedNode> = nodes
        .iter()
        .map(|(node, state)| AuditedNode { node: node.clone(), missing: missing(state) })
        .collect();
    let is_whole =
        audited.iter().all(|node| node.missing.is_none()) && parts.iter().all(|part| part.agrees());
    let newest = states().filter_map(|state| state.running).map(|running| running.run).max();
    let running = newest.map(|run| {
        let of_run: Vec<(u64, u64)> =
            states().filter_map(|state| progress_of(state, run)).collect();
        RunningAudit {
            run,
            copies: of_run.iter().map(|(copies, _)| copies).sum(),
            done: of_run.iter().map(|(_, done)| done).sum(),
        }
    });
    Audit {
        result: match run {
            None => Outcome::None,
            Some(_) if differences.total > 0 => Outcome::Differs,
            Some(_) if is_whole => Outcome::Agrees,
            Some(_) => Outcome::Unknown,
        },
        differs_in: differences.first(),
        run,
        began: run.map(|run| rfc3339(run as i64)),
        took_ms: parts.iter().map(|part| part.took_ms).max(),
        from: parts.first().map(|part| rfc3339(part.from_ms)),
        to: parts.first().map(|part| rfc3339(part.to_ms)),
        running,
        next: run.filter(|_| every_ms > 0).map(|run| rfc3339(run.saturating_add(every_ms) as i64)),
        layers,
        differences: differences.told,
        differences_total: differences.total,
        nodes: audited,
    }
}

/// Number of replicas on a node, and how many of them are done. `None` if the node does not take
/// part.
fn progress_of(state: &AuditState, run: u64) -> Option<(u64, u64)> {
    if let Some(running) = state.running.filter(|running| running.run == run) {
        return Some((running.copies, running.done));
    }
    let last = state.last.as_ref().filter(|last| last.run == run)?;
    let copies = last
        .layers
        .iter()
        .find(|layer| layer.layer == Layer::Memory)
        .map_or(0, |layer| layer.compared + layer.unknown);
    Some((copies, copies))
}

async fn shown(app: &App) -> Json<Audit> {
    let mut nodes: Vec<(String, Option<AuditState>)> = app.router.audits_elsewhere().await;
    nodes.push((app.node_name(), Some(app.router.audits().state())));
    Json(combined(nodes, app.config.audit.every.as_ms()))
}

/// Get the last audit
///
/// Returns the result of the last audit, and the progress of a running one. An audit compares the
/// write-ahead log, memory, snapshots, replicas on other nodes, history files, open tables and
/// ClickHouse, by metric and hour. It names the first layer that differs.
#[utoipa::path(get, path = "/v1/audit", operation_id = "get_audit", tag = "operations",
    responses(
        (status = 200, description = "Results by layer, and the differences.", body = Audit),
        PageProblems
    ))]
async fn get_audit(State(app): State<AppState>) -> Json<Audit> {
    shown(&app).await
}

/// Start an audit
///
/// Audits the given time range (the last 30 days by default) on all nodes, replacing any audit in
/// progress. Replicas are compared one at a time, without blocking writes or queries.
#[utoipa::path(
    post,
    path = "/v1/audit",
    operation_id = "begin_audit",
    tag = "operations",
    params(AuditParameters),
    responses(
        (
            status = 200,
            description = "The audit has started; `running.run` identifies it.",
            body = Audit
        ),
        NamedProblems
    ))]
async fn begin_audit(State(app): State<AppState>, uri: Uri) -> Result<Json<Audit>, HttpProblem> {
    let pairs = query_pairs(&uri)?;
    check_names(&pairs, AUDIT_PARAMETERS)?;
    app.router.begin_audit(order(pairs, app.now_ms())?).await;
    Ok(shown(&app).await)
}

/// Cancel the running audit
#[utoipa::path(delete, path = "/v1/audit", operation_id = "cancel_audit", tag = "operations",
    responses(
        (status = 200, description = "The result of the previous audit.", body = Audit),
        PageProblems
    ))]
async fn cancel_audit(State(app): State<AppState>) -> Json<Audit> {
    if let Some(running) = shown(&app).await.0.running {
        app.router.cancel_audit(running.run).await;
    }
    shown(&app).await
}

/// Builds the audit order for a request. The requested range is widened to start at a day boundary
/// and end at an hour boundary.
fn order(mut pairs: Vec<(String, String)>, now_ms: i64) -> Result<AuditOrder, Problem> {
    let order = order_of_now(now_ms);
    if pairs.is_empty() {
        return Ok(order);
    }
    pairs.push(("metric".to_owned(), "*".to_owned()));
    let asked = MetricQuery::parse(&QueryParams::from_pairs(pairs)?)?;
    let asked = asked.period.at(now_ms, &asked.zone)?;
    let (from_ms, to_ms) = (Grain::Day.floor(asked.from_ms), Grain::Hour.ceil(asked.to_ms));
    if from_ms >= to_ms {
        return Err(Problem::new(
            ErrorCode::BadRange,
            "the range is too short; choose a longer one",
        )
        .field("range"));
    }
    Ok(AuditOrder { from_ms, to_ms, ..order })
}

/// For `/health`: a message if the last audit of this node found differences, and whether these
/// affect answers.
pub(super) fn trouble(app: &App) -> Option<(String, bool)> {
    let last = app.router.audits().state().last?;
    let layer = last.differences.first()?;
    let (layer_name, when) = (layer.as_str(), rfc3339(last.run as i64));
    let told = format!(
        "the audit of {when} found differences, first in layer `{layer_name}`: see `tallymesh \
         audit` or the page /audit"
    );
    Some((told, layer < Layer::Tables))
}

pub(super) fn expose(app: &App, out: &mut Exposition) {
    let Some(last) = app.router.audits().state().last else { return };
    let help = "1 if the last audit of this node compared everything and found no differences.";
    out.single("tallymesh_audit_agrees", Kind::Gauge, help, f64::from(u8::from(last.agrees())));
    let differences = "tallymesh_audit_differences";
    out.family(
        differences,
        Kind::Gauge,
        "Differences listed by the last audit, by layer; at most 200 in all.",
    );
    for layer in &last.layers {
        let count = last
            .differences
            .told
            .iter()
            .filter(|difference| difference.layer == layer.layer)
            .count();
        out.sample(differences, &[("layer", layer.layer.as_str())], count as f64);
    }
    out.single(
        "tallymesh_audit_last_timestamp_seconds",
        Kind::Gauge,
        "Unix time at which the last audit started.",
        last.run as f64 / 1e3,
    );
    out.single(
        "tallymesh_audit_duration_seconds",
        Kind::Gauge,
        "Duration of the last audit.",
        last.took_ms as f64 / 1e3,
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(run: u64, layer: Option<Layer>) -> Option<AuditState> {
        let mut last = NodeAudit {
            run,
            layers: vec![LayerAudit::compared(Layer::Memory, 1, 0, Some(7), Some(7))],
            ..NodeAudit::default()
        };
        layer
            .into_iter()
            .for_each(|layer| last.differences.push(Difference::of_all(layer, "", "")));
        Some(AuditState { running: None, last: Some(Arc::new(last)) })
    }

    fn result(nodes: &[Option<AuditState>]) -> (Outcome, Option<Layer>) {
        let audit = combined(
            nodes.iter().enumerate().map(|(at, state)| (format!("n{at}"), state.clone())).collect(),
            0,
        );
        (audit.result, audit.differs_in)
    }

    #[test]
    fn all_nodes_agree_only_when_all_of_them_have_said_so() {
        assert_eq!(result(&[Some(AuditState::default())]), (Outcome::None, None));
        assert_eq!(result(&[state(9, None), state(9, None)]), (Outcome::Agrees, None));
        assert_eq!(
            result(&[state(9, None), None]),
            (Outcome::Unknown, None),
            "one does not answer"
        );
        assert_eq!(
            result(&[state(9, None), state(8, None)]),
            (Outcome::Unknown, None),
            "one has not been asked since"
        );
        assert_eq!(
            result(&[state(9, Some(Layer::Snapshot)), state(9, Some(Layer::Memory)), None]),
            (Outcome::Differs, Some(Layer::Memory))
        );
    }

    #[test]
    fn a_range_becomes_whole_days_up_to_the_end_of_an_hour() {
        let hour_ms = 3_600_000;
        let pairs = |pairs: &[(&str, &str)]| {
            pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
        };
        let now_ms = 1_767_225_600_000 + hour_ms / 2;
        let asked = order(
            pairs(&[("from", "2025-12-30T12:00:00Z"), ("to", "2025-12-31T12:10:00Z")]),
            now_ms,
        )
        .expect("a range");
        assert_eq!(
            (asked.from_ms, asked.to_ms),
            (1_767_225_600_000 - 48 * hour_ms, 1_767_225_600_000 - 11 * hour_ms)
        );
        let usual = order(Vec::new(), now_ms).expect("the usual one");
        assert_eq!(
            (usual.to_ms - usual.from_ms, usual.run),
            ((30 * 24 + 1) * hour_ms, now_ms as u64)
        );
    }
}
