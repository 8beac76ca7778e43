//! Defines metrics for panels that dashboards show all the time. If a panel groups by a property
//! that no metric has as a dimension, it is computed from events each time. This takes longer the
//! more events there are, and does not reach back beyond `retention.raw`. So the node defines a
//! metric with this dimension, including its past. Queries then use it without naming it
//! (`query/coverage.rs`).
//!
//! Such a metric is not defined again after somebody removed it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tallymesh_cluster::meta::documents::DocumentChange;
use tallymesh_cluster::meta::{MetaCommand, MetaState};
use tallymesh_protocol::dashboard::{DASHBOARDS, panel_query};
use tallymesh_protocol::definition::{DefinitionSet, MetricDefinition};
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::query::prepared::metric_for;
use tallymesh_protocol::query::request::{MetricQuery, Period};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_protocol::time::DAY_MS;
use tallymesh_supervision::Context;

use crate::App;
use crate::replay::begin::define_with_past;
use crate::request::caller::Caller;

/// The document kind that records which metrics this module has defined.
pub const PANEL_METRICS: &str = "kept";

const INTERVAL: Duration = Duration::from_secs(60);
/// A query that is in no saved dashboard counts as permanently shown once it has been open for this
/// many rounds.
const OPEN_ROUNDS: u32 = 10;
/// Interval between checks of saved dashboards, in rounds.
const SAVED_ROUNDS: u32 = 10;
/// Maximum number of groups per day. With more, a metric is not worth its memory, and its panel
/// continues to read events.
const GROUPS_MAX: usize = 1_000;
/// Maximum number of panel metrics per tenant.
const METRICS_MAX: usize = 10;
/// Number of rounds (one day's worth) before a metric that was not worth defining is considered
/// again.
const RETRY_ROUNDS: u32 = 1_440;

/// A tenant, and one of its queries or metrics.
type Key = (Tenant, String);

#[derive(Default)]
pub struct PanelMetrics {
    rounds: u32,
    /// For each query, the number of rounds for which it has been open.
    open: HashMap<Key, u32>,
    /// Names of metrics that were not defined, and the round in which that was decided.
    rejected: HashMap<Key, u32>,
}

pub async fn run(app: Arc<App>, mut context: Context) {
    let mut panel_metrics = PanelMetrics::default();
    while context.wait(tokio::time::sleep(INTERVAL)).await.is_some() {
        if context.wait(panel_metrics.run_once(&app)).await.is_none() {
            return;
        }
    }
}

impl PanelMetrics {
    /// Runs one round: checks which queries the dashboards show, and defines metrics for them where
    /// needed.
    pub async fn run_once(&mut self, app: &App) {
        let agreed = app.router.agreed();
        if !agreed.settings().keeps_raw() || !app.router.knows_replays() {
            return;
        }
        let watched = app.live.watched();
        self.open.retain(|key, _| watched.iter().any(|(known, _)| known == key));
        let mut shown = Vec::new();
        for (key, query) in watched {
            let rounds = self.open.entry(key.clone()).or_default();
            *rounds += 1;
            if *rounds > OPEN_ROUNDS {
                shown.push((key.0, query));
            }
        }
        if self.rounds.is_multiple_of(SAVED_ROUNDS) {
            shown.extend(saved(app, agreed.state()));
        }
        self.rounds = self.rounds.wrapping_add(1);
        let rounds = self.rounds;
        self.rejected.retain(|_, since| rounds.wrapping_sub(*since) < RETRY_ROUNDS);
        for (tenant, query) in shown {
            // Some queries cannot be turned into a metric. Dashboards show this to their readers,
            // so a debug message is enough here.
            if let Err(why) = self.define_if_useful(app, &tenant, &query).await {
                tracing::debug!(
                    %tenant,
                    %query,
                    %why,
                    "cannot define a metric for this panel; it continues to read events"
                );
            }
        }
    }

