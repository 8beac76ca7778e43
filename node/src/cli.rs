//! The command line: the list of all commands, and the code of those that run a node or read its
//! files. The others are in `tallymesh_cli`.

mod backup;
mod clickhouse;
#[cfg(feature = "kafka-consume")]
mod consume;
#[cfg(not(feature = "kafka-consume"))]
#[path = "cli/without_consume.rs"]
mod consume;
mod demo;
mod restore;
mod salvage;
mod serve;

use std::process::ExitCode;
use std::time::Duration;

use clap::{CommandFactory, Parser, Subcommand};
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use tallymesh_cli::admin::{
    alerts, annotations, audit, cluster, dashboards, health, keys, lake, metrics, replay, schemas,
};
#[cfg(feature = "chaos")]
use tallymesh_cli::chaos;
use tallymesh_cli::read::{events, funnel, journeys, queries, query, sql, tail};
use tallymesh_cli::write::{dead_letters, profiles, seed};
use tallymesh_cli::{CliError, bench, client, output};

/// Maximum wait for threads once a command has ended. One may be stuck on a file system that hangs.
const EXIT_WAIT_MAX: Duration = Duration::from_secs(5);

const EXAMPLES: &str = "\
Examples:
  Try it with live sample traffic:
    tallymesh demo

  Run a node, send it events and query them:
    tallymesh serve &
    tallymesh seed --count 10000
    tallymesh query --metric page_view --agg count,users --group-by country_code --order=-value

Each command has examples: tallymesh query --help";

/// Real-time analytics for product events, with numbers that you can trust.
#[derive(Debug, Parser)]
#[command(
    name = "tallymesh",
    version,
    propagate_version = true,
    max_term_width = 120,
    after_help = EXAMPLES
)]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node.
    Serve(serve::ServeArgs),
    /// Run a node with live sample traffic.
    Demo(tallymesh_cli::demo::DemoArgs),
    /// Send generated events, or events from a file.
    Seed(seed::SeedArgs),
    /// Send events from Kafka topics to a node.
    Consume(Box<consume::ConsumeArgs>),
    /// Query metrics.
    Query(Box<query::QueryArgs>),
    /// Run SQL queries, or open an interactive SQL prompt.
    Sql(sql::SqlArgs),
    /// Recompute a metric from raw events.
    Replay(replay::ReplayArgs),
    /// Find the events behind a number.
    Events(Box<events::EventsArgs>),
    /// Show a user's latest events.
    User(Box<events::UserArgs>),
    /// Show how many people complete a series of steps, and what the others do instead.
    Funnel(Box<funnel::FunnelArgs>),
    /// Show session counts, durations and bounce rates.
    Sessions(Box<journeys::SessionsArgs>),
    /// Show how many people come back.
    Retention(Box<journeys::RetentionArgs>),
    /// Show what people do next.
    Paths(Box<journeys::PathsArgs>),
    /// List or cancel running queries.
    Queries(queries::QueriesArgs),
    /// Watch events as they are accepted.
    Tail(tail::TailArgs),
    /// Check whether a node accepts writes, and list its warnings.
    Health(health::HealthArgs),
    /// Monitor and manage the cluster.
    Cluster(cluster::ClusterArgs),
    /// Show where history is stored: in memory, on disk or in a bucket.
    Lake(lake::LakeArgs),
    /// Compare all copies of the data with each other, or with your own table.
    Audit(Box<audit::AuditArgs>),
    /// Back up a cluster to a directory or a bucket, and check backups.
    Backup(Box<backup::BackupArgs>),
    /// Restore a backup as a new cluster.
    Restore(Box<restore::RestoreArgs>),
    /// Let a single node continue with what is left of its damaged files.
    Salvage(salvage::SalvageArgs),
    /// Manage the tables in ClickHouse.
    #[command(name = "clickhouse")]
    ClickHouse(clickhouse::ClickHouseArgs),
    /// Manage API keys and their permissions.
    Keys(keys::KeysArgs),
    /// Manage the tenants that share the cluster.
    Tenants(keys::tenants::TenantsArgs),
    /// Manage user properties, which metrics can use as dimensions.
    Profiles(profiles::ProfilesArgs),
    /// Manage metrics and their descriptions.
    Metrics(metrics::MetricsArgs),
    /// Manage schemas, which define what events must look like.
    Schemas(schemas::SchemasArgs),
    /// Manage dashboards as files.
    Dashboards(dashboards::DashboardsArgs),
    /// Add notes to charts.
    Annotations(annotations::AnnotationsArgs),
    /// Manage alert rules and the channels that they notify.
    Alerts(Box<alerts::AlertsArgs>),
    /// List or retry rejected events.
    DeadLetters(dead_letters::DeadLettersArgs),
    /// Measure the performance of a node.
    Bench(bench::BenchArgs),
    /// Inject faults into a cluster on this machine, and check every query result against an
    /// independent count.
    #[cfg(feature = "chaos")]
    Chaos(chaos::ChaosArgs),
    /// Print shell completions.
    Completions { shell: clap_complete::Shell },
}

