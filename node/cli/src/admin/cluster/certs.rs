//! `tallymesh cluster certs`: creates certificates and secrets for a cluster that has no
//! certificate authority yet. It also writes a configuration file that lists these files and all
//! nodes.

use std::fmt::Display;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::json;
use tallymesh_config::NodeEntry;
use tallymesh_config::certs::{
    ADMIN_KEY, CA_KEY, CertsDir, CertsError, ClusterFiles, FileStatus, admin_key,
};
use tallymesh_storage::clock::SystemClock;

use crate::client::CliError;
use crate::output::{Format, OutputArgs, Table, program};

const EXAMPLES: &str = "\
Examples:
  Create the files for three nodes; each node needs ca.pem, cookie, admin-key, cluster.toml and \
                        the two files named after it:
    tallymesh cluster certs --dir ./certs --nodes n1=10.0.0.1,n2=10.0.0.2,n3=10.0.0.3

  To try out a cluster on this machine, omit the addresses:
    tallymesh cluster certs --dir ./certs --nodes n1,n2,n3
    tallymesh serve --config ./certs/cluster.toml --node n1    # and the other two

  Add a fourth node later, with the same CA; the existing nodes need no changes:
    tallymesh cluster certs --dir ./certs --nodes n4=10.0.0.4

  Renew certificates before they expire; running nodes pick up the new files without a restart:
    tallymesh cluster certs --dir ./certs --nodes n1,n2,n3,n4 --renew

If you have your own CA, you do not need this command: point peer.tls_ca, tls_cert and tls_key at \
                        your own files.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct CertsArgs {
    /// Output directory; existing files are kept
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Names and addresses of the nodes; omit the addresses to run all nodes on this machine
    #[arg(long, value_name = "NAME[=HOST[:PORT]],...", value_delimiter = ',', required = true)]
    nodes: Vec<String>,
    /// How long a node's certificate is valid
    #[arg(
        long,
        value_name = "DAYS",
        default_value_t = 825,
        value_parser = clap::value_parser!(u32).range(1..=3_650)
    )]
    days: u32,
    /// Replace existing certificates; the CA and the cookie are kept
    #[arg(long)]
    renew: bool,
    #[command(flatten)]
    output: OutputArgs,
}

/// The configuration of all nodes, next to their certificates.
const CONFIG: &str = "cluster.toml";
const HERE: &str = "127.0.0.1";
const HTTP_PORT: u16 = 7070;
const PEER_PORT: u16 = 7071;
/// Distance between the ports of two nodes on one machine.
const PORTS_APART: u16 = 10;

/// A node's name, and its address if one was given.
type NodeArgument = (String, Option<String>);

/// The part of a configuration that lists the nodes.
#[derive(Serialize, Deserialize)]
struct Nodes {
    #[serde(default)]
    nodes: Vec<NodeEntry>,
}

pub fn run(args: CertsArgs) -> Result<(), CliError> {
    let mut asked: Vec<NodeArgument> = args.nodes.iter().map(|node| named(node)).collect();
    asked.sort();
    asked.dedup_by(|a, b| a.0 == b.0);
    let certs = CertsDir { dir: args.dir, days: args.days, renew: args.renew };
    let (files, nodes) = make(&certs, &asked)?;
    as_table(&files, args.days).print(args.output.format)?;
    if args.output.format == Format::Table {
        eprintln!("{}", what_next(&certs, &files, nodes.iter().all(is_here)));
    }
    Ok(())
}

/// Parses `n1=10.0.0.1:7071`.
fn named(node: &str) -> NodeArgument {
    match node.split_once('=') {
        Some((name, host)) => (name.to_owned(), Some(host.to_owned())),
        None => (node.to_owned(), None),
    }
}

/// Creates the missing certificates and configuration entries. Returns the files, and all nodes in
/// the configuration.
fn make(
    certs: &CertsDir,
    asked: &[NodeArgument],
) -> Result<(ClusterFiles, Vec<NodeEntry>), CliError> {
    let path = certs.dir.join(CONFIG);
    let cannot = |error: &dyn Display| CliError::Failed(format!("{}: {error}", path.display()));
    let text = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        read => read.map_err(|e| cannot(&e))?,
    };
    let Nodes { nodes: mut all } = toml::from_str(&text).map_err(|e| cannot(&e))?;
    let new = Nodes { nodes: missing(&all, asked)? };
    let names: Vec<String> = asked.iter().map(|(name, _)| name.clone()).collect();
    let files = certs.create_missing(&names, &SystemClock::new()).map_err(|error| match error {
        CertsError::Name(_) => CliError::Usage(error.to_string()),
        error => CliError::Failed(error.to_string()),
    })?;
    if !new.nodes.is_empty() {
        let mut first = String::new();
        if text.is_empty() {
            first = settings(&certs.dir, &files);
            if !new.nodes.iter().all(is_here) {
                // Other machines can reach these nodes, so they need a key from the start.
                let (path, _) =
                    admin_key(&certs.dir).map_err(|error| CliError::Failed(error.to_string()))?;
                first += &format!(
                    "\n[auth]\nadmin_key_file = {}\n",
                    toml::Value::from(path.display().to_string())
                );
            }
        }
        let entries = toml::to_string(&new).map_err(|e| cannot(&e))?;
        // Entries are appended, because the file may have been edited.
        let file = OpenOptions::new().append(true).create(true).open(&path);
        file.and_then(|mut file| file.write_all(format!("{first}\n{entries}").as_bytes()))
            .map_err(|e| cannot(&e))?;
    }
    all.extend(new.nodes);
    Ok((files, all))
}

