//! HTTP client for nodes: keep-alive connections, a time-out for every request, and what an outcome
//! means for the sender of events.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::Node;
use crate::patience::Patience;

const CONNECT_TIME_MAX: Duration = Duration::from_secs(1);
/// Time-out for a health check. To answer one, a node contacts the leaders of all its replicas.
const LOOK_TIME_MAX: Duration = Duration::from_secs(10);
/// How long a request is retried while a node reports that it is temporarily unable to answer. Any
/// client would retry too.
const AGAIN_FOR: Duration = Duration::from_secs(20);
const AGAIN_AFTER: Duration = Duration::from_millis(200);
/// Time-out for a complete answer to a test's query.
const ASK_TIME_MAX: Duration = Duration::from_secs(40);
/// How much of an unexpected answer is shown, in characters.
const SHOWN_CHARS_MAX: usize = 500;

/// Outcome of sending events.
#[derive(Clone, Debug)]
pub enum Sent {
    /// 200, or 422 if all events were rejected: the outcome is final.
    Acked(Value),
    /// The events were certainly not accepted: no connection, or the node was overloaded.
    Refused(String),
    /// It is unknown whether the events count.
    Unknown(String),
}

/// Outcome of a query.
#[derive(Clone, Debug)]
pub enum HttpOutcome {
    Answered(Value),
    /// The node answered with an error: status and detail.
    Problem(u16, String),
    /// The connection was refused, so nothing was sent.
    Refused(String),
    /// No answer.
    Silent(String),
}

#[derive(Clone, Debug)]
pub struct Http {
    client: reqwest::Client,
}

/// A request body.
#[derive(Clone, Debug)]
pub struct Body {
    pub bytes: Vec<u8>,
    pub content_type: &'static str,
    pub gzip: bool,
}

impl Http {
    /// Creates a client.
    ///
    /// # Errors
    /// Creating the HTTP client failed.
    pub fn new() -> Result<Self> {
        Ok(Self {
            client: reqwest::Client::builder()
                .connect_timeout(CONNECT_TIME_MAX)
                .no_proxy()
                .tls_certs_only([])
                .build()?,
        })
    }

    /// Checks that the node accepts requests.
    ///
    /// # Errors
    /// Returns the reason why it does not.
    pub async fn ready(&self, node: &Node) -> Result<(), String> {
        self.says_ready(node, "/ready").await
    }

    /// Checks that the node accepts requests and that all its replicas have caught up.
    ///
    /// # Errors
    /// Returns the reason if the check fails.
    pub async fn whole(&self, node: &Node) -> Result<(), String> {
        self.says_ready(node, "/ready?copies=all").await
    }

    async fn says_ready(&self, node: &Node, path: &str) -> Result<(), String> {
        match self.client.get(node.url(path)).timeout(LOOK_TIME_MAX).send().await {
            Ok(answer) if answer.status().is_success() => Ok(()),
            Ok(answer) => Err(format!(
                "{}: {}",
                answer.status(),
                shown(&answer.text().await.unwrap_or_default())
            )),
            Err(error) => Err(cause(&error)),
        }
    }

    /// Sends a `GET` request that must be answered with 200 and JSON, possibly after retries.
    ///
    /// # Errors
    /// Any other outcome.
    pub async fn get_ok(&self, node: &Node, path: &str, query: &[(&str, &str)]) -> Result<Value> {
        match Self::again(async || self.ask(node, path, query, ASK_TIME_MAX).await).await {
            HttpOutcome::Answered(value) => Ok(value),
            HttpOutcome::Problem(status, detail) => {
                anyhow::bail!("{}: GET {path} {query:?}: {status}: {detail}", node.name)
            }
            HttpOutcome::Refused(detail) | HttpOutcome::Silent(detail) => {
                anyhow::bail!("{}: GET {path} {query:?}: {detail}", node.name)
            }
        }
    }

