//! Short campaigns on one, three and five nodes, each with a selection of faults. For long ones use
//! `make chaos` or `tallymesh chaos`.

use std::time::Duration;

use anyhow::Result;
use tallymesh_chaos_tests::fleet::campaign::{CampaignOptions, Progress, run};
use tallymesh_chaos_tests::fleet::load::pace::SLOW;
use tallymesh_chaos_tests::fleet::nemesis::plan::Kind;
use tallymesh_chaos_tests::fleet::report::Report;
use tallymesh_chaos_tests::process::binary;
use tokio::sync::watch;

use crate::test_cluster::light_campaign;

/// A leader's lease lasts one and a half seconds, so a change that takes longer was an election and
/// not a leadership transfer. At least half of the transfers must be far quicker, unless the
/// machine is much slower than idle, in which case nothing can be concluded.
const ELECTION_MS: f64 = 1_200.0;

pub async fn passes(options: &CampaignOptions) -> Result<Report> {
    for step in options.schedule() {
        eprintln!("will {step}");
    }
    let report = run(options, &watch::Sender::new(Progress::default())).await?;
    eprintln!("{report}");
    anyhow::ensure!(report.passed(), "seed {}: see above", report.seed);
    Ok(report)
}

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_keep_their_promises_through_a_kill_a_pause_and_a_cut() -> Result<()> {
    let mut options = light_campaign(2)?;
    options.kinds = vec![Kind::KillLeader, Kind::Pause, Kind::Isolate];
    options.steps_max = Some(3);
    options.lasts_max = Duration::from_secs(4);
    passes(&options).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make chaos"]
async fn three_nodes_keep_their_promises_through_kills_pauses_cuts_and_restarts() -> Result<()> {
    let mut options = light_campaign(2)?;
    options.kinds = vec![
        Kind::KillLeader,
        Kind::Pause,
        Kind::Isolate,
        Kind::OneWay,
        Kind::NonTransitive,
        Kind::Restart,
        Kind::Kill,
        Kind::Wipe,
        Kind::Drain,
    ];
    options.steps_max = Some(9);
    options.lasts_max = Duration::from_secs(4);
    passes(&options).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make chaos"]
async fn three_nodes_keep_their_promises_over_tls() -> Result<()> {
    let mut options = light_campaign(4)?;
    options.fleet.tls = true;
    options.kinds = vec![Kind::KillLeader, Kind::Isolate, Kind::Restart, Kind::Wipe];
    options.steps_max = Some(4);
    options.lasts_max = Duration::from_secs(2);
    passes(&options).await.map(drop)
}

/// Returns the options for a five-node campaign. It uses fewer shards than usual, because any shard
/// can reveal the bugs in question, and all nodes may have to share two processors.
fn five(seed: u64, replication: &str, kinds: &[Kind]) -> Result<CampaignOptions> {
    let mut options = CampaignOptions::new(5, seed, binary()?);
    options.fleet.shards = 4;
    replication.clone_into(&mut options.fleet.replication);
    options.kinds = kinds.to_vec();
    options.steps_max = Some(kinds.len());
    options.lasts_max = Duration::from_secs(3);
    Ok(options)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make chaos"]
async fn five_nodes_with_five_copies_outlive_two_at_once_and_hand_over_without_an_election()
-> Result<()> {
    let kinds = [Kind::KillMinority, Kind::IsolateMinority, Kind::Restart, Kind::Drain];
    let report = passes(&five(1, "5", &kinds)?).await?;
    for kind in [Kind::Restart, Kind::Drain] {
        let gap = report.faults[&kind].write_gap;
        let (took, slower) = (gap.p50, report.times_slower);
        anyhow::ensure!(
            took < ELECTION_MS * slower.max(1.0) || slower > SLOW,
            "{kind}: half of the write gaps took {took} ms and more: that is an election \
             ({slower} times slower than idle)"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make chaos"]
async fn five_nodes_with_three_copies_move_shards_and_lose_two_nodes_at_once() -> Result<()> {
    passes(&five(2, "3", &[Kind::Move, Kind::KillMinority, Kind::Drain, Kind::Move])?)
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn one_node_keeps_its_promises_through_kills_and_pauses() -> Result<()> {
    let mut options = CampaignOptions::new(1, 1, binary()?);
    options.kinds = vec![Kind::KillLeader, Kind::Pause];
    options.steps_max = Some(4);
    options.lasts_max = Duration::from_secs(2);
    passes(&options).await.map(drop)
}
