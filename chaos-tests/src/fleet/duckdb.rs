//! Reads the Iceberg tables that the nodes keep in the object store with DuckDB, and checks that
//! they contain every event exactly once.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rand::RngExt;
use serde_json::{Value, json};
use tokio::process::Command;

use super::load::Load;
use super::load::stream::NAMES;
use super::node::Node;
use super::node::http::HttpOutcome;
use super::store::Store;
use super::verify::truth::{Truth, compare};
use super::wall_clock::step_time;
use super::{Fleet, LOOK_EVERY};
use crate::patience::Patience;
use crate::process::tool;

const ATTACH: &str = include_str!("duckdb/attach.py");
const MACROS: &str = include_str!("../../../ops/lake/duckdb.sql");
const HOUR_MS: i64 = 3_600_000;
/// Time-out for one query, generous enough for a busy machine.
const ASK_TIME_MAX: Duration = Duration::from_secs(90);
const LOOK_TIME_MAX: Duration = Duration::from_secs(25);
/// Tables must be complete this long after the last event. Each node writes its part once a minute,
/// and one node merges the parts once a minute.
const EQUAL_WITHIN: Duration = Duration::from_secs(240);
/// Pause between two reads during a run.
const READ_EVERY: Duration = Duration::from_secs(20);
/// The error margin that the documentation of the macros states.
const STATED_ERROR: f64 = 0.02;

/// The tables to compare, with a query for each that returns by hour and event name: events, their
/// total weight, users, sessions and the sum of values.
const TABLES: [(&str, &str); 2] = [
    (
        "rollups_1h",
        "SELECT epoch_ms(time) // 3600000, metric, sum(events)::BIGINT, sum(coalesce(count, \
         events))::DOUBLE, tm_distinct(users, users_hll)::BIGINT, tm_distinct(sessions, \
         sessions_hll)::BIGINT, sum(value_sum) FROM tm.default.rollups_1h WHERE NOT defined GROUP \
         BY 1, 2",
    ),
    (
        "events",
        "SELECT epoch_ms(time) // 3600000, event, count(*), sum(coalesce(weight, 1)), \
         count(DISTINCT user_id), count(DISTINCT session_id), sum(value * coalesce(weight, 1)) \
         FROM tm.default.events GROUP BY 1, 2",
    ),
];

/// Runs DuckDB through Python, with the bucket's credentials as an SQL statement.
#[derive(Debug)]
pub struct DuckDb {
    program: PathBuf,
    secret: String,
}

/// What the newest snapshot of a table states about its content.
struct Snapshot {
    id: u64,
    events: u64,
}

impl DuckDb {
    /// Uses the installation of `ops/setup.sh --duckdb`, or the one that `TALLYMESH_DUCKDB` names.
    ///
    /// # Errors
    /// DuckDB is not installed.
    pub fn of(store: &Store) -> Result<Self> {
        Ok(Self {
            program: tool("TALLYMESH_DUCKDB", "tallymesh-duckdb/bin/python", "--duckdb")?,
            secret: store.duckdb_secret.clone(),
        })
    }

