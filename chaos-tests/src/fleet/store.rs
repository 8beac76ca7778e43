//! An S3 server for the history of a fleet, behind a proxy ([`fault_proxy`]) that injects faults.
//! [`super::duckdb`] reads there what the nodes have written.

pub mod fault_proxy;

use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::json;
use tempfile::TempDir;
use tokio::time::Instant;

use super::{Fleet, LOOK_EVERY};
use crate::process::{Node, tool};
use fault_proxy::FaultProxy;

/// Time limit for the server to start. It usually takes one or two seconds.
const UP_WITHIN: Duration = Duration::from_secs(60);
const REGION: &str = "us-east-1";
const BUCKET: &str = "history";
/// The name by which a run asks for the second of the servers that the tests can start.
const SEAWEEDFS: &str = "seaweedfs";
/// Credentials for the servers that the tests start. moto accepts any; the other checks signatures.
const KEYS: [(&str, &str); 2] =
    [("AWS_ACCESS_KEY_ID", "chaos"), ("AWS_SECRET_ACCESS_KEY", "only-for-tests")];

/// The server that the tests start; it is killed when this is dropped.
#[derive(Debug)]
struct Server {
    child: Child,
    _dir: TempDir,
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// An object store with injected faults.
#[derive(Debug)]
pub struct Store {
    pub proxy: FaultProxy,
    /// A DuckDB statement that sets the bucket's credentials.
    pub duckdb_secret: String,
    /// Bucket and prefix.
    place: String,
    region: String,
    server: Option<Server>,
}

impl Store {
    /// Starts a server: moto, or the one that `seaweedfs` names. Or uses an existing one:
    /// `s3://bucket/prefix?endpoint=http://host:port`, with its keys in the environment.
    ///
    /// # Errors
    /// The URL is invalid, a program is missing, or the server does not start.
    pub async fn open(url: Option<&str>, nodes: usize) -> Result<Arc<Self>> {
        let (target, place, region, keys, server) = match url {
            None | Some(SEAWEEDFS) => {
                let (server, target) = start_server(url.is_some()).await?;
                (
                    target,
                    BUCKET.to_owned(),
                    REGION.to_owned(),
                    KEYS.map(|(_, value)| value.to_owned()),
                    Some(server),
                )
            }
            Some(url) => {
                let invalid = || {
                    format!(
                        "`{url}` is no S3 server: write {SEAWEEDFS} or \
                         s3://bucket/prefix?endpoint=http://host:port"
                    )
                };
                let (place, options) = url
                    .strip_prefix("s3://")
                    .and_then(|rest| rest.split_once('?'))
                    .with_context(invalid)?;
                let option = |name: &str| {
                    options
                        .split('&')
                        .find_map(|option| option.strip_prefix(name)?.strip_prefix('='))
                };
                let target =
                    option("endpoint").with_context(invalid)?.trim_end_matches('/').to_owned();
                let keys = KEYS.map(|(name, _)| {
                    std::env::var(name).with_context(|| format!("{name} is not set"))
                });
                let [id, secret] = keys;
                (
                    target,
                    place.to_owned(),
                    option("region").unwrap_or(REGION).to_owned(),
                    [id?, secret?],
                    None,
                )
            }
        };
        let proxy = FaultProxy::open(target, nodes).await?;
        let [id, secret] = keys;
        let address = proxy.address;
        let secret = format!(
            "CREATE SECRET (TYPE s3, KEY_ID '{id}', SECRET '{secret}', REGION '{region}', \
             ENDPOINT '{address}', URL_STYLE 'path', USE_SSL false)"
        );
        Ok(Arc::new(Self { proxy, duckdb_secret: secret, place, region, server }))
    }

    /// Settings for nodes that use this store. They keep little in memory, so that the store is
    /// used a lot.
    pub fn settings(&self) -> Vec<String> {
        let small = [
            "lake.hot=1MiB",
            "lake.raw=1MiB",
            "lake.warm=256KiB",
            "log.segment=1MiB",
            "log.max=32MiB",
            "windows.lateness=100ms",
        ];
        let tables = r#"lake.tables=["default.rollups_1h","default.events"]"#;
        small.into_iter().chain([tables]).map(str::to_owned).collect()
    }

