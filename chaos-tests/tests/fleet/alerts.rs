//! Tests that an incident is opened only once, even if the node that sends its notifications dies
//! while they are in transit. Another node sends them again, and each channel must be able to
//! recognize the repeat.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tallymesh_chaos_tests::fleet::node::http::{Body, Http, HttpOutcome, Sent};
use tallymesh_chaos_tests::fleet::wall_clock::wall_ms;
use tallymesh_chaos_tests::fleet::{Fleet, FleetOptions};
use tallymesh_chaos_tests::process::binary;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::test_cluster::{PATIENCE, SHARDS};

const TIME_MAX: Duration = Duration::from_secs(10);

/// Receives a message. Also returns the connection, on which the sender is still waiting for a
/// response.
async fn next(receiver: &TcpListener) -> Result<(Value, BufReader<TcpStream>)> {
    let read = async {
        let mut stream = BufReader::new(receiver.accept().await?.0);
        let mut length = 0;
        loop {
            let mut line = String::new();
            stream.read_line(&mut line).await?;
            if line.trim().is_empty() {
                break;
            }
            if let Some(value) = line.to_lowercase().strip_prefix("content-length:") {
                length = value.trim().parse()?;
            }
        }
        let mut body = vec![0; length];
        stream.read_exact(&mut body).await?;
        Ok((serde_json::from_slice(&body)?, stream))
    };
    tokio::time::timeout(PATIENCE, read).await.context("no message came")?
}

/// Receives an email without confirming it, so the sender is still waiting.
async fn next_mail(receiver: &TcpListener) -> Result<(String, BufReader<TcpStream>)> {
    let read = async {
        let (mut stream, mut said, mut is_mail) =
            (BufReader::new(receiver.accept().await?.0), String::new(), false);
        stream.get_mut().write_all(b"220 here\r\n").await?;
        loop {
            let mut line = String::new();
            ensure!(stream.read_line(&mut line).await? > 0, "its sender went away: {said}");
            said += &line;
            match line.trim_end() {
                "." => return Ok((said, stream)),
                _ if is_mail => continue,
                line => is_mail = line == "DATA",
            }
            stream
                .get_mut()
                .write_all(if is_mail { b"354 go on\r\n" } else { b"250 yes\r\n" })
                .await?;
        }
    };
    tokio::time::timeout(PATIENCE, read).await.context("no mail came")?
}

async fn put(fleet: &Fleet, path: &str, body: &Value) -> Result<()> {
    match Http::again(async || fleet.http.put(&fleet.nodes[0], path, body, TIME_MAX).await).await {
        HttpOutcome::Answered(_) => Ok(()),
        other => anyhow::bail!("{path}: {other:?}"),
    }
}

/// The notification that each kind of channel received.
struct Told {
    webhook: (Value, BufReader<TcpStream>),
    slack: (Value, BufReader<TcpStream>),
    pager: (Value, BufReader<TcpStream>),
    mail: (String, BufReader<TcpStream>),
}

struct Receivers {
    webhook: TcpListener,
    slack: TcpListener,
    pager: TcpListener,
    mail: TcpListener,
}

impl Receivers {
    async fn new() -> Result<Self> {
        let one = || TcpListener::bind("127.0.0.1:0");
        Ok(Self {
            webhook: one().await?,
            slack: one().await?,
            pager: one().await?,
            mail: one().await?,
        })
    }

    async fn next(&self) -> Result<Told> {
        let (webhook, slack, pager, mail) = tokio::try_join!(
            next(&self.webhook),
            next(&self.slack),
            next(&self.pager),
            next_mail(&self.mail)
        )?;
        Ok(Told { webhook, slack, pager, mail })
    }

    /// Whether any receiver gets another connection within a second.
    async fn are_called(&self) -> bool {
        let called = async {
            tokio::select! {
                _ = self.webhook.accept() => {}
                _ = self.slack.accept() => {}
                _ = self.pager.accept() => {}
                _ = self.mail.accept() => {}
            }
        };
        tokio::time::timeout(Duration::from_secs(1), called).await.is_ok()
    }
}

fn message_id(mail: &str) -> Result<&str> {
    mail.lines().find_map(|line| line.strip_prefix("Message-ID: ")).context("a mail without a name")
}

