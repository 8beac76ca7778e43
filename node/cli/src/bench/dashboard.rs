//! Measures dashboard queries at a steady rate, while events arrive at a steady rate.

use std::time::Duration;

use tallymesh_protocol::time::{Grain, HOUR_MS};
use tallymesh_storage::clock::{Clock, SystemClock};
use tokio::time::Instant;

use super::{CliError, Plan, StreamArgs, Table, Target, percentile, row, run_load};
use crate::output::OutputArgs;
use crate::traffic::bench::dashboard::{self, Dashboards};

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  1,600 queries per second for a minute, while 300,000 events arrive per second:
    tallymesh bench dashboard --stream dense --events 1000000 --offer 300000 --queries 1600 \
                        --seconds 60")]
pub struct DashboardArgs {
    /// Events to preload, ending at the current time; they are then resent repeatedly with new ids
    #[command(flatten)]
    stream: StreamArgs,
    /// Events per second to send while the queries run
    #[arg(long, value_name = "EVENTS_PER_S")]
    offer: f64,
    /// Queries per second, with cache=on
    #[arg(long, value_name = "PER_S", default_value_t = 1_600.0)]
    queries: f64,
    #[arg(
        long,
        value_name = "S",
        default_value_t = 60,
        value_parser = clap::value_parser!(u64).range(1..=86_400)
    )]
    seconds: u64,
    /// Number of connections for queries
    #[arg(
        long,
        value_name = "N",
        default_value_t = 64,
        value_parser = clap::value_parser!(u16).range(1..=4_096)
    )]
    viewers: u16,
    #[command(flatten)]
    output: OutputArgs,
}

pub async fn run(args: DashboardArgs) -> Result<(), CliError> {
    let target = Target::open(&args.stream, Vec::new()).await?;
    // Dashboards show the present, so the events end now.
    let end_ms = Grain::Minute.floor(SystemClock::new().wall_ms());
    let bodies = args.stream.bodies(args.stream.seed, args.stream.events, end_ms).await?;
    run_load(&target.address, bodies.clone(), args.stream.plan()).await?;
    eprintln!("Running queries and sending events ...");
    let lasts = Duration::from_secs(args.seconds);
    let again = args.stream.bodies(args.stream.seed + 1, args.stream.events, end_ms).await?;
    let rounds =
        (args.offer * lasts.as_secs_f64() / args.stream.events as f64).ceil().max(1.0) as u32;
    let plan = Plan { events_per_second: Some(args.offer), rounds, ..args.stream.plan() };
    let hours = args.stream.stream.span_ms() / HOUR_MS;
    let viewers = Dashboards {
        queries_per_second: args.queries,
        lasts,
        connections: usize::from(args.viewers),
        hours,
    };
    let before = target.usage();
    let began = Instant::now();
    // Events must keep arriving a little longer than the queries run.
    let (asked, sent) = tokio::try_join!(
        async {
            let times = dashboard::run(&target.address, &viewers).await?;
            Ok::<_, CliError>((times, began.elapsed(), target.usage()))
        },
        run_load(&target.address, again, plan)
    )?;
    let (times, took, after) = asked;
    let mut table = Table::new(["measure", "value", "unit"]);
    row(&mut table, "questions", times.len() as f64 / took.as_secs_f64(), "per second");
    for (name, q) in [("answer p50", 0.5), ("answer p99", 0.99), ("answer, slowest", 1.0)] {
        row(&mut table, name, percentile(&times, q).as_secs_f64() * 1e3, "ms");
    }
    row(&mut table, "events", sent.events_per_second(), "per second");
    row(&mut table, "ack p99", percentile(&sent.acks, 0.99).as_secs_f64() * 1e3, "ms");
    row(&mut table, "refused", sent.refused as f64, "requests");
    if let (Some(before), Some(after)) = (before, after) {
        row(
            &mut table,
            "server CPU",
            (after.cpu_seconds - before.cpu_seconds) / took.as_secs_f64(),
            "of a core",
        );
    }
    table.print(args.output.format)?;
    target.close().await
}