    /// The setting `lake.url` of each node.
    pub fn node_settings(&self) -> Vec<Vec<String>> {
        let Self { place, region, proxy, .. } = self;
        let url = |at| vec![format!("lake.url=s3://{place}?endpoint=http://{at}&region={region}")];
        proxy.node_addresses.iter().map(url).collect()
    }

    /// Checks that the run did use the store.
    ///
    /// # Errors
    /// Nothing was ever written there.
    pub async fn was_used(&self, fleet: &Fleet) -> Result<()> {
        let cluster = fleet.cluster(0).await?;
        let shards = cluster["shards"].as_array().context("shards")?;
        let files: u64 =
            shards.iter().filter_map(|shard| shard["tiers"]["cold"]["bytes"].as_u64()).sum();
        anyhow::ensure!(
            files > 0,
            "no window was ever moved to the store: {}",
            cluster["shards"][0]
        );
        Ok(())
    }

    /// Returns the environment variables for nodes that use this store.
    pub fn environment(&self) -> Vec<(String, String)> {
        // For an existing server, the caller has already set the credentials.
        let own = KEYS.map(|(name, value)| (name.to_owned(), value.to_owned()));
        if self.server.is_some() { own.to_vec() } else { Vec::new() }
    }
}

fn moto(host: &str, port: &str) -> Result<Command> {
    let program = tool("TALLYMESH_MOTO", "tallymesh-moto/bin/moto_server", "--s3")?;
    let mut command = Command::new(program);
    command.args(["-H", host, "-p", port]);
    Ok(command)
}

fn seaweedfs(host: &str, port: &str, dir: &Path) -> Result<Command> {
    let program = tool("TALLYMESH_SEAWEEDFS", "tallymesh-seaweedfs/bin/weed", "--seaweedfs")?;
    // The bucket is created by a request without a signature.
    let [(_, id), (_, secret)] = KEYS;
    let keys = json!([{"accessKey": id, "secretKey": secret}]);
    let identities = json!({"identities": [
        {"name": "nodes", "credentials": keys, "actions": ["Admin"]},
        {"name": "anonymous", "actions": ["Admin"]},
    ]});
    std::fs::write(dir.join("s3.json"), identities.to_string())?;
    let mut command = Command::new(program);
    command.current_dir(dir).args(["server", "-dir=.", "-s3", "-s3.config=s3.json"]);
    command.args(["-master.volumeSizeLimitMB=256", "-volume.max=0", "-s3.port.iceberg=0"]);
    command.args([format!("-ip={host}"), format!("-ip.bind={host}"), format!("-s3.port={port}")]);
    // Each of its parts has ports of its own. They are held until all are chosen, so they differ.
    let mut held = vec![TcpListener::bind(format!("{host}:{port}"))?];
    for flag in [
        "s3.port.grpc",
        "master.port",
        "master.port.grpc",
        "volume.port",
        "volume.port.grpc",
        "filer.port",
        "filer.port.grpc",
    ] {
        let listener = TcpListener::bind((host, 0))?;
        command.arg(format!("-{flag}={}", listener.local_addr()?.port()));
        held.push(listener);
    }
    drop(held);
    Ok(command)
}

/// Starts a server that `ops/setup.sh` installs. Returns it with its address.
async fn start_server(is_seaweedfs: bool) -> Result<(Server, String)> {
    let (address, dir) = (Node::free_address()?, tempfile::tempdir()?);
    let (host, port) = address.split_once(':').context("a port")?;
    let mut command =
        if is_seaweedfs { seaweedfs(host, port, dir.path())? } else { moto(host, port)? };
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let child = command.spawn().with_context(|| format!("{:?}", command.get_program()))?;
    let server = Server { child, _dir: dir };
    let client = reqwest::Client::builder().no_proxy().tls_certs_only([]).build()?;
    let (target, began) = (format!("http://{address}"), Instant::now());
    while !client
        .put(format!("{target}/{BUCKET}"))
        .send()
        .await
        .is_ok_and(|answer| answer.status().is_success())
    {
        anyhow::ensure!(began.elapsed() < UP_WITHIN, "the S3 server does not start");
        tokio::time::sleep(LOOK_EVERY).await;
    }
    Ok((server, target))
}
