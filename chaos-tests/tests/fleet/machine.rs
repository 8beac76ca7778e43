//! Faults made with features of the operating system: network namespaces, a full disk, failing or
//! hanging syncs, wrong clocks. `make chaos` runs these tests as root; if something is missing they
//! fail instead of being skipped.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use tallymesh_chaos_tests::fleet::campaign::{CampaignOptions, Progress, during};
use tallymesh_chaos_tests::fleet::load::Load;
use tallymesh_chaos_tests::fleet::nemesis::machine::clock::FakeClock;
use tallymesh_chaos_tests::fleet::nemesis::machine::failing_sync::{from_sync_on, hangs_at};
use tallymesh_chaos_tests::fleet::nemesis::machine::full_disk::SmallDisk;
use tallymesh_chaos_tests::fleet::nemesis::machine::need_root;
use tallymesh_chaos_tests::fleet::nemesis::machine::network::Namespaces;
use tallymesh_chaos_tests::fleet::nemesis::{Fault, equal};
use tallymesh_chaos_tests::fleet::node::StartOptions;
use tallymesh_chaos_tests::fleet::report::Report;
use tallymesh_chaos_tests::fleet::{FOUNDED_WITHIN, Fleet};
use tallymesh_chaos_tests::process::binary;
use tokio::sync::watch;

const SEED: u64 = 3;
/// Duration of a fault.
const A_WHILE: Duration = Duration::from_secs(6);
const HEALED_WITHIN: Duration = Duration::from_secs(90);

/// Number of nodes. A single node must survive these faults too.
fn nodes() -> usize {
    std::env::var("TALLYMESH_CHAOS_NODES").ok().and_then(|text| text.parse().ok()).unwrap_or(3)
}

/// Starts a fleet with special start options, injects a fault and compares all answers at the end.
async fn endures(
    options: &CampaignOptions,
    prepare: impl AsyncFnOnce(&Fleet) -> Result<()>,
    harm: impl AsyncFnOnce(&Arc<Load>) -> Result<()>,
) -> Result<Report> {
    let fleet = Fleet::prepare(options.fleet.clone()).await?;
    prepare(&fleet).await?;
    for node in &fleet.nodes {
        node.start().await?;
    }
    fleet.all_ready(FOUNDED_WITHIN).await?;
    let fleet = Arc::new(fleet);
    let harm = async |load: &Arc<Load>, _: &mut Vec<Fault>| harm(load).await;
    let report = during(&fleet, options, &watch::Sender::new(Progress::default()), harm).await?;
    eprintln!("{report}");
    ensure!(report.passed(), "see above");
    Ok(report)
}

async fn restart(load: &Load, node: usize) -> Result<()> {
    let process = &load.fleet.nodes[node];
    // The node may have exited by itself.
    if process.ended().await.is_none() {
        process.kill().await.ok();
    }
    process.start().await?;
    well(load).await
}

