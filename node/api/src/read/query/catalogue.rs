//! `GET /v1/metrics`: all metrics that can be queried, and how much of their cardinality budget
//! they use.

use std::collections::BTreeMap;

use axum::extract::State;
use axum::response::Response;
use serde::Serialize;
use tallymesh_protocol::cardinality::OTHER;
use tallymesh_protocol::key::{DEFAULT_DIMENSIONS, MetricKind};
use tallymesh_replica::local::read::cardinality::{MetricUse, Offender};
use utoipa::ToSchema;

use crate::AppState;
use crate::caller::Caller;
use crate::openapi::PageProblems;
use crate::panel_metrics::PANEL_METRICS;

/// All metrics that can be queried.
#[derive(Serialize, ToSchema)]
pub(super) struct Catalogue {
    /// Defined metrics followed by event metrics, each sorted by name.
    metrics: Vec<Metric>,
}

/// A metric.
#[derive(Serialize, ToSchema)]
struct Metric {
    /// Name to use in queries.
    name: String,
    /// Whether this is a defined metric or the metric for an event name.
    kind: Kind,
    /// What the metric counts.
    description: String,
    /// Dimensions available for grouping and filtering.
    dimensions: Vec<String>,
    /// Names of the events that a defined metric counts. Absent for event metrics.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    events: Vec<String>,
    /// Whether the node defined the metric automatically, for a dashboard that is constantly on
    /// display. Queries on its events use it automatically. Absent if false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    automatic: bool,
    /// Number of combinations of dimension values in memory. History files may have more.
    cardinality: u64,
    /// Maximum number of dimension value combinations. Additional combinations are counted together
    /// as `__other__`. For the `__other__` metric, this is the maximum number of event names per
    /// shard.
    budget: u64,
    /// Number of events that were counted as `__other__`, since the data directory was created.
    other_events: u64,
    /// Dimensions with the most values. Only present if events were counted as `__other__`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    offenders: Vec<Offending>,
}

/// A dimension with too many values.
#[derive(Serialize, ToSchema)]
struct Offending {
    /// Name of the dimension.
    dimension: String,
    /// Number of distinct values that are stored.
    values: u64,
    /// Some of the newest values.
    samples: Vec<String>,
}

/// Whether a metric is a defined metric or the metric for an event name.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = MetricKind)]
enum Kind {
    Defined,
    Event,
}

/// List metrics
///
/// Returns defined metrics followed by one metric per event name received, each sorted by name.
#[utoipa::path(
    get,
    path = "/v1/metrics",
    operation_id = "list_metrics",
    tag = "query",
    responses((status = 200, description = "All metrics.", body = Catalogue), PageProblems)
)]
pub(super) async fn get_metrics(State(app): State<AppState>, caller: Caller) -> Response {
    let agreed = app.router.agreed();
    let (budget, definitions) =
        (&agreed.intake().cardinality, agreed.definitions_of(&caller.tenant));
    let uses = app.router.metric_uses(&caller.tenant).await;
    let (defined, events): (Vec<MetricUse>, Vec<MetricUse>) =
        uses.into_iter().partition(|m| m.kind == MetricKind::Defined);
    let mut defined: BTreeMap<String, MetricUse> =
        defined.into_iter().map(|m| (m.metric.clone(), m)).collect();
    // Metrics that exist without a definition are only listed once they have counted something.
    let ready_made = definitions.ready_made().filter(|d| defined.contains_key(&d.definition.name));
    let mut metrics: Vec<Metric> = definitions
        .iter()
        .chain(ready_made)
        .map(|d| {
            let d = &d.definition;
            let used = defined.remove(&d.name);
            let automatic = agreed
                .state()
                .documents
                .get(caller.tenant.as_str(), PANEL_METRICS, &d.name)
                .is_some();
            let metric = Metric::new(
                Kind::Defined,
                d.name.clone(),
                d.description.clone(),
                &d.dimensions,
                used,
                budget.of(&d.name),
            );
            Metric { events: d.event.clone(), automatic, ..metric }
        })
        .collect();
    metrics.sort_by(|a, b| a.name.cmp(&b.name));
    let dimensions = DEFAULT_DIMENSIONS.map(str::to_owned);
    metrics.extend(events.into_iter().map(|event| {
        let name = event.metric.clone();
        let (description, keys) = if name == OTHER {
            (
                "events whose name was new when the limit of event names was reached".to_owned(),
                budget.event_names,
            )
        } else {
            (format!("every `{name}` event"), budget.of(&name))
        };
        Metric::new(Kind::Event, name, description, &dimensions, Some(event), keys)
    }));
    super::json(&Catalogue { metrics })
}

impl Metric {
    fn new(
        kind: Kind,
        name: String,
        description: String,
        dimensions: &[String],
        used: Option<MetricUse>,
        budget: u64,
    ) -> Self {
        let (keys, other_events, offenders) =
            used.map_or((0, 0, Vec::new()), |m| (m.keys, m.other_rows, m.offenders));
        let offending = |o: Offender| Offending {
            dimension: match o.dimension {
                None => "event".to_owned(),
                // Keys from another version of the definition may have more dimensions.
                Some(at) => {
                    dimensions.get(at).cloned().unwrap_or_else(|| format!("dimension {at}"))
                }
            },
            values: o.values,
            samples: o.samples,
        };
        Self {
            name,
            kind,
            description,
            dimensions: dimensions.to_vec(),
            events: Vec::new(),
            automatic: false,
            cardinality: keys,
            budget,
            other_events,
            offenders: offenders.into_iter().map(offending).collect(),
        }
    }
}
