//! Writers send batches of all sizes to all nodes. They retry after failures, and sometimes send a
//! batch again although it was acked.

use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::readers::read_back;
use super::{Load, What};
use crate::fleet::load::ledger::Place;
use crate::fleet::load::stream::{Batch, Request, Shape, request};
use crate::fleet::node::http::Body;
use crate::fleet::wall_clock::wall_ms;
use crate::patience::Patience;

/// Maximum number of immediate retries. After that, a batch waits until the end of the run.
const RETRIES_MAX: u32 = 4;
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// Share of the acked batches that are read back from another node, with their token.
const READ_BACK: f64 = 0.05;
/// If a batch is not acked within this time at the end, the fleet has not recovered.
const SETTLED_WITHIN: Duration = Duration::from_secs(120);
const SETTLING_AT_ONCE: usize = 16;

/// Behaviour of one writer.
#[derive(Clone, Copy, Debug)]
pub struct WriterOptions {
    pub batches_per_second: f64,
    pub events_max: u16,
    /// Percentage of events that are late, by up to [`LATE_MS_MAX`](super::stream::LATE_MS_MAX).
    pub late_percent: u8,
    /// Share of the acked batches that are sent again, or sent to two nodes at once.
    pub duplicates: f64,
}

/// Writes until the run ends. The writer prefers one node and uses others while that is not ready,
/// as behind a load balancer.
pub async fn run(load: Arc<Load>, writer: u16, options: WriterOptions) {
    let mut random = StdRng::seed_from_u64(load.ledger.seed ^ u64::from(writer) << 48);
    let mut ticks =
        tokio::time::interval(Duration::from_secs_f64(1.0 / options.batches_per_second));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let home = usize::from(writer) % load.fleet.nodes.len();
    for number in 0.. {
        tokio::select! {
            _ = ticks.tick() => {}
            () = load.stop.cancelled() => return,
        }
        let shape =
            Shape::Mixed { events_max: options.events_max, late_percent: options.late_percent };
        let batch = Batch { writer, number, made_ms: wall_ms(), shape };
        let (place, request) = load.open(batch);
        let node = load.watch.ready_node(home, &mut random);
        let acked = if random.random_bool(options.duplicates) {
            // The batch is sent to two nodes at once: each event must be counted exactly once.
            let other = load.watch.ready_node(node + 1, &mut random);
            let (one, two) = tokio::join!(
                load.attempt(place, &request, node, What::Write),
                load.attempt(place, &request, other, What::Write)
            );
            one.or(two)
        } else {
            load.attempt(place, &request, node, What::Write).await
        };
        if let Some(token) = acked.as_ref().and_then(|ack| ack["token"].as_str())
            && random.random_bool(READ_BACK)
        {
            let other = load.watch.ready_node(node + 1, &mut random);
            read_back(&load, other, writer, token).await;
        }
        match acked {
            Some(_) if random.random_bool(options.duplicates) => {
                let other = load.watch.ready_node(node + 1, &mut random);
                load.attempt(place, &request, other, What::Write).await;
            }
            // Half of the clients retry at once, the others much later.
            None if random.random_bool(0.5) => {
                retry(&load, place, &request, node, &mut random).await
            }
            _ => {}
        }
    }
}

async fn retry(load: &Load, place: Place, request: &Request, node: usize, random: &mut StdRng) {
    for attempt in 1..=RETRIES_MAX {
        if !load.pause(RETRY_AFTER * attempt).await {
            return;
        }
        let node = load.watch.ready_node(node + attempt as usize, random);
        if load.attempt(place, request, node, What::Write).await.is_some() {
            return;
        }
    }
}

/// Sends all batches without an ack again until they are acked. Returns how many there were.
///
/// # Errors
/// They are not acked in time, although the fleet should be healthy.
pub async fn settle(load: &Arc<Load>) -> Result<usize> {
    let open = load.ledger.still_open();
    let mut tasks = JoinSet::new();
    for (count, &place) in open.iter().enumerate() {
        if tasks.len() == SETTLING_AT_ONCE {
            tasks.join_next().await.context("a task")???;
        }
        tasks.spawn(settle_one(load.clone(), place, count));
    }
    while let Some(settled) = tasks.join_next().await {
        settled??;
    }
    Ok(open.len())
}

async fn settle_one(load: Arc<Load>, place: Place, first_node: usize) -> Result<()> {
    let mut patience = Patience::new(SETTLED_WITHIN);
    let request = request(load.ledger.seed, &load.ledger.batch(place));
    for node in (0..load.fleet.nodes.len()).cycle().skip(first_node % load.fleet.nodes.len()) {
        if load.attempt(place, &request, node, What::Write).await.is_some() {
            break;
        }
        let left = load.ledger.still_open().len();
        let waited = patience.waited();
        ensure!(
            !patience.is_over().await,
            "{left} batches are not acked {waited:.0?} after the faults: {:?}",
            load.reasons()
        );
        tokio::time::sleep(RETRY_AFTER).await;
    }
    Ok(())
}

pub fn body(request: &Request) -> Body {
    let content_type = if request.is_lines { "application/x-ndjson" } else { "application/json" };
    let bytes = request.text.as_bytes();
    if !request.gzip {
        return Body { bytes: bytes.to_vec(), content_type, gzip: false };
    }
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    match encoder.write_all(bytes).and_then(|()| encoder.finish()) {
        Ok(bytes) => Body { bytes, content_type, gzip: true },
        // Writing to memory cannot fail.
        Err(_) => Body { bytes: bytes.to_vec(), content_type, gzip: false },
    }
}
