//! Tests reading raw events: every node returns each acked event exactly once, even after a node
//! was lost.

use std::collections::BTreeMap;
use std::fmt::Write;

use anyhow::{Context, Result, ensure};
use tallymesh_chaos_tests::fleet::load::SEND_TIME_MAX;
use tallymesh_chaos_tests::fleet::node::http::{Body, Sent};
use tallymesh_chaos_tests::fleet::{Fleet, FleetOptions, LOOK_EVERY};
use tallymesh_chaos_tests::process::binary;

use crate::test_cluster::{PATIENCE, SHARDS};

/// Events from many sources, so that they are spread over all shards.
fn lines(ids: std::ops::Range<usize>) -> Result<Vec<u8>> {
    let mut body = String::new();
    for id in ids {
        writeln!(
            body,
            r#"{{"event":"buy","event_id":"{id}","source":"s{}","user_id":"u{}","plan":"p{}"}}"#,
            id % 40,
            id % 7,
            id % 5
        )?;
    }
    Ok(body.into_bytes())
}

/// Sends events until they are acked. Returns how many were new.
pub async fn send(fleet: &Fleet, node: usize, ids: std::ops::Range<usize>) -> Result<u64> {
    let bytes = lines(ids)?;
    let acked = async {
        loop {
            let body =
                Body { bytes: bytes.clone(), content_type: "application/x-ndjson", gzip: false };
            if let Sent::Acked(ack) = fleet.http.send(&fleet.nodes[node], body, SEND_TIME_MAX).await
            {
                return ack["count"].as_u64().context("a count");
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    };
    tokio::time::timeout(PATIENCE, acked).await?
}

/// How often each event is returned, by id, over all pages.
async fn found(fleet: &Fleet, node: usize, filter: &str) -> Result<BTreeMap<usize, usize>> {
    let (mut found, mut cursor) = (BTreeMap::new(), None::<String>);
    loop {
        let mut asked = vec![("metric", "buy"), ("limit", "190"), ("filter", filter)];
        asked.extend(cursor.as_deref().map(|cursor| ("cursor", cursor)));
        let page = fleet.http.get_ok(&fleet.nodes[node], "/v1/events", &asked).await?;
        ensure!(page["receipt"]["complete"] == true, "{}", page["receipt"]);
        for event in page["data"].as_array().context("events")? {
            let id = event["event_id"].as_str().context("an id")?.parse()?;
            ensure!(event["properties"]["plan"] == format!("p{}", id % 5), "{event}");
            *found.entry(id).or_default() += 1;
        }
        cursor = page["cursor"].as_str().map(str::to_owned);
        if cursor.is_none() {
            return Ok(found);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_acked_event_is_kept_once_whoever_was_lost() -> Result<()> {
    let fleet =
        Fleet::start(FleetOptions { shards: SHARDS, ..FleetOptions::new(3, binary()?) }).await?;
    ensure!(send(&fleet, 0, 0..500).await? == 500);
    // Resend some of the events, along with new ones, to another node.
    ensure!(send(&fleet, 1, 300..800).await? == 300);
    let mut sent = 800;
    for lost in 0..3 {
        fleet.nodes[lost].kill().await?;
        let other = (lost + 1) % 3;
        send(&fleet, other, sent - 100..sent + 100).await?;
        sent += 100;
        fleet.nodes[lost].start().await?;
        fleet.all_ready(PATIENCE).await?;
        let once: BTreeMap<usize, usize> = (0..sent).map(|id| (id, 1)).collect();
        for node in 0..3 {
            let kept = found(&fleet, node, "!source:none").await?;
            ensure!(kept == once, "asked {node} after {lost} was lost: {kept:?}");
        }
    }
    let of_plan = found(&fleet, 0, "plan:p3").await?;
    ensure!(of_plan.keys().copied().eq((3..sent).step_by(5)), "{of_plan:?}");
    Ok(())
}
