//! Measures the time from `kill -9` until the node accepts writes again.

use tokio::time::Instant;

use super::{CliError, SHORT_LATENESS, ServerUnderTest, StreamArgs, Table, row, run_load};
use crate::output::OutputArgs;
use crate::traffic::bench::load::Connection;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  tallymesh bench restart --events 10000000")]
pub struct RestartArgs {
    /// Events in the node when it is killed
    #[command(flatten)]
    stream: StreamArgs,
    #[command(flatten)]
    output: OutputArgs,
}

pub async fn run(args: RestartArgs) -> Result<(), CliError> {
    let mut settings = vec![SHORT_LATENESS.to_owned()];
    settings.extend(args.stream.set.iter().cloned());
    let server = ServerUnderTest::start(args.stream.data_dir.clone(), &settings).await?;
    let bodies =
        args.stream.bodies(args.stream.seed, args.stream.events, args.stream.end_ms()).await?;
    let outcome = run_load(server.address(), bodies, args.stream.plan()).await?;
    let (all, log) = server.disk_bytes();
    eprintln!("Killing and restarting the node ...");
    let data_dir = server.kill();
    let began = Instant::now();
    let server = ServerUnderTest::start(Some(data_dir.clone()), &settings).await?;
    let took = began.elapsed();
    let end_ms = args.stream.end_ms();
    let path = format!(
        "/v1/query?metric=*&agg=count&from={}&to={end_ms}",
        end_ms - args.stream.stream.span_ms()
    );
    let (_, body) = Connection::open(server.address()).await?.get(&path).await?;
    let answer: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
    let counted = answer["data"][0]["values"]["count"].as_u64().unwrap_or(0);
    let mut table = Table::new(["measure", "value", "unit"]);
    row(&mut table, "accepted", outcome.accepted as f64, "events");
    row(&mut table, "counted after the restart", counted as f64, "events");
    row(&mut table, "ready after", took.as_secs_f64() * 1e3, "ms");
    row(&mut table, "disk", all as f64 / f64::from(1 << 20), "MiB");
    row(&mut table, "disk, log", log as f64 / f64::from(1 << 20), "MiB");
    table.print(args.output.format)?;
    server.stop().await?;
    if args.stream.data_dir.is_none() {
        std::fs::remove_dir_all(&data_dir)
            .map_err(|e| CliError::Failed(format!("cannot remove {}: {e}", data_dir.display())))?;
    }
    if counted == outcome.accepted {
        Ok(())
    } else {
        Err(CliError::Failed("events were lost, or counted twice".to_owned()))
    }
}
