//! Helpers for the single-fault tests: a cluster, small numbers of writes, and the comparison at
//! the end.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tallymesh_chaos_tests::fleet::campaign::CampaignOptions;
use tallymesh_chaos_tests::fleet::load::ledger::{Ledger, Place};
use tallymesh_chaos_tests::fleet::load::stream::{Batch, DEFINITIONS, Request, Shape};
use tallymesh_chaos_tests::fleet::load::{Load, What, writers};
use tallymesh_chaos_tests::fleet::node::http::HttpOutcome;
use tallymesh_chaos_tests::fleet::verify::truth::Truth;
use tallymesh_chaos_tests::fleet::verify::verify;
use tallymesh_chaos_tests::fleet::wall_clock::wall_ms;
use tallymesh_chaos_tests::fleet::watch::Watch;
use tallymesh_chaos_tests::fleet::{Findings, Fleet, FleetOptions, all_time};
use tallymesh_chaos_tests::patience::Patience;
use tallymesh_chaos_tests::process::binary;
use tokio::time::Instant;

/// Time limit on an idle machine.
pub const PATIENCE: Duration = Duration::from_secs(60);
/// Pause before a batch is sent again.
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// The query time limit at the node is three seconds, but on a busy machine the answer may take
/// longer.
const COUNT_TIME_MAX: Duration = Duration::from_secs(40);
/// Fewer shards than the default. Every node still leads one, and the tests use half the CPU.
pub const SHARDS: u16 = 4;
const SEED: u64 = 5;
const EVENTS_MAX: u16 = 200;

pub struct TestCluster {
    pub fleet: Arc<Fleet>,
    pub load: Arc<Load>,
    findings: Findings,
    number: u32,
}

pub fn options(nodes: usize) -> Result<FleetOptions> {
    let mut options = FleetOptions { shards: SHARDS, ..FleetOptions::new(nodes, binary()?) };
    DEFINITIONS.clone_into(&mut options.config);
    Ok(options)
}

/// A campaign on three nodes with a light load. It runs in a debug build beside other tests, on
/// what may be two slow processors; with the usual load it would spend minutes on catching up.
pub fn light_campaign(seed: u64) -> Result<CampaignOptions> {
    let mut options = CampaignOptions::new(3, seed, binary()?);
    (options.fleet.shards, options.writers) = (SHARDS, 3);
    options.writing.batches_per_second = 3.0;
    options.read_every = Duration::from_millis(250);
    Ok(options)
}

impl TestCluster {
    /// Starts a cluster and waits until it is ready.
    pub async fn start(options: FleetOptions) -> Result<Self> {
        Ok(Self::at(Fleet::start(options).await?))
    }

    pub fn at(fleet: Fleet) -> Self {
        let (fleet, findings, began) = (Arc::new(fleet), Findings::default(), Instant::now());
        let watch = Arc::new(Watch::new(fleet.clone(), findings.clone(), began));
        let ledger = Ledger::new(SEED, findings.clone());
        let load = Arc::new(Load::new(fleet.clone(), watch, ledger, findings.clone(), began));
        Self { fleet, load, findings, number: 0 }
    }

    fn open(&mut self, node: usize) -> (Place, Request) {
        self.number += 1;
        let shape = Shape::Mixed { events_max: EVENTS_MAX, late_percent: 10 };
        self.load.open(Batch {
            writer: node as u16,
            number: self.number,
            made_ms: wall_ms(),
            shape,
        })
    }

    /// Sends one batch. Returns whether it was acked.
    pub async fn write(&mut self, node: usize) -> bool {
        let (place, request) = self.open(node);
        self.load.attempt(place, &request, node, What::Write).await.is_some()
    }

    /// Sends this many batches to each of the nodes; all must be acked there. On a busy machine a
    /// shard may be without a leader for a moment; the batch is then sent again, as clients do.
    pub async fn write_some(&mut self, nodes: &[usize], batches: usize) -> Result<()> {
        for _ in 0..batches {
            for &node in nodes {
                let ((place, request), mut patience) = (self.open(node), Patience::new(PATIENCE));
                while self.load.attempt(place, &request, node, What::Write).await.is_none() {
                    ensure!(
                        !patience.is_over().await,
                        "n{} does not ack: {:?}\n{}",
                        node + 1,
                        self.load.reasons(),
                        self.fleet.logs()
                    );
                    tokio::time::sleep(RETRY_AFTER).await;
                }
            }
        }
        Ok(())
    }

    /// Counts all events through one node.
    pub async fn count(&self, node: usize, partial: &str) -> HttpOutcome {
        let mut query = vec![("metric", "*"), ("partial", partial), ("timeout_ms", "3000")];
        query.extend(all_time());
        self.fleet.http.ask(&self.fleet.nodes[node], "/v1/query", &query, COUNT_TIME_MAX).await
    }

    /// Waits until everything is acked, then compares every answer of every node.
    pub async fn settle_and_compare(&self) -> Result<()> {
        self.fleet.all_ready(PATIENCE).await?;
        writers::settle(&self.load).await?;
        let verdict = verify(&self.fleet, &Truth::of(&self.load.ledger)).await?;
        ensure!(
            verdict.differences.is_empty(),
            "{}\n{}",
            verdict.differences.join("\n"),
            self.fleet.logs()
        );
        ensure!(self.findings.list().is_empty(), "{}", self.findings.list().join("\n"));
        Ok(())
    }

    /// Waits until this text appears in the node's log since its last start.
    pub async fn logged(&self, node: usize, text: &str) -> Result<()> {
        let log = &self.fleet.nodes[node];
        let said = async || {
            let whole = std::fs::read_to_string(&log.log).map_err(|e| e.to_string())?;
            let last = whole
                .rsplit(&format!("---- {} starts", log.name))
                .next()
                .unwrap_or_default()
                .to_owned();
            if last.contains(text) {
                Ok(())
            } else {
                Err(format!("{} did not say `{text}`", log.name))
            }
        };
        let mut patience = Patience::new(PATIENCE);
        while let Err(missing) = said().await {
            ensure!(!patience.is_over().await, "{missing}\n{}", log.log_tail());
            tokio::time::sleep(tallymesh_chaos_tests::fleet::LOOK_EVERY).await;
        }
        Ok(())
    }
}

/// Checks that `/ready` of a node fails now and still fails after `time`.
pub async fn stays_unready(fleet: &Fleet, node: usize, time: Duration) -> Result<String> {
    let began = Instant::now();
    loop {
        let said = fleet.http.ready(&fleet.nodes[node]).await;
        let why = said.err().with_context(|| {
            format!("{} is ready and must not be\n{}", fleet.nodes[node].name, fleet.logs())
        })?;
        if began.elapsed() > time {
            return Ok(why);
        }
        tokio::time::sleep(tallymesh_chaos_tests::fleet::LOOK_EVERY).await;
    }
}
