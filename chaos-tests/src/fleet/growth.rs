//! Grows a fleet in the usual way: a single node that has data and accepts writes is restarted with
//! a peer port, and other nodes join it. The seed decides what goes wrong meanwhile.

use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde::Serialize;
use serde_json::Value;

use super::load::Load;
use super::nemesis::{well, whole};
use super::node::StartOptions;
use super::proxy::links::{LinkState, between};
use super::{FOUNDED_WITHIN, Fleet, FleetOptions};

/// How long the first node runs alone.
const ALONE: Duration = Duration::from_secs(2);
/// A shard must start moving to a new node within this time after the node joins.
const MOVES_WITHIN: Duration = Duration::from_secs(60);
/// Duration of a fault.
const HARMED_FOR: Duration = Duration::from_millis(1_500);
/// Options that only nodes of a cluster have.
const PEER_FLAGS: [&str; 3] = ["--peer", "--advertise", "--join"];

/// What goes wrong while replicas are being copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Mishap {
    Nothing,
    /// SIGKILL of the node that joined last.
    KillNewcomer,
    /// SIGKILL of the node that has all data.
    KillFirst,
    KillAll,
    /// SIGKILL of the last node and SIGTERM of the first; both are restarted.
    KillNewcomerRestartFirst,
    /// The last node loses its disk and comes back with the same name.
    WipeNewcomer,
    IsolateNewcomer,
    PauseFirst,
}

impl Mishap {
    pub const ALL: [Self; 8] = [
        Self::KillNewcomerRestartFirst,
        Self::Nothing,
        Self::KillFirst,
        Self::WipeNewcomer,
        Self::KillAll,
        Self::IsolateNewcomer,
        Self::KillNewcomer,
        Self::PauseFirst,
    ];

    /// Returns the mishap for a seed. Successive seeds cycle through all mishaps.
    pub fn of(seed: u64) -> Self {
        Self::ALL[(seed / GROWS_ONE_IN % Self::ALL.len() as u64) as usize]
    }
}

impl fmt::Display for Mishap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Nothing => "undisturbed",
            Self::KillNewcomer => "the last one is killed meanwhile",
            Self::KillFirst => "the first one is killed meanwhile",
            Self::KillAll => "all are killed meanwhile",
            Self::KillNewcomerRestartFirst => {
                "the last one is killed and the first one restarted meanwhile"
            }
            Self::WipeNewcomer => "the last one loses its disk meanwhile",
            Self::IsolateNewcomer => "the last one is cut off meanwhile",
            Self::PauseFirst => "the first one is paused meanwhile",
        })
    }
}

/// One run in this many starts with a single node.
pub const GROWS_ONE_IN: u64 = 4;

/// Starts the first node alone.
///
/// # Errors
/// It is not ready in time.
pub async fn start_alone(options: FleetOptions) -> Result<Fleet> {
    // The other nodes join it later.
    let fleet = Fleet::prepare(FleetOptions { initial_members: Some(1), ..options }).await?;
    let first = &fleet.nodes[0];
    first
        .set_start_options(StartOptions { without: PEER_FLAGS.to_vec(), ..StartOptions::default() })
        .await;
    first.start().await?;
    fleet.all_ready(FOUNDED_WITHIN).await?;
    Ok(fleet)
}

/// Grows the fleet from one node to its full size, and waits until every shard has all its
/// replicas.
///
/// # Errors
/// Fails if the replicas are not complete in time.
pub async fn grow(load: &Load, mishap: Mishap) -> Result<()> {
    let fleet = &load.fleet;
    load.victims.lock().extend(0..fleet.nodes.len());
    load.pause(ALONE).await;
    fleet.terminate(0).await?;
    fleet.nodes[0].set_start_options(StartOptions::default()).await;
    fleet.nodes[0].start().await?;
    fleet.all_ready(FOUNDED_WITHIN).await.context("alone, with a port for others")?;
    for node in &fleet.nodes[1..] {
        node.start().await?;
    }
    if mishap != Mishap::Nothing {
        copies_come(fleet).await?;
        disturb(load, mishap).await.with_context(|| mishap.to_string())?;
    }
    well(fleet, FOUNDED_WITHIN).await.with_context(|| format!("grown, {mishap}"))?;
    whole(fleet).await.with_context(|| format!("grown, {mishap}"))?;
    load.victims.lock().clear();
    Ok(())
}

/// Waits until a shard is moving to the last node, or has arrived there.
async fn copies_come(fleet: &Fleet) -> Result<()> {
    let newcomer = fleet.nodes.last().context("a node")?.name.as_str();
    let names = |shard: &Value, of: &str| {
        shard[of].as_array().is_some_and(|nodes| {
            nodes.iter().any(|node| *node == *newcomer || node["node"] == *newcomer)
        })
    };
    let until = fleet.until("copies are made on the last node", MOVES_WITHIN, async || {
        let cluster = fleet.cluster(0).await.map_err(|error| format!("{error:#}"))?;
        let shards = cluster["shards"].as_array().cloned().unwrap_or_default();
        if shards.iter().any(|shard| names(shard, "desired_replicas") || names(shard, "joining")) {
            Ok(())
        } else {
            Err(format!("{newcomer} gets none"))
        }
    });
    until.await.map(drop)
}

/// Injects the fault and then ends it. "First" and "last" refer to node numbers.
///
/// # Errors
/// A process cannot be controlled.
pub async fn disturb(load: &Load, mishap: Mishap) -> Result<()> {
    let (fleet, last) = (&load.fleet, load.fleet.nodes.len() - 1);
    ensure!(last > 0, "a fleet of one node does not grow");
    match mishap {
        Mishap::Nothing => {}
        Mishap::KillNewcomer | Mishap::KillFirst | Mishap::WipeNewcomer | Mishap::KillAll => {
            let victims = match mishap {
                Mishap::KillFirst => 0..1,
                Mishap::KillAll => 0..last + 1,
                _ => last..last + 1,
            };
            for victim in victims.clone() {
                fleet.nodes[victim].kill().await?;
            }
            load.pause(HARMED_FOR).await;
            for victim in victims {
                if mishap == Mishap::WipeNewcomer {
                    fleet.nodes[victim].wipe().await?;
                }
                fleet.nodes[victim].start().await?;
            }
        }
        Mishap::KillNewcomerRestartFirst => {
            fleet.nodes[last].kill().await?;
            load.pause(HARMED_FOR).await;
            fleet.terminate(0).await?;
            fleet.nodes[0].start().await?;
            fleet.nodes[last].start().await?;
        }
        Mishap::IsolateNewcomer => {
            let others: Vec<usize> = (0..last).collect();
            fleet.proxy.links.set(
                between(&[last], &others),
                LinkState { cut: true, delay: Duration::ZERO, loss: 0.0 },
            );
            load.pause(2 * HARMED_FOR).await;
            fleet.proxy.links.clear(true);
        }
        Mishap::PauseFirst => {
            fleet.nodes[0].pause().await?;
            load.pause(2 * HARMED_FOR).await;
            fleet.nodes[0].resume().await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_mishap_comes_up_among_seeds_that_begin_alone() {
        let seeds = (0..8 * GROWS_ONE_IN).step_by(GROWS_ONE_IN as usize);
        let mishaps: Vec<Mishap> = seeds.map(Mishap::of).collect();
        assert_eq!(mishaps, Mishap::ALL);
    }
}
