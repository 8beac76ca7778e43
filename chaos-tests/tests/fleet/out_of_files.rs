//! A node that runs out of file descriptors says so, and recovers without a restart.

use anyhow::{Result, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tallymesh_chaos_tests::fleet::node::http::{Http, HttpOutcome};
use tallymesh_chaos_tests::fleet::{Fleet, FleetOptions};
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::test_cluster::{PATIENCE, options};

const BATCH_EVENTS: u64 = 100;

/// A connection that the node has accepted. A client with a pool may open another at any time, and
/// the node cannot accept that one while it has no descriptors.
struct Connection {
    host: String,
    sender: Mutex<SendRequest<Full<Bytes>>>,
}

impl Connection {
    async fn open(fleet: &Fleet) -> Result<Self> {
        let host = fleet.nodes[0].http.to_string();
        let stream = tokio::net::TcpStream::connect(&host).await?;
        let (sender, connection) = handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        let connection = Self { host, sender: sender.into() };
        connection.request("GET", "/health", String::new()).await?;
        Ok(connection)
    }

    /// Returns whether the request has succeeded, and the body of the answer.
    async fn request(&self, method: &str, path: &str, body: String) -> Result<(bool, String)> {
        let request = Request::builder().method(method).uri(path).header("host", &self.host);
        let request = request.header("content-type", "application/json").body(body.into())?;
        let exchange = async {
            let mut sender = self.sender.lock().await;
            sender.ready().await?;
            let (head, body) = sender.send_request(request).await?.into_parts();
            let body = body.collect().await?.to_bytes();
            Ok((head.status.is_success(), String::from_utf8_lossy(&body).into_owned()))
        };
        timeout(PATIENCE, exchange).await?
    }

    async fn until_health_says(&self, fleet: &Fleet, text: &str) -> Result<()> {
        let says = async || match self.request("GET", "/health", String::new()).await {
            Ok((_, said)) if said.contains(text) => Ok(()),
            other => Err(format!("{other:?}")),
        };
        fleet.until(text, PATIENCE, says).await.map(drop)
    }
}

/// A MiB of events that does not compress.
fn batch(number: u64) -> Value {
    Value::from_iter((0..BATCH_EVENTS).map(|n| {
        let text = String::from_iter((0..330).map(|_| format!("{:032x}", rand::random::<u128>())));
        json!({"event": "view", "event_id": format!("{number}-{n}"), "text": text})
    }))
}

/// Sends batches while no file opens, and again afterwards. Returns how many were acknowledged the
/// first time. The shard writes a snapshot after 8 MiB.
async fn outlive(segment: &str, batches: u64, complaint: &str) -> Result<u64> {
    let mut options = FleetOptions { shards: 1, ..options(1)? };
    options.settings.extend([format!("log.segment={segment}"), "log.max=32MiB".to_owned()]);
    let fleet = Fleet::start(options).await?;
    // The node closes a connection if it refuses a request without reading it.
    let (writes, health) = (Connection::open(&fleet).await?, Connection::open(&fleet).await?);
    fleet.nodes[0].deny_files(true).await?;
    let mut acked = 0;
    while acked < batches
        && let Ok((true, _)) = writes.request("POST", "/v1/events", batch(acked).to_string()).await
    {
        acked += 1;
    }
    health.until_health_says(&fleet, complaint).await?;
    fleet.nodes[0].deny_files(false).await?;
    health.until_health_says(&fleet, r#""status":"ok""#).await?;
    for events in (acked..=batches).map(batch) {
        let send = async || fleet.http.post(&fleet.nodes[0], "/v1/events", &events, PATIENCE).await;
        let sent = Http::again(send).await;
        ensure!(matches!(sent, HttpOutcome::Answered(_)), "{sent:?}");
    }
    fleet.nodes[0].kill().await?;
    fleet.nodes[0].start().await?;
    fleet.all_ready(PATIENCE).await?;
    let query = [("metric", "view"), ("range", "1h")];
    let answer = fleet.http.get_ok(&fleet.nodes[0], "/v1/query", &query).await?;
    ensure!(answer["data"][0]["values"]["count"] == (batches + 1) * BATCH_EVENTS, "{answer}");
    Ok(acked)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_waits_until_it_can_open_its_next_file() -> Result<()> {
    let acked = outlive("1MiB", 3, "writes continue by themselves").await?;
    ensure!(acked < 3, "nothing was refused");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_keeps_counting_while_its_snapshot_cannot_be_written() -> Result<()> {
    let acked = outlive("16MiB", 12, "are written once that changes").await?;
    ensure!(acked == 12, "only {acked} batches were acknowledged");
    Ok(())
}
