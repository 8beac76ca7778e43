//! Measures the time from an ack to the first answer that includes the event.

use tallymesh_storage::clock::{Clock, SystemClock};

use super::{CliError, StreamArgs, Table, Target, percentile, row, run_load};
use crate::output::OutputArgs;
use crate::traffic::bench::freshness;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  tallymesh bench freshness --events 1000000 --repeat 1000")]
pub struct FreshnessArgs {
    /// Events to preload before the measurement
    #[command(flatten)]
    stream: StreamArgs,
    /// Number of events to send and then query for
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1_000,
        value_parser = clap::value_parser!(u32).range(1..=1_000_000)
    )]
    repeat: u32,
    #[command(flatten)]
    output: OutputArgs,
}

pub async fn run(args: FreshnessArgs) -> Result<(), CliError> {
    let target = Target::open(&args.stream, Vec::new()).await?;
    if target.server.is_some() {
        let bodies =
            args.stream.bodies(args.stream.seed, args.stream.events, args.stream.end_ms()).await?;
        run_load(&target.address, bodies, args.stream.plan()).await?;
    }
    eprintln!("Sending single events and querying them ...");
    let now_ms = SystemClock::new().wall_ms();
    let found =
        freshness::run(&target.address, args.repeat as usize, now_ms, now_ms as u64).await?;
    let mut table = Table::new(["measure", "value", "unit"]);
    for (name, q) in [
        ("ack to visible p50", 0.5),
        ("ack to visible p99", 0.99),
        ("ack to visible, longest", 1.0),
    ] {
        row(&mut table, name, percentile(&found.times, q).as_secs_f64() * 1e3, "ms");
    }
    row(&mut table, "not in the first answer", found.asked_again as f64, "times");
    table.print(args.output.format)?;
    target.close().await
}
