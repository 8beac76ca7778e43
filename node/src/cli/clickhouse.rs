//! `tallymesh clickhouse migrate` creates the tables, for installations where nodes are not allowed
//! to create them. `take-over` replaces everything in ClickHouse with this cluster's counts, after
//! the cluster was restored from an older copy of its data.

use std::path::PathBuf;

use clap::Subcommand;
use tallymesh_cli::CliError;
use tallymesh_cli::output::print_text;
use tallymesh_clickhouse::schema::MIGRATIONS;
use tallymesh_clickhouse::server::{Failure, Replicas, Server, Step};

use crate::config::{ClickHouse, Config, Sources};

const TAKE_OVER_EXAMPLES: &str = "\
Examples:
  After restoring the data directory from a copy, when /health reports that ClickHouse is newer:
    tallymesh clickhouse take-over --config cluster.toml";

const EXAMPLES: &str = "\
Examples:
  Print the statements, without connecting to a server:
    tallymesh clickhouse migrate --dry-run

  Create the tables as an administrator, so that nodes need only SELECT and INSERT:
    tallymesh clickhouse migrate --config cluster.toml --set clickhouse.user=admin --set \
                        clickhouse.password_file=./admin-password";

#[derive(Debug, clap::Args)]
pub struct ClickHouseArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create the tables and views that this version writes to, if they do not exist.
    Migrate(MigrateArgs),
    /// Replace everything in ClickHouse with this cluster's counts, after restoring an older copy.
    #[command(after_help = TAKE_OVER_EXAMPLES)]
    TakeOver(SourceArgs),
}

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
struct MigrateArgs {
    /// Only print the statements; if a server is configured, print only the ones it still needs
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    source: SourceArgs,
}

#[derive(Debug, clap::Args)]
struct SourceArgs {
    /// Configuration file, with the server in [clickhouse]
    #[arg(long, value_name = "FILE", env = "TALLYMESH_CONFIG")]
    config: Option<PathBuf>,
    /// Override a setting; repeatable
    #[arg(long, value_name = "SECTION.KEY=VALUE")]
    set: Vec<String>,
}

impl SourceArgs {
    /// The settings, and the servers if any are configured.
    async fn connect(self) -> Result<(ClickHouse, Option<Replicas>), CliError> {
        let sources = Sources { file: self.config, sets: self.set, ..Sources::from_environment() };
        let config = Config::load(&sources).map_err(|e| CliError::Usage(e.to_string()))?.clickhouse;
        let target = config.target().map_err(|e| CliError::Usage(e.to_string()))?;
        let Some(target) = target else { return Ok((config, None)) };
        let hosts = Server::new(&target).check().await.map_err(failed)?;
        Ok((config, Some(Replicas::new(&target, &hosts))))
    }
}

fn failed(failure: Failure) -> CliError {
    CliError::Failed(failure.to_string())
}

fn needed(replicas: Option<Replicas>) -> Result<Replicas, CliError> {
    replicas.ok_or_else(|| {
        CliError::Usage(
            "no ClickHouse is configured: --set clickhouse.url=http://HOST:8123".to_owned(),
        )
    })
}

pub async fn run(args: ClickHouseArgs) -> Result<(), CliError> {
    match args.action {
        Action::Migrate(args) => migrate(args).await,
        Action::TakeOver(source) => take_over(source).await,
    }
}

async fn migrate(args: MigrateArgs) -> Result<(), CliError> {
    let (config, replicas) = args.source.connect().await?;
    if args.dry_run {
        let pending = match &replicas {
            Some(replicas) => replicas.on_first(Server::pending).await.map_err(failed)?,
            None => Vec::from(
                MIGRATIONS.map(|of| Step { name: of.file, statements: of.script(&config.place()) }),
            ),
        };
        let text =
            |step: &Step| format!("-- {}\n{};\n\n", step.name, step.statements.join(";\n\n"));
        let mut script = String::from_iter(pending.iter().map(text));
        if pending.iter().any(Step::may_hide_migrations) {
            script += "-- Repeat this command afterwards, because migrations may follow.\n";
        }
        return print_text(&script);
    }
    let done = needed(replicas)?.on_first(Server::migrate).await.map_err(failed)?;
    let names: Vec<&str> = done.iter().map(|step| step.name).collect();
    print_text(&if names.is_empty() {
        "nothing to do\n".to_owned()
    } else {
        format!("applied {}\n", names.join(", "))
    })
}

async fn take_over(source: SourceArgs) -> Result<(), CliError> {
    let (config, replicas) = source.connect().await?;
    match needed(replicas)?.on_first(Server::take_over).await.map_err(failed)? {
        Some(cluster) => print_text(&format!(
            "The counts of cluster {cluster} replace those in {}: its nodes begin within a \
             minute\n",
            config.database
        )),
        None => print_text(&format!(
            "Nothing has been written to {} yet, so there is nothing to replace\n",
            config.database
        )),
    }
}
