//! `tallymesh chaos`: runs a cluster on this machine, injects faults by a schedule derived from a
//! seed, and checks every answer against an independent count.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::json;
use tallymesh_chaos_tests::fleet::campaign::{
    CampaignOptions, Progress as RunProgress, run as run_campaign,
};
use tallymesh_chaos_tests::fleet::growth::{GROWS_ONE_IN, Mishap};
use tallymesh_chaos_tests::fleet::nemesis::plan::Kind;
use tallymesh_chaos_tests::fleet::report::Report;
use tallymesh_chaos_tests::fleet::report::gaps::Times;
use tokio::sync::watch;

use crate::client::CliError;
use crate::interrupted;
use crate::output::progress::{Progress, Unit};
use crate::output::{Format, OutputArgs, Table, print_json, print_text};

const EXAMPLES: &str = "\
Examples:
  Inject all kinds of faults into three nodes for five minutes:
    tallymesh chaos --minutes 5

  Repeat a run with its seed:
    tallymesh chaos --minutes 5 --seed 7

  Only show the schedule:
    tallymesh chaos --minutes 5 --seed 7 --plan

  Kill only leaders, and print the report as JSON:
    tallymesh chaos --minutes 10 --faults kill-leader -o json

  Saturate the machine without faults, to check that no node is wrongly declared dead:
    tallymesh chaos --minutes 30 --no-faults --writers 12 --rate 200 --batch 100

  With mutual TLS between the nodes:
    tallymesh chaos --minutes 5 --tls

  Export to ClickHouse, which is also killed and must end up with every event exactly once \
                        (`ops/setup.sh --clickhouse` installs it):
    tallymesh chaos --minutes 5 --clickhouse

  With history on an S3 server that fails in many ways, read back with DuckDB (`ops/setup.sh --s3` \
                        and `--duckdb` install them):
    tallymesh chaos --minutes 5 --store

  With another S3 server (`ops/setup.sh --seaweedfs` installs it) and disks that fill up, as root:
    tallymesh chaos --minutes 5 --store seaweedfs --small-disks

  Upgrade from an older build, one node at a time, between the other faults:
    tallymesh chaos --minutes 5 --store --upgrade-from ./tallymesh-old

  With your own S3 server, and only storage faults:
    tallymesh chaos --minutes 5 --store 's3://bucket/chaos?endpoint=http://10.0.0.9:9000' --faults \
                        store-away,store-denied,damage

  Start with a single node that holds data, and grow the cluster during a fault; every fourth seed \
                        does this by default:
    tallymesh chaos --minutes 2 --grow

Exits with 0 if no event was lost or counted twice and every query result was either correct or \
                        marked as incomplete. Otherwise exits with 1 and keeps the nodes' logs and \
                        data; see the report for details.";