/// Runs a command to completion.
pub fn run(cli: Cli) -> ExitCode {
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name("tallymesh")
        .build()
    {
        Ok(runtime) => runtime,
        Err(e) => {
            eprintln!("error: cannot start threads: {e}");
            return ExitCode::from(1);
        }
    };
    let result = runtime.block_on(dispatch(cli.command));
    let code = client::finish(result);
    runtime.shutdown_timeout(EXIT_WAIT_MAX);
    code
}

/// The future of a command. Each is boxed by itself, or all would be inlined into one function,
/// which is slow to optimise.
fn dispatch(command: Command) -> LocalBoxFuture<'static, Result<(), CliError>> {
    match command {
        Command::Serve(args) => serve::run(args).boxed_local(),
        Command::Demo(args) => demo::run(args).boxed_local(),
        Command::Seed(args) => seed::run(args).boxed_local(),
        Command::Consume(args) => consume::run(*args).boxed_local(),
        Command::Query(args) => query::run(*args).boxed_local(),
        Command::Sql(args) => sql::run(args).boxed_local(),
        Command::Replay(args) => replay::run(args).boxed_local(),
        Command::Events(args) => events::run(*args).boxed_local(),
        Command::User(args) => events::run_user(*args).boxed_local(),
        Command::Funnel(args) => funnel::run(*args).boxed_local(),
        Command::Sessions(args) => journeys::run_sessions(*args).boxed_local(),
        Command::Retention(args) => journeys::run_retention(*args).boxed_local(),
        Command::Paths(args) => journeys::run_paths(*args).boxed_local(),
        Command::Queries(args) => queries::run(args).boxed_local(),
        Command::Tail(args) => tail::run(args).boxed_local(),
        Command::Health(args) => health::run(args).boxed_local(),
        Command::Cluster(args) => cluster::run(args).boxed_local(),
        Command::Lake(args) => lake::run(args).boxed_local(),
        Command::Audit(args) => audit::run(*args).boxed_local(),
        Command::Backup(args) => backup::run(*args).boxed_local(),
        Command::Restore(args) => restore::run(*args).boxed_local(),
        Command::Salvage(args) => salvage::run(args).boxed_local(),
        Command::ClickHouse(args) => clickhouse::run(args).boxed_local(),
        Command::Keys(args) => keys::run(args).boxed_local(),
        Command::Tenants(args) => keys::tenants::run(args).boxed_local(),
        Command::Profiles(args) => profiles::run(args).boxed_local(),
        Command::Metrics(args) => metrics::run(args).boxed_local(),
        Command::Schemas(args) => schemas::run(args).boxed_local(),
        Command::Dashboards(args) => dashboards::run(args).boxed_local(),
        Command::Annotations(args) => annotations::run(args).boxed_local(),
        Command::Alerts(args) => alerts::run(*args).boxed_local(),
        Command::DeadLetters(args) => dead_letters::run(args).boxed_local(),
        Command::Bench(args) => bench::run(args).boxed_local(),
        #[cfg(feature = "chaos")]
        Command::Chaos(args) => chaos::run(args).boxed_local(),
        Command::Completions { shell } => Box::pin(async move {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "tallymesh", &mut script);
            output::print_text(&String::from_utf8_lossy(&script))
        }),
    }
}
