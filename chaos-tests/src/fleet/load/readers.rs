//! Readers check that an answer marked as complete really is complete. An answer that lacks events
//! must be marked as incomplete or be an error; events must never be missing silently.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;

use super::{Load, Outcome, What};
use crate::fleet::all_time;
use crate::fleet::load::stream::NAMES;
use crate::fleet::node::http::{HttpOutcome, single};
use crate::fleet::wall_clock::{step_time, wall_ms};

/// Time-out of a reader; the time limit that it sends with the query is shorter.
const READ_TIME_MAX: Duration = Duration::from_secs(8);
const TIMEOUT_MS: &str = "5000";
const HOUR_MS: i64 = 3_600_000;

/// Which events a query counts.
enum Of {
    Name(Option<usize>),
    Writer(u16),
}

/// Queries one node until the run ends. With random nodes, all readers would soon wait at one that
/// hangs, and the read gap would be as long as its pause.
pub async fn run(load: Arc<Load>, reader: u64, writers: u16, every: Duration) {
    let mut random =
        StdRng::seed_from_u64(load.ledger.seed ^ (reader + 1).wrapping_mul(0xa076_1d64_78bd_642f));
    let node = reader as usize % load.fleet.nodes.len();
    while load.pause(every.mul_f64(random.random_range(0.5..1.5))).await {
        if load.watch.is_down(node) {
            continue;
        }
        let of = match random.random_range(0..10) {
            0..3 => Of::Name(None),
            3..7 => Of::Name(Some(random.random_range(0..NAMES.len()))),
            _ => Of::Writer(random.random_range(0..writers)),
        };
        let heavy = random.random_bool(0.1);
        let allow_partial = random.random_bool(0.3);
        ask(&load, node, &of, heavy, allow_partial).await;
    }
}

/// Queries the current hour until the run ends. None of that data has moved to the object store
/// yet, so healthy nodes must answer whatever state the store is in.
pub async fn read_new(load: Arc<Load>, every: Duration) {
    while load.pause(every).await {
        let node = load
            .watch
            .ready_node(rand::rng().random_range(0..load.fleet.nodes.len()), &mut rand::rng());
        let (began_ms, now_ms) = (load.now_ms(), wall_ms());
        let from_ms = now_ms - now_ms.rem_euclid(HOUR_MS);
        let (from, to) = (step_time(from_ms), step_time(from_ms + HOUR_MS));
        let query = [
            ("metric", "*"),
            ("agg", "events"),
            ("from", from.as_str()),
            ("to", to.as_str()),
            ("timeout_ms", TIMEOUT_MS),
        ];
        let was_well = load.victims.lock().is_empty();
        let asked =
            load.fleet.http.ask(&load.fleet.nodes[node], "/v1/query", &query, READ_TIME_MAX).await;
        let (is_well, is_slow) =
            (load.victims.lock().is_empty(), load.pace.was_slow(began_ms, load.now_ms()));
        // A node that is shutting down refuses connections; such a query was never sent.
        if !matches!(asked, HttpOutcome::Answered(_) | HttpOutcome::Refused(_))
            && was_well
            && is_well
            && !is_slow
        {
            let name = &load.fleet.nodes[node].name;
            load.findings.add(format!(
                "{name}: events of this hour, which are in memory, were not told with all nodes \
                 well: {asked:?}"
            ));
        }
    }
}

/// Reads a client's own write back from a node other than the one that acked it.
pub async fn read_back(load: &Load, node: usize, writer: u16, token: &str) {
    let [least, _] = load.ledger.of_source(writer);
    let filter = format!("source:w{writer}");
    let query = [
        ("metric", "*"),
        ("agg", "events"),
        ("filter", filter.as_str()),
        ("token", token),
        ("timeout_ms", TIMEOUT_MS),
    ];
    question(load, node, &query, false, false, least, || load.ledger.of_source(writer)[1]).await;
}

async fn ask(load: &Load, node: usize, of: &Of, heavy: bool, allow_partial: bool) {
    let mut query =
        vec![("timeout_ms", TIMEOUT_MS), ("partial", if allow_partial { "allow" } else { "fail" })];
    let filter;
    match of {
        Of::Name(name) => query.push(("metric", name.map_or("*", |name| NAMES[name].0))),
        Of::Writer(writer) => {
            filter = format!("source:w{writer}");
            query.extend([("metric", "*"), ("filter", filter.as_str())]);
        }
    }
    if heavy {
        query.extend([("agg", "events,users,p95"), ("group_by", "country_code")]);
    } else {
        query.push(("agg", "events"));
    }
    let (least, most): (u64, Box<dyn Fn() -> u64 + Send + Sync>) = match *of {
        Of::Name(name) => {
            (load.ledger.bounds.least(name), Box::new(move || load.ledger.bounds.most(name)))
        }
        Of::Writer(writer) => {
            (load.ledger.of_source(writer)[0], Box::new(move || load.ledger.of_source(writer)[1]))
        }
    };
    question(load, node, &query, heavy, allow_partial, least, most).await;
}