    /// Reads a metric from the node's `/metrics`, summed over its series.
    ///
    /// # Errors
    /// The node does not report it.
    pub async fn figure(&self, node: &Node, name: &str) -> Result<f64> {
        let answer = self.client.get(node.url("/metrics")).timeout(ASK_TIME_MAX).send().await?;
        let text = answer.error_for_status()?.text().await?;
        let of_name =
            |line: &&str| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' ']));
        let values: Vec<f64> = text
            .lines()
            .filter(of_name)
            .filter_map(|line| line.rsplit(' ').next()?.parse().ok())
            .collect();
        anyhow::ensure!(!values.is_empty(), "{}: /metrics has no {name}", node.name);
        Ok(values.iter().sum())
    }

    /// Retries a request for as long as the node answers that it is temporarily unavailable.
    pub async fn again(mut ask: impl AsyncFnMut() -> HttpOutcome) -> HttpOutcome {
        let mut patience = Patience::new(AGAIN_FOR);
        loop {
            let asked = ask().await;
            if !matches!(asked, HttpOutcome::Problem(429 | 503 | 504, _))
                || patience.is_over().await
            {
                return asked;
            }
            tokio::time::sleep(AGAIN_AFTER).await;
        }
    }

    pub async fn ask(
        &self,
        node: &Node,
        path: &str,
        query: &[(&str, &str)],
        time_max: Duration,
    ) -> HttpOutcome {
        self.read(self.client.get(node.url(path)).query(query).timeout(time_max)).await
    }

    /// `POST` with JSON to an admin path.
    pub async fn post(
        &self,
        node: &Node,
        path: &str,
        body: &Value,
        time_max: Duration,
    ) -> HttpOutcome {
        self.read(self.client.post(node.url(path)).json(body).timeout(time_max)).await
    }

    /// `PUT` with JSON to an admin path.
    pub async fn put(
        &self,
        node: &Node,
        path: &str,
        body: &Value,
        time_max: Duration,
    ) -> HttpOutcome {
        self.read(self.client.put(node.url(path)).json(body).timeout(time_max)).await
    }

    /// `DELETE` of an admin path.
    pub async fn delete(&self, node: &Node, path: &str, time_max: Duration) -> HttpOutcome {
        self.read(self.client.delete(node.url(path)).timeout(time_max)).await
    }

    async fn read(&self, request: reqwest::RequestBuilder) -> HttpOutcome {
        let answer = match request.send().await {
            Ok(answer) => answer,
            Err(error) if error.is_connect() => return HttpOutcome::Refused(cause(&error)),
            Err(error) => return HttpOutcome::Silent(cause(&error)),
        };
        let status = answer.status();
        match answer.text().await {
            Ok(text) if status.is_success() => match serde_json::from_str(&text) {
                Ok(value) => HttpOutcome::Answered(value),
                Err(error) => HttpOutcome::Problem(
                    status.as_u16(),
                    format!("not JSON ({error}): {}", shown(&text)),
                ),
            },
            Ok(text) => HttpOutcome::Problem(status.as_u16(), shown(&text)),
            Err(error) => HttpOutcome::Silent(cause(&error)),
        }
    }

    /// Sends events.
    pub async fn send(&self, node: &Node, body: Body, time_max: Duration) -> Sent {
        let mut request = self
            .client
            .post(node.url("/v1/events"))
            .header("content-type", body.content_type)
            .timeout(time_max);
        if body.gzip {
            request = request.header("content-encoding", "gzip");
        }
        let answer = match request.body(body.bytes).send().await {
            Ok(answer) => answer,
            Err(error) if error.is_connect() => return Sent::Refused(cause(&error)),
            Err(error) => return Sent::Unknown(cause(&error)),
        };
        let status = answer.status().as_u16();
        let text = match answer.text().await {
            Ok(text) => text,
            Err(error) => return Sent::Unknown(cause(&error)),
        };
        match (status, serde_json::from_str::<Value>(&text)) {
            (200 | 422, Ok(ack)) if ack["count"].is_u64() => Sent::Acked(ack),
            (429 | 507, _) => Sent::Refused(format!("{status}: {}", shown(&text))),
            _ => Sent::Unknown(format!("{status}: {}", shown(&text))),
        }
    }
}

/// Returns the innermost cause of the error, which is the most informative.
fn cause(error: &reqwest::Error) -> String {
    if error.is_timeout() {
        return "no answer in time".to_owned();
    }
    let mut cause: &dyn std::error::Error = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    cause.to_string()
}

fn shown(text: &str) -> String {
    match serde_json::from_str::<Value>(text) {
        Ok(problem) if problem["code"].is_string() => {
            let code = problem["code"].as_str().unwrap_or_default();
            format!("{code}: {}", problem["detail"].as_str().unwrap_or_default())
        }
        _ => text.chars().take(SHOWN_CHARS_MAX).collect(),
    }
}

/// Returns the value named `label` from an answer with a single row.
///
/// # Errors
/// The answer does not have exactly one row, or the value is missing.
pub fn single(answer: &Value, label: &str) -> Result<f64> {
    let rows = answer["data"].as_array().context("data")?;
    ensure!(rows.len() == 1, "one row: {answer}");
    rows[0]["values"][label].as_f64().with_context(|| format!("{label} in {answer}"))
}
