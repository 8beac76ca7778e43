//! Answers Prometheus' requests for the names of metrics and labels, the values of labels, and
//! series.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt};
use promql_parser::label::{MatchOp, Matcher};
use serde::Serialize;
use tallymesh_promql::evaluate::LabelSet;
use tallymesh_promql::expression::{Leaf, LeafMatcher, selector};
use tallymesh_promql::limits::{
    PROMQL_LOOKUP_MS, PROMQL_LOOKUP_QUERIES_MAX, PROMQL_LOOKUPS_AT_ONCE, PROMQL_LOOKUPS_MAX,
};
use tallymesh_promql::series::{Dimension, dimensions};
use tallymesh_promql::{Failure, Notes};
use tallymesh_protocol::cardinality::OTHER;
use tallymesh_protocol::definition::DefinitionSet;
use tallymesh_protocol::key::DEFAULT_DIMENSIONS;
use utoipa::ToSchema;

use super::request::Form;
use crate::App;
use crate::caller::Caller;
use crate::promql::found;

const NAME: &str = "__name__";
/// A metric name that stands for all events. The label `event` then holds the event names.
const ALL: &str = "*";
const EVENT: &str = "event";

/// Metadata of a metric, in Prometheus format.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Metadata {
    /// Type of the metric; always `gauge`.
    #[serde(rename = "type")]
    kind: &'static str,
    /// What the metric counts.
    help: String,
    /// Always empty.
    unit: &'static str,
}

/// All metrics that can be queried, with what they count.
async fn metrics(app: &App, caller: &Caller) -> BTreeMap<String, String> {
    let events =
        app.router.event_names(&caller.tenant).await.into_iter().filter(|name| name != OTHER);
    let mut all: BTreeMap<String, String> =
        events.map(|name| (name.clone(), format!("every `{name}` event"))).collect();
    // A definition takes precedence over the event of the same name.
    all.extend(
        app.router
            .definitions_of(&caller.tenant)
            .iter()
            .map(|d| (d.definition.name.clone(), d.definition.description.clone())),
    );
    all
}

pub async fn metadata(
    app: &App,
    caller: &Caller,
    form: &Form,
) -> Result<BTreeMap<String, Vec<Metadata>>, Failure> {
    let (only, limit) = (form.get("metric"), form.limit()?);
    let wanted = metrics(app, caller)
        .await
        .into_iter()
        .filter(|(name, _)| only.is_none_or(|only| only == name))
        .take(limit);
    Ok(wanted
        .map(|(name, help)| (name, vec![Metadata { kind: "gauge", help, unit: "" }]))
        .collect())
}

/// The selectors of a lookup.
fn selectors(form: &Form) -> Result<Vec<Leaf>, Failure> {
    let texts: Vec<&str> = form.all("match[]").collect();
    if texts.len() > PROMQL_LOOKUPS_MAX {
        return Err(Failure::bad_data(format!("more than {PROMQL_LOOKUPS_MAX} of match[]")));
    }
    texts.into_iter().map(selector).collect()
}

/// A query that must be run to evaluate a selector.
struct Target {
    leaf: Leaf,
    dimensions: Vec<Dimension>,
    /// Whether this is the query for all events, in which case each event name is used as a metric
    /// name.
    is_events: bool,
    /// Whether another target has the same events with the default dimensions.
    is_covered: bool,
}

impl Target {
    /// Whether this target is needed to find the values of a label.
    fn tells(&self, label: &str) -> bool {
        let is_default = |d: &Dimension| DEFAULT_DIMENSIONS.contains(&d.name.as_str());
        self.dimensions.iter().any(|d| d.label == label && !(self.is_covered && is_default(d)))
    }

    /// The labels that its series have.
    fn labels(&self) -> impl Iterator<Item = &str> {
        self.dimensions
            .iter()
            .map(|d| d.label.as_str())
            .filter(|label| !(self.is_events && *label == EVENT))
    }

    fn by(&self, labels: &[&str]) -> Leaf {
        Leaf {
            by: Some(labels.iter().map(|label| (*label).to_owned()).collect()),
            ..self.leaf.clone()
        }
    }

    /// Adds the metric's name to the labels of a series. `None` if the series belongs to another
    /// metric, or to none.
    fn named(&self, mut labels: LabelSet, definitions: &DefinitionSet) -> Option<LabelSet> {
        if self.is_events {
            let name = labels
                .remove(EVENT)
                .filter(|name| name != OTHER && definitions.get(name).is_none())?;
            labels.insert(NAME.to_owned(), name);
        }
        Some(labels)
    }
}

