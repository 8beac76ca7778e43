//! Probes: one client for each node and shard that keeps sending single events, to detect when a
//! shard accepts no writes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::time::MissedTickBehavior;

use super::{Load, What};
use crate::fleet::load::stream::{Batch, Shape};
use crate::fleet::load::token;
use crate::fleet::node::Life;
use crate::fleet::wall_clock::wall_ms;

/// The writer number of the first probe.
const FIRST_PROBE: u16 = 10_000;
/// Maximum number of home keys to try when looking for one for each shard.
const KEYS_MAX: u16 = 2_000;

/// Finds, for each shard, the number of a home key that maps to it. It does so by sending events,
/// as a client would.
///
/// # Errors
/// An ack is missing, or some shard received nothing.
pub async fn find_keys(load: &Load, shards: u16) -> Result<Vec<u16>> {
    let mut keys: BTreeMap<u64, u16> = BTreeMap::new();
    let mut up = Vec::new();
    for (number, node) in load.fleet.nodes.iter().enumerate() {
        if node.life().await == Life::Up {
            up.push(number);
        }
    }
    ensure!(!up.is_empty(), "no node runs");
    for key in 0..KEYS_MAX {
        if keys.len() == usize::from(shards) {
            break;
        }
        let batch = Batch {
            writer: FIRST_PROBE - 1,
            number: key.into(),
            made_ms: wall_ms(),
            shape: Shape::Probe { key },
        };
        let (place, request) = load.open(batch);
        let node = up[usize::from(key) % up.len()];
        let ack = load.attempt(place, &request, node, What::Write).await;
        let ack =
            ack.with_context(|| format!("a first event was not acked: {:?}", load.reasons()))?;
        let positions = token::positions(ack["token"].as_str().context("token")?)?;
        ensure!(positions.len() == 1, "one event lies in one shard: {positions:?}");
        keys.entry(positions[0].0).or_insert(key);
    }
    ensure!(
        keys.keys().copied().eq(0..u64::from(shards)),
        "of {shards} shards only {:?} got any of {KEYS_MAX} keys",
        keys.keys()
    );
    Ok(keys.into_values().collect())
}

/// Probes one shard through one node until the run ends. Pauses while that node is known not to be
/// ready.
pub async fn run(load: Arc<Load>, node: usize, shard: u16, key: u16, every: Duration) {
    let (nodes, shards) = (load.fleet.nodes.len() as u32, load.watch.shards);
    let writer = FIRST_PROBE + (node as u16) * shards + shard;
    // Probes are spread evenly in time, to notice a gap as early as possible.
    let offset = every.mul_f64(
        f64::from(node as u32 * u32::from(shards) + u32::from(shard))
            / f64::from(nodes * u32::from(shards)),
    );
    if !load.pause(offset).await {
        return;
    }
    let mut ticks = tokio::time::interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for number in 0.. {
        tokio::select! {
            _ = ticks.tick() => {}
            () = load.stop.cancelled() => return,
        }
        if !load.watch.takes_requests(node) {
            continue;
        }
        let (place, request) =
            load.open(Batch { writer, number, made_ms: wall_ms(), shape: Shape::Probe { key } });
        load.attempt(place, &request, node, What::Probe { shard }).await;
    }
}
