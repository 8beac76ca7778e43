//! `tallymesh clickhouse migrate` creates the tables, for installations where nodes are not allowed
//! to create them. `take-over` replaces everything in ClickHouse with this cluster's counts, after
//! the cluster was restored from an older copy of its data.

use std::path::PathBuf;

use clap::Subcommand;
use tallymesh_cli::CliError;
use tallymesh_cli::output::print_text;
use tallymesh_clickhouse::schema::MIGRATIONS;
use tallymesh_clickhouse::server::{Failure, Server};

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
    /// The settings, and the server if one is configured.
    fn load(self) -> Result<(ClickHouse, Option<Server>), CliError> {
        let sources = Sources { file: self.config, sets: self.set, ..Sources::from_environment() };
        let config = Config::load(&sources).map_err(|e| CliError::Usage(e.to_string()))?.clickhouse;
        let target = config.target().map_err(|e| CliError::Usage(e.to_string()))?;
        Ok((config, target.as_ref().map(Server::new)))
    }
}

fn failed(failure: Failure) -> CliError {
    CliError::Failed(failure.to_string())
}

fn needed(server: Option<Server>) -> Result<Server, CliError> {
    server.ok_or_else(|| {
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
    let (config, server) = args.source.load()?;
    if args.dry_run {
        let pending = match &server {
            Some(server) => server.pending().await.map_err(failed)?,
            None => MIGRATIONS.to_vec(),
        };
        let statements = pending.iter().map(|migration| {
            format!(
                "-- {}\n{};\n\n",
                migration.file,
                migration.statements(&config.place()).join(";\n\n")
            )
        });
        return print_text(&statements.collect::<String>());
    }
    let server = needed(server)?;
    server.check().await.map_err(failed)?;
    let done = server.migrate().await.map_err(failed)?;
    let files: Vec<&str> = done.iter().map(|migration| migration.file).collect();
    print_text(&if files.is_empty() {
        "nothing to do\n".to_owned()
    } else {
        format!("applied {}\n", files.join(", "))
    })
}

async fn take_over(source: SourceArgs) -> Result<(), CliError> {
    let (config, server) = source.load()?;
    match needed(server)?.take_over().await.map_err(failed)? {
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
