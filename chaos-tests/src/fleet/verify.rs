//! Compares every answer of every node with the independent count, once the cluster has recovered.

pub mod people;
pub mod truth;

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use serde::Serialize;
use serde_json::Value;

use super::load::stream::{Event, NAMES, PROBE, REVENUE};
use super::wall_clock::{step_time, wall_ms};
use super::{Fleet, all_time};
use people::Expected;
use truth::{Group, Tallies, Truth, compare};

const ROWS_MAX: &str = "100000";
const MINUTE_MS: i64 = 60_000;
const DAY_MS: i64 = 24 * 60 * MINUTE_MS;
const EVERYTHING: &str = "count,events,sum,min,max,avg,users,sessions,p50,p90,p99";
/// Maximum number of differences that are reported for one query.
const SHOWN_MAX: usize = 5;

/// The result of the comparison.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Verdict {
    pub questions: usize,
    pub values: usize,
    /// Values that DuckDB read from the object store.
    pub values_by_duckdb: usize,
    pub lost: u64,
    pub twice: u64,
    #[serde(skip)]
    pub differences: Vec<String>,
}

/// A query and its expected answer.
struct Question {
    query: Vec<(&'static str, String)>,
    labels: Vec<&'static str>,
    want: Tallies,
    /// Whether the query groups by everything that distinguishes events, so that both lost events
    /// and double counts show.
    is_finest: bool,
}

/// Sends every query to every node and compares the answers.
///
/// # Errors
/// Fails if a node does not answer. Differences are not errors; they are reported in the verdict.
pub async fn verify(fleet: &Fleet, truth: &Truth) -> Result<Verdict> {
    let (questions, people) = (questions(truth), Expected::of(truth));
    let of_nodes = (0..fleet.nodes.len()).map(|node| verify_node(fleet, node, &questions, &people));
    let mut verdict = Verdict::default();
    for of_node in try_join_all(of_nodes).await? {
        verdict.questions += of_node.questions;
        verdict.values += of_node.values;
        verdict.differences.extend(of_node.differences);
        // If nodes disagree, the worst one counts.
        verdict.lost = verdict.lost.max(of_node.lost);
        verdict.twice = verdict.twice.max(of_node.twice);
    }
    Ok(verdict)
}

async fn verify_node(
    fleet: &Fleet,
    node: usize,
    questions: &[Question],
    people: &Expected,
) -> Result<Verdict> {
    let mut verdict = Verdict::default();
    for question in questions {
        let query: Vec<(&str, &str)> =
            question.query.iter().map(|(name, value)| (*name, value.as_str())).collect();
        let place = || format!("{}: {query:?}", fleet.nodes[node].name);
        let answer = fleet.http.get_ok(&fleet.nodes[node], "/v1/query", &query).await?;
        check_receipt(&answer, fleet.options.shards).with_context(place)?;
        let compared = compare(&answer, &question.labels, &question.want).with_context(place)?;
        if question.is_finest {
            verdict.lost += compared.lost;
            verdict.twice += compared.twice;
        }
        verdict.questions += 1;
        verdict.values += compared.values;
        verdict.differences.extend(
            compared
                .differences
                .iter()
                .take(SHOWN_MAX)
                .map(|difference| format!("{}: {difference}", place())),
        );
    }
    verdict.questions += 2;
    match people::check(fleet, node, people).await {
        Ok(values) => verdict.values += values,
        Err(error) => verdict.differences.push(format!("{}: {error:#}", fleet.nodes[node].name)),
    }
    Ok(verdict)
}

fn check_receipt(answer: &Value, shards: u16) -> Result<()> {
    let receipt = &answer["receipt"];
    ensure!(receipt["complete"] == true, "not complete: {receipt}");
    let answered = [&receipt["shards"]["asked"], &receipt["shards"]["answered"]];
    ensure!(
        answered.iter().all(|n| n.as_u64() == Some(shards.into())),
        "not all {shards} shards: {receipt}"
    );
    ensure!(
        answer["cursor"].is_null(),
        "more rows than {ROWS_MAX}: this run is too long to be compared"
    );
    Ok(())
}

fn questions(truth: &Truth) -> Vec<Question> {
    let mut questions = vec![
        question("*", EVERYTHING, &[], &[], truth.tally(|_| Some(Vec::new()))),
        question("*", EVERYTHING, &["event"], &[], truth.tally(|event| Some(vec![name_of(event)]))),
    ];
    let range = range(truth);
    for (number, (name, _)) in NAMES.iter().enumerate() {
        let is_it = |event: &Event| usize::from(event.name) == number;
        let by_key = truth.tally(|event| is_it(event).then(|| dimensions(event)));
        let mut finest =
            question(name, EVERYTHING, &["source", "device_type", "country_code"], &[], by_key);
        finest.is_finest = true;
        questions.push(finest);
        let grains = [
            ("1d", DAY_MS, EVERYTHING),
            ("1h", 60 * MINUTE_MS, EVERYTHING),
            ("1m", MINUTE_MS, "count,events,sum,users"),
        ];
        for (step, step_ms, agg) in grains {
            let want =
                truth.tally(|event| is_it(event).then(|| vec![Some(start_of(event, step_ms))]));
            let mut stepped = question(name, agg, &[], &range, want);
            stepped.query.push(("step", step.to_owned()));
            stepped.labels.push("time");
            questions.push(stepped);
        }
        if number != PROBE {
            let want = truth.tally(|event| {
                is_it(event).then(|| {
                    vec![Some(start_of(event, DAY_MS)), event.country_name().map(str::to_owned)]
                })
            });
            let mut both =
                question(name, "count,events,max,p90,sessions", &["country_code"], &range, want);
            both.query.push(("step", "1d".to_owned()));
            both.labels.insert(0, "time");
            questions.push(both);
        }
    }
    let purchase = |event: &Event| NAMES[usize::from(event.name)].0 == "purchase";
    let by_plan = truth.tally(|event| {
        purchase(event).then(|| {
            vec![Some(event.plan_name().to_owned()), event.country_name().map(str::to_owned)]
        })
    });
    questions.push(question(REVENUE, EVERYTHING, &["plan", "country_code"], &[], by_plan));
    questions.retain(|question| !question.want.is_empty());
    questions
}

fn question(
    metric: &str,
    agg: &str,
    group_by: &[&'static str],
    range: &[(&'static str, String)],
    want: Tallies,
) -> Question {
    let mut query = vec![
        ("metric", metric.to_owned()),
        ("agg", agg.to_owned()),
        ("limit", ROWS_MAX.to_owned()),
    ];
    if !group_by.is_empty() {
        query.push(("group_by", group_by.join(",")));
    }
    match range {
        [] => query.extend(all_time().map(|(name, value)| (name, value.to_owned()))),
        range => query.extend_from_slice(range),
    }
    Question { query, labels: group_by.to_vec(), want, is_finest: false }
}

/// Whole days that cover all events.
fn range(truth: &Truth) -> [(&'static str, String); 2] {
    let (now, first) = (wall_ms(), truth.earliest_ms().unwrap_or_default());
    [
        ("from", step_time(first - first.rem_euclid(DAY_MS))),
        ("to", step_time(now - now.rem_euclid(DAY_MS) + DAY_MS)),
    ]
}

fn name_of(event: &Event) -> Option<String> {
    Some(NAMES[usize::from(event.name)].0.to_owned())
}

fn dimensions(event: &Event) -> Group {
    vec![
        Some(event.source_name()),
        event.device_name().map(str::to_owned),
        event.country_name().map(str::to_owned),
    ]
}

/// Returns the start of the step that contains an event, formatted as in answers.
fn start_of(event: &Event, step_ms: i64) -> String {
    step_time(event.at_ms - event.at_ms.rem_euclid(step_ms))
}