/// Waits until every node is ready and all replicas are equal.
async fn well(load: &Load) -> Result<()> {
    load.fleet.all_ready(HEALED_WITHIN).await?;
    equal(&load.fleet).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: make chaos"]
async fn packets_dropped_by_the_kernel_and_pulled_cables() -> Result<()> {
    // Partitions need more than one node.
    let network = Namespaces::make(3)?;
    let mut options = CampaignOptions::new(3, SEED, binary()?);
    options.fleet.addresses = network.addresses();
    let prepare = async |fleet: &Fleet| {
        for (number, node) in fleet.nodes.iter().enumerate() {
            node.set_start_options(network.start_options(number)).await;
        }
        Ok(())
    };
    endures(&options, prepare, async |load: &Arc<Load>| {
        // Cut outgoing traffic, then incoming traffic, then a single pair of nodes, and finally
        // take a link down.
        for cuts in [vec![(0, 1), (0, 2)], vec![(1, 0), (2, 0)], vec![(1, 2), (2, 1)]] {
            for (from, to) in cuts {
                network.cut(from, to)?;
            }
            load.pause(A_WHILE).await;
            network.heal()?;
            well(load).await?;
        }
        network.plug(2, false)?;
        load.victims.lock().insert(2);
        load.pause(A_WHILE).await;
        network.plug(2, true)?;
        load.victims.lock().clear();
        well(load).await
    })
    .await
    .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: make chaos"]
async fn a_full_disk_of_one_node() -> Result<()> {
    need_root("a small disk")?;
    let dir = tempfile::tempdir()?;
    let mut options = CampaignOptions::new(nodes(), SEED, binary()?);
    options.fleet.dir = Some(dir.path().to_owned());
    let victim = nodes() / 2;
    // The log itself must run out of disk space; triggering the free-space check is not enough.
    options.fleet.settings.extend(["log.segment=1MiB", "log.max=32MiB"].map(str::to_owned));
    let disk = SmallDisk::mount(&dir.path().join(format!("n{}", victim + 1)), 400)?;
    endures(
        &options,
        async |_: &Fleet| Ok(()),
        async |load: &Arc<Load>| {
            for _ in 0..2 {
                load.victims.lock().insert(1);
                disk.fill()?;
                load.pause(A_WHILE).await;
                disk.free()?;
                // The node must recover without a restart.
                well(load).await?;
                load.victims.lock().clear();
            }
            Ok(())
        },
    )
    .await
    .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs strace: make chaos"]
async fn a_disk_whose_syncs_fail() -> Result<()> {
    let options = CampaignOptions::new(nodes(), SEED, binary()?);
    let report = endures(
        &options,
        async |fleet: &Fleet| {
            fleet.nodes[0]
                .set_start_options(from_sync_on(600, &fleet.dir().join("n1.strace"))?)
                .await;
            Ok(())
        },
        async |load: &Arc<Load>| {
            load.victims.lock().insert(0);
            let failing = async || {
                let trace = std::fs::read_to_string(load.fleet.dir().join("n1.strace"))
                    .map_err(|e| e.to_string())?;
                if trace.contains("INJECTED") {
                    Ok(())
                } else {
                    Err("no sync failed yet".to_owned())
                }
            };
            // The node may exit by itself, which is one way to stop.
            while failing().await.is_err() {
                load.pause(Duration::from_millis(100)).await;
            }
            load.pause(A_WHILE).await;
            load.fleet.nodes[0].set_start_options(StartOptions::default()).await;
            restart(load, 0).await?;
            load.victims.lock().clear();
            Ok(())
        },
    )
    .await?;
    ensure!(report.writes.ok > 0, "the others went on");
    Ok(())
}

/// A hanging sync returns neither an error nor a result: other nodes must take over the leadership,
/// and the node rejoins when the sync returns.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs strace: make chaos"]
async fn a_disk_whose_syncs_hang() -> Result<()> {
    let options = CampaignOptions::new(nodes(), SEED, binary()?);
    let report = endures(
        &options,
        async |fleet: &Fleet| {
            fleet.nodes[0]
                .set_start_options(hangs_at(600, 2 * A_WHILE, &fleet.dir().join("n1.strace"))?)
                .await;
            Ok(())
        },
        async |load: &Arc<Load>| {
            load.victims.lock().insert(0);
            while !std::fs::read_to_string(load.fleet.dir().join("n1.strace"))?.contains("DELAYED")
            {
                load.pause(Duration::from_millis(100)).await;
            }
            well(load).await?;
            load.victims.lock().clear();
            load.pause(A_WHILE / 3).await;
            Ok(())
        },
    )
    .await?;
    ensure!(report.writes.ok > 0, "the others went on");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs libfaketime: make chaos"]
async fn clocks_that_are_off_and_jump() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut options = CampaignOptions::new(nodes(), SEED, binary()?);
    options.fleet.dir = Some(dir.path().to_owned());
    let clocks: Vec<FakeClock> = (1..=nodes())
        .map(|node| FakeClock::new(dir.path(), &format!("n{node}")))
        .collect::<Result<_>>()?;
    let prepare = async |fleet: &Fleet| {
        for (node, clock) in fleet.nodes.iter().zip(&clocks) {
            node.set_start_options(clock.start_options()?).await;
        }
        Ok(())
    };
    endures(&options, prepare, async |load: &Arc<Load>| {
        // No clock falls behind by more than the tolerance for future timestamps, so no event is
        // rejected.
        for (node, offset) in [
            (0, "+30s"),
            (1, "-90s"),
            (2, "+20m"),
            (0, "-40m"),
            (1, "+3h"),
            (2, "+0"),
            (0, "+0"),
            (1, "+0"),
        ] {
            clocks[node % clocks.len()].set(offset)?;
            load.pause(A_WHILE / 3).await;
        }
        well(load).await
    })
    .await
    .map(drop)
}