/// Returns the queries needed for these selectors. A selector without an exact name needs one query
/// for all events, and one for each defined metric that it may match.
fn targets(selectors: Vec<Leaf>, definitions: &DefinitionSet) -> Vec<Target> {
    let mut out = Vec::new();
    for leaf in selectors {
        if let Some(metric) = &leaf.metric {
            let dimensions = dimensions(metric, definitions);
            out.push(Target { leaf, dimensions, is_events: false, is_covered: false });
            continue;
        }
        let of_defaults =
            leaf.matchers.iter().all(|m| DEFAULT_DIMENSIONS.contains(&m.label.as_str()));
        let is_covered = of_defaults && leaf.name_matchers.iter().all(means_every_name);
        for d in definitions.iter() {
            let name = &d.definition.name;
            if leaf.name_matchers.iter().all(|m| m.is_match(name)) {
                let leaf = Leaf { metric: Some(name.clone()), ..leaf.clone() };
                out.push(Target {
                    leaf,
                    dimensions: dimensions(name, definitions),
                    is_events: false,
                    is_covered,
                });
            }
        }
        let names = leaf
            .name_matchers
            .iter()
            .map(|m| LeafMatcher { label: EVENT.to_owned(), matcher: m.clone() });
        let matchers = leaf.matchers.iter().cloned().chain(names).collect();
        let leaf = Leaf { metric: Some(ALL.to_owned()), matchers, ..leaf };
        out.push(Target {
            leaf,
            dimensions: dimensions(ALL, definitions),
            is_events: true,
            is_covered: false,
        });
    }
    out
}

fn means_every_name(matcher: &Matcher) -> bool {
    match &matcher.op {
        MatchOp::NotEqual => matcher.value.is_empty(),
        MatchOp::Re(_) => matches!(matcher.value.as_str(), ".*" | ".+"),
        _ => false,
    }
}

/// Names of all labels that the series have.
pub async fn labels(
    app: &App,
    caller: &Caller,
    form: &Form,
    notes: &mut Notes,
) -> Result<Vec<String>, Failure> {
    let (limit, span_ms, selectors) =
        (form.limit()?, form.span(app.now_ms(), PROMQL_LOOKUP_MS)?, selectors(form)?);
    let definitions = app.router.definitions_of(&caller.tenant);
    if selectors.is_empty() {
        // Return all possible labels, whether or not there are events. All default metrics have the
        // same labels.
        let defined = definitions.iter().map(|d| d.definition.name.as_str());
        let names = std::iter::once(ALL).chain(defined);
        let mut out: BTreeSet<String> =
            names.flat_map(|name| dimensions(name, &definitions)).map(|d| d.label).collect();
        out.insert(NAME.to_owned());
        return Ok(out.into_iter().take(limit).collect());
    }
    let mut leaves = Vec::new();
    let mut labels = Vec::new();
    for target in targets(selectors, &definitions) {
        for label in target.labels().filter(|label| target.tells(label)) {
            let has_one = LeafMatcher {
                label: label.to_owned(),
                matcher: Matcher::new(MatchOp::NotEqual, label, ""),
            };
            let mut leaf = target.by(&[]);
            leaf.matchers.push(has_one);
            leaves.push(leaf);
            labels.push(label.to_owned());
        }
        leaves.push(target.by(&[]));
        labels.push(NAME.to_owned());
    }
    let found = found_of_each(app, caller, leaves, span_ms, notes).await?;
    let there = found
        .into_iter()
        .zip(labels)
        .filter(|(series, _)| !series.is_empty())
        .map(|(_, label)| label);
    Ok(there.collect::<BTreeSet<String>>().into_iter().take(limit).collect())
}