/// Inject faults into a cluster on this machine, and check every query result against an
/// independent count.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct ChaosArgs {
    /// Duration in minutes, after which no new faults are injected
    #[arg(long, value_name = "M", default_value_t = 5.0)]
    minutes: f64,
    /// Seed for the fault schedule and the events [default: random; printed at startup]
    #[arg(long, value_name = "S")]
    seed: Option<u64>,
    /// Number of nodes
    #[arg(
        long,
        value_name = "N",
        default_value_t = 3,
        value_parser = clap::value_parser!(u8).range(1..=9)
    )]
    nodes: u8,
    /// Kinds of faults, comma-separated: kill-leader, kill, kill-all, kill-majority, pause,
    /// isolate, one-way, non-transitive, slow, restart, rolling, wipe, drain, damage-snapshots,
    /// delete-files, out-of-files, set-back and set-back-all (roll disks back by seconds),
    /// kill-minority and isolate-minority (with five nodes or more), move (with more nodes than
    /// replicas); with --store also store-errors (500, 503, 409, 412), store-slow,
    /// store-lost-answers, store-denied (credentials), store-away, store-cut-off (only one leader
    /// is denied, long enough to hand its shards over), damage (flipped bits in files); with
    /// --small-disks also disk-full; with --upgrade-from also upgrade [default: all that the
    /// cluster is large enough for]
    #[arg(long, value_name = "KIND,...", value_delimiter = ',')]
    faults: Vec<Kind>,
    /// Do not inject faults, so that any failure is spontaneous
    #[arg(long, conflicts_with = "faults")]
    no_faults: bool,
    /// Number of replicas per shard
    #[arg(long, value_name = "N", default_value = "auto")]
    replication: String,
    /// Use mutual TLS between the nodes, with a new CA
    #[arg(long)]
    tls: bool,
    /// Export to a ClickHouse server and inject faults into it too
    #[arg(long)]
    clickhouse: bool,
    /// Store history on an S3 server, through a proxy that injects faults. Starts moto, or
    /// the other server if you pass `seaweedfs`. For your own, pass
    /// s3://bucket/prefix?endpoint=http://host:port, with credentials in AWS_ACCESS_KEY_ID and
    /// AWS_SECRET_ACCESS_KEY
    #[arg(long, value_name = "URL", num_args = 0..=1, conflicts_with = "grow")]
    store: Option<Option<String>>,
    /// Give each node a disk of 1 GiB in memory, which the fault disk-full fills up. Needs root.
    /// After a failure, only the logs are kept
    #[arg(long, requires = "store")]
    small_disks: bool,
    /// Start all nodes with this older build. The fault upgrade replaces it on one node, and the
    /// remaining nodes follow after the last fault
    #[arg(long, value_name = "PROGRAM")]
    upgrade_from: Option<PathBuf>,
    /// Start with one node and grow the cluster [default: on if the seed is a multiple of 4, with
    /// three nodes or more, --replication auto and no --store]
    #[arg(long)]
    grow: bool,
    /// Start with all nodes, regardless of the seed
    #[arg(long, conflicts_with = "grow")]
    no_grow: bool,
    /// Batches per second, per writer
    #[arg(long, value_name = "N", default_value_t = 5.0)]
    rate: f64,
    /// Number of writers [default: two per node]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    writers: Option<u16>,
    /// Maximum number of events per batch
    #[arg(
        long,
        value_name = "N",
        default_value_t = 300,
        value_parser = clap::value_parser!(u16).range(1..=10_000)
    )]
    batch: u16,
    /// Maximum duration of a fault, in seconds
    #[arg(long, value_name = "S", default_value_t = 60.0)]
    longest: f64,
    /// How often each shard is probed through each node, in milliseconds; shorter outages go
    /// undetected
    #[arg(
        long,
        value_name = "MS",
        default_value_t = 200,
        value_parser = clap::value_parser!(u64).range(10..=60_000)
    )]
    probe: u64,
    /// Print the schedule and exit
    #[arg(long)]
    plan: bool,
    /// Directory for logs and data [default: a temporary one, kept only after a failure]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Override a setting on all nodes; repeatable
    #[arg(long, value_name = "SECTION.KEY=VALUE")]
    set: Vec<String>,
    #[command(flatten)]
    output: OutputArgs,
}

pub async fn run(args: ChaosArgs) -> Result<(), CliError> {
    let mut options = options(&args)?;
    if args.plan {
        let grows = options
            .grows
            .map(|mishap| format!("begin with n1 alone, grow to {} nodes, {mishap}\n", args.nodes));
        let steps: Vec<String> = grows
            .into_iter()
            .chain(options.schedule().iter().map(|step| format!("{step}\n")))
            .collect();
        return print_text(&steps.concat());
    }
    if args.clickhouse {
        options.add_clickhouse().await?;
    }
    if let Some(url) = &args.store {
        options.add_store(url.as_deref()).await?;
    }
    eprintln!("Seed {}: {} nodes, {} minutes", options.seed, args.nodes, args.minutes);
    let (sender, receiver) = watch::channel(RunProgress::default());
    let shown = tokio::spawn(show(receiver, options.time));
    let report = tokio::select! {
        report = run_campaign(&options, &sender) => report?,
        stopped = interrupted() => {
            stopped.map_err(|e| CliError::Failed(format!("cannot listen for signals: {e}")))?;
            return Err(CliError::Failed("interrupted; all nodes were stopped".to_owned()));
        }
    };
    drop(sender);
    // The task ends when the sender is dropped.
    let _ = shown.await;
    print(&report, args.output.format)?;
    if report.passed() {
        Ok(())
    } else {
        Err(CliError::Failed(format!(
            "seed {}: guarantees were violated, see the report",
            report.seed
        )))
    }
}