    async fn ask(&self, node: &Node, sql: &str) -> Result<Vec<Value>> {
        let mut command = Command::new(&self.program);
        command
            .args(["-c", ATTACH, &node.url(""), &self.secret, MACROS, sql])
            .stdin(Stdio::null())
            .kill_on_drop(true);
        let output = tokio::time::timeout(ASK_TIME_MAX, command.output())
            .await
            .context("DuckDB does not answer")??;
        ensure!(
            output.status.success(),
            "DuckDB: {}",
            String::from_utf8_lossy(&output.stderr).lines().last().unwrap_or_default()
        );
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// Reads a table repeatedly until the clients stop. At any time it must hold as many events as
    /// its snapshot states, and none that was never sent.
    pub async fn read(&self, load: &Load) {
        while load.pause(READ_EVERY).await {
            let node = load
                .watch
                .ready_node(rand::rng().random_range(0..load.fleet.nodes.len()), &mut rand::rng());
            let node = &load.fleet.nodes[node];
            let (table, _) = TABLES[0];
            let snapshot = match snapshot(&load.fleet, node, table).await {
                Ok(snapshot) => snapshot,
                Err(why) => {
                    load.reason("table not read", &why);
                    continue;
                }
            };
            let sql = format!(
                "SELECT sum(events)::BIGINT FROM tm.default.{table} AT (VERSION => {}) WHERE NOT \
                 defined",
                snapshot.id
            );
            match self.ask(node, &sql).await {
                Ok(rows) => {
                    let (events, most) =
                        (rows[0][0].as_u64().unwrap_or_default(), load.ledger.bounds.most(None));
                    load.tables_read.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                    if events != snapshot.events || events > most {
                        let says = snapshot.events;
                        load.findings.add(format!(
                            "{table} says that it has {says} events, DuckDB reads {events}, \
                             {most} were ever sent"
                        ));
                    }
                }
                // The store is unreachable, or a new leader has started its own list of snapshots.
                Err(why) => load.reason("table not read", &format!("{why:#}")),
            }
        }
    }

    /// Waits until the tables are complete and compares them with the truth. Returns the number of
    /// compared values.
    ///
    /// # Errors
    /// The tables stay incomplete, or differ.
    pub async fn verify(&self, fleet: &Fleet, truth: &Truth) -> Result<usize> {
        let want = truth.tally(|event| {
            let hour = step_time(event.at_ms - event.at_ms.rem_euclid(HOUR_MS));
            Some(vec![Some(hour), Some(NAMES[usize::from(event.name)].0.to_owned())])
        });
        let mut values = 0;
        for (number, (table, sql)) in TABLES.iter().enumerate() {
            let node = &fleet.nodes[number % fleet.nodes.len()];
            let mut patience = Patience::new(EQUAL_WITHIN);
            loop {
                let has = snapshot(fleet, node, table).await;
                if has.as_ref().is_ok_and(|snapshot| snapshot.events == truth.len() as u64) {
                    break;
                }
                let has = has
                    .map(|snapshot| format!("it has {}", snapshot.events))
                    .unwrap_or_else(|why| why);
                let waited = patience.waited();
                ensure!(
                    !patience.is_over().await,
                    "{table} has not all of {} events after {waited:.0?}: {has}",
                    truth.len()
                );
                tokio::time::sleep(10 * LOOK_EVERY).await;
            }
            let rows = self
                .ask(node, sql)
                .await
                .with_context(|| format!("{table}, with all nodes and the store well"))?;
            let rows = rows.iter().map(|row| {
                let hour = step_time(row[0].as_i64().unwrap_or_default() * HOUR_MS);
                let values = json!({
                    "events": row[2],
                    "count": row[3],
                    "users": row[4],
                    "sessions": row[5],
                    "sum": row[6]
                });
                json!({"time": hour, "group": {"event": row[1]}, "values": values})
            });
            let receipt = json!({"error": {"users": STATED_ERROR, "sessions": STATED_ERROR}});
            let answer = json!({"data": rows.collect::<Vec<Value>>(), "receipt": receipt});
            let compared = compare(&answer, &["time", "event"], &want)?;
            if let Some(first) = compared.differences.first() {
                let (differences, lost, twice) =
                    (compared.differences.len(), compared.lost, compared.twice);
                anyhow::bail!(
                    "{table}, read by DuckDB: {differences} differences, {lost} events too few, \
                     {twice} too many: {first}"
                );
            }
            values += compared.values;
        }
        Ok(values)
    }
}

/// Reads a table's newest snapshot from a node's Iceberg catalogue.
async fn snapshot(fleet: &Fleet, node: &Node, table: &str) -> Result<Snapshot, String> {
    let asked = fleet
        .http
        .ask(node, &format!("/iceberg/v1/namespaces/default/tables/{table}"), &[], LOOK_TIME_MAX)
        .await;
    let HttpOutcome::Answered(answer) = asked else { return Err(format!("{asked:?}")) };
    let newest = answer["metadata"]["snapshots"]
        .as_array()
        .and_then(|snapshots| snapshots.last())
        .ok_or("there is no snapshot")?;
    let of_shard = |(name, facts): (&String, &Value)| {
        let facts = name.strip_prefix("tallymesh.shard.").and(facts.as_str())?;
        serde_json::from_str::<Value>(facts).ok()?["events"].as_u64()
    };
    let events = newest["summary"].as_object().into_iter().flatten().filter_map(of_shard).sum();
    Ok(Snapshot { id: newest["snapshot-id"].as_u64().ok_or("a snapshot has no id")?, events })
}
