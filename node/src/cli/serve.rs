//! `tallymesh serve`: runs a node in the foreground until SIGTERM or Ctrl-C.

use std::path::PathBuf;

use rustix::process::Signal;
use tallymesh_cli::{CliError, end_with, interrupted, unless_interrupted_again};
use tokio::signal::unix::{SignalKind, signal};

use crate::boot::{Machine, RunningNode, configured, logs};
use crate::config::{Config, Sources};

const EXAMPLES: &str = "\
Examples:
  Run one node with default settings: data in ./tallymesh-data, dashboard at http://127.0.0.1:7070
    tallymesh serve

  With a configuration file, and one setting overridden:
    tallymesh serve --config cluster.toml --set retention.minute=30d

  Accept connections from other machines and set an admin key, using environment variables:
    TALLYMESH_HTTP__ADDR=0.0.0.0:7070 TALLYMESH_AUTH__ADMIN_KEY=$(openssl rand -hex 32) tallymesh \
                        serve

  Bootstrap a three-node cluster (use the same --join on all three nodes, and a different --node, \
                        --data-dir, --http and --peer on each):
    tallymesh serve --node n1 --data-dir ./n1 --http 127.0.0.1:7070 --peer 127.0.0.1:7071 \\
      --join 127.0.0.1:7071,127.0.0.1:7072,127.0.0.1:7073 --set peer.cookie_file=./cookie

  The same, with one DNS name that resolves to all three nodes, such as a Kubernetes service:
    tallymesh serve --node n1 --peer 10.0.0.1:7071 --join tallymesh-peers:7071 --expect 3 --set \
                        peer.cookie_file=./cookie

On SIGTERM or Ctrl-C, the node finishes in-flight requests and exits with code 0. A second \
                        Ctrl-C ends it at once, which loses no acknowledged event.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct ServeArgs {
    /// Configuration file [default: none; built-in defaults are used]
    #[arg(long, value_name = "FILE", env = "TALLYMESH_CONFIG")]
    config: Option<PathBuf>,
    /// Name of this node [node.name]
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Data directory [node.data_dir]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Address for clients [http.addr]
    #[arg(long, value_name = "ADDR")]
    http: Option<String>,
    /// Address for other nodes: TCP, and UDP for gossip [peer.addr]
    #[arg(long, value_name = "ADDR")]
    peer: Option<String>,
    /// Address that other nodes connect to, if different from --peer [peer.advertise]
    #[arg(long, value_name = "ADDR")]
    advertise: Option<String>,
    /// Peer addresses of all nodes that bootstrap a new cluster (including this one), or of any
    /// members of an existing cluster [cluster.join]
    #[arg(long, value_name = "ADDR,...", value_delimiter = ',')]
    join: Vec<String>,
    /// Allow full access without an API key; use only on fully trusted networks [auth.open]
    #[arg(long)]
    open: bool,
    /// Number of nodes that bootstrap the cluster, if one DNS name in --join resolves to all of
    /// them [cluster.bootstrap_expect]
    #[arg(long, value_name = "N")]
    expect: Option<u16>,
    /// Override a setting; repeatable. A value that is not valid TOML is treated as a string
    #[arg(long, value_name = "SECTION.KEY=VALUE")]
    set: Vec<String>,
    /// Shut down as if on SIGTERM when this parent process exits
    #[arg(long, value_name = "PID", hide = true)]
    ends_with: Option<u32>,
}

impl ServeArgs {
    fn sources(self) -> Sources {
        let mut sets = self.set;
        if !self.join.is_empty() {
            sets.push(format!("cluster.join={:?}", self.join));
        }
        sets.extend(self.expect.map(|number| format!("cluster.bootstrap_expect={number}")));
        sets.extend(self.open.then(|| "auth.open=true".to_owned()));
        let flags = [
            ("node.name", self.node),
            ("node.data_dir", self.data_dir),
            ("http.addr", self.http),
            ("peer.addr", self.peer),
            ("peer.advertise", self.advertise),
        ];
        Sources {
            file: self.config,
            sets,
            flags: flags.into_iter().filter_map(|(path, value)| Some((path, value?))).collect(),
            ..Sources::from_environment()
        }
    }
}

pub async fn run(args: ServeArgs) -> Result<(), CliError> {
    if let Some(parent) = args.ends_with {
        end_with(parent)?;
    }
    let config = configured(&args.sources()).map_err(|e| CliError::Usage(e.to_string()))?;
    ignore_file_size_signal().map_err(deaf)?;
    logs::start(&config.logs).map_err(CliError::Failed)?;
    ignore_reload_signals().map_err(deaf)?;
    // This listens before the node is ready, so that no signal after that can kill it.
    let mut stop = std::pin::pin!(interrupted());
    let node = start_unless(stop.as_mut(), config).await?;
    stop.await.map_err(deaf)?;
    shut_down(node).await;
    Ok(())
}

/// Stops a node, or exits on a second Ctrl-C.
pub(super) async fn shut_down(node: RunningNode) {
    // Only lent, because dropping a node may wait for its disk.
    unless_interrupted_again(std::pin::pin!(node.shutdown())).await;
}

/// Starts a node, or exits if `stop` comes first.
pub(super) async fn start_unless(
    stop: impl Future<Output = std::io::Result<()>>,
    config: Config,
) -> Result<RunningNode, CliError> {
    tokio::select! {
        biased;
        stopped = stop => {
            stopped.map_err(deaf)?;
            // A start may take minutes, and is safe to abandon at any point.
            std::process::exit(0)
        }
        node = RunningNode::start(config, Machine::this_one()) => {
            node.map_err(|e| CliError::Failed(e.to_string()))
        }
    }
}

pub(super) fn deaf(error: std::io::Error) -> CliError {
    CliError::Failed(format!("cannot listen for signals: {error}"))
}

/// Makes a write beyond `ulimit -f` fail instead of killing the node. The signal is not logged,
/// because stderr may be the file that is too large.
fn ignore_file_size_signal() -> std::io::Result<()> {
    // The handler stays installed after its stream is dropped.
    signal(SignalKind::from_raw(Signal::XFSZ.as_raw())).map(drop)
}

/// Service managers and logrotate send these to have a server reload. By default they would kill it.
fn ignore_reload_signals() -> std::io::Result<()> {
    // In a terminal, SIGHUP means that it was closed, and the node should not outlive it.
    let hangup = std::fs::File::open("/dev/tty").is_err().then(SignalKind::hangup);
    for kind in [SignalKind::user_defined1(), SignalKind::user_defined2()].into_iter().chain(hangup)
    {
        let mut signals = signal(kind)?;
        tokio::spawn(async move {
            while signals.recv().await.is_some() {
                let signal = kind.as_raw_value();
                tracing::info!(signal, "ignored a signal: only a restart reads the configuration");
            }
        });
    }
    Ok(())
}
