//! `tallymesh cluster …`: monitors and manages a cluster from any machine.

mod actors;
mod certs;
pub(super) mod history;
mod losses;
mod lost_nodes;
mod moves;
mod picture;
mod settings;
mod shards;
pub(super) mod status;
mod view;

pub use self::lost_nodes::ExceptionArgs;
use crate::CliError;

const EXAMPLES: &str = "\
Examples:
  Show nodes, leaders and missing replicas, once or continuously:
    tallymesh cluster status
    tallymesh cluster status --watch

  Take a node out of service without failed requests:
    tallymesh cluster drain n3

  Keep three replicas of every shard:
    tallymesh cluster settings replication=3

  Remove a permanently lost node, or recover from losing a majority of replicas:
    tallymesh cluster remove n3
    tallymesh cluster recover --help

  Create certificates, a cookie and a configuration for three nodes:
    tallymesh cluster certs --dir ./certs --nodes n1=10.0.0.1,n2=10.0.0.2,n3=10.0.0.3

Each command has examples: tallymesh cluster drain --help";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct ClusterArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Show nodes and shards, once or continuously
    Status(status::StatusArgs),
    /// List shards and their replicas
    Shards(shards::ShardsArgs),
    /// List the actors of each node: their state, restarts and queues
    Actors(actors::ActorsArgs),
    /// Move all shards off a node
    Drain(moves::DrainArgs),
    /// Transfer leadership of a shard to a node
    Move(moves::MoveArgs),
    /// Show the moves that would balance the cluster
    Rebalance(moves::RebalanceArgs),
    /// Show or change cluster-wide settings
    Settings(settings::SettingsArgs),
    /// Remove a drained or permanently lost node
    Remove(lost_nodes::RemoveArgs),
    /// Recover from losing a majority of replicas (last resort)
    Recover(lost_nodes::RecoverArgs),
    /// List or dismiss what recoveries may have lost
    Losses(losses::LossesArgs),
    /// Create a private CA, a certificate for each node, and a cookie
    Certs(certs::CertsArgs),
}

pub async fn run(args: ClusterArgs) -> Result<(), CliError> {
    match args.action {
        Action::Status(args) => status::run(args).await,
        Action::Shards(args) => shards::run(args).await,
        Action::Actors(args) => actors::run(args).await,
        Action::Drain(args) => moves::drain(args).await,
        Action::Move(args) => moves::move_shard(args).await,
        Action::Rebalance(args) => moves::rebalance(args).await,
        Action::Settings(args) => settings::run(args).await,
        Action::Remove(args) => lost_nodes::remove(args).await,
        Action::Recover(args) => lost_nodes::recover(args).await,
        Action::Losses(args) => losses::run(args).await,
        Action::Certs(args) => certs::run(args),
    }
}