/// Queries a count and checks that it is between `least` and the value that `most` returns after
/// the answer has arrived.
async fn question(
    load: &Load,
    node: usize,
    query: &[(&str, &str)],
    grouped: bool,
    allow_partial: bool,
    least: u64,
    most: impl Fn() -> u64 + Send + Sync,
) {
    let (began_ms, was_victim) = (load.now_ms(), load.is_victim(node));
    let mut query = query.to_vec();
    query.extend(all_time());
    let asked =
        load.fleet.http.ask(&load.fleet.nodes[node], "/v1/query", &query, READ_TIME_MAX).await;
    let outcome = match asked {
        HttpOutcome::Answered(answer) => {
            let most = most();
            let checked = check(&answer, load.watch.shards, grouped, allow_partial, least, most);
            let complete = answer["receipt"]["complete"] == true;
            let place =
                || format!("{}: {query:?}: {}", load.fleet.nodes[node].name, answer["receipt"]);
            load.findings.check(checked.with_context(place));
            if complete { Outcome::Ok } else { Outcome::Flagged }
        }
        // A metric for which no events have been sent yet.
        HttpOutcome::Problem(404, _) if least == 0 => Outcome::Ok,
        HttpOutcome::Problem(status, detail) => {
            load.reason("read failed", &format!("{status}: {detail}"));
            if ![429, 503, 504].contains(&status) {
                load.findings.add(format!(
                    "{}: {query:?} was answered {status}: {detail}",
                    load.fleet.nodes[node].name
                ));
            }
            Outcome::Refused
        }
        HttpOutcome::Refused(detail) => {
            load.reason("read refused", &detail);
            Outcome::Refused
        }
        HttpOutcome::Silent(detail) => {
            load.reason("read failed", &detail);
            Outcome::Unknown
        }
    };
    load.record(
        if allow_partial { What::PartialRead } else { What::Read },
        node,
        began_ms,
        was_victim,
        outcome,
    );
}

fn check(
    answer: &Value,
    shards: u16,
    grouped: bool,
    allow_partial: bool,
    least: u64,
    most: u64,
) -> Result<()> {
    let receipt = &answer["receipt"];
    let number = |name: &str| receipt["shards"][name].as_u64().context("shards of a receipt");
    let (asked, answered) = (number("asked")?, number("answered")?);
    let complete = receipt["complete"].as_bool().context("complete")?;
    ensure!(asked == u64::from(shards), "{asked} shards asked, of {shards}");
    ensure!(
        complete == (asked == answered),
        "complete: {complete} with {answered} of {asked} shards"
    );
    ensure!(complete || allow_partial, "a partial answer that nobody allowed");
    let count: f64 = if grouped {
        let rows = answer["data"].as_array().context("data")?;
        rows.iter().filter_map(|row| row["values"]["events"].as_f64()).sum()
    } else {
        single(answer, "events")?
    };
    ensure!(count <= most as f64, "{count} counted, only {most} were ever sent");
    ensure!(
        !complete || count >= least as f64,
        "{count} counted and said to be complete, but {least} had been acked before it was asked"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn answer(count: u64, complete: bool, answered: u64) -> Value {
        json!({
            "data": [{"values": {"events": count}}],
            "receipt": {"complete": complete, "shards": {"asked": 16, "answered": answered}}
        })
    }

    #[test]
    fn silence_about_what_is_missing_is_found() {
        for (answer, allowed, good) in [
            (answer(10, true, 16), false, true),
            (answer(9, true, 16), false, false),
            (answer(13, true, 16), false, false),
            (answer(10, true, 15), true, false),
            (answer(3, false, 15), true, true),
            (answer(3, false, 15), false, false),
            (answer(13, false, 15), true, false),
        ] {
            assert_eq!(
                check(&answer, 16, false, allowed, 10, 12).is_ok(),
                good,
                "{answer} {allowed}"
            );
        }
    }
}