#[tokio::test(flavor = "multi_thread")]
async fn an_incident_is_one_also_when_its_messenger_dies_before_it_can_say_so() -> Result<()> {
    let receivers = Receivers::new().await?;
    let mut options = FleetOptions { shards: SHARDS, ..FleetOptions::new(3, binary()?) };
    options
        .settings
        .extend(["alerts.every=200ms".to_owned(), "alerts.private_targets=true".to_owned()]);
    let fleet = Fleet::start(options).await?;
    let line = |number: usize| {
        format!("{{\"event\":\"error\",\"event_id\":\"{number}\",\"timestamp\":{}}}\n", wall_ms())
    };
    let body = Body {
        bytes: (0..50).map(line).collect::<String>().into_bytes(),
        content_type: "application/x-ndjson",
        gzip: false,
    };
    ensure!(matches!(fleet.http.send(&fleet.nodes[0], body, TIME_MAX).await, Sent::Acked(_)));
    let url = |receiver: &TcpListener| anyhow::Ok(format!("http://{}/", receiver.local_addr()?));
    let server = url(&receivers.mail)?.replace("http://", "smtp://") + "?tls=off";
    for (name, channel) in [
        ("webhook", json!({"kind": "webhook", "url": url(&receivers.webhook)?})),
        ("slack", json!({"kind": "slack", "url": url(&receivers.slack)?})),
        ("pager", json!({"kind": "pagerduty", "key": "k", "url": url(&receivers.pager)?})),
        (
            "mail",
            json!({
                "kind": "email", "server": server, "from": "t@a.example", "to": "ops@a.example"
            }),
        ),
    ] {
        put(&fleet, &format!("/v1/channels/{name}"), &channel).await?;
    }
    // The incident stays open for the whole test.
    let to = ["webhook", "slack", "pager", "mail"];
    put(
        &fleet,
        "/v1/alerts/errors",
        &json!({"query": {"metric": "error", "over": "1h"}, "when": "> 10", "to": to}),
    )
    .await?;

    let first = receivers.next().await?;
    let leader =
        fleet.cluster(0).await?["metadata_leader"].as_str().context("a leader")?.to_owned();
    let sender = fleet.nodes.iter().position(|node| node.name == leader).context("a node")?;
    fleet.nodes[sender].kill().await?;
    let mut second = receivers.next().await?;
    // Webhook, pager and mail messages carry an id that identifies duplicates. Slack messages have
    // none, so their text says that they are repeated.
    let (one, other) = (&first.webhook.0["tallymesh"], &second.webhook.0["tallymesh"]);
    ensure!(
        one["id"] == other["id"] && one["repeated"] == false && other["repeated"] == true,
        "{one} {other}"
    );
    ensure!(
        first.pager.0["dedup_key"] == second.pager.0["dedup_key"]
            && first.pager.0["dedup_key"].is_string(),
        "{}",
        second.pager.0
    );
    ensure!(
        message_id(&first.mail.0)? == message_id(&second.mail.0)?,
        "{}{}",
        first.mail.0,
        second.mail.0
    );
    let is_marked = |told: &Told| {
        told.slack.0["text"].as_str().is_some_and(|text| text.contains("may be a repeat"))
    };
    ensure!(!is_marked(&first) && is_marked(&second), "{}", second.slack.0);
    for (_, waits) in [&mut second.webhook, &mut second.slack, &mut second.pager] {
        waits
            .get_mut()
            .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")
            .await?;
    }
    second.mail.1.get_mut().write_all(b"250 taken\r\n").await?;

    let other = (sender + 1) % fleet.nodes.len();
    let taken = async {
        loop {
            let channels = fleet.http.get_ok(&fleet.nodes[other], "/v1/channels", &[]).await?;
            let all = channels["data"].as_array().context("channels")?;
            ensure!(all.iter().all(|channel| channel["failure"].is_null()), "{channels}");
            if all.iter().all(|channel| channel["last"].is_string()) {
                return anyhow::Ok(());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(PATIENCE, taken).await.context("the messages were not written off")??;
    let incidents = fleet.http.get_ok(&fleet.nodes[other], "/v1/incidents", &[]).await?;
    ensure!(
        incidents["data"].as_array().map(Vec::len) == Some(1)
            && incidents["data"][0]["told"] == json!(to),
        "{incidents}"
    );
    // By now, the node that took over the rule has evaluated it a few more times.
    ensure!(!receivers.are_called().await, "somebody was told twice");
    Ok(())
}