fn options(args: &ChaosArgs) -> Result<CampaignOptions, CliError> {
    if !(args.minutes > 0.0 && args.minutes <= 24.0 * 60.0) {
        return Err(CliError::Usage(format!(
            "--minutes {}: must be over 0 and at most {}",
            args.minutes,
            24 * 60
        )));
    }
    if !(args.rate > 0.0 && args.rate <= 1_000.0) {
        return Err(CliError::Usage(format!(
            "--rate {}: must be over 0 and at most 1000",
            args.rate
        )));
    }
    if !(args.longest >= 0.0 && args.longest <= 3_600.0) {
        return Err(CliError::Usage(format!("--longest {}: must be 0 to 3600", args.longest)));
    }
    if args.tls && args.nodes == 1 {
        return Err(CliError::Usage("--tls: a single node has no peers; use --nodes 3".to_owned()));
    }
    if (args.small_disks || args.upgrade_from.is_some()) && args.nodes < 3 {
        return Err(CliError::Usage(
            "--small-disks and --upgrade-from need --nodes 3 or more".to_owned(),
        ));
    }
    // The growth test goes up to three replicas, so it needs three nodes. It also needs `auto`
    // replication, because a single node does not start if more replicas are configured.
    let can_grow = args.nodes >= 3 && args.replication == "auto";
    if args.grow && !can_grow {
        return Err(CliError::Usage(
            "--grow needs --nodes 3 or more, and --replication auto".to_owned(),
        ));
    }
    // The nodes under test run this same executable.
    let binary = std::env::current_exe()
        .map_err(|e| CliError::Failed(format!("cannot find this program: {e}")))?;
    let seed = args.seed.unwrap_or_else(|| rand::random_range(0..1_000_000));
    let mut options = CampaignOptions::new(args.nodes.into(), seed, binary);
    options.fleet.dir.clone_from(&args.dir);
    options.fleet.replication.clone_from(&args.replication);
    options.fleet.settings.clone_from(&args.set);
    options.fleet.tls = args.tls;
    options.fleet.has_small_disks = args.small_disks;
    options.fleet.old_binary.clone_from(&args.upgrade_from);
    let grows = args.grow
        || (can_grow && !args.no_grow && args.store.is_none() && seed.is_multiple_of(GROWS_ONE_IN));
    options.grows = grows.then(|| Mishap::of(seed));
    options.time = Duration::from_secs_f64(args.minutes * 60.0);
    options.lasts_max = Duration::from_secs_f64(args.longest);
    options.writing.batches_per_second = args.rate;
    options.writing.events_max = args.batch;
    options.writers = args.writers.unwrap_or(options.writers);
    options.probe_every = Duration::from_millis(args.probe);
    options.with_store = args.store.is_some();
    for kind in &args.faults {
        if let Some(option) = options.lacks_for(*kind) {
            return Err(CliError::Usage(format!("--faults {kind} needs {option}")));
        }
    }
    if let Some(kind) = args.faults.iter().find(|kind| !options.is_large_enough_for(**kind)) {
        let (least, copies) = (kind.nodes_min(options.fleet.copies()), options.fleet.copies());
        return Err(CliError::Usage(format!(
            "--faults {kind} needs {least} nodes with {copies} replicas of each shard; use \
             --nodes {least}"
        )));
    }
    if args.no_faults {
        options.kinds.clear();
    } else if !args.faults.is_empty() {
        options.kinds.clone_from(&args.faults);
    } else if args.nodes < 3 {
        // With fewer than three nodes, keep only the faults that the cluster can recover from
        // without a majority.
        options.kinds.retain(|kind| {
            matches!(kind, Kind::KillLeader | Kind::Kill | Kind::KillAll | Kind::Pause)
                || kind.trouble().is_some()
        });
    }
    Ok(options)
}

/// Shows the progress, with a line for each fault.
async fn show(mut progress: watch::Receiver<RunProgress>, time: Duration) {
    let mut bar = Progress::new("Chaos", Some(time.as_secs()), Unit::Percent);
    let mut last = String::new();
    while progress.changed().await.is_ok() {
        let now = progress.borrow_and_update().clone();
        if now.doing != last {
            bar.say(&format!("{:>7.1} s  {}", now.elapsed.as_secs_f64(), now.doing));
            last = now.doing;
        }
        bar.update(now.elapsed.as_secs().min(time.as_secs()), now.acked);
    }
    bar.finish();
}

fn print(report: &Report, format: Format) -> Result<(), CliError> {
    match format {
        Format::Table => print_text(&report.to_string()),
        Format::Json => print_json(report),
        Format::Csv => by_kind(report).print(format),
    }
}

fn by_kind(report: &Report) -> Table {
    let names = ["write_gap", "write_gap_others", "read_gap", "heal"];
    let columns =
        names.iter().flat_map(|name| ["p50", "p99", "max"].map(|of| format!("{name}_{of}_ms")));
    let mut table = Table::new(["fault", "times"].map(str::to_owned).into_iter().chain(columns));
    for (kind, of) in &report.faults {
        let times = [of.write_gap, of.write_gap_others, of.read_gap, of.heal];
        let cells = times
            .into_iter()
            .flat_map(|Times { p50, p99, max, .. }| [json!(p50), json!(p99), json!(max)]);
        table.row([json!(kind.as_str()), json!(of.times)].into_iter().chain(cells).collect());
    }
    table
}
