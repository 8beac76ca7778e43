//! `tallymesh bench ...`: measures the performance of a node.

mod clickhouse;
mod dashboard;
mod freshness;
mod live;
mod memory;
mod restart;

use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tallymesh_protocol::time::{DAY_MS, Grain};
use tallymesh_storage::clock::{Clock, SystemClock};

use crate::client::CliError;
use crate::output::{OutputArgs, Table};
use crate::traffic::bench::gauges::Gauges;
use crate::traffic::bench::load::{Outcome, Plan, percentile, run as run_load};
use crate::traffic::bench::queries;
use crate::traffic::bench::server::{ServerUnderTest, Usage};
use crate::traffic::bench::stream::{Body, Shape, Stream};

/// How long sealing may take after the last write, in addition to the lateness.
const SEALED_WITHIN: Duration = Duration::from_secs(120);
/// The lateness used with `--rolled-up`; with the default, the benchmark would only wait longer.
const SHORT_LATENESS: &str = "windows.lateness=2s";

/// Measure the performance of a node.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Without --url, this starts a node in a separate process, using a temporary \
                        data directory under the current directory that is deleted afterwards.
Build with --release, and keep the machine otherwise idle during the run.

Examples:
  Cost per event, including sealing and rolling up all windows:
    tallymesh bench ingest --stream sparse --events 3000000 --rolled-up

  Ack latency at half the maximum load:
    tallymesh bench ingest --events 3000000 --offer 400000

  Latency of four queries over a day of events:
    tallymesh bench query --events 3000000 --rolled-up"
)]
pub struct BenchArgs {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, clap::Subcommand)]
enum What {
    /// Throughput, ack latency, and server CPU and memory usage
    Ingest(IngestArgs),
    /// Latency of four typical queries over a day of events
    Query(QueryArgs),
    /// Time from an ack to the first query result that includes the event
    Freshness(freshness::FreshnessArgs),
    /// Dashboard queries at a steady rate, while events arrive at a steady rate
    Dashboard(dashboard::DashboardArgs),
    /// Memory and CPU usage with many live subscribers, and the latency of the slowest one
    Live(live::LiveArgs),
    /// Memory usage over time, while the same windows receive new events
    Memory(memory::MemoryArgs),
    /// Time from kill -9 until the node accepts writes again
    Restart(restart::RestartArgs),
    /// Cost and lag of the ClickHouse export
    #[command(name = "clickhouse")]
    ClickHouse(clickhouse::ClickHouseArgs),
    /// Print the generated events as NDJSON
    Stream(StreamOutArgs),
}

/// For sending the same events to another system.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  tallymesh bench stream --stream dense --events 100000 > events.ndjson")]
struct StreamOutArgs {
    /// Number of events
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1_000_000,
        value_parser = clap::value_parser!(u64).range(1..=50_000_000)
    )]
    events: u64,
    /// Spread the events over a day, or over an hour
    #[arg(long, value_enum, default_value = "sparse")]
    stream: Shape,
    /// Random seed
    #[arg(long, default_value_t = 42)]
    seed: u64,
}

#[derive(Debug, clap::Args)]
struct StreamArgs {
    /// Number of events
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1_000_000,
        value_parser = clap::value_parser!(u64).range(1..=50_000_000)
    )]
    events: u64,
    /// Spread the events over a day, or over an hour
    #[arg(long, value_enum, default_value = "sparse")]
    stream: Shape,
    /// Random seed
    #[arg(long, default_value_t = 42)]
    seed: u64,
    /// Events per request
    #[arg(
        long,
        value_name = "N",
        default_value_t = 10_000,
        value_parser = clap::value_parser!(u64).range(1..=10_000)
    )]
    batch: u64,
    /// Number of parallel requests
    #[arg(
        long,
        value_name = "N",
        default_value_t = 16,
        value_parser = clap::value_parser!(u16).range(1..=4_096)
    )]
    connections: u16,
    /// Use a running node; its CPU and memory cannot be measured
    #[arg(long, value_name = "URL", conflicts_with = "data_dir")]
    url: Option<String>,
    /// Data directory for the node under test; kept afterwards
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Override a setting on the node under test; repeatable
    #[arg(long, value_name = "SECTION.KEY=VALUE", conflicts_with = "url")]
    set: Vec<String>,
}

