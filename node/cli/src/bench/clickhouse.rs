//! Measures the export to ClickHouse: its speed, its CPU cost, its delay, or the duration of an
//! audit that compares all rows. Each run measures one of these.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use reqwest::Method;
use serde_json::Value;
use tallymesh_clickhouse::schema::Place;
use tallymesh_clickhouse::server::{Failure, Server, Target};
use tallymesh_protocol::time::{DAY_MS, Grain, HOUR_MS, MINUTE_MS};
use tallymesh_storage::clock::{Clock, SystemClock};
use tokio::time::Instant;

use super::{
    CliError, Plan, SEALED_WITHIN, SHORT_LATENESS, ServerUnderTest, StreamArgs, Table, row,
    run_load,
};
use crate::client::{Client, ServerArgs};
use crate::output::OutputArgs;
use crate::traffic::bench::gauges::Gauges;
use crate::traffic::bench::stream::{Body, Shape, Stream};

/// Each run drops this database and creates it again.
const DATABASE: &str = "tallymesh_bench";
/// If windows are not written within this time, something is wrong.
const WRITTEN_WITHIN: Duration = Duration::from_secs(600);
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// The default range of an audit, in days.
const AUDITED_DAYS: i64 = 30;
/// The lateness set by [`SHORT_LATENESS`].
const LATENESS_MS: i64 = 2_000;
/// Number of events in the hour whose arrival in ClickHouse is measured.
const CLOSING_EVENTS: u64 = 100_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Figure {
    /// Time to write a million windows to an empty database
    Windows,
    /// The export's share of ingest CPU time, at a steady rate
    Flushing,
    /// Delay until a closed hour is complete in ClickHouse; waits for the end of the current hour
    Closing,
    /// Time to audit 30 days of data
    Audit,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples (`ops/clickhouse/README.md` explains how to start ClickHouse):
    \
                        tallymesh bench clickhouse windows --server http://127.0.0.1:8123 --events \
                        3000000 --set clickhouse.minutes=true
    tallymesh bench clickhouse flushing \
                        --server http://127.0.0.1:8123
    tallymesh bench clickhouse closing --server \
                        http://127.0.0.1:8123
    tallymesh bench clickhouse audit --server http://127.0.0.1:8123 \
                        --events 3000000")]
pub struct ClickHouseArgs {
    #[arg(value_enum)]
    figure: Figure,
    /// URL of ClickHouse's HTTP interface; its `tallymesh_bench` database will be dropped
    #[arg(long, value_name = "URL")]
    server: String,
    #[command(flatten)]
    stream: StreamArgs,
    /// For `flushing`: events per second, all within an hour that is still open; runs first without
    /// ClickHouse, then with it
    #[arg(long, value_name = "EVENTS_PER_S", default_value_t = 200_000.0)]
    offer: f64,
    /// For `flushing`: duration of each phase, in seconds
    #[arg(
        long,
        value_name = "S",
        default_value_t = 95,
        value_parser = clap::value_parser!(u64).range(10..=3_000)
    )]
    seconds: u64,
    /// For `flushing`: how often open windows are written, in seconds. The export's CPU share stays
    /// the same if events arrive ten times as fast and are written ten times as often
    #[arg(
        long,
        value_name = "S",
        default_value_t = 30,
        value_parser = clap::value_parser!(u64).range(1..=3_000)
    )]
    open_every: u64,
    #[command(flatten)]
    output: OutputArgs,
}

fn failed(failure: Failure) -> CliError {
    CliError::Failed(format!("ClickHouse: {failure}"))
}

impl ClickHouseArgs {
    /// Starts a node that writes to a new database, or to none.
    async fn start(
        &self,
        server: Option<&Server>,
        data_dir: Option<PathBuf>,
        settings: &[&str],
    ) -> Result<ServerUnderTest, CliError> {
        let mut settings: Vec<String> = settings
            .iter()
            .map(|setting| (*setting).to_owned())
            .chain(self.stream.set.iter().cloned())
            .collect();
        if let Some(server) = server {
            server
                .run(&format!("DROP DATABASE IF EXISTS {DATABASE} SYNC"))
                .await
                .map_err(failed)?;
            settings.extend([
                format!("clickhouse.url={}", self.server),
                format!("clickhouse.database={DATABASE}"),
            ]);
        }
        ServerUnderTest::start(data_dir, &settings).await
    }
}