/// Creates entries for the `asked` nodes that are not `known`.
fn missing(known: &[NodeEntry], asked: &[NodeArgument]) -> Result<Vec<NodeEntry>, CliError> {
    let entry_of = |name: &str| known.iter().find(|node| node.name == name);
    for (name, host) in asked {
        if let (Some(node), Some(host)) = (entry_of(name), host)
            && node.peer != addresses(host).1
        {
            return Err(CliError::Usage(format!(
                "--nodes: {CONFIG} has {name} at {}; change it there, or choose another --dir",
                node.peer
            )));
        }
    }
    let new: Vec<&NodeArgument> =
        asked.iter().filter(|(name, _)| entry_of(name).is_none()).collect();
    let are_here = known.iter().all(is_here) && new.iter().all(|(_, host)| host.is_none());
    if !are_here && let Some((name, _)) = new.iter().find(|(_, host)| host.is_none()) {
        return Err(CliError::Usage(format!(
            "--nodes: {name} needs an address, too, for example {name}=10.0.0.1"
        )));
    }
    let mut taken: Vec<String> = known.iter().map(|node| node.peer.clone()).collect();
    let entry = |(name, host): &NodeArgument| {
        let (http, peer) = host.as_deref().map_or_else(|| addresses_here(&taken), addresses);
        taken.push(peer.clone());
        NodeEntry { name: name.clone(), http, peer, data_dir: format!("./tallymesh-data/{name}") }
    };
    Ok(new.into_iter().map(entry).collect())
}

fn is_here(node: &NodeEntry) -> bool {
    node.peer.starts_with(&format!("{HERE}:"))
}

/// Returns the client address and the peer address on `host`, which may include the peer port.
fn addresses(host: &str) -> (String, String) {
    let is_port = |before: &str, port: &str| {
        port.parse::<u16>().is_ok() && (!before.contains(':') || before.ends_with(']'))
    };
    match host.rsplit_once(':').filter(|(before, port)| is_port(before, port)) {
        Some((before, _)) => (format!("{before}:{HTTP_PORT}"), host.to_owned()),
        None => (format!("{host}:{HTTP_PORT}"), format!("{host}:{PEER_PORT}")),
    }
}

/// The first pair of addresses on this machine whose peer address is not `taken`.
fn addresses_here(taken: &[String]) -> (String, String) {
    let at = |n: u16| {
        (
            format!("{HERE}:{}", HTTP_PORT + n * PORTS_APART),
            format!("{HERE}:{}", PEER_PORT + n * PORTS_APART),
        )
    };
    (0..(u16::MAX - PEER_PORT) / PORTS_APART)
        .map(at)
        .find(|(_, peer)| !taken.contains(peer))
        .unwrap_or_else(|| at(0))
}

/// The settings that are the same for all nodes.
fn settings(dir: &Path, files: &ClusterFiles) -> String {
    let text = |path: &Path| toml::Value::from(path.display().to_string());
    format!(
        "# All nodes of a cluster. Start each one with this file and its own --node. Paths are \
         relative to the directory where you do that.

[peer]
cookie_file = {}
tls_ca = {}
tls_cert = {}
tls_key = {}
",
        text(&files.cookie),
        text(&files.ca),
        text(&dir.join("{node}.pem")),
        text(&dir.join("{node}-key.pem")),
    )
}

fn as_table(files: &ClusterFiles, days: u32) -> Table {
    let mut table = Table::new(["node", "state", "valid_for_days", "certificate", "key"]);
    for node in &files.nodes {
        let (state, days) = match node.status {
            FileStatus::New => ("new", json!(days)),
            FileStatus::Renewed => ("renewed", json!(days)),
            FileStatus::Kept => ("kept", json!(null)),
        };
        table.row(vec![
            json!(node.node),
            json!(state),
            days,
            json!(node.cert.display().to_string()),
            json!(node.key.display().to_string()),
        ]);
    }
    table
}