#[derive(Debug, clap::Args)]
struct IngestArgs {
    #[command(flatten)]
    stream: StreamArgs,
    /// Include the CPU time until all windows are sealed and rolled up
    #[arg(long, alias = "settle", conflicts_with = "url")]
    rolled_up: bool,
    /// Send this many events per second, instead of as many as the node accepts
    #[arg(long, value_name = "EVENTS_PER_S")]
    offer: Option<f64>,
    /// Afterwards, send at this multiple of the measured rate, without retrying rejected requests
    #[arg(long, value_name = "TIMES", conflicts_with = "offer")]
    overload: Option<f64>,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
struct QueryArgs {
    #[command(flatten)]
    stream: StreamArgs,
    /// Query after all windows are sealed and rolled up, instead of right after the last ack
    #[arg(long, alias = "settle", conflicts_with = "url")]
    rolled_up: bool,
    /// Number of times to run each query
    #[arg(
        long,
        value_name = "N",
        default_value_t = 200,
        value_parser = clap::value_parser!(u32).range(1..=1_000_000)
    )]
    repeat: u32,
    #[command(flatten)]
    output: OutputArgs,
}

pub async fn run(args: BenchArgs) -> Result<(), CliError> {
    match args.what {
        What::Ingest(args) => ingest(args).await,
        What::Query(args) => query(args).await,
        What::Freshness(args) => freshness::run(args).await,
        What::Dashboard(args) => dashboard::run(args).await,
        What::Live(args) => live::run(args).await,
        What::Memory(args) => memory::run(args).await,
        What::Restart(args) => restart::run(args).await,
        What::ClickHouse(args) => clickhouse::run(args).await,
        What::Stream(args) => stream_out(&args),
    }
}

/// Number of events that are generated and written at a time.
const STREAM_OUT_EVENTS: u64 = 10_000;

fn stream_out(args: &StreamOutArgs) -> Result<(), CliError> {
    let mut stream = Stream::new(args.seed, args.stream, args.events, end_ms(args.stream));
    let mut out = std::io::stdout().lock();
    while let Some(body) = stream.body(STREAM_OUT_EVENTS) {
        out.write_all(&body.ndjson)
            .map_err(|e| CliError::Failed(format!("cannot write events: {e}")))?;
    }
    Ok(())
}

/// Returns the end of the stream. The stream begins at the start of yesterday (UTC), so all its
/// windows, including the daily one, are in the past.
fn end_ms(shape: Shape) -> i64 {
    Grain::Day.floor(SystemClock::new().wall_ms()) - DAY_MS + shape.span_ms()
}

/// The node under test: a child process, or one that is already running.
struct Target {
    server: Option<ServerUnderTest>,
    address: String,
}

impl Target {
    async fn open(args: &StreamArgs, mut settings: Vec<String>) -> Result<Self, CliError> {
        if let Some(url) = &args.url {
            let address = url.trim_start_matches("http://").trim_end_matches('/').to_owned();
            return Ok(Self { server: None, address });
        }
        settings.extend(args.set.iter().cloned());
        let server = ServerUnderTest::start(args.data_dir.clone(), &settings).await?;
        Ok(Self { address: server.address().to_owned(), server: Some(server) })
    }

    fn usage(&self) -> Option<Usage> {
        self.server.as_ref().map(ServerUnderTest::usage)
    }

    async fn close(self) -> Result<(), CliError> {
        match self.server {
            Some(server) => server.stop().await,
            None => Ok(()),
        }
    }
}