pub async fn run(args: ClickHouseArgs) -> Result<(), CliError> {
    if args.stream.url.is_some() {
        return Err(CliError::Usage(
            "--url cannot be used here, because this starts its own nodes; --server is the \
             address of ClickHouse"
                .to_owned(),
        ));
    }
    let place = Place { database: DATABASE.to_owned(), cluster: None };
    let server = Server::new(&Target {
        url: args.server.clone(),
        place,
        user: "default".to_owned(),
        password: String::new(),
    });
    let mut table = Table::new(["measure", "value", "unit"]);
    match args.figure {
        Figure::Windows => windows(&args, &server, &mut table).await?,
        Figure::Flushing => flushing(&args, &server, &mut table).await?,
        Figure::Closing => closing(&args, &server, &mut table).await?,
        Figure::Audit => audit(&args, &server, &mut table).await?,
    }
    table.print(args.output.format)
}

/// Waits until a node has written everything, and returns the number of rows.
async fn all_written(node: &ServerUnderTest) -> Result<f64, CliError> {
    let began = Instant::now();
    loop {
        let gauges = Gauges::read(node.address()).await?;
        let rows = gauges.sum("tallymesh_clickhouse_rows_total");
        if rows > 0.0 && gauges.sum("tallymesh_clickhouse_pending_changes") == 0.0 {
            return Ok(rows);
        }
        if began.elapsed() > WRITTEN_WITHIN {
            return Err(CliError::Failed(format!(
                "not everything was written within {} s",
                WRITTEN_WITHIN.as_secs()
            )));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Measures the time and CPU that a node needs to write all its windows to an empty database.
async fn windows(
    args: &ClickHouseArgs,
    server: &Server,
    table: &mut Table,
) -> Result<(), CliError> {
    let node = args.start(None, args.stream.data_dir.clone(), &[SHORT_LATENESS]).await?;
    let bodies =
        args.stream.bodies(args.stream.seed, args.stream.events, args.stream.end_ms()).await?;
    run_load(node.address(), bodies, args.stream.plan()).await?;
    node.wait_until_sealed(SEALED_WITHIN).await?;
    let ingest = node.usage().cpu_seconds;
    let data_dir = node.kill();
    eprintln!("Writing all of it to ClickHouse ...");
    let node = args.start(Some(server), Some(data_dir.clone()), &[SHORT_LATENESS]).await?;
    let (began, before) = (Instant::now(), node.usage().cpu_seconds);
    let rows = all_written(&node).await?;
    let (took, cpu) = (began.elapsed().as_secs_f64(), node.usage().cpu_seconds - before);
    row(table, "windows", rows, "rows");
    row(table, "windows: written within", took, "s");
    row(table, "a million windows: written within", took * 1e6 / rows, "s");
    row(table, "a million windows: server CPU", cpu * 1e6 / rows, "s");
    row(
        table,
        "each window written once, of the CPU that its events took",
        cpu / ingest * 100.0,
        "%",
    );
    node.stop().await?;
    if args.stream.data_dir.is_none() {
        std::fs::remove_dir_all(&data_dir)
            .map_err(|e| CliError::Failed(format!("cannot remove {}: {e}", data_dir.display())))?;
    }
    Ok(())
}

/// Generates events for the next hour, so that their window stays open throughout the run.
async fn open_hour(args: &ClickHouseArgs) -> Result<Arc<Vec<Body>>, CliError> {
    let (seed, events, batch) = (args.stream.seed, args.stream.events, args.stream.batch);
    let end_ms = Grain::Hour.ceil(SystemClock::new().wall_ms()) + HOUR_MS;
    let made = tokio::task::spawn_blocking(move || {
        Stream::new(seed, Shape::Dense, events, end_ms).bodies(batch)
    })
    .await;
    made.map(Arc::new).map_err(|e| CliError::Failed(format!("cannot generate events: {e}")))
}

async fn flushing(
    args: &ClickHouseArgs,
    server: &Server,
    table: &mut Table,
) -> Result<(), CliError> {
    let offer = args.offer;
    let rounds = (offer * args.seconds as f64 / args.stream.events as f64).ceil().max(1.0) as u32;
    let open_every = format!("clickhouse.open_every={}s", args.open_every);
    let mut per_million = Vec::new();
    for (name, server) in [("without", None), ("with", Some(server))] {
        eprintln!(
            "Sending {offer} events per second for {} s, {name} ClickHouse ...",
            args.seconds
        );
        let node = args.start(server, None, &["ingest.future_tolerance=3h", &open_every]).await?;
        let plan = Plan { events_per_second: Some(offer), rounds, ..args.stream.plan() };
        let outcome = run_load(node.address(), open_hour(args).await?, plan).await?;
        let cpu = node.usage().cpu_seconds * 1e6 / outcome.accepted as f64;
        per_million.push(cpu);
        row(
            table,
            &format!("{offer} events a second, {name} ClickHouse: server CPU per million"),
            cpu,
            "s",
        );
        if server.is_some() {
            row(
                table,
                "rows written meanwhile",
                Gauges::read(node.address()).await?.sum("tallymesh_clickhouse_rows_total"),
                "rows",
            );
        }
        node.stop().await?;
    }
    row(
        table,
        "flushing, of the CPU of ingest",
        (per_million[1] / per_million[0] - 1.0) * 100.0,
        "%",
    );
    Ok(())
}

/// Measures the time from the end of an hour until all its events are in ClickHouse.
async fn closing(
    args: &ClickHouseArgs,
    server: &Server,
    table: &mut Table,
) -> Result<(), CliError> {
    // With an interval this long, the hour is written only when it ends.
    let (clock, node) = (
        SystemClock::new(),
        args.start(Some(server), None, &[SHORT_LATENESS, "clickhouse.open_every=1d"]).await?,
    );
    let end_ms = Grain::Hour.ceil(clock.wall_ms() + 1);
    // The events are spread over the whole hour, so some are in the future.
    let bodies: Arc<Vec<Body>> =
        Stream::new(args.stream.seed, Shape::Dense, CLOSING_EVENTS, end_ms)
            .bodies(args.stream.batch)
            .into();
    let sent = run_load(node.address(), bodies, args.stream.plan()).await?.accepted;
    eprintln!(
        "Waiting {} minutes for the end of the hour ...",
        (end_ms - clock.wall_ms()) / MINUTE_MS + 1
    );
    let closed_ms = end_ms + LATENESS_MS;
    loop {
        let sql =
            format!("SELECT sum(events) FROM {DATABASE}.rollups_1h FINAL WHERE kind = 'event'");
        // Before the first write, not even the table exists.
        let there = server
            .ask::<(u64,)>(&sql)
            .await
            .ok()
            .and_then(|rows| rows.first().map(|(events,)| *events));
        let late_ms = clock.wall_ms() - closed_ms;
        if there == Some(sent) {
            row(table, "a closed hour: there after", late_ms as f64 / 1e3, "s");
            return node.stop().await;
        }
        if late_ms > WRITTEN_WITHIN.as_millis() as i64 {
            return Err(CliError::Failed(format!("only {there:?} of {sent} events were written")));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Measures an audit, with events on each of the days that it compares.
async fn audit(args: &ClickHouseArgs, server: &Server, table: &mut Table) -> Result<(), CliError> {
    let node = args.start(Some(server), None, &[SHORT_LATENESS]).await?;
    let events = (args.stream.events / AUDITED_DAYS as u64).max(1);
    eprintln!("Sending {events} events for each of {AUDITED_DAYS} days ...");
    let StreamArgs { seed, stream, batch, .. } = args.stream;
    for day in 0..AUDITED_DAYS {
        let bodies =
            Stream::new(seed + day as u64, stream, events, args.stream.end_ms() - day * DAY_MS)
                .bodies(batch);
        run_load(node.address(), bodies.into(), args.stream.plan()).await?;
    }
    node.wait_until_sealed(SEALED_WITHIN).await?;
    all_written(&node).await?;
    eprintln!("Comparing ...");
    let client = Client::new(&ServerArgs::at(format!("http://{}", node.address())))?;
    let (began, before) = (Instant::now(), node.usage().cpu_seconds);
    client.send(client.request(Method::POST, "/v1/audit")).await?;
    let found = loop {
        let found: Value = client.get_json("/v1/audit", &[]).await?;
        if found["running"].is_null() {
            break found;
        }
        tokio::time::sleep(LOOK_EVERY).await;
    };
    if found["result"] != "agrees" {
        return Err(CliError::Failed(format!("the audit found differences: {found}")));
    }
    row(table, "an audit of 30 days", began.elapsed().as_secs_f64(), "s");
    row(table, "an audit of 30 days: server CPU", node.usage().cpu_seconds - before, "s");
    for layer in found["layers"].as_array().into_iter().flatten() {
        let name = format!("{}: compared", layer["layer"].as_str().unwrap_or_default());
        row(table, &name, layer["items"].as_f64().unwrap_or_default(), "items");
    }
    node.stop().await
}