pub async fn label_values(
    app: &App,
    caller: &Caller,
    label: &str,
    form: &Form,
    notes: &mut Notes,
) -> Result<Vec<String>, Failure> {
    let (limit, span_ms) = (form.limit()?, form.span(app.now_ms(), PROMQL_LOOKUP_MS)?);
    let mut selectors = selectors(form)?;
    if selectors.is_empty() {
        if label == NAME {
            return Ok(metrics(app, caller).await.into_keys().take(limit).collect());
        }
        selectors.push(selector("{__name__!=\"\"}")?);
    }
    let definitions = app.router.definitions_of(&caller.tenant);
    let mut targets = targets(selectors, &definitions);
    let leaves: Vec<Leaf> = if label == NAME {
        targets
            .iter()
            .map(|target| target.by(if target.is_events { &[EVENT] } else { &[] }))
            .collect()
    } else {
        targets.retain(|target| target.tells(label));
        targets.iter().map(|target| target.by(&[label])).collect()
    };
    let found = found_of_each(app, caller, leaves, span_ms, notes).await?;
    let mut out = BTreeSet::new();
    for (target, series) in targets.iter().zip(found) {
        let series = series.into_iter().filter_map(|labels| {
            if label == NAME { target.named(labels, &definitions) } else { Some(labels) }
        });
        out.extend(series.filter_map(|mut labels| labels.remove(label)));
    }
    Ok(out.into_iter().take(limit).collect())
}

pub async fn series(
    app: &App,
    caller: &Caller,
    form: &Form,
    notes: &mut Notes,
) -> Result<Vec<LabelSet>, Failure> {
    let (limit, span_ms) = (form.limit()?, form.span(app.now_ms(), PROMQL_LOOKUP_MS)?);
    let selectors = selectors(form)?;
    if selectors.is_empty() {
        return Err(Failure::bad_data("no match[] parameter provided"));
    }
    let definitions = app.router.definitions_of(&caller.tenant);
    let targets = targets(selectors, &definitions);
    let found = found_of_each(
        app,
        caller,
        targets.iter().map(|target| target.leaf.clone()).collect(),
        span_ms,
        notes,
    )
    .await?;
    let mut out = BTreeSet::new();
    for (target, series) in targets.iter().zip(found) {
        out.extend(series.into_iter().filter_map(|labels| target.named(labels, &definitions)));
    }
    Ok(out.into_iter().take(limit).collect())
}

/// Returns the series that match each selector in `leaves`.
async fn found_of_each(
    app: &App,
    caller: &Caller,
    leaves: Vec<Leaf>,
    span_ms: (i64, i64),
    notes: &mut Notes,
) -> Result<Vec<BTreeSet<LabelSet>>, Failure> {
    if leaves.len() > PROMQL_LOOKUP_QUERIES_MAX {
        return Err(Failure::execution(format!(
            "match[] matches too many metrics: it needs more than {PROMQL_LOOKUP_QUERIES_MAX} \
             queries; name the metrics"
        )));
    }
    let _own_place = app.queries.admit(caller)?;
    let until = app.monotonic() + app.queries.timeout();
    // More concurrent queries would only wait for each other.
    let at_once = PROMQL_LOOKUPS_AT_ONCE.min(app.config.query.concurrency).max(1);
    let queries: Vec<_> =
        leaves.into_iter().map(|leaf| found(&app.queries, caller, leaf, span_ms, until)).collect();
    let mut out = Vec::new();
    for (series, own) in in_turns(queries, at_once).await? {
        out.push(series);
        notes.warnings.extend(own.warnings);
        notes.infos.extend(own.infos);
    }
    Ok(out)
}

/// Runs all futures, at most `at_once` at the same time, and keeps their order. The first failure
/// cancels the others.
async fn in_turns<T>(
    queries: Vec<impl Future<Output = Result<T, Failure>>>,
    at_once: usize,
) -> Result<Vec<T>, Failure> {
    futures::stream::iter(queries).buffered(at_once).try_collect().await
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use tokio::sync::Barrier;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn look_ups_run_together_up_to_the_bound_and_keep_their_order() {
        let (together, running) = (Barrier::new(PROMQL_LOOKUPS_AT_ONCE), AtomicUsize::new(0));
        let one = async |i: usize| {
            assert!(
                running.fetch_add(1, Ordering::SeqCst) < PROMQL_LOOKUPS_AT_ONCE,
                "{i} is one too many"
            );
            // No future continues until all of them have reached this point.
            together.wait().await;
            running.fetch_sub(1, Ordering::SeqCst);
            Ok::<_, Failure>(i)
        };
        let count = 3 * PROMQL_LOOKUPS_AT_ONCE;
        let queries = (0..count).map(one).collect();
        let got = tokio::time::timeout(
            Duration::from_secs(60),
            in_turns(queries, PROMQL_LOOKUPS_AT_ONCE),
        )
        .await;
        assert_eq!(
            got.expect("they do not wait for each other").expect("no failure"),
            (0..count).collect::<Vec<_>>()
        );
    }
}