impl StreamArgs {
    async fn bodies(
        &self,
        seed: u64,
        events: u64,
        end_ms: i64,
    ) -> Result<Arc<Vec<Body>>, CliError> {
        let (shape, batch) = (self.stream, self.batch);
        eprintln!("Generating {events} events ...");
        let made = tokio::task::spawn_blocking(move || {
            Stream::new(seed, shape, events, end_ms).bodies(batch)
        })
        .await;
        made.map(Arc::new).map_err(|e| CliError::Failed(format!("cannot generate events: {e}")))
    }

    fn end_ms(&self) -> i64 {
        end_ms(self.stream)
    }

    fn plan(&self) -> Plan {
        Plan {
            connections: usize::from(self.connections),
            events_per_second: None,
            retry: true,
            rounds: 1,
        }
    }
}

async fn ingest(args: IngestArgs) -> Result<(), CliError> {
    let end_ms = args.stream.end_ms();
    let bodies = args.stream.bodies(args.stream.seed, args.stream.events, end_ms).await?;
    let settings = if args.rolled_up { vec![SHORT_LATENESS.to_owned()] } else { Vec::new() };
    let target = Target::open(&args.stream, settings).await?;
    let mut table = Table::new(["measure", "value", "unit"]);

    let before = target.usage();
    eprintln!("Sending to {} ...", target.address);
    let plan = Plan { events_per_second: args.offer, ..args.stream.plan() };
    let outcome = run_load(&target.address, bodies, plan).await?;
    let per_cpu_second = measured(&mut table, &target, before, &outcome, "");
    if args.rolled_up
        && let Some(server) = &target.server
    {
        eprintln!("Waiting until every window is sealed ...");
        server.wait_until_sealed(SEALED_WITHIN).await?;
        measured_cost(&mut table, &target, before, &outcome, "sealed: ");
    }

    if let Some(times) = args.overload {
        let offered = outcome.events_per_second() * times;
        let bodies = args
            .stream
            .bodies(args.stream.seed + 1, (args.stream.events as f64 * times) as u64, end_ms)
            .await?;
        eprintln!("Offering {times} times as much ...");
        let before = target.usage();
        // The offered load must not drop because the node is slow to answer, so there are more
        // connections.
        let connections = (f64::from(args.stream.connections) * times).ceil() as usize;
        let plan = Plan { connections, events_per_second: Some(offered), retry: false, rounds: 1 };
        let overloaded = run_load(&target.address, bodies, plan).await?;
        row(&mut table, "overload: offered", offered, "events/s");
        let overloaded_per_cpu_second =
            measured(&mut table, &target, before, &overloaded, "overload: ");
        if let (Some(normal), Some(overloaded)) = (per_cpu_second, overloaded_per_cpu_second) {
            row(
                &mut table,
                "overload: goodput per CPU-second, of normal",
                overloaded / normal * 100.0,
                "%",
            );
        }
    }
    if let Some(server) = &target.server {
        for (name, value, unit) in Gauges::read(&target.address).await?.costs() {
            row(&mut table, name, value, unit);
        }
        let (all, log) = server.disk_bytes();
        row(&mut table, "disk", all as f64 / f64::from(1 << 20), "MiB");
        row(&mut table, "disk, log", log as f64 / f64::from(1 << 20), "MiB");
    }
    table.print(args.output.format)?;
    target.close().await
}

/// Adds throughput, latency and cost to the table. Returns the events per CPU second, if the
/// server's CPU time is known.
fn measured(
    table: &mut Table,
    target: &Target,
    before: Option<Usage>,
    outcome: &Outcome,
    prefix: &str,
) -> Option<f64> {
    let mut add =
        |name: &str, value: f64, unit: &str| row(table, &format!("{prefix}{name}"), value, unit);
    add("accepted", outcome.accepted as f64, "events");
    add("duplicates", outcome.duplicates as f64, "events");
    add("refused", outcome.refused as f64, "requests");
    add("took", outcome.took.as_secs_f64(), "s");
    add("throughput", outcome.events_per_second(), "events/s");
    add("ack p50", percentile(&outcome.acks, 0.5).as_secs_f64() * 1e3, "ms");
    add("ack p99", percentile(&outcome.acks, 0.99).as_secs_f64() * 1e3, "ms");
    measured_cost(table, target, before, outcome, prefix)
}