    async fn define_if_useful(
        &mut self,
        app: &App,
        tenant: &Tenant,
        asked: &MetricQuery,
    ) -> Result<(), Problem> {
        let (caller, agreed) = (Caller::node(tenant.clone()), app.router.agreed());
        let (state, definitions) = (agreed.state(), agreed.definitions_of(tenant));
        if asked.formula.is_some() {
            return Ok(());
        }
        let prepared = app.queries.prepare(&caller, asked.clone(), app.now_ms())?;
        if !prepared.reads_events() || prepared.counted(definitions).is_some() {
            return Ok(());
        }
        let mut definition = metric_for(asked, definitions)?;
        let alone = DefinitionSet::compile(0, vec![definition.clone()]);
        // With another retention than its events, queries would not use the metric, and it might
        // keep values that an exception in `[retention]` is meant to delete.
        let retention = agreed.retention_of(tenant, &definition.name);
        let own = state.own_retention();
        let is_alike = |event: &String| {
            agreed.retention_of(tenant, event) == retention
                && own.of(tenant.as_str(), event).raw >= own.others.raw
        };
        let is_of_use = alone
            .ok()
            .and_then(|alone| prepared.counted(&alone))
            .is_some_and(|of| of.events.iter().all(is_alike));
        let key = (tenant.clone(), definition.name.clone());
        // A metric with more dimensions would have served this query as well. If somebody removed
        // such a metric, this one is not wanted either.
        let made = state
            .documents
            .of(tenant.as_str(), PANEL_METRICS)
            .filter_map(|(_, document)| serde_json::from_str(&document.newest.body).ok());
        let made: Vec<MetricDefinition> = made.collect();
        let is_enough = made.len() >= METRICS_MAX;
        let was_made =
            DefinitionSet::compile(0, made).is_ok_and(|made| prepared.counted(&made).is_some());
        let is_there = definitions.get(&definition.name).is_some();
        if !is_of_use || was_made || is_there || is_enough || self.rejected.contains_key(&key) {
            return Ok(());
        }
        let day = Period::Last { span_ms: DAY_MS };
        let groups = MetricQuery {
            group_by: definition.dimensions.clone(),
            limit: GROUPS_MAX + 1,
            refuses_gaps: true,
            ..MetricQuery::new(&asked.metric, day)
        };
        let is_small = match app.queries.run(&caller, groups).await {
            Ok((_, answer)) => answer.data.len() <= GROUPS_MAX,
            // The metric's first events may not have arrived yet.
            Err(problem)
                if matches!(
                    problem.code,
                    ErrorCode::UnknownMetric | ErrorCode::UnknownDimension
                ) =>
            {
                return Err(problem);
            }
            Err(_) => false,
        };
        if !is_small {
            self.rejected.insert(key, self.rounds);
            return Ok(());
        }
        definition.description = format!(
            "{} by {}, counted because a dashboard shows it",
            asked.metric,
            definition.dimensions.join(" and ")
        );
        let body = serde_json::to_string(&definition)
            .map_err(|e| Problem::new(ErrorCode::Internal, e.to_string()))?;
        let (by, at_ms, name) = (None, app.now_ms(), definition.name.clone());
        let note = DocumentChange {
            tenant: tenant.clone(),
            kind: PANEL_METRICS.to_owned(),
            name,
            from: 0,
            body: Some(body.into()),
            by,
            at_ms,
        };
        // Record the metric before defining it. Otherwise, if recording failed, the number of such
        // metrics would not be limited.
        if let Err(why) =
            app.router.change(&caller.author(), MetaCommand::Document(note.clone())).await
        {
            self.rejected.insert(key, self.rounds);
            return Err(Problem::new(ErrorCode::BadParameter, why));
        }
        if let Err(problem) = define_with_past(&app.router, &app.ids, &caller, &definition).await {
            self.rejected.insert(key, self.rounds);
            if app.router.definitions_of(tenant).get(&definition.name).is_none() {
                // Remove the record, so that another attempt can be made on another day.
                let taken_back = DocumentChange { from: 1, body: None, ..note };
                let _ =
                    app.router.change(&caller.author(), MetaCommand::Document(taken_back)).await;
            }
            return Err(problem);
        }
        tracing::info!(
            %tenant,
            metric = definition.name,
            "defined a metric for a panel that dashboards show all the time"
        );
        Ok(())
    }
}

/// Queries of saved dashboards for which this node is responsible.
fn saved(app: &App, state: &MetaState) -> Vec<(Tenant, MetricQuery)> {
    let all = state.documents.everywhere(DASHBOARDS);
    let mine =
        all.filter(|(tenant, name, _)| app.router.is_on_duty(&format!("kept/{tenant}/{name}")));
    let asked = mine.flat_map(|(tenant, _, document)| {
        queries(&document.newest.body).into_iter().map(|query| (tenant.clone(), query))
    });
    asked.collect()
}

/// Queries of a dashboard, each also grouped by the dashboard's variables, so that one metric
/// serves all their values.
fn queries(dashboard: &str) -> Vec<MetricQuery> {
    let dashboard: Value = serde_json::from_str(dashboard).unwrap_or_default();
    let list = |name: &str| dashboard[name].as_array().cloned().unwrap_or_default();
    let chosen: Vec<String> = list("variables")
        .iter()
        .filter_map(|variable| variable["dimension"].as_str().map(str::to_owned))
        .collect();
    let plain =
        list("panels").into_iter().filter_map(|panel| panel_query(panel.get("query")?).ok());
    let both = plain.flat_map(|plain| {
        let mut by_choice = plain.clone();
        by_choice
            .group_by
            .extend(chosen.iter().filter(|dimension| !plain.group_by.contains(dimension)).cloned());
        [by_choice, plain]
    });
    both.collect()
}
