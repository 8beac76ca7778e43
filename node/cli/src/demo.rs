//! `tallymesh demo`: runs nodes on this machine with sample traffic, first for the last day and
//! then live. With several nodes, each is a separate process ([`run_fleet`]). A single node runs in
//! this process; the code for that is in `node/src/cli/demo.rs`, because only that crate can run a
//! node.

mod failover;
mod fleet;
mod incident;
mod key_presses;
mod nodes;
mod plan;
mod screen;
mod traffic;

use std::path::PathBuf;
use std::time::Duration;

use tallymesh_storage::clock::{Clock, SystemClock};

use self::incident::Incident;
use self::traffic::Recipe;
use crate::client::sender::{Sender, Totals};
use crate::client::{CliError, Client, KeyArgs, ServerArgs};
use crate::output::{grouped, program};
use crate::traffic::demo::feed::backfill_rate;

const DATA_DIR: &str = "./tallymesh-data/demo";
const HTTP: &str = "127.0.0.1:7070";
/// Each node has its own threads, log and files.
const NODES_MAX: u16 = 15;
const RETRY_FOR: Duration = Duration::from_secs(60);

const EXAMPLES: &str = "\
Examples:
  Run one node with sample traffic, at http://127.0.0.1:7070:
    tallymesh demo

  With more traffic, a different address and a fresh data directory:
    tallymesh demo --rate 200 --http 127.0.0.1:8080 --data-dir /tmp/demo

  Run a cluster of three nodes; press k to kill one, and r to restart it:
    tallymesh demo --nodes 3
    tallymesh cluster status --watch     # in another terminal";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct DemoArgs {
    /// Number of nodes; with more than one, each runs as a separate process
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = clap::value_parser!(u16).range(1..=i64::from(NODES_MAX))
    )]
    pub nodes: u16,
    /// Average events per second; traffic is higher during the day than at night
    #[arg(long, value_name = "EVENTS_PER_S", default_value_t = 10.0)]
    pub rate: f64,
    /// Address of the first node; the others use the following ports [default: 127.0.0.1:7070]
    #[arg(long, value_name = "ADDR")]
    pub http: Option<String>,
    /// Allow full access without an API key; required to listen on an address that other machines
    /// can reach
    #[arg(long)]
    pub open: bool,
    /// Data directory [default: ./tallymesh-data/demo, or ./tallymesh-data/demo-N for N nodes]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Restart killed nodes automatically; only applies with multiple nodes
    #[arg(long)]
    pub restart: bool,
    /// Stop as if on SIGTERM when this parent process exits
    #[arg(long, value_name = "PID", hide = true)]
    pub ends_with: Option<u32>,
    #[command(flatten)]
    pub key: KeyArgs,
}

impl DemoArgs {
    pub fn data_dir(&self) -> PathBuf {
        let default = || {
            if self.nodes == 1 {
                DATA_DIR.into()
            } else {
                format!("{DATA_DIR}-{}", self.nodes).into()
            }
        };
        self.data_dir.clone().unwrap_or_else(default)
    }
}

/// Runs several nodes as separate processes until Ctrl-C.
///
/// # Errors
/// A node could not be started, or does not accept events.
pub async fn run_fleet(args: &DemoArgs) -> Result<(), CliError> {
    fleet::run(args).await
}

/// Replaces an address that means all interfaces by one to which this machine can connect.
pub fn reachable(url: &str) -> String {
    url.replace("//0.0.0.0:", "//127.0.0.1:").replace("//[::]:", "//[::1]:")
}

/// Sends the events of the past 24 hours, prints the banner, and continues with live traffic until
/// stopped.
///
/// # Errors
/// The node does not accept the events.
pub async fn send_traffic(args: &DemoArgs, key: KeyArgs, url: &str) -> Result<(), CliError> {
    let client = Client::new(&ServerArgs::with(url, key))?;
    let sender = Sender::new(client.clone(), RETRY_FOR).quiet();
    let now_ms = SystemClock::new().wall_ms();
    let mut incident = Incident::of(&args.data_dir(), now_ms)?;
    let recipe = Recipe { rate: args.rate, mails_lost_from_ms: incident.mails_lost_from_ms() };
    let (totals, took) = traffic::backfill(&sender, recipe, now_ms).await?;
    incident.watch(&client).await;
    print_banner(args, url, &totals, took, &incident.hint(url, now_ms));
    traffic::live(&sender, recipe, now_ms, |_| {}, |warning| eprintln!("{warning}")).await
}

fn print_banner(args: &DemoArgs, url: &str, totals: &Totals, took: Duration, incident: &str) {
    let number = |n: u64| grouped(&n.to_string());
    let took = format!("{:.1} s", took.as_secs_f64());
    let (sent, new, old) =
        (number(totals.sent), number(totals.accepted), number(totals.duplicates));
    let program = program();
    let thinned = if backfill_rate(args.rate) < args.rate { ", thinned out" } else { "" };
    eprintln!(
        "
  Tallymesh demo

  Open     {url}/
  Data     {}: the last 24 h{thinned}, {sent} events in {took} ({new} new, {old} duplicates)
  Traffic  about {} events/s, varying with the time of day; change it with --rate

  Look     {incident}
  Ask      curl -s '{url}/v1/query?metric=*&agg=count,users&range=24h&group_by=event'
           {program} query --metric feature_usage --agg count,users --range 24h --group-by feature \
         --order -value --url {url}
  Watch    {program} tail --url {url}

  Press Ctrl-C to stop.
",
        args.data_dir().display(),
        args.rate
    );
}
