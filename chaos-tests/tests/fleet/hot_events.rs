//! Tests traffic that consists mostly of one event name, such as page views. The load must be
//! spread over all shards, and answers must stay correct during the change.

use std::fmt::Write;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tallymesh_chaos_tests::fleet::campaign::CampaignOptions;
use tallymesh_chaos_tests::fleet::load::SEND_TIME_MAX;
use tallymesh_chaos_tests::fleet::node::Life;
use tallymesh_chaos_tests::fleet::node::http::{Body, Sent, single};
use tallymesh_chaos_tests::fleet::wall_clock::wall_ms;
use tallymesh_chaos_tests::fleet::{Fleet, FleetOptions};
use tallymesh_chaos_tests::process::binary;

use super::test_cluster::PATIENCE;

/// Builds a request body in which nine out of ten events are page views, as a browser sends them.
fn body(ids: std::ops::Range<u64>, at_ms: i64) -> Result<Vec<u8>> {
    let mut body = String::new();
    for id in ids {
        match id % 10 {
            0 => writeln!(
                body,
                r#"{{"event":"click","event_id":"{id}","timestamp":{at_ms},"source":"s{}"}}"#,
                id / 10 % 200
            )?,
            _ => writeln!(
                body,
                r#"{{"event":"page_view","event_id":"{id}","timestamp":{at_ms},"user_id":"u{}"}}"#,
                id % 999
            )?,
        }
    }
    Ok(body.into_bytes())
}

/// Sends events until they are acked. Returns how many were new.
async fn send(fleet: &Fleet, node: usize, bytes: &[u8]) -> Result<u64> {
    let acked = async {
        for node in (0..fleet.nodes.len()).cycle().skip(node) {
            let body =
                Body { bytes: bytes.to_vec(), content_type: "application/x-ndjson", gzip: false };
            match fleet.http.send(&fleet.nodes[node], body, SEND_TIME_MAX).await {
                Sent::Acked(ack) => return ack["count"].as_u64().context("a count"),
                Sent::Refused(_) | Sent::Unknown(_) => {
                    tokio::time::sleep(Duration::from_millis(50)).await
                }
            }
        }
        anyhow::bail!("there are no nodes")
    };
    tokio::time::timeout(PATIENCE, acked).await?
}

async fn events_of_shards(fleet: &Fleet, node: usize) -> Result<Vec<f64>> {
    let cluster = fleet.cluster(node).await?;
    cluster["shards"]
        .as_array()
        .context("shards")?
        .iter()
        .map(|shard| shard["events"].as_f64().context("events"))
        .collect()
}

/// The next node that is up.
async fn up(fleet: &Fleet, from: usize) -> usize {
    let nodes = fleet.nodes.len();
    for node in (0..nodes).map(|further| (from + further) % nodes) {
        if fleet.nodes[node].life().await == Life::Up
            && fleet.http.ready(&fleet.nodes[node]).await.is_ok()
        {
            return node;
        }
    }
    from % nodes
}

async fn counted(fleet: &Fleet, node: usize) -> Result<u64> {
    let asked = [("metric", "*"), ("agg", "count"), ("range", "2h")];
    Ok(single(&fleet.http.get_ok(&fleet.nodes[node], "/v1/query", &asked).await?, "count")? as u64)
}

/// Returns the load of the busiest shard relative to the average.
fn hottest(now: &[f64], before: &[f64]) -> f64 {
    let new: Vec<f64> = now.iter().zip(before).map(|(now, before)| now - before).collect();
    new.iter().fold(0.0, |a: f64, b| a.max(*b)) * new.len() as f64 / new.iter().sum::<f64>()
}