fn what_next(certs: &CertsDir, files: &ClusterFiles, are_here: bool) -> String {
    let new = |status: FileStatus| if status == FileStatus::New { "new" } else { "kept" };
    let (dir, program) = (certs.dir.display(), program());
    let kept = if files.nodes.iter().any(|node| node.status == FileStatus::Kept) {
        "\nTo replace existing certificates, use --renew.\n"
    } else {
        ""
    };
    let start = |name: &str| format!("\n  {program} serve --config {dir}/{CONFIG} --node {name}");
    let starts: String = files.nodes.iter().map(|node| start(&node.node)).collect();
    let key = certs.dir.join(ADMIN_KEY);
    let has_key = !are_here && key.exists();
    let key_to_copy = if has_key { "admin-key, " } else { "" };
    let clients = if has_key {
        format!(
            "\nKey     {}, for clients: it has all permissions, and can create other keys. \
             {program} ... --key-file {0}",
            key.display()
        )
    } else {
        String::new()
    };
    let first = if are_here {
        "Start the nodes on this machine. For several machines, add their addresses: --nodes \
         n1=10.0.0.1,n2=10.0.0.2"
            .to_owned()
    } else {
        format!(
            "For each node, copy ca.pem, cookie, {key_to_copy}{CONFIG} and the two files with its \
             name to {dir} on its machine, and start it there:"
        )
    };
    format!(
        "{kept}
CA      {} ({}); its key {dir}/{CA_KEY} can add nodes to the cluster: do not copy it to them
Cookie  {} ({}), the same for every node{clients}

{first}
{starts}",
        files.ca.display(),
        new(files.ca_status),
        files.cookie.display(),
        new(files.cookie_status),
    )
}

#[cfg(test)]
mod tests {
    use tallymesh_config::{Config, Sources};

    use super::*;

    /// The configuration that each of the nodes loads.
    fn made(dir: &Path, nodes: &[&str]) -> Result<Vec<Config>, CliError> {
        let asked: Vec<NodeArgument> = nodes.iter().map(|node| named(node)).collect();
        make(&CertsDir { dir: dir.to_owned(), days: 10, renew: false }, &asked)?;
        let sources = |(name, _): &NodeArgument| Sources {
            file: Some(dir.join(CONFIG)),
            flags: vec![("node.name", name.clone())],
            ..Sources::default()
        };
        Ok(asked.iter().map(|node| Config::load(&sources(node)).expect("valid")).collect())
    }

    #[test]
    fn every_node_can_be_started_with_the_one_configuration() {
        let dir = tempfile::tempdir().expect("directory");
        let peers = ["127.0.0.1:7071", "127.0.0.1:7081", "127.0.0.1:7091"];
        for (config, (name, http, peer)) in made(dir.path(), &["n1", "n2"])
            .expect("made")
            .iter()
            .zip([("n1", "127.0.0.1:7070", peers[0]), ("n2", "127.0.0.1:7080", peers[1])])
        {
            assert_eq!(
                (config.node.name.as_str(), config.http.addr.as_str(), config.peer.addr.as_str()),
                (name, http, peer)
            );
            assert_eq!(config.cluster.join, peers[..2]);
            assert!(config.cluster_options().expect("certificates and cookie are read").is_some());
            assert_eq!(config.auth.key().expect("none"), "", "nobody else reaches them");
        }
        let edited = fs::read_to_string(dir.path().join(CONFIG)).expect("there")
            + "\n[query]\nconcurrency = 7";
        fs::write(dir.path().join(CONFIG), edited).expect("written");
        let later = &made(dir.path(), &["n1", "n3"]).expect("one more")[1];
        assert_eq!(
            (later.peer.addr.as_str(), later.cluster.join.as_slice()),
            (peers[2], &peers.map(str::to_owned)[..])
        );
        assert_eq!(later.query.concurrency, 7, "what was edited stays");
    }

    #[test]
    fn nodes_on_several_machines_are_told_where_the_others_are() {
        let dir = tempfile::tempdir().expect("directory");
        let configs =
            made(dir.path(), &["n1=10.0.0.1", "n2=localhost:9000", "n3=[::1]"]).expect("made");
        let places: Vec<_> = configs
            .iter()
            .map(|config| (config.http.addr.as_str(), config.peer.addr.as_str()))
            .collect();
        let keys: Vec<String> =
            configs.iter().map(|config| config.auth.key().expect("read")).collect();
        assert!(
            keys[0].len() >= 32 && keys.iter().all(|key| *key == keys[0]),
            "others reach them, so they ask for a key"
        );
        assert_eq!(
            places,
            [
                ("10.0.0.1:7070", "10.0.0.1:7071"),
                ("localhost:7070", "localhost:9000"),
                ("[::1]:7070", "[::1]:7071")
            ]
        );
        assert!(made(dir.path(), &["n1", "n2=localhost:9000"]).is_ok(), "those are known");
        for (nodes, says) in
            [("n4", "n4 needs an address"), ("n1=10.0.0.9", "has n1 at 10.0.0.1:7071")]
        {
            let message = made(dir.path(), &[nodes]).expect_err(says).to_string();
            assert!(message.contains(says), "{message}");
        }
    }
}
