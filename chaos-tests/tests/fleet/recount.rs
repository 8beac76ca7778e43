//! Tests replays and deletions, which recompute windows, while events arrive and nodes are killed.

mod deletions;
mod replays;

use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use tallymesh_chaos_tests::fleet::Fleet;
use tallymesh_chaos_tests::fleet::load::SEND_TIME_MAX;
use tallymesh_chaos_tests::fleet::node::http::HttpOutcome;

use crate::test_cluster::PATIENCE;

/// Sends a request until it is answered, to any node that is up.
async fn post(fleet: &Fleet, node: usize, path: &str, body: &Value) -> Result<Value> {
    let answered = async {
        for node in (0..fleet.nodes.len()).cycle().skip(node) {
            if let HttpOutcome::Answered(answer) =
                fleet.http.post(&fleet.nodes[node], path, body, SEND_TIME_MAX).await
            {
                return Ok(answer);
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        anyhow::bail!("there are no nodes")
    };
    tokio::time::timeout(PATIENCE, answered)
        .await
        .with_context(|| format!("{path} at node {node}"))?
}

/// The value of `buy` events by plan, from the metric `sales`. `None` while the answer is
/// incomplete.
async fn sales(fleet: &Fleet, node: usize) -> Result<Option<Value>> {
    let asked = [("metric", "sales"), ("range", "7d"), ("agg", "events,sum"), ("group_by", "plan")];
    let Ok(answer) = fleet.http.get_ok(&fleet.nodes[node], "/v1/query", &asked).await else {
        return Ok(None);
    };
    if answer["receipt"]["complete"] != true {
        return Ok(None);
    }
    let mut rows = answer["data"].as_array().context("rows")?.clone();
    rows.sort_by_key(|row| row["group"]["plan"].to_string());
    let plain = |row: &Value| {
        json!({
            "group": row["group"]["plan"],
            "events": row["values"]["events"],
            "sum": row["values"]["sum"].as_f64().map(|sum| sum as u64)
        })
    };
    Ok(Some(rows.iter().map(plain).collect()))
}