#[tokio::test(flavor = "multi_thread")]
async fn several_shards_count_a_name_from_the_start_and_know_resends_whoever_takes_them()
-> Result<()> {
    let mut options = FleetOptions::new(3, binary()?);
    options.settings.push("hot_events.shards={ page_view = 16 }".to_owned());
    let fleet = Fleet::start(options).await?;
    let body = body(0..20_000, wall_ms())?;
    for (chunk, lines) in
        body.split_inclusive(|byte| *byte == b'\n').collect::<Vec<_>>().chunks(5_000).enumerate()
    {
        ensure!(send(&fleet, chunk, &lines.concat()).await? == 5_000);
    }
    let shards = events_of_shards(&fleet, 0).await?;
    ensure!(hottest(&shards, &vec![0.0; shards.len()]) < 2.0, "{shards:?}");
    fleet.nodes[1].kill().await?;
    for lines in body.split_inclusive(|byte| *byte == b'\n').collect::<Vec<_>>().chunks(7_000) {
        ensure!(send(&fleet, 2, &lines.concat()).await? == 0, "they were counted before");
    }
    ensure!(counted(&fleet, 0).await? == 20_000);
    Ok(())
}

/// Events per second.
const RATE: u64 = 1_500;
const COOL_WITHIN: Duration = Duration::from_secs(15 * 60);
/// Period over which the load of shards is compared, in seconds.
const COMPARED: u64 = 20;

/// Checks the promised balance: after at most 15 minutes, no shard gets more than twice the average
/// load. Every answer along the way is correct, although nodes are killed and events are sent
/// again.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make chaos-figures"]
async fn a_site_that_begins_in_one_shard_is_spread_while_it_is_counted() -> Result<()> {
    let mut options = FleetOptions::new(3, binary()?);
    options.settings.push("ingest.future_tolerance=1s".to_owned());
    let fleet = Fleet::start(options).await?;
    let (began, mut sent, mut earlier, mut before) =
        (tokio::time::Instant::now(), 0u64, Vec::<Vec<u8>>::new(), Vec::new());
    let mut ticks = tokio::time::interval(Duration::from_secs(1));
    let mut cool = None;
    for second in 0u64.. {
        ticks.tick().await;
        let lines = body(sent..sent + RATE, wall_ms())?;
        let counted_now = send(&fleet, second as usize % 3, &lines).await?;
        ensure!(counted_now <= RATE, "{counted_now}");
        sent += RATE;
        // Sends recent events again at once, to another node.
        let again = send(&fleet, (second as usize + 1) % 3, &lines).await?;
        ensure!(again == 0, "{again} of {RATE} counted twice in second {second}");
        if let Some(older) = earlier.get((second * 7 % 180) as usize) {
            let again = send(&fleet, (second as usize + 2) % 3, older).await?;
            ensure!(again == 0, "{again} of an earlier second counted twice in second {second}");
        }
        earlier.insert(0, lines);
        earlier.truncate(180);
        let asked = up(&fleet, second as usize % 3).await;
        let all = counted(&fleet, asked).await?;
        ensure!(all == sent, "{all} counted of {sent} in second {second}");
        if second % COMPARED == 0 {
            let now = events_of_shards(&fleet, asked).await?;
            if !before.is_empty() {
                let times = hottest(&now, &before);
                eprintln!(
                    "{:>4} s: the hottest shard gets {times:.2} times the average",
                    began.elapsed().as_secs()
                );
                if times < 2.0 {
                    cool.get_or_insert(began.elapsed());
                }
            }
            before = now;
        }
        match second % 45 {
            20 => fleet.nodes[(second / 45) as usize % 3].kill().await?,
            24 => fleet.nodes[(second / 45) as usize % 3].start().await?,
            _ => {}
        }
        if cool.is_some_and(|cool| began.elapsed() > cool + Duration::from_secs(60)) {
            break;
        }
        ensure!(began.elapsed() < COOL_WITHIN, "some shard still gets more than twice the average");
    }
    eprintln!("no more than twice the average after {cool:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make chaos-figures"]
async fn a_fleet_keeps_its_promises_while_its_names_are_given_to_more_shards() -> Result<()> {
    let mut options = CampaignOptions::new(3, 36, binary()?);
    options.fleet.settings.push("ingest.future_tolerance=10s".to_owned());
    options.time = Duration::from_secs(200);
    options.lasts_max = Duration::from_secs(4);
    options.asked_then =
        Some(json!({"set": {"hot_events.shards": "{ page_view = 16, purchase = 4, click = 8 }"}}));
    super::all_faults::passes(&options).await.map(drop)
}