fn measured_cost(
    table: &mut Table,
    target: &Target,
    before: Option<Usage>,
    outcome: &Outcome,
    prefix: &str,
) -> Option<f64> {
    let (before, after) = (before?, target.usage()?);
    let cpu = after.cpu_seconds - before.cpu_seconds;
    let per_cpu_second = outcome.accepted as f64 / cpu.max(0.01);
    let mut add =
        |name: &str, value: f64, unit: &str| row(table, &format!("{prefix}{name}"), value, unit);
    add("server CPU", cpu, "s");
    add("server CPU per million events", cpu * 1e6 / (outcome.accepted as f64).max(1.0), "s");
    add("events per server CPU-second", per_cpu_second, "events");
    add("server resident", after.resident_bytes as f64 / f64::from(1 << 20), "MiB");
    add("server resident, peak", after.resident_peak_bytes as f64 / f64::from(1 << 20), "MiB");
    Some(per_cpu_second)
}

async fn query(args: QueryArgs) -> Result<(), CliError> {
    let end_ms = args.stream.end_ms();
    let settings = if args.rolled_up { vec![SHORT_LATENESS.to_owned()] } else { Vec::new() };
    let target = Target::open(&args.stream, settings).await?;
    if target.server.is_some() {
        let bodies = args.stream.bodies(args.stream.seed, args.stream.events, end_ms).await?;
        eprintln!("Sending events ...");
        run_load(&target.address, bodies, args.stream.plan()).await?;
    }
    if let (true, Some(server)) = (args.rolled_up, &target.server) {
        eprintln!("Waiting until every window is sealed ...");
        server.wait_until_sealed(SEALED_WITHIN).await?;
    }
    eprintln!("Running queries ...");
    let from_ms = end_ms - args.stream.stream.span_ms();
    let timed = queries::run(&target.address, from_ms, end_ms, args.repeat as usize).await?;
    let mut table = Table::new(["query", "rows", "first_ms", "p50_ms", "p99_ms"]);
    for query in timed {
        let ms = |time: Duration| rounded(time.as_secs_f64() * 1e3);
        let [p50, p99] = [0.5, 0.99].map(|q| ms(percentile(&query.times, q)));
        table.row(vec![json!(query.name), json!(query.rows), ms(query.first), p50, p99]);
    }
    table.print(args.output.format)?;
    if let Some(usage) = target.usage() {
        eprintln!(
            "Memory of the node: {} MiB, {} at its peak.",
            usage.resident_bytes >> 20,
            usage.resident_peak_bytes >> 20
        );
    }
    target.close().await
}

fn row(table: &mut Table, name: &str, value: f64, unit: &str) {
    table.row(vec![json!(name), rounded(value), json!(unit)]);
}

/// Rounds to at least four significant digits; whole numbers stay whole.
fn rounded(value: f64) -> serde_json::Value {
    let digits = 3 - value.abs().max(1e-9).log10().floor().clamp(-9.0, 3.0) as i32;
    let scale = 10f64.powi(digits.max(0));
    let rounded = (value * scale).round() / scale;
    if rounded.fract() == 0.0 { json!(rounded as i64) } else { json!(rounded) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_keep_the_digits_that_mean_something() {
        for (value, text) in [
            (0.0, "0"),
            (0.041_26, "0.04126"),
            (12.345_678, "12.35"),
            (987_654.3, "987654"),
            (3.0, "3"),
        ] {
            assert_eq!(rounded(value).to_string(), text);
        }
    }
}
