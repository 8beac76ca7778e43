//! Measures memory over time, while the same windows receive new events.

use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;

use super::{CliError, Plan, StreamArgs, Table, Target, rounded, run_load};
use crate::output::OutputArgs;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  Half an hour, with 30 million events in the same half a million windows:
    tallymesh bench memory --stream dense --events 3000000 --rounds 10 --offer 16667")]
pub struct MemoryArgs {
    /// Events to send in each round
    #[command(flatten)]
    stream: StreamArgs,
    /// Number of rounds, each with new event ids
    #[arg(
        long,
        value_name = "N",
        default_value_t = 10,
        value_parser = clap::value_parser!(u32).range(1..=100_000)
    )]
    rounds: u32,
    /// Events per second
    #[arg(long, value_name = "EVENTS_PER_S", default_value_t = 16_667.0)]
    offer: f64,
    /// Interval between measurements, in seconds
    #[arg(
        long,
        value_name = "S",
        default_value_t = 60,
        value_parser = clap::value_parser!(u64).range(1..=86_400)
    )]
    every: u64,
    #[command(flatten)]
    output: OutputArgs,
}

/// Later measurements are compared with the fifth, when memory has stabilised.
const WARM_UP_LOOKS: usize = 5;

pub async fn run(args: MemoryArgs) -> Result<(), CliError> {
    let target = Target::open(&args.stream, Vec::new()).await?;
    let bodies =
        args.stream.bodies(args.stream.seed, args.stream.events, args.stream.end_ms()).await?;
    let plan =
        Plan { events_per_second: Some(args.offer), rounds: args.rounds, ..args.stream.plan() };
    let every = Duration::from_secs(args.every);
    let mut table = Table::new(["seconds", "resident_mib", "of_the_fifth"]);
    let mut looks: Vec<f64> = Vec::new();
    let began = Instant::now();
    let mut looking = tokio::time::interval_at(began + every, every);
    let address = target.address.clone();
    let sending = run_load(&address, bodies, plan);
    tokio::pin!(sending);
    let outcome = loop {
        tokio::select! {
            outcome = &mut sending => break outcome?,
            _ = looking.tick() => {
                let resident =
                    target.usage().map_or(0.0, |u| u.resident_bytes as f64 / f64::from(1 << 20));
                looks.push(resident);
                let share = looks.get(WARM_UP_LOOKS - 1)
                    .map_or(json!(null), |fifth| rounded(resident / fifth));
                eprintln!("{} s: {resident:.0} MiB", began.elapsed().as_secs());
                table.row(vec![json!(began.elapsed().as_secs()), rounded(resident), share]);
            }
        }
    };
    eprintln!("{} events accepted, {} duplicates.", outcome.accepted, outcome.duplicates);
    table.print(args.output.format)?;
    target.close().await
}
